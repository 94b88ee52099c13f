//! Tests that a snapshot replaces its destination atomically and never overwrites unrelated data.

#[cfg(unix)]
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::{fs, io, thread};

use stratalog::storage::DiskStorage;
use stratalog::{CompactOptions, Error, Log, Maintenance, ReadMode, SeqId, check};
use testkit::wrapped::{Hooks, WrappedStorage};
use testkit::{batch, files, quiet_options, read_all, small_options, stream};

fn append_records(log: &Log, from: u64, count: u64) {
    for n in from..from + count {
        log.stream(stream(1)).append(batch(n, 1, 4_000)).unwrap();
    }
}

fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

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
    append_records(&log, 0, 60);
    let target = dir.path().join("copy");
    (dir, log, target)
}

#[test]
#[cfg_attr(windows, ignore = "Windows cannot replace a snapshot")]
fn incremental_snapshot_matches_fresh_snapshot() {
    let (dir, log, target) = setup();
    log.snapshot(&target).unwrap();
    let old_snapshot = Log::open_read_only(&target).unwrap();
    let before = read_all(&old_snapshot);
    append_records(&log, 60, 40);
    log.stream(stream(1)).purge(SeqId(30)).unwrap();
    let incremental = log.snapshot(&target).unwrap();
    let fresh = log.snapshot(dir.path().join("fresh")).unwrap();
    assert_eq!(
        (incremental.seq_id, incremental.segments, incremental.bytes),
        (fresh.seq_id, fresh.segments, fresh.bytes)
    );
    assert!(incremental.written_bytes < 100_000, "{incremental:?}");

    let is_comparable = |name: &str| !name.starts_with("ORIGIN");
    let (mut actual, mut expected) = (files(&target), files(&dir.path().join("fresh")));
    actual.retain(|name, _| is_comparable(name));
    expected.retain(|name, _| is_comparable(name));
    assert!(actual == expected, "{:?}", names(&target));
    assert_eq!(names(dir.path()), ["copy", "fresh", "log"]);
    // Records read from the replaced snapshot stay valid.
    assert!(before.iter().all(|record| record.payload.len() == 4_000) && before.len() == 60);
}

#[test]
fn unrelated_destination_is_rejected_and_untouched() {
    let (dir, log, target) = setup();
    let other = small_options().open(dir.path().join("other")).unwrap();
    append_records(&other, 0, 5);
    other.snapshot(&target).unwrap();
    let before = files(&target);
    assert!(rejection_reason(log.snapshot(&target)).contains("a snapshot of log"));
    assert_eq!(files(&target), before);
    assert_eq!(rejection_reason(log.snapshot(dir.path().join("log/../log"))), "a log");

    let unrelated = dir.path().join("unrelated");
    fs::create_dir(&unrelated).unwrap();
    fs::write(unrelated.join("notes"), "precious").unwrap();
    assert_eq!(rejection_reason(log.snapshot(&unrelated)), "\"notes\"");
    fs::write(target.join("notes"), "precious").unwrap();
    assert_eq!(rejection_reason(other.snapshot(&target)), "\"notes\"");
    let error = log.snapshot(unrelated.join("notes")).unwrap_err();
    assert!(error.to_string().contains("a file"), "{error}");
    assert!(matches!(log.snapshot("/"), Err(Error::Invalid(_))));
    assert_eq!(names(dir.path()), ["copy", "log", "other", "unrelated"]);
}

#[test]
fn reserved_file_names_are_rejected() {
    let (dir, log, _) = setup();
    let source = dir.path().join("log");
    for name in ["spare", "00000000000000001001.segment", "checkpoint-0"] {
        assert_eq!(rejection_reason(log.snapshot(source.join(name))), "a name reserved for log files");
    }
    log.snapshot(source.join("copy")).unwrap();
    log.close().unwrap();
    assert_eq!(read_all(&small_options().open(source).unwrap()).len(), 60);
}

#[test]
fn snapshot_opened_for_writing_is_not_replaced() {
    let (_dir, log, target) = setup();
    log.snapshot(&target).unwrap();
    let copy = small_options().open(&target).unwrap();
    assert!(rejection_reason(log.snapshot(&target)).contains("a log of its own"));
    copy.stream(stream(1)).append(["new"]).unwrap();
    copy.close().unwrap();
    assert!(rejection_reason(log.snapshot(&target)).contains("a log of its own"));
}

