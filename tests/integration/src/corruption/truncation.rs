//! A truncated log either opens with a prefix of whole batches, or reports the loss and can be repaired.

use std::collections::BTreeSet;
use std::sync::Arc;

use stratalog::Maintenance;
use stratalog::storage::MemoryStorage;

use super::support::{
    Sweep, append, assert_repaired, closed_log, crashed_log, frames, open, options, read_all, records_in,
    repair, scan_log, segments, size, stream, truncate, verify, zero_range,
};

/// The way in which the end of a file is lost.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Cut {
    Truncated,
    Zeroed,
}

fn cut_at(storage: &MemoryStorage, name: &str, len: u64, cut: Cut) -> MemoryStorage {
    let corrupt = storage.copy().unwrap();
    match cut {
        Cut::Truncated => truncate(&corrupt, name, len),
        Cut::Zeroed => zero_range(&corrupt, name, len..size(storage, name)),
    }
    corrupt
}

/// Returns lengths near every frame boundary, plus a regular sample.
fn lengths(storage: &MemoryStorage, name: &str) -> BTreeSet<u64> {
    let frames = frames(storage);
    let edges = frames.iter().filter(|frame| frame.file == name).flat_map(|frame| [frame.start, frame.end]);
    let near = edges.flat_map(|edge| [edge - 8, edge - 1, edge, edge + 1, edge + 8, edge + 63, edge + 64]);
    let last = size(storage, name).min(frames.last().unwrap().end + 200);
    (0..last)
        .step_by(211)
        .chain([0, 1, 8, 16, 127, 128, 129, 4095, 4096])
        .chain(near)
        .filter(|len| *len < last)
        .collect()
}

fn truncated_crashed_log_keeps_whole_batches_or_fails(sweep: &Sweep) {
    let storage = crashed_log();
    let expected = records_in(&storage);
    let name = segments(&storage).pop().unwrap();
    let ends: BTreeSet<u64> = frames(&storage).iter().map(|frame| frame.seq_ids.end - 1).chain([0]).collect();
    let (mut prefixes, mut errors) = (0, 0);
    for cut in [Cut::Truncated, Cut::Zeroed] {
        for len in sweep.sample(lengths(&storage, &name)) {
            let context = format!("{cut:?} at {len}");
            let corrupt = cut_at(&storage, &name, len, cut);
            let report = verify(&corrupt);
            match open(&corrupt.copy().unwrap()) {
                Ok(log) => {
                    let remaining = scan_log(&log);
                    assert!(remaining.errors.is_empty(), "{context}: {:?}", remaining.errors);
                    assert_eq!(remaining.records, expected[..remaining.records.len()], "{context}");
                    assert!(ends.contains(&(remaining.records.len() as u64)), "{context}: partial batch");
                    assert!(report.is_clean(), "{context}: {:#?}", report.findings);
                    assert_eq!(report.records, remaining.records.len() as u64, "{context}");
                    append(&log, 1_000);
                    prefixes += 1;
                }
                Err(error) => {
                    assert!(error.is_corruption() && error.to_string().contains(&name), "{context}: {error}");
                    assert!(!report.is_clean(), "{context}");
                    errors += 1;
                    if len % 3 == 0 {
                        let report = repair(&corrupt).unwrap();
                        let last = report.last_seq_id.0 as usize;
                        let lost: u64 = report.lost.iter().map(|ids| ids.end().0 - ids.start().0 + 1).sum();
                        assert_eq!(lost, report.lost_records, "{context}");
                        let first = report.lost.first().map_or(last as u64 + 1, |ids| ids.start().0);
                        // Records that are no longer provably durable are dropped from the end.
                        assert_repaired(&corrupt, &expected[..last], &(first..last as u64 + 1), &context);
                    }
                }
            }
        }
    }
    assert!(prefixes > sweep.scale(100) && errors > sweep.scale(5), "{prefixes} prefixes, {errors} errors");
}
sweep_tests!(truncated_crashed_log_keeps_whole_batches_or_fails, 5);

fn truncated_closed_log_requires_repair(sweep: &Sweep) {
    let storage = closed_log();
    let expected = records_in(&storage);
    let name = segments(&storage).pop().unwrap();
    let witness = frames(&storage).pop().unwrap();
    assert!(witness.seq_ids.is_empty());
    for len in sweep.sample(lengths(&storage, &name)) {
        let context = format!("cut at {len}");
        let corrupt = cut_at(&storage, &name, len, Cut::Truncated);
        let report = verify(&corrupt);
        assert!(!report.is_clean(), "{context}");
        let error = open(&corrupt.copy().unwrap()).map(|_| ()).unwrap_err();
        assert!(error.is_corruption() && error.to_string().contains(&name), "{context}: {error}");
        if len % 2 == 0 {
            let lost = repair(&corrupt).unwrap().lost;
            let first = lost.first().map_or(expected.len() as u64 + 1, |ids| ids.start().0);
            assert!(len >= witness.start || !lost.is_empty(), "{context}");
            assert_repaired(&corrupt, &expected, &(first..expected.len() as u64 + 1), &context);
        }
    }
}
sweep_tests!(truncated_closed_log_requires_repair, 7);

#[test]
fn zeroed_page_loses_only_its_records() {
    let storage = closed_log();
    let expected = records_in(&storage);
    let frames = frames(&storage);
    for name in segments(&storage) {
        let end = frames.iter().filter(|frame| frame.file == name).map(|frame| frame.end).max().unwrap();
        for page in 1..end.div_ceil(4096) {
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
            assert_eq!(repaired.lost_records, affected.len() as u64, "{context}");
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
        repair(&corrupt).unwrap();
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
