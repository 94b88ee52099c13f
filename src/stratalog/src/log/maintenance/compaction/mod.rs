//! Compaction rewrites segments without their purged records and merges small segments.
//!
//! [`picker`] selects groups of consecutive sealed segments, and [`copy`] writes each group to a new file, which also spans
//! the freed ranges between them. This module installs the result. Manual, [low-space](low_space),
//! [`background`] and [`closing`] compaction all run the same [`Pass`], each with its own [`Policy`].
//!
//! # Crash safety
//!
//! There is no manifest. Instead, the steps are ordered so that every intermediate state is a valid log:
//!
//! 1. **Write both checkpoints.** Compaction drops frames that recovery would otherwise replay, so recovery
//!    must never scan the source segments again, even from the older checkpoint. The checkpoints also cover the
//!    purges, so that neither a crash nor a damaged tail can undo a purge whose records are gone.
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
mod closing;
pub(crate) mod copy;
mod low_space;
pub(crate) mod picker;

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::format::control::Control;
use crate::ids::StreamId;
use crate::log::deferred::{self, DeferMutexGuard};
use crate::log::files::SegmentStore;
use crate::log::lock_order;
use crate::log::maintenance::checkpoint::Checkpointer;
use crate::log::maintenance::compaction::background::Schedule;
use crate::log::maintenance::compaction::copy::{RecordFilter, SegmentRange, copy_segments};
use crate::log::maintenance::compaction::picker::{Candidate, pick_groups};
use crate::log::maintenance::preallocation;
use crate::log::maintenance::reclaim::Reclaimer;
use crate::log::metadata::Metadata;
use crate::log::recovery::listing;
use crate::log::write::group_commit::Appender;
use crate::options::{CompactOptions, Options};
use crate::segment::names::{self, FileKind};
use crate::segment::{LiveRanges, Segment};
use crate::storage::atomic_file::AtomicFile;
use crate::storage::{Storage, file_ops};
use crate::sync::OrderedMutex;
use crate::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use crate::telemetry::{self, event};

/// Serializes compactions and owns their shared state.
#[derive(Debug)]
pub(crate) struct Compactor {
    options: Options,
    store: Arc<SegmentStore>,
    metadata: Arc<Metadata>,
    appender: Arc<Appender>,
    checkpointer: Arc<Checkpointer>,
    reclaimer: Arc<Reclaimer>,
    state: OrderedMutex<CompactorState>,
    /// The number of threads that are waiting for `state`. Background compaction gives way to them.
    waiters: AtomicUsize,
    /// Whether this session has purged anything.
    has_purged: AtomicBool,
    pub(crate) schedule: Schedule,
}

/// The state that one compaction leaves for the next.
#[derive(Debug, Default)]
pub(crate) struct CompactorState {
    /// Files that have yet to be deleted, in order. They may contain purged records.
    obsolete_files: Vec<String>,
    /// The segments that have been analyzed since the last purge that affected them, keyed by base.
    analyzed: BTreeMap<u64, Candidate>,
}

impl CompactorState {
    fn remove_obsolete_files(&mut self, storage: &dyn Storage) -> Result<()> {
        self.obsolete_files.iter().try_for_each(|name| file_ops::remove(storage, name))?;
        self.obsolete_files.clear();
        Ok(())
    }
}

impl Compactor {
    pub(crate) fn new(
        options: &Options,
        store: &Arc<SegmentStore>,
        metadata: &Arc<Metadata>,
        appender: &Arc<Appender>,
        checkpointer: &Arc<Checkpointer>,
        reclaimer: &Arc<Reclaimer>,
    ) -> Self {
        let any_purged = metadata.read().any_purged();
        if let Some(last) = store.segments().last() {
            last.has_new_garbage.store(any_purged, Ordering::SeqCst);
        }
        Compactor {
            options: options.clone(),
            store: Arc::clone(store),
            metadata: Arc::clone(metadata),
            appender: Arc::clone(appender),
            checkpointer: Arc::clone(checkpointer),
            reclaimer: Arc::clone(reclaimer),
            state: OrderedMutex::new(lock_order::COMPACTION, CompactorState::default()),
            waiters: AtomicUsize::new(0),
            has_purged: AtomicBool::new(false),
            schedule: Schedule::new(any_purged),
        }
    }

