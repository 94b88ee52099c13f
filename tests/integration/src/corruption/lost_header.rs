//! If the device loses the first writes to a recycled file, the file keeps the valid header of a freed segment.
//! A repair must do as well as with a new file, which has zeros there.

use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{CompactOptions, Log, Record};
use testkit::{is_recycled, manual_options, open};

use super::support::{
    assert_clean, file_names, read_all, read_file, remove_checkpoints, repair, scan_log, segments, stream,
    verify, write_at,
};

const BLOCK_BYTES: usize = 4_096;

/// A crashed log with a segment in a recycled file.
struct Fixture {
    storage: MemoryStorage,
    records: Vec<Record>,
    segment: String,
    /// The contents of the segment's file before it was reused.
    previous: Vec<u8>,
}

fn append(log: &Log, n: u64, count: usize) {
    for _ in 0..count {
        log.stream(stream(n)).append([[7; 3_000]]).unwrap();
    }
}

/// Creates a log in which `later_records` follow a deletion in the recycled segment.
fn fixture(later_records: usize) -> Fixture {
    let storage = MemoryStorage::new();
    let log = open(&manual_options().compact_in_background(None), &storage);
    // This keeps the first segment, so that the freed one has two neighbors.
    append(&log, 2, 1);
    append(&log, 0, 48);
    append(&log, 1, 2);
    log.stream(stream(0)).delete().unwrap();
    let previous = read_file(&storage, &file_names(&storage, ".free")[0]);
    let last = || segments(&storage).pop().unwrap();
    while !is_recycled(&storage, &last()) {
        append(&log, 2, 1);
    }
    let segment = last();
    append(&log, 2, 3);
    log.stream(stream(1)).delete().unwrap();
    append(&log, 2, later_records);
    log.run_maintenance().unwrap();
    Fixture { storage: storage.copy().unwrap(), records: read_all(&log), segment, previous }
}

/// Returns the log in each state of the files that could help a repair.
fn variants(fixture: &Fixture) -> [(&'static str, MemoryStorage); 3] {
    let without_indexes = fixture.storage.copy().unwrap();
    for name in file_names(&without_indexes, ".index") {
        without_indexes.remove(&name).unwrap();
    }
    let without_checkpoints = fixture.storage.copy().unwrap();
    remove_checkpoints(&without_checkpoints);
    [
        ("with all files", fixture.storage.copy().unwrap()),
        ("without indexes", without_indexes),
        ("without checkpoints", without_checkpoints),
    ]
}

/// Repairs a copy of the log in which `segment` begins with `start`. Returns its records and the reported losses.
fn repair_with(storage: &MemoryStorage, segment: &str, start: &[u8], context: &str) -> (Vec<Record>, String) {
    let storage = storage.copy().unwrap();
    write_at(&storage, segment, 0, start);
    assert!(!verify(&storage).is_clean(), "{context}");
    let report = repair(&storage).unwrap_or_else(|error| panic!("{context}: {error}"));
    assert_clean(&storage, context);
    let losses = format!("{:?}", (&report.streams, report.has_unknown_loss, report.warning()));
    (scan_log(&open(&manual_options(), &storage)).records, losses)
}

#[test]
fn previous_header_costs_no_record() {
    for later_records in [3, 40] {
        let fixture = fixture(later_records);
        for (variant, storage) in variants(&fixture) {
            let context = format!("{later_records} later records, {variant}");
            let (records, _) =
                repair_with(&storage, &fixture.segment, &fixture.previous[..BLOCK_BYTES], &context);
            assert!(records == fixture.records, "{context}: {} of {}", records.len(), fixture.records.len());
        }
    }
}

/// The log forgets a freed range once compaction has merged its neighbors.
#[test]
fn previous_header_is_recognized_after_a_merge() {
    let Fixture { storage, segment, previous, .. } = fixture(40);
    let log = open(&manual_options(), &storage);
    assert!(log.compact(&CompactOptions::new()).unwrap().merged > 0);
    log.close().unwrap();
    assert!(is_recycled(&storage, &segment));
    write_at(&storage, &segment, 0, &previous);
    let findings = format!("{:?}", verify(&storage).findings);
    assert!(findings.contains("the header of a freed segment"), "{findings}");
}

#[test]
fn previous_header_and_frames_are_repaired_like_zeros() {
    for later_records in [3, 40] {
        let fixture = fixture(later_records);
        for (variant, storage) in variants(&fixture) {
            for len in [2 * BLOCK_BYTES, fixture.previous.len()] {
                let context = format!("{later_records} later records, {variant}, {len} bytes lost");
                let (records, losses) =
                    repair_with(&storage, &fixture.segment, &fixture.previous[..len], &context);
                let (expected, expected_losses) =
                    repair_with(&storage, &fixture.segment, &vec![0; len], &context);
                assert!(records == expected, "{context}: {} instead of {}", records.len(), expected.len());
                assert_eq!(losses, expected_losses, "{context}");
            }
        }
    }
}
