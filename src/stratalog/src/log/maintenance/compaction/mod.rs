//! Compaction rewrites segments without their purged records and merges small segments.
//!
//! [`picker`] selects groups of adjacent sealed segments, and [`copy`] writes each group to a new file. This
//! module installs the result. [`background`] performs the same work incrementally.
//!
//! # Crash safety
//!
//! There is no manifest. Instead, the steps are ordered so that every intermediate state is a valid log:
//!
//! 1. **Move both checkpoints past the source segments, and sync the purge records.** Compaction drops
//!    frames that recovery would otherwise replay, so recovery must never scan these segments again, even
//!    from the older checkpoint. The sync ensures that a crash cannot undo a purge whose records are gone.
//! 2. **Copy the live records to a temporary file, and sync it.** After a crash, the sources are untouched
//!    and recovery deletes the temporary file.
//! 3. **Rename the file over the first source, and sync the directory.** This is the commit point. After a
//!    crash, the name refers to either the old or the new file. The other sources still exist, so every live
//!    record is present in both cases.
//! 4. **Delete the other sources.** A crash can leave any subset of them behind. The new segment's header
//!    records the SeqIds it covers, which allows [`listing`] to recognize them as superseded.
//!
//! # Concurrent readers
//!
//! A reader that has a source file open continues to read from it. A reader that finds the file missing looks
//! up its position again in the current segment list.

pub(crate) mod background;
pub(crate) mod copy;
pub(crate) mod picker;

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use crate::error::{Error, Result};
use crate::format::control::Control;
use crate::ids::StreamId;
use crate::log::deferred::{self, DeferMutexGuard};
use crate::log::inner::LogInner;
use crate::log::maintenance::compaction::background::{BackgroundState, Schedule};
use crate::log::maintenance::compaction::copy::{RecordFilter, SegmentRange, copy_segments};
use crate::log::maintenance::compaction::picker::{Candidate, pick_groups};
use crate::log::recovery::listing;
use crate::log::{Log, lock_order};
use crate::options::CompactOptions;
use crate::segment::names::{self, FileKind};
use crate::segment::{LiveRanges, Segment};
use crate::storage::atomic_file::AtomicFile;
use crate::storage::{Storage, file_ops};
use crate::sync::OrderedMutex;
use crate::sync::thread::ThreadId;
use crate::telemetry::{self, event};

/// When space is low, a segment is rewritten if at least this fraction of it, and this many bytes, are dead.
const URGENT_GARBAGE_RATIO: f64 = 0.1;
const URGENT_GARBAGE_BYTES: u64 = 16 << 10;

/// [`Compactor::reclaim_now`] stops after freeing the larger of these amounts, which bounds its duration.
const URGENT_TARGET_BYTES: u64 = 256 << 20;
const URGENT_TARGET_SEGMENTS: u64 = 6;

/// Serializes compactions and owns their shared state.
#[derive(Debug)]
pub(crate) struct Compactor {
    state: OrderedMutex<CompactorState>,
    pub(crate) schedule: Schedule,
    /// The thread that is closing the log, which must not be joined.
    pub(crate) closing_thread: OnceLock<ThreadId>,
}

/// Unfinished compaction work.
#[derive(Debug, Default)]
pub(crate) struct CompactorState {
    /// The bases of merged segments whose files have yet to be deleted.
    pending_removals: Vec<u64>,
    /// Obsolete files that recovery failed to delete. They may contain purged records.
    leftovers: Vec<String>,
    background: BackgroundState,
}

impl Compactor {
    pub(crate) fn new(any_purged: bool) -> Self {
        let state = OrderedMutex::new(lock_order::COMPACTION, CompactorState::default());
        Compactor { state, schedule: Schedule::new(any_purged), closing_thread: OnceLock::new() }
    }

    /// Makes the next compaction delete `names`.
    pub(crate) fn set_leftovers(&self, names: Vec<String>) {
        self.state.lock().leftovers = names;
    }

