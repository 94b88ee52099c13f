//! Cuts the power at each storage call of a short program and enumerates the subsets of unsynced sectors,
//! file lengths and names that could survive. Acknowledged steps must be durable and all steps must be
//! atomic, even if recovery is interrupted too.
//!
//! All subsets of up to 5 unsynced changes are tried, and a fixed sample of larger sets. Recovery is
//! interrupted at every eleventh call. `EVERY=1` raises the limit to 12 and interrupts every call.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fastrand::Rng;
use stratalog::ingest::IngestOptions;
use stratalog::internal::CollectionStart;
use stratalog::storage::{SimulatedStorage, Storage, Survives};
use stratalog::{Appended, Batch, CompactOptions, Log, LogOffset, SeqId, check};
use testkit::{manual_options, payload, read_files, sampled_tests, stream};

#[derive(Debug, Clone, Copy)]
enum Step {
    /// Appends a batch: stream, record count, record size.
    Append(u64, u64, usize),
    /// Advances a cursor: stream, log offset.
    Advance(u64, u64),
    Purge(u64, u64),
    Delete(u64),
    RemoveCursor(u64),
    Checkpoint,
    Compact,
    /// Appends one record of the given size to each stream, in a single group commit.
    AppendPair(usize, usize),
    /// Runs the background tasks, including the idle witness.
    Maintain,
    /// Closes and reopens the log.
    Close,
    /// Kills the process and reopens the log with the page cache intact.
    Kill,
    /// Skips this many SeqIds.
    ContinueAt(u64),
    /// Makes an empty stream skip ahead: stream, log offset.
    ContinueStream(u64, u64),
    /// Makes both streams skip ahead to these log offsets at once, and creates their cursors.
    ContinueBoth([u64; 2]),
    /// Forks a stream: source, target, first log offset.
    Fork(u64, u64, u64),
}

/// The main program. Each session starts a segment, so it spans several segments with little data.
const PROGRAM: &[Step] = &[
    Step::Append(0, 2, 60),
    Step::Append(1, 1, 700),
    Step::Advance(0, 1),
    Step::Kill,
    Step::Append(0, 3, 500),
    Step::Checkpoint,
    Step::Append(1, 1, 30),
    Step::Maintain,
    Step::Close,
    Step::Append(0, 1, 40),
    Step::Advance(1, 2),
    Step::Advance(0, 5),
    Step::Purge(1, 2),
    // This purge frees the first two segments.
    Step::Purge(0, 5),
    Step::AppendPair(700, 300),
    Step::Checkpoint,
    Step::AppendPair(20, 1_100),
    Step::Kill,
    Step::Append(0, 1, 20),
    Step::Maintain,
    Step::Kill,
    Step::Append(1, 2, 900),
    Step::Checkpoint,
    Step::Delete(1),
    Step::Append(1, 1, 10),
];

/// Skips ahead in a new log, after a kill, after a clean close, and in an empty segment.
const GAPS: &[Step] = &[
    Step::ContinueAt(20),
    Step::ContinueAt(2),
    Step::Append(0, 2, 60),
    Step::ContinueStream(1, 90),
    Step::Kill,
    Step::Append(1, 1, 700),
    Step::ContinueAt(300),
    Step::ContinueAt(500),
    Step::Close,
    Step::ContinueAt(700),
    Step::AppendPair(30, 600),
    Step::Delete(1),
    Step::ContinueStream(1, 100),
    Step::Append(0, 1, 10),
];

/// Skips ahead in two streams at once, first in a new log and then with and without an existing cursor.
const SHARED_GAPS: &[Step] = &[
    Step::ContinueBoth([30, 2]),
    Step::ContinueBoth([40, 7]),
    Step::Append(0, 2, 600),
    Step::Kill,
    Step::Delete(0),
    Step::RemoveCursor(0),
    Step::ContinueBoth([50, 900]),
    Step::AppendPair(30, 600),
];

/// Forks a stream, purges both sides, and compacts.
const FORKS: &[Step] = &[
    Step::Append(0, 3, 400),
    Step::Advance(0, 1),
    Step::Kill,
    Step::Fork(0, 1, 2),
    Step::Append(1, 1, 60),
    Step::Append(0, 1, 700),
    Step::Maintain,
    Step::Close,
    Step::Advance(0, 4),
    Step::Purge(0, 4),
    Step::Checkpoint,
    Step::Compact,
    Step::Append(0, 1, 10),
    Step::Kill,
    // This deletion frees the first segments.
    Step::Delete(1),
    Step::Append(1, 1, 10),
];

