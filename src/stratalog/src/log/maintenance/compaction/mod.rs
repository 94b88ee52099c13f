//! Segments without their dead records.
//!
//! Crash order:
//!
//! 1. Both checkpoints lie after the segments, so that no scan needs them, and what says that the records are purged
//!    is durable. Cut off here: nothing has changed.
//! 2. What is left of neighbours goes into a new file, which is synced. Cut off here: it is debris.
//! 3. The file gets the name of the first of them, and that is durable. Cut off here: the old one or the new one has
//!    the name, and the others are there.
//! 4. The others are removed. Cut off here: see [`listing`](crate::log::recovery::listing).
//!
//! Readers that stand in an old file read on in it. One that comes to a file that is gone looks its place up again.
//!
//! The log's own compactions go in short [turns](background), and hold no lock between them.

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
use crate::segment::names::{self, Name};
use crate::segment::{LiveRanges, Segment};
use crate::storage::atomic_file::AtomicFile;
use crate::storage::{Storage, file_ops};
use crate::sync::OrderedMutex;
use crate::sync::thread::ThreadId;

/// A segment is rewritten if at least this fraction of it, and this many bytes, are dead.
const URGENT_GARBAGE_RATIO: f64 = 0.1;
const URGENT_GARBAGE_BYTES: u64 = 16 << 10;

/// One call stops after freeing the larger of these amounts, which bounds its duration on a large log.
const URGENT_TARGET_BYTES: u64 = 256 << 20;
const URGENT_TARGET_SEGMENTS: u64 = 6;

/// One compaction at a time.
#[derive(Debug)]
pub(crate) struct Compactor {
    state: OrderedMutex<CompactorState>,
    pub(crate) schedule: Schedule,
    /// The thread that closes the log.
    pub(crate) closing_thread: OnceLock<ThreadId>,
}

/// What compactions have left to do.
#[derive(Debug, Default)]
pub(crate) struct CompactorState {
    /// Segments that are in a compacted one, and whose files could not be removed yet.
    pending_removals: Vec<u64>,
    background: BackgroundState,
}

impl Compactor {
    pub(crate) fn new(any_purged: bool) -> Self {
        let work = OrderedMutex::new(lock_order::COMPACTION, CompactorState::default());
        Compactor { state: work, schedule: Schedule::new(any_purged), closing_thread: OnceLock::new() }
    }

    /// Until the guard goes, nothing is compacted. What the log had begun by itself is given up.
    pub(crate) fn lock(&self, storage: &dyn Storage) -> DeferMutexGuard<'_, CompactorState> {
        let mut work = deferred::lock(&self.state);
        if work.background.abort(storage) {
            self.schedule.request_without_wakeup();
        }
        work
    }

    /// As [`lock`](Self::lock), without a wait for a compaction under way, and with what the log had begun.
    pub(crate) fn try_lock(&self) -> Option<DeferMutexGuard<'_, CompactorState>> {
        self.state.try_lock().map(deferred::defer_while)
    }

    /// Makes one segment of small neighbours, if there are enough of them, and no other compaction is under way.
    pub(crate) fn merge_small_segments(&self, log: &LogInner, may_checkpoint: bool) -> Result<()> {
        if log.appender.is_volume_full() {
            // Control-only segments could no longer be freed once they are merged with live records.
            return Ok(());
        }
        let Some(mut work) = self.try_lock() else { return Ok(()) };
        Compaction { log, check_cancelled: &|| Ok(()) }.merge_small_segments(&mut work, may_checkpoint)
    }

    /// Rewrites segments that have dead records, including the active one. The cheapest goes first, so that each
    /// copy makes space for the next.
    pub(crate) fn reclaim_now(&self, log: &LogInner) -> Result<()> {
        let storage = log.storage();
        // With automatic compaction turned off, no live record is copied.
        let share =
            log.options.compaction.map_or(1.0, |options| options.min_garbage_ratio.min(URGENT_GARBAGE_RATIO));
        let options = CompactOptions::new().min_garbage_ratio(share).min_garbage_bytes(URGENT_GARBAGE_BYTES);
        let check_open = || log.check_open();
        let compaction = Compaction { log, check_cancelled: &check_open };
        let mut report = CompactReport::default();
        let chosen = compaction.plan(&mut self.lock(storage), &options, &mut report)?;
        let mut candidates = chosen.groups.concat();
        candidates.retain(|segment| segment.should_rewrite(&options));
        candidates.sort_by_key(|segment| segment.live_bytes);

        let mut work = self.lock(storage);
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
                compaction.rewrite(&[segment], &chosen.filter, &mut work.pending_removals, &mut report);
            if rewritten.as_ref().is_err_and(Error::is_out_of_space) {
                break;
            }
            if rewritten? {
                freed += segment.wasted_bytes();
            }
        }
        Ok(())
    }

    /// The thread that takes turns ends.
    pub(crate) fn abort_background(&self, storage: &dyn Storage) {
        if let Some(mut work) = self.try_lock() {
            work.background.abort(storage);
        }
    }
}

