//! Repair keeps all intact records, quarantines the data it removes, and can be interrupted and resumed.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use stratalog::storage::{Access, MemoryStorage, Storage};
use stratalog::{Batch, Durability, Record, check};
use testkit::wrapped::{Hooks, WrappedStorage};

use super::support::{
    append, assert_repaired, closed_log, crashed_log, file_names, fill, flip_bit, frames, image, open,
    options, read_all, records_in, remove_checkpoints, repair, scan_log, segments, size, stream, verify,
    write, zero_range,
};

/// Allows a fixed number of modifications and fails all later ones, tearing the last write.
struct FailAfter {
    remaining: AtomicU64,
}

impl Hooks for FailAfter {
    fn before(&self, operation: &str, _file: &str) -> io::Result<()> {
        if ["list", "open", "map"].contains(&operation) {
            return Ok(());
        }
        let result = self
            .remaining
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, |remaining| remaining.checked_sub(1));
        result.map(drop).map_err(|_| io::Error::other("simulated power failure"))
    }
    fn tears_writes(&self) -> bool {
        true
    }
}

/// Interrupts a repair after each modification in turn, and asserts that a second repair completes it.
fn assert_repair_resumes(
    corrupt: &MemoryStorage,
    expected: &[Record],
    affected: &std::ops::Range<u64>,
    context: &str,
) {
    let uninterrupted = corrupt.copy().unwrap();
    let baseline = repair(&uninterrupted).unwrap();
    assert_repaired(&uninterrupted, expected, affected, context);
    for changes in 0.. {
        let context = format!("{context}, interrupted after {changes} changes");
        let storage = corrupt.copy().unwrap();
        let failing = WrappedStorage::new(Arc::new(storage.clone()), FailAfter { remaining: changes.into() });
        let result = check::force_repair(Arc::new(failing));
        // A partly repaired log that opens must return every intact record or an error.
        if let Ok(log) = open(&storage.copy().unwrap()) {
            let scan = scan_log(&log);
            let remaining: Vec<&Record> =
                expected.iter().filter(|record| !affected.contains(&record.seq_id.0)).collect();
            if scan.errors.is_empty() {
                assert_eq!(scan.records.iter().collect::<Vec<_>>(), remaining, "{context}");
            }
            assert!(scan.records.iter().all(|record| remaining.contains(&record)), "{context}");
        }
        let resumed = storage.copy().unwrap();
        let report = repair(&resumed).unwrap();
        assert!(result.is_err() || report.actions.is_empty(), "{context}: {:?}", report.actions);
        assert_eq!(report.last_seq_id, baseline.last_seq_id, "{context}");
        for quarantined in &baseline.quarantined {
            assert!(resumed.open(quarantined, Access::Read).is_ok(), "{context}: {quarantined} is gone");
        }
        assert_repaired(&resumed, expected, affected, &context);
        if result.is_ok() {
            assert!(changes > 10, "{context}");
            return;
        }
    }
}

/// If the torn tail were left in place, its frames would be mistaken for unpurged records once the segment
/// is freed.
#[test]
fn repair_truncates_torn_tail() {
    let storage = crashed_log();
    let frames = frames(&storage);
    let (first, last) = (&frames[0], frames.last().unwrap());
    flip_bit(&storage, &last.file, 8 * last.end - 1);
    flip_bit(&storage, &first.file, 8 * first.end - 1);
    let report = repair(&storage).unwrap();
    assert_eq!(report.quarantined.len(), 2, "{report:?}");
    assert_eq!(size(&storage, &last.file), last.start);
    assert!(verify(&storage).is_clean());
}

