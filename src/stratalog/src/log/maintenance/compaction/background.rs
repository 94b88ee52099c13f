//! Background compaction.
//!
//! A pass sleeps after each chunk of work for a multiple of the time that the chunk took, which limits the
//! impact on appends. It holds the compaction lock meanwhile. A thread that needs the lock wakes the pass,
//! which then discards its temporary file and starts again later.
//!
//! Passes run in a task of their own, so that they never delay preallocation or checkpoints.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::log::lock_order;
use crate::log::maintenance::compaction::picker::{Candidate, pick_groups};
use crate::log::maintenance::compaction::{CompactionStats, Compactor, Pass, Policy};
use crate::log::maintenance::report_error;
use crate::options::CompactOptions;
use crate::pool::{Pool, Task};
use crate::segment::Segment;
use crate::storage::{Storage, file_ops};
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::{Condvar, Instant, OrderedMutex};

/// Time spent analyzing segments between pauses.
const SCAN_TIME_BUDGET: Duration = Duration::from_millis(1);

/// A segment is *draining* if upcoming purges are expected to free most of its live records. It becomes eligible
/// for compaction once its live size has not changed for this long, or for a shorter time if little is left to copy.
const DRAIN_TIMEOUT_MICROS: i64 = 60_000_000;

/// A draining segment is cheap to copy if it has this many dead bytes for each live one. It is then eligible as soon
/// as one pass finds it unchanged.
const CHEAP_COPY_RATIO: u64 = 16;

/// The pause after a chunk, as a multiple of the time that the chunk took.
const PAUSE_FACTOR: u32 = 32;
/// Replaces [`PAUSE_FACTOR`] if nothing was appended since the previous chunk.
const IDLE_PAUSE_FACTOR: u32 = 1;

/// Caps the pause, because on a busy machine a chunk can be slow without delaying any appends.
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// Minimum delay before each pass, including the first, so that short sessions rarely compact.
const PASS_INTERVAL: Duration = Duration::from_secs(1);

/// Delay after an error, which avoids immediately refilling a full disk.
const ERROR_BACKOFF: Duration = Duration::from_secs(60);

impl Compactor {
    /// Starts the compaction task, if automatic compaction is enabled.
    pub(crate) fn start(self: &Arc<Self>, pool: &Pool) {
        if self.options.compaction.is_some() {
            let compactor = Arc::clone(self);
            self.schedule.task.start(pool, move || compactor.run_task());
            self.schedule.notify_if_requested();
        }
    }

    /// Requests a pass, which examines only the active segment unless `with_sealed` is set.
    pub(super) fn request_pass(&self, with_sealed: bool) {
        self.schedule.with_sealed.fetch_or(with_sealed, Ordering::SeqCst);
        if !self.schedule.requested.swap(true, Ordering::SeqCst) {
            self.schedule.notify_if_requested();
        }
    }

    /// Runs a pass if automatic compaction is enabled and one was requested. A pass that fails or is
    /// cancelled is repeated later.
    ///
    /// The pass calls `sleep` to pause.
    pub(crate) fn run_background_pass(&self, sleep: &dyn Fn(Duration)) -> Result<()> {
        let Some(options) = self.options.compaction else { return Ok(()) };
        self.appender.check_running()?;
        let schedule = &self.schedule;
        if !schedule.take_request() {
            return Ok(());
        }
        let with_sealed =
            schedule.with_sealed.swap(false, Ordering::SeqCst) && self.metadata.read().any_purged();
        let policy =
            Background { compactor: self, with_sealed, sleep, resumed_at: Instant::now(), committed: 0 };
        let mut pass = Pass::new(self, options, policy);
        pass.corrupt = schedule.state.lock().corrupt.clone();
        let result = pass.plan().and_then(|plan| pass.execute(&plan));
        schedule.finish_pass(result.map(drop), pass.corrupt)
    }

    /// Runs a pass if one is due, and returns the time until the next one.
    fn run_task(&self) -> Option<Duration> {
        self.appender.check_running().ok()?;
        let schedule = &self.schedule;
        if schedule.next_pass()? <= Instant::now() {
            // The schedule records any error and backs off.
            let _ = self.run_background_pass(&|pause| schedule.pause(pause));
        }
        Some(schedule.next_pass()?.saturating_duration_since(Instant::now()))
    }
}

/// Rewrites the segments that are worth it, slowly, and gives way to every other compaction.
struct Background<'a> {
    compactor: &'a Compactor,
    with_sealed: bool,
    sleep: &'a dyn Fn(Duration),
    /// The end of the previous pause.
    resumed_at: Instant,
    /// The committed watermark at the start of the previous pause.
    committed: u64,
}

