//! Incremental background compaction.
//!
//! Each round is split into short steps, and no lock is held between them:
//!
//! 1. Capture the live ranges of purged streams and free the segments that have no live records.
//! 2. Analyze a few segments per step. The results are cached until the next purge.
//! 3. Pick the segments worth rewriting, along with their small neighbors.
//! 4. Copy and sync one chunk per step, and install each new segment after its last chunk.
//!
//! The pause after a step is proportional to its duration, which limits the impact on appends.
//!
//! Steps run on a dedicated thread so that they never delay preallocation or checkpoints. The maintenance
//! thread starts it on demand, and it exits when idle.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::log::inner::LogInner;
use crate::log::lock_order;
use crate::log::maintenance::compaction::copy::{CopyJob, CopyProgress, RecordFilter};
use crate::log::maintenance::compaction::picker::{Candidate, pick_groups};
use crate::log::maintenance::compaction::{Compaction, CompactionStats, CompactorState, segment_ranges};
use crate::log::maintenance::report_error;
use crate::log::notify::MaintenanceSignal;
use crate::options::CompactOptions;
use crate::segment::Segment;
use crate::storage::Storage;
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::thread::{Builder, JoinHandle};
use crate::sync::{Instant, OrderedMutex};

/// Bytes read per step. Each step ends in a sync, and a few large syncs delay appends less than many small
/// ones.
const STEP_BYTES: u64 = 2 << 20;

/// Time spent analyzing segments per step.
const SCAN_TIME_BUDGET: Duration = Duration::from_millis(1);

/// A segment is *draining* if upcoming purges are expected to free most of its live records. It becomes
/// eligible for compaction once its live size has not changed for this long.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The pause after a step, as a multiple of the step's duration.
const PAUSE_FACTOR: u32 = 32;
/// Replaces [`PAUSE_FACTOR`] if nothing was appended since the previous step.
const IDLE_PAUSE_FACTOR: u32 = 1;

/// Caps the pause, because on a busy machine a step can be slow without delaying any appends.
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// Minimum delay before each round, including the first, so that short sessions rarely compact.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// Delay after an error, which avoids immediately refilling a full disk.
const ERROR_BACKOFF: Duration = Duration::from_secs(60);
const THREAD_NAME: &str = "stratalog-compact";

/// The progress of background compaction, kept between steps.
#[derive(Debug, Default)]
pub(crate) struct BackgroundState {
    /// The live ranges that `candidates` was computed from.
    filter: Option<RecordFilter>,
    /// Analyzed segments, keyed by base.
    candidates: BTreeMap<u64, Candidate>,
    /// The live size of each draining segment and the time it last changed, keyed by base.
    draining: BTreeMap<u64, (u64, Instant)>,
    /// The SeqId at which analysis resumes, if it is in progress.
    resume_at: Option<u64>,
    groups: VecDeque<Vec<Candidate>>,
    active_copy: Option<ActiveCopy>,
    /// Corrupt segments, keyed by base. They are never rewritten.
    corrupt: BTreeMap<u64, Error>,
}

#[derive(Debug)]
struct ActiveCopy {
    group: Vec<Candidate>,
    segments: Vec<Arc<Segment>>,
    copy: CopyJob,
}

impl BackgroundState {
    pub(crate) fn is_copying(&self) -> bool {
        self.active_copy.is_some()
    }

    /// Discards the current round, its temporary file and the cached analysis. Returns `true` if a round was
    /// in progress.
    pub(crate) fn abort(&mut self, storage: &dyn Storage) -> bool {
        let BackgroundState { resume_at, groups, active_copy, corrupt, .. } = std::mem::take(self);
        self.corrupt = corrupt;
        let was_active = resume_at.is_some() || !groups.is_empty() || active_copy.is_some();
        if let Some(active_copy) = active_copy {
            active_copy.copy.abort(storage);
        }
        was_active
    }
}

