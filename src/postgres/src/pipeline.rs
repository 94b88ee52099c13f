//! Paces the statements that many callers share, so that each collects the calls that arrived during the previous one.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{self, Instant};

/// How long a statement can run before the next one starts. With a distant server, waiting longer would add up to a round
/// trip to each call.
const MAX_WAIT: Duration = Duration::from_millis(1);

/// Decides when the next statement starts.
pub(crate) struct Pipeline {
    /// Limits the statements in flight. On a slow server, they therefore grow instead of taking every connection.
    permits: Arc<Semaphore>,
    /// The start of the previous statement, and a channel that closes at its end.
    previous: Mutex<Option<(Instant, oneshot::Receiver<()>)>>,
}

impl Pipeline {
    pub(crate) fn new(max_in_flight: usize) -> Self {
        Pipeline { permits: Arc::new(Semaphore::new(max_in_flight)), previous: Mutex::default() }
    }

    /// Waits until the previous statement has ended or has run for about a millisecond, and there is room for another.
    pub(crate) async fn next_place(&self) -> Place {
        let previous = self.previous.lock().take();
        if let Some((start, ended)) = previous.filter(|(start, _)| start.elapsed() < MAX_WAIT) {
            let _ = time::timeout_at(start + MAX_WAIT, ended).await;
        }
        let permit = Arc::clone(&self.permits).acquire_owned().await.ok();
        let (running, ended) = oneshot::channel();
        *self.previous.lock() = Some((Instant::now(), ended));
        Place { permit, _running: running }
    }

    /// Records that the latest statement has left calls behind, so that the next one does not wait for it.
    pub(crate) fn note_full(&self) {
        *self.previous.lock() = None;
    }
}

/// The place of one statement in a pipeline. Drop it when the statement has ended.
pub(crate) struct Place {
    permit: Option<OwnedSemaphorePermit>,
    _running: oneshot::Sender<()>,
}

impl Place {
    /// Stops counting the statement toward the pipeline's limit, because it counts toward another.
    pub(crate) fn make_room(&mut self) {
        self.permit = None;
    }
}