    /// Makes the next compaction delete `names`.
    pub(crate) fn add_obsolete_files(&self, names: impl IntoIterator<Item = String>) {
        self.state.lock().obsolete_files.extend(names);
    }

    /// Blocks other compactions until the guard is dropped. A background pass is cancelled, even if it is
    /// asleep, and starts again later.
    pub(crate) fn lock(&self) -> DeferMutexGuard<'_, CompactorState> {
        self.waiters.fetch_add(1, Ordering::SeqCst);
        self.schedule.wake();
        let state = deferred::lock(&self.state);
        self.waiters.fetch_sub(1, Ordering::SeqCst);
        state
    }

    /// Acquires the lock if no other compaction is running.
    fn try_lock(&self) -> Option<DeferMutexGuard<'_, CompactorState>> {
        self.state.try_lock().map(deferred::defer_while)
    }

    /// Calls [`merge_small_run`](Self::merge_small_run), unless another compaction is running. Sealing the
    /// next segment triggers another attempt.
    pub(crate) fn merge_small_segments(&self, may_checkpoint: bool) -> Result<()> {
        if self.appender.is_volume_full() {
            // Control-only segments could no longer be freed once they are merged with live records.
            return Ok(());
        }
        let Some(mut state) = self.try_lock() else { return Ok(()) };
        self.merge_small_run(&mut state, may_checkpoint)
    }

    /// Makes background compaction examine the segments among `seq_ids`, in which records have just been purged.
    pub(crate) fn note_purge(&self, seq_ids: RangeInclusive<u64>) {
        let segments = self.store.segments();
        let first = segments.partition_point(|segment| segment.base() <= *seq_ids.start()).saturating_sub(1);
        let affected = segments.iter().skip(first).take_while(|segment| segment.base() <= *seq_ids.end());
        affected.for_each(|segment| segment.has_new_garbage.store(true, Ordering::SeqCst));
        self.has_purged.store(true, Ordering::Relaxed);
        self.request_pass(first + 1 < segments.len());
    }

    /// Reclaims disk space after a purge, a stream deletion, a retention round or a segment roll.
    ///
    /// Segments without live records are freed immediately. Partly dead segments are left to background
    /// compaction unless the volume is nearly full.
    pub(crate) fn reclaim_space(&self) -> Result<()> {
        self.request_pass(true);
        let before = self.store.segments().len();
        self.reclaimer.free_dead_segments()?;
        if self.reclaimer.is_urgent() {
            self.reclaim_now()?;
        }
        self.store.reserve.refill();
        // A smaller log keeps less preallocated space.
        if before > self.store.segments().len() {
            self.appender.signals.maintenance.notify();
        }
        Ok(())
    }

    /// Implements [`Log::compact`](crate::Log::compact).
    pub(crate) fn compact(&self, options: &CompactOptions) -> Result<CompactReport> {
        options.validate()?;
        self.appender.check_running()?;
        let bytes_before = total_file_bytes(&self.store)?;
        let policy = Manual { segment_bytes: self.options.segment_bytes };
        let mut pass = Pass::new(self, *options, policy);
        {
            let (storage, allocator) = (self.store.storage(), &self.store.allocator);
            // A recycled file would keep purged records on disk.
            let _recycling_guard = allocator.recycled.suspend(storage);
            allocator.remove_recycled(storage)?;
            // The pool ignores failures to delete its files.
            files_of_kind(self.store.storage(), FileKind::Recycled)?
                .iter()
                .try_for_each(|name| file_ops::remove(storage, name))?;
            loop {
                let plan = pass.plan()?;
                if pass.execute(&plan)? {
                    break;
                }
            }
            // Publishing the purges may have started a new segment, which allows the previous one to be freed.
            let _compaction_guard = pass.lock()?;
            pass.report.freed += self.free_dead_segments()?;
        }
        let corrupt_segments = pass.corrupt.values().map(Error::to_string).collect();
        let mut report = CompactReport { bytes_before, corrupt_segments, ..pass.report };
        report.quarantined = files_of_kind(self.store.storage(), FileKind::Quarantined)?;
        if options.remove_quarantined {
            report.removed_quarantined = std::mem::take(&mut report.quarantined);
            report
                .removed_quarantined
                .iter()
                .try_for_each(|name| file_ops::remove(self.store.storage(), name))?;
        }
        preallocation::release_space(&self.store, &self.appender, 0)?;
        report.bytes_after = total_file_bytes(&self.store)?;
        Ok(report)
    }

    /// Returns the segment that covers exactly `range`, or `None` if it has been freed or merged.
    fn find_segment(&self, range: SegmentRange) -> Option<Arc<Segment>> {
        let segments = self.store.segments();
        let index = segments.binary_search_by_key(&range.base, |segment| segment.base()).ok()?;
        segments.get(index).filter(|segment| segment.end_seq() == range.end).cloned()
    }

    /// Merges the newest small segments, if there are enough of them, without dropping any records.
    ///
    /// `may_checkpoint` allows writing the required checkpoints, which are missing if earlier sessions were
    /// killed before they wrote one.
    fn merge_small_run(&self, state: &mut CompactorState, may_checkpoint: bool) -> Result<()> {
        state.remove_obsolete_files(self.store.storage())?;
        let segments = self.store.segments();
        let scan_base = self.checkpointer.min_scan_base();
        let (sealed, uncheckpointed) =
            segments.split_at(segments.partition_point(|segment| segment.base() < scan_base));
        if may_checkpoint && uncheckpointed.len() > picker::MERGE_FANOUT {
            let sealed = segments.get(..segments.len() - 1).unwrap_or_default();
            if let Some(last) = self.find_small_run(sealed)?.and_then(|run| run.last()) {
                self.checkpointer.advance_past(last.base())?;
                return self.merge_small_run(state, false);
            }
        }
        let Some(run) = self.find_small_run(sealed)? else { return Ok(()) };
        match self.merge(state, run, RecordFilter::All, &mut |_| Ok(())) {
            // Readers and `verify` report the corruption.
            Err(error) if error.is_corruption() => Ok(()),
            result => result.map(drop),
        }
    }

    /// Returns the suffix of `sealed` that is worth merging, if any.
    fn find_small_run<'s>(&self, sealed: &'s [Arc<Segment>]) -> Result<Option<&'s [Arc<Segment>]>> {
        let size = |index: usize| sealed.get(index).map_or(Ok(u64::MAX), |segment| self.file_bytes(segment));
        match picker::pick_small_segments(sealed.len(), self.options.segment_bytes, size) {
            // A segment was freed concurrently. Sealing the next segment triggers another attempt.
            Err(error) if error.is_not_found() => Ok(None),
            result => Ok(result?.and_then(|run| sealed.get(run))),
        }
    }

    /// Rolls over to a new segment if the last one has enough garbage, and returns whether it did. The last segment
    /// cannot be freed or rewritten, because it receives appends and recovery has to scan it.
    fn seal_last<P: Policy>(&self, policy: &P, options: &CompactOptions) -> Result<bool> {
        let segments = self.store.segments();
        let Some(last) = segments.last().filter(|last| !last.is_empty() && self.metadata.read().any_purged())
        else {
            return Ok(false);
        };
        // Analyzing the segment after every purge of older ones would be wasted work.
        if !P::IS_FOREGROUND && !last.has_new_garbage.load(Ordering::SeqCst) {
            return Ok(false);
        }
        match Candidate::analyze(self.store.storage(), last, &self.metadata) {
            Ok(candidate) if policy.should_seal(&candidate, options) => {
                self.appender.commit_controls(&[Control::noop()], true).map(|_| true)
            }
            Ok(_) | Err(Error::Corrupt(_)) => Ok(false),
            // The segment was freed concurrently, so it is no longer the last one.
            Err(error) if error.is_not_found() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Makes all purges durable and visible to followers before the purged records disappear.
    fn publish_purges(&self) -> Result<()> {
        names::CHECKPOINTS.iter().try_for_each(|_| self.checkpointer.write(false))?;
        if self.appender.syncs_each_group() {
            // Followers only apply a control record once a later frame proves that it is durable.
            self.appender.commit_control(Control::noop())?;
        }
        self.appender.check_running()
    }

    /// Frees the segments that have no live records and returns their number.
    fn free_dead_segments(&self) -> Result<u64> {
        let before = self.store.segments();
        self.reclaimer.free_dead_segments()?;
        Ok(before.iter().filter(|segment| segment.is_freed()).count() as u64)
    }

    /// Replaces consecutive segments with one new segment (steps 2 to 4) and returns it. Returns `None` if they
    /// have changed or recovery may still need to scan them.
    fn merge(
        &self,
        state: &mut CompactorState,
        segments: &[Arc<Segment>],
        filter: RecordFilter<'_>,
        after_chunk: &mut dyn FnMut(u64) -> Result<()>,
    ) -> Result<Option<Arc<Segment>>> {
        let (Some(first), Some(last)) = (segments.first(), segments.last()) else { return Ok(None) };
        if self.checkpointer.min_scan_base() <= last.base() {
            return Ok(None);
        }
        self.check_writable()?;
        let file =
            match copy_segments(self.store.context.files(), &segment_ranges(segments), filter, after_chunk) {
                // The segment was freed concurrently.
                Err(error) if error.is_not_found() => return Ok(None),
                file => file?,
            };
        let merged = Arc::new(Segment::sealed(&self.store.context, first.base(), last.end_seq()));
        if !self.replace(segments, &merged, file)? {
            return Ok(None);
        }
        state.analyzed.remove(&first.base());
        for base in segments.iter().skip(1).map(|segment| segment.base()) {
            state.obsolete_files.extend([names::index(base), names::segment(base)]);
        }
        state.remove_obsolete_files(self.store.storage())?;
        merged.store_index()?;
        telemetry::compacted_segments(segments.len() as u64);
        event!(DEBUG, "compacted segments", log = self.store.storage().name(), into = merged.name());
        Ok(Some(merged))
    }

    fn file_bytes(&self, segment: &Segment) -> Result<u64> {
        file_ops::size_by_name(self.store.storage(), segment.name())
    }

    /// Durably renames `file` over the first segment and updates the segment list (step 3).
    fn replace(
        &self,
        segments: &[Arc<Segment>],
        merged: &Arc<Segment>,
        file: AtomicFile<'_>,
    ) -> Result<bool> {
        let _reclaim_guard = self.reclaimer.lock();
        self.check_writable()?;
        let current = self.store.segments();
        // A freed segment can still be in the list. Recovery would treat a file with its name as freed too.
        let is_current = |segment: &Arc<Segment>| {
            !self.metadata.read().is_freed(segment.base())
                && current.iter().any(|other| Arc::ptr_eq(other, segment))
        };
        if !segments.iter().all(is_current) {
            return Ok(false);
        }
        file.commit_synced()?;
        // Poison the log on failure, because later directory syncs could succeed without persisting anything.
        file_ops::sync_directory(self.store.storage()).map_err(|e| self.appender.poison(e))?;
        self.store.segments.replace_merged(segments, merged);
        segments.iter().for_each(|segment| segment.set_replaced());
        Ok(true)
    }

    /// Checks that the log still holds the directory lock and is not poisoned. This succeeds during shutdown.
    fn check_writable(&self) -> Result<()> {
        match &self.appender.lock_for_maintenance()?.stopped {
            Some(error @ Error::Poisoned(_)) => Err(error.clone()),
            _ => Ok(()),
        }
    }
}

/// Decides which segments a [`Pass`] rewrites, and at what pace.
trait Policy {
    /// Whether a caller is waiting for the result. Only such a pass waits for other compactions and borrows
    /// reserved disk space.
    const IS_FOREGROUND: bool;

    /// Returns whether to seal the active segment, so that its space can be reclaimed.
    fn should_seal(&self, active: &Candidate, options: &CompactOptions) -> bool {
        active.should_seal(options)
    }

    /// Returns `false` if the sealed segments need not be examined, unless the pass seals another.
    fn should_examine_sealed(&self) -> bool {
        true
    }

    /// Returns whether to analyze the sealed segment at `base`.
    fn includes(&self, _base: u64) -> bool {
        true
    }

    /// Returns groups of consecutive segments, in the order in which to rewrite them.
    fn pick(&mut self, candidates: &[Candidate], options: &CompactOptions) -> Vec<Vec<Candidate>>;

    /// Returns `false` to end the pass instead of rewriting `group`.
    fn should_continue(&mut self, _group: &[Candidate]) -> bool {
        true
    }

    /// Called after each chunk of a copy, and with zero after each analyzed segment. It may sleep, and an
    /// error cancels the pass.
    fn after_chunk(&mut self, _read_bytes: u64) -> Result<()> {
        Ok(())
    }

    /// Called once `group` has been replaced with `merged`.
    fn after_rewrite(&mut self, _group: &[Candidate], _merged: &Segment) {}
}

/// The policy of [`Log::compact`](crate::Log::compact), which rewrites every segment that meets the
/// thresholds without pausing.
struct Manual {
    segment_bytes: u64,
}

impl Policy for Manual {
    const IS_FOREGROUND: bool = true;

    fn pick(&mut self, candidates: &[Candidate], options: &CompactOptions) -> Vec<Vec<Candidate>> {
        pick_groups(candidates, options, self.segment_bytes)
    }
}

/// The groups of segments to rewrite and the records to keep.
#[derive(Default)]
struct Plan {
    groups: Vec<Vec<Candidate>>,
    /// The live ranges of every stream that has been purged.
    live_ranges: HashMap<StreamId, LiveRanges>,
}

/// One pass over the log, which removes purged records from the segments that its policy picks.
///
/// Commit callbacks are deferred while the compaction lock is held. The lock is therefore released after
/// committing anything and before analyzing or copying, which can take long.
struct Pass<'a, P> {
    compactor: &'a Compactor,
    options: CompactOptions,
    policy: P,
    report: CompactReport,
    /// Corrupt segments, keyed by base. They are never rewritten.
    corrupt: BTreeMap<u64, Error>,
}

