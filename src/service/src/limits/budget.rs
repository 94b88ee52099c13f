//! The memory budget that all connections share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use stratalog_proto::status::overloaded;
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::time::{self, Instant};
use tonic::Status;
use tracing::warn;

use crate::config::Limits;
use crate::throttle::Throttle;

/// While memory is short, the client timeout is divided by this factor.
const SHORTAGE_TIMEOUT_DIVISOR: u32 = 6;

/// Tracks reserved memory, and decides how long a stalled client may hold it.
pub(crate) struct Budget {
    limit: u64,
    reserved: AtomicU64,
    client_timeout: Duration,
    last_shortage: Mutex<Option<Instant>>,
    shortage: Notify,
    warnings: Throttle,
}

impl Budget {
    pub(crate) fn new(limits: &Limits) -> Arc<Self> {
        Arc::new(Budget {
            limit: limits.max_memory_bytes,
            reserved: AtomicU64::new(0),
            client_timeout: limits.client_timeout(),
            last_shortage: Mutex::default(),
            shortage: Notify::new(),
            warnings: Throttle::default(),
        })
    }

    pub(crate) fn reserved(&self) -> u64 {
        self.reserved.load(Ordering::Relaxed)
    }

    pub(super) fn available(&self) -> u64 {
        self.limit.saturating_sub(self.reserved())
    }

    /// Returns the maximum size of a reservation, which leaves room for the headroom and idle calls.
    pub(crate) fn max_reservation(&self) -> u64 {
        self.limit / 3 * 2
    }

    /// Returns the memory that a reservation must leave free, so that it cannot starve smaller ones.
    fn headroom(&self, bytes: u64) -> u64 {
        bytes.saturating_mul(4).min(self.limit / 4)
    }

    /// Reserves memory. See [`Reservation::resize`] for the errors.
    pub(crate) fn reserve(self: &Arc<Self>, bytes: u64) -> Result<Reservation, Status> {
        let mut reservation = self.charge(0);
        reservation.resize(bytes)?;
        Ok(reservation)
    }

    /// Accounts for memory that is already allocated, even if it exceeds the limit.
    pub(crate) fn charge(self: &Arc<Self>, bytes: u64) -> Reservation {
        self.reserved.fetch_add(bytes, Ordering::Relaxed);
        Reservation { budget: Arc::clone(self), bytes }
    }

    /// Returns how long a client may be inactive before its resources can be given to another client.
    pub(crate) fn grace_period(&self) -> Duration {
        self.client_timeout / SHORTAGE_TIMEOUT_DIVISOR
    }

    /// Returns whether memory has run short after the grace period that began at `since`.
    pub(crate) fn is_needed(&self, since: Instant) -> bool {
        self.last_shortage.lock().is_some_and(|shortage| shortage > since + self.grace_period())
    }

    /// Completes when memory runs short after a grace period that begins now.
    pub(crate) async fn needed(&self) {
        time::sleep(self.grace_period()).await;
        self.shortage.notified().await;
    }

    /// Completes after the client timeout, or after the grace period if there is memory pressure.
    pub(crate) async fn stalled(&self) {
        let _ = time::timeout(self.client_timeout, self.needed()).await;
    }

    fn report_shortage(&self) -> Status {
        *self.last_shortage.lock() = Some(Instant::now());
        self.shortage.notify_waiters();
        if let Some(suppressed) = self.warnings.admit() {
            warn!(suppressed, "rejected a request because limits.max_memory_bytes is reached");
        }
        overloaded("limits.max_memory_bytes is reached")
    }
}

/// A part of the budget, which is returned when dropped.
pub(crate) struct Reservation {
    budget: Arc<Budget>,
    bytes: u64,
}

impl Reservation {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Changes the size. Growing fails with `UNAVAILABLE` if the memory is in use, and with
    /// `RESOURCE_EXHAUSTED` if it could never succeed.
    pub(crate) fn resize(&mut self, bytes: u64) -> Result<(), Status> {
        let budget = &self.budget;
        if bytes <= self.bytes {
            budget.reserved.fetch_sub(self.bytes - bytes, Ordering::Relaxed);
        } else if bytes > budget.max_reservation() {
            return Err(Status::resource_exhausted(format!(
                "the request needs more than {} bytes of memory; use smaller batches or raise \
                 limits.max_memory_bytes",
                budget.max_reservation()
            )));
        } else {
            let ceiling = budget.limit - budget.headroom(bytes);
            let grow = |reserved| Some(reserved + bytes - self.bytes).filter(|total| *total <= ceiling);
            let result = budget.reserved.try_update(Ordering::Relaxed, Ordering::Relaxed, grow);
            result.map_err(|_| budget.report_shortage())?;
        }
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.reserved.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

tokio::task_local! {
    static CURRENT: CallResources;
}

/// The memory for a call's request and unencoded response, and its slot in the method's concurrency limit.
///
/// Blocking tasks share them, because such a task keeps running even if the call is cancelled.
#[derive(Clone, Default)]
pub(crate) struct CallResources(Arc<Mutex<Held>>);

#[derive(Default)]
struct Held {
    memory: Vec<Reservation>,
    slot: Option<OwnedSemaphorePermit>,
}

impl CallResources {
    /// Returns the resources of the call that is being handled, or an empty value in a background task.
    pub(crate) fn current() -> Self {
        CURRENT.try_with(Clone::clone).unwrap_or_default()
    }

    /// Makes this value current while `future` runs.
    pub(crate) fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, future)
    }

    /// Makes this value current while `call` runs.
    pub(crate) fn sync_scope<T>(self, call: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self, call)
    }

    pub(crate) fn hold(&self, reservation: Reservation) {
        self.0.lock().memory.push(reservation);
    }

    pub(crate) fn set_slot(&self, slot: Option<OwnedSemaphorePermit>) {
        self.0.lock().slot = slot;
    }

    /// Removes the reservations, and returns their total size.
    pub(crate) fn release_memory(&self) -> u64 {
        self.0.lock().memory.drain(..).map(|reservation| reservation.bytes).sum()
    }
}
