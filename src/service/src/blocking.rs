//! Runs blocking backend calls on the blocking thread pool, and cancels them when their request ends.

use stratalog::ingest::Cancellation;
use tokio::sync::oneshot;
use tonic::Status;

/// Cancels its token when dropped. The server drops a request's future when the deadline expires, the client cancels
/// the call, or the connection closes.
#[derive(Default)]
pub(crate) struct CancelOnDrop(Cancellation);

impl CancelOnDrop {
    pub(crate) fn token(&self) -> Cancellation {
        self.0.clone()
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// Runs `call`, and cancels it if the returned future is dropped.
pub(crate) async fn run<T: Send + 'static>(
    call: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let guard = CancelOnDrop::default();
    run_with(guard.token(), call).await
}

/// Runs `call` under the given token. Use this when `call` submits a batch that completes later.
pub(crate) async fn run_with<T: Send + 'static>(
    token: Cancellation,
    call: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let (tx, rx) = oneshot::channel();
    // Boxed so that the runtime's task code is not instantiated for every closure.
    let call: Box<dyn FnOnce() + Send> = Box::new(move || {
        // The request may have ended while the call waited for a thread.
        let active = token.check().map_err(|error| Status::cancelled(error.to_string()));
        drop(tx.send(active.and_then(|()| token.scope(call))));
    });
    let joined = tokio::task::spawn_blocking(call).await;
    let defect =
        |error: &dyn std::fmt::Display| Status::internal(format!("a defect of the service: {error}"));
    joined.map_err(|error| defect(&error))?;
    rx.await.map_err(|error| defect(&error))?
}
