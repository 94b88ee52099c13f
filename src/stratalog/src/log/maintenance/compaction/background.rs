//! What the log compacts by itself, in short turns. Between them it holds no lock, and other maintenance goes on.
//!
//! | turn | what is done |
//! |---|---|
//! | a round begins | the purge points are noted, and segments in which nothing is left are freed |
//! | look | a few segments are examined. What was found of one counts until the next purge |
//! | choose | the round has looked at all: those that are worth it, with their small neighbours |
//! | copy | a piece of one of them, synced; after the last one the new segment gets its place |
//!
//! The pause after a turn is so many times its length: appends lose no more than that share.
//!
//! The thread of the log's own compaction. It exists while there is something to compact.
//!
//! The maintenance thread starts and ends it, and takes no turns: the next segment and the checkpoints would wait for them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::log::inner::LogInner;
use crate::log::lock_order;
use crate::log::maintenance::compaction::copy::{CopyJob, CopyProgress, RecordFilter};
use crate::log::maintenance::compaction::picker::{Candidate, pick_groups};
use crate::log::maintenance::compaction::{
    Compaction, CompactionStats, CompactorState, LiveRangesByStream, sources,
};
use crate::log::notify::MaintenanceSignal;
use crate::options::CompactOptions;
use crate::segment::Segment;
use crate::storage::Storage;
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::thread::{Builder, JoinHandle};
use crate::sync::{Instant, OrderedMutex};

/// Read in a turn. Appends feel the sync after it: fewer and larger ones cost them less in all.
const STEP_BYTES: u64 = 2 << 20;

/// For so long segments are examined in a turn.
const SCAN_TIME_BUDGET: Duration = Duration::from_millis(1);

/// After so long without a purge of it, a segment that purges were passing through is taken for one that stays.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The pause after a turn, by its length. Where nothing was appended since the last one, nobody waits for it.
const PAUSE_FACTOR: u32 = 32;
const IDLE_PAUSE_FACTOR: u32 = 1;

/// On a busy machine a turn is long because it waits, and not because others wait for it.
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// From the open to the first round, and between two: most short sessions have none.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// After an error. A full disk is not filled again at once.
const ERROR_BACKOFF: Duration = Duration::from_secs(60);
const THREAD_NAME: &str = "stratalog-compact";

/// Where the log's own compaction stands.
#[derive(Debug, Default)]
pub(crate) struct BackgroundState {
    /// What there was of purged streams when segments were examined.
    kept: Option<RecordFilter>,
    /// Sealed segments by their first SeqId.
    examined: BTreeMap<u64, Candidate>,
    /// Those that purges pass through, with the live bytes of each, and since when it has so many.
    passing: BTreeMap<u64, (u64, Instant)>,
    /// A round goes on with the segment that begins here, or after it.
    round: Option<u64>,
    groups: VecDeque<Vec<Candidate>>,
    copying: Option<ActiveCopy>,
    /// Left as they are, by their first SeqId.
    damaged: BTreeMap<u64, Error>,
}

#[derive(Debug)]
struct ActiveCopy {
    group: Vec<Candidate>,
    segments: Vec<Arc<Segment>>,
    copy: CopyJob,
}

impl BackgroundState {
    pub(crate) fn is_copying(&self) -> bool {
        self.copying.is_some()
    }

    /// Another compaction begins, or the log is closed: what was begun goes, and nothing that was examined counts.
    /// False if nothing was begun.
    pub(crate) fn abort(&mut self, storage: &dyn Storage) -> bool {
        let BackgroundState { round, groups, copying, damaged, .. } = std::mem::take(self);
        self.damaged = damaged;
        let is_begun = round.is_some() || !groups.is_empty() || copying.is_some();
        if let Some(copying) = copying {
            copying.copy.abort(storage);
        }
        is_begun
    }
}

/// Compacts what the options say; `time_sliced`: if a turn is due, and that one.
///
/// # Errors
/// Those of the system. What could not be done is tried again.
pub(crate) fn run(log: &LogInner, time_sliced: bool) -> Result<()> {
    if log.options.compaction.is_none()
        || (time_sliced && log.compactor.schedule.next_step_in(log) != Some(Duration::ZERO))
    {
        return Ok(());
    }
    let look = if time_sliced { SCAN_TIME_BUDGET } else { Duration::MAX };
    let mut may_begin = true;
    while run_step(log, may_begin, look)? && !time_sliced {
        may_begin = false;
    }
    Ok(())
}

