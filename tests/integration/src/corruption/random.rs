//! Random corruption never causes a panic, a hang or an altered record, and repair yields a clean log.

use std::collections::HashMap;
use std::sync::Arc;

use fastrand::Rng;
use stratalog::check::Severity;
use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{Batch, Durability, Error, Log, Record, SeqId};

use super::support::{
    ScanResult, Sweep, append, assert_clean, assert_repaired, closed_log, copy, crashed_log, file_names,
    flip_bit, frames, image, open, options, payload, read_all, read_file, records_in, repair, scan_log,
    seed_count, segment_base, segments, size, stream, truncate, verify, write, zero_range,
};

/// Corrupts a random file and returns a description of the change.
fn corrupt_randomly(storage: &MemoryStorage, rng: &mut Rng) -> String {
    let files = file_names(storage, "");
    let name = rng.choice(files).unwrap();
    let len = size(storage, &name);
    if len == 0 {
        return String::new();
    }
    let position = rng.u64(..len);
    let end = (position + 1 + rng.u64(..9_000)).min(len);
    match rng.u64(..9) {
        0..=3 => {
            flip_bit(storage, &name, position * 8 + rng.u64(..8));
            format!("flip {name} {position}")
        }
        4 => {
            zero_range(storage, &name, position..end);
            format!("zero {name} {position}..{end}")
        }
        5 => {
            let mut bytes = read_file(storage, &name);
            bytes[position as usize..end as usize].iter_mut().for_each(|byte| *byte = rng.u8(..));
            write(storage, &name, &bytes);
            format!("noise {name} {position}..{end}")
        }
        6 => {
            truncate(storage, &name, position);
            format!("truncate {name} {position}")
        }
        7 => {
            storage.remove(&name).unwrap();
            format!("remove {name}")
        }
        _ => {
            // A misdirected write leaves valid frames at the wrong position.
            let mut bytes = read_file(storage, &name);
            let to = rng.u64(..(len - (end - position)).max(1)) as usize / 8 * 8;
            bytes.copy_within(position as usize..end as usize, to);
            write(storage, &name, &bytes);
            format!("move {name} {position}..{end} to {to}")
        }
    }
}

fn random_corruption_is_repaired(sweep: &Sweep) {
    let logs = [closed_log(), crashed_log()];
    let expected: Vec<Vec<Record>> = logs.iter().map(records_in).collect();
    let mut repaired = 0;
    let seeds = seed_count(300);
    for seed in sweep.sample(1..=seeds) {
        let index = (seed % 2) as usize;
        let mut rng = Rng::with_seed(seed);
        let corrupt = logs[index].copy().unwrap();
        let changes: Vec<String> =
            (0..1 + rng.u64(..4)).map(|_| corrupt_randomly(&corrupt, &mut rng)).collect();
        let context = format!("seed {seed}: {changes:?}");
        let originals: HashMap<SeqId, &Record> =
            expected[index].iter().map(|record| (record.seq_id, record)).collect();
        let assert_unchanged = |records: &[Record]| {
            assert!(
                records.iter().all(|record| originals.get(&record.seq_id) == Some(&record)),
                "{context}: a record changed"
            );
            assert!(records.is_sorted_by_key(|record| record.seq_id), "{context}");
        };
        if file_names(&corrupt, "").is_empty() {
            continue;
        }
        let report = verify(&corrupt);
        if let Ok(log) = open(&corrupt.copy().unwrap()) {
            assert_unchanged(&scan_log(&log).records);
        }
        match repair(&corrupt) {
            Ok(repair_report) => {
                assert_eq!(repair_report.actions.is_empty(), report.is_clean(), "{context}");
                assert_clean(&corrupt, &context);
                let log = open(&corrupt).unwrap_or_else(|error| panic!("{context}: {error}"));
                let scan = scan_log(&log);
                assert_unchanged(&scan.records);
                let only_gone = scan.errors.iter().all(|error| matches!(error, Error::Gone { .. }));
                assert!(only_gone, "{context}: {:?}", scan.errors);
                assert!(scan.records.len() as u64 >= report.records, "{context}: repair lost intact records");
                log.close().unwrap();
                assert!(verify(&corrupt).is_clean(), "{context}");
                assert!(repair(&corrupt).unwrap().actions.is_empty(), "{context}");
                repaired += u64::from(!report.is_clean());
            }
            Err(error) => {
                let is_expected = matches!(error, Error::UnsupportedVersion { .. }) || error.is_corruption();
                assert!(is_expected, "{context}: {error}");
                assert!(
                    report.findings.iter().any(|finding| finding.severity == Severity::Corruption),
                    "{context}: {error}"
                );
            }
        }
    }
    assert!(repaired > sweep.scale(seeds / 2), "{repaired} of {seeds}");
}
sweep_tests!(random_corruption_is_repaired, 7);

