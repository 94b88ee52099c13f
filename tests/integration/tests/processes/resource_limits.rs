//! Tests that a large log works with 64 file descriptors and 256 MiB of address space.
//!
//! Resource limits apply to a whole process, so the test re-executes itself under `ulimit` for each phase.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use stratalog::storage::DiskStorage;
use stratalog::{Durability, Log, Maintenance, Options, ReadMode, Record, SeqId, SubscribeOptions};
use testkit::environment::Feature;
use testkit::{
    assert_clean, batch, buffered_options, many_segments, mapped_files, open_files, payload, read_stream,
    sampled_tests, small_options, stream, wait_until,
};

/// Large enough that each record fills a segment.
const RECORD_BYTES: usize = 40_000;
const PHASE_VAR: &str = "STRATALOG_TEST_PHASE";
const DIRECTORY_VAR: &str = "STRATALOG_TEST_DIRECTORY";
const SEGMENTS_VAR: &str = "STRATALOG_TEST_SEGMENTS";
const TEST: &str = "resource_limits::large_log_works_under_tight_limits::sweep_sample";

/// The log's built-in limit, which applies when the process has none.
const MAX_OPEN_SEGMENTS: usize = 1_024;

type Phase = fn(&Path, u64);

/// The phases run in order on one directory, which starts as a killed writer left it.
const PHASES: [(&str, Phase); 7] = [
    ("follower", follower),
    ("follower with positioned reads", positioned_follower),
    ("writer", writer),
    ("writer with positioned reads", positioned_reader),
    ("subscriber", subscriber),
    ("purge and verify", purge_and_verify),
    ("writer of large segments", large_segments),
];

fn large_log_works_under_tight_limits(segments: u64) {
    if let Ok(phase) = env::var(PHASE_VAR) {
        let directory = PathBuf::from(env::var_os(DIRECTORY_VAR).unwrap());
        let segments = env::var(SEGMENTS_VAR).unwrap().parse().unwrap();
        return PHASES.iter().find(|(name, _)| *name == phase).unwrap().1(&directory, segments);
    }
    let directory = tempfile::tempdir().unwrap();
    many_segments::fill(directory.path(), segments, |n| {
        (stream(u128::from(n % 2)), payload(n, RECORD_BYTES))
    });
    follower(directory.path(), segments);
    for (phase, _) in PHASES {
        let mut command = Command::new("sh");
        command.args(["-c", "ulimit -n 64; ulimit -v 262144; exec \"$0\" --exact \"$1\" --nocapture"]);
        command.arg(env::current_exe().unwrap()).arg(TEST);
        // By default, glibc reserves 64 MiB of address space per thread.
        command.env("MALLOC_ARENA_MAX", "2").env(SEGMENTS_VAR, segments.to_string());
        let output = command.env(PHASE_VAR, phase).env(DIRECTORY_VAR, directory.path()).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("running 1 test"), "{phase}: {output:?}");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{phase}: {}\n{stderr}", output.status);
    }
}
sampled_tests!(large_log_works_under_tight_limits, sample = testkit::sized(100, 300), exhaustive = 2_000);

/// Returns the number of descriptors and mappings that this process holds in `directory`.
fn usage(directory: &Path) -> (usize, usize) {
    (open_files(directory).len(), mapped_files(directory).len())
}

/// Reads the log sequentially, by stream and by SeqId, and returns the resulting resource usage.
fn read_and_measure(log: &Log, directory: &Path, segments: u64) -> (usize, usize) {
    let last = log.committed().0;
    assert!(last >= segments);
    let mut count = 0;
    for record in log.read(..).unwrap() {
        count += u64::from(record.unwrap().payload.len() == RECORD_BYTES);
    }
    assert!(count >= segments);
    assert!(read_stream(log, stream(1)).len() as u64 >= segments / 2);
    for n in 0..segments {
        // Visit the segments in a scattered order.
        let seq_id = SeqId(1 + n * 701 % segments);
        assert_eq!(log.record(seq_id).unwrap().unwrap().seq_id, seq_id);
    }
    let usage = usage(directory);
    // A follower that maps no files keeps descriptors instead, if the process can spare them.
    let may_keep_descriptors = env::var(PHASE_VAR).is_err()
        && !Feature::FollowerMaps.allows("that a follower without a limit closes its files");
    let cached = if may_keep_descriptors { log.stats().open_segments } else { 0 };
    assert!(usage.0 <= 24 + cached, "{} descriptors", usage.0);
    assert!(
        usage.1 <= 2 * MAX_OPEN_SEGMENTS && log.stats().open_segments <= MAX_OPEN_SEGMENTS,
        "{} maps",
        usage.1
    );
    usage
}

