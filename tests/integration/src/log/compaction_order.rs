//! Which segments a pass takes first, how much it merges, and when the next one follows.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use stratalog::storage::{MemoryStorage, SimulatedStorage};
use stratalog::{CompactOptions, Durability, Log, Options, Stream};
use testkit::wrapped::{HookedStorage, no_hook};
use testkit::*;

fn eager() -> CompactOptions {
    CompactOptions::new().min_garbage_ratio(0.2)
}

/// Appends `kept` bytes that stay, and `deleted` bytes to the stream "deleted".
fn append_mixed(log: &Log, kept: usize, deleted: usize) {
    log.stream("kept").append([vec![7; kept]]).unwrap();
    log.stream("deleted").append([vec![7; deleted]]).unwrap();
}

/// Returns a storage that calls `on_copy` with the name of each segment whose rewrite starts.
fn watch_copies(storage: &MemoryStorage, on_copy: impl Fn(&str) + Send + Sync + 'static) -> HookedStorage {
    let before = move |operation: &str, file: &str| {
        if let ("create", Some(name)) = (operation, file.strip_suffix(".tmp"))
            && name.ends_with(".segment")
        {
            on_copy(name);
        }
        Ok(())
    };
    HookedStorage::around(Arc::new(storage.clone()), Arc::new(before), no_hook())
}

/// If space is short, the cheap copies make room for the others.
#[test]
fn cheapest_segment_is_rewritten_first() {
    let storage = MemoryStorage::new();
    let copies = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&copies);
    let log = open(
        &manual_options(),
        &watch_copies(&storage, move |name| seen.lock().unwrap().push(name.to_owned())),
    );
    for kept in [48_000, 36_000, 42_000] {
        append_mixed(&log, kept, 61_000 - kept);
    }
    let names = segment_names(&storage);
    log.stream("deleted").delete().unwrap();
    log.compact(&CompactOptions::new()).unwrap();
    assert_eq!(*copies.lock().unwrap(), [1, 2, 0].map(|index| names[index].clone()));
}

#[test]
fn short_session_finds_the_garbage_at_the_end_of_a_long_log() {
    let storage = MemoryStorage::new();
    let log = open(&manual_options().compact_in_background(None), &storage);
    (0..60).for_each(|_| _ = log.stream("archive").append([[7; 60_000]]).unwrap());
    (0..3).for_each(|_| append_mixed(&log, 36_000, 25_000));
    log.stream("deleted").delete().unwrap();
    log.close().unwrap();

    let log = open(&manual_options().compact_in_background(eager()), &storage);
    log.run_maintenance().unwrap();
    assert_eq!(log.stats().compaction.rewritten, 3);
}

/// A merged copy would need the space of all its sources at once.
#[test]
fn large_segments_are_not_merged_while_space_is_short() {
    for is_short in [false, true] {
        let disk = SimulatedStorage::new(1);
        disk.set_capacity(Some(1 << 30));
        let log =
            open(&manual_options().segment_bytes(4 << 20).durability(Durability::Buffered(None)), &disk);
        (0..12).for_each(|_| append_mixed(&log, 300_000, 700_000));
        if is_short {
            disk.set_capacity(Some(30 << 20));
        }
        log.stream("deleted").delete().unwrap();
        log.run_maintenance().unwrap();
        let sizes = segment_names(&disk).into_iter().rev().skip(1).map(|name| file_size(&disk, &name));
        let largest = sizes.max().unwrap();
        assert!(log.stats().compaction.freed_bytes > 4 << 20, "{:?}", log.stats());
        assert_eq!(largest < 1_300_000, is_short, "the largest segment has {largest} bytes");
    }
}

/// A slow machine only lengthens the pause.
#[test]
fn backlog_is_paced_while_the_log_is_written() {
    let options = Options::new().segment_bytes(8 << 20).durability(Durability::Buffered(None));
    let storage = MemoryStorage::new();
    let log = open(&options.clone().compact_in_background(None), &storage);
    (0..56).for_each(|_| append_mixed(&log, 750_000, 250_000));
    log.stream("deleted").delete().unwrap();
    log.close().unwrap();

    let writer = Arc::new(OnceLock::<Stream>::new());
    let starts = Arc::new(Mutex::new(Vec::new()));
    let (stream, seen) = (Arc::clone(&writer), Arc::clone(&starts));
    let storage = watch_copies(&storage, move |_| {
        stream.wait().append(["competes with the copy"]).unwrap();
        seen.lock().unwrap().push(Instant::now());
    });
    let log = open(&options.compact_in_background(eager()), &storage);
    writer.set(log.stream("writer")).unwrap();
    // On a slow machine, all copies together take longer than one wait may.
    let is_done = || log.stats().compaction.freed_bytes > 13_500_000;
    for copies in 1..=56 {
        wait_until("the next copy starts", || is_done() || starts.lock().unwrap().len() >= copies);
    }
    assert!(is_done());
    log.close().unwrap();
    // The first pass copies 32 MiB, at 16 MiB a second.
    let longest_pause = starts.lock().unwrap().array_windows().map(|[first, next]| *next - *first).max();
    assert!(longest_pause >= Some(Duration::from_secs(2)), "{longest_pause:?}");
}
