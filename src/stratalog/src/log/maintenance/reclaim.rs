//! Frees segments that have no live records.
//!
//! # Crash safety
//!
//! Recovery treats an unexplained missing segment as corruption, so a segment is freed in this order:
//!
//! 1. Commit the purge of its last live record.
//! 2. Move both checkpoints past the segment, so that recovery never has to scan it.
//! 3. Commit and sync a `Freed` control record for its SeqIds.
//! 4. Delete or recycle the file.
//!
//! After a crash before step 3, the segment remains in the log until the next purge or segment roll. After a
//! later crash, recovery sees the `Freed` record and deletes the file.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use crate::error::Result;
use crate::format::control::Control;
use crate::log::deferred::{self, DeferMutexGuard};
use crate::log::files::SegmentStore;
use crate::log::files::allocator::recycle_limit;
use crate::log::lock_order;
use crate::log::maintenance::checkpoint::Checkpointer;
use crate::log::metadata::Metadata;
use crate::log::write::flush;
use crate::log::write::group_commit::Appender;
use crate::options::Options;
use crate::segment::Segment;
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::sync::{Instant, OrderedMutex};

/// Deferred purges within this time share one search for dead segments.
const DEFERRAL: Duration = Duration::from_millis(20);

/// The number of runs of dead segments that share a commit. Writers can fill a segment during each commit, so freeing one run
/// at a time would not keep up with them. The records of this many fit into the smallest segment.
const RUNS_PER_COMMIT: usize = 256;

/// On a nearly full volume, one byte of garbage is tolerated for this many free ones.
const FREE_BYTES_PER_TOLERATED: u64 = 64;

/// Frees segments that have no live records and removes their files.
#[derive(Debug)]
pub(crate) struct Reclaimer {
    options: Options,
    store: Arc<SegmentStore>,
    metadata: Arc<Metadata>,
    appender: Arc<Appender>,
    checkpointer: Arc<Checkpointer>,
    /// Freed segments whose files have yet to be removed. The lock also serializes reclamation.
    pending_removals: OrderedMutex<Vec<Arc<Segment>>>,
    /// The number of purges that have left their segments to maintenance.
    deferred_purges: AtomicU64,
    /// The base of the last segment when all dead ones had been freed, or 0 if some remain.
    complete_at: AtomicU64,
}

impl Reclaimer {
    pub(crate) fn new(
        options: &Options,
        store: &Arc<SegmentStore>,
        metadata: &Arc<Metadata>,
        appender: &Arc<Appender>,
        checkpointer: &Arc<Checkpointer>,
    ) -> Self {
        Reclaimer {
            options: options.clone(),
            store: Arc::clone(store),
            metadata: Arc::clone(metadata),
            appender: Arc::clone(appender),
            checkpointer: Arc::clone(checkpointer),
            pending_removals: OrderedMutex::new(lock_order::RECLAIM, Vec::new()),
            deferred_purges: AtomicU64::new(0),
            complete_at: AtomicU64::new(0),
        }
    }

    /// Returns whether the volume is full or nearly so.
    pub(crate) fn is_urgent(&self) -> bool {
        self.appender.is_volume_full() || self.store.reserve.is_low()
    }

    /// Returns the amount of garbage that can wait although space is short, because it is small beside the free space.
    pub(crate) fn tolerated_garbage(&self) -> u64 {
        if self.appender.is_volume_full() {
            0
        } else {
            self.store.reserve.available() / FREE_BYTES_PER_TOLERATED
        }
    }

    /// Returns whether reclaiming `bytes` justifies the two checkpoints that it takes, which many streams make large.
    pub(crate) fn is_worth_checkpoints(&self, bytes: u64) -> bool {
        self.appender.signals.checkpoint.is_worthwhile(bytes)
            || self.is_urgent() && bytes >= self.tolerated_garbage()
    }

    /// Frees the segments that cursor updates leave on a full volume, before they exhaust the reserved disk
    /// space. Background maintenance alone may fall behind, or never run in a short session.
    pub(crate) fn free_control_segments(&self) {
        if self.store.reserve.take_control_segment_started() {
            // The cursor update is already committed, so ignore errors. The next segment roll retries.
            let _ = self.free_dead_segments();
        }
    }