    /// Blocks other compactions until the guard is dropped. Aborts and reschedules any background round.
    pub(crate) fn lock(&self, storage: &dyn Storage) -> DeferMutexGuard<'_, CompactorState> {
        let mut state = deferred::lock(&self.state);
        if state.background.abort(storage) {
            self.schedule.request_without_wakeup();
        }
        state
    }

    /// Acquires the lock if it is free, without aborting the background round.
    pub(crate) fn try_lock(&self) -> Option<DeferMutexGuard<'_, CompactorState>> {
        self.state.try_lock().map(deferred::defer_while)
    }

    /// Calls [`Compaction::merge_small_segments`], unless another compaction is running.
    pub(crate) fn merge_small_segments(&self, log: &LogInner, may_checkpoint: bool) -> Result<()> {
        if log.appender.is_volume_full() {
            // Control-only segments could no longer be freed once they are merged with live records.
            return Ok(());
        }
        let Some(mut state) = self.try_lock() else { return Ok(()) };
        Compaction { log, check_cancelled: &|| Ok(()) }.merge_small_segments(&mut state, may_checkpoint)
    }

    /// Rewrites segments that have dead records, including the active one. The cheapest goes first, so that
    /// each copy makes space for the next.
    pub(crate) fn reclaim_now(&self, log: &LogInner) -> Result<()> {
        let storage = log.storage();
        // With automatic compaction turned off, no live record is copied.
        let ratio =
            log.options.compaction.map_or(1.0, |options| options.min_garbage_ratio.min(URGENT_GARBAGE_RATIO));
        let options = CompactOptions::new().min_garbage_ratio(ratio).min_garbage_bytes(URGENT_GARBAGE_BYTES);
        let check_open = || log.check_open();
        let compaction = Compaction { log, check_cancelled: &check_open };
        let mut report = CompactReport::default();
        let plan = compaction.plan(&mut self.lock(storage), &options, &mut report)?;
        let mut candidates = plan.groups.concat();
        candidates.retain(|segment| segment.should_rewrite(&options));
        candidates.sort_by_key(|segment| segment.live_bytes);

        let mut state = self.lock(storage);
        let mut freed = 0;
        for segment in candidates {
            check_open()?;
            let fits = || log.reserve.can_copy(segment.live_bytes);
            if !fits() {
                log.allocator.discard(&mut log.allocator.lock_spare(), storage);
            }
            if !fits() || freed >= URGENT_TARGET_BYTES.max(URGENT_TARGET_SEGMENTS * log.options.segment_bytes)
            {
                break;
            }
            let rewritten =
                compaction.rewrite(&[segment], &plan.filter, &mut state.pending_removals, &mut report);
            if rewritten.as_ref().is_err_and(Error::is_out_of_space) {
                break;
            }
            if rewritten? {
                freed += segment.wasted_bytes();
            }
        }
        Ok(())
    }

    /// Discards the background round after the compaction thread has stopped.
    pub(crate) fn abort_background(&self, storage: &dyn Storage) {
        if let Some(mut state) = self.try_lock() {
            state.background.abort(storage);
        }
    }
}

/// A running compaction.
struct Compaction<'a> {
    log: &'a LogInner,
    /// Called between chunks. An error aborts the compaction.
    check_cancelled: &'a dyn Fn() -> Result<()>,
}

/// The live ranges of every stream that has been purged.
type LiveRangesByStream = HashMap<StreamId, LiveRanges>;

/// The groups of segments to rewrite and the records to keep.
struct CompactionPlan {
    groups: Vec<Vec<Candidate>>,
    filter: RecordFilter,
}

