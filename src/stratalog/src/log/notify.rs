//! Commit watermarks, and the signals that wake tailing readers and background tasks.

use std::time::Duration;

use crate::pool::Task;
use crate::segment::{OpenSegment, Segment};
use crate::sync::atomic::{AtomicU64, AtomicUsize, Ordering, fence};
use crate::sync::{Condvar, Instant, Mutex};

/// Minimum number of bytes appended between checkpoints, as a multiple of the checkpoint's size. This bounds
/// write amplification.
const INTERVAL_SIZE_FACTOR: u64 = 8;

/// Two early checkpoints are worthwhile if they let the log reclaim this multiple of their size.
const RECLAIM_SIZE_FACTOR: u64 = 32;

/// Up to this size, a checkpoint costs little more than its syncs.
const SMALL_CHECKPOINT_BYTES: u64 = 64 << 10;

/// The minimum time between two updates of the witness file. A durable record waits at most twice as long.
pub(crate) const WITNESS_INTERVAL: Duration = Duration::from_secs(3);

/// The last committed and last durable SeqIds.
///
/// Neither ever decreases. Under `Durability::Sync`, `durable` advances first, so `committed <= durable`. In
/// the buffered mode, `committed` advances first.
#[derive(Debug)]
pub(crate) struct AtomicWatermarks {
    committed: AtomicU64,
    durable: AtomicU64,
    /// The end of the last write that contained a fork.
    last_fork: AtomicU64,
    notifier: TailNotifier,
}

impl AtomicWatermarks {
    /// Creates the watermarks of a recovered log, in which everything up to `last_seq` is durable.
    pub(crate) fn new(last_seq: u64) -> Self {
        AtomicWatermarks {
            committed: AtomicU64::new(last_seq),
            durable: AtomicU64::new(last_seq),
            last_fork: AtomicU64::new(0),
            notifier: TailNotifier::default(),
        }
    }

    pub(crate) fn committed(&self) -> u64 {
        self.committed.load(Ordering::Acquire)
    }

    pub(crate) fn durable(&self) -> u64 {
        self.durable.load(Ordering::Acquire)
    }

    /// Records a successful sync of everything up to `seq`.
    pub(crate) fn advance_durable(&self, seq: u64) {
        self.durable.fetch_max(seq, Ordering::AcqRel);
    }

    /// Records that the frames up to `seq`, which are about to be published, contain a fork.
    pub(crate) fn note_fork(&self, seq: u64) {
        self.last_fork.store(seq, Ordering::Release);
    }

    /// Returns the SeqId that must be durable for the records up to `seq` to survive as a reader saw them. An
    /// inherited record also depends on its fork, which is newer.
    pub(crate) fn depends_on(&self, seq: u64) -> u64 {
        seq.max(self.last_fork.load(Ordering::Acquire))
    }

    /// Makes the records before `next_seq`, which end at `end_position` in the segment, visible to readers.
    ///
    /// Fails if the watermark would move backwards, or if `require_durable` is set and the records are
    /// unsynced.
    pub(crate) fn publish(
        &self,
        segment: &Segment,
        (open, end_position): (&OpenSegment, u64),
        next_seq: u64,
        require_durable: bool,
    ) -> Result<(), &'static str> {
        if next_seq <= self.committed.load(Ordering::Relaxed) {
            return Err("attempted to move the commit watermark backwards");
        }
        if require_durable && next_seq > self.durable.load(Ordering::Relaxed) + 1 {
            return Err("attempted to commit records that are not durable");
        }
        segment.grow(open, next_seq, end_position);
        self.committed.store(next_seq - 1, Ordering::Release);
        self.notifier.notify();
        Ok(())
    }

    /// Stores the watermarks that a follower read from the writer's files.
    pub(crate) fn set(&self, committed: u64, durable: u64) {
        self.durable.store(durable, Ordering::Release);
        self.committed.store(committed, Ordering::Release);
    }

    /// Blocks until `condition` holds or the timeout expires. The condition is rechecked after each commit.
    ///
    /// It must not read the metadata, whose lock a commit may hold while it notifies the waiters.
    pub(crate) fn wait(&self, timeout: Option<Duration>, condition: impl Fn() -> bool) {
        self.notifier.wait(timeout, condition);
    }

    /// Wakes all waiters, so that they notice that the log has closed.
    pub(crate) fn wake_waiters(&self) {
        self.notifier.notify();
    }
}

