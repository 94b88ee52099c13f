//! A mutex and condition variable for waking many threads at once.
//!
//! A thread that [`Condvar`](super::Condvar) wakes takes two locks. The sooner the waiters of a group commit
//! resume, the more of them share the next sync.

use std::sync::PoisonError;
#[cfg(not(shuttle))]
use std::sync::{Condvar, Mutex, MutexGuard};

#[cfg(shuttle)]
use shuttle::sync::{Condvar, Mutex, MutexGuard};

#[derive(Debug, Default)]
pub(crate) struct Gate<T> {
    state: Mutex<T>,
    condvar: Condvar,
}

pub(crate) type GateGuard<'a, T> = MutexGuard<'a, T>;

impl<T> Gate<T> {
    /// Acquires the lock, ignoring poisoning as parking_lot does.
    pub(crate) fn lock(&self) -> GateGuard<'_, T> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn get_mut(&mut self) -> &mut T {
        self.state.get_mut().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn wait<'a>(&self, guard: GateGuard<'a, T>) -> GateGuard<'a, T> {
        self.condvar.wait(guard).unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn notify_all(&self) {
        self.condvar.notify_all();
    }
}
