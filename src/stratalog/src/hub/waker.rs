//! Where a waiting pull is told that its stream, or the log, moved.

use std::task::Waker;

use super::lock_order;
use crate::log::append::outcome::wake;
use crate::sync::{Condvar, Instant, OrderedMutex};

#[derive(Debug)]
pub(super) struct PullWaker {
    key: u64,
    state: OrderedMutex<WakerState>,
    woken: Condvar,
}

#[derive(Debug, Default)]
struct WakerState {
    /// Since the last look into the log began.
    woken: bool,
    task: Option<Waker>,
}

impl PullWaker {
    pub(super) fn new(key: u64) -> Self {
        let state = OrderedMutex::new(lock_order::WAKER, WakerState::default());
        PullWaker { key, state, woken: Condvar::new() }
    }

    /// A number that no other pull or subscription of the hub has.
    pub(super) fn key(&self) -> u64 {
        self.key
    }

    pub(super) fn wake(&self) {
        let task = {
            let mut state = self.state.lock();
            state.woken = true;
            state.task.take()
        };
        self.woken.notify_all();
        task.into_iter().for_each(wake);
    }

    /// Before a look into the log: a wake from here on causes another look.
    pub(super) fn reset(&self) {
        self.state.lock().woken = false;
    }

    /// False if the time is over.
    pub(super) fn wait(&self, deadline: Option<Instant>) -> bool {
        let mut state = self.state.lock();
        while !state.woken {
            match deadline {
                None => state.wait(&self.woken),
                Some(deadline) => {
                    if state.wait_until(&self.woken, deadline) {
                        return state.woken;
                    }
                }
            }
        }
        true
    }

    /// Wakes `task` next time. False if it was woken since the look, so that there is no need to wait.
    pub(super) fn register(&self, task: &Waker) -> bool {
        // Cloned and dropped without the lock: both are an executor's code.
        let task = task.clone();
        let mut state = self.state.lock();
        if state.woken {
            return false;
        }
        let old = state.task.replace(task);
        drop(state);
        drop(old);
        true
    }

    /// Wakes no task any more.
    pub(super) fn unregister(&self) {
        let task = self.state.lock().task.take();
        drop(task);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wake_since_the_last_look_ends_a_wait_before_it_begins() {
        let waker = PullWaker::new(1);
        waker.reset();
        waker.wake();
        assert!(!waker.register(Waker::noop()));
        assert!(waker.wait(Some(Instant::now())));
        waker.reset();
        assert!(waker.register(Waker::noop()));
        assert!(!waker.wait(Some(Instant::now())));
    }
}