impl<'a, P: Policy> Pass<'a, P> {
    fn new(compactor: &'a Compactor, options: CompactOptions, policy: P) -> Self {
        Pass { compactor, options, policy, report: CompactReport::default(), corrupt: BTreeMap::new() }
    }

    /// Acquires the compaction lock, which also keeps the log from closing. A background pass fails with
    /// [`Error::Cancelled`] instead of waiting.
    fn lock(&self) -> Result<DeferMutexGuard<'a, CompactorState>> {
        let compactor = self.compactor;
        let state = if P::IS_FOREGROUND { Some(compactor.lock()) } else { compactor.try_lock() };
        compactor.appender.check_open()?;
        state.ok_or(Error::Cancelled)
    }

    fn after_chunk(&mut self, read_bytes: u64) -> Result<()> {
        self.policy.after_chunk(read_bytes)?;
        self.compactor.appender.check_open()
    }

    /// Picks the segments to rewrite and performs step 1 of the module documentation.
    fn plan(&mut self) -> Result<Plan> {
        let compactor = self.compactor;
        {
            let mut state = self.lock()?;
            state.remove_obsolete_files(compactor.store.storage())?;
            if !compactor.seal_last(&self.policy, &self.options)? && !self.policy.should_examine_sealed() {
                return Ok(Plan::default());
            }
            self.report.freed += compactor.free_dead_segments()?;
        }
        let mut state = self.lock()?;
        let candidates = self.analyze(&mut state)?;
        let groups = self.policy.pick(&candidates, &self.options);
        if groups.is_empty() {
            return Ok(Plan::default());
        }
        let live_ranges = compactor.metadata.read().all_live_ranges().collect();
        compactor.publish_purges()?;
        Ok(Plan { groups, live_ranges })
    }

    /// Returns the space usage of the intact sealed segments. A background pass reads only those that are new, or
    /// that a purge has affected.
    fn analyze(&mut self, state: &mut CompactorState) -> Result<Vec<Candidate>> {
        let compactor = self.compactor;
        let segments = compactor.store.segments();
        for segment in segments.iter().rev().skip(1) {
            if segment.has_new_garbage.swap(false, Ordering::SeqCst) || P::IS_FOREGROUND {
                state.analyzed.remove(&segment.base());
            }
        }
        let ranges = segment_ranges(&segments);
        // Holding on to the segments during a pause would keep freed ones from being recycled.
        drop(segments);
        let sealed = ranges.split_last().map_or(&[][..], |(_, sealed)| sealed);
        let find = |base: u64| sealed.get(sealed.binary_search_by_key(&base, |range| range.base).ok()?);
        self.corrupt.retain(|base, _| find(*base).is_some());
        state.analyzed.retain(|base, candidate| find(*base) == Some(&candidate.range));
        for range in sealed {
            let is_known = self.corrupt.contains_key(&range.base) || state.analyzed.contains_key(&range.base);
            if is_known || !self.policy.includes(range.base) {
                continue;
            }
            let Some(segment) = compactor.find_segment(*range) else { continue };
            match Candidate::analyze(compactor.store.storage(), &segment, &compactor.metadata) {
                Ok(candidate) => drop(state.analyzed.insert(range.base, candidate)),
                // The segment was freed concurrently.
                Err(error) if error.is_not_found() => {}
                Err(error) if error.is_corruption() => drop(self.corrupt.insert(range.base, error)),
                Err(error) => return Err(error),
            }
            self.after_chunk(0)?;
        }
        let intact = ranges.array_windows().filter(|[range, _]| !self.corrupt.contains_key(&range.base));
        let candidate = |[range, next]: &[SegmentRange; 2]| {
            let mut candidate = *state.analyzed.get(&range.base)?;
            candidate.next_base = next.base;
            Some(candidate)
        };
        Ok(intact.filter_map(candidate).collect())
    }

    /// Executes `plan`. Returns `false` if segments have changed and a new plan is needed.
    fn execute(&mut self, plan: &Plan) -> Result<bool> {
        let mut state = self.lock()?;
        let mut complete = true;
        for group in &plan.groups {
            if !self.policy.should_continue(group) {
                break;
            }
            complete &= self.rewrite(&mut state, group, RecordFilter::Live(&plan.live_ranges))?;
        }
        Ok(complete)
    }

    /// Replaces `group` with one segment. Returns `false` if its segments have changed since their analysis.
    fn rewrite(
        &mut self,
        state: &mut CompactorState,
        group: &[Candidate],
        filter: RecordFilter<'_>,
    ) -> Result<bool> {
        let compactor = self.compactor;
        let segments = group.iter().map(|candidate| compactor.find_segment(candidate.range));
        let Some(segments) = segments.collect::<Option<Vec<_>>>() else { return Ok(false) };
        let mut merge = || compactor.merge(state, &segments, filter, &mut |bytes| self.after_chunk(bytes));
        let result = if P::IS_FOREGROUND { compactor.store.reserve.with_fallback(merge) } else { merge() };
        match (result, group) {
            (Ok(Some(merged)), _) => {
                self.report.rewritten += group.len() as u64;
                self.report.merged += group.len() as u64 - 1;
                self.policy.after_rewrite(group, &merged);
                Ok(true)
            }
            (Ok(None), _) => Ok(false),
            (Err(error), _) if !error.is_corruption() => Err(error),
            (Err(error), [candidate]) => {
                self.corrupt.insert(candidate.range.base, error);
                Ok(true)
            }
            // Retry individually so that one corrupt segment does not block the others.
            (Err(_), _) => {
                let mut complete = true;
                for single in group.chunks(1) {
                    complete &= self.rewrite(state, single, filter)?;
                }
                Ok(complete)
            }
        }
    }
}