/// Merges three segments across two freed ranges, and then frees the result.
const MERGES: &[Step] = &[
    Step::Append(0, 1, 60),
    Step::Append(1, 1, 60),
    Step::Close,
    Step::Append(1, 1, 700),
    Step::Close,
    Step::Append(0, 1, 40),
    Step::Kill,
    Step::Append(1, 2, 30),
    Step::Close,
    Step::Append(0, 1, 600),
    Step::Purge(1, 4),
    Step::Compact,
    Step::Append(0, 1, 10),
    Step::Kill,
    Step::Checkpoint,
    Step::Purge(0, 3),
];

const FIRST_SEGMENT: &str = "00000000000000000001.segment";

/// The observable state of a log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct State {
    /// The SeqId and payload of each live record, by stream and log offset.
    records: BTreeMap<(u64, u64), (u64, Vec<u8>)>,
    /// The last log offset of each stream.
    last_offset: BTreeMap<u64, u64>,
    cursors: BTreeMap<u64, u64>,
    purged: BTreeMap<u64, u64>,
}

impl State {
    fn purge(&mut self, id: u64, up_to: u64) {
        let point = self.purged.entry(id).or_default();
        *point = up_to.max(*point);
        self.records.retain(|(n, offset), _| *n != id || *offset > up_to);
    }

    fn append(&mut self, n: u64, appended: &Appended, number: u64, len: usize) {
        let last_offset = self.last_offset.entry(n).or_default();
        assert_eq!(appended.first_log_offset.0, *last_offset + 1);
        for k in 0..u64::from(appended.count) {
            *last_offset += 1;
            self.records.insert((n, *last_offset), (appended.first_seq_id.0 + k, payload(number + k, len)));
        }
    }

    fn from_log(log: &Log) -> State {
        let mut state = State::default();
        for n in 0..2u64 {
            let Some(last_offset) = testkit::last_offset(log, stream(n.into())) else { continue };
            state.last_offset.insert(n, last_offset);
            if let Some(point) = log.stream(stream(n.into())).purge_point() {
                state.purged.insert(n, point.log_offset.0);
            }
            for record in log.stream(stream(n.into())).read(..).unwrap() {
                let record = record.unwrap();
                state.records.insert((n, record.log_offset.0), (record.seq_id.0, record.payload.to_vec()));
            }
        }
        for cursor in log.cursors() {
            let n = (0..2u64).find(|n| stream((*n).into()) == cursor.stream).unwrap();
            state.cursors.insert(n, cursor.log_offset.0);
        }
        let log_seq_ids: Vec<u64> = log.read(..).unwrap().map(|record| record.unwrap().seq_id.0).collect();
        let stream_seq_ids: BTreeSet<u64> = state.records.values().map(|(seq, _)| *seq).collect();
        // Stream 1 is the fork. A log reader returns its inherited records only until the source is purged.
        let is_in_log = |seq: &u64| log_seq_ids.binary_search(seq).is_ok();
        let inherited =
            state.records.range((1, 0)..).map(|(_, (seq, _))| *seq).take_while(|seq| !is_in_log(seq));
        let expected = &stream_seq_ids - &inherited.collect();
        assert!(log_seq_ids.iter().eq(&expected), "{log_seq_ids:?}, {expected:?}");
        state
    }
}

fn try_open(storage: &SimulatedStorage) -> stratalog::Result<Log> {
    // Without background threads, every run makes the same storage calls.
    manual_options().open_storage(Arc::new(storage.clone()))
}

/// The result of running a program.
struct Run {
    /// The initial state and the state after each step.
    states: Vec<State>,
    /// The disk and the number of acknowledged steps at the time of the power cut.
    cut: Option<(SimulatedStorage, u64)>,
}

