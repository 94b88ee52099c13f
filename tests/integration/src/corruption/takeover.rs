//! A writer stops once another has opened its log without seeing the lock.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use stratalog::storage::{DiskStorage, MemoryStorage, Storage};
use stratalog::{CompactOptions, Durability, Error, ErrorKind, Log, Options, ReadMode, Result};
use testkit::takeover::{store_other_token, take_over};
use testkit::wrapped::{HookedStorage, Hooks, WrappedStorage, no_hook};
use testkit::{files, fill, manual_options, open, read_all, segment_names, stream, wait_until};

use super::support::assert_intact;

type Change = fn(&Log) -> Result<()>;

const CHANGES: [(&str, Change); 10] = [
    ("append", append),
    ("append to a new segment", |log| log.stream(stream(1)).append([[7; 60_000]]).map(drop)),
    ("submit", |log| log.stream(stream(1)).submit(["late"])?.wait().map(drop)),
    ("advance", |log| log.stream(stream(1)).cursor("c").advance(log.committed()).map(drop)),
    ("purge", |log| log.stream(stream(1)).purge(log.committed()).map(drop)),
    ("delete", |log| log.stream(stream(1)).delete()),
    ("checkpoint", Log::checkpoint),
    ("compact", |log| log.compact(&CompactOptions::new()).map(drop)),
    ("check_writable", |log| log.admin().check_writable()),
    ("close", Log::close),
];

fn append(log: &Log) -> Result<()> {
    log.stream(stream(1)).append(["late"]).map(drop)
}

#[track_caller]
fn assert_taken_over(result: Result<()>, context: &str) {
    let error = result.expect_err(context);
    assert!(matches!(error, Error::TakenOver { .. }), "{context}: {error}");
    assert!(error.kind() == ErrorKind::Stop && error.to_string().contains("has two writers"), "{error}");
}

/// Opens a log that has a spare, and garbage for a compaction.
fn open_older(directory: &Path) -> Log {
    let log = manual_options().compact_in_background(None).open(directory).unwrap();
    log.stream(stream(2)).purge(fill(&log, stream(2), 5)).unwrap();
    fill(&log, stream(1), 35);
    log.run_maintenance().unwrap();
    log
}

#[test]
fn older_writer_acknowledges_nothing_and_changes_no_file() {
    for (name, change) in CHANGES {
        let directory = tempfile::tempdir().unwrap();
        let older = open_older(directory.path());
        let own_segment = segment_names(&DiskStorage::existing(directory.path()).unwrap()).pop().unwrap();
        let newer = take_over(&manual_options(), directory.path());
        assert!(read_all(&newer) == read_all(&older), "{name}");
        fill(&newer, stream(1), 3);
        let before = files(directory.path());

        assert_taken_over(change(&older), name);
        // The change may have extended the older writer's own segment before it found the other token.
        let after = files(directory.path());
        assert!(after.keys().eq(before.keys()), "{name}");
        for (file, bytes) in &after {
            assert!(
                bytes == &before[file] || (*file == own_segment && bytes.starts_with(&before[file])),
                "{name}: {file}"
            );
        }
        CHANGES.iter().for_each(|(next, change)| assert!(change(&older).is_err(), "{next} after {name}"));
        assert!(files(directory.path()) == after, "a file has changed after {name}");

        let expected = read_all(&newer);
        newer.close().unwrap();
        assert_intact(directory.path(), &manual_options(), &expected);
    }
}

/// The newer writer has sealed the segment that the late append reaches, and may have compacted or freed those after it.
#[test]
fn late_durable_append_does_not_harm_the_newer_writer() {
    for (new_records, is_closed) in [(0, false), (0, true), (60, false), (60, true)] {
        let directory = tempfile::tempdir().unwrap();
        let older = open_older(directory.path());
        let options = manual_options().compact_in_background(None);
        let mut newer = take_over(&options, directory.path());
        newer.stream(stream(3)).purge(fill(&newer, stream(3), new_records)).unwrap();
        newer.run_maintenance().unwrap();
        if is_closed {
            newer.close().unwrap();
        }
        assert_taken_over(append(&older), "append");
        testkit::assert_clean(&DiskStorage::existing(directory.path()).unwrap());
        if is_closed {
            newer = take_over(&options, directory.path());
        }
        fill(&newer, stream(1), 3);
        let expected = read_all(&newer);
        assert!(expected.starts_with(&read_all(&older)));
        newer.compact(&CompactOptions::new()).unwrap();
        drop((older, newer));
        assert_intact(directory.path(), &options, &expected);
    }
}

/// The newer writer cannot see that the older one has the spare open, and makes it its first segment.
#[test]
fn older_writer_leaves_its_spare_alone() {
    for (name, change) in CHANGES {
        let directory = tempfile::tempdir().unwrap();
        let older = open_older(directory.path());
        store_other_token(directory.path());
        let spare = directory.path().join("spare");
        let records = vec![7; spare.metadata().unwrap().len() as usize];
        fs::write(&spare, &records).unwrap();
        assert_taken_over(change(&older), name);
        drop(older);
        assert!(fs::read(&spare).unwrap() == records, "{name}");
    }
}