#[test]
fn interrupted_repair_can_be_resumed() {
    let storage = closed_log();
    let expected = records_in(&storage);
    let frame = frames(&storage).into_iter().find(|frame| frame.records.len() > 4).unwrap();
    let corrupt = storage.copy().unwrap();
    flip_bit(&corrupt, &frame.file, frame.records[2].start * 8);
    assert_repair_resumes(&corrupt, &expected, &frame.affected(frame.records[2].start), "a record");

    let corrupt = storage.copy().unwrap();
    let missing = segments(&storage)[1].clone();
    let seq_ids =
        frames(&storage).into_iter().filter(|frame| frame.file == missing && !frame.seq_ids.is_empty());
    let seq_ids: Vec<u64> = seq_ids.flat_map(|frame| frame.seq_ids).collect();
    corrupt.remove(&missing).unwrap();
    assert_repair_resumes(
        &corrupt,
        &expected,
        &(seq_ids[0]..seq_ids[seq_ids.len() - 1] + 1),
        "a missing segment",
    );

    let corrupt = storage.copy().unwrap();
    for name in segments(&storage) {
        zero_range(&corrupt, &name, 0..128);
    }
    assert_repair_resumes(&corrupt, &expected, &(0..0), "all headers");

    let corrupt = storage.copy().unwrap();
    corrupt.rename(&missing, "00000000000000000007.segment").unwrap();
    flip_bit(&corrupt, &frame.file, frame.records[2].start * 8);
    assert_repair_resumes(
        &corrupt,
        &expected,
        &frame.affected(frame.records[2].start),
        "a renamed segment and a record",
    );
}

#[test]
fn repair_recovers_tail_of_crashed_log() {
    let storage = crashed_log();
    let expected = records_in(&storage);
    let frames = frames(&storage);
    // This frame follows the last checkpoint, so only later frames prove that it was durable.
    let frame = frames.iter().rev().nth(4).unwrap();
    let corrupt = storage.copy().unwrap();
    flip_bit(&corrupt, &frame.file, frame.start * 8 + 70);
    let last = frames.last().unwrap();
    assert_repair_resumes(&corrupt, &expected, &frame.seq_ids, "after the checkpoint");

    // Add a torn tail.
    flip_bit(&corrupt, &last.file, last.end * 8 - 1);
    let rest = &expected[..last.seq_ids.start as usize - 1];
    assert_repair_resumes(&corrupt, rest, &frame.seq_ids, "with a torn tail");
}

#[test]
fn repair_of_clean_log_changes_nothing() {
    for storage in [closed_log(), crashed_log()] {
        let before = image(&storage);
        for report in [check::plan_repair(Arc::new(storage.clone())).unwrap(), repair(&storage).unwrap()] {
            assert!(report.actions.is_empty() && report.quarantined.is_empty(), "{report:#?}");
        }
        assert_eq!(image(&storage), before);
    }
}

#[test]
fn plan_matches_repair_and_changes_nothing() {
    let storage = closed_log();
    let frame = frames(&storage).into_iter().nth(9).unwrap();
    flip_bit(&storage, &frame.file, frame.start * 8 + 77);
    let before = image(&storage);
    let plan = check::plan_repair(Arc::new(storage.clone())).unwrap();
    assert_eq!(image(&storage), before);
    let report = repair(&storage).unwrap();
    assert_eq!(plan.actions, report.actions);
    assert_eq!((plan.lost, plan.quarantined), (report.lost, report.quarantined.clone()));
    // The quarantined file is an exact copy of the original.
    let quarantined = image(&storage).remove(&report.quarantined[0]).unwrap();
    assert_eq!(quarantined, before[&frame.file]);
}

#[test]
fn log_can_be_repaired_repeatedly() {
    let mut storage = closed_log();
    let (mut appended, mut lost) = (verify(&storage).records, 0);
    for round in 0..6u64 {
        let spans: Vec<_> = frames(&storage).into_iter().filter(|frame| !frame.seq_ids.is_empty()).collect();
        let frame = &spans[(round as usize * 31) % spans.len()];
        flip_bit(&storage, &frame.file, frame.start * 8 + 90);
        lost += frame.seq_ids.end - frame.seq_ids.start;
        let before = scan_log(&open(&storage.copy().unwrap()).unwrap()).records;
        let report = repair(&storage).unwrap();
        // The count may include an adjacent gap left by an earlier repair.
        assert!(report.lost_records >= frame.seq_ids.end - frame.seq_ids.start, "round {round}: {report:#?}");
        assert!(verify(&storage).is_clean(), "round {round}");
        let log = open(&storage).unwrap();
        assert_eq!(scan_log(&log).records, before, "round {round}");
        fill(&log, round * 100..round * 100 + 8);
        appended += log.stats().commits.records;
        assert_eq!(appended, verify(&storage).records + lost, "round {round}");
        // Alternate between clean shutdowns and crashes.
        if round % 2 == 0 {
            log.close().unwrap();
        }
        storage = storage.copy().unwrap();
    }
    assert!(file_names(&storage, ".aside").len() >= 6);
}

