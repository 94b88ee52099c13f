//! Calls of one database, made again until there is an answer.

use std::time::Duration;

use parking_lot::Mutex;
use stratalog::ingest::Cancellation;
use stratalog::{Error, Result};
use tokio::time::{self, Instant};
use uuid::Uuid;

use crate::barrier::Barrier;
use crate::failure::Failure;
use crate::pool::Pool;
use crate::query::{Answer, Outcome, Query};
use crate::session::unexpected;

/// An answer to the first try; to later ones, as much longer. A leader that is stopped gives none.
const ANSWER_WITHIN: Duration = Duration::from_secs(4);
/// A reader that finds nothing new believes the leader for so long after a commit.
const PROVEN: Duration = Duration::from_secs(1);
/// Between two tries, at first; then twice as long each time.
const FIRST_PAUSE: Duration = Duration::from_millis(5);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);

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
        &self.pool.way.address.shown
    }

    /// Makes a call until there is an answer, the deadline expires, or the caller cancels it.
    pub(crate) async fn call(&self, query: &Query, until: Instant) -> Result<Answer> {
        let (mut pause, mut tries, mut is_repeated) = (FIRST_PAUSE, 0, false);
        let (begun, mut why) = (Instant::now(), "no connection".to_owned());
        // A try for which no time is left says nothing of why those before it failed.
        while let Some(tried) = self.attempt(query, tries, until).await {
            tries += 1;
            match tried {
                Ok(answer) => return Ok(answer),
                // An earlier try may have been carried out all the same.
                Err(Failure::Refused(error)) if is_repeated => {
                    why = error.to_string();
                    break;
                }
                Err(Failure::Refused(error)) => return Err(error),
                Err(Failure::NotNow(found)) => why = found,
                Err(Failure::Lost(found)) => {
                    is_repeated |= query.writes;
                    why = found;
                }
            }
            if Instant::now() + pause >= until {
                break;
            }
            time::sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
        let address = self.address().to_owned();
        let why = format!("{why} (after {tries} tries in {:.1} s)", begun.elapsed().as_secs_f64());
        Err(match is_repeated {
            true => stratalog::ingest::Error::OutcomeUnknown { address, reason: why }.into(),
            false => stratalog::ingest::Error::Unreachable { address, reason: why }.into(),
        })
    }

    /// One try, after so many others. `None` if the time was over before it was sent.
    async fn attempt(&self, query: &Query, others: u32, until: Instant) -> Option<Result<Answer, Failure>> {
        let taken = time::timeout_at(until, self.pool.take()).await.ok()?;
        if let Ok(Err(cancelled)) = CANCELLATION.try_with(Cancellation::check) {
            if let Ok(taken) = taken {
                self.pool.put_back(taken);
            }
            return Some(Err(Failure::Refused(cancelled)));
        }
        let mut taken = match taken {
            Ok(taken) => taken,
            Err(failure) => return Some(Err(failure)),
        };
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            self.pool.put_back(taken);
            return None;
        }
        let limit = (ANSWER_WITHIN * (others + 1) + query.longer).min(left);
        let answer = time::timeout(limit, taken.session.call(query)).await;
        let timeline = taken.session.timeline;
        let answer = answer.unwrap_or_else(|_| {
            Err(Failure::Lost("a leader without an answer; it may wait for a standby".to_owned()))
        });
        match &answer {
            Ok(_) | Err(Failure::Refused(_)) => self.pool.put_back(taken),
            Err(Failure::Lost(_)) => self.pool.lost(taken),
            Err(Failure::NotNow(_)) => {}
        }
        Some(answer.map(|rows| Answer { rows, timeline }))
    }

    /// Returns once all that was committed when it is called is on a standby, too. The timeline on which that is so.
    pub(crate) async fn barrier(&self, until: Instant) -> Result<u32> {
        // It leaves nothing but its place in the server's own log.
        let emit = "select pg_logical_emit_message(true, 'stratalog', '')::text";
        let commit = async {
            match self.call(&Query::write(emit, Vec::new()), until).await.map_err(Into::into) {
                Ok(answer) => Ok(answer.timeline),
                Err(stratalog::ingest::Error::OutcomeUnknown { address, reason: why }) => {
                    Err(stratalog::ingest::Error::Unreachable { address, reason: why }.into())
                }
                Err(error) => Err(Error::from(error)),
            }
        };
        let passed = time::timeout_at(until, self.barrier.pass(commit)).await;
        let timeline = passed.unwrap_or_else(|_| {
            let (address, why) = (
                self.address().to_owned(),
                "a commit timed out; the server may be down or waiting for a synchronous standby".to_owned(),
            );
            Err(stratalog::ingest::Error::Unreachable { address, reason: why }.into())
        })?;
        *self.proven.lock() = Some((Instant::now(), timeline));
        Ok(timeline)
    }

    /// Whether a commit has shown a moment ago that the server of this answer is still the leader. One that has a
    /// successor may not know.
    pub(crate) fn is_proven(&self, answer: &Answer) -> bool {
        let proven = *self.proven.lock();
        proven.is_some_and(|(at, timeline)| timeline == answer.timeline && at.elapsed() < PROVEN)
    }

    /// Looks, and returns what no failover takes back.
    pub(crate) async fn look(&self, query: &Query, until: Instant) -> Result<Answer> {
        loop {
            let answer = self.call(query, until).await?;
            // A barrier of the next leader says nothing of what this one has shown.
            if self.barrier(until).await? == answer.timeline {
                return Ok(answer);
            }
        }
    }

    /// Makes a call that must not be carried out twice: `query` gets a caller and a number for it.
    pub(crate) async fn once(
        &self,
        query: impl FnOnce(Uuid, i64) -> Query,
        until: Instant,
    ) -> Result<Answer> {
        let (caller, number) = self.callers.lock().pop().unwrap_or_else(|| (Uuid::new_v4(), 1));
        let answer = self.call(&query(caller, number), until).await?;
        // One whose call has no outcome is not used again: that call may still be on its way.
        self.callers.lock().push((caller, number + 1));
        Ok(answer)
    }
}

impl Answer {
    /// What a function of the schema says happened, for each thing it was asked for.
    pub(crate) fn outcomes(&self) -> Result<Vec<Outcome>> {
        let results = self.rows.first().and_then(|row| row.try_get::<_, Vec<i64>>(0).ok());
        results.map(|results| Outcome::all(&results)).ok_or_else(|| unexpected("results"))
    }

    /// The same for one thing.
    pub(crate) fn outcome(&self) -> Result<Outcome> {
        self.outcomes()?.first().copied().ok_or_else(|| unexpected("a result"))
    }
}
