//! Missing, renamed, duplicated, empty and foreign files are either reported or rebuilt without loss.

use std::sync::Arc;

use stratalog::check::{self, Severity};
use stratalog::storage::{DiskStorage, MemoryStorage, Storage};
use stratalog::{CompactOptions, Error};
use testkit::faults::FaultyStorage;

use super::support::{
    append, assert_only_lost, assert_repaired, closed_log, copy, copy_with_flip, crashed_log, file_names,
    fill, flip_bit, frames, has_finding, image, open, options, read_all, read_file, records_in,
    remove_checkpoints, repair, repair_directory, scan_log, segments, size, stream, truncate, verify, write,
};

/// Returns the SeqIds in an intact segment.
fn segment_seq_ids(storage: &MemoryStorage, name: &str) -> std::ops::Range<u64> {
    let frames = frames(storage);
    let mut in_file = frames.iter().filter(|frame| frame.file == name && !frame.seq_ids.is_empty());
    let first = in_file.next().unwrap().seq_ids.clone();
    first.start..in_file.next_back().map_or(first.end, |last| last.seq_ids.end)
}

/// Asserts that `verify` reports one of `files`, as does opening or reading the log.
fn assert_reported(storage: &MemoryStorage, files: &[&str], context: &str) {
    let errors = match open(&storage.copy().unwrap()) {
        Err(error) => vec![error],
        Ok(log) => scan_log(&log).errors,
    };
    assert!(!errors.is_empty(), "{context}: not detected");
    for error in &errors {
        assert!(files.iter().any(|file| error.to_string().contains(file)), "{context}: {error}");
    }
    let report = verify(storage);
    assert!(!report.is_clean(), "{context}");
    assert!(
        files.iter().any(|file| report
            .findings
            .iter()
            .any(|finding| finding.severity == Severity::Corruption && finding.file == *file)),
        "{context}: {:#?}",
        report.findings
    );
}

#[test]
fn missing_segment_is_reported_and_replaced() {
    for storage in [closed_log(), crashed_log()] {
        let expected = records_in(&storage);
        let all_segments = segments(&storage);
        for name in &all_segments[..all_segments.len() - 1] {
            let corrupt = storage.copy().unwrap();
            corrupt.remove(name).unwrap();
            assert_reported(&corrupt, &[name], name);
            let report = repair(&corrupt).unwrap();
            let affected = segment_seq_ids(&storage, name);
            assert_eq!(report.lost_records(), affected.end - affected.start, "{name}");
            assert_repaired(&corrupt, &expected, &affected, name);
        }
    }
}

#[test]
fn missing_last_segment_of_closed_log_is_reported() {
    let storage = closed_log();
    let expected = records_in(&storage);
    let name = segments(&storage).pop().unwrap();
    let corrupt = storage.copy().unwrap();
    corrupt.remove(&name).unwrap();
    assert_reported(&corrupt, &[&name], &name);
    _ = repair(&corrupt).unwrap();
    assert_repaired(&corrupt, &expected, &segment_seq_ids(&storage, &name), &name);
}

#[test]
fn missing_segment_is_reported_without_checkpoints() {
    let storage = crashed_log();
    let expected = records_in(&storage);
    remove_checkpoints(&storage);
    let all_segments = segments(&storage);
    for name in &all_segments[..all_segments.len() - 1] {
        let corrupt = storage.copy().unwrap();
        corrupt.remove(name).unwrap();
        let error = open(&corrupt.copy().unwrap()).map(|_| ()).unwrap_err();
        assert!(error.is_corruption(), "{name}: {error}");
        assert!(
            verify(&corrupt)
                .findings
                .iter()
                .any(|finding| finding.severity == Severity::Corruption && finding.file == *name),
            "{name}"
        );
        _ = repair(&corrupt).unwrap();
        assert_repaired(&corrupt, &expected, &segment_seq_ids(&storage, name), name);
    }
}

#[test]
fn repair_restores_segment_name() {
    let storage = closed_log();
    let expected = records_in(&storage);
    for name in segments(&storage) {
        for to in ["00000000000000000003.segment", "00000000000009999999.segment"] {
            let corrupt = storage.copy().unwrap();
            corrupt.rename(&name, to).unwrap();
            assert_reported(&corrupt, &[&name, to], &name);
            let report = repair(&corrupt).unwrap();
            assert_eq!(report.lost_records(), 0, "{name}");
            assert_repaired(&corrupt, &expected, &(0..0), &name);
        }
    }
}

