//! Pages and ends of segments that are lost in ways that the sweep in `whole_log` does not produce.

use std::sync::Arc;

use stratalog::storage::MemoryStorage;
use stratalog::{CompactOptions, Maintenance};

use super::support::{
    append, closed_log, frames, open, options, read_all, records_in, repair, scan_log, segments, size,
    stream, truncate, verify, zero_range,
};

#[test]
fn zeroed_page_loses_only_its_records() {
    let storage = closed_log();
    let expected = records_in(&storage);
    let frames = frames(&storage);
    for name in segments(&storage) {
        let end = frames.iter().filter(|frame| frame.file == name).map(|frame| frame.end).max().unwrap();
        for page in testkit::thinned(1..end.div_ceil(4096), 5) {
            let context = format!("page {page} of {name}");
            let range = page * 4096..((page + 1) * 4096).min(size(&storage, &name));
            let corrupt = storage.copy().unwrap();
            zero_range(&corrupt, &name, range.clone());
            let in_file = frames.iter().filter(|frame| frame.file == name);
            let mut affected: Vec<u64> = Vec::new();
            for frame in in_file {
                let bytes = (frame.start..frame.end).filter(|position| range.contains(position));
                bytes.step_by(8).for_each(|position| affected.extend(frame.affected(position)));
            }
            affected.sort_unstable();
            affected.dedup();
            let report = verify(&corrupt);
            assert!(!report.is_clean() || affected.is_empty(), "{context}");
            let log = open(&corrupt).unwrap();
            let remaining: Vec<_> =
                expected.iter().filter(|record| !affected.contains(&record.seq_id.0)).cloned().collect();
            assert_eq!(scan_log(&log).records, remaining, "{context}");
            drop(log);
            let repaired = repair(&corrupt).unwrap();
            assert_eq!(repaired.lost_records(), affected.len() as u64, "{context}");
            let log = open(&corrupt).unwrap();
            assert_eq!(scan_log(&log).records, remaining, "{context}");
            assert!(verify(&corrupt).is_clean(), "{context}");
        }
    }
}

#[test]
fn truncated_witness_frame_is_repaired_without_loss() {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    (0..5).for_each(|n| append(&log, n));
    log.close().unwrap();
    drop(log);
    // Closing ends the first segment with a witness frame, and both checkpoints point past it.
    let name = segments(&storage)[0].clone();
    let end = size(&storage, &name);
    let next = options().maintenance(Maintenance::Caller).open_storage(Arc::new(storage.clone())).unwrap();
    append(&next, 5);
    let expected = read_all(&next);
    let crashed = storage.copy().unwrap();
    assert_eq!(segments(&crashed).len(), 2);
    for cut in 1..64 {
        let corrupt = crashed.copy().unwrap();
        truncate(&corrupt, &name, end - cut);
        let rejected = open(&corrupt.copy().unwrap()).is_err_and(|error| error.is_corruption());
        assert_eq!(!verify(&corrupt).is_clean(), rejected, "{cut} bytes");
        _ = repair(&corrupt).unwrap();
        assert!(verify(&corrupt).is_clean(), "{cut} bytes: {:#?}", verify(&corrupt).findings);
        assert_eq!(read_all(&open(&corrupt).unwrap()), expected, "{cut} bytes");
    }
}

/// A crash right after a segment is created leaves it empty, and its name is then reused.
#[test]
fn records_in_reused_empty_segment_survive_crash() {
    let storage = MemoryStorage::new();
    let log = testkit::open(&testkit::small_options(), &storage);
    let mut written = 0;
    while segments(&storage).len() < 2 {
        // The checkpoint marks earlier records as durable, so recovery does not rewrite them.
        log.checkpoint().unwrap();
        log.stream(stream(1)).append(testkit::batch(written, 1, 900)).unwrap();
        written += 1;
    }
    let crashed = storage.copy().unwrap();
    // Simulate losing the only frame of the new segment.
    let last = segments(&crashed).pop().unwrap();
    truncate(&crashed, &last, 4096);
    let log = testkit::open(&testkit::small_options(), &crashed);
    let expected = read_all(&log);
    assert_eq!(expected.len() as u64, written - 1);
    log.close().unwrap();

    let log = testkit::open(&testkit::small_options(), &crashed);
    log.stream(stream(1)).append(testkit::batch(written - 1, 1, 900)).unwrap();
    let expected = read_all(&log);
    assert_eq!(expected.len() as u64, written);
    let second_crash = crashed.copy().unwrap();
    assert_eq!(read_all(&testkit::open(&testkit::small_options(), &second_crash)), expected);
}

#[test]
fn lost_tail_cannot_undo_the_purge_of_compacted_records() {
    let storage = MemoryStorage::new();
    let log = options().maintenance(Maintenance::Caller).open_storage(Arc::new(storage.clone())).unwrap();
    let orders = log.stream(stream(1));
    let [first, second, _] = ["a", "b", "c"].map(|payload| orders.append([payload]).unwrap().first_seq_id);
    orders.purge(first).unwrap();
    log.compact(&CompactOptions::new()).unwrap();
    let last = frames(&storage).pop().unwrap();
    orders.purge(second).unwrap();
    assert_eq!(log.compact(&CompactOptions::new()).unwrap().rewritten, 1);

    let crashed = storage.copy().unwrap();
    truncate(&crashed, &last.file, last.end);
    assert!(!verify(&crashed).is_clean());
    assert!(open(&crashed).unwrap_err().is_corruption());
}

#[test]
fn checkpoint_in_a_truncated_segment_keeps_the_log_offsets() {
    let storage = MemoryStorage::new();
    let log = testkit::open(&testkit::manual_options().checkpoint_bytes(1 << 30), &storage);
    log.stream(stream(1)).append(["kept"]).unwrap();
    log.stream(stream(2)).append(["lost"]).unwrap();
    log.checkpoint().unwrap();
    while segments(&storage).len() < 2 {
        log.stream(stream(1)).append(testkit::batch(0, 1, 900)).unwrap();
    }
    let first = frames(&storage).remove(0);
    for length in [200, first.start, first.end] {
        let crashed = storage.copy().unwrap();
        truncate(&crashed, &first.file, length);
        _ = repair(&crashed).unwrap();
        let appended = open(&crashed).unwrap().stream(stream(2)).append(["new"]).unwrap();
        assert!(appended.first_log_offset.0 > 1, "{length} bytes");
    }
}