#[test]
fn takeover_between_a_write_and_its_sync_fails_the_append() {
    let directory = tempfile::tempdir().unwrap();
    let is_armed = Arc::new(AtomicBool::new(false));
    let before = {
        let is_armed = Arc::clone(&is_armed);
        let path = directory.path().to_owned();
        move |operation: &str, _: &str| {
            if operation == "sync" && is_armed.load(Ordering::Relaxed) {
                store_other_token(&path);
            }
            Ok(())
        }
    };
    let disk = Arc::new(DiskStorage::existing(directory.path()).unwrap());
    let log = open(&manual_options(), &HookedStorage::around(disk, Arc::new(before), no_hook()));
    append(&log).unwrap();
    is_armed.store(true, Ordering::Relaxed);
    assert_taken_over(append(&log), "append");
}

#[test]
fn buffered_writer_stops_within_64_appends() {
    for mode in [ReadMode::Mapped, ReadMode::Positioned] {
        let directory = tempfile::tempdir().unwrap();
        let options = manual_options().durability(Durability::Buffered(None)).read_mode(mode);
        let log = options.open(directory.path()).unwrap();
        append(&log).unwrap();
        store_other_token(directory.path());
        assert_taken_over((0..64).try_for_each(|_| append(&log)), "append");
        assert_taken_over(append(&log), "the next append");
        assert_taken_over(log.sync(), "sync");
    }
}

#[test]
fn late_buffered_appends_do_not_harm_the_newer_writer() {
    for (is_synced, new_records) in [(false, 0), (false, 40), (true, 0), (true, 40)] {
        let directory = tempfile::tempdir().unwrap();
        let options = manual_options().durability(Durability::Buffered(None)).read_mode(ReadMode::Positioned);
        let older = options.open(directory.path()).unwrap();
        fill(&older, stream(1), 3);
        older.sync().unwrap();
        if is_synced { older.run_maintenance() } else { append(&older) }.unwrap();
        let newer = take_over(&options, directory.path());
        fill(&newer, stream(1), new_records);
        let expected = read_all(&newer);
        newer.close().unwrap();

        assert_taken_over(append(&older).and_then(|()| older.sync()), "sync");
        drop(older);
        testkit::assert_clean(&DiskStorage::existing(directory.path()).unwrap());
        assert!(read_all(&options.open(directory.path()).unwrap()).starts_with(&expected));
    }
}

/// An operator may take `LOCK` for the remains of a crash, and remove it.
#[test]
fn takeover_with_a_new_lock_file_is_detected() {
    let directory = tempfile::tempdir().unwrap();
    let storage = Arc::new(DiskStorage::existing(directory.path()).unwrap());
    let older = manual_options().open_storage(storage.clone()).unwrap();
    append(&older).unwrap();
    storage.os_directory().unwrap().unlock().unwrap();
    fs::remove_file(directory.path().join("LOCK")).unwrap();

    let newer = manual_options().open(directory.path()).unwrap();
    assert_taken_over(append(&older), "append");
    drop(older);
    append(&newer).unwrap();
    assert_eq!(read_all(&newer).len(), 2);
    newer.close().unwrap();
    append(&manual_options().open_storage(storage).unwrap()).unwrap();
}

#[test]
fn writer_stays_stopped_if_its_token_returns() {
    let directory = tempfile::tempdir().unwrap();
    let log = open_older(directory.path());
    let lock = directory.path().join("LOCK");
    let content = fs::read(&lock).unwrap();
    store_other_token(directory.path());
    assert_taken_over(log.checkpoint(), "checkpoint");
    fs::write(&lock, content).unwrap();
    assert_taken_over(append(&log), "append");
}

#[test]
fn damaged_lock_file_is_not_a_second_writer() {
    let directory = tempfile::tempdir().unwrap();
    let log = manual_options().open(directory.path()).unwrap();
    let lock = directory.path().join("LOCK");
    let intact = fs::read(&lock).unwrap();
    let mut other_digit = intact.clone();
    other_digit[70] = if intact[70] == b'0' { b'1' } else { b'0' };
    for content in [&other_digit, &intact[..70], &[0; 90], &[0xff; 200], &[]] {
        fs::write(&lock, content).unwrap();
        fill(&log, stream(1), 20);
    }
    store_other_token(directory.path());
    assert_taken_over(append(&log), "append");
}

#[test]
fn unreadable_lock_file_does_not_prevent_the_interval_sync() {
    struct UnreadableLock;

    impl Hooks for UnreadableLock {
        fn before_takeover_check(&self) -> io::Result<()> {
            Err(io::Error::other("cannot read LOCK"))
        }
    }

    let options = Options::new().durability(Durability::Buffered(Some(Duration::from_millis(10))));
    let log = open(&options, &WrappedStorage::new(Arc::new(MemoryStorage::new()), UnreadableLock));
    append(&log).unwrap();
    wait_until("the record is durable", || log.durable() == log.committed());
}
