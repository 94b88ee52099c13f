//! Background tasks that poll for appends by other processes, tick the log's clock, and reclaim and vacuum purged rows.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use stratalog::ErrorKind;
use stratalog::internal::report_background_error;
use tokio::time::{self, Instant};

use crate::poll::Poller;
use crate::store::Store;
use crate::vacuum::Vacuum;

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval as a multiple of the previous poll's duration, which limits the load on the server.
const POLL_INTERVAL_FACTOR: u32 = 10;
/// The time without a successful poll after which consumers report an outage.
const MAX_SILENCE: Duration = Duration::from_secs(5);
/// Must be well below the minute for which `read_clock` trusts a tick.
const TICK_INTERVAL: Duration = Duration::from_secs(10);
const RECLAIM_INTERVAL: Duration = Duration::from_secs(600);
/// The number of cached collections above which unused ones are evicted.
const CACHE_CAPACITY: usize = 100_000;

/// Starts the tasks, which run until the store is closed or dropped.
pub(crate) fn spawn(store: &Arc<Store>) {
    let last_poll = Arc::new(Mutex::new(Instant::now()));
    store.runtime.spawn(poll_periodically(Arc::downgrade(store), Arc::clone(&last_poll)));
    let pool = Arc::clone(&store.database.pool);
    store.runtime.report_outages(&store.cache, store.database.address(), move || {
        let reason =
            || pool.last_failure().unwrap_or_else(|| "it does not answer queries or commits".to_owned());
        (last_poll.lock().elapsed() > MAX_SILENCE).then(reason)
    });
    store.runtime.spawn(tick_periodically(Arc::downgrade(store)));
    store.runtime.spawn(reclaim_periodically(Arc::downgrade(store)));
    let pool = Arc::clone(&store.database.pool);
    store.runtime.spawn(Vacuum::new(pool, Arc::clone(&store.background), store.deleted.clone()).run());
}

async fn poll_periodically(store: Weak<Store>, last_success: Arc<Mutex<Instant>>) {
    let mut poller = Poller::default();
    let mut interval = MIN_POLL_INTERVAL;
    loop {
        time::sleep(interval).await;
        let Some(store) = store.upgrade() else { return };
        let start = Instant::now();
        // After any other kind of failure, the next poll picks up what this one missed.
        let result = poller.poll(&store).await;
        if result.is_ok() {
            *last_success.lock() = Instant::now();
        }
        if result.is_err_and(|error| matches!(error.kind(), ErrorKind::InvalidArgument | ErrorKind::Reopen)) {
            // The consumers get the same refusal when they check their positions.
            store.cache.invalidate();
            store.cache.in_use().into_iter().for_each(|id| store.cache.notify(id));
        }
        store.cache.evict(CACHE_CAPACITY);
        interval = (start.elapsed() * POLL_INTERVAL_FACTOR).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
    }
}

async fn tick_periodically(store: Weak<Store>) {
    loop {
        time::sleep(TICK_INTERVAL).await;
        let Some(store) = store.upgrade() else { return };
        store.database.tick_clock(store.deadline()).await;
    }
}

async fn reclaim_periodically(store: Weak<Store>) {
    loop {
        time::sleep(RECLAIM_INTERVAL).await;
        let Some(store) = store.upgrade() else { return };
        if let Err(error) = store.reclaim_all().await {
            report_background_error("reclaim", &error);
        }
    }
}