/// Runs `program` and captures the disk just before storage call number `call`.
fn run(program: &[Step], call: u64) -> Run {
    let mut storage = SimulatedStorage::new(7);
    let acknowledged = Arc::new(AtomicU64::new(0));
    storage.capture_at_call(call, Arc::clone(&acknowledged));
    let mut log = try_open(&storage).unwrap();
    let mut states = vec![State::default()];
    let mut calls_before = 0;
    let mut number = 0;
    for step in program.iter().copied() {
        let mut state = states.last().unwrap().clone();
        match step {
            Step::Append(n, count, len) => {
                let mut batch = Batch::new();
                (number..number + count).for_each(|k| batch.push(payload(k, len)));
                let appended = log.stream(stream(n.into())).append(&batch).unwrap();
                state.append(n, &appended, number, len);
                number += count;
            }
            Step::AppendPair(first, second) => {
                let submit = |n: u64, len| {
                    log.stream(stream(n.into())).submit(Batch::one(payload(number + n, len))).unwrap()
                };
                let pending = [submit(0, first), submit(1, second)];
                state.append(0, &pending[0].tentative().unwrap(), number, first);
                states.push(state.clone());
                state.append(1, &pending[1].tentative().unwrap(), number + 1, second);
                number += 2;
                pending.into_iter().for_each(|pending| assert!(pending.wait().is_ok()));
            }
            Step::Maintain => log.run_maintenance().unwrap(),
            Step::Advance(n, offset) => {
                log.stream(stream(n.into())).cursor("reader").advance(seq_id_at(&state, n, offset)).unwrap();
                state.cursors.insert(n, offset);
            }
            Step::Purge(n, offset) => {
                let seq = match state.records.get(&(n, offset)) {
                    Some((seq, _)) => SeqId(*seq),
                    None => log.stream(stream(n.into())).purge_point().unwrap().seq_id,
                };
                log.stream(stream(n.into())).purge(seq).unwrap();
                state.purge(n, offset);
            }
            Step::Delete(n) => {
                log.stream(stream(n.into())).delete().unwrap();
                let last_offset = state.last_offset.get(&n).copied().unwrap();
                state.purge(n, last_offset);
                state.cursors.entry(n).and_modify(|offset| *offset = 0);
            }
            Step::RemoveCursor(n) => {
                log.stream(stream(n.into())).cursor("reader").remove().unwrap();
                state.cursors.remove(&n);
            }
            Step::Checkpoint => log.checkpoint().unwrap(),
            Step::Compact => drop(log.compact(&CompactOptions::new()).unwrap()),
            Step::Fork(from, to, first) => {
                log.stream(stream(from.into())).fork(stream(to.into()), LogOffset(first)).unwrap();
                let last_offset = state.last_offset.get(&from).copied();
                let cursor = state.cursors.get(&from).copied();
                let shared = state.records.iter().filter(|((n, _), _)| *n == from);
                let shared: Vec<_> =
                    shared.map(|((_, offset), record)| ((to, *offset), record.clone())).collect();
                state.records.extend(shared);
                state.last_offset.extend(last_offset.map(|last_offset| (to, last_offset)));
                state.cursors.extend(cursor.map(|offset| (to, offset.max(first - 1))));
                state.purge(to, first - 1);
            }
            Step::ContinueAt(gap) => log.admin().continue_at(SeqId(log.committed().0 + gap)).unwrap(),
            Step::ContinueStream(n, offset) => {
                log.stream(stream(n.into())).continue_at(LogOffset(offset)).unwrap();
                state.last_offset.insert(n, offset - 1);
                state.purge(n, offset - 1);
            }
            Step::ContinueBoth(offsets) => {
                let mut starts = BTreeMap::new();
                for (n, offset) in (0u64..).zip(offsets) {
                    let cursor = Some("reader".to_owned());
                    starts.insert(stream(n.into()), CollectionStart { next: LogOffset(offset), cursor });
                    state.last_offset.insert(n, offset - 1);
                    state.cursors.insert(n, offset - 1);
                    state.purge(n, offset - 1);
                }
                assert_eq!(
                    IngestOptions::new().wrap(log.clone()).unwrap().admin().continue_logs(starts).unwrap(),
                    []
                );
            }
            Step::Close => {
                log.close().unwrap();
                log = try_open(&storage).unwrap();
            }
            Step::Kill => {
                if let Some(cut) = storage.take_capture() {
                    return Run { states, cut: Some(cut) };
                }
                calls_before += storage.calls();
                // Switch to a copy, so that dropping the old handle has no effect on the disk.
                storage = storage.after_kill();
                storage.capture_at_call(call - calls_before, Arc::clone(&acknowledged));
                log = try_open(&storage).unwrap();
            }
        }
        states.push(state);
        acknowledged.store(states.len() as u64 - 1, Ordering::SeqCst);
    }
    let first = storage.list().unwrap().into_iter().any(|entry| entry.name == FIRST_SEGMENT);
    assert!(!first, "the first segment still exists");
    log.close().unwrap();
    Run { states, cut: storage.take_capture() }
}