impl Policy for Background<'_> {
    const IS_FOREGROUND: bool = false;

    fn should_seal(&self, active: &Candidate, options: &CompactOptions) -> bool {
        let Compactor { store, appender, .. } = self.compactor;
        active.should_seal(options)
            && appender.signals.checkpoint.is_worthwhile(active.dead_bytes)
            && !store.reserve.is_low()
    }

    fn should_examine_sealed(&self) -> bool {
        self.with_sealed
    }

    fn pick(&mut self, candidates: &[Candidate], options: &CompactOptions) -> Vec<Vec<Candidate>> {
        let compactor = self.compactor;
        let eligible = {
            let mut state = compactor.schedule.state.lock();
            state.stats.dead_bytes = candidates.iter().map(Candidate::wasted_bytes).sum();
            exclude_draining(candidates, &mut state.draining, compactor.store.storage())
        };
        if compactor.store.reserve.is_low() {
            return Vec::new();
        }
        // No further purge may come to trigger the pass that finds such a segment unchanged.
        let is_deferred = |candidate: &Candidate| {
            eligible.binary_search_by_key(&candidate.range.base, |other| other.range.base).is_err()
        };
        if candidates.iter().any(|candidate| candidate.should_rewrite(options) && is_deferred(candidate)) {
            compactor.request_pass(true);
        }
        let mut groups = pick_groups(&eligible, options, compactor.options.segment_bytes);
        // Rewriting the newest segments takes extra checkpoints, which the savings must justify.
        let scan_base = compactor.checkpointer.min_scan_base();
        let old = groups.partition_point(|group| group.iter().all(|segment| segment.range.base < scan_base));
        let savings = groups.iter().skip(old).flatten().map(Candidate::wasted_bytes).sum();
        if !compactor.appender.signals.checkpoint.is_worthwhile(savings) {
            groups.truncate(old);
        }
        groups
    }

    fn should_continue(&mut self, _group: &[Candidate]) -> bool {
        // A slow copy would tie up the headroom. `Compactor::reclaim_now` does the work instead.
        !self.compactor.store.reserve.is_low()
    }

    fn after_chunk(&mut self, read_bytes: u64) -> Result<()> {
        let compactor = self.compactor;
        let is_preempted = || compactor.waiters.load(Ordering::SeqCst) > 0;
        compactor.schedule.state.lock().stats.read_bytes += read_bytes;
        let elapsed = self.resumed_at.elapsed();
        if (read_bytes > 0 || elapsed >= SCAN_TIME_BUDGET) && !is_preempted() {
            let committed = compactor.store.watermarks.committed();
            let is_idle = std::mem::replace(&mut self.committed, committed) == committed;
            (self.sleep)(MAX_PAUSE.min(elapsed * if is_idle { IDLE_PAUSE_FACTOR } else { PAUSE_FACTOR }));
            self.resumed_at = Instant::now();
        }
        if is_preempted() { Err(Error::Cancelled) } else { compactor.appender.check_running() }
    }

    fn after_rewrite(&mut self, group: &[Candidate], merged: &Segment) {
        // The new segment may have been freed already.
        let new_bytes = file_ops::size_by_name(self.compactor.store.storage(), merged.name()).unwrap_or(0);
        let sum = |bytes: fn(&Candidate) -> u64| group.iter().map(bytes).sum::<u64>();
        let stats = &mut self.compactor.schedule.state.lock().stats;
        stats.rewritten += group.len() as u64;
        stats.merged += group.len() as u64 - 1;
        stats.freed_bytes += sum(Candidate::file_bytes).saturating_sub(new_bytes);
        stats.dead_bytes = stats.dead_bytes.saturating_sub(sum(Candidate::wasted_bytes));
    }
}

/// Returns how long a draining segment must stay unchanged before it is rewritten.
fn drain_timeout_micros(candidate: &Candidate) -> i64 {
    if candidate.live_bytes <= candidate.dead_bytes / CHEAP_COPY_RATIO {
        return 0;
    }
    let cost = candidate.live_bytes as f64 / candidate.dead_bytes.max(candidate.live_bytes) as f64;
    (DRAIN_TIMEOUT_MICROS as f64 * cost) as i64
}