/// A running compaction.
struct Compaction<'a> {
    log: &'a LogInner,
    /// Called between chunks. An error aborts the compaction.
    check_cancelled: &'a dyn Fn() -> Result<()>,
}

/// What there is of purged streams.
type LiveRangesByStream = HashMap<StreamId, LiveRanges>;

/// What is to be rewritten, and what of it stays.
struct CompactionPlan {
    groups: Vec<Vec<Candidate>>,
    filter: RecordFilter,
}

impl Compaction<'_> {
    /// Chooses what has a dead share of at least so much, the last segment included, and sees to it that it may be
    /// rewritten.
    fn plan(
        &self,
        work: &mut CompactorState,
        options: &CompactOptions,
        report: &mut CompactReport,
    ) -> Result<CompactionPlan> {
        self.remove_merged(&mut work.pending_removals)?;
        self.seal_last(options)?;
        report.freed += self.free_dead_segments()?;
        let wanted: LiveRangesByStream = self.log.metadata.read().all_live_ranges().collect();
        let segments = self.log.segments();
        let (_, sealed) =
            segments.split_last().map_or((None, &[][..]), |(last, sealed)| (Some(last), sealed));
        let mut examined = Vec::new();
        for segment in sealed {
            match Candidate::analyze(self.log.storage(), segment, &wanted) {
                Ok(found) => examined.push(found),
                // Freed meanwhile.
                Err(error) if error.is_not_found() => {}
                Err(error) => self.report_corruption(error, report)?,
            }
        }
        let groups = pick_groups(&examined, options, self.log.options.segment_bytes);
        if let Some(last) = groups.last().and_then(|group| group.last()) {
            self.checkpoint_past(last.range.base)?;
            self.publish_purges()?;
        }
        Ok(CompactionPlan { groups, filter: RecordFilter::Live(wanted) })
    }

    /// Rewrites what was chosen. Commits nothing: it may take long, and what is called after a commit would wait.
    /// False if segments changed since, so that it has to be chosen again.
    fn rewrite_all(
        &self,
        work: &mut CompactorState,
        chosen: &CompactionPlan,
        report: &mut CompactReport,
    ) -> Result<bool> {
        let mut whole = true;
        for group in &chosen.groups {
            whole &= self.rewrite(group, &chosen.filter, &mut work.pending_removals, report)?;
        }
        Ok(whole)
    }

    fn rewrite(
        &self,
        group: &[Candidate],
        kept: &RecordFilter,
        unremoved: &mut Vec<u64>,
        report: &mut CompactReport,
    ) -> Result<bool> {
        let Some(segments) = self.resolve_segments(group) else { return Ok(false) };
        match self.log.reserve.with_fallback(|| self.merge(&segments, kept, unremoved)) {
            Ok(true) => {
                report.rewritten += group.len() as u64;
                report.merged += group.len() as u64 - 1;
                Ok(true)
            }
            Ok(false) => Ok(false),
            // Damage to one does not keep the others as they are.
            Err(error) if error.is_corruption() && group.len() > 1 => {
                let mut whole = true;
                for one in group.chunks(1) {
                    whole &= self.rewrite(one, kept, unremoved, report)?;
                }
                Ok(whole)
            }
            Err(error) => self.report_corruption(error, report).map(|()| true),
        }
    }

    /// The segments that were examined, if all of them are still there.
    fn resolve_segments(&self, group: &[Candidate]) -> Option<Vec<Arc<Segment>>> {
        let held = self.log.segments();
        let find = |one: &Candidate| {
            let at = held.binary_search_by_key(&one.range.base, |segment| segment.base()).ok()?;
            held.get(at).filter(|segment| segment.end_seq() == one.range.end).cloned()
        };
        group.iter().map(find).collect()
    }

    fn report_corruption(&self, error: Error, report: &mut CompactReport) -> Result<()> {
        if !error.is_corruption() {
            return Err(error);
        }
        let damage = error.to_string();
        if !report.corrupt_segments.contains(&damage) {
            report.corrupt_segments.push(damage);
        }
        Ok(())
    }

    /// Joins the newest small segments, if there are enough of them. Everything in them is kept. Where sessions
    /// were killed before their first checkpoint, `may_checkpoint` lets it write those that are needed.
    fn merge_small_segments(&self, work: &mut CompactorState, may_checkpoint: bool) -> Result<()> {
        if work.background.is_copying() {
            // Of what is being copied nothing changes. The next sealed segment asks again.
            return Ok(());
        }
        self.remove_merged(&mut work.pending_removals)?;
        let segments = self.log.segments();
        let passed = self.log.checkpointer.min_scan_base();
        let passed = segments.partition_point(|segment| segment.base() < passed);
        let (sealed, waiting) = segments.split_at(passed);
        if may_checkpoint && waiting.len() > picker::MERGE_FANOUT {
            let sealed = segments.get(..segments.len() - 1).unwrap_or_default();
            if let Some(last) = self.small_run(sealed)?.and_then(|run| run.last()) {
                self.checkpoint_past(last.base())?;
                return self.merge_small_segments(work, false);
            }
        }
        let Some(run) = self.small_run(sealed)? else { return Ok(()) };
        match self.merge(run, &RecordFilter::All, &mut work.pending_removals) {
            // A read and `verify` report it.
            Err(error) if error.is_corruption() => Ok(()),
            joined => joined.map(drop),
        }
    }

    /// The newest of the sealed segments, if they are worth joining.
    fn small_run<'s>(&self, sealed: &'s [Arc<Segment>]) -> Result<Option<&'s [Arc<Segment>]>> {
        let size = |k: usize| sealed.get(k).map_or(Ok(u64::MAX), |segment| self.file_bytes(segment));
        match picker::pick_small_segments(&sources(sealed), self.log.options.segment_bytes, size) {
            // Freed meanwhile. The next sealed segment asks again.
            Err(error) if error.is_not_found() => Ok(None),
            found => Ok(found?.and_then(|run| sealed.get(run))),
        }
    }

    /// Nothing of the last segment can be rewritten: frames are appended to it, or a scan begins there. If it has
    /// something dead, the next frame begins another one.
    fn seal_last(&self, options: &CompactOptions) -> Result<()> {
        let segments = self.log.segments();
        let wanted: LiveRangesByStream = self.log.metadata.read().all_live_ranges().collect();
        let Some(last) = segments.last().filter(|last| !last.is_empty() && !wanted.is_empty()) else {
            return Ok(());
        };
        match Candidate::analyze(self.log.storage(), last, &wanted) {
            Ok(found) if found.should_seal(options) => self.repeat_purge_record(true),
            Ok(_) | Err(Error::Corrupt(_)) => Ok(()),
            // Freed meanwhile: another one is the last.
            Err(error) if error.is_not_found() => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// What is purged is so durably, and readers in other processes know it before a record is missing.
    fn publish_purges(&self) -> Result<()> {
        if self.log.syncs_each_group() {
            self.repeat_purge_record(false)?;
        }
        self.log.sync_all()?;
        self.log.appender.check_running()
    }

    /// Says of one stream again that it is purged, which changes nothing.
    fn repeat_purge_record(&self, in_next_segment: bool) -> Result<()> {
        let known = self.log.metadata.read().purge_points().next();
        let Some((stream, upto)) = known else { return Ok(()) };
        self.log
            .appender
            .commit_controls(self.log, &[Control::Purge { stream, upto }], in_next_segment)
            .map(drop)
    }

    /// Returns how many segments went.
    fn free_dead_segments(&self) -> Result<u64> {
        let before = self.log.segments();
        self.log.reclaimer.free_dead_segments(self.log)?;
        Ok(before.iter().filter(|segment| segment.is_freed()).count() as u64)
    }

    /// Writes checkpoints until both lie after the segment `base`.
    fn checkpoint_past(&self, base: u64) -> Result<()> {
        for _ in 0..2 {
            if self.log.checkpointer.min_scan_base() <= base {
                self.log.checkpoint(false)?;
            }
        }
        Ok(())
    }

    /// Writes neighbours as one segment, and puts it in their place. False if they changed meanwhile.
    fn merge(
        &self,
        segments: &[Arc<Segment>],
        kept: &RecordFilter,
        unremoved: &mut Vec<u64>,
    ) -> Result<bool> {
        if segments.last().is_none_or(|last| self.log.checkpointer.min_scan_base() <= last.base()) {
            return Ok(false);
        }
        // A closed log makes no file.
        self.check_lock()?;
        let file =
            match copy_segments(self.log.context.files(), &sources(segments), kept, self.check_cancelled) {
                // Freed meanwhile.
                Err(error) if error.is_not_found() => return Ok(false),
                file => file?,
            };
        self.install(segments, file, unremoved)
    }

    /// Puts the new file in the place of the segments that it was made of. False if they changed meanwhile.
    fn install(
        &self,
        segments: &[Arc<Segment>],
        file: AtomicFile<'_>,
        unremoved: &mut Vec<u64>,
    ) -> Result<bool> {
        let (Some(first), Some(last)) = (segments.first(), segments.last()) else { return Ok(false) };
        let joined = Arc::new(Segment::sealed(&self.log.context, first.base(), last.end_seq()));
        if !self.replace(segments, &joined, file)? {
            return Ok(false);
        }
        unremoved.extend(segments.iter().skip(1).map(|segment| segment.base()));
        self.remove_merged(unremoved)?;
        joined.store_index()?;
        Ok(true)
    }

    fn file_bytes(&self, segment: &Segment) -> Result<u64> {
        file_ops::size(file_ops::open(self.log.storage(), segment.name())?.as_ref(), segment.name())
    }

    /// Gives the new file its name, durably, and puts it on the list.
    fn replace(
        &self,
        segments: &[Arc<Segment>],
        joined: &Arc<Segment>,
        file: AtomicFile<'_>,
    ) -> Result<bool> {
        let _none_is_freed = self.log.reclaimer.lock();
        self.check_lock()?;
        let held = self.log.segments();
        // One that was called freed may be on the list still. What gets its name is taken for freed too.
        let is_held = |segment: &Arc<Segment>| {
            !self.log.metadata.read().is_freed(segment.base())
                && held.iter().any(|held| Arc::ptr_eq(held, segment))
        };
        if !segments.iter().all(is_held) {
            return Ok(false);
        }
        file.commit_synced()?;
        // The next sync of the directory would succeed and prove nothing.
        file_ops::sync_directory(self.log.storage()).map_err(|e| self.log.appender.poison(self.log, e))?;
        self.log.segments.replace_merged(segments, joined);
        segments.iter().for_each(|segment| segment.set_replaced());
        Ok(true)
    }

    /// The directory is still ours, also while the log is being closed.
    fn check_lock(&self) -> Result<()> {
        match &self.log.appender.lock_owned()?.stopped {
            Some(error @ Error::Poisoned(_)) => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// Removes the files of segments that are in a compacted one, oldest first. The index goes before its segment.
    fn remove_merged(&self, unremoved: &mut Vec<u64>) -> Result<()> {
        while let Some(base) = unremoved.first().copied() {
            file_ops::remove(self.log.storage(), &names::index(base))?;
            file_ops::remove(self.log.storage(), &names::segment(base))?;
            unremoved.remove(0);
        }
        Ok(())
    }
}

pub(crate) fn sources(segments: &[Arc<Segment>]) -> Vec<SegmentRange> {
    segments.iter().map(|segment| SegmentRange { base: segment.base(), end: segment.end_seq() }).collect()
}

/// Implements [`Log::compact`].
pub(crate) fn compact(log: &Log, options: &CompactOptions) -> Result<CompactReport> {
    options.validate()?;
    let inner = log.inner();
    inner.appender.check_running()?;
    let check_cancelled = || if inner.maintenance.is_stopped() { Err(Error::Closed) } else { Ok(()) };
    let mut report = CompactReport { bytes_before: total_file_bytes(inner)?, ..CompactReport::default() };
    {
        let (storage, preallocator) = (inner.storage(), &inner.allocator);
        let _none_is_recycled = preallocator.recycled.suspend(storage);
        preallocator.remove_recycled(storage)?;
        let compaction = Compaction { log: inner, check_cancelled: &check_cancelled };
        loop {
            check_cancelled()?;
            let chosen = compaction.plan(&mut inner.compactor.lock(storage), options, &mut report)?;
            if compaction.rewrite_all(&mut inner.compactor.lock(storage), &chosen, &mut report)? {
                break;
            }
        }
        // What it says of purges may begin a segment: the one before is no longer the last.
        let _none_closes_the_log = inner.compactor.lock(storage);
        report.freed += compaction.free_dead_segments()?;
    }
    report.quarantined = quarantined_files(inner, options.remove_quarantined)?;
    report.bytes_after = total_file_bytes(inner)?;
    Ok(report)
}

/// Bytes in the files of the log, excluding the reserve.
fn total_file_bytes(log: &LogInner) -> Result<u64> {
    let mut bytes = 0;
    for file in listing::list_files(log.storage())?
        .iter()
        .filter(|file| !matches!(file.kind, Name::Foreign | Name::Reserve) && file.is_file)
    {
        // Names come and go meanwhile.
        if let Some(opened) = file_ops::find(log.storage(), &file.name)? {
            bytes += file_ops::size(opened.as_ref(), &file.name)?;
        }
    }
    Ok(bytes)
}

/// The files that keep what was cut out or replaced, as far as they are not removed.
fn quarantined_files(log: &LogInner, remove: bool) -> Result<Vec<String>> {
    let files = listing::list_files(log.storage())?.into_iter().filter(|file| file.kind == Name::Quarantined);
    let names: Vec<String> = files.map(|file| file.name).collect();
    if !remove {
        return Ok(names);
    }
    names.iter().try_for_each(|name| file_ops::remove(log.storage(), name))?;
    Ok(Vec::new())
}

/// What [`Log::compact`] did.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CompactReport {
    /// Bytes in the files of the log before.
    pub bytes_before: u64,
    /// Bytes in them now.
    pub bytes_after: u64,
    /// Segments that were written again without their dead records.
    pub rewritten: u64,
    /// Those of them that became a part of the one before them.
    pub merged: u64,
    /// Segments that were removed, because nothing in them was left.
    pub freed: u64,
    /// Segments that were left as they are because they are damaged, and the damage.
    pub corrupt_segments: Vec<String>,
    /// Files that keep what a recovery or a repair cut out or replaced, and may hold purged records.
    pub quarantined: Vec<String>,
}

/// What the log compacted by itself since it was opened. See [`Options::compact_in_background`](crate::Options::compact_in_background).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct CompactionStats {
    /// Segments that were written again without their dead records.
    pub rewritten: u64,
    /// Those of them that became a part of the one before them.
    pub merged: u64,
    /// Bytes that it has read for it, those of an unfinished segment included.
    pub read_bytes: u64,
    /// Bytes that this gave back.
    pub freed_bytes: u64,
    /// Dead bytes in sealed segments, as it found them when it last looked at all of them. [`Log::compact`] gives back
    /// about so many.
    pub dead_bytes: u64,
}