/// Runs automatic compaction, if it is enabled. Work that fails is retried later.
///
/// With `time_sliced`, runs a single step if one is due. Otherwise, runs a round to completion.
pub(crate) fn run(log: &LogInner, time_sliced: bool) -> Result<()> {
    if log.options.compaction.is_none()
        || (time_sliced && log.compactor.schedule.next_step_in(log) != Some(Duration::ZERO))
    {
        return Ok(());
    }
    let scan_budget = if time_sliced { SCAN_TIME_BUDGET } else { Duration::MAX };
    let mut allow_new_round = true;
    while run_step(log, allow_new_round, scan_budget)? && !time_sliced {
        allow_new_round = false;
    }
    Ok(())
}

/// Runs one step and returns `true` if there is more work. A new round starts only if `allow_new_round` is
/// set.
fn run_step(log: &LogInner, allow_new_round: bool, scan_budget: Duration) -> Result<bool> {
    log.appender.check_running()?;
    let start = Instant::now();
    let result = match log.compactor.try_lock() {
        Some(mut state) => {
            let step = Step {
                compaction: Compaction { log, check_cancelled: &|| Ok(()) },
                options: log.options.compaction.as_ref(),
                schedule: &log.compactor.schedule,
                deadline: start.checked_add(scan_budget),
            };
            step.run(&mut state, allow_new_round)
        }
        // A foreground compaction is running and takes precedence.
        None => Ok(false),
    };
    log.compactor.schedule.record_step(start, &result, log.watermarks.committed());
    result
}

/// Filters out draining segments, unless they have stalled.
///
/// Upcoming purges will free such segments entirely. Compacting them would write every record twice in a log
/// whose consumers purge as they go.
fn exclude_draining(
    candidates: &[Candidate],
    draining: &mut BTreeMap<u64, (u64, Instant)>,
) -> Vec<Candidate> {
    let now = Instant::now();
    let previous = std::mem::take(draining);
    let (mut eligible, deferred) =
        candidates.iter().copied().partition::<Vec<_>, _>(|candidate| !candidate.is_draining());
    for candidate in deferred {
        let unchanged =
            previous.get(&candidate.range.base).filter(|(live_bytes, _)| *live_bytes == candidate.live_bytes);
        let since = unchanged.map_or(now, |(_, since)| *since);
        draining.insert(candidate.range.base, (candidate.live_bytes, since));
        if now.saturating_duration_since(since) >= DRAIN_TIMEOUT {
            eligible.push(candidate);
        }
    }
    eligible.sort_unstable_by_key(|candidate| candidate.range.base);
    eligible
}

/// A single step of background compaction.
struct Step<'a> {
    compaction: Compaction<'a>,
    options: Option<&'a CompactOptions>,
    schedule: &'a Schedule,
    /// The time at which to stop analyzing segments.
    deadline: Option<Instant>,
}