/// Filters out draining segments, unless they have stalled.
///
/// Upcoming purges will free such segments entirely. Compacting them would write every record twice in a log
/// whose consumers purge as they go.
fn exclude_draining(
    candidates: &[Candidate],
    draining: &mut BTreeMap<u64, (u64, i64)>,
    clock: &dyn Storage,
) -> Vec<Candidate> {
    let now = clock.uptime_micros();
    let previous = std::mem::take(draining);
    let (mut eligible, deferred) =
        candidates.iter().copied().partition::<Vec<_>, _>(|candidate| !candidate.is_draining());
    for candidate in deferred {
        let unchanged =
            previous.get(&candidate.range.base).filter(|(live_bytes, _)| *live_bytes == candidate.live_bytes);
        let since = unchanged.map_or(now, |(_, since)| *since);
        draining.insert(candidate.range.base, (candidate.live_bytes, since));
        if unchanged.is_some() && now.saturating_sub(since) >= drain_timeout_micros(&candidate) {
            eligible.push(candidate);
        }
    }
    eligible.sort_unstable_by_key(|candidate| candidate.range.base);
    eligible
}

/// Decides when the next pass runs, and collects statistics.
#[derive(Debug)]
pub(crate) struct Schedule {
    /// Set when a stream is purged or a segment is sealed.
    requested: AtomicBool,
    /// Set if the request may concern a sealed segment.
    with_sealed: AtomicBool,
    task: Task,
    pause_ended: Condvar,
    state: OrderedMutex<ScheduleState>,
}

#[derive(Debug)]
struct ScheduleState {
    next_pass: Instant,
    /// The live size of each draining segment and the uptime when it last changed, keyed by base.
    draining: BTreeMap<u64, (u64, i64)>,
    /// Corrupt segments, keyed by base. Later passes do not read them again.
    corrupt: BTreeMap<u64, Error>,
    stats: CompactionStats,
    error: Option<Error>,
    /// Whether the current or next pause must end at once.
    woken: bool,
}

impl Schedule {
    /// Creates a schedule. If `requested` is set, the first pass runs without a further request.
    pub(crate) fn new(requested: bool) -> Self {
        let now = Instant::now();
        let state = ScheduleState {
            next_pass: now.checked_add(PASS_INTERVAL).unwrap_or(now),
            draining: BTreeMap::new(),
            corrupt: BTreeMap::new(),
            stats: CompactionStats::default(),
            error: None,
            woken: false,
        };
        Schedule {
            requested: AtomicBool::new(requested),
            with_sealed: AtomicBool::new(requested),
            task: Task::default(),
            pause_ended: Condvar::new(),
            state: OrderedMutex::new(lock_order::COMPACTION_SCHEDULE, state),
        }
    }

    /// Returns when the next pass is due, or `None` if none was requested.
    fn next_pass(&self) -> Option<Instant> {
        self.requested.load(Ordering::Relaxed).then(|| self.state.lock().next_pass)
    }

    fn notify_if_requested(&self) {
        if let Some(deadline) = self.next_pass() {
            self.task.notify_at(deadline);
        }
    }

    fn pause(&self, duration: Duration) {
        let mut state = self.state.lock();
        if !state.woken {
            state.wait_for(&self.pause_ended, duration);
        }
        state.woken = false;
    }

    /// Ends the current or next pause of a pass.
    pub(crate) fn wake(&self) {
        self.state.lock().woken = true;
        self.pause_ended.notify_one();
    }

    /// Stops the compaction task. The log must be closed, which makes the task abandon its pass.
    pub(crate) fn stop(&self) {
        self.wake();
        self.task.join();
    }

    /// Clears the pending request and returns whether there was one.
    fn take_request(&self) -> bool {
        self.requested.swap(false, Ordering::SeqCst)
    }

    /// Records the result of a pass and schedules the next one. Cancellation is not an error.
    fn finish_pass(&self, result: Result<()>, corrupt: BTreeMap<u64, Error>) -> Result<()> {
        self.with_sealed.fetch_or(result.is_err(), Ordering::SeqCst);
        self.requested.fetch_or(result.is_err(), Ordering::Relaxed);
        let (error, delay) = match &result {
            Ok(()) => (corrupt.values().next().cloned(), PASS_INTERVAL),
            Err(Error::Cancelled | Error::Closed) => (None, PASS_INTERVAL),
            Err(error) => (Some(error.clone()), ERROR_BACKOFF),
        };
        if let Some(error) = &error {
            report_error("compaction", error);
        }
        let (mut state, now) = (self.state.lock(), Instant::now());
        state.next_pass = now.checked_add(delay).unwrap_or(now);
        state.corrupt = corrupt;
        if result.is_ok() || error.is_some() {
            state.error = error;
        }
        if matches!(result, Err(Error::Cancelled)) { Ok(()) } else { result }
    }