fn segment_ranges(segments: &[Arc<Segment>]) -> Vec<SegmentRange> {
    segments.iter().map(|segment| SegmentRange { base: segment.base(), end: segment.end_seq() }).collect()
}

/// Returns the total size of the log's files, excluding reserved and preallocated space.
fn total_file_bytes(store: &SegmentStore) -> Result<u64> {
    let (mut bytes, storage, segments) = (0, store.storage(), store.segments());
    let used: HashMap<_, _> =
        segments.iter().filter_map(|segment| Some((segment.name(), segment.end()?.position))).collect();
    for file in listing::list_files(storage)?.iter().filter(|file| {
        !matches!(file.kind, FileKind::Foreign | FileKind::Reserve | FileKind::Spare | FileKind::Temporary)
            && file.is_file
    }) {
        // The file may have been removed since it was listed.
        if let Some(handle) = file_ops::find(storage, &file.name)? {
            let size = file_ops::size(handle.as_ref(), &file.name)?;
            bytes += used.get(file.name.as_str()).map_or(size, |used| size.min(*used));
        }
    }
    Ok(bytes)
}

/// Returns the names of the log's files of one kind.
fn files_of_kind(storage: &dyn Storage, kind: FileKind) -> Result<Vec<String>> {
    let files = listing::list_files(storage)?.into_iter().filter(|file| file.kind == kind);
    Ok(files.map(|file| file.name).collect())
}

/// The result of [`Log::compact`](crate::Log::compact).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CompactReport {
    /// Total size of the log's files before compaction, in bytes. Preallocated space does not count.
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
    /// Names of the files quarantined by recovery. They may still contain purged records.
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
    /// Number of bytes read, including those of unfinished copies.
    pub read_bytes: u64,
    /// Number of bytes reclaimed.
    pub freed_bytes: u64,
    /// Number of dead bytes in sealed segments as of the last pass. This estimates the space that
    /// [`Log::compact`](crate::Log::compact) would reclaim.
    pub dead_bytes: u64,
}