fn random_noise_in_every_file_is_handled(sweep: &Sweep) {
    for seed in sweep.sample(1..=60) {
        let mut rng = Rng::with_seed(seed);
        let storage = closed_log();
        for name in file_names(&storage, "") {
            let mut bytes = read_file(&storage, &name);
            for byte in &mut bytes {
                if rng.u64(..50) < seed {
                    *byte = rng.u8(..);
                }
            }
            write(&storage, &name, &bytes);
        }
        copy(&storage, "checkpoint-0", "00000000000000000009.segment");
        // Without the lock file that a log on disk has, nothing would identify these files as a log.
        write(&storage, "LOCK", b"stratalog, process 1 in pid:[1]");
        let report = verify(&storage);
        assert!(!report.is_clean());
        let _ = open(&storage.copy().unwrap()).map(|log| scan_log(&log).records.len());
        if repair(&storage).is_ok() {
            assert_clean(&storage, &format!("seed {seed}"));
            assert!(open(&storage).is_ok(), "seed {seed}");
        }
    }
}
sweep_tests!(random_noise_in_every_file_is_handled, 7);

/// Opens a log that never syncs, so that no frame is known to be durable.
fn open_unsynced(storage: &MemoryStorage) -> Log {
    let options = options().durability(Durability::Buffered).checkpoint_bytes(1 << 30);
    let options = options.idle_sync_delay(std::time::Duration::from_secs(3600));
    options.open_storage(Arc::new(storage.clone())).unwrap()
}

/// Found by fuzzing: the checkpoint of an empty log lists no segments.
#[test]
fn missing_first_segment_is_detected_after_empty_checkpoint() {
    let storage = MemoryStorage::new();
    let log = open_unsynced(&storage);
    log.checkpoint().unwrap();
    for n in 0..40 {
        append(&log, n);
    }
    let storage = storage.copy().unwrap();
    let names = segments(&storage);
    assert!(names.len() > 1, "{names:?}");
    let expected = records_in(&storage);

    storage.remove(&names[0]).unwrap();
    assert!(!verify(&storage).is_clean());
    let before = image(&storage);
    assert!(open(&storage).is_err_and(|error| error.is_corruption()));
    let after = image(&storage);
    assert!(before.iter().all(|(name, bytes)| after.get(name) == Some(bytes)), "opening changed something");
    repair(&storage).unwrap();
    assert_repaired(&storage, &expected, &(1..segment_base(&names[1])), "repaired");
}

