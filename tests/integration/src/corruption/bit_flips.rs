//! A flipped bit in committed data is reported with its file and position, both by `verify` and by reads,
//! and affects no other records.

use std::ops::Range;
use std::sync::Arc;

use stratalog::storage::Storage;
use stratalog::{Error, ReadMode};

use super::support::{
    FrameSpan, Sweep, assert_clean, assert_only_lost, assert_repaired, closed_log, copy_with_flip,
    crashed_log, file_names, frames, has_finding, open, options, read_all, records_in, repair, scan_log,
    segments, size, verify,
};

const SEGMENT_HEADER_BYTES: u64 = 128;
const DATA_START: u64 = 4096;

/// Returns the bits of `frame` to flip: a sample, plus the whole header and table if `thorough` is set.
fn bits_to_flip(frame: &FrameSpan, thorough: bool) -> Vec<u64> {
    let body_start = frame.records.first().map_or(frame.end, |record| record.start);
    let header_bits = (frame.start * 8..body_start * 8).filter(|bit| thorough || bit % 61 == 0);
    let body = (body_start * 8..frame.end * 8).filter(|bit| bit % 3001 == 0);
    // The first and last bit of a record, including its padding.
    let edges = frame.records.iter().take(2).flat_map(|record| [record.start * 8, record.end * 8 - 1]);
    header_bits.chain(body).chain(edges).collect()
}

/// Returns whether `error` points to a position within `range` of `file`.
fn points_to(error: &Error, file: &str, range: &Range<u64>) -> bool {
    match error {
        Error::Corrupt(corruption) => corruption.file == file && range.contains(&corruption.position),
        Error::UnsupportedVersion { file: name, .. } => name == file,
        _ => false,
    }
}

fn frame_bit_flip_loses_only_affected_records(sweep: &Sweep) {
    let storage = closed_log();
    assert!(verify(&storage).is_clean());
    let expected = records_in(&storage);
    let frames = frames(&storage);
    assert!(segments(&storage).len() >= 3);
    for (k, frame) in frames.iter().enumerate() {
        let thorough = k % 25 == 0 || k + 1 == frames.len();
        for bit in sweep.sample(bits_to_flip(frame, thorough)) {
            let context = format!("bit {bit} of {}", frame.file);
            let corrupt = copy_with_flip(&storage, &frame.file, bit);
            let (range, affected) = (frame.start..frame.end, frame.affected(bit / 8));
            let report = verify(&corrupt);
            assert!(has_finding(&report, &frame.file, range.clone()), "{context}: {:#?}", report.findings);
            assert_eq!(report.records, expected.len() as u64 - (affected.end - affected.start), "{context}");
            let reported_ids = report.findings.iter().filter_map(|finding| finding.seq_ids.clone()).next();
            assert_eq!(
                reported_ids.map(|ids| ids.start().0..ids.end().0 + 1),
                (!affected.is_empty()).then(|| affected.clone()),
                "{context}"
            );

            let mode = if bit % 2 == 0 { ReadMode::Mapped } else { ReadMode::Positioned };
            let log = options().read_mode(mode).open_storage(Arc::new(corrupt));
            let log = log.unwrap_or_else(|error| panic!("{context}: {error}"));
            let scan = scan_log(&log);
            // A witness frame has no records, and the one after the last record is never read.
            let frame_was_read = !affected.is_empty() || scan.errors.len() == 1;
            assert!(
                !frame_was_read || points_to(&scan.errors[0], &frame.file, &range),
                "{context}: {:?}",
                scan.errors
            );
            if !affected.is_empty() {
                assert_only_lost(&log, &expected, &affected, false, &context);
            }
        }
    }
}
sweep_tests!(frame_bit_flip_loses_only_affected_records, 37);