impl Compaction<'_> {
    fn live_ranges(&self) -> LiveRangesByStream {
        self.log.metadata.read().all_live_ranges().collect()
    }

    /// Picks the segments to rewrite, sealing the active one if necessary, and performs step 1 of the
    /// module documentation.
    fn plan(
        &self,
        state: &mut CompactorState,
        options: &CompactOptions,
        report: &mut CompactReport,
    ) -> Result<CompactionPlan> {
        state.leftovers.iter().try_for_each(|name| file_ops::remove(self.log.storage(), name))?;
        state.leftovers.clear();
        self.remove_merged(&mut state.pending_removals)?;
        self.seal_last(options)?;
        report.freed += self.free_dead_segments()?;
        let live_ranges = self.live_ranges();
        let segments = self.log.segments();
        let sealed = segments.split_last().map_or(&[][..], |(_, sealed)| sealed);
        let mut candidates = Vec::new();
        for segment in sealed {
            match Candidate::analyze(self.log.storage(), segment, &live_ranges) {
                Ok(candidate) => candidates.push(candidate),
                // The segment was freed concurrently.
                Err(error) if error.is_not_found() => {}
                Err(error) => self.report_corruption(error, report)?,
            }
        }
        let groups = pick_groups(&candidates, options, self.log.options.segment_bytes);
        if let Some(last) = groups.last().and_then(|group| group.last()) {
            self.log.checkpointer.advance_past(self.log, last.range.base)?;
            self.publish_purges()?;
        }
        Ok(CompactionPlan { groups, filter: RecordFilter::Live(live_ranges) })
    }

    /// Executes `plan`. Returns `false` if segments have changed and a new plan is needed.
    ///
    /// This must not commit anything, because commit callbacks would be deferred for the entire copy.
    fn rewrite_all(
        &self,
        state: &mut CompactorState,
        plan: &CompactionPlan,
        report: &mut CompactReport,
    ) -> Result<bool> {
        let mut complete = true;
        for group in &plan.groups {
            complete &= self.rewrite(group, &plan.filter, &mut state.pending_removals, report)?;
        }
        Ok(complete)
    }

    fn rewrite(
        &self,
        group: &[Candidate],
        filter: &RecordFilter,
        pending_removals: &mut Vec<u64>,
        report: &mut CompactReport,
    ) -> Result<bool> {
        let Some(segments) = self.resolve_segments(group) else { return Ok(false) };
        match self.log.reserve.with_fallback(|| self.merge(&segments, filter, pending_removals)) {
            Ok(true) => {
                report.rewritten += group.len() as u64;
                report.merged += group.len() as u64 - 1;
                Ok(true)
            }
            Ok(false) => Ok(false),
            // Retry individually so that one corrupt segment does not block the others.
            Err(error) if error.is_corruption() && group.len() > 1 => {
                let mut complete = true;
                for single in group.chunks(1) {
                    complete &= self.rewrite(single, filter, pending_removals, report)?;
                }
                Ok(complete)
            }
            Err(error) => self.report_corruption(error, report).map(|()| true),
        }
    }

    /// Looks up the segments of `group`. Returns `None` if any has been freed or merged since its analysis.
    fn resolve_segments(&self, group: &[Candidate]) -> Option<Vec<Arc<Segment>>> {
        let segments = self.log.segments();
        let find = |candidate: &Candidate| {
            let index =
                segments.binary_search_by_key(&candidate.range.base, |segment| segment.base()).ok()?;
            segments.get(index).filter(|segment| segment.end_seq() == candidate.range.end).cloned()
        };
        group.iter().map(find).collect()
    }

    /// Adds a corruption error to `report`, and propagates any other error.
    fn report_corruption(&self, error: Error, report: &mut CompactReport) -> Result<()> {
        if !error.is_corruption() {
            return Err(error);
        }
        let message = error.to_string();
        if !report.corrupt_segments.contains(&message) {
            report.corrupt_segments.push(message);
        }
        Ok(())
    }

    /// Merges the newest small segments, if there are enough of them, without dropping any records.
    ///
    /// `may_checkpoint` allows writing the required checkpoints, which are missing if earlier sessions were
    /// killed before they wrote one.
    fn merge_small_segments(&self, state: &mut CompactorState, may_checkpoint: bool) -> Result<()> {
        if state.background.is_copying() {
            // The sources of the copy must not change. Sealing the next segment triggers another attempt.
            return Ok(());
        }
        self.remove_merged(&mut state.pending_removals)?;
        let segments = self.log.segments();
        let scan_base = self.log.checkpointer.min_scan_base();
        let (sealed, uncheckpointed) =
            segments.split_at(segments.partition_point(|segment| segment.base() < scan_base));
        if may_checkpoint && uncheckpointed.len() > picker::MERGE_FANOUT {
            let sealed = segments.get(..segments.len() - 1).unwrap_or_default();
            if let Some(last) = self.find_small_run(sealed)?.and_then(|run| run.last()) {
                self.log.checkpointer.advance_past(self.log, last.base())?;
                return self.merge_small_segments(state, false);
            }
        }
        let Some(run) = self.find_small_run(sealed)? else { return Ok(()) };
        match self.merge(run, &RecordFilter::All, &mut state.pending_removals) {
            // Readers and `verify` report the corruption.
            Err(error) if error.is_corruption() => Ok(()),
            result => result.map(drop),
        }
    }

    /// Returns the suffix of `sealed` that is worth merging, if any.
    fn find_small_run<'s>(&self, sealed: &'s [Arc<Segment>]) -> Result<Option<&'s [Arc<Segment>]>> {
        let size = |index: usize| sealed.get(index).map_or(Ok(u64::MAX), |segment| self.file_bytes(segment));
        match picker::pick_small_segments(&segment_ranges(sealed), self.log.options.segment_bytes, size) {
            // A segment was freed concurrently. Sealing the next segment triggers another attempt.
            Err(error) if error.is_not_found() => Ok(None),
            result => Ok(result?.and_then(|run| sealed.get(run))),
        }
    }

    /// Rolls over to a new segment if the last one has enough garbage. The last segment cannot be rewritten,
    /// because it receives appends and recovery has to scan it.
    fn seal_last(&self, options: &CompactOptions) -> Result<()> {
        let segments = self.log.segments();
        let live_ranges = self.live_ranges();
        let Some(last) = segments.last().filter(|last| !last.is_empty() && !live_ranges.is_empty()) else {
            return Ok(());
        };
        match Candidate::analyze(self.log.storage(), last, &live_ranges) {
            Ok(candidate) if candidate.should_seal(options) => self.repeat_purge_record(true),
            Ok(_) | Err(Error::Corrupt(_)) => Ok(()),
            // The segment was freed concurrently, so it is no longer the last one.
            Err(error) if error.is_not_found() => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Makes all purges durable and visible to followers before the purged records disappear.
    fn publish_purges(&self) -> Result<()> {
        if self.log.appender.syncs_each_group() {
            // Followers only apply a control record once a later frame proves that it is durable.
            self.repeat_purge_record(false)?;
        }
        self.log.appender.sync_all()?;
        self.log.appender.check_running()
    }

    /// Appends a no-op frame by repeating an existing purge record.
    fn repeat_purge_record(&self, in_next_segment: bool) -> Result<()> {
        let purge_point = self.log.metadata.read().purge_points().next();
        let Some((stream, upto)) = purge_point else { return Ok(()) };
        self.log.appender.commit_controls(&[Control::Purge { stream, upto }], in_next_segment).map(drop)
    }

    /// Frees the segments that have no live records and returns their number.
    fn free_dead_segments(&self) -> Result<u64> {
        let before = self.log.segments();
        self.log.reclaimer.free_dead_segments(self.log)?;
        Ok(before.iter().filter(|segment| segment.is_freed()).count() as u64)
    }

    /// Replaces adjacent segments with one new segment (steps 2 to 4). Returns `false` if they have changed
    /// or recovery may still need to scan them.
    fn merge(
        &self,
        segments: &[Arc<Segment>],
        filter: &RecordFilter,
        pending_removals: &mut Vec<u64>,
    ) -> Result<bool> {
        if segments.last().is_none_or(|last| self.log.checkpointer.min_scan_base() <= last.base()) {
            return Ok(false);
        }
        self.check_writable()?;
        let sources = segment_ranges(segments);
        let file = match copy_segments(self.log.context.files(), &sources, filter, self.check_cancelled) {
            // The segment was freed concurrently.
            Err(error) if error.is_not_found() => return Ok(false),
            file => file?,
        };
        self.install(segments, file, pending_removals)
    }

    /// Replaces `segments` with `file` (steps 3 and 4). Returns `false` if they changed during the copy.
    fn install(
        &self,
        segments: &[Arc<Segment>],
        file: AtomicFile<'_>,
        pending_removals: &mut Vec<u64>,
    ) -> Result<bool> {
        let (Some(first), Some(last)) = (segments.first(), segments.last()) else { return Ok(false) };
        let merged = Arc::new(Segment::sealed(&self.log.context, first.base(), last.end_seq()));
        if !self.replace(segments, &merged, file)? {
            return Ok(false);
        }
        pending_removals.extend(segments.iter().skip(1).map(|segment| segment.base()));
        self.remove_merged(pending_removals)?;
        merged.store_index()?;
        telemetry::compacted_segments(segments.len() as u64);
        event!(DEBUG, "compacted segments", log = self.log.storage().name(), into = merged.name());
        Ok(true)
    }

    fn file_bytes(&self, segment: &Segment) -> Result<u64> {
        file_ops::size_by_name(self.log.storage(), segment.name())
    }

    /// Durably renames `file` over the first segment and updates the segment list (step 3).
    fn replace(
        &self,
        segments: &[Arc<Segment>],
        merged: &Arc<Segment>,
        file: AtomicFile<'_>,
    ) -> Result<bool> {
        let _reclaim_guard = self.log.reclaimer.lock();
        self.check_writable()?;
        let current = self.log.segments();
        // A freed segment can still be in the list. Recovery would treat a file with its name as freed too.
        let is_current = |segment: &Arc<Segment>| {
            !self.log.metadata.read().is_freed(segment.base())
                && current.iter().any(|other| Arc::ptr_eq(other, segment))
        };
        if !segments.iter().all(is_current) {
            return Ok(false);
        }
        file.commit_synced()?;
        // Poison the log on failure, because later directory syncs could succeed without persisting anything.
        file_ops::sync_directory(self.log.storage()).map_err(|e| self.log.appender.poison(e))?;
        self.log.segments.replace_merged(segments, merged);
        segments.iter().for_each(|segment| segment.set_replaced());
        Ok(true)
    }

    /// Checks that the log still holds the directory lock and is not poisoned. This succeeds during shutdown.
    fn check_writable(&self) -> Result<()> {
        match &self.log.appender.lock_for_maintenance()?.stopped {
            Some(error @ Error::Poisoned(_)) => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// Deletes the files of merged segments (step 4), oldest first and each index before its segment.
    fn remove_merged(&self, pending_removals: &mut Vec<u64>) -> Result<()> {
        while let Some(base) = pending_removals.first().copied() {
            file_ops::remove(self.log.storage(), &names::index(base))?;
            file_ops::remove(self.log.storage(), &names::segment(base))?;
            pending_removals.remove(0);
        }
        Ok(())
    }
}

fn segment_ranges(segments: &[Arc<Segment>]) -> Vec<SegmentRange> {
    segments.iter().map(|segment| SegmentRange { base: segment.base(), end: segment.end_seq() }).collect()
}

/// Implements [`Log::compact`].
pub(crate) fn compact(log: &Log, options: &CompactOptions) -> Result<CompactReport> {
    options.validate()?;
    let inner = log.inner();
    inner.appender.check_running()?;
    let check_cancelled = || inner.check_open();
    let mut report = CompactReport { bytes_before: total_file_bytes(inner)?, ..CompactReport::default() };
    {
        let (storage, allocator) = (inner.storage(), &inner.allocator);
        // A recycled file would keep purged records on disk.
        let _recycling_guard = allocator.recycled.suspend(storage);
        allocator.remove_recycled(storage)?;
        // The pool ignores failures to delete its files.
        files_of_kind(inner, FileKind::Recycled)?
            .iter()
            .try_for_each(|name| file_ops::remove(storage, name))?;
        let compaction = Compaction { log: inner, check_cancelled: &check_cancelled };
        loop {
            check_cancelled()?;
            let plan = compaction.plan(&mut inner.compactor.lock(storage), options, &mut report)?;
            if compaction.rewrite_all(&mut inner.compactor.lock(storage), &plan, &mut report)? {
                break;
            }
        }
        // Publishing the purges may have started a new segment, which allows the previous one to be freed.
        // Holding the lock prevents the log from closing in the meantime.
        let _compaction_guard = inner.compactor.lock(storage);
        report.freed += compaction.free_dead_segments()?;
    }
    report.quarantined = files_of_kind(inner, FileKind::Quarantined)?;
    if options.remove_quarantined {
        report.removed_quarantined = std::mem::take(&mut report.quarantined);
        report.removed_quarantined.iter().try_for_each(|name| file_ops::remove(inner.storage(), name))?;
    }
    report.bytes_after = total_file_bytes(inner)?;
    Ok(report)
}

/// Returns the total size of the log's files, excluding the reserve file.
fn total_file_bytes(log: &LogInner) -> Result<u64> {
    let mut bytes = 0;
    for file in listing::list_files(log.storage())?
        .iter()
        .filter(|file| !matches!(file.kind, FileKind::Foreign | FileKind::Reserve) && file.is_file)
    {
        // The file may have been removed since it was listed.
        if let Some(handle) = file_ops::find(log.storage(), &file.name)? {
            bytes += file_ops::size(handle.as_ref(), &file.name)?;
        }
    }
    Ok(bytes)
}

/// Returns the names of the log's files of one kind.
fn files_of_kind(log: &LogInner, kind: FileKind) -> Result<Vec<String>> {
    let files = listing::list_files(log.storage())?.into_iter().filter(|file| file.kind == kind);
    Ok(files.map(|file| file.name).collect())
}

/// The result of [`Log::compact`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CompactReport {
    /// Total size of the log's files before compaction, in bytes.
    pub bytes_before: u64,
    /// Total size of the log's files after compaction, in bytes.
    pub bytes_after: u64,
    /// Number of segments rewritten without their purged records.
    pub rewritten: u64,
    /// Number of rewritten segments that were merged into a preceding segment.
    pub merged: u64,
    /// Number of segments deleted because they had no live records.
    pub freed: u64,
    /// An error message for each segment that was skipped because it is corrupt.
    pub corrupt_segments: Vec<String>,
    /// Names of the files quarantined by recovery or repair. They may still contain purged records.
    pub quarantined: Vec<String>,
    /// Names of the quarantined files that were deleted.
    pub removed_quarantined: Vec<String>,
}

/// Background compaction statistics since the log was opened.
///
/// See [`Options::compact_in_background`](crate::Options::compact_in_background).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct CompactionStats {
    /// Number of segments rewritten without their purged records.
    pub rewritten: u64,
    /// Number of rewritten segments that were merged into a preceding segment.
    pub merged: u64,
    /// Number of bytes read, including those of a copy in progress.
    pub read_bytes: u64,
    /// Number of bytes reclaimed.
    pub freed_bytes: u64,
    /// Number of dead bytes in sealed segments as of the last round. This estimates the space that
    /// [`Log::compact`] would reclaim.
    pub dead_bytes: u64,
}