fn seq_id_at(state: &State, n: u64, offset: u64) -> SeqId {
    SeqId(state.records.get(&(n, offset)).unwrap().0)
}

/// Returns the states that recovery may produce. The interrupted step may have taken effect, and a group
/// commit may have kept only the first of its two appends.
fn allowed_states(states: &[State], acknowledged: u64) -> &[State] {
    &states[acknowledged as usize..(acknowledged as usize + 3).min(states.len())]
}

/// Checks that recovery produces an allowed state and reuses no SeqId or log offset.
fn check_recovery(disk: &SimulatedStorage, states: &[State], acknowledged: u64, context: &str) {
    let log = try_open(disk).unwrap_or_else(|error| panic!("{context}: {error}"));
    let actual = State::from_log(&log);
    let is_allowed = allowed_states(states, acknowledged).contains(&actual);
    assert!(
        is_allowed,
        "{context}: {acknowledged} steps of {} acknowledged, found {actual:#?}",
        states.len() - 1
    );
    let max_seq_id = states.iter().take(acknowledged as usize + 1).flat_map(|state| state.records.values());
    let max_seq_id = max_seq_id.map(|(seq, _)| *seq).max().unwrap_or(0).max(log.committed().0);
    for n in 0..2u64 {
        let expected = actual.last_offset.get(&n).copied().unwrap_or(0) + 1;
        let appended = log.stream(stream(n.into())).append(["after"]).unwrap();
        assert!(
            appended.first_seq_id.0 > max_seq_id,
            "{context}: {appended:?}, {max_seq_id} was already assigned"
        );
        assert_eq!(appended.first_log_offset, LogOffset(expected), "{context}");
    }
    // The recovered and the new records must be durable without a clean close.
    check_second_power_cut(disk, states, acknowledged, context);
}

fn check_second_power_cut(disk: &SimulatedStorage, states: &[State], acknowledged: u64, context: &str) {
    let image = disk.after_power_cut(Survives::Nothing, 0);
    let report = check::verify_storage(&image, &mut |_| ()).unwrap();
    assert!(report.is_clean(), "{context}: {report:#?}");
    let log = try_open(&image).unwrap_or_else(|error| panic!("{context}, second power cut: {error}"));
    for n in 0..2u64 {
        let last = log.stream(stream(n.into())).stats().unwrap().last_log_offset.0;
        let record = log.stream(stream(n.into())).record(LogOffset(last)).unwrap().unwrap();
        assert_eq!(record.payload, &b"after"[..], "{context}, second power cut");
    }
    let mut actual = State::from_log(&log);
    for n in 0..2u64 {
        let last = actual.last_offset.remove(&n).unwrap();
        actual.records.remove(&(n, last));
        if last > 1 {
            actual.last_offset.insert(n, last - 1);
        }
    }
    let is_allowed = allowed_states(states, acknowledged).contains(&actual);
    assert!(is_allowed, "{context}, second power cut: {acknowledged} steps acknowledged, found {actual:#?}");
    log.close().unwrap();
    let report = check::verify_storage(&image, &mut |_| ()).unwrap();
    assert!(report.is_clean(), "{context}, closed: {report:#?}");
}

/// Returns subsets of `0..items` as masks, and whether the list is complete. Samples above `bound` items.
fn subsets(items: usize, bound: usize) -> (Vec<Vec<bool>>, bool) {
    if items <= bound {
        let subset = |mask: u64| (0..items).map(|k| mask >> k & 1 == 1).collect();
        return ((0..1u64 << items).map(subset).collect(), true);
    }
    let mut subsets = BTreeSet::new();
    for k in 0..=items {
        subsets.insert((0..items).map(|n| n < k).collect::<Vec<_>>());
        subsets.insert((0..items).map(|n| n >= k).collect());
        subsets.insert((0..items).map(|n| n == k).collect());
        subsets.insert((0..items).map(|n| n != k).collect());
    }
    let mut rng = Rng::with_seed(1);
    subsets.extend((0..24).map(|_| (0..items).map(|_| rng.bool()).collect()));
    (subsets.into_iter().collect(), false)
}

/// Returns a hash of all file names and contents.
fn fingerprint(disk: &SimulatedStorage) -> u64 {
    let mut hasher = DefaultHasher::new();
    read_files(disk).hash(&mut hasher);
    hasher.finish()
}

fn sample_stride() -> usize {
    testkit::sized(83, 13)
}

