//! Regression tests for corruption that the fuzzers have found.

use std::sync::Arc;

use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{Batch, Durability, Error, Log};

use super::support::{
    ScanResult, append, assert_repaired, flip_bit, frames, image, open, options, payload, read_all,
    records_in, repair, scan_log, segment_base, segments, stream, truncate, verify,
};

/// Opens a log that never syncs, so that no frame is known to be durable.
fn open_unsynced(storage: &MemoryStorage) -> Log {
    let options = options().durability(Durability::Buffered(None)).checkpoint_bytes(1 << 30);
    let options = options.witness_delay(std::time::Duration::from_secs(3600));
    options.open_storage(Arc::new(storage.clone())).unwrap()
}

/// The checkpoint of an empty log lists no segments.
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
    _ = repair(&storage).unwrap();
    assert_repaired(&storage, &expected, &(1..segment_base(&names[1])), "repaired");
}

/// An unreadable segment may have held the proof that earlier frames were durable.
#[test]
fn repair_keeps_intact_records_before_headerless_segment() {
    let storage = MemoryStorage::new();
    let log = open_unsynced(&storage);
    let mut batch = Batch::new();
    (0..3).for_each(|k| batch.push(payload(k * 7 + 90)));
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
    _ = repair(&storage).unwrap();
    assert!(verify(&storage).is_clean(), "{:#?}", verify(&storage).findings);
    let remaining = scan_log(&open(&storage).unwrap()).records;
    let kept = expected
        .iter()
        .filter(|record| record.seq_id.0 <= last_of_first && record.seq_id.0 != affected.seq_ids.start + 1);
    assert_eq!(remaining.iter().collect::<Vec<_>>(), kept.collect::<Vec<_>>());
}

/// Repair replaces a lost segment with an empty one. After that segment is freed,
/// reading the lost records must still return `Error::Gone` rather than a corruption error.
#[test]
fn lost_records_stay_gone_after_segment_is_freed() {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    let mut batch = Batch::new();
    (0..9).for_each(|k| batch.push(payload(k * 5 + 90)));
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
    _ = repair(&storage).unwrap();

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

/// The check for merged segments overflowed.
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
    _ = repair(&storage).unwrap();
    assert_repaired(&storage, &expected, &(0..0), "repaired");
}
