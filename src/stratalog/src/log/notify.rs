//! Commit watermarks, and the signals that wake tailing readers and background threads.

use std::time::Duration;

use crate::segment::{OpenSegment, Segment};
use crate::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};
use crate::sync::{Condvar, Instant, Mutex};

/// Both only grow. Under `Durability::Sync` durable moves first, and `committed <= durable`. Otherwise
/// committed moves first.
#[derive(Debug)]
pub(crate) struct AtomicWatermarks {
    committed: AtomicU64,
    durable: AtomicU64,
    tail_moved: TailNotifier,
}

impl AtomicWatermarks {
    /// After recovery: everything that was found is committed and synced.
    pub(crate) fn new(last_seq: u64) -> Self {
        AtomicWatermarks {
            committed: AtomicU64::new(last_seq),
            durable: AtomicU64::new(last_seq),
            tail_moved: TailNotifier::default(),
        }
    }

    pub(crate) fn committed(&self) -> u64 {
        self.committed.load(Ordering::Acquire)
    }

    pub(crate) fn durable(&self) -> u64 {
        self.durable.load(Ordering::Acquire)
    }

    /// A sync that covers everything up to `seq` succeeded.
    pub(crate) fn advance_durable(&self, seq: u64) {
        self.durable.fetch_max(seq, Ordering::AcqRel);
    }

    /// Everything before `next_seq` is committed: readers see it in `segment`, up to `end_position` of `open`. What
    /// would move backwards is refused, and so is what is not durable where that `is_promised`.
    pub(crate) fn publish(
        &self,
        segment: &Segment,
        (open, end_position): (&OpenSegment, u64),
        next_seq: u64,
        is_promised: bool,
    ) -> Result<(), &'static str> {
        if next_seq <= self.committed.load(Ordering::Relaxed) {
            return Err("a commit ends before the one before it");
        }
        if is_promised && next_seq > self.durable.load(Ordering::Relaxed) + 1 {
            return Err("a commit ends after what is durable");
        }
        segment.grow(open, next_seq, end_position);
        self.committed.store(next_seq - 1, Ordering::Release);
        self.tail_moved.notify();
        Ok(())
    }

    /// What a follower saw of its writer.
    pub(crate) fn set(&self, committed: u64, durable: u64) {
        self.durable.store(durable, Ordering::Release);
        self.committed.store(committed, Ordering::Release);
    }

    /// Blocks until `done` or the time is over.
    pub(crate) fn wait(&self, timeout: Option<Duration>, done: impl Fn() -> bool) {
        self.tail_moved.wait(timeout, done);
    }

    /// The log was closed: nothing will move any more.
    pub(crate) fn wake_waiters(&self) {
        self.tail_moved.notify();
    }
}

/// Readers at the tail.
#[derive(Debug, Default)]
struct TailNotifier {
    waiting: AtomicUsize,
    lock: Mutex<()>,
    moved: Condvar,
}

impl TailNotifier {
    /// Called after the change that waiters look for.
    fn notify(&self) {
        // Pairs with the fence in `wait`: either this load sees the waiter, or the waiter's look
        // at the condition sees the change.
        fence(Ordering::SeqCst);
        if self.waiting.load(Ordering::Relaxed) > 0 {
            drop(self.lock.lock());
            self.moved.notify_all();
        }
    }

    /// Blocks until `done` or the time is over.
    fn wait(&self, timeout: Option<Duration>, done: impl Fn() -> bool) {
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
    notified: Mutex<bool>,
    changed: Condvar,
    stopped: AtomicBool,
}

impl MaintenanceSignal {
    pub(crate) fn notify(&self) {
        *self.notified.lock() = true;
        self.changed.notify_one();
    }

    /// For good.
    pub(crate) fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
        self.notify();
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::SeqCst)
    }

    /// Blocks until called or until the time is over.
    pub(crate) fn wait(&self, timeout: Option<Duration>) {
        let mut called = self.notified.lock();
        if !*called {
            match timeout {
                Some(timeout) => drop(self.changed.wait_for(&mut called, timeout)),
                None => self.changed.wait(&mut called),
            }
        }
        *called = false;
    }
}
