//! Cancellation of calls whose caller no longer waits for the result.

use std::cell::RefCell;
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::{Instant, thread_local};

thread_local! {
    static CURRENT: RefCell<Option<Cancellation>> = const { RefCell::new(None) };
}

/// A period in the life of one client, which ends when the client abandons a write.
///
/// Once a log has accepted a write, it rejects those from the same writer's earlier epochs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Epoch {
    /// A random ID that identifies the client.
    pub writer: u128,
    /// The number of the epoch, from 0 to `i64::MAX`.
    pub number: u64,
}

/// A token that stops a backend from starting a write that its caller has abandoned.
///
/// A write that is queued or retried can outlive the request that asked for it, and then overwrite a later,
/// acknowledged write. A server prevents that by calling the backend inside [`scope`](Self::scope) and
/// cancelling the token when the request ends. An attempt that has already started may still commit;
/// see [`Backend::fence`](crate::ingest::backend::Backend::fence).
///
/// Backends check the token after waiting in a queue and before each retry. Clones share one state.
#[derive(Debug, Clone, Default)]
pub struct Cancellation {
    is_cancelled: Arc<AtomicBool>,
    expiry: Option<Instant>,
    deadline: Option<Instant>,
    epoch: Option<Epoch>,
}

impl Cancellation {
    /// Returns the token of the innermost [`scope`](Self::scope) on this thread, or a new token outside any
    /// scope.
    #[must_use]
    pub fn current() -> Cancellation {
        CURRENT.try_with(|current| current.borrow().clone()).ok().flatten().unwrap_or_default()
    }

    /// Checks the current token without allocating one.
    pub(crate) fn check_current() -> Result<()> {
        CURRENT.try_with(|current| current.borrow().as_ref().map_or(Ok(()), Self::check)).unwrap_or(Ok(()))
    }

    /// Runs `call` with this token as the [`current`](Self::current) one. Batches that it submits keep the
    /// token until they complete.
    pub fn scope<T>(&self, call: impl FnOnce() -> T) -> T {
        let outer = CURRENT.with(|current| current.replace(Some(self.clone())));
        let _restore = DropGuard::new(outer, |outer| _ = CURRENT.with(|current| current.replace(outer)));
        call()
    }

    /// Returns a clone that cancels the token when it is checked after `expiry`.
    ///
    /// Unlike a call to [`cancel`](Self::cancel), an expiry is known in advance. The PostgreSQL backend sends
    /// it with each write, so that a stalled server does not commit the write later.
    #[must_use]
    pub fn expiring_at(&self, expiry: Option<Instant>) -> Cancellation {
        Cancellation { expiry: self.expiry.into_iter().chain(expiry).min(), ..self.clone() }
    }

    /// Returns the earliest time passed to [`expiring_at`](Self::expiring_at).
    #[must_use]
    pub fn expiry(&self) -> Option<Instant> {
        self.expiry
    }

    /// Returns a clone for the writes that a server makes on behalf of a client in `epoch`.
    ///
    /// The PostgreSQL backend cancels the token instead of committing a write after one from a later epoch.
    #[must_use]
    pub fn in_epoch(&self, epoch: Option<Epoch>) -> Cancellation {
        Cancellation { epoch, ..self.clone() }
    }

    /// Returns the epoch passed to [`in_epoch`](Self::in_epoch).
    #[must_use]
    pub fn epoch(&self) -> Option<Epoch> {
        self.epoch
    }

    /// Returns a clone under which several backend calls share one timeout.
    pub(crate) fn sharing_timeout(&self, timeout: Duration) -> Cancellation {
        Cancellation { deadline: Instant::now().checked_add(timeout), ..self.clone() }
    }

    /// Returns the time at which a backend call must time out, if it is one step of a longer operation.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Cancels the token and all its clones.
    pub fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::SeqCst);
    }

    /// Returns whether the token was cancelled.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        if self.expiry.is_some_and(|expiry| expiry <= Instant::now()) {
            self.cancel();
        }
        self.is_cancelled.load(Ordering::SeqCst)
    }

    /// Checks that a write may still start.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Cancelled`] if the token was cancelled.
    pub fn check(&self) -> Result<()> {
        if self.is_cancelled() { Err(Error::Cancelled) } else { Ok(()) }
    }
}
