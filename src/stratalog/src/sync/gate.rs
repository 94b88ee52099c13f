//! A mutex and condition variable that wake all waiters simultaneously.
//!
//! parking_lot's `notify_all` wakes one waiter and requeues the rest on the mutex. Threads waiting for a
//! group commit would then resume one at a time, and fewer of them would share the next sync.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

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
