//! Locks and a condition variable that can be created and used in a forked child.
//!
//! parking_lot lists its waiting threads in a global table. A child inherits the entries, which point into the
//! stacks of threads that it does not have, and reuses those stacks. Only one process may therefore use the table.

use std::ops::{Deref, DerefMut};
use std::sync::PoisonError;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{process, thread};

pub(crate) use parking_lot::{RwLockReadGuard, RwLockWriteGuard};

/// Keeps this process's descendants from using the table. Returns `false` if an ancestor has done so first.
///
/// Opening a log calls this, because the application's own threads may be parked even if the log's never are.
pub(crate) fn claim_parking_table() -> bool {
    static OWNER: AtomicU32 = AtomicU32::new(0);
    let pid = process::id();
    OWNER.compare_exchange(0, pid, Ordering::SeqCst, Ordering::SeqCst).err().is_none_or(|owner| owner == pid)
}

/// Parks until the lock is free, or polls it if an ancestor process has claimed the table. Unlocking uses the
/// table only if a thread is parked.
#[cold]
fn lock_contended<G>(lock: impl FnOnce() -> G, try_lock: impl Fn() -> Option<G>) -> G {
    if claim_parking_table() {
        return lock();
    }
    let start = Instant::now();
    loop {
        match try_lock() {
            Some(guard) => return guard,
            None if start.elapsed() < Duration::from_micros(50) => thread::yield_now(),
            None => thread::sleep((start.elapsed() / 8).min(Duration::from_millis(1))),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(parking_lot::Mutex<T>);

impl<T> Mutex<T> {
    pub(crate) const fn new(value: T) -> Self {
        Mutex(parking_lot::Mutex::new(value))
    }

    #[inline]
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        let inner =
            self.0.try_lock().unwrap_or_else(|| lock_contended(|| self.0.lock(), || self.0.try_lock()));
        MutexGuard { mutex: self, inner: Some(inner) }
    }

    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        Some(MutexGuard { mutex: self, inner: Some(self.0.try_lock()?) })
    }
}

#[derive(Debug)]
pub(crate) struct MutexGuard<'a, T> {
    mutex: &'a Mutex<T>,
    /// The guard, which is `None` only during [`unlocked`](Self::unlocked).
    inner: Option<parking_lot::MutexGuard<'a, T>>,
}

impl<T> MutexGuard<'_, T> {
    /// Releases the lock while `f` runs.
    pub(crate) fn unlocked<R>(guard: &mut Self, f: impl FnOnce() -> R) -> R {
        guard.inner = None;
        let result = f();
        *guard = guard.mutex.lock();
        result
    }

    /// Yields the lock to a parked thread, if there is one.
    pub(crate) fn bump(guard: &mut Self) {
        guard.inner.iter_mut().for_each(parking_lot::MutexGuard::bump);
    }
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        self.inner.as_deref().unwrap_or_else(|| unreachable!("the guard is borrowed while it is unlocked"))
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    #[inline]
    fn deref_mut(&mut self) -> &mut T {
        self.inner
            .as_deref_mut()
            .unwrap_or_else(|| unreachable!("the guard is borrowed while it is unlocked"))
    }
}

#[derive(Debug, Default)]
pub(crate) struct RwLock<T>(parking_lot::RwLock<T>);

impl<T> RwLock<T> {
    pub(crate) const fn new(value: T) -> Self {
        RwLock(parking_lot::RwLock::new(value))
    }

    #[inline]
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, T> {
        self.0.try_read().unwrap_or_else(|| lock_contended(|| self.0.read(), || self.0.try_read()))
    }

    #[inline]
    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, T> {
        self.0.try_write().unwrap_or_else(|| lock_contended(|| self.0.write(), || self.0.try_write()))
    }
}

/// The standard library's condition variable, adapted to [`Mutex`]. It may wake a thread spuriously.
#[derive(Debug, Default)]
pub(crate) struct Condvar {
    /// Saves a system call if there is nobody to notify. A waiter adds itself before it unlocks its mutex.
    waiters: AtomicUsize,
    /// Held from before a waiter unlocks its mutex until it waits, so that it misses no notification.
    handoff: std::sync::Mutex<()>,
    inner: std::sync::Condvar,
}

impl Condvar {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    #[inline]
    pub(crate) fn notify_one(&self) {
        self.notify(std::sync::Condvar::notify_one);
    }

    #[inline]
    pub(crate) fn notify_all(&self) {
        self.notify(std::sync::Condvar::notify_all);
    }

    #[inline]
    fn notify(&self, wake: fn(&std::sync::Condvar)) {
        if self.waiters.load(Ordering::SeqCst) > 0 {
            drop(self.handoff.lock());
            wake(&self.inner);
        }
    }

    pub(crate) fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        self.wait_for(guard, Duration::MAX);
    }

    pub(crate) fn wait_until<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        deadline: Instant,
    ) -> std::sync::WaitTimeoutResult {
        self.wait_for(guard, deadline.saturating_duration_since(Instant::now()))
    }

    pub(crate) fn wait_for<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        timeout: Duration,
    ) -> std::sync::WaitTimeoutResult {
        let handoff = self.handoff.lock().unwrap_or_else(PoisonError::into_inner);
        self.waiters.fetch_add(1, Ordering::SeqCst);
        MutexGuard::unlocked(guard, || {
            let (_handoff, result) =
                self.inner.wait_timeout(handoff, timeout).unwrap_or_else(PoisonError::into_inner);
            self.waiters.fetch_sub(1, Ordering::SeqCst);
            result
        })
    }
}