#[test]
fn swapped_segments_lose_nothing() {
    let storage = closed_log();
    let names = segments(&storage);
    let corrupt = storage.copy().unwrap();
    let a = read_file(&storage, &names[0]);
    let b = read_file(&storage, &names[1]);
    write(&corrupt, &names[0], &b);
    write(&corrupt, &names[1], &a);
    assert_reported(&corrupt, &[&names[0], &names[1]], "swapped");
    assert_eq!(repair(&corrupt).unwrap().streams, []);
    assert_repaired(&corrupt, &records_in(&storage), &(0..0), "swapped");
}

#[test]
fn duplicate_segment_is_left_out() {
    let storage = closed_log();
    let expected = records_in(&storage);
    for name in segments(&storage) {
        let corrupt = storage.copy().unwrap();
        let stray = "00000000000000000077.segment";
        copy(&corrupt, &name, stray);
        assert_reported(&corrupt, &[stray], &name);
        let report = repair(&corrupt).unwrap();
        assert_eq!(report.streams, [], "{name}");
        assert_repaired(&corrupt, &expected, &(0..0), &name);
    }
}

#[test]
fn overwritten_segment_loses_only_its_records() {
    let storage = closed_log();
    let expected = records_in(&storage);
    let names = segments(&storage);
    let corrupt = storage.copy().unwrap();
    copy(&corrupt, &names[0], &names[1]);
    assert_reported(&corrupt, &[&names[1]], "overwritten");
    _ = repair(&corrupt).unwrap();
    assert_repaired(&corrupt, &expected, &segment_seq_ids(&storage, &names[1]), "overwritten");
}

#[test]
fn empty_or_zeroed_segment_is_reported_and_replaced() {
    for storage in [closed_log(), crashed_log()] {
        let expected = records_in(&storage);
        let all_segments = segments(&storage);
        for name in &all_segments[..all_segments.len() - 1] {
            for zeroed in [false, true] {
                let corrupt = storage.copy().unwrap();
                let len = size(&corrupt, name);
                truncate(&corrupt, name, 0);
                truncate(&corrupt, name, if zeroed { len } else { 0 });
                assert_reported(&corrupt, &[name], name);
                _ = repair(&corrupt).unwrap();
                assert_repaired(&corrupt, &expected, &segment_seq_ids(&storage, name), name);
            }
        }
    }
}

#[test]
fn trailing_segment_without_header_is_replaced() {
    for storage in [closed_log(), crashed_log()] {
        let expected = records_in(&storage);
        let name = format!("{:020}.segment", expected.len() + 1);
        for bytes in [Vec::new(), vec![0; 4096], vec![7; 9000]] {
            let corrupt = storage.copy().unwrap();
            write(&corrupt, &name, &bytes);
            let error = open(&corrupt.copy().unwrap()).map(|_| ()).unwrap_err();
            assert!(error.is_corruption() && error.to_string().contains(&name), "{error}");
            assert!(has_finding(&verify(&corrupt), &name, 0..1));
            assert_eq!(repair(&corrupt).unwrap().lost_records(), 0);
            assert_repaired(&corrupt, &expected, &(0..0), &name);
        }
    }
}

#[test]
fn foreign_segment_is_left_out() {
    let storage = closed_log();
    let expected = records_in(&storage);
    // Advance the deterministic generator so that the other log gets a different ID.
    let other = MemoryStorage::new();
    other.random();
    let log = open(&other).unwrap();
    fill(&log, 0..20);
    log.close().unwrap();
    let foreign = segments(&other).remove(0);
    for name in segments(&storage) {
        let corrupt = storage.copy().unwrap();
        write(&corrupt, &name, &read_file(&other, &foreign));
        assert_reported(&corrupt, &[&name], &name);
        _ = repair(&corrupt).unwrap();
        assert_repaired(&corrupt, &expected, &segment_seq_ids(&storage, &name), &name);
    }
}

#[test]
fn foreign_checkpoint_is_reported() {
    let storage = closed_log();
    let expected = records_in(&storage);
    let other = MemoryStorage::new();
    other.random();
    let log = open(&other).unwrap();
    fill(&log, 0..60);
    log.close().unwrap();
    for name in ["checkpoint-0", "checkpoint-1"] {
        let corrupt = storage.copy().unwrap();
        write(&corrupt, name, &read_file(&other, name));
        let report = verify(&corrupt);
        assert!(has_finding(&report, name, 0..200), "{:#?}", report.findings);
        _ = repair(&corrupt).unwrap();
        assert_repaired(&corrupt, &expected, &(0..0), name);
    }
}

#[test]
fn verify_and_repair_reject_newer_segment_version() {
    let storage = closed_log();
    for name in segments(&storage) {
        let corrupt = storage.copy().unwrap();
        flip_bit(&corrupt, &name, 8 * 8 + 1);
        // Change the checksum too, or the new version would be recognized as a flipped bit.
        flip_bit(&corrupt, &name, 12 * 8);
        let before = image(&corrupt);
        for error in [
            stratalog::check::verify_storage(&corrupt, &mut |_| {}).unwrap_err(),
            repair(&corrupt).unwrap_err(),
        ] {
            assert!(matches!(&error, Error::UnsupportedVersion { file, .. } if *file == name), "{error}");
        }
        assert_eq!(image(&corrupt), before);
    }
}