#[test]
#[cfg_attr(windows, ignore = "Windows cannot replace a snapshot")]
fn destination_exists_throughout_replacement() {
    let (_dir, log, target) = setup();
    log.snapshot(&target).unwrap();
    let (done, polls) = (AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        let poller = scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                assert!(target.is_dir());
                polls.fetch_add(1, Ordering::Relaxed);
            }
        });
        for n in 0..20 {
            append_records(&log, 60 + n, 1);
            log.snapshot(&target).unwrap();
        }
        done.store(true, Ordering::Relaxed);
        poller.join().unwrap();
    });
    assert!(polls.into_inner() > 20);
}

#[test]
#[cfg_attr(windows, ignore = "Windows cannot replace a snapshot")]
fn concurrent_snapshots_to_same_destination_are_exclusive() {
    let (_dir, log, target) = setup();
    let results = thread::scope(|scope| {
        let snapshot = || (0..20).map(|_| log.snapshot(&target)).collect::<Vec<_>>();
        let threads: Vec<_> = (0..2).map(|_| scope.spawn(snapshot)).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect::<Vec<_>>()
    });
    assert!(results.iter().any(Result::is_ok));
    assert!(results.iter().all(|result| matches!(result, Ok(_) | Err(Error::Locked { .. }))), "{results:?}");
    log.snapshot(&target).unwrap();
    assert!(read_all(&Log::open_read_only(&target).unwrap()) == read_all(&log));
}

/// Closes a log, copies its files to a new directory in `parent`, and opens the copy.
fn copy_files(log: &Log, parent: &Path) -> Log {
    log.close().unwrap();
    let (source, copy) = (log.path().unwrap(), parent.join("before"));
    fs::create_dir(&copy).unwrap();
    for name in names(source) {
        fs::copy(source.join(&name), copy.join(&name)).unwrap();
    }
    small_options().open(copy).unwrap()
}

#[test]
fn older_state_does_not_replace_newer_snapshot() {
    let (dir, log, target) = setup();
    let older = copy_files(&log, dir.path());
    let log = small_options().open(dir.path().join("log")).unwrap();
    append_records(&log, 60, 5);
    log.snapshot(&target).unwrap();
    assert_eq!(older.id(), log.id());
    assert!(rejection_reason(older.snapshot(&target)).contains("up to SeqId 65"));
}

#[test]
#[cfg_attr(windows, ignore = "a snapshot is never replaced on Windows")]
fn copy_that_has_grown_past_a_snapshot_does_not_replace_it() {
    let changes: [fn(&Log); 4] = [
        |log| append_records(log, 60, 10),
        |log| {
            log.stream(stream(1)).cursor("reader").advance(SeqId(1)).unwrap();
            append_records(log, 60, 10);
        },
        |log| assert!(testkit::fill(log, stream(2), 20) > SeqId(61)),
        |log| {
            testkit::fill(log, stream(2), 20);
            log.stream(stream(2)).delete().unwrap();
        },
    ];
    for (change, lost) in changes.into_iter().flat_map(|change| [(change, stream(1)), (change, stream(3))]) {
        let (dir, log, target) = setup();
        let copy = copy_files(&log, dir.path());
        let log = small_options().open(dir.path().join("log")).unwrap();
        log.stream(lost).append(["only in the snapshot"]).unwrap();
        log.snapshot(&target).unwrap();
        let before = files(&target);
        change(&copy);
        let reason = rejection_reason(copy.snapshot(&target));
        assert!(reason.contains(&format!("other records in stream {lost}")), "{reason}");
        assert!(files(&target) == before);
    }
}

/// Counts reads down, and fails the one that reaches 0.
struct FailingRead(Arc<AtomicI64>);

impl Hooks for FailingRead {
    fn read(&self, _bytes: usize) -> io::Result<()> {
        if self.0.fetch_sub(1, Ordering::SeqCst) == 1 { Err(io::Error::other("injected")) } else { Ok(()) }
    }
}

#[test]
#[cfg_attr(windows, ignore = "a snapshot is never replaced on Windows")]
fn read_error_does_not_hide_that_a_copy_has_diverged() {
    let (dir, log, target) = setup();
    let copy = copy_files(&log, dir.path());
    let log = small_options().open(dir.path().join("log")).unwrap();
    log.stream(stream(1)).append(["only in the snapshot"]).unwrap();
    log.snapshot(&target).unwrap();
    let before = files(&target);
    append_records(&copy, 60, 10);
    copy.close().unwrap();

    let countdown = Arc::new(AtomicI64::new(0));
    let disk = Arc::new(DiskStorage::existing(copy.path().unwrap()).unwrap());
    let storage = WrappedStorage::new(disk, FailingRead(Arc::clone(&countdown)));
    let options = quiet_options().maintenance(Maintenance::Caller).read_mode(ReadMode::Positioned);
    let copy = testkit::open(&options, &storage);
    for failing_read in 1.. {
        countdown.store(failing_read, Ordering::SeqCst);
        let result = copy.snapshot(&target);
        assert!(files(&target) == before, "read {failing_read}: {result:?}");
        if countdown.load(Ordering::SeqCst) > 0 {
            assert!(failing_read > 1 && rejection_reason(result).contains("other records"));
            break;
        }
    }
}