impl Step<'_> {
    fn run(&self, state: &mut CompactorState, allow_new_round: bool) -> Result<bool> {
        let background = &mut state.background;
        if let Some(active_copy) = background.active_copy.take() {
            self.continue_copy(active_copy, state)?;
        } else if let Some(group) = background.groups.pop_front() {
            background.active_copy = self.begin_copy(group)?;
        } else if let Some(from) = background.resume_at.take() {
            background.resume_at = self.analyze(background, from)?;
            if background.resume_at.is_none() {
                self.pick(background);
            }
        } else if allow_new_round && self.schedule.take_request() {
            self.begin_round(state)?;
        } else {
            self.schedule.set_corruption(background.corrupt.values().next());
            return Ok(false);
        }
        Ok(true)
    }

    fn begin_round(&self, state: &mut CompactorState) -> Result<()> {
        let compaction = &self.compaction;
        compaction.remove_merged(&mut state.pending_removals)?;
        if !compaction.log.metadata.read().any_purged() {
            return Ok(());
        }
        compaction.free_dead_segments()?;
        let live_ranges = compaction.live_ranges();
        let background = &mut state.background;
        if !matches!(&background.filter, Some(RecordFilter::Live(previous)) if *previous == live_ranges) {
            background.candidates.clear();
            background.filter = Some(RecordFilter::Live(live_ranges));
        }
        background.resume_at = Some(0);
        Ok(())
    }

    /// Analyzes segments from SeqId `from` until the deadline. Returns the SeqId to resume at, if any remain.
    fn analyze(&self, background: &mut BackgroundState, from: u64) -> Result<Option<u64>> {
        let Some(RecordFilter::Live(live_ranges)) = &background.filter else { return Ok(None) };
        let log = self.compaction.log;
        let segments = log.segments();
        let Some((_, sealed)) = segments.split_last() else { return Ok(None) };
        let first = sealed.partition_point(|segment| segment.base() < from);
        for segment in sealed.iter().skip(first) {
            let base = segment.base();
            let is_current = |candidate: &Candidate| candidate.range.end == segment.end_seq();
            if background.corrupt.contains_key(&base)
                || background.candidates.get(&base).is_some_and(is_current)
            {
                continue;
            }
            if base > from && self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Ok(Some(base));
            }
            match Candidate::analyze(log.storage(), segment, live_ranges) {
                Ok(candidate) => drop(background.candidates.insert(base, candidate)),
                Err(error) if error.is_corruption() => drop(background.corrupt.insert(base, error)),
                // The segment was freed concurrently.
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    fn pick(&self, background: &mut BackgroundState) {
        let (log, Some(options)) = (self.compaction.log, self.options) else { return };
        background
            .candidates
            .retain(|_, candidate| self.compaction.resolve_segments(&[*candidate]).is_some());
        let candidates: Vec<Candidate> = background.candidates.values().copied().collect();
        let eligible = exclude_draining(&candidates, &mut background.draining);
        background.groups = pick_groups(&eligible, options, log.options.segment_bytes).into();
        self.schedule
            .update_stats(|stats| stats.dead_bytes = candidates.iter().map(Candidate::wasted_bytes).sum());
    }

    /// Starts copying `group`. Returns `None` if its segments have changed, space is low, or the savings do
    /// not justify the required checkpoints.
    fn begin_copy(&self, group: Vec<Candidate>) -> Result<Option<ActiveCopy>> {
        let log = self.compaction.log;
        let checkpointer = &log.checkpointer;
        if log.reserve.is_low() {
            // A slow copy would tie up the headroom. `Compactor::reclaim_now` does the work instead.
            return Ok(None);
        }
        let Some(segments) = self.compaction.resolve_segments(&group) else { return Ok(None) };
        let Some(last) = segments.last().map(|last| last.base()) else { return Ok(None) };
        let wasted_bytes = group.iter().map(Candidate::wasted_bytes).sum();
        if checkpointer.min_scan_base() <= last && log.signals.checkpoint.is_worthwhile(wasted_bytes) {
            checkpointer.advance_past(log, last)?;
        }
        if checkpointer.min_scan_base() <= last {
            return Ok(None);
        }
        self.compaction.publish_purges()?;
        match CopyJob::begin(log.context.files(), &segment_ranges(&segments)) {
            Ok(copy) => Ok(Some(ActiveCopy { group, segments, copy })),
            // The segment was freed concurrently.
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Copies the next chunk, and installs the new segment if it is complete.
    fn continue_copy(&self, active_copy: ActiveCopy, state: &mut CompactorState) -> Result<()> {
        let ActiveCopy { group, segments, copy } = active_copy;
        let CompactorState { pending_removals, background, .. } = state;
        let Some(filter) = &background.filter else { return Ok(()) };
        let (files, mut read_bytes) = (self.compaction.log.context.files(), 0);
        let progress = copy.copy_chunk(files, filter, STEP_BYTES, &mut read_bytes);
        self.schedule.update_stats(|stats| stats.read_bytes += read_bytes);
        let file = match progress {
            Ok(CopyProgress::Complete(file)) => file,
            Ok(CopyProgress::Partial(copy)) => {
                background.active_copy = Some(ActiveCopy { group, segments, copy });
                return Ok(());
            }
            // The segment was freed concurrently.
            Err(error) if error.is_not_found() => return Ok(()),
            Err(error) if error.is_corruption() => {
                match &group[..] {
                    [candidate] => drop(background.corrupt.insert(candidate.range.base, error)),
                    // Retry individually so that one corrupt segment does not block the others.
                    _ => {
                        group.chunks(1).rev().for_each(|single| background.groups.push_front(single.to_vec()))
                    }
                }
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        background.candidates.retain(|base, _| group.iter().all(|candidate| candidate.range.base != *base));
        if self.compaction.install(&segments, file, pending_removals)? {
            let new_bytes = segments.first().map_or(Ok(0), |first| self.compaction.file_bytes(first))?;
            self.schedule.update_stats(|stats| {
                let sum = |bytes: fn(&Candidate) -> u64| group.iter().map(bytes).sum::<u64>();
                stats.rewritten += group.len() as u64;
                stats.merged += group.len() as u64 - 1;
                stats.freed_bytes += sum(Candidate::file_bytes).saturating_sub(new_bytes);
                stats.dead_bytes = stats.dead_bytes.saturating_sub(sum(Candidate::wasted_bytes));
            });
        }
        Ok(())
    }
}

/// Decides when the next step runs, and collects statistics.
#[derive(Debug)]
pub(crate) struct Schedule {
    /// Set when a stream is purged or a segment is sealed.
    requested: AtomicBool,
    /// Set while the compaction thread is running.
    running: AtomicBool,
    /// Stops the compaction thread.
    signal: MaintenanceSignal,
    state: OrderedMutex<ScheduleState>,
}

#[derive(Debug)]
struct ScheduleState {
    next_step: Instant,
    /// Whether the previous step left work to do.
    unfinished: bool,
    /// The committed watermark at the end of the previous step.
    committed: u64,
    stats: CompactionStats,
    error: Option<Error>,
}

impl Schedule {
    /// Creates a schedule. If `requested` is set, the first round runs without a further request.
    pub(crate) fn new(requested: bool) -> Self {
        let now = Instant::now();
        let state = ScheduleState {
            next_step: now.checked_add(ROUND_INTERVAL).unwrap_or(now),
            unfinished: false,
            committed: 0,
            stats: CompactionStats::default(),
            error: None,
        };
        Schedule {
            requested: AtomicBool::new(requested),
            running: AtomicBool::new(false),
            signal: MaintenanceSignal::default(),
            state: OrderedMutex::new(lock_order::COMPACTION_SCHEDULE, state),
        }
    }

    /// Requests a round and wakes the maintenance thread.
    pub(crate) fn request(&self, log: &LogInner) {
        let should_wake = log.options.compaction.is_some() && log.appender.has_committer();
        if !self.requested.swap(true, Ordering::Relaxed) && should_wake {
            log.signals.maintenance.notify();
        }
    }

    /// Requests a round without waking the maintenance thread.
    pub(crate) fn request_without_wakeup(&self) {
        self.requested.store(true, Ordering::Relaxed);
    }

    /// Clears the pending request and returns whether there was one.
    fn take_request(&self) -> bool {
        self.requested.swap(false, Ordering::Relaxed)
    }

    /// Returns the time until the compaction thread is needed, or `None` if it is running or has no work.
    pub(crate) fn thread_start_in(&self, log: &LogInner) -> Option<Duration> {
        if self.running.load(Ordering::SeqCst) { None } else { self.next_step_in(log) }
    }

    /// Returns `true`, and marks the thread as running, if the caller should start it now.
    fn try_start(&self, log: &LogInner) -> bool {
        let should_start = self.thread_start_in(log) == Some(Duration::ZERO);
        self.running.fetch_or(should_start, Ordering::SeqCst);
        should_start
    }

    fn mark_stopped(&self) {
        self.running.store(false, Ordering::SeqCst);
    }

    /// Returns the time until the next step, or `None` if there is no work.
    fn next_step_in(&self, log: &LogInner) -> Option<Duration> {
        log.options.compaction?;
        let state = self.state.lock();
        let is_due = state.unfinished || self.requested.load(Ordering::Relaxed);
        is_due.then(|| state.next_step.saturating_duration_since(Instant::now()))
    }

    /// Schedules the next step based on the duration and result of the one that just ended.
    fn record_step(&self, start: Instant, result: &Result<bool>, committed: u64) {
        let mut state = self.state.lock();
        let is_idle = std::mem::replace(&mut state.committed, committed) == committed;
        let pause = start.elapsed() * if is_idle { IDLE_PAUSE_FACTOR } else { PAUSE_FACTOR };
        let pause = match result {
            Ok(true) => pause.min(MAX_PAUSE),
            Ok(false) => pause.max(ROUND_INTERVAL),
            Err(error) => {
                report_error("compaction", error);
                state.error = Some(error.clone());
                self.request_without_wakeup();
                ERROR_BACKOFF
            }
        };
        state.unfinished = !matches!(result, Ok(false));
        let now = Instant::now();
        state.next_step = now.checked_add(pause).unwrap_or(now);
    }

    fn update_stats(&self, update: impl FnOnce(&mut CompactionStats)) {
        update(&mut self.state.lock().stats);
    }

    /// Replaces the last error at the end of a round, when only corruption can remain unresolved.
    fn set_corruption(&self, error: Option<&Error>) {
        if let Some(error) = error {
            report_error("compaction", error);
        }
        self.state.lock().error = error.cloned();
    }

    pub(crate) fn stats(&self) -> CompactionStats {
        self.state.lock().stats
    }

    /// Returns the error that is awaiting a retry, or the corruption that prevents a rewrite.
    pub(crate) fn error(&self) -> Option<Error> {
        self.state.lock().error.clone()
    }
}

/// The handle of the compaction thread, owned by the maintenance thread.
#[derive(Debug, Default)]
pub(crate) struct CompactionThread(Option<JoinHandle<()>>);

impl CompactionThread {
    /// Starts the thread if a step is due and it is not already running.
    pub(crate) fn start_if_due(&mut self, log: &Arc<LogInner>) -> Result<()> {
        if !log.compactor.schedule.try_start(log) {
            return Ok(());
        }
        self.join();
        let thread_log = Arc::clone(log);
        let handle = Builder::new().name(THREAD_NAME.to_owned()).spawn(move || run_thread(&thread_log));
        if handle.is_err() {
            log.compactor.schedule.mark_stopped();
        }
        self.0 = Some(handle.map_err(|e| Error::io("start thread", THREAD_NAME, e))?);
        Ok(())
    }

    /// Stops the thread and discards its unfinished work.
    pub(crate) fn stop(mut self, log: &LogInner) {
        log.compactor.schedule.signal.stop();
        // If the compaction thread ran a waker that is closing the log, joining it would deadlock.
        let is_closing =
            |thread: &JoinHandle<()>| log.compactor.closing_thread.get() == Some(&thread.thread().id());
        match self.0.take_if(|thread| is_closing(thread)) {
            Some(thread) => drop(thread),
            None => self.join(),
        }
        log.compactor.abort_background(log.storage());
    }

    fn join(&mut self) {
        // If the thread panicked, its unfinished work is abandoned.
        let _ = self.0.take().map(JoinHandle::join);
    }
}

/// Runs steps until there is no work or the next step is more than [`MAX_PAUSE`] away.
fn run_thread(log: &LogInner) {
    let schedule = &log.compactor.schedule;
    while let Some(pause) = schedule.next_step_in(log).filter(|pause| *pause <= MAX_PAUSE) {
        if !pause.is_zero() {
            schedule.signal.wait(Some(pause));
        }
        // The schedule records any error and backs off.
        if schedule.signal.is_stopped() || run(log, true).is_err() {
            break;
        }
    }
    schedule.mark_stopped();
    // The maintenance thread handles any request that arrived after the last check.
    log.signals.maintenance.notify();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::control::{Control, Point};
    use crate::log::Log;
    use crate::storage::MemoryStorage;
    use crate::{Batch, Maintenance, Options, Reader, Record, StreamId, check};

    const KEPT: StreamId = StreamId::from_u128(1);
    const DELETED: StreamId = StreamId::from_u128(2);

    fn options() -> Options {
        Options::new()
            .segment_bytes(4 << 20)
            .maintenance(Maintenance::Caller)
            .compact_in_background(CompactOptions::new().min_garbage_ratio(0.3))
    }

    /// Returns a half-purged log with a background copy in progress, along with its live records.
    fn start_compaction() -> (MemoryStorage, Log, Vec<Record>) {
        let storage = MemoryStorage::new();
        let log = options().open_storage(Arc::new(storage.clone())).unwrap();
        for n in 0..900_u32 {
            let stream = if n % 2 == 0 { KEPT } else { DELETED };
            log.append(stream, &Batch::one(&n.to_le_bytes().repeat(2_000))).unwrap();
        }
        log.delete_stream(DELETED).unwrap();
        assert!(log.inner().segments().len() > 2);
        for _ in 0..20 {
            assert!(step(&log), "compaction finished too early");
            if is_copying(&log) && temporary_file_count(&storage) > 0 {
                step(&log);
                if is_copying(&log) {
                    let expected = read_all(log.stream_reader(KEPT, ..).unwrap());
                    assert_eq!(expected.len(), 450);
                    return (storage, log, expected);
                }
            }
        }
        panic!("no copy took more than one step");
    }

    fn step(log: &Log) -> bool {
        run_step(log.inner(), true, Duration::MAX).unwrap()
    }

    fn is_copying(log: &Log) -> bool {
        log.inner().compactor.try_lock().unwrap().background.is_copying()
    }

    fn read_all(reader: Reader) -> Vec<Record> {
        reader.map(Result::unwrap).collect()
    }

    fn temporary_file_count(storage: &MemoryStorage) -> usize {
        storage.list().unwrap().iter().filter(|file| file.name.ends_with(".tmp")).count()
    }

    #[track_caller]
    fn assert_intact(storage: &MemoryStorage, log: &Log, expected: &[Record]) {
        assert_eq!(read_all(log.stream_reader(KEPT, ..).unwrap()), expected);
        assert_eq!(temporary_file_count(storage), 0);
        let report = check::verify(storage, &mut |_| {}).unwrap();
        assert!(report.is_clean(), "{:?}", report.findings);
    }

    #[test]
    fn readers_see_every_record_once_during_compaction() {
        let (storage, log, expected) = start_compaction();
        let start = |count: usize| {
            let mut readers = [log.reader(..).unwrap(), log.stream_reader(KEPT, ..).unwrap()];
            let seen =
                readers.each_mut().map(|reader| reader.take(count).map(Result::unwrap).collect::<Vec<_>>());
            (readers, seen)
        };
        let mut active: Vec<_> = (0..450).step_by(23).map(start).collect();
        while step(&log) {
            // Advance every reader between steps.
            for (readers, seen) in &mut active {
                for (reader, seen) in readers.iter_mut().zip(seen) {
                    seen.extend(reader.next().map(Result::unwrap));
                }
            }
        }
        assert!(log.stats().compaction.rewritten > 1, "{:?}", log.stats().compaction);
        for (readers, seen) in active {
            for (reader, mut seen) in readers.into_iter().zip(seen) {
                seen.extend(reader.map(Result::unwrap));
                assert_eq!(seen, expected);
            }
        }
        assert_intact(&storage, &log, &expected);
    }

    #[test]
    fn close_aborts_copy_and_removes_temporary_file() {
        let (storage, log, expected) = start_compaction();
        assert_eq!(temporary_file_count(&storage), 1);
        log.close().unwrap();
        assert_eq!(temporary_file_count(&storage), 0);
        let log = options().open_storage(Arc::new(storage.clone())).unwrap();
        assert!(log.recovery().removed_files.is_empty());
        // Compaction resumes after reopening, without a new purge.
        log.run_maintenance().unwrap();
        assert!(log.stats().compaction.freed_bytes > 2 << 20, "{:?}", log.stats().compaction);
        assert_intact(&storage, &log, &expected);
    }

    /// The background copy uses older purge points, so it could keep records that the caller wants erased.
    #[test]
    fn manual_compaction_aborts_background_copy() {
        let (storage, log, expected) = start_compaction();
        let report = log.compact(&CompactOptions::new()).unwrap();
        assert!(report.rewritten > 1 && !is_copying(&log), "{report:?}");
        assert_intact(&storage, &log, &expected);
        while step(&log) {}
        assert_eq!(log.stats().compaction.rewritten, 0);
        assert_intact(&storage, &log, &expected);
    }

    /// A freed segment stays in the segment list if, for example, its second `Freed` record is rejected.
    #[test]
    fn segment_freed_during_copy_is_not_merged() {
        let (storage, log, expected) = start_compaction();
        let (inner, first) = (log.inner(), Arc::clone(&log.inner().segments()[0]));
        let (purged, remaining): (Vec<_>, Vec<_>) =
            expected.into_iter().partition(|record| record.seq_id.0 < first.end_seq());
        let last = purged.last().unwrap();
        let upto = Point { seq: last.seq_id.0, log_offset: last.log_offset.0 };
        let controls = [
            Control::Purge { stream: KEPT, upto },
            Control::Freed { first: first.base(), end: first.end_seq() },
        ];
        controls.into_iter().for_each(|control| assert!(inner.appender.commit_control(control).is_ok()));
        while is_copying(&log) {
            step(&log);
        }
        log.close().unwrap();
        let log = options().open_storage(Arc::new(storage.clone())).unwrap();
        assert_eq!(read_all(log.stream_reader(KEPT, remaining[0].log_offset..).unwrap()), remaining);
    }

    #[test]
    fn purge_can_free_segment_being_copied() {
        let (storage, log, _) = start_compaction();
        log.append(DELETED, &Batch::one(b"last")).unwrap();
        let before = log.inner().segments().len();
        log.delete_stream(KEPT).unwrap();
        assert!(log.inner().segments().len() < before);
        while step(&log) {}
        assert_intact(&storage, &log, &[]);
        assert_eq!(read_all(log.reader(..).unwrap()).len(), 1);
    }

    #[test]
    fn appends_checkpoints_and_snapshots_run_between_steps() {
        let (storage, log, mut expected) = start_compaction();
        let copy = MemoryStorage::new();
        log.snapshot_to(&copy).unwrap();
        let copy = options().open_storage(Arc::new(copy)).unwrap();
        assert_eq!(read_all(copy.stream_reader(KEPT, ..).unwrap()), expected);
        let mut has_work = true;
        while has_work {
            log.append(KEPT, &Batch::one(&[7; 300_000])).unwrap();
            log.checkpoint().unwrap();
            has_work = step(&log);
        }
        assert!(log.stats().compaction.rewritten > 1);
        let records = read_all(log.stream_reader(KEPT, ..).unwrap());
        assert!(records.len() > expected.len());
        expected.extend_from_slice(&records[expected.len()..]);
        assert_intact(&storage, &log, &expected);
    }

    #[test]
    fn draining_segment_is_compacted_only_after_timeout() {
        let storage = MemoryStorage::new();
        let log = options().open_storage(Arc::new(storage)).unwrap();
        for n in 0..900_u32 {
            log.append(KEPT, &Batch::one(&n.to_le_bytes().repeat(2_000))).unwrap();
        }
        log.purge(KEPT, crate::SeqId(400)).unwrap(); // Purges half of a segment.
        log.run_maintenance().unwrap();
        assert_eq!(log.stats().compaction.rewritten, 0);
        let expired = Instant::now().checked_sub(DRAIN_TIMEOUT).unwrap();
        let mut state = log.inner().compactor.try_lock().unwrap();
        assert_eq!(state.background.draining.len(), 1);
        state.background.draining.values_mut().for_each(|(_, since)| *since = expired);
        drop(state);
        // Purging another stream triggers a new round.
        log.append(DELETED, &Batch::one(b"a")).unwrap();
        log.delete_stream(DELETED).unwrap();
        log.run_maintenance().unwrap();
        assert!(log.stats().compaction.rewritten > 0);
        assert_eq!(read_all(log.stream_reader(KEPT, ..).unwrap()).len(), 500);
    }
}