#[test]
fn corrupt_or_missing_checkpoints_lose_nothing() {
    for storage in [closed_log(), crashed_log()] {
        let expected = records_in(&storage);
        let a = "checkpoint-0";
        let b = "checkpoint-1";
        for (truncated, files) in [
            (true, vec![a]),
            (true, vec![b]),
            (true, vec![a, b]),
            (false, vec![a]),
            (false, vec![b]),
            (false, vec![a, b]),
        ] {
            let corrupt = storage.copy().unwrap();
            for name in &files {
                if truncated { truncate(&corrupt, name, 40) } else { corrupt.remove(name).unwrap() }
            }
            let report = verify(&corrupt);
            assert_eq!(report.is_clean(), !truncated, "{files:?}: {:#?}", report.findings);
            assert!(
                report.findings.iter().all(|finding| finding.severity < Severity::Corruption),
                "{files:?}"
            );
            assert_eq!(records_in(&corrupt), expected, "{files:?}");
            assert_eq!(repair(&corrupt).unwrap().streams, [], "{files:?}");
            assert_repaired(&corrupt, &expected, &(0..0), &format!("{files:?}"));
        }
    }
}

#[test]
fn corrupt_missing_or_stale_indexes_lose_nothing() {
    let storage = closed_log();
    let expected = records_in(&storage);
    let indexes = file_names(&storage, ".index");
    assert!(indexes.len() >= 3);
    for name in &indexes {
        let corrupt = storage.copy().unwrap();
        truncate(&corrupt, name, size(&storage, name) - 8);
        let report = verify(&corrupt);
        assert!(
            has_finding(&report, name, 0..1_000_000)
                && report.findings.iter().all(|finding| finding.severity < Severity::Corruption)
        );
        assert_eq!(records_in(&corrupt), expected);
        assert_eq!(repair(&corrupt).unwrap().streams, []);
        assert_repaired(&corrupt, &expected, &(0..0), name);

        let corrupt = storage.copy().unwrap();
        corrupt.remove(name).unwrap();
        assert!(verify(&corrupt).is_clean());
        assert_repaired(&corrupt, &expected, &(0..0), name);
    }
    // An index that belongs to another segment is treated as stale.
    let corrupt = storage.copy().unwrap();
    copy(&corrupt, &indexes[0], &indexes[1]);
    let report = verify(&corrupt);
    assert!(report.is_clean() && report.findings.iter().any(|finding| finding.file == indexes[1]));
    assert_repaired(&corrupt, &expected, &(0..0), "stale index");
}

#[test]
fn unknown_files_are_reported_and_untouched() {
    let storage = closed_log();
    let expected = records_in(&storage);
    write(&storage, "notes.txt", b"foreign");
    write(&storage, "00000000000000000001.segment.tmp", b"incomplete");
    let report = verify(&storage);
    assert!(report.is_clean());
    assert!(report.findings.iter().any(|finding| finding.file == "notes.txt"));
    flip_bit(&storage, &segments(&storage)[0], 4096 * 8);
    _ = repair(&storage).unwrap();
    let affected = frames(&closed_log())[0].seq_ids.clone();
    assert_repaired(&storage, &expected, &affected, "with a foreign file");

    let foreign = MemoryStorage::new();
    write(&foreign, "notes.txt", b"foreign");
    for error in [check::verify_storage(&foreign, &mut |_| {}).map(|_| ()), repair(&foreign).map(|_| ())] {
        assert!(matches!(error, Err(Error::NotALog { .. })), "{error:?}");
    }
    assert_eq!(file_names(&foreign, ""), ["notes.txt"]);
}

/// The log writes to its lock file, so following a link could overwrite another file.
#[test]
#[cfg(unix)] // Symbolic links need privileges on Windows.
fn symlinked_lock_file_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let target = dir.path().join("foreign");
    options().open(&log).unwrap().stream("s").append(stratalog::Batch::one(b"a")).unwrap();
    assert!(log.join("checkpoint-0").exists() || log.join("checkpoint-1").exists());
    std::fs::write(&target, "precious").unwrap();
    std::fs::remove_file(log.join("LOCK")).unwrap();
    std::os::unix::fs::symlink(&target, log.join("LOCK")).unwrap();
    let error = options().open(&log).unwrap_err();
    assert!(error.to_string().contains("LOCK"), "{error}");
    assert_eq!(std::fs::read(&target).unwrap(), b"precious");
}

