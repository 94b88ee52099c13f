//! Tests that a snapshot goes only into a new or empty directory.

#[cfg(unix)]
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::{fs, thread};

use stratalog::storage::DiskStorage;
use stratalog::{Error, Log, Maintenance, check};
use testkit::{files, fill, quiet_options, read_all, small_options, stream};

#[track_caller]
fn rejection_reason(result: stratalog::Result<impl std::fmt::Debug>) -> String {
    match result {
        Err(Error::InvalidDestination { found, .. }) => found,
        other => panic!("expected InvalidDestination, found {other:?}"),
    }
}

/// Returns a log with several segments and a path for its snapshot.
fn setup() -> (tempfile::TempDir, Log, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    // The log must not write anything in the background between two snapshots.
    let options = quiet_options().maintenance(Maintenance::Caller);
    let log = options.open(dir.path().join("log")).unwrap();
    fill(&log, stream(1), 60);
    let target = dir.path().join("copy");
    (dir, log, target)
}

#[test]
fn occupied_destination_is_rejected_and_untouched() {
    let (dir, log, target) = setup();
    log.snapshot(&target).unwrap();
    let before = files(&target);
    fill(&log, stream(1), 5);
    let error = log.snapshot(&target).unwrap_err().to_string();
    assert!(error.contains("expected a new or empty directory, found a copy of a log"), "{error}");
    assert!(files(&target) == before);
    assert_eq!(rejection_reason(log.snapshot(dir.path().join("log/../log"))), "a log");

    let unrelated = dir.path().join("unrelated");
    fs::create_dir(&unrelated).unwrap();
    fs::write(unrelated.join("notes"), "precious").unwrap();
    assert_eq!(rejection_reason(log.snapshot(&unrelated)), "\"notes\"");
    let error = log.snapshot(unrelated.join("notes")).unwrap_err();
    assert!(error.to_string().contains("a file"), "{error}");
    assert!(matches!(log.snapshot("/"), Err(Error::InvalidDestination { .. })));
    assert_eq!(files(dir.path()).into_keys().collect::<Vec<_>>(), ["copy", "log", "unrelated"]);
}

#[test]
fn reserved_file_names_are_rejected() {
    let (dir, log, _) = setup();
    let source = dir.path().join("log");
    for name in ["spare", "00000000000000001001.segment", "checkpoint-0", "ORIGIN/copy"] {
        assert_eq!(rejection_reason(log.snapshot(source.join(name))), "a name reserved for log files");
    }
    log.snapshot(source.join("copy")).unwrap();
    log.close().unwrap();
    assert_eq!(read_all(&small_options().open(source).unwrap()).len(), 60);
}

#[test]
fn concurrent_snapshots_to_same_destination_are_exclusive() {
    let (_dir, log, target) = setup();
    let results = thread::scope(|scope| {
        let threads: Vec<_> = (0..4).map(|_| scope.spawn(|| log.snapshot(&target))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect::<Vec<_>>()
    });
    let is_refused =
        |result: &&_| matches!(result, Err(Error::Locked { .. } | Error::InvalidDestination { .. }));
    assert_eq!(results.iter().filter(is_refused).count(), 3, "{results:?}");
    assert!(read_all(&Log::open_read_only(&target).unwrap()) == read_all(&log));
}

#[test]
fn unfinished_snapshot_is_rejected() {
    let (dir, log, target) = setup();
    log.snapshot(&target).unwrap();
    let complete = files(&target);
    // Recreate the states that a crash could leave at various steps.
    let unfinished = dir.path().join("killed");
    let copy_except = |omitted: &[&str]| {
        fs::create_dir(&unfinished).unwrap();
        for (name, bytes) in
            complete.iter().filter(|(name, _)| !omitted.iter().any(|pattern| name.contains(pattern)))
        {
            let name = if name == "ORIGIN" { "ORIGIN.tmp" } else { name };
            fs::write(unfinished.join(name), bytes).unwrap();
        }
    };
    for omitted in [&[][..], &["checkpoint"], &["checkpoint", "index", "00001.segment"], &["0"]] {
        copy_except(omitted);
        let before = files(&unfinished);
        let assert_rejected = |result: stratalog::Result<()>| match result {
            Err(error @ Error::NotALog { .. }) => {
                let text = error.to_string();
                assert!(text.contains("killed") && text.contains("unfinished"), "{text}");
            }
            other => panic!("expected NotALog, found {other:?}"),
        };
        assert_rejected(Log::open(&unfinished).map(drop));
        assert_rejected(Log::open_read_only(&unfinished).map(drop));
        let storage = || DiskStorage::existing(&unfinished).unwrap();
        assert_rejected(check::verify_storage(&storage(), &mut |_| {}).map(drop));
        assert_rejected(
            check::repair(&unfinished, unfinished.with_file_name("repaired"), &mut |_| {}).map(drop),
        );
        assert!(rejection_reason(log.snapshot(&unfinished)).contains("unfinished"));
        assert!(rejection_reason(Log::restore(&target, &unfinished)).contains("unfinished"));
        assert_eq!(files(&unfinished), before);
        testkit::remove_directory(&unfinished);
    }
}

#[test]
#[cfg(unix)] // Symbolic links need privileges on Windows.
fn empty_directory_is_filled_in_place() {
    let (dir, log, _) = setup();
    let empty = dir.path().join("empty");
    fs::create_dir_all(empty.join("lost+found")).unwrap();
    let inode = fs::metadata(&empty).unwrap().ino();
    log.snapshot(&empty).unwrap();
    assert_eq!(fs::metadata(&empty).unwrap().ino(), inode);
    assert!(read_all(&Log::open_read_only(&empty).unwrap()) == read_all(&log));
    // A symbolic link is preserved and its target is filled.
    let link = dir.path().join("link");
    fs::create_dir(dir.path().join("real")).unwrap();
    std::os::unix::fs::symlink("real", &link).unwrap();
    log.snapshot(&link).unwrap();
    assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
    assert!(read_all(&Log::open_read_only(dir.path().join("real")).unwrap()) == read_all(&log));
}

#[test]
fn restore_creates_log_and_never_overwrites() {
    let (dir, log, target) = setup();
    log.snapshot(&target).unwrap();
    let before = files(&target);
    let restored = dir.path().join("deep/restored");
    let report = Log::restore(&target, &restored).unwrap();
    // Windows copies the files instead of linking them.
    assert!(cfg!(windows) || report.written_bytes < 10_000, "{report:?}");
    for occupied in [&restored, &target, &dir.path().join("log")] {
        assert!(rejection_reason(Log::restore(&target, occupied)).contains("a log"));
    }
    let restored_log = small_options().open(&restored).unwrap();
    assert!(read_all(&restored_log) == read_all(&log));
    fill(&restored_log, stream(1), 60);
    restored_log.stream(stream(1)).purge(testkit::seq_at(&restored_log, stream(1), 80)).unwrap();
    restored_log.close().unwrap();
    assert!(files(&target) == before, "the snapshot changed");
    assert!(matches!(Log::restore(dir.path().join("none"), dir.path().join("new")), Err(Error::Io { .. })));
    assert!(!dir.path().join("new").exists());
}
