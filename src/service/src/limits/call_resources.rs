//! Tracks the resources that a call holds while its handler runs.

use std::sync::Arc;

use parking_lot::Mutex;
use stratalog::internal::Epoch;
use tokio::sync::OwnedSemaphorePermit;

use super::Reservation;

tokio::task_local! {
    /// The deadline and the epoch that the client has set for the current call.
    pub(crate) static CALL: (Option<std::time::Instant>, Option<Epoch>);
    static CURRENT: CallResources;
}

/// The memory for a call and its current request, and its slot in the method's concurrency limit.
///
/// Blocking tasks share them, because such a task keeps running even if the call is cancelled.
#[derive(Clone, Default)]
pub(crate) struct CallResources(Arc<Mutex<Held>>);

#[derive(Default)]
struct Held {
    _overhead: Reservation,
    request: Vec<Reservation>,
    slot: Option<OwnedSemaphorePermit>,
}

impl CallResources {
    /// Creates the resources of a call, which holds `overhead` until it ends.
    pub(crate) fn new(overhead: Reservation) -> Self {
        CallResources(Arc::new(Mutex::new(Held { _overhead: overhead, ..Held::default() })))
    }

    /// Returns the resources of the call that is being handled, or an empty value in a background task.
    pub(crate) fn current() -> Self {
        CURRENT.try_with(Clone::clone).unwrap_or_default()
    }

    /// Makes this value current while `future` runs.
    pub(crate) fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, future)
    }

    /// Holds memory until [`release_request`](Self::release_request) is called.
    pub(crate) fn hold_request(&self, reservation: Reservation) {
        self.0.lock().request.push(reservation);
    }

    /// Releases the memory for the current request. Call this before waiting for the client.
    pub(crate) fn release_request(&self) {
        self.0.lock().request.clear();
    }

    /// Takes the memory for the current request, so that the caller can keep it while the next one is read.
    pub(crate) fn take_request(&self) -> Vec<Reservation> {
        std::mem::take(&mut self.0.lock().request)
    }

    pub(crate) fn set_slot(&self, slot: Option<OwnedSemaphorePermit>) {
        self.0.lock().slot = slot;
    }
}
