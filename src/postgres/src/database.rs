//! Calls of one database, made again until there is an answer.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBuilder};
use parking_lot::Mutex;
use stratalog::ingest::{Cancellation, Error, Result};
use tokio::time::{self, Instant};
use uuid::Uuid;

use crate::barrier::Barrier;
use crate::failure::Failure;
use crate::pool::Pool;
use crate::query::{Query, Response};

/// An answer to the first try; to later ones, as much longer. A leader that is stopped gives none.
const ANSWER_WITHIN: Duration = Duration::from_secs(4);
/// A reader that finds nothing new believes the leader for so long after a commit.
const PROVEN: Duration = Duration::from_secs(1);
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(5))
    .with_max_delay(Duration::from_millis(200))
    .without_max_times();

tokio::task_local! {
    /// The token of the caller that the current task works for. Background tasks have none.
    pub(crate) static CANCELLATION: Cancellation;
}

pub(crate) struct Database {
    pub(crate) name: String,
    pub(crate) pool: Pool,
    barrier: Barrier,
    /// Under these numbers calls are made that must not be carried out twice. One caller makes one at a time.
    callers: Mutex<Vec<(Uuid, i64)>>,
    /// When a commit was complete last, and on which timeline.
    proven: Mutex<Option<(Instant, u32)>>,
}

impl Database {
    pub(crate) fn new(name: String, pool: Pool) -> Self {
        Database {
            name,
            pool,
            barrier: Barrier::default(),
            callers: Mutex::default(),
            proven: Mutex::default(),
        }
    }

    /// Without passwords.
    pub(crate) fn address(&self) -> &str {
        &self.pool.config.address.redacted
    }

    /// Makes a call until there is an answer, the deadline expires, or the caller cancels it.
    pub(crate) async fn call(&self, query: &Query, deadline: Instant) -> Result<Response> {
        let (mut delays, mut tries, mut is_repeated) = (BACKOFF.build(), 0, false);
        let (begun, mut reason) = (Instant::now(), "no connection".to_owned());
        // A try for which no time is left says nothing of why those before it failed.
        while let Some(tried) = self.attempt(query, tries, deadline).await {
            tries += 1;
            match tried {
                Ok(response) => return Ok(response),
                // An earlier try may have been carried out all the same.
                Err(Failure::Fatal(error)) if is_repeated => {
                    reason = error.to_string();
                    break;
                }
                Err(Failure::Fatal(error)) => return Err(error),
                Err(Failure::Transient(found)) => reason = found,
                Err(Failure::Indeterminate(found)) => {
                    is_repeated |= query.writes;
                    reason = found;
                }
            }
            let Some(delay) = delays.next().filter(|delay| Instant::now() + *delay < deadline) else { break };
            time::sleep(delay).await;
        }
        let address = self.address().to_owned();
        let reason = format!("{reason} (after {tries} tries in {:.1} s)", begun.elapsed().as_secs_f64());
        Err(match is_repeated {
            true => Error::OutcomeUnknown { address, reason },
            false => Error::Unreachable { address, reason },
        })
    }

    /// One try, after so many others. `None` if the time was over before it was sent.
    async fn attempt(
        &self,
        query: &Query,
        others: u32,
        deadline: Instant,
    ) -> Option<Result<Response, Failure>> {
        let pooled = time::timeout_at(deadline, self.pool.acquire()).await.ok()?;
        if let Ok(Err(cancelled)) = CANCELLATION.try_with(Cancellation::check) {
            if let Ok(pooled) = pooled {
                self.pool.release(pooled);
            }
            return Some(Err(Failure::Fatal(cancelled.into())));
        }
        let mut pooled = match pooled {
            Ok(pooled) => pooled,
            Err(failure) => return Some(Err(failure)),
        };
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            self.pool.release(pooled);
            return None;
        }
        let limit = (ANSWER_WITHIN * (others + 1) + query.extra_timeout).min(left);
        let response = time::timeout(limit, pooled.session.call(query)).await;
        let timeline = pooled.session.timeline;
        let response = response.unwrap_or_else(|_| {
            Err(Failure::Indeterminate("a leader without an answer; it may wait for a standby".to_owned()))
        });
        match &response {
            Ok(_) | Err(Failure::Fatal(_)) => self.pool.release(pooled),
            Err(Failure::Indeterminate(_)) => self.pool.discard(pooled),
            Err(Failure::Transient(_)) => {}
        }
        Some(response.map(|rows| Response { rows, timeline }))
    }

    /// Returns once all that was committed when it is called is on a standby, too. The timeline on which that is so.
    pub(crate) async fn barrier(&self, deadline: Instant) -> Result<u32> {
        // It leaves nothing but its place in the server's own log.
        let emit = "select pg_logical_emit_message(true, 'stratalog', '')::text";
        let commit = async {
            match self.call(&Query::write(emit, Vec::new()), deadline).await {
                Ok(response) => Ok(response.timeline),
                Err(Error::OutcomeUnknown { address, reason }) => Err(Error::Unreachable { address, reason }),
                Err(error) => Err(error),
            }
        };
        let passed = time::timeout_at(deadline, self.barrier.wait(commit)).await;
        let timeline = passed.unwrap_or_else(|_| {
            let (address, reason) = (
                self.address().to_owned(),
                "a commit timed out; the server may be down or waiting for a synchronous standby".to_owned(),
            );
            Err(Error::Unreachable { address, reason })
        })?;
        *self.proven.lock() = Some((Instant::now(), timeline));
        Ok(timeline)
    }

    /// Whether a commit has shown a moment ago that the server of this answer is still the leader. One that has a
    /// successor may not know.
    pub(crate) fn is_recently_confirmed(&self, response: &Response) -> bool {
        let proven = *self.proven.lock();
        proven.is_some_and(|(at, timeline)| timeline == response.timeline && at.elapsed() < PROVEN)
    }

    /// Looks, and returns what no failover takes back.
    pub(crate) async fn read_durable(&self, query: &Query, deadline: Instant) -> Result<Response> {
        loop {
            let response = self.call(query, deadline).await?;
            // A barrier of the next leader says nothing of what this one has shown.
            if self.barrier(deadline).await? == response.timeline {
                return Ok(response);
            }
        }
    }

    /// Makes a call that must not be carried out twice: `query` gets a caller and a number for it.
    pub(crate) async fn call_once(
        &self,
        query: impl FnOnce(Uuid, i64) -> Query,
        deadline: Instant,
    ) -> Result<Response> {
        let (caller, number) = self.callers.lock().pop().unwrap_or_else(|| (Uuid::new_v4(), 1));
        let response = self.call(&query(caller, number), deadline).await?;
        // One whose call has no outcome is not used again: that call may still be on its way.
        self.callers.lock().push((caller, number + 1));
        Ok(response)
    }
}