#[test]
fn log_offsets_are_not_reused_when_lost_stream_is_unknown() {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    for n in 0..9 {
        append(&log, n);
    }
    // Append the only record of one stream and the last record of another. Later appends prove them durable.
    let only = log.stream(stream(80)).append(["alone"]).unwrap();
    let last = log.stream(stream(0)).append(["the last"]).unwrap();
    append(&log, 2);
    append(&log, 2);
    let expected = read_all(&log);
    let storage = storage.copy().unwrap();
    let frames = frames(&storage);
    let frame_with = |seq: u64| frames.iter().find(|frame| frame.seq_ids.contains(&seq)).unwrap();
    let (a, b) = (frame_with(only.first_seq_id.0), frame_with(last.first_seq_id.0));
    // Erase both frames, including their stream IDs.
    zero_range(&storage, &a.file, a.start..b.end);
    let report = repair(&storage).unwrap();
    assert_eq!(report.lost_records, 2);
    let remaining: Vec<Record> = expected
        .iter()
        .filter(|record| !(a.seq_ids.contains(&record.seq_id.0) || b.seq_ids.contains(&record.seq_id.0)))
        .cloned()
        .collect();
    let log = open(&storage).unwrap();
    assert_eq!(scan_log(&log).records, remaining);
    let appended = log.stream(stream(0)).append(["a new one"]).unwrap();
    assert!(appended.first_log_offset > last.first_log_offset, "{appended:?} after {last:?}");
    assert!(log.stream(stream(0)).record(last.first_log_offset).is_err());
    log.close().unwrap();
    assert!(verify(&storage).is_clean());
    // Without checkpoints, recovery scans the log from the start.
    remove_checkpoints(&storage);
    let log = open(&storage).unwrap();
    assert_eq!(scan_log(&log).records.len(), remaining.len() + 1);
    assert_eq!(
        log.stream(stream(0)).append(["x"]).unwrap().first_log_offset.0,
        appended.first_log_offset.0 + 1
    );
}

/// Recovery rewrites the last segment of a crashed log under the same name.
#[test]
fn repair_quarantines_original_of_last_segment() {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    append(&log, 1);
    log.close().unwrap();
    let log = open(&storage).unwrap();
    append(&log, 2);
    let storage = storage.copy().unwrap();
    let name = segments(&storage).pop().unwrap();
    // Corrupt the log ID, which leaves the frames readable.
    [16 * 8, 17 * 8].into_iter().for_each(|bit| flip_bit(&storage, &name, bit));
    let before = image(&storage);
    let plan = check::plan_repair(Arc::new(storage.clone())).unwrap();
    let report = repair(&storage).unwrap();
    assert_eq!((&plan.actions, &plan.quarantined), (&report.actions, &report.quarantined));
    assert_eq!(image(&storage).get(&report.quarantined[0]), before.get(&name));
    assert!(verify(&storage).is_clean());
}

#[test]
fn lost_log_offsets_are_not_reused_without_checkpoints() {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    (0..9).for_each(|n| append(&log, n));
    let last = log.stream(stream(0)).append(["the last"]).unwrap();
    append(&log, 2);
    log.close().unwrap();
    let frame =
        frames(&storage).into_iter().find(|frame| frame.seq_ids.contains(&last.first_seq_id.0)).unwrap();
    flip_bit(&storage, &frame.file, (frame.start + 16) * 8);
    repair(&storage).unwrap();
    for _ in 0..2 {
        remove_checkpoints(&storage);
        open(&storage).unwrap().close().unwrap();
        assert!(verify(&storage).is_clean(), "{:#?}", verify(&storage).findings);
    }
    let log = open(&storage).unwrap();
    let appended = log.stream(stream(0)).append(["a new one"]).unwrap();
    assert!(appended.first_log_offset > last.first_log_offset, "{appended:?} after {last:?}");
    log.close().unwrap();
    assert!(verify(&storage).is_clean(), "{:#?}", verify(&storage).findings);
}

fn quarantined_files(storage: &MemoryStorage) -> BTreeMap<String, Vec<u8>> {
    image(storage).into_iter().filter(|(name, _)| name.ends_with(".aside")).collect()
}

