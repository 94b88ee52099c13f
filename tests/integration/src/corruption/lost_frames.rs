//! Repairs after whole frames were lost, so that only their neighbours show what they held.

use stratalog::storage::MemoryStorage;
use stratalog::{Error, Log, LogOffset};
use testkit::{batch, manual_options, thinned};

use super::support::{ScanResult, assert_clean, frames, remove_checkpoints, repair, stream, zero_range};

const STREAMS: u64 = 6;

/// An operation that writes one frame. The first field is a stream.
#[derive(Clone, Copy)]
enum Step {
    /// Appends four records.
    Append(u64),
    /// Forks the stream into another.
    Fork(u64, u64),
    /// Purges the first record.
    Purge(u64),
    /// Moves a cursor to the first record.
    Advance(u64),
    Delete(u64),
}

use Step::{Advance, Append, Delete, Fork, Purge};

const STEPS: [Step; 14] = [
    Append(0),
    Append(0),
    Append(2),
    Fork(0, 1),
    Delete(2),
    Append(1),
    Append(3),
    Purge(3),
    Append(4),
    Advance(4),
    Append(5),
    Append(5),
    Append(5),
    Append(2),
];

impl Step {
    fn stream(self) -> u64 {
        let (Append(n) | Fork(n, _) | Purge(n) | Advance(n) | Delete(n)) = self;
        n
    }

    fn run(self, log: &Log) {
        let handle = log.stream(stream(self.stream()));
        let first = || handle.record(LogOffset(1)).unwrap().unwrap().seq_id;
        match self {
            Append(_) => _ = handle.append(batch(0, 4, 20)).unwrap(),
            Fork(_, target) => _ = handle.fork(stream(target), LogOffset(1)).unwrap(),
            Purge(_) => _ = handle.purge(first()).unwrap(),
            Advance(_) => _ = handle.cursor("reader").advance(first()).unwrap(),
            Delete(_) => handle.delete().unwrap(),
        }
    }
}

fn open(storage: &MemoryStorage) -> Log {
    testkit::open(&manual_options(), storage)
}

/// Appends to every stream of a copy of the log, and returns the offsets. The copy must remain usable.
fn next_offsets(storage: &MemoryStorage, context: &str) -> Vec<LogOffset> {
    let copy = storage.copy().unwrap();
    let log = open(&copy);
    let append = |n| log.stream(stream(n)).append(["next"]).unwrap().first_log_offset;
    let offsets = (0..STREAMS).map(append).collect();
    for n in 0..STREAMS {
        let scan = ScanResult::collect(log.stream(stream(n)).read(..).unwrap());
        assert!(
            scan.errors.iter().all(|error| matches!(error, Error::Gone { .. })),
            "{context}: {:?}",
            scan.errors
        );
        assert_eq!(scan.records.last().unwrap().payload, "next", "{context}");
    }
    log.close().unwrap_or_else(|error| panic!("{context}: {error}"));
    assert_clean(&copy, context);
    offsets
}

/// A crashed log in which a run of frames has been zeroed.
struct Case<'a> {
    storage: MemoryStorage,
    /// The steps that remain in neither a frame nor the checkpoint.
    lost: Vec<Step>,
    surviving: Vec<Step>,
    /// The next log offset of each stream before the corruption.
    next_offsets: &'a [LogOffset],
    context: String,
}

/// Calls `check` for every run of frames, with and without its first header. Each of `checkpoints` is a
/// number of steps after which to write the only checkpoint.
fn for_each_case(checkpoints: &[usize], check: impl Fn(Case<'_>)) {
    for &checkpointed in checkpoints {
        let storage = MemoryStorage::new();
        let log = open(&storage);
        STEPS[..checkpointed].iter().for_each(|step| step.run(&log));
        log.checkpoint().unwrap();
        STEPS[checkpointed..].iter().for_each(|step| step.run(&log));
        let next_offsets = &next_offsets(&storage, "intact");
        let mut frames = frames(&storage);
        frames.retain(|frame| !frame.seq_ids.is_empty());
        assert_eq!(frames.len(), STEPS.len());

        // The last frame proves that the others were durable.
        for run in thinned((1..STEPS.len()).flat_map(|end| (0..end).map(move |first| first..end)), 7) {
            for kept_bytes in [0, 64] {
                let storage = storage.copy().unwrap();
                let first = &frames[run.start];
                zero_range(&storage, &first.file, first.start + kept_bytes..frames[run.end - 1].end);
                let mut surviving = STEPS.to_vec();
                let lost = surviving.drain(run.start.max(checkpointed)..run.end.max(checkpointed)).collect();
                let context = format!("frames {run:?} from byte {kept_bytes}, {checkpointed} checkpointed");
                check(Case { storage, lost, surviving, next_offsets, context });
            }
        }
    }
}

#[test]
fn lost_deletion_or_purge_causes_a_warning() {
    for_each_case(&[0, 1, 11], |case| {
        if case.lost.iter().any(|step| matches!(step, Delete(_) | Purge(_))) {
            assert!(repair(&case.storage).unwrap().warning().is_some(), "{}", case.context);
        }
    });
}

#[test]
fn earlier_repair_does_not_hide_a_lost_purge() {
    let run_and_corrupt = |storage: &MemoryStorage, steps: [Step; 4]| {
        let log = open(storage);
        steps.iter().for_each(|step| step.run(&log));
        let storage = storage.copy().unwrap();
        let third =
            frames(&storage).into_iter().filter(|frame| !frame.seq_ids.is_empty()).nth_back(1).unwrap();
        zero_range(&storage, &third.file, third.start..third.end);
        remove_checkpoints(&storage);
        storage
    };
    let storage = run_and_corrupt(&MemoryStorage::new(), [Append(0), Append(1), Append(1), Append(2)]);
    _ = repair(&storage).unwrap();
    let storage = run_and_corrupt(&storage, [Append(0), Append(1), Purge(2), Append(0)]);
    assert!(repair(&storage).unwrap().warning().is_some());
}

#[test]
fn offsets_are_reused_only_as_reported() {
    for_each_case(&[0, 1, 11], |case| {
        let report = repair(&case.storage).unwrap();
        let actual = next_offsets(&case.storage, &case.context);
        for n in 0..STREAMS {
            let actual = actual[n as usize];
            let expected = case.next_offsets[n as usize];
            let loss = report.streams.iter().find(|loss| loss.id == stream(n));
            let is_reported = match loss {
                Some(loss) => loss.possibly_lost_from == Some(actual) || loss.change_lost,
                None => {
                    report.has_unknown_loss
                        && !case.surviving.iter().any(|step| matches!(step, Append(m) if *m == n && n != 2))
                }
            };
            assert!(actual == expected || actual < expected && is_reported, "{}: stream {n}", case.context);
        }
    });
}