#[test]
#[cfg_attr(windows, ignore = "a snapshot is never replaced on Windows")]
fn snapshot_with_a_damaged_segment_is_replaced() {
    let (_dir, log, target) = setup();
    log.snapshot(&target).unwrap();
    for name in names(&target).iter().filter(|name| name.ends_with(".segment")) {
        let path = target.join(name);
        let bytes = fs::read(&path).unwrap();
        for damaged in [None, Some(&bytes[..bytes.len() / 2]), Some(&vec![1; bytes.len()])] {
            // The file may be shared with the log, so it must not be changed in place.
            fs::remove_file(&path).unwrap();
            damaged.into_iter().for_each(|damaged| fs::write(&path, damaged).unwrap());
            log.snapshot(&target).unwrap();
            assert!(read_all(&Log::open_read_only(&target).unwrap()) == read_all(&log));
        }
    }
}

#[test]
#[cfg_attr(windows, ignore = "there is no staging directory on Windows")]
fn unfinished_snapshot_is_rejected_and_resumed() {
    let (dir, log, target) = setup();
    log.snapshot(&target).unwrap();
    let complete = files(&target);
    // Recreate the states that a crash could leave at various steps.
    let unfinished = dir.path().join("copy.partial");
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
                assert!(text.contains("copy.partial") && text.contains("unfinished"), "{text}");
            }
            other => panic!("expected NotALog, found {other:?}"),
        };
        assert_rejected(Log::open(&unfinished).map(drop));
        assert_rejected(Log::open_read_only(&unfinished).map(drop));
        let storage = || DiskStorage::existing(&unfinished).unwrap();
        assert_rejected(check::verify(&storage(), &mut |_| {}).map(drop));
        assert_rejected(check::repair(Arc::new(storage())).map(drop));
        assert_rejected(check::plan_repair(Arc::new(storage())).map(drop));
        assert_eq!(files(&unfinished), before);

        let report = log.snapshot(&target).unwrap();
        assert!(!unfinished.exists());
        assert!(read_all(&Log::open_read_only(&target).unwrap()) == read_all(&log));
        let actual: Vec<_> = names(&target);
        assert_eq!(actual, complete.keys().cloned().collect::<Vec<_>>(), "{report:?}");
    }
}

/// Simulates a kill after the directories were swapped but before the old one was removed.
#[test]
#[cfg_attr(windows, ignore = "there is no staging directory on Windows")]
fn leftover_snapshot_is_reused_and_removed() {
    let (dir, log, target) = setup();
    log.snapshot(&target).unwrap();
    let leftover = dir.path().join("copy.partial");
    log.snapshot(&leftover).unwrap();
    log.snapshot(&target).unwrap();
    assert!(!leftover.exists());
    // A leftover that has been opened for writing must be kept.
    log.snapshot(&leftover).unwrap();
    small_options().open(&leftover).unwrap().close().unwrap();
    assert_eq!(rejection_reason(log.snapshot(&target)), "a copy of a log");
    assert!(leftover.exists());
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
    // A symbolic link is preserved and its target is replaced.
    let link = dir.path().join("link");
    log.snapshot(dir.path().join("real")).unwrap();
    std::os::unix::fs::symlink("real", &link).unwrap();
    append_records(&log, 60, 1);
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
        assert!(rejection_reason(Log::restore(&target, occupied)).contains("a log") || occupied != &restored);
    }
    let restored_log = small_options().open(&restored).unwrap();
    assert!(read_all(&restored_log) == read_all(&log));
    append_records(&restored_log, 100, 60);
    restored_log.stream(stream(1)).purge(SeqId(80)).unwrap();
    restored_log.close().unwrap();
    assert!(files(&target) == before, "the snapshot changed");
    assert!(matches!(Log::restore(dir.path().join("none"), dir.path().join("new")), Err(Error::Io { .. })));
    assert!(!dir.path().join("new").exists());
}