    /// Prevents other threads from freeing or replacing segments until the guard is dropped.
    pub(crate) fn lock(&self) -> DeferMutexGuard<'_, Vec<Arc<Segment>>> {
        deferred::lock(&self.pending_removals)
    }

    /// Returns `true` if files are waiting to be removed. Returns `false` rather than waiting for the lock.
    pub(crate) fn has_pending_removals(&self) -> bool {
        self.pending_removals.try_lock().is_some_and(|pending| !pending.is_empty())
    }

    /// Completes a reclamation that was interrupted by closing the log. The log must already be synced.
    pub(crate) fn finish(&self) -> Result<()> {
        let mut pending = deferred::lock(&self.pending_removals);
        let mut freed = self.store.segments().to_vec();
        freed.retain(|segment| {
            let freed_range = self.metadata.read().freed_range_at(segment.base());
            freed_range.is_some_and(|(_, end)| segment.end_seq() <= end)
        });
        self.store.segments.remove(&freed);
        pending.append(&mut freed);
        self.remove_files(&mut pending)
    }

    /// Leaves the segments of a purge to maintenance, because freeing them takes several syncs.
    pub(crate) fn defer(&self) {
        self.deferred_purges.fetch_add(1, Ordering::SeqCst);
        self.appender.signals.maintenance.notify_at(Instant::now() + DEFERRAL);
    }

    pub(crate) fn has_deferred(&self) -> bool {
        self.deferred_purges.load(Ordering::SeqCst) > 0
    }

    /// Returns whether a segment may be dead after a purge of `seq_ids`. This does not read any.
    pub(crate) fn may_free(&self, seq_ids: RangeInclusive<u64>) -> bool {
        self.any_affected(seq_ids, |_| true)
    }

    /// Like [`may_free`](Self::may_free), but examines the segments that the purge has affected.
    pub(crate) fn finds_dead(&self, seq_ids: RangeInclusive<u64>) -> bool {
        self.any_affected(seq_ids, |segment| self.is_dead(segment).unwrap_or(true))
    }

    /// Returns whether dead segments may remain from earlier purges, or a sealed one among `seq_ids` `is_dead`.
    fn any_affected(&self, seq_ids: RangeInclusive<u64>, is_dead: impl Fn(&Segment) -> bool) -> bool {
        let segments = self.store.segments();
        let Some((last, sealed)) = segments.split_last() else { return false };
        let affected =
            sealed.iter().skip(sealed.partition_point(|segment| segment.end_seq() <= *seq_ids.start()));
        let mut affected = affected.take_while(|segment| segment.base() <= *seq_ids.end());
        self.complete_at.load(Ordering::SeqCst) != last.base() || affected.any(|segment| is_dead(segment))
    }

    /// Frees every sealed segment that has no live records, and returns their number.
    pub(crate) fn free_dead_segments(&self) -> Result<u64> {
        // On a full volume, even a few control records can leave a dead segment.
        if !self.is_urgent() && !self.metadata.read().may_have_garbage() {
            return Ok(0);
        }
        let mut pending = deferred::lock(&self.pending_removals);
        let purges = self.deferred_purges.load(Ordering::SeqCst);
        let (last_base, _) = self.store.segments.end();
        self.complete_at.store(0, Ordering::SeqCst);
        let mut dead = self.dead_segments()?;
        let bytes =
            |segment: &Arc<Segment>| segment.end().map_or(self.options.segment_bytes, |end| end.position);
        if let Some(last) = dead.last()
            && self.is_worth_checkpoints(dead.iter().map(bytes).sum())
        {
            self.checkpointer.advance_past(last.base())?;
        }
        let scan_base = self.checkpointer.min_scan_base();
        let is_complete = dead.last().is_none_or(|last| last.base() < scan_base);
        dead.retain(|segment| segment.base() < scan_base);
        let count = dead.len() as u64;
        let freed = |run: &[Arc<Segment>]| {
            Some(Control::Freed { first: run.first()?.base(), end: run.last()?.end_seq() })
        };
        let runs: Vec<_> = dead.chunk_by(|a, b| a.end_seq() == b.base()).filter_map(freed).collect();
        for runs in runs.chunks(RUNS_PER_COMMIT) {
            self.appender.commit_controls(runs, false)?;
        }
        if let Some(last) = dead.last() {
            if self.appender.syncs_each_group() {
                // Followers only apply a control record once a later frame proves that it is durable.
                // Repeat the record so that they see it before the files disappear.
                self.appender.commit_control(Control::Freed { first: last.base(), end: last.end_seq() })?;
            }
            flush::sync_all(&self.appender)?;
            // If the log was closed or poisoned, the sync guarantees nothing. Leave the files to recovery.
            self.appender.check_running()?;
            self.store.segments.remove(&dead);
            self.metadata.bump_purge_epoch();
            pending.append(&mut dead);
        }
        self.remove_files(&mut pending)?;
        self.deferred_purges.fetch_sub(purges, Ordering::SeqCst);
        self.complete_at.store(if is_complete { last_base } else { 0 }, Ordering::SeqCst);
        Ok(count)
    }

    /// Returns the sealed segments that have no live records.
    fn dead_segments(&self) -> Result<Vec<Arc<Segment>>> {
        let segments = self.store.segments();
        let mut dead = Vec::new();
        // The last segment is excluded, because it receives appends and recovery has to scan it.
        for (index, [segment, next]) in segments.array_windows().enumerate() {
            // A merge across a freed range would leave no trace of the records that a repair has removed from it.
            let is_complete =
                || unless_damaged(segment.open_uncached().and_then(|open| Ok(!open.has_losses()?)));
            if self.is_dead(segment)?
                && segment.end_seq() <= next.base()
                && (dead.len() == index || is_complete()?)
            {
                dead.push(Arc::clone(segment));
            }
        }
        Ok(dead)
    }

    fn is_dead(&self, segment: &Segment) -> Result<bool> {
        unless_damaged(segment.is_dead(|stream| self.metadata.read().live_ranges(stream)))
    }

    /// Deletes or recycles the files of freed segments. Segments that fail stay in `pending`.
    ///
    /// No directory sync is needed, because recovery deletes a freed file that reappears after a power loss.
    fn remove_files(&self, pending: &mut Vec<Arc<Segment>>) -> Result<()> {
        let mut result = Ok(());
        // On a nearly full volume, a purge has to give its space back.
        let may_recycle = self.options.recycles() && !self.is_urgent();
        let max_recycled = if may_recycle { recycle_limit(self.store.segments().len()) } else { 0 };
        let recycled = &self.store.allocator.recycled;
        pending.retain_mut(|segment| {
            let removal = match recycled.try_recycle(
                self.store.storage(),
                segment,
                self.options.segment_bytes,
                max_recycled,
            ) {
                Ok(false) => segment.remove_files(),
                other => other.map(drop),
            };
            result = std::mem::replace(&mut result, Ok(())).and(removal.clone());
            removal.is_err()
        });
        recycled.truncate(self.store.storage(), max_recycled);
        result
    }
}