/// Found by fuzzing: an unreadable segment may have held the proof that earlier frames were durable.
#[test]
fn repair_keeps_intact_records_before_headerless_segment() {
    let storage = MemoryStorage::new();
    let log = open_unsynced(&storage);
    let mut batch = Batch::new();
    (0..3).for_each(|k| batch.push(&payload(k * 7 + 90)));
    let mut last_of_first = 0;
    while segments(&storage).len() < 2 {
        last_of_first = log.committed().0;
        log.stream(stream(0)).append(&batch).unwrap();
    }
    let storage = storage.copy().unwrap();
    let expected = records_in(&storage);
    let names = segments(&storage);
    let affected = frames(&storage).into_iter().find(|frame| frame.seq_ids.end == last_of_first + 1).unwrap();
    flip_bit(&storage, &affected.file, affected.records[1].start * 8 + 9);
    truncate(&storage, &names[1], 17);
    assert!(!verify(&storage).is_clean());
    repair(&storage).unwrap();
    assert!(verify(&storage).is_clean(), "{:#?}", verify(&storage).findings);
    let remaining = scan_log(&open(&storage).unwrap()).records;
    let kept = expected
        .iter()
        .filter(|record| record.seq_id.0 <= last_of_first && record.seq_id.0 != affected.seq_ids.start + 1);
    assert_eq!(remaining.iter().collect::<Vec<_>>(), kept.collect::<Vec<_>>());
}

/// Found by fuzzing: repair replaces a lost segment with an empty one. After that segment is freed,
/// reading the lost records must still return `Error::Gone` rather than a corruption error.
#[test]
fn lost_records_stay_gone_after_segment_is_freed() {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    let mut batch = Batch::new();
    (0..9).for_each(|k| batch.push(&payload(k * 5 + 90)));
    let mut lost = None;
    while segments(&storage).len() < 5 {
        log.stream(stream(0)).append(&batch).unwrap();
        if segments(&storage).len() == 3 && lost.is_none() {
            log.stream(stream(0)).append(&batch).unwrap();
            lost = Some(log.stream(stream(1)).append(["lost"]).unwrap());
        }
    }
    let kept = log.stream(stream(1)).append(["kept"]).unwrap();
    log.close().unwrap();
    storage.remove(&segments(&storage)[2]).unwrap();
    repair(&storage).unwrap();

    let log = open(&storage).unwrap();
    log.stream(stream(0)).cursor("reader").advance(log.committed()).unwrap();
    let count = segments(&storage).len();
    log.stream(stream(0)).purge_consumed().unwrap();
    assert!(segments(&storage).len() + 3 < count, "{:?}", segments(&storage));
    let lost = lost.unwrap();
    for _ in 0..2 {
        let is_gone = |error: &Error| matches!(error, Error::Gone { .. });
        let scan = ScanResult::collect(log.stream(stream(1)).read(..).unwrap());
        assert_eq!(scan.records.iter().map(|record| record.seq_id).collect::<Vec<_>>(), [kept.first_seq_id]);
        assert!(scan.errors.len() == 1 && scan.errors.iter().all(is_gone), "{:?}", scan.errors);
        assert!(log.stream(stream(1)).record(lost.first_log_offset).is_err_and(|error| is_gone(&error)));
        assert!(log.record(lost.first_seq_id).is_err_and(|error| is_gone(&error)));
    }
    log.close().unwrap();
    let report = verify(&storage);
    assert!(report.is_clean(), "{:#?}", report.findings);
    assert!(report.findings.iter().any(|finding| finding.found.contains("a gap in stream")));
}

/// Found by fuzzing: the check for merged segments overflowed.
#[test]
fn segment_with_max_base_loses_nothing() {
    let storage = MemoryStorage::new();
    let log = open_unsynced(&storage);
    (0..40).for_each(|n| append(&log, n));
    let storage = storage.copy().unwrap();
    let expected = records_in(&storage);
    let last = format!("{:020}.segment", u64::MAX);
    let header = image(&storage)[&segments(&storage)[0]][..4096].to_vec();
    storage.create(&last, 4096).unwrap().write_at(&header, 0).unwrap();

    let copy = storage.copy().unwrap();
    let log = open(&copy).unwrap();
    assert_eq!(read_all(&log), expected);
    append(&log, 40);
    repair(&storage).unwrap();
    assert_repaired(&storage, &expected, &(0..0), "repaired");
}