fn segment_header_bit_flip_is_repaired_without_loss(sweep: &Sweep) {
    let storage = closed_log();
    let expected = records_in(&storage);
    let frames = frames(&storage);
    for name in segments(&storage) {
        let seq_ids: Vec<u64> = frames
            .iter()
            .filter(|frame| frame.file == name)
            .flat_map(|frame| frame.seq_ids.clone())
            .collect();
        let affected = seq_ids.first().copied().unwrap()..seq_ids.last().unwrap() + 1;
        for bit in sweep.sample(0..SEGMENT_HEADER_BYTES * 8) {
            let context = format!("bit {bit} of {name}");
            let corrupt = copy_with_flip(&storage, &name, bit);
            let report = verify(&corrupt);
            assert!(
                has_finding(&report, &name, 0..SEGMENT_HEADER_BYTES),
                "{context}: {:#?}",
                report.findings
            );
            let is_newer_version = report.findings.iter().any(|finding| finding.found.starts_with("version"));
            assert_eq!(
                report.records,
                if is_newer_version {
                    expected.len() as u64 - seq_ids.len() as u64
                } else {
                    expected.len() as u64
                },
                "{context}"
            );
            match open(&corrupt) {
                Ok(log) if !is_newer_version => assert_only_lost(&log, &expected, &affected, false, &context),
                Ok(log) => {
                    let scan = scan_log(&log);
                    assert!(
                        scan.errors.iter().all(|error| points_to(error, &name, &(0..SEGMENT_HEADER_BYTES))),
                        "{context}"
                    );
                    assert_eq!(scan.records.len(), expected.len() - seq_ids.len(), "{context}");
                }
                Err(error) => {
                    assert!(points_to(&error, &name, &(0..SEGMENT_HEADER_BYTES)), "{context}: {error}")
                }
            }
            if bit % 29 == 0 {
                let corrupt = copy_with_flip(&storage, &name, bit);
                match repair(&corrupt) {
                    Ok(_) => assert_repaired(&corrupt, &expected, &(0..0), &context),
                    Err(error) => {
                        assert!(
                            is_newer_version && matches!(error, Error::UnsupportedVersion { .. }),
                            "{context}: {error}"
                        )
                    }
                }
            }
        }
    }
}
sweep_tests!(segment_header_bit_flip_is_repaired_without_loss, 37);

fn checkpoint_or_index_bit_flip_loses_nothing(sweep: &Sweep) {
    for storage in [closed_log(), crashed_log()] {
        let expected = records_in(&storage);
        let files: Vec<String> = ["checkpoint-0", "checkpoint-1"]
            .into_iter()
            .map(String::from)
            .chain(file_names(&storage, ".index"))
            .collect();
        assert!(files.len() >= 2, "{files:?}");
        for name in files {
            let len = size(&storage, &name);
            let bits =
                (0..len * 8).filter(|bit| bit % if *bit < SEGMENT_HEADER_BYTES * 8 { 7 } else { 31 } == 0);
            for bit in sweep.sample(bits) {
                let context = format!("bit {bit} of {name}");
                let corrupt = copy_with_flip(&storage, &name, bit);
                assert!(has_finding(&verify(&corrupt), &name, 0..len), "{context}");
                match open(&corrupt) {
                    Ok(log) if bit % 4 == 0 => assert_only_lost(&log, &expected, &(0..0), false, &context),
                    Ok(log) => assert_eq!(read_all(&log), expected, "{context}"),
                    Err(error @ Error::UnsupportedVersion { .. }) => {
                        assert!(points_to(&error, &name, &(0..len)), "{context}: {error}")
                    }
                    Err(error) => panic!("{context}: {error}"),
                }
                if bit % 3 == 0 {
                    let corrupt = copy_with_flip(&storage, &name, bit);
                    match repair(&corrupt) {
                        Ok(_) => assert_repaired(&corrupt, &expected, &(0..0), &context),
                        Err(error) => {
                            assert!(matches!(error, Error::UnsupportedVersion { .. }), "{context}: {error}")
                        }
                    }
                }
            }
        }
    }
}
sweep_tests!(checkpoint_or_index_bit_flip_loses_nothing, 37);

fn bit_flip_in_unused_space_is_harmless(sweep: &Sweep) {
    for storage in [closed_log(), crashed_log()] {
        let expected = records_in(&storage);
        let frames = frames(&storage);
        for name in segments(&storage) {
            let end = frames
                .iter()
                .filter(|frame| frame.file == name)
                .map(|frame| frame.end)
                .max()
                .unwrap_or(DATA_START);
            let len = size(&storage, &name);
            let unused = (SEGMENT_HEADER_BYTES..DATA_START)
                .chain(end..len)
                .filter(|byte| byte % 97 == 0 || *byte == end || byte + 1 == len);
            for byte in sweep.sample(unused) {
                let context = format!("byte {byte} of {name}");
                let corrupt = copy_with_flip(&storage, &name, byte * 8 + byte % 8);
                assert_clean(&corrupt, &context);
                assert_eq!(read_all(&open(&corrupt).unwrap()), expected, "{context}");
            }
        }
    }
}
sweep_tests!(bit_flip_in_unused_space_is_harmless, 7);

