//! Keeps an unavailable shard from delaying the others.
//!
//! A slow request makes the shard's monitor attempt a commit. If that fails, the shard is unavailable until a
//! later attempt succeeds. A log with one shard has no monitor, so its requests always wait.

use std::future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use stratalog::ingest::{Error, Result};
use stratalog::telemetry::report_background_error;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{self, Instant};

use crate::failure::READ_ONLY;
use crate::query::{Query, params};
use crate::shard::Shard;

/// A shard that cannot commit within this time, not counting the login, is unavailable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const LOGIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The number of blocking calls that may wait for an unavailable shard. Each occupies one of the caller's
/// threads, which the other shards need too.
const MAX_WAITING_CALLS: usize = 32;

pub(crate) struct Availability {
    is_available: watch::Sender<bool>,
    /// Unset in processes that only read, whose role may be read-only on purpose.
    must_be_writable: AtomicBool,
    probe_requested: Notify,
    waiting_calls: Semaphore,
}

impl Availability {
    pub(crate) fn new() -> Self {
        Availability {
            is_available: watch::Sender::new(true),
            must_be_writable: AtomicBool::new(false),
            probe_requested: Notify::new(),
            waiting_calls: Semaphore::new(MAX_WAITING_CALLS),
        }
    }

    pub(crate) fn get(&self) -> bool {
        *self.is_available.borrow()
    }

    /// Sets whether the shard is available, and returns the previous value.
    pub(crate) fn set(&self, is_available: bool) -> bool {
        self.is_available.send_replace(is_available)
    }

    /// Requests probes until the shard is found to be unavailable.
    async fn wait_for_outage(&self) {
        let mut rx = self.is_available.subscribe();
        while time::timeout(PROBE_INTERVAL, rx.wait_for(|is_available| !is_available)).await.is_err() {
            self.probe_requested.notify_one();
        }
    }

    /// Completes if the caller should give up because too many calls are waiting for an outage to end.
    pub(crate) async fn wait_for_overload(&self) {
        self.wait_for_outage().await;
        if let Ok(_permit) = self.waiting_calls.try_acquire() {
            future::pending().await
        }
    }
}

/// Completes after [`PROBE_TIMEOUT`], extended by the time spent logging in (at most one login timeout).
pub(crate) async fn probe_timeout(shard: &Shard) {
    let (start, mut login_time) = (Instant::now(), Duration::ZERO);
    while start.elapsed() < PROBE_TIMEOUT + login_time.min(shard.pool.max_login_time()) {
        let tick = Instant::now();
        time::sleep(LOGIN_CHECK_INTERVAL).await;
        if shard.pool.is_logging_in() {
            login_time += tick.elapsed();
        }
    }
}

/// Probes a shard on request, and continuously while it is unavailable.
pub(crate) async fn monitor(shard: Arc<Shard>) {
    loop {
        if shard.availability.get() {
            shard.availability.probe_requested.notified().await;
        }
        let mut result = tokio::select! {
            result = shard.barrier(Instant::now() + PROBE_TIMEOUT + shard.pool.max_login_time()) => result.map(drop),
            () = probe_timeout(&shard) => Err(shard.commit_timeout_error()),
        };
        if result.is_ok() && shard.availability.must_be_writable.load(Ordering::Relaxed) {
            result = check_writable(&shard, Instant::now() + PROBE_TIMEOUT).await;
        }
        if shard.availability.set(result.is_ok())
            && let Err(error) = result
        {
            report_background_error("shard", &error);
        }
        time::sleep(PROBE_INTERVAL).await;
    }
}

/// Waits until a shard can commit writes. From then on, the shard is unavailable whenever it is read-only.
pub(crate) async fn check_ready(shard: &Shard, deadline: Instant) -> Result<()> {
    shard.availability.must_be_writable.store(true, Ordering::Relaxed);
    shard.barrier(deadline).await?;
    check_writable(shard, deadline).await
}

/// Waits until the database is not read-only, which a barrier does not reveal.
async fn check_writable(shard: &Shard, deadline: Instant) -> Result<()> {
    // The invalid cast raises an error, so that the query is retried on a new connection as a write would be.
    let sql =
        "select (case current_setting('transaction_read_only') when 'on' then $1 else 'true' end)::boolean";
    shard.call(&Query::read(sql, params![READ_ONLY.to_owned()]), deadline).await.map(drop)
}

/// Runs a task on the available shards concurrently, and returns the results of those on which it succeeds.
///
/// Fails only if it succeeds on none. Until one has succeeded, it keeps waiting as it would for a failover.
pub(crate) async fn on_available<'a, T, F>(
    shards: &'a [Arc<Shard>],
    task: impl Fn(&'a Shard) -> F,
) -> Result<Vec<(&'a Shard, T)>>
where
    F: Future<Output = Result<T>>,
{
    let mut candidates: Vec<_> = shards.iter().filter(|shard| shard.availability.get()).collect();
    if candidates.is_empty() {
        candidates.extend(shards);
    }
    let (any_succeeded, mut tasks) = (&watch::Sender::new(false), Vec::new());
    for shard in candidates {
        let task = task(shard);
        let give_up = async move {
            drop(any_succeeded.subscribe().wait_for(|succeeded| *succeeded).await);
            shard.availability.wait_for_outage().await;
        };
        tasks.push(async move {
            let result = tokio::select! { result = task => result, () = give_up => return None };
            any_succeeded.send_modify(|succeeded| *succeeded |= result.is_ok());
            Some(result.map(|value| (&**shard, value)))
        });
    }
    let (mut values, mut errors) = (Vec::new(), Vec::<Error>::new());
    for result in join_all(tasks).await.into_iter().flatten() {
        match result {
            Ok(value) => values.push(value),
            Err(error) => errors.push(error),
        }
    }
    for error in errors {
        if values.is_empty() {
            return Err(error);
        }
        report_background_error("shard", &error);
    }
    Ok(values)
}
