//! How far the log has come.

use std::time::Duration;

use crate::log::notifiers::TailNotifier;
use crate::segment::{OpenSegment, Segment};
use crate::sync::atomic::{AtomicU64, Ordering};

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
    pub(crate) fn recovered(last_seq: u64) -> Self {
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
    pub(crate) fn synced(&self, seq: u64) {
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
    pub(crate) fn followed(&self, committed: u64, durable: u64) {
        self.durable.store(durable, Ordering::Release);
        self.committed.store(committed, Ordering::Release);
    }

    /// Blocks until `done` or the time is over.
    pub(crate) fn wait(&self, timeout: Option<Duration>, done: impl Fn() -> bool) {
        self.tail_moved.wait(timeout, done);
    }

    /// The log was closed: nothing will move any more.
    pub(crate) fn end_waits(&self) {
        self.tail_moved.notify();
    }
}