/// Keeps a segment that is damaged, because the affected records may be live. Other segments must still
/// be freed, and compaction reports the error.
fn unless_damaged(can_free: Result<bool>) -> Result<bool> {
    match can_free {
        Err(error) if error.is_damage() => Ok(false),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::{MemoryStorage, Storage};
    use crate::{Batch, Maintenance, Options, StreamId};

    #[test]
    fn close_completes_interrupted_reclaim() {
        for recycle in [false, true] {
            close_during_reclaim(recycle);
        }
    }

    fn close_during_reclaim(recycle: bool) {
        let storage = Arc::new(MemoryStorage::new());
        let options = Options::new().segment_bytes(64 << 10).maintenance(Maintenance::Caller);
        let log = options.recycle(recycle).open_storage(storage.clone()).unwrap();
        let stream = StreamId::from_u128(1);
        (0..9).for_each(|_| assert!(log.stream(stream).append(Batch::one([1; 20_000])).is_ok()));
        log.run_maintenance().unwrap();
        let inner = &log.engine;
        let first = (inner.store.segments()[0].base(), inner.store.segments()[0].end_seq());
        let upto = crate::format::control::Point { seq: 9, log_offset: 9 };
        inner.appender.commit_control(Control::Purge { stream, upto }).unwrap();
        (0..2).for_each(|_| assert!(log.checkpoint().is_ok()));
        let freed = Control::Freed { first: first.0, end: first.1 };
        inner.appender.commit_control(freed).unwrap();

        log.close().unwrap();
        let names: Vec<String> = storage.list().unwrap().into_iter().map(|entry| entry.name).collect();
        let is_leftover =
            |name: &String| name.starts_with("00000000000000000001.") || name.ends_with(".free");
        assert!(!names.iter().any(is_leftover), "{names:?}");
    }
}
