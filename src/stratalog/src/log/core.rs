//! What appending, reading and maintenance share.

use std::sync::Arc;

use crate::error::{Error, Result};
use crate::log::maintenance::preallocate::{Preallocator, Slot};
use crate::log::maintenance::reserve::Reserve;
use crate::log::maintenance::spare::Spare;
use crate::log::maintenance::trigger::CheckpointTrigger;
use crate::log::maintenance::unsynced::UnsyncedFiles;
use crate::log::metadata::live::Metadata;
use crate::log::notifiers::MaintenanceSignal;
use crate::log::observers::Observers;
use crate::log::segment_list::SegmentList;
use crate::log::watermarks::AtomicWatermarks;
use crate::options::{Durability, Maintenance, Options};
use crate::segment::{LogContext, Segment};
use crate::storage::Storage;
use crate::sync::atomic::{AtomicU64, Ordering};

/// Each part owns its locks, and none calls another.
#[derive(Debug)]
pub(crate) struct LogCore {
    pub(crate) options: Options,
    pub(crate) context: Arc<LogContext>,
    pub(crate) watermarks: AtomicWatermarks,
    pub(crate) segments: SegmentList,
    pub(crate) unsynced: UnsyncedFiles,
    pub(crate) metadata: Metadata,
    pub(crate) preallocator: Preallocator,
    pub(crate) reserve: Reserve,
    pub(crate) checkpoint_trigger: CheckpointTrigger,
    pub(crate) counters: Counters,
    pub(crate) maintenance: MaintenanceSignal,
    pub(crate) observers: Observers,
}

/// The work since the log was opened.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) syncs: AtomicU64,
    pub(crate) groups: AtomicU64,
    pub(crate) records: AtomicU64,
    pub(crate) bytes: AtomicU64,
}

impl Counters {
    /// A group was written. One thread at a time writes and counts, so that a plain addition loses nothing.
    pub(crate) fn group(&self, records: u64, bytes: u64) {
        let add = |counter: &AtomicU64, more| {
            counter.store(counter.load(Ordering::Relaxed) + more, Ordering::Relaxed);
        };
        add(&self.groups, 1);
        add(&self.records, records);
        add(&self.bytes, bytes);
    }

    pub(crate) fn synced(&self, times: u64) {
        self.syncs.fetch_add(times, Ordering::Relaxed);
    }
}

impl LogCore {
    pub(crate) fn storage(&self) -> &dyn Storage {
        self.context.storage.as_ref()
    }

    /// Whether a batch is durable before it is committed.
    pub(crate) fn syncs_each_group(&self) -> bool {
        self.options.durability == Durability::Sync
    }

    pub(crate) fn has_threads(&self) -> bool {
        self.options.maintenance == Maintenance::Threads
    }

    /// The newest SeqId that readers are shown. A commit shows in its segment first, and the watermark
    /// follows; a caller that was shown a record must be able to name it at once.
    pub(crate) fn newest(&self) -> u64 {
        self.segments.end_seq().saturating_sub(1).max(self.watermarks.committed())
    }

    pub(crate) fn snapshot(&self) -> Arc<Vec<Arc<Segment>>> {
        self.segments.snapshot()
    }

    /// Returns a file of `capacity` bytes for the next segment, unless it would use reserved space.
    pub(crate) fn take_spare_for_appends(&self, slot: &mut Slot<'_>, capacity: u64) -> Result<Spare> {
        self.preallocator.check_space(slot, self.storage(), &self.reserve, &self.snapshot(), capacity)?;
        self.preallocator.take(slot, self.storage(), capacity)
    }

    /// For calls that read: a poisoned log can still be read.
    pub(crate) fn check_open(&self) -> Result<()> {
        if self.maintenance.stopped() { Err(Error::Closed) } else { Ok(()) }
    }
}
