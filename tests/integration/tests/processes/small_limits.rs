//! 64 descriptors and 256 MiB of address space are enough for a log of any size, and what a process has open does
//! not grow with the log.
//!
//! Limits hold for a whole process: so the test starts itself again for each part, in a shell that sets them.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use stratalog::storage::DiskStorage;
use stratalog::{
    Durability, Hub, HubOptions, Log, Maintenance, Options, ReadMode, Record, SeqId, SubscribeOptions, check,
};
use testkit::{all_of, batch, buffered, many_segments, payload, small, stream, until};

const SEGMENTS: u64 = 2_000;
/// One of them fills a segment.
const LEN: usize = 40_000;
const PART: &str = "STRATALOG_TEST_PART";
const DIRECTORY: &str = "STRATALOG_TEST_DIRECTORY";
const TEST: &str = "small_limits::a_log_of_2000_segments_needs_little_of_a_process";

/// Without limits a log has a limit of its own.
const MOST_OPEN: usize = 1_024;

type Part = fn(&Path);

/// In the order in which they follow on one directory. The first ones find what a killed writer left.
const PARTS: [(&str, Part); 7] = [
    ("follower", follower),
    ("follower that reads by position", positioned_follower),
    ("writer", writer),
    ("reader by position", positioned_reader),
    ("subscriber", subscriber),
    ("purge and verify", purge_and_verify),
    ("writer of large segments", large_segments),
];

#[test]
fn a_log_of_2000_segments_needs_little_of_a_process() {
    if let Ok(part) = env::var(PART) {
        let directory = PathBuf::from(env::var_os(DIRECTORY).unwrap());
        return PARTS.iter().find(|(name, _)| *name == part).unwrap().1(&directory);
    }
    let directory = many_segments::directory();
    many_segments::fill(directory.path(), SEGMENTS, |n| (stream(u128::from(n % 2)), payload(n, LEN)));
    follower(directory.path());
    for (part, _) in PARTS {
        let mut limited = Command::new("sh");
        limited.args(["-c", "ulimit -n 64; ulimit -v 262144; exec \"$0\" --exact \"$1\" --nocapture"]);
        limited.arg(env::current_exe().unwrap()).arg(TEST);
        // The allocator of glibc takes 64 MiB of address space for each thread, unless it is told not to.
        limited.env("MALLOC_ARENA_MAX", "2");
        let output = limited.env(PART, part).env(DIRECTORY, directory.path()).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{part}: {}\n{said}", output.status);
    }
}

/// What this process has of the directory: descriptors, and maps.
fn held(directory: &Path) -> (usize, usize) {
    let here = directory.to_str().unwrap();
    let fds = std::fs::read_dir("/proc/self/fd").unwrap();
    let files = fds.filter_map(|fd| std::fs::read_link(fd.unwrap().path()).ok());
    let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
    (
        files.filter(|file| file.starts_with(here)).count(),
        maps.lines().filter(|map| map.contains(here)).count(),
    )
}

/// Reads everything in every way, and says what is held after it.
fn read_all(log: &Log, directory: &Path) -> (usize, usize) {
    let last = log.committed().0;
    assert!(last >= SEGMENTS);
    let mut read = 0;
    for record in log.reader(..).unwrap() {
        read += u64::from(record.unwrap().payload.len() == LEN);
    }
    assert!(read >= SEGMENTS);
    assert!(all_of(log, stream(1)).len() as u64 >= SEGMENTS / 2);
    for n in 0..SEGMENTS {
        // Here and there.
        let seq_id = SeqId(1 + n * 701 % SEGMENTS);
        assert_eq!(log.record(seq_id).unwrap().unwrap().seq_id, seq_id);
    }
    let held = held(directory);
    assert!(held.0 <= 24, "{} descriptors", held.0);
    assert!(held.1 <= 2 * MOST_OPEN && log.stats().open_segments <= MOST_OPEN, "{} maps", held.1);
    held
}

fn follow(options: &Options, directory: &Path) {
    let log = options.open_read_only(directory).unwrap();
    let first = read_all(&log, directory);
    assert_eq!(log.directory_stats().unwrap().segments.len() as u64, SEGMENTS);
    let second = read_all(&log, directory);
    assert!(second.0 <= first.0 + 1 && second.1 <= first.1 + 2, "{first:?}, then {second:?}");
}

fn follower(directory: &Path) {
    follow(&small(), directory);
}

fn positioned_follower(directory: &Path) {
    follow(&small().read_mode(ReadMode::Positioned), directory);
}

/// Recovers the log, and goes on through more segments than it may have files.
fn writer(directory: &Path) {
    for maintenance in [Maintenance::Threads, Maintenance::Caller] {
        let log = buffered().maintenance(maintenance).checkpoint_bytes(1 << 40).open(directory).unwrap();
        let (before, mut most) = (log.committed().0, 0);
        for n in 1..=200 {
            log.append(stream(3), &batch(n, 1, LEN)).unwrap();
            most = most.max(held(directory).0);
        }
        assert!(most <= 40, "{most} descriptors while {maintenance:?}");
        assert_eq!(log.committed().0, before + 200);
        read_all(&log, directory);
        log.close().unwrap();
    }
}

fn positioned_reader(directory: &Path) {
    let log = small().read_mode(ReadMode::Positioned).open(directory).unwrap();
    read_all(&log, directory);
    log.append(stream(3), &batch(1, 1, LEN)).unwrap();
}

fn subscriber(directory: &Path) {
    let log = small().open(directory).unwrap();
    let hub = Hub::new(log, HubOptions::new()).unwrap();
    let seen = Arc::new(AtomicU64::new(0));
    let count = Arc::clone(&seen);
    let take = move |records: &[Record]| {
        count.fetch_add(records.len() as u64, Ordering::Relaxed);
        Ok(())
    };
    hub.subscribe(stream(1), SubscribeOptions::new().start(SeqId(0)), take).unwrap();
    until("all records of the stream", || seen.load(Ordering::Relaxed) == SEGMENTS / 2);
    assert!(held(directory).0 <= 24);
    hub.close();
}

fn purge_and_verify(directory: &Path) {
    let log = small().open(directory).unwrap();
    for id in [0, 1] {
        log.purge(stream(id), log.committed()).unwrap();
    }
    log.run_maintenance().unwrap();
    assert!((log.stats().segments as u64) < SEGMENTS / 2);
    assert!(held(directory).0 <= 24);
    assert_eq!(all_of(&log, stream(3)).len(), 401);
    log.close().unwrap();
    let storage = DiskStorage::existing(directory).unwrap();
    assert!(check::verify(&storage, &mut |_| {}).unwrap().is_clean());
}

/// A map of one segment of the default size takes all of the address space that files may have.
fn large_segments(directory: &Path) {
    let directory = directory.join("large");
    let log = Options::new().durability(Durability::Buffered).open(&directory).unwrap();
    for n in 0..180 {
        log.append(stream(1), &batch(n, 1, 1 << 20)).unwrap();
    }
    let read = log.reader(..).unwrap().map(|record| record.unwrap().payload.len()).sum::<usize>();
    assert_eq!(read, 180 << 20);
    assert!(held(&directory).0 <= 24);
    log.close().unwrap();
}