    pub(crate) fn stats(&self) -> CompactionStats {
        self.state.lock().stats
    }

    /// Returns the error that is awaiting a retry, or the corruption that prevents a rewrite.
    pub(crate) fn error(&self) -> Option<Error> {
        self.state.lock().error.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::format::control::{Control, Point};
    use crate::log::Log;
    use crate::storage::{MemoryStorage, Storage};
    use crate::{Batch, Maintenance, Options, Reader, Record, StreamId, check};

    const KEPT: StreamId = StreamId::from_u128(1);
    const DELETED: StreamId = StreamId::from_u128(2);

    fn options() -> Options {
        Options::new()
            .segment_bytes(4 << 20)
            .maintenance(Maintenance::Caller)
            .compact_in_background(CompactOptions::new().min_garbage_ratio(0.3))
    }

    /// A pass on another thread, whose pauses last until it is woken.
    struct SleepingPass {
        log: Log,
        pauses: mpsc::Receiver<()>,
    }

    impl SleepingPass {
        fn start(log: &Log) -> SleepingPass {
            let (thread_log, (tx, pauses)) = (log.clone(), mpsc::channel());
            std::thread::spawn(move || {
                let _ = thread_log.engine.compactor.run_background_pass(&|_| {
                    tx.send(()).unwrap();
                    thread_log.engine.compactor.schedule.pause(Duration::from_secs(3600));
                });
            });
            pauses.recv().unwrap();
            SleepingPass { log: log.clone(), pauses }
        }

        /// Lets the pass run until its next pause. Returns `false` if it has ended instead.
        fn step(&self) -> bool {
            self.log.engine.compactor.schedule.wake();
            self.pauses.recv().is_ok()
        }

        fn finish(self) {
            while self.step() {}
            assert_eq!(self.log.stats().background_error, None);
        }
    }

    /// Returns a half-purged log whose compaction sleeps in the middle of a copy, along with its live
    /// records.
    fn start_compaction() -> (MemoryStorage, Log, SleepingPass, Vec<Record>) {
        let storage = MemoryStorage::new();
        let log = options().open_storage(Arc::new(storage.clone())).unwrap();
        for n in 0..900_u32 {
            let stream = if n % 2 == 0 { KEPT } else { DELETED };
            log.stream(stream).append(Batch::one(&n.to_le_bytes().repeat(2_000))).unwrap();
        }
        log.stream(DELETED).delete().unwrap();
        assert!(log.engine.store.segments().len() > 2);
        let pass = SleepingPass::start(&log);
        while log.stats().compaction.read_bytes == 0 {
            assert!(pass.step(), "compaction finished too early");
        }
        assert_eq!(temporary_file_count(&storage), 1);
        let expected = read_all(log.stream(KEPT).read(..).unwrap());
        assert_eq!(expected.len(), 450);
        (storage, log, pass, expected)
    }

    fn read_all(reader: Reader) -> Vec<Record> {
        reader.map(Result::unwrap).collect()
    }

    fn temporary_file_count(storage: &MemoryStorage) -> usize {
        storage.list().unwrap().iter().filter(|file| file.name.ends_with(".tmp")).count()
    }

    #[track_caller]
    fn assert_intact(storage: &MemoryStorage, log: &Log, expected: &[Record]) {
        assert_eq!(read_all(log.stream(KEPT).read(..).unwrap()), expected);
        assert_eq!(temporary_file_count(storage), 0);
        let report = check::verify(storage, &mut |_| {}).unwrap();
        assert!(report.is_clean(), "{:?}", report.findings);
    }

    #[test]
    fn readers_see_every_record_once_during_compaction() {
        let (storage, log, pass, expected) = start_compaction();
        let start = |count: usize| {
            let mut readers = [log.reader(..).unwrap(), log.stream(KEPT).read(..).unwrap()];
            let seen =
                readers.each_mut().map(|reader| reader.take(count).map(Result::unwrap).collect::<Vec<_>>());
            (readers, seen)
        };
        let mut active: Vec<_> = (0..450).step_by(23).map(start).collect();
        while pass.step() {
            // Advance every reader between chunks.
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
        let (storage, log, pass, expected) = start_compaction();
        log.close().unwrap();
        assert_eq!(temporary_file_count(&storage), 0);
        pass.finish();
        let log = options().open_storage(Arc::new(storage.clone())).unwrap();
        assert!(log.recovery().removed_files.is_empty());
        // Compaction resumes after reopening, without a new purge.
        log.run_maintenance().unwrap();
        assert!(log.stats().compaction.freed_bytes > 2 << 20, "{:?}", log.stats().compaction);
        assert_intact(&storage, &log, &expected);
    }

    #[test]
    fn foreground_compaction_cancels_sleeping_pass() {
        let manual = |log: &Log| log.compact(&CompactOptions::new()).map(drop);
        let low_space = |log: &Log| log.engine.compactor.reclaim_now();
        for compact in [manual, low_space] {
            let (storage, log, pass, expected) = start_compaction();
            compact(&log).unwrap();
            assert!(!pass.step());
            assert_intact(&storage, &log, &expected);
            // The pass is repeated, and finds nothing left to do.
            assert!(log.stats().compaction.dead_bytes > 2 << 20);
            log.run_maintenance().unwrap();
            let stats = log.stats();
            assert!(stats.compaction.dead_bytes < 1 << 20, "{stats:?}");
            assert_eq!((stats.compaction.rewritten, stats.background_error), (0, None));
        }
    }

    /// A freed segment stays in the segment list if, for example, its second `Freed` record is rejected.
    #[test]
    fn segment_freed_during_copy_is_not_merged() {
        let (storage, log, pass, expected) = start_compaction();
        let (inner, first) = (&log.engine, Arc::clone(&log.engine.store.segments()[0]));
        let (purged, remaining): (Vec<_>, Vec<_>) =
            expected.into_iter().partition(|record| record.seq_id.0 < first.end_seq());
        let last = purged.last().unwrap();
        let upto = Point { seq: last.seq_id.0, log_offset: last.log_offset.0 };
        let controls = [
            Control::Purge { stream: KEPT, upto },
            Control::Freed { first: first.base(), end: first.end_seq() },
        ];
        controls.into_iter().for_each(|control| assert!(inner.appender.commit_control(control).is_ok()));
        pass.finish();
        log.close().unwrap();
        let log = options().open_storage(Arc::new(storage.clone())).unwrap();
        assert_eq!(read_all(log.stream(KEPT).read_offsets(remaining[0].log_offset..).unwrap()), remaining);
    }

    #[test]
    fn purge_can_free_segment_being_copied() {
        let (storage, log, pass, _) = start_compaction();
        log.stream(DELETED).append(Batch::one(b"last")).unwrap();
        let before = log.engine.store.segments().len();
        log.stream(KEPT).delete().unwrap();
        assert!(log.engine.store.segments().len() < before);
        pass.finish();
        assert_intact(&storage, &log, &[]);
        assert_eq!(read_all(log.reader(..).unwrap()).len(), 1);
    }

    #[test]
    fn appends_checkpoints_and_snapshots_run_between_chunks() {
        let (storage, log, pass, mut expected) = start_compaction();
        let copy = MemoryStorage::new();
        log.snapshot_to(&copy).unwrap();
        let copy = options().open_storage(Arc::new(copy)).unwrap();
        assert_eq!(read_all(copy.stream(KEPT).read(..).unwrap()), expected);
        let mut has_work = true;
        while has_work {
            log.stream(KEPT).append(Batch::one(&[7; 300_000])).unwrap();
            log.checkpoint().unwrap();
            has_work = pass.step();
        }
        assert!(log.stats().compaction.rewritten > 1);
        let records = read_all(log.stream(KEPT).read(..).unwrap());
        assert!(records.len() > expected.len());
        expected.extend_from_slice(&records[expected.len()..]);
        assert_intact(&storage, &log, &expected);
    }

    #[test]
    fn draining_segment_is_compacted_only_after_timeout() {
        let storage = MemoryStorage::new();
        let log = options().open_storage(Arc::new(storage)).unwrap();
        for n in 0..900_u32 {
            log.stream(KEPT).append(Batch::one(&n.to_le_bytes().repeat(2_000))).unwrap();
        }
        log.stream(KEPT).purge(crate::SeqId(400)).unwrap(); // Purges half of a segment.
        log.run_maintenance().unwrap();
        assert_eq!(log.stats().compaction.rewritten, 0);
        let mut state = log.engine.compactor.schedule.state.lock();
        assert_eq!(state.draining.len(), 1);
        state.draining.values_mut().for_each(|(_, since)| *since -= DRAIN_TIMEOUT_MICROS);
        drop(state);
        log.run_maintenance().unwrap();
        assert!(log.stats().compaction.rewritten > 0);
        assert_eq!(read_all(log.stream(KEPT).read(..).unwrap()).len(), 500);
    }
}