/// One turn, in which segments are examined for so long. True if something is left to be done. `may_begin`: a round
/// may.
fn run_step(log: &LogInner, may_begin: bool, look: Duration) -> Result<bool> {
    log.appender.check_running()?;
    let begun = Instant::now();
    let outcome = match log.compactor.try_lock() {
        Some(mut work) => {
            let turn = Step {
                compaction: Compaction { log, check_cancelled: &|| Ok(()) },
                options: log.options.compaction.as_ref(),
                schedule: &log.compactor.schedule,
                deadline: begun.checked_add(look),
            };
            turn.run(&mut work, may_begin)
        }
        // Another one is under way, and does more.
        None => Ok(false),
    };
    log.compactor.schedule.record_step(begun, &outcome, log.watermarks.committed());
    outcome
}

/// Those that purges don't pass through. The next purges free the others whole: a log whose consumers purge what they
/// have taken would else write every record twice.
fn exclude_draining(examined: &[Candidate], passing: &mut BTreeMap<u64, (u64, Instant)>) -> Vec<Candidate> {
    let now = Instant::now();
    let known = std::mem::take(passing);
    let (mut chosen, passed) = examined.iter().copied().partition::<Vec<_>, _>(|one| !one.is_draining());
    for one in passed {
        let same = known.get(&one.range.base).filter(|(live_bytes, _)| *live_bytes == one.live_bytes);
        let since = same.map_or(now, |(_, since)| *since);
        passing.insert(one.range.base, (one.live_bytes, since));
        if now.saturating_duration_since(since) >= DRAIN_TIMEOUT {
            chosen.push(one);
        }
    }
    chosen.sort_unstable_by_key(|one| one.range.base);
    chosen
}

struct Step<'a> {
    compaction: Compaction<'a>,
    options: Option<&'a CompactOptions>,
    schedule: &'a Schedule,
    /// Examining segments ends then.
    deadline: Option<Instant>,
}