fn is_thorough() -> bool {
    std::env::var_os("EVERY").is_some()
}

fn acknowledged_steps_survive(stride: usize) {
    check_program(PROGRAM, stride, [150, 2_000, 1_000]);
}
sampled_tests!(acknowledged_steps_survive, sample = super::sample_stride(), exhaustive = 1);

fn skipping_ahead_is_atomic(stride: usize) {
    check_program(GAPS, stride, [100, 1_000, 500]);
}
sampled_tests!(skipping_ahead_is_atomic, sample = super::sample_stride(), exhaustive = 1);

fn skipping_ahead_in_bulk_is_atomic(stride: usize) {
    check_program(SHARED_GAPS, stride, [50, 300, 100]);
}
sampled_tests!(skipping_ahead_in_bulk_is_atomic, sample = super::sample_stride(), exhaustive = 1);

fn fork_is_atomic_and_survives_source_purge(stride: usize) {
    check_program(FORKS, stride, [100, 1_000, 500]);
}
sampled_tests!(fork_is_atomic_and_survives_source_purge, sample = super::sample_stride(), exhaustive = 1);

fn merge_across_freed_ranges_is_atomic(stride: usize) {
    check_program(MERGES, stride, [100, 1_000, 500]);
}
sampled_tests!(merge_across_freed_ranges_is_atomic, sample = super::sample_stride(), exhaustive = 1);

/// Cuts the power at one in `stride` calls. A full sweep must exceed `min_coverage`: the number of crash
/// points, distinct disk images and interrupted recoveries.
fn check_program(program: &[Step], stride: usize, min_coverage: [u64; 3]) {
    let mut points = 0usize;
    let mut sampled = 0;
    let mut cases = 0u64;
    let mut duplicates = 0u64;
    let mut recoveries = 0;
    let mut steps_cut = BTreeSet::new();
    for call in (1..).step_by(stride) {
        let Run { states, cut } = run(program, call);
        let Some((disk, acknowledged)) = cut else { break };
        points += 1;
        steps_cut.insert(acknowledged);
        let items = disk.unsynced();
        let (subsets, is_complete) = subsets(items, if is_thorough() { 12 } else { 5 });
        sampled += u64::from(!is_complete);
        let mut fingerprints = BTreeSet::new();
        let mut images = Vec::new();
        for subset in subsets {
            let image = disk.after_power_cut_keeping(|k| subset[k]);
            if !fingerprints.insert(fingerprint(&image)) {
                duplicates += 1;
                continue;
            }
            cases += 1;
            let context = format!("cut before call {call}, surviving changes {subset:?}");
            check_recovery(&image.after_kill(), &states, acknowledged, &context);
            images.push((image, context));
        }
        recoveries += interrupt_recoveries(&images, &states, acknowledged, points);
    }
    println!(
        "{points} calls, {sampled} with sampled subsets; {cases} disk images ({duplicates} duplicates), \
         {recoveries} cuts inside recovery"
    );
    assert!(recoveries > 0);
    if stride == 1 {
        // Every step must have been interrupted, as well as the final close.
        assert_eq!(steps_cut.len(), program.len() + 1, "interrupted steps: {steps_cut:?}");
        let [min_points, min_cases, min_recoveries] = min_coverage;
        assert!(points as u64 > min_points && cases > min_cases && recoveries > min_recoveries);
    }
}

/// Cuts the power during recovery, using a different disk each time. Returns the number of cuts.
fn interrupt_recoveries(
    disks: &[(SimulatedStorage, String)],
    states: &[State],
    acknowledged: u64,
    point: usize,
) -> u64 {
    let (first, step) = if is_thorough() { (1, 1) } else { (1 + point % 11, 11) };
    let mut cuts = 0;
    for call in (first..).step_by(step) {
        let (image, context) = &disks[call * 7 % disks.len()];
        let disk = image.after_kill();
        disk.capture_at_call(call as u64, Arc::new(AtomicU64::new(0)));
        drop(try_open(&disk).unwrap());
        let Some((cut, _)) = disk.take_capture() else { break };
        let survives = [Survives::Nothing, Survives::Everything, Survives::Chance(128)][call % 3];
        let context = format!("{context}, recovery cut before call {call}, {survives:?}");
        let second_image = cut.after_power_cut(survives, call as u64);
        check_recovery(&second_image, states, acknowledged, &context);
        cuts += 1;
    }
    cuts
}
