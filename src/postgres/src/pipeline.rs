//! Paces the statements that many callers share, so that each collects the calls that arrived during the previous one.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time;

/// How long a statement waits for the end of the previous one. With a distant server, waiting longer would add up to a round
/// trip to each call.
const MAX_WAIT: Duration = Duration::from_millis(1);

/// Limits the statements in flight. On a slow server, they therefore grow instead of taking every connection.
pub(crate) struct Pipeline(Arc<Semaphore>);

impl Pipeline {
    pub(crate) fn new(max_in_flight: usize) -> Self {
        Pipeline(Arc::new(Semaphore::new(max_in_flight)))
    }

    /// Waits until there is room for another statement.
    pub(crate) async fn next_turn(&self) -> (Turn, Progress) {
        let (running, ended) = oneshot::channel();
        let permit = Arc::clone(&self.0).acquire_owned().await.ok();
        (Turn { permit, _running: running }, Progress(ended))
    }
}

/// The place of one statement in a pipeline. Drop it when the statement has ended.
pub(crate) struct Turn {
    permit: Option<OwnedSemaphorePermit>,
    _running: oneshot::Sender<()>,
}

impl Turn {
    /// Stops counting the statement toward the pipeline's limit, because it counts toward another.
    pub(crate) fn make_room(&mut self) {
        self.permit = None;
    }
}

/// Observes a [`Turn`].
pub(crate) struct Progress(oneshot::Receiver<()>);

impl Progress {
    /// Waits until the statement has ended, or has run for about a millisecond.
    pub(crate) async fn wait(self) {
        let _ = time::timeout(MAX_WAIT, self.0).await;
    }
}