impl Step<'_> {
    fn run(&self, work: &mut CompactorState, may_begin: bool) -> Result<bool> {
        let background = &mut work.background;
        if let Some(copying) = background.copying.take() {
            self.go_on(copying, work)?;
        } else if let Some(group) = background.groups.pop_front() {
            background.copying = self.begin_copy(group)?;
        } else if let Some(from) = background.round.take() {
            background.round = self.examine(background, from)?;
            if background.round.is_none() {
                self.choose(background);
            }
        } else if may_begin && self.schedule.take_request() {
            self.begin_round(work)?;
        } else {
            self.schedule.set_corruption(background.damaged.values().next());
            return Ok(false);
        }
        Ok(true)
    }

    fn begin_round(&self, work: &mut CompactorState) -> Result<()> {
        let compaction = &self.compaction;
        compaction.remove_merged(&mut work.pending_removals)?;
        if !compaction.log.metadata.read().any_purged() {
            return Ok(());
        }
        compaction.free_dead_segments()?;
        let wanted: LiveRangesByStream = compaction.log.metadata.read().all_live_ranges().collect();
        let background = &mut work.background;
        if !matches!(&background.kept, Some(RecordFilter::Live(known)) if *known == wanted) {
            background.examined.clear();
            background.kept = Some(RecordFilter::Live(wanted));
        }
        background.round = Some(0);
        Ok(())
    }

    /// Examines segments from SeqId `from` on, until the time for it is over. Returns where to go on.
    fn examine(&self, background: &mut BackgroundState, from: u64) -> Result<Option<u64>> {
        let Some(RecordFilter::Live(wanted)) = &background.kept else { return Ok(None) };
        let log = self.compaction.log;
        let segments = log.segments();
        let Some((_, sealed)) = segments.split_last() else { return Ok(None) };
        let first = sealed.partition_point(|segment| segment.base() < from);
        for segment in sealed.iter().skip(first) {
            let base = segment.base();
            let is_known = |one: &Candidate| one.range.end == segment.end_seq();
            if background.damaged.contains_key(&base) || background.examined.get(&base).is_some_and(is_known)
            {
                continue;
            }
            if base > from && self.deadline.is_some_and(|until| Instant::now() >= until) {
                return Ok(Some(base));
            }
            match Candidate::analyze(log.storage(), segment, wanted) {
                Ok(found) => drop(background.examined.insert(base, found)),
                Err(error) if error.is_corruption() => drop(background.damaged.insert(base, error)),
                // Freed meanwhile.
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    fn choose(&self, background: &mut BackgroundState) {
        let (log, Some(options)) = (self.compaction.log, self.options) else { return };
        background.examined.retain(|_, one| self.compaction.resolve_segments(&[*one]).is_some());
        let examined: Vec<Candidate> = background.examined.values().copied().collect();
        let chosen = exclude_draining(&examined, &mut background.passing);
        background.groups = pick_groups(&chosen, options, log.options.segment_bytes).into();
        self.schedule
            .update_stats(|stats| stats.dead_bytes = examined.iter().map(Candidate::wasted_bytes).sum());
    }

    /// `None` if it is not worth the checkpoints that it needs, or not there any more.
    fn begin_copy(&self, group: Vec<Candidate>) -> Result<Option<ActiveCopy>> {
        let log = self.compaction.log;
        let checkpointer = &log.checkpointer;
        if log.reserve.is_low() {
            // A slow copy would tie up the headroom. `Compactor::reclaim_now` does the work instead.
            return Ok(None);
        }
        let Some(segments) = self.compaction.resolve_segments(&group) else { return Ok(None) };
        let Some(last) = segments.last().map(|last| last.base()) else { return Ok(None) };
        let wasted = group.iter().map(Candidate::wasted_bytes).sum();
        if checkpointer.min_scan_base() <= last && log.checkpoint_trigger.is_worthwhile(wasted) {
            self.compaction.checkpoint_past(last)?;
        }
        if checkpointer.min_scan_base() <= last {
            return Ok(None);
        }
        self.compaction.publish_purges()?;
        match CopyJob::begin(log.context.files(), &sources(&segments)) {
            Ok(copy) => Ok(Some(ActiveCopy { group, segments, copy })),
            // Freed meanwhile.
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn go_on(&self, copying: ActiveCopy, work: &mut CompactorState) -> Result<()> {
        let ActiveCopy { group, segments, copy } = copying;
        let CompactorState { pending_removals: unremoved, background } = work;
        let Some(kept) = &background.kept else { return Ok(()) };
        let (files, mut read) = (self.compaction.log.context.files(), 0);
        let copied = copy.copy_chunk(files, kept, STEP_BYTES, &mut read);
        self.schedule.update_stats(|stats| stats.read_bytes += read);
        let file = match copied {
            Ok(CopyProgress::Complete(file)) => file,
            Ok(CopyProgress::Partial(copy)) => {
                background.copying = Some(ActiveCopy { group, segments, copy });
                return Ok(());
            }
            // Freed meanwhile.
            Err(error) if error.is_not_found() => return Ok(()),
            Err(error) if error.is_corruption() => {
                match &group[..] {
                    [one] => drop(background.damaged.insert(one.range.base, error)),
                    // Damage to one does not keep the others as they are.
                    _ => group.iter().rev().for_each(|one| background.groups.push_front(vec![*one])),
                }
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        background.examined.retain(|base, _| group.iter().all(|one| one.range.base != *base));
        if self.compaction.install(&segments, file, unremoved)? {
            let left = segments.first().map_or(Ok(0), |first| self.compaction.file_bytes(first))?;
            self.schedule.update_stats(|stats| {
                let sum = |bytes: fn(&Candidate) -> u64| group.iter().map(bytes).sum::<u64>();
                stats.rewritten += group.len() as u64;
                stats.merged += group.len() as u64 - 1;
                stats.freed_bytes += sum(Candidate::file_bytes).saturating_sub(left);
                stats.dead_bytes = stats.dead_bytes.saturating_sub(sum(Candidate::wasted_bytes));
            });
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) struct Schedule {
    /// Something was purged, or a segment sealed.
    requested: AtomicBool,
    /// The thread that takes turns is there.
    running: AtomicBool,
    /// Its end.
    pub(crate) signal: MaintenanceSignal,
    state: OrderedMutex<ScheduleState>,
}

#[derive(Debug)]
struct ScheduleState {
    next: Instant,
    /// A turn left something to be done.
    unfinished: bool,
    /// Up to here was committed at the last turn.
    committed: u64,
    stats: CompactionStats,
    error: Option<Error>,
}

impl Schedule {
    /// `asked`: what earlier sessions purged may be worth a look.
    pub(crate) fn new(asked: bool) -> Self {
        let now = Instant::now();
        let state = ScheduleState {
            next: now.checked_add(ROUND_INTERVAL).unwrap_or(now),
            unfinished: false,
            committed: 0,
            stats: CompactionStats::default(),
            error: None,
        };
        Schedule {
            requested: AtomicBool::new(asked),
            running: AtomicBool::new(false),
            signal: MaintenanceSignal::default(),
            state: OrderedMutex::new(lock_order::COMPACTION_SCHEDULE, state),
        }
    }

    /// Something may be worth a look by now.
    pub(crate) fn request(&self, log: &LogInner) {
        let wakes = log.options.compaction.is_some() && log.has_threads();
        if !self.requested.swap(true, Ordering::Relaxed) && wakes {
            log.maintenance.notify();
        }
    }

    /// As [`request`](Self::request), by a thread beside one that takes turns.
    pub(crate) fn request_without_wakeup(&self) {
        self.requested.store(true, Ordering::Relaxed);
    }

    /// Whether a round is due; it is no more then.
    fn take_request(&self) -> bool {
        self.requested.swap(false, Ordering::Relaxed)
    }

    /// How long until a thread is needed that takes turns; `None` if it is there, or there is nothing to do.
    pub(crate) fn thread_start_in(&self, log: &LogInner) -> Option<Duration> {
        if self.running.load(Ordering::SeqCst) { None } else { self.next_step_in(log) }
    }

    /// Whether a thread has to be started now; it counts as running then.
    fn try_start(&self, log: &LogInner) -> bool {
        let begins = self.thread_start_in(log) == Some(Duration::ZERO);
        self.running.fetch_or(begins, Ordering::SeqCst);
        begins
    }

    /// The thread that takes turns ends.
    fn mark_stopped(&self) {
        self.running.store(false, Ordering::SeqCst);
    }

    /// How long until the next turn; `None` if there is nothing to do.
    fn next_step_in(&self, log: &LogInner) -> Option<Duration> {
        log.options.compaction?;
        let state = self.state.lock();
        let is_due = state.unfinished || self.requested.load(Ordering::Relaxed);
        is_due.then(|| state.next.saturating_duration_since(Instant::now()))
    }

    /// A turn is over that left something to be done, or not.
    fn record_step(&self, begun: Instant, outcome: &Result<bool>, committed: u64) {
        let mut state = self.state.lock();
        let is_alone = std::mem::replace(&mut state.committed, committed) == committed;
        let pause = begun.elapsed() * if is_alone { IDLE_PAUSE_FACTOR } else { PAUSE_FACTOR };
        let pause = match outcome {
            Ok(true) => pause.min(MAX_PAUSE),
            Ok(false) => pause.max(ROUND_INTERVAL),
            Err(error) => {
                state.error = Some(error.clone());
                self.request_without_wakeup();
                ERROR_BACKOFF
            }
        };
        state.unfinished = !matches!(outcome, Ok(false));
        let now = Instant::now();
        state.next = now.checked_add(pause).unwrap_or(now);
    }

    fn update_stats(&self, add: impl FnOnce(&mut CompactionStats)) {
        add(&mut self.state.lock().stats);
    }

    /// All is done but for damaged segments.
    fn set_corruption(&self, damage: Option<&Error>) {
        self.state.lock().error = damage.cloned();
    }

    pub(crate) fn stats(&self) -> CompactionStats {
        self.state.lock().stats
    }

    /// What went wrong and will be tried again, or damage that keeps a segment as it is.
    pub(crate) fn error(&self) -> Option<Error> {
        self.state.lock().error.clone()
    }
}

#[derive(Debug, Default)]
pub(crate) struct CompactionThread(Option<JoinHandle<()>>);

impl CompactionThread {
    /// Starts it, if a turn is due and it does not run.
    pub(crate) fn start_if_due(&mut self, log: &Arc<LogInner>) -> Result<()> {
        if !log.compactor.schedule.try_start(log) {
            return Ok(());
        }
        self.join();
        let own = Arc::clone(log);
        let started = Builder::new().name(THREAD_NAME.to_owned()).spawn(move || run_thread(&own));
        if started.is_err() {
            log.compactor.schedule.mark_stopped();
        }
        self.0 = Some(started.map_err(|e| Error::io("start thread", THREAD_NAME, e))?);
        Ok(())
    }

    /// The log is closed.
    pub(crate) fn stop(mut self, log: &LogInner) {
        log.compactor.schedule.signal.stop();
        // It may have called the waker that closes the log, and wait for this thread.
        let closes =
            |thread: &JoinHandle<()>| log.compactor.closing_thread.get() == Some(&thread.thread().id());
        match self.0.take_if(|thread| closes(thread)) {
            Some(thread) => drop(thread),
            None => self.join(),
        }
        log.compactor.abort_background(log.storage());
    }

    fn join(&mut self) {
        // What a panic left is given up.
        let _ = self.0.take().map(JoinHandle::join);
    }
}

/// Takes turns until there is nothing to do for longer than a pause.
fn run_thread(log: &LogInner) {
    let schedule = &log.compactor.schedule;
    while let Some(pause) = schedule.next_step_in(log).filter(|pause| *pause <= MAX_PAUSE) {
        if !pause.is_zero() {
            schedule.signal.wait(Some(pause));
        }
        // An error is kept, and a long pause follows.
        if schedule.signal.is_stopped() || run(log, true).is_err() {
            break;
        }
    }
    schedule.mark_stopped();
    // What it was asked for since the last look, the maintenance thread sees.
    log.maintenance.notify();
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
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

    /// A log of which the half is dead, in the middle of its own compaction.
    fn copying() -> (MemoryStorage, Log, Vec<Record>) {
        let storage = MemoryStorage::new();
        let log = options().open_storage(Arc::new(storage.clone())).unwrap();
        for n in 0..900_u32 {
            let stream = if n % 2 == 0 { KEPT } else { DELETED };
            log.append(stream, &Batch::one(&n.to_le_bytes().repeat(2_000))).unwrap();
        }
        log.delete_stream(DELETED).unwrap();
        assert!(log.inner().segments().len() > 2);
        for _ in 0..20 {
            assert!(turn(&log), "expected a copy of more than a piece");
            if is_copying(&log) && storage.list().unwrap().iter().any(|file| file.name.ends_with(".tmp")) {
                turn(&log);
                if is_copying(&log) {
                    let kept = all(log.stream_reader(KEPT, ..).unwrap());
                    assert_eq!(kept.len(), 450);
                    return (storage, log, kept);
                }
            }
        }
        panic!("expected a copy of more than two pieces");
    }

    fn turn(log: &Log) -> bool {
        run_step(log.inner(), true, Duration::MAX).unwrap()
    }

    fn is_copying(log: &Log) -> bool {
        log.inner().compactor.try_lock().unwrap().background.is_copying()
    }

    fn all(reader: Reader) -> Vec<Record> {
        reader.map(Result::unwrap).collect()
    }

    fn temporary(storage: &MemoryStorage) -> usize {
        storage.list().unwrap().iter().filter(|file| file.name.ends_with(".tmp")).count()
    }

    #[track_caller]
    fn assert_whole(storage: &MemoryStorage, log: &Log, kept: &[Record]) {
        assert_eq!(all(log.stream_reader(KEPT, ..).unwrap()), kept);
        assert_eq!(temporary(storage), 0);
        let report = check::verify(storage, &mut |_| {}).unwrap();
        assert!(report.is_clean(), "{:?}", report.findings);
    }

    #[test]
    fn a_reader_in_the_middle_of_a_rewritten_segment_sees_every_record_once() {
        let (storage, log, kept) = copying();
        let start = |at: usize| {
            let mut readers = [log.reader(..).unwrap(), log.stream_reader(KEPT, ..).unwrap()];
            let seen =
                readers.each_mut().map(|reader| reader.take(at).map(Result::unwrap).collect::<Vec<_>>());
            (readers, seen)
        };
        let mut begun: Vec<_> = (0..450).step_by(23).map(start).collect();
        while turn(&log) {
            // Between any two pieces.
            for (readers, seen) in &mut begun {
                for (reader, seen) in readers.iter_mut().zip(seen) {
                    seen.extend(reader.next().map(Result::unwrap));
                }
            }
        }
        assert!(log.stats().compaction.rewritten > 1, "{:?}", log.stats().compaction);
        for (readers, seen) in begun {
            for (reader, mut seen) in readers.into_iter().zip(seen) {
                seen.extend(reader.map(Result::unwrap));
                assert_eq!(seen, kept);
            }
        }
        assert_whole(&storage, &log, &kept);
    }

    #[test]
    fn a_close_ends_it_at_once_and_leaves_nothing_of_it() {
        let (storage, log, kept) = copying();
        assert_eq!(temporary(&storage), 1);
        log.close().unwrap();
        assert_eq!(temporary(&storage), 0);
        let log = options().open_storage(Arc::new(storage.clone())).unwrap();
        assert!(log.recovery().removed_files.is_empty());
        // The next session goes on with what earlier ones purged.
        log.run_maintenance().unwrap();
        assert!(log.stats().compaction.freed_bytes > 2 << 20, "{:?}", log.stats().compaction);
        assert_whole(&storage, &log, &kept);
    }

    /// What was begun by an earlier state of the purges would keep records that the caller wants gone.
    #[test]
    fn a_compaction_that_is_asked_for_does_not_wait_for_it_and_leaves_nothing_of_it() {
        let (storage, log, kept) = copying();
        let report = log.compact(&CompactOptions::new()).unwrap();
        assert!(report.rewritten > 1 && !is_copying(&log), "{report:?}");
        assert_whole(&storage, &log, &kept);
        while turn(&log) {}
        assert_eq!(log.stats().compaction.rewritten, 0);
        assert_whole(&storage, &log, &kept);
    }

    /// The second record that says so was refused, say, so the segment is on the list still.
    #[test]
    fn a_segment_that_was_called_freed_meanwhile_is_joined_with_no_other() {
        let (storage, log, kept) = copying();
        let (state, first) = (log.inner(), Arc::clone(&log.inner().segments()[0]));
        let (gone, left): (Vec<_>, Vec<_>) =
            kept.into_iter().partition(|record| record.seq_id.0 < first.end_seq());
        let last = gone.last().unwrap();
        let upto = Point { seq: last.seq_id.0, log_offset: last.log_offset.0 };
        let controls = [
            Control::Purge { stream: KEPT, upto },
            Control::Freed { first: first.base(), end: first.end_seq() },
        ];
        controls
            .into_iter()
            .for_each(|control| assert!(state.appender.commit_control(state, control).is_ok()));
        while is_copying(&log) {
            turn(&log);
        }
        log.close().unwrap();
        let log = options().open_storage(Arc::new(storage.clone())).unwrap();
        assert_eq!(all(log.stream_reader(KEPT, left[0].log_offset..).unwrap()), left);
    }

    #[test]
    fn a_purge_may_free_the_segment_that_is_being_copied() {
        let (storage, log, _) = copying();
        log.append(DELETED, &Batch::one(b"last")).unwrap();
        let before = log.inner().segments().len();
        log.delete_stream(KEPT).unwrap();
        assert!(log.inner().segments().len() < before);
        while turn(&log) {}
        assert_whole(&storage, &log, &[]);
        assert_eq!(all(log.reader(..).unwrap()).len(), 1);
    }

    #[test]
    fn appends_checkpoints_and_snapshots_go_on_between_its_pieces() {
        let (storage, log, mut kept) = copying();
        let copy = MemoryStorage::new();
        log.snapshot_to(&copy).unwrap();
        let copy = options().open_storage(Arc::new(copy)).unwrap();
        assert_eq!(all(copy.stream_reader(KEPT, ..).unwrap()), kept);
        let mut is_left = true;
        while is_left {
            log.append(KEPT, &Batch::one(&[7; 300_000])).unwrap();
            log.checkpoint().unwrap();
            is_left = turn(&log);
        }
        assert!(log.stats().compaction.rewritten > 1);
        let now = all(log.stream_reader(KEPT, ..).unwrap());
        assert!(now.len() > kept.len());
        kept.extend_from_slice(&now[kept.len()..]);
        assert_whole(&storage, &log, &kept);
    }

    #[test]
    fn what_purges_pass_through_is_left_until_they_stand_still() {
        let storage = MemoryStorage::new();
        let log = options().open_storage(Arc::new(storage)).unwrap();
        for n in 0..900_u32 {
            log.append(KEPT, &Batch::one(&n.to_le_bytes().repeat(2_000))).unwrap();
        }
        log.purge(KEPT, crate::SeqId(400)).unwrap(); // the half of a segment
        log.run_maintenance().unwrap();
        assert_eq!(log.stats().compaction.rewritten, 0);
        let long_ago = Instant::now().checked_sub(DRAIN_TIMEOUT).unwrap();
        let mut work = log.inner().compactor.try_lock().unwrap();
        assert_eq!(work.background.passing.len(), 1);
        work.background.passing.values_mut().for_each(|(_, since)| *since = long_ago);
        drop(work);
        // Another stream's purge has the log look again.
        log.append(DELETED, &Batch::one(b"a")).unwrap();
        log.delete_stream(DELETED).unwrap();
        log.run_maintenance().unwrap();
        assert!(log.stats().compaction.rewritten > 0);
        assert_eq!(all(log.stream_reader(KEPT, ..).unwrap()).len(), 500);
    }
}