fn bit_flip_after_checkpoint_fails_open_or_tears_tail(sweep: &Sweep) {
    let storage = crashed_log();
    let expected = records_in(&storage);
    let frames = frames(&storage);
    let (mut open_errors, mut torn_tails, mut read_errors) = (0, 0, 0);
    for frame in frames.iter().rev().take(30) {
        for bit in sweep.sample(bits_to_flip(frame, false)) {
            let context = format!("bit {bit} of {}", frame.file);
            let corrupt = copy_with_flip(&storage, &frame.file, bit);
            let report = verify(&corrupt);
            match open(&corrupt.copy().unwrap()) {
                Err(error) => {
                    assert!(points_to(&error, &frame.file, &(frame.start..frame.end)), "{context}: {error}");
                    assert!(
                        has_finding(&report, &frame.file, frame.start..frame.end),
                        "{context}: {:#?}",
                        report.findings
                    );
                    open_errors += 1;
                    if bit % 3 == 0 {
                        let repaired = repair(&corrupt).unwrap();
                        let affected = frame.affected(bit / 8);
                        assert_eq!(repaired.lost_records, affected.end - affected.start, "{context}");
                        assert_repaired(&corrupt, &expected, &affected, &context);
                    }
                }
                Ok(log) if log.recovery().torn_tail.is_some() => {
                    let remaining = scan_log(&log);
                    assert!(remaining.errors.is_empty(), "{context}");
                    assert_eq!(remaining.records, expected[..remaining.records.len()], "{context}");
                    assert_eq!(remaining.records.len() as u64, frame.seq_ids.start - 1, "{context}");
                    assert!(report.is_clean(), "{context}: {:#?}", report.findings);
                    torn_tails += 1;
                }
                Ok(log) => {
                    assert!(
                        has_finding(&report, &frame.file, frame.start..frame.end),
                        "{context}: {:#?}",
                        report.findings
                    );
                    assert_only_lost(&log, &expected, &frame.affected(bit / 8), false, &context);
                    read_errors += 1;
                }
            }
        }
    }
    assert!(
        open_errors > sweep.scale(30) && torn_tails > sweep.scale(5) && read_errors > sweep.scale(5),
        "{open_errors} open errors, {torn_tails} torn tails, {read_errors} read errors"
    );
}
sweep_tests!(bit_flip_after_checkpoint_fails_open_or_tears_tail, 5);

#[test]
fn corruption_is_detected_without_indexes() {
    let storage = closed_log();
    let expected = records_in(&storage);
    for name in file_names(&storage, ".index") {
        storage.remove(&name).unwrap();
    }
    for frame in frames(&storage).iter().filter(|frame| !frame.seq_ids.is_empty()) {
        let bit = frame.start * 8 + 131;
        let corrupt = copy_with_flip(&storage, &frame.file, bit);
        let log = open(&corrupt).unwrap();
        assert_only_lost(&log, &expected, &frame.seq_ids, false, &format!("bit {bit} of {}", frame.file));
    }
}

fn repair_keeps_unaffected_records(sweep: &Sweep) {
    let storage = closed_log();
    let expected = records_in(&storage);
    for (k, frame) in frames(&storage).iter().enumerate() {
        let bits = bits_to_flip(frame, false).into_iter().step_by(if k % 9 == 0 { 2 } else { 7 });
        for bit in sweep.sample(bits) {
            let context = format!("bit {bit} of {}", frame.file);
            let corrupt = copy_with_flip(&storage, &frame.file, bit);
            let (affected, before) = (frame.affected(bit / 8), verify(&corrupt));
            let report = repair(&corrupt).unwrap();
            assert_eq!(report.findings, before.findings, "{context}");
            assert_eq!(report.lost_records, affected.end - affected.start, "{context}");
            assert_eq!(report.last_seq_id.0, expected.len() as u64, "{context}");
            assert!(report.quarantined.iter().all(|name| size(&corrupt, name) > 0), "{context}");
            assert_repaired(&corrupt, &expected, &affected, &context);
        }
    }
}
sweep_tests!(repair_keeps_unaffected_records, 11);
