//! Runs the periodic tasks that expire producers, reload credentials and maintain the metrics.

use std::sync::Arc;
use std::time::Duration;

use stratalog::internal::report_background_error;
use tokio::{task, time};

use super::producers::IdleProducers;
use crate::auth::Credentials;
use crate::state::State;

const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);

/// Runs the maintenance tasks until the future is dropped.
pub(super) async fn maintain(state: Arc<State>, credentials: Credentials) {
    tokio::join!(expire_producers(&state), credentials.watch_files(), state.metrics.run_upkeep());
}

async fn expire_producers(state: &State) {
    // PostgreSQL expires temporary producers itself.
    let Some(log) = state.ingest.log().cloned() else { return };
    let mut producers = IdleProducers::load(log);
    loop {
        time::sleep(EXPIRY_INTERVAL).await;
        let tick = task::spawn_blocking(move || (producers.tick(EXPIRY_INTERVAL), producers));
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