#[test]
fn non_regular_file_is_reported() {
    let storage = closed_log();
    for entry in storage.list().unwrap() {
        // Symbolic links need privileges on Windows.
        for link in [false, true].into_iter().filter(|link| cfg!(unix) || !link) {
            let dir = tempfile::tempdir().unwrap();
            for (name, bytes) in image(&storage) {
                std::fs::write(dir.path().join(name), bytes).unwrap();
            }
            let path = dir.path().join(&entry.name);
            std::fs::remove_file(&path).unwrap();
            if link {
                #[cfg(unix)]
                std::os::unix::fs::symlink(dir.path().join("elsewhere"), &path).unwrap();
            } else {
                std::fs::create_dir(&path).unwrap();
            }
            let error = options().open(dir.path()).map(|_| ()).unwrap_err();
            assert!(error.to_string().contains(&entry.name), "{error}");
            let disk: Arc<dyn Storage> = Arc::new(DiskStorage::existing(dir.path()).unwrap());
            let report = check::verify_storage(disk.as_ref(), &mut |_| {}).unwrap();
            assert!(
                !report.is_clean()
                    && report
                        .findings
                        .iter()
                        .any(|finding| finding.file == entry.name && finding.severity == Severity::Corruption)
            );
            let error = repair_directory(dir.path()).unwrap_err();
            assert!(error.to_string().contains(&entry.name), "{error}");
        }
    }
}

#[test]
fn verify_and_repair_work_on_disk() {
    let dir = tempfile::tempdir().unwrap();
    let log = options().open(dir.path()).unwrap();
    fill(&log, 0..66);
    let expected = read_all(&log);
    let disk: Arc<dyn Storage> = Arc::new(DiskStorage::existing(dir.path()).unwrap());
    // Verification works while the log is open, but repair does not.
    let report = check::verify_storage(disk.as_ref(), &mut |_| {}).unwrap();
    assert!(report.is_clean() && report.records == expected.len() as u64, "{:#?}", report.findings);
    assert!(matches!(repair_directory(dir.path()), Err(Error::Locked { .. })));
    log.close().unwrap();
    let frame = frames(disk.as_ref()).into_iter().nth(20).unwrap();
    flip_bit(disk.as_ref(), &frame.file, frame.records[0].start * 8);
    let mut last = 0;
    let mut steps = 0;
    let report = check::verify_storage(disk.as_ref(), &mut |progress| {
        assert!(progress.done >= last && progress.done <= progress.total, "{progress:?}");
        (last, steps) = (progress.done, steps + 1);
    })
    .unwrap();
    assert!(!report.is_clean() && steps > 3 && last == report.bytes, "{last} of {}", report.bytes);
    let before = testkit::files(dir.path());
    let other = tempfile::tempdir().unwrap();
    let target = other.path().join("repaired");
    assert_eq!(check::repair(dir.path(), &target, &mut |_| {}).unwrap().lost_records(), 1);
    #[cfg(unix)]
    for name in segments(disk.as_ref()) {
        let links = std::os::unix::fs::MetadataExt::nlink(&target.join(&name).metadata().unwrap());
        assert_eq!(links, if name == frame.file { 1 } else { 2 }, "{name}");
    }
    let error = check::repair(dir.path(), &target, &mut |_| {}).unwrap_err();
    assert!(matches!(error, Error::InvalidDestination { .. }), "{error}");
    let log = options().open(&target).unwrap();
    let scan = scan_log(&log);
    assert!(matches!(scan.errors[..], [Error::Gone { .. }]), "{:?}", scan.errors);
    assert_eq!(scan.records.len(), expected.len() - 1);
    append(&log, 500);
    log.stream(stream(0)).delete().unwrap();
    log.compact(&CompactOptions::new()).unwrap();
    log.close().unwrap();
    assert!(verify(&DiskStorage::existing(&target).unwrap()).is_clean());
    assert!(testkit::files(dir.path()) == before, "the damaged log was changed");
}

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

#[test]
fn unreadable_file_that_the_log_does_not_need_is_left_out_of_a_repair() {
    for failing in ["open:spare", "open:00000000000000000001-4096.aside", "open:stratalog.ages"] {
        let log = closed_log();
        let name = failing.trim_start_matches("open:");
        let expected = records_in(&log);
        write(&log, name, b"unreadable");
        let storage = FaultyStorage::wrap(log);
        let repaired = MemoryStorage::new();
        storage.fail(failing, std::io::ErrorKind::Other);
        _ = check::repair_storage(&storage, &repaired, &mut |_| {}).unwrap();
        assert_eq!(records_in(&repaired), expected);
        let report = verify(&storage);
        assert!(
            report.is_clean() && report.findings.iter().any(|finding| finding.file == name),
            "{report:#?}"
        );
    }
}
