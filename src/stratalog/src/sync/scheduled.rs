//! Synchronization primitives controlled by the shuttle scheduler.
//!
//! Time is virtual and only advances when a sleep or timed wait expires. The scheduler may expire a wait at
//! any point, unless its timeout exceeds one day. Tests use such timeouts so that lost wakeups are not
//! masked.

use std::cell::Cell;
use std::ops::Add;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use shuttle::future::batch_semaphore::{BatchSemaphore, Fairness};
use shuttle::rand::{RngCore, thread_rng};
pub(crate) use shuttle_parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// Longer timeouts never expire.
const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

std::thread_local! {
    /// The virtual clock, shared by all tasks because shuttle runs them on one OS thread. It is not reset
    /// between executions, so only differences are meaningful.
    static NOW: Cell<Duration> = const { Cell::new(MAX_TIMEOUT) };
}

/// Allows a context switch. Unlike a yield, this does not tell the scheduler that the caller is idle.
fn switch() {
    shuttle::thread::sleep(Duration::ZERO);
}

fn advance_clock(until: Duration) {
    NOW.set(NOW.get().max(until));
}

/// A point in virtual time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(Duration);

impl Instant {
    pub(crate) fn now() -> Self {
        Instant(NOW.get())
    }

    pub(crate) fn elapsed(self) -> Duration {
        Self::now().saturating_duration_since(self)
    }

    pub(crate) fn saturating_duration_since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    pub(crate) fn checked_add(self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration).map(Instant)
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Instant(self.0.saturating_add(duration))
    }
}

pub(crate) mod thread {
    pub(crate) use shuttle::thread::{Builder, JoinHandle, Thread, ThreadId, current, park, yield_now};

    use super::{Duration, NOW, advance_clock};

    pub(crate) fn sleep(duration: Duration) {
        yield_now();
        advance_clock(NOW.get().saturating_add(duration));
    }
}

/// A condition variable with parking_lot's API. shuttle's own does not work with this `Mutex`.
#[derive(Debug, Default)]
pub(crate) struct Condvar {
    /// This lock is never contended, and is never held across a switch.
    waiters: std::sync::Mutex<Vec<Arc<Waiter>>>,
}

/// A blocked thread. It uses a semaphore instead of parking, because a late unpark would leave a token behind
/// that could mask a lost wakeup.
#[derive(Debug)]
struct Waiter {
    semaphore: BatchSemaphore,
}

#[derive(Debug)]
pub(crate) struct WaitTimeoutResult(bool);

impl WaitTimeoutResult {
    pub(crate) fn timed_out(&self) -> bool {
        self.0
    }
}

impl Condvar {
    pub(crate) const fn new() -> Self {
        Condvar { waiters: std::sync::Mutex::new(Vec::new()) }
    }

    pub(crate) fn notify_one(&self) {
        switch();
        let waiter = self.with_waiters(|waiters| {
            let index = (!waiters.is_empty()).then(|| thread_rng().next_u64() as usize % waiters.len());
            index.map(|index| waiters.swap_remove(index))
        });
        if let Some(waiter) = waiter {
            waiter.semaphore.release(1);
        }
    }

    pub(crate) fn notify_all(&self) {
        switch();
        for waiter in self.with_waiters(std::mem::take) {
            waiter.semaphore.release(1);
        }
    }

    pub(crate) fn wait<T: ?Sized>(&self, guard: &mut MutexGuard<'_, T>) {
        // Let other threads run between the caller's check of its condition and the wait.
        switch();
        let waiter = self.register();
        MutexGuard::unlocked(guard, || drop(waiter.semaphore.acquire_blocking(1)));
    }

    pub(crate) fn wait_until<T: ?Sized>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        deadline: Instant,
    ) -> WaitTimeoutResult {
        if deadline.saturating_duration_since(Instant::now()) > MAX_TIMEOUT {
            self.wait(guard);
            return WaitTimeoutResult(false);
        }
        switch();
        let waiter = self.register();
        let timed_out = MutexGuard::unlocked(guard, || {
            // Vary the delay widely, so that concurrent waits expire in different orders.
            let max_yields = (1_u64 << (thread_rng().next_u64() % 8)) - 1;
            for _ in 0..max_yields {
                if self.is_notified(&waiter) {
                    return false;
                }
                shuttle::thread::yield_now();
            }
            if self.is_notified(&waiter) {
                return false;
            }
            self.with_waiters(|waiters| waiters.retain(|other| !Arc::ptr_eq(other, &waiter)));
            advance_clock(deadline.0);
            true
        });
        WaitTimeoutResult(timed_out)
    }

    pub(crate) fn wait_for<T: ?Sized>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        duration: Duration,
    ) -> WaitTimeoutResult {
        self.wait_until(guard, Instant::now() + duration)
    }

    fn register(&self) -> Arc<Waiter> {
        let waiter = Arc::new(Waiter { semaphore: BatchSemaphore::new(0, Fairness::StrictlyFair) });
        self.with_waiters(|waiters| waiters.push(Arc::clone(&waiter)));
        waiter
    }

    fn is_notified(&self, waiter: &Arc<Waiter>) -> bool {
        self.with_waiters(|waiters| !waiters.iter().any(|other| Arc::ptr_eq(other, waiter)))
    }

    fn with_waiters<T>(&self, f: impl FnOnce(&mut Vec<Arc<Waiter>>) -> T) -> T {
        f(&mut self.waiters.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