fn follow(options: &Options, directory: &Path, segments: u64) {
    let log = options.open_read_only(directory).unwrap();
    let first = read_and_measure(&log, directory, segments);
    assert_eq!(log.admin().directory_stats().unwrap().segments.len() as u64, segments);
    let second = read_and_measure(&log, directory, segments);
    assert!(second.0 <= first.0 + 1 && second.1 <= first.1 + 2, "{first:?}, then {second:?}");
}

fn follower(directory: &Path, segments: u64) {
    follow(&small_options(), directory, segments);
}

fn positioned_follower(directory: &Path, segments: u64) {
    follow(&small_options().read_mode(ReadMode::Positioned), directory, segments);
}

/// Recovers the log, then writes more segments than the descriptor limit.
fn writer(directory: &Path, segments: u64) {
    for maintenance in [Maintenance::Threads, Maintenance::Caller] {
        let log =
            buffered_options().maintenance(maintenance).checkpoint_bytes(1 << 40).open(directory).unwrap();
        let before = log.stats().commits.records;
        let mut peak = 0;
        for n in 1..=200 {
            log.stream(stream(3)).append(batch(n, 1, RECORD_BYTES)).unwrap();
            peak = peak.max(usage(directory).0);
        }
        assert!(peak <= 40, "{peak} descriptors with {maintenance:?}");
        assert_eq!(log.stats().commits.records, before + 200);
        read_and_measure(&log, directory, segments);
        log.close().unwrap();
    }
}

fn positioned_reader(directory: &Path, segments: u64) {
    let log = small_options().read_mode(ReadMode::Positioned).open(directory).unwrap();
    read_and_measure(&log, directory, segments);
    log.stream(stream(3)).append(batch(1, 1, RECORD_BYTES)).unwrap();
}

fn subscriber(directory: &Path, segments: u64) {
    let log = small_options().open(directory).unwrap();
    let seen = Arc::new(AtomicU64::new(0));
    let count = Arc::clone(&seen);
    let callback = move |records: &[Record]| {
        count.fetch_add(records.len() as u64, Ordering::Relaxed);
        Ok(())
    };
    log.stream(stream(1)).subscribe(SubscribeOptions::new().start(SeqId(0)), callback).unwrap().detach();
    wait_until("all records are delivered", || seen.load(Ordering::Relaxed) == segments / 2);
    assert!(usage(directory).0 <= 24);
    log.close().unwrap();
}

fn purge_and_verify(directory: &Path, segments: u64) {
    let log = small_options().open(directory).unwrap();
    for id in [0, 1] {
        log.stream(stream(id)).purge(log.committed()).unwrap();
    }
    log.run_maintenance().unwrap();
    assert!((log.stats().segments as u64) < 401 + segments / 4);
    assert!(usage(directory).0 <= 24);
    assert_eq!(read_stream(&log, stream(3)).len(), 401);
    log.close().unwrap();
    let storage = DiskStorage::existing(directory).unwrap();
    assert_clean(&storage);
}

/// Mapping a single default-sized segment uses up the address space budget for files.
fn large_segments(directory: &Path, _segments: u64) {
    let directory = directory.join("large");
    let log = Options::new().durability(Durability::Buffered(None)).open(&directory).unwrap();
    for n in 0..180 {
        log.stream(stream(1)).append(batch(n, 1, 1 << 20)).unwrap();
    }
    let count = log.read(..).unwrap().map(|record| record.unwrap().payload.len()).sum::<usize>();
    assert_eq!(count, 180 << 20);
    assert!(usage(&directory).0 <= 24);
    log.close().unwrap();
}
