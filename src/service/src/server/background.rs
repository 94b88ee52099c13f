//! The server's periodic tasks: purges, size limits and producer expiry.

use std::sync::Arc;
use std::time::{Duration, Instant};

use stratalog::telemetry::report_background_error;
use tokio::{task, time};

use super::producers::IdleProducers;
use crate::auth::Credentials;
use crate::state::State;
use crate::{purger, reconcile, space};

const PURGE_INTERVAL: Duration = Duration::from_secs(10);
const SPACE_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between measurements of the log's size, as a multiple of their duration.
const MEASURE_PAUSE_FACTOR: u32 = 10;
const MIN_MEASURE_PAUSE: Duration = Duration::from_millis(250);

/// Runs the maintenance tasks until the future is dropped.
pub(super) async fn maintain(state: Arc<State>, credentials: Credentials) {
    tokio::join!(
        purge(&state),
        make_room(&state),
        measure_backlogs(&state),
        check_refused(&state),
        expire_producers(&state),
        credentials.watch_files(),
        state.metrics.run_upkeep()
    );
}

async fn purge(state: &Arc<State>) {
    let mut ticker = time::interval(PURGE_INTERVAL);
    ticker.set_missed_tick_behavior(time::MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        if let Err(error) = purger::purge_all_expired(state, state.config.retention.compacted()).await {
            report_background_error("purge", &error);
        }
    }
}

/// Frees space while no writes arrive, as when a load balancer waits for the service to become ready.
async fn make_room(state: &Arc<State>) {
    loop {
        space::make_room(state).await;
        time::sleep(SPACE_INTERVAL).await;
    }
}

async fn measure_backlogs(state: &Arc<State>) {
    let limits = state.config.retention.past_cursors;
    if limits.max_log_bytes == 0 && limits.max_collection_bytes == 0 {
        return;
    }
    loop {
        let start = Instant::now();
        if let Err(error) = state.blocking(space::measure_backlogs).await {
            report_background_error("size limits", &error);
        }
        time::sleep((start.elapsed() * MEASURE_PAUSE_FACTOR).max(MIN_MEASURE_PAUSE)).await;
    }
}

async fn check_refused(state: &Arc<State>) {
    loop {
        if let Err(error) = reconcile::check_refused(state).await {
            report_background_error("position check", &error);
        }
        time::sleep(PURGE_INTERVAL).await;
    }
}

async fn expire_producers(state: &State) {
    // PostgreSQL expires temporary producers itself.
    let Some(log) = state.ingest.log().cloned() else { return };
    let mut producers = IdleProducers::load(log);
    loop {
        time::sleep(PURGE_INTERVAL).await;
        let tick = task::spawn_blocking(move || (producers.tick(PURGE_INTERVAL), producers));
        // Without expiry, the producer table fills up, so a panic must stop the service.
        let (result, returned) = match tick.await.map_err(task::JoinError::try_into_panic) {
            Ok(outcome) => outcome,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            Err(Err(_)) => return,
        };
        producers = returned;
        if let Err(error) = result {
            report_background_error("producer expiry", &error);
        }
    }
}
