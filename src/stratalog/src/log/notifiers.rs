//! Telling threads that something moved, at no cost when nobody waits.

use std::time::Duration;

use crate::sync::atomic::{AtomicBool, AtomicUsize, Ordering, fence};
use crate::sync::{Condvar, Instant, Mutex};

/// Readers at the tail.
#[derive(Debug, Default)]
pub(crate) struct TailNotifier {
    waiting: AtomicUsize,
    lock: Mutex<()>,
    moved: Condvar,
}

impl TailNotifier {
    /// Called after the change that waiters look for.
    pub(crate) fn notify(&self) {
        // Pairs with the fence in `wait`: either this load sees the waiter, or the waiter's look
        // at the condition sees the change.
        fence(Ordering::SeqCst);
        if self.waiting.load(Ordering::Relaxed) > 0 {
            drop(self.lock.lock());
            self.moved.notify_all();
        }
    }

    /// Blocks until `done` or the time is over.
    pub(crate) fn wait(&self, timeout: Option<Duration>, done: impl Fn() -> bool) {
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let mut guard = self.lock.lock();
        self.waiting.fetch_add(1, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        while !done() {
            match deadline {
                None => self.moved.wait(&mut guard),
                Some(deadline) => {
                    if self.moved.wait_until(&mut guard, deadline).timed_out() {
                        break;
                    }
                }
            }
        }
        self.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Wakes one background thread; a call while it is busy is not lost.
#[derive(Debug, Default)]
pub(crate) struct MaintenanceSignal {
    called: Mutex<bool>,
    changed: Condvar,
    stopped: AtomicBool,
}

impl MaintenanceSignal {
    pub(crate) fn notify(&self) {
        *self.called.lock() = true;
        self.changed.notify_one();
    }

    /// For good.
    pub(crate) fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
        self.notify();
    }

    pub(crate) fn stopped(&self) -> bool {
        self.stopped.load(Ordering::SeqCst)
    }

    /// Blocks until called or until the time is over.
    pub(crate) fn wait(&self, timeout: Option<Duration>) {
        let mut called = self.called.lock();
        if !*called {
            match timeout {
                Some(timeout) => drop(self.changed.wait_for(&mut called, timeout)),
                None => self.changed.wait(&mut called),
            }
        }
        *called = false;
    }
}