/// Wakes readers that are waiting at the end of the log. Notifying takes no lock if there are none.
#[derive(Debug, Default)]
struct TailNotifier {
    waiters: AtomicUsize,
    lock: Mutex<()>,
    condvar: Condvar,
}

impl TailNotifier {
    /// Wakes all waiters. Must be called after the change that they are waiting for.
    fn notify(&self) {
        // Pairs with the fence in `wait`: either this load sees the waiter, or the waiter sees the change
        // when it checks its condition.
        fence(Ordering::SeqCst);
        if self.waiters.load(Ordering::Relaxed) > 0 {
            drop(self.lock.lock());
            self.condvar.notify_all();
        }
    }

    /// Blocks until `condition` holds or the timeout expires.
    fn wait(&self, timeout: Option<Duration>, condition: impl Fn() -> bool) {
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let mut guard = self.lock.lock();
        self.waiters.fetch_add(1, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        while !condition() {
            match deadline {
                None => self.condvar.wait(&mut guard),
                Some(deadline) => {
                    if self.condvar.wait_until(&mut guard, deadline).timed_out() {
                        break;
                    }
                }
            }
        }
        self.waiters.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Lets the write path ask for maintenance without depending on the components that perform it.
#[derive(Debug)]
pub(crate) struct Signals {
    /// The maintenance task, which is stopped when the log closes.
    pub(crate) maintenance: Task,
    /// The task that updates the witness file.
    pub(crate) witness: Task,
    pub(crate) checkpoint: CheckpointTrigger,
}

impl Signals {
    /// Schedules an update of the witness file after a sync.
    pub(crate) fn note_sync(&self) {
        self.witness.notify_at(Instant::now() + WITNESS_INTERVAL);
    }
}

/// Decides when to write a checkpoint, based on the number of bytes that recovery would have to scan.
#[derive(Debug)]
pub(crate) struct CheckpointTrigger {
    min_interval: u64,
    bytes: AtomicU64,
    /// The size of the last checkpoint.
    size: AtomicU64,
}

impl CheckpointTrigger {
    /// Creates a trigger. Counting the bytes that recovery scanned ensures that a log in a crash loop still
    /// gets checkpointed.
    pub(crate) fn new(checkpoint_bytes: u64, scanned_bytes: u64) -> Self {
        CheckpointTrigger {
            min_interval: checkpoint_bytes,
            bytes: AtomicU64::new(scanned_bytes),
            size: AtomicU64::new(0),
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    fn interval(&self) -> u64 {
        self.min_interval.max(self.size.load(Ordering::Relaxed).saturating_mul(INTERVAL_SIZE_FACTOR))
    }

    pub(crate) fn is_due(&self) -> bool {
        self.bytes() >= self.interval()
    }

    /// Returns `true` if reclaiming `freed_bytes` bytes justifies two early checkpoints. Small checkpoints
    /// are always worthwhile.
    pub(crate) fn is_worthwhile(&self, freed_bytes: u64) -> bool {
        let size = self.size.load(Ordering::Relaxed);
        let is_small = size <= SMALL_CHECKPOINT_BYTES && self.interval() == self.min_interval;
        is_small || freed_bytes / RECLAIM_SIZE_FACTOR >= size
    }

    /// Counts appended bytes and returns `true` if a checkpoint is due.
    pub(crate) fn add(&self, bytes: u64) -> bool {
        self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes >= self.interval()
    }

    /// Resets the trigger at the start of a checkpoint, and returns the bytes that it had counted.
    pub(crate) fn begin(&self) -> u64 {
        self.bytes.swap(0, Ordering::Relaxed)
    }

    /// Adjusts the interval after a checkpoint of `size` bytes has been written.
    pub(crate) fn finish(&self, size: u64) {
        self.size.store(size, Ordering::Relaxed);
    }
}