/// Tears the log at the same position three times, and asserts that `recover` never overwrites an earlier
/// quarantine file.
fn tear_repeatedly(recover: impl Fn(&MemoryStorage)) {
    let mut storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    append(&log, 1);
    log.close().unwrap();
    let mut before = BTreeMap::new();
    for round in 1..4u8 {
        let options = options().durability(Durability::Buffered(None)).checkpoint_bytes(1 << 30);
        let log = options.open_storage(Arc::new(storage.clone())).unwrap();
        let append = |_| log.stream(stream(1)).append(Batch::one(&[round; 9_000])).unwrap().first_seq_id.0;
        let first_seq_id = (0..20).map(append).min().unwrap();
        storage = storage.copy().unwrap();
        let first = frames(&storage).into_iter().find(|frame| frame.seq_ids.contains(&first_seq_id)).unwrap();
        flip_bit(&storage, &first.file, (first.end - 1) * 8);
        let interrupted = storage.copy().unwrap();
        recover(&storage);
        let current = quarantined_files(&storage);
        assert!(current.len() >= before.len() + 2, "round {round}: {:?}", current.keys());
        assert!(before.iter().all(|(name, bytes)| current.get(name) == Some(bytes)), "round {round}");
        // Simulate a recovery that was interrupted after it had written the quarantine files.
        current.iter().for_each(|(name, bytes)| write(&interrupted, name, bytes));
        recover(&interrupted);
        assert!(
            quarantined_files(&interrupted) == current,
            "round {round}: {:?}",
            quarantined_files(&interrupted).keys()
        );
        before = current;
    }
}

#[test]
fn recovery_quarantines_every_torn_tail() {
    tear_repeatedly(|storage| open(storage).unwrap().close().unwrap());
}

#[test]
fn repair_quarantines_every_torn_tail() {
    tear_repeatedly(|storage| {
        // Repair only runs if there is corruption.
        flip_bit(storage, "00000000000000000001.segment", 4096 * 8 + 16 * 8);
        repair(storage).unwrap();
    });
}

/// Applies `corrupt`, repairs the log, and asserts that exactly the SeqIds in `affected` are lost.
fn assert_repair_loses(
    storage: &MemoryStorage,
    corrupt: impl Fn(&MemoryStorage),
    affected: &Range<u64>,
    context: &str,
) {
    let expected = records_in(storage);
    corrupt(storage);
    let report = repair(storage).unwrap();
    assert_eq!(report.lost_records, affected.end - affected.start, "{context}: {report:#?}");
    assert_repaired(storage, &expected, affected, context);
}

#[test]
fn zeroed_segment_start_loses_only_affected_frames() {
    for name in segments(&closed_log()) {
        let storage = closed_log();
        let spans = frames(&storage);
        let zeroed = spans.iter().filter(|frame| frame.file == name && frame.start < 8192);
        let affected =
            zeroed.map(|frame| frame.seq_ids.clone()).reduce(|first, next| first.start..next.end).unwrap();
        assert_repair_loses(&storage, |storage| zero_range(storage, &name, 0..8192), &affected, &name);
    }
}

#[test]
fn salt_is_recovered_from_corrupt_header() {
    let storage = closed_log();
    let name = segments(&storage).remove(1);
    let first = frames(&storage).into_iter().find(|frame| frame.file == name).unwrap();
    let corrupt = |storage: &MemoryStorage| {
        storage.remove(&name.replace("segment", "index")).unwrap();
        // Corrupt the log ID and the first frame's SeqId.
        [16 * 8, 17 * 8, (first.start + 16) * 8].into_iter().for_each(|bit| flip_bit(storage, &name, bit));
    };
    assert_repair_loses(&storage, corrupt, &first.seq_ids, &name);
}

#[test]
fn single_frame_is_recovered_without_header() {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    for _ in 0..3 {
        // Each record is larger than a segment.
        log.stream(stream(0)).append(Batch::one(&[1; 70_000])).unwrap();
    }
    log.close().unwrap();
    let name = segments(&storage).remove(0);
    assert_eq!(frames(&storage).iter().filter(|frame| frame.file == name).count(), 1);
    assert_repair_loses(&storage, |storage| zero_range(storage, &name, 0..512), &(0..0), &name);
}
