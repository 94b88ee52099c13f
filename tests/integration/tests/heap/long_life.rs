//! Runs a queue, an archive, a rarely written stream and retention in one log, on a simulated clock.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use stratalog::storage::DiskStorage;
use stratalog::{Log, Maintenance, Options, Retention};
use testkit::clock::Clock;
use testkit::wrapped::WrappedStorage;
use testkit::{batch, sampled_tests};

use crate::allocator::{heap_bytes, serialize};

const HOUR: i64 = 3_600_000_000;
const HOURS_OF_WORK: u64 = 6;
const ARCHIVE_BYTES: usize = 2_000;

/// The resources that a log uses at the end of a day, apart from the records that it has to keep.
#[derive(Debug)]
struct Costs {
    files: u64,
    disk_bytes: u64,
    checkpoint_bytes: u64,
    heap_bytes: u64,
    /// The most files that a purge and its maintenance have opened.
    opens_per_purge: u64,
}

/// Runs the day's work, and returns the most files that one hour's purge has opened.
fn work(log: &Log, clock: &Clock, rng: &mut Rng) -> u64 {
    let queue = log.stream("queue");
    // Retention stops at these cursors.
    ["archive", "rare"].iter().for_each(|name| _ = log.stream(*name).cursor("keep").open().unwrap());
    log.stream("rare").append(batch(0, 1, 100)).unwrap();
    let hours = (0..HOURS_OF_WORK).map(|_| {
        log.stream("archive").append(batch(0, 1, ARCHIVE_BYTES)).unwrap();
        log.stream("events").append(batch(0, 1, 5_000)).unwrap();
        (0..rng.u8(..12)).for_each(|_| _ = queue.append(batch(0, 1, 100_000)).unwrap());
        queue.cursor("consumer").advance(log.committed()).unwrap();
        clock.advance(HOUR);
        clock.take_open_count();
        queue.purge_consumed().unwrap();
        log.run_maintenance().unwrap();
        clock.take_open_count()
    });
    hours.max().unwrap()
}

fn file_sizes(directory: &Path) -> impl Iterator<Item = (String, u64)> {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
    entries.map(|entry| (entry.file_name().into_string().unwrap(), entry.metadata().unwrap().len()))
}

fn costs_follow_the_live_data(days: u64) {
    let _guard = serialize();
    let retention = Retention::new().max_age(Duration::from_secs(7 * 86_400));
    let options = Options::new().maintenance(Maintenance::Caller).retention_up_to_cursors(retention);
    let mut rng = Rng::with_seed(1);
    let clock = Arc::new(Clock::default());
    let mut directory = tempfile::tempdir().unwrap();
    clock.set(1 << 51);
    for day in 1..=days {
        let disk = Arc::new(DiskStorage::create(directory.path()).unwrap());
        let log = testkit::open(&options, &WrappedStorage { inner: disk, hooks: Arc::clone(&clock) });
        let opens_per_purge = work(&log, &clock, &mut rng);
        let count = |name| log.stream(name).read(..).unwrap().map(Result::unwrap).count() as u64;
        assert_eq!([count("archive"), count("rare"), count("queue")], [day * HOURS_OF_WORK, day, 0]);
        assert!((day.min(7)..=8).contains(&count("events").div_ceil(HOURS_OF_WORK)), "day {day}");

        let files: Vec<_> = file_sizes(directory.path()).collect();
        let killed = (rng.u8(..4) == 0).then(|| tempfile::tempdir().unwrap());
        for (copy, (name, _)) in killed.iter().flat_map(|copy| files.iter().map(move |file| (copy, file))) {
            fs::copy(directory.path().join(name), copy.path().join(name)).unwrap();
        }
        let segment_bytes = log.size_bytes().unwrap();
        let heap_before = heap_bytes();
        drop(log);
        let archived = day * (HOURS_OF_WORK * (ARCHIVE_BYTES as u64 + 72) + 176);
        let checkpoint_bytes =
            files.iter().find(|(name, _)| name == "checkpoint-0").map_or(0, |(_, size)| *size);
        // The active segment and the spare are preallocated for a minute's writes, which are not simulated.
        let others = files.iter().filter(|(name, _)| !name.ends_with(".segment") && name != "spare");
        // The archive gains a segment per MiB, which each session analyzes once. A log also remembers the range that
        // each of its last 4,096 sessions has skipped.
        let costs = Costs {
            files: files.len() as u64 - 2 * (archived >> 20),
            disk_bytes: segment_bytes + others.map(|(_, size)| size).sum::<u64>() - archived,
            checkpoint_bytes: checkpoint_bytes.saturating_sub(40 * day),
            heap_bytes: (heap_before.saturating_sub(heap_bytes()) as u64).saturating_sub(32 * day),
            opens_per_purge: opens_per_purge.saturating_sub(8 * (archived >> 20)),
        };
        println!("day {day}: {costs:?}");
        assert!(costs.files <= 20 && costs.disk_bytes < 8 << 20 && costs.checkpoint_bytes < 1_200);
        assert!(costs.heap_bytes < 300_000 && costs.opens_per_purge < 70);
        directory = killed.unwrap_or(directory);
        clock.advance(18 * HOUR);
        if rng.bool() {
            clock.reboot();
        }
    }
}
sampled_tests!(costs_follow_the_live_data, sample = testkit::sized(10, 45), exhaustive = 365);
