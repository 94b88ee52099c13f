//! Tests for reusing freed segment files. Records that are still referenced must not change, and stale frames
//! must never be read as records.

use std::collections::HashSet;
use std::fs;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use stratalog::storage::{Access, DiskStorage, MemoryStorage, SimulatedStorage, Storage, Survives};
use stratalog::{Durability, Error, Log, LogOffset, Maintenance, Options, Record, SeqId};
use testkit::environment::Feature;
use testkit::wrapped::{Hooks, WrappedStorage};
use testkit::{
    assert_clean, assert_clean_with, batch, is_recycled, open, payload, read_all, read_stream, segment_names,
    sized, small_options, stream,
};

const RECORD_BYTES: usize = 2_000;

fn options() -> Options {
    small_options().maintenance(Maintenance::Caller)
}

/// Appends payload `n` at log offset `n` for each `n` in `range`.
fn append_range(log: &Log, range: Range<u64>) -> stratalog::Result<SeqId> {
    let mut last = SeqId(0);
    for n in range {
        last = log.stream(stream(1)).append(batch(n, 1, RECORD_BYTES))?.last_seq_id().unwrap();
        log.run_maintenance()?;
    }
    Ok(last)
}

fn assert_records(records: &[Record], max_first_offset: u64) {
    assert!(records.first().is_none_or(|first| first.log_offset <= LogOffset(max_first_offset)));
    for (k, record) in records.iter().enumerate() {
        let n = records[0].log_offset.0 + k as u64;
        assert_eq!(record.log_offset, LogOffset(n));
        assert!(record.payload[..] == payload(n, RECORD_BYTES)[..], "record {n} was overwritten");
    }
}

fn pool_size(log: &Log) -> usize {
    log.admin().directory_stats().unwrap().recycled.len()
}

/// Counts the segments whose header marks the file as recycled.
fn reused_segments(storage: &dyn Storage) -> usize {
    segment_names(storage).iter().filter(|name| is_recycled(storage, name)).count()
}

fn assert_files_are_reused(storage: impl Storage + Clone + 'static) {
    let log = open(&options(), &storage);
    let mut next = 1;
    for round in 0..5 {
        let up_to = append_range(&log, next..next + 150).unwrap();
        let files = log.stats().segments;
        log.stream(stream(1)).purge(SeqId(up_to.0 - 75)).unwrap();
        let remaining = log.stats().segments;
        assert!(remaining < files);
        assert!(pool_size(&log) > 0 && pool_size(&log) <= remaining, "round {round}");
        next += 150;
    }
    append_range(&log, next..next + 150).unwrap();
    assert_eq!(pool_size(&log), 0);
    assert!(reused_segments(&storage) >= 2);
    assert_records(&read_all(&log), next);
    assert_clean(&storage);
    log.stream(stream(1)).purge(SeqId(log.committed().0 - 60)).unwrap();
    assert!(pool_size(&log) > 0);
    let remaining = read_all(&log);
    log.close().unwrap();
    let log = open(&options(), &storage);
    assert_eq!(pool_size(&log), 0, "closing should empty the pool");
    assert_eq!(read_all(&log), remaining);
}

#[test]
fn freed_segments_are_reused() {
    assert_files_are_reused(MemoryStorage::new());
    assert_files_are_reused(SimulatedStorage::new(1));
}

#[test]
fn freed_segments_are_reused_on_disk() {
    let directory = tempfile::tempdir().unwrap();
    let log = options().open(directory.path()).unwrap();
    let up_to = append_range(&log, 1..200).unwrap();
    log.stream(stream(1)).purge(SeqId(up_to.0 - 100)).unwrap();
    let pooled = pool_size(&log);
    append_range(&log, 200..400).unwrap();
    let reused = reused_segments(&DiskStorage::existing(directory.path()).unwrap());
    if Feature::Recycling.allows("that files are reused") {
        assert!(pooled > 0 && reused > 0, "{pooled} in the pool, {reused} reused");
    } else {
        assert_eq!((pooled, reused), (0, 0));
    }
    assert_records(&read_all(&log), 200);
}

#[test]
fn referenced_records_never_change() {
    let directory = tempfile::tempdir().unwrap();
    let log = options().open(directory.path()).unwrap();
    let up_to = append_range(&log, 1..400).unwrap();
    let follower = options().open_read_only(directory.path()).unwrap();
    let records = read_stream(&log, stream(1));
    let follower_records = read_all(&follower);
    assert_eq!(follower_records.len(), 399);
    log.stream(stream(1)).purge(SeqId(up_to.0 - 40)).unwrap();
    assert_eq!(pool_size(&log), 0, "mapped segments must not be recycled");
    append_range(&log, 400..800).unwrap();
    assert_records(&records, 1);
    assert_records(&follower_records, 1);

    // A single record is enough to protect its segment.
    drop((records, follower));
    let record = follower_records.into_iter().nth(10).unwrap();
    append_range(&log, 800..1200).unwrap();
    assert!(record.payload[..] == payload(11, RECORD_BYTES)[..]);
    let last = read_stream(&log, stream(1)).pop().unwrap();
    log.stream(stream(1)).purge(SeqId(log.committed().0 - 1)).unwrap();
    append_range(&log, 1200..1600).unwrap();
    log.stream(stream(1)).purge(SeqId(log.committed().0 - 1)).unwrap();
    append_range(&log, 1600..2000).unwrap();
    assert!(last.payload[..] == payload(1199, RECORD_BYTES)[..]);
}

/// A borrowed record holds no reference itself; the reader pins the segment until it advances.
#[test]
fn borrowed_record_never_changes() {
    let directory = tempfile::tempdir().unwrap();
    let log = options().open(directory.path()).unwrap();
    let storage = DiskStorage::existing(directory.path()).unwrap();
    let fill_and_purge = |range: Range<u64>| {
        let up_to = append_range(&log, range).unwrap();
        let reuses = reused_segments(&storage);
        log.stream(stream(1)).purge(SeqId(up_to.0 - 40)).unwrap();
        reuses
    };
    append_range(&log, 1..200).unwrap();
    let mut reader = log.stream(stream(1)).read(..).unwrap();
    let borrowed = reader.next_ref().unwrap().unwrap();
    let while_borrowed = fill_and_purge(200..400) + fill_and_purge(400..600);
    assert!(*borrowed.payload == payload(1, RECORD_BYTES)[..]);
    let owned = borrowed.to_record();

    assert!(matches!(reader.next_ref(), Err(Error::Purged { .. })));
    let point = log.stream(stream(1)).purge_point().unwrap();
    assert_eq!(reader.next_ref().unwrap().unwrap().log_offset.0, point.log_offset.0 + 1);
    drop(reader);
    let while_owned = fill_and_purge(600..800) + fill_and_purge(800..1000);
    if Feature::Recycling.allows("that files are reused") {
        assert!(while_borrowed > 0 && while_owned > 0);
    }
    assert!(owned.payload[..] == payload(1, RECORD_BYTES)[..]);
}

/// Only the follower's file locks protect these records.
#[test]
fn follower_records_never_change() {
    let directory = tempfile::tempdir().unwrap();
    let log = options().open(directory.path()).unwrap();
    let up_to = append_range(&log, 1..200).unwrap();
    let follower = options().open_read_only(directory.path()).unwrap();
    let follower_records = read_all(&follower);
    assert!(follower_records.len() > 190);
    // The records keep the mapping alive after the file is closed.
    drop(follower);
    log.stream(stream(1)).purge(SeqId(up_to.0 - 40)).unwrap();
    assert_eq!(pool_size(&log), 0);
    let mut reuses = 0;
    for round in 1..4 {
        append_range(&log, round * 200..(round + 1) * 200).unwrap();
        reuses += reused_segments(&DiskStorage::existing(directory.path()).unwrap());
        log.stream(stream(1)).purge(SeqId(log.committed().0 - 40)).unwrap();
    }
    if Feature::Recycling.allows("that files are reused") {
        assert!(reuses > 0);
    }
    assert_records(&follower_records, 1);
}

/// Backups hard-link sealed segments and rely on them being immutable.
#[test]
fn hard_linked_file_is_not_reused() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("log");
    let copies = root.path().join("copies");
    fs::create_dir(&copies).unwrap();
    let log = options().open(&directory).unwrap();
    let up_to = append_range(&log, 1..200).unwrap();
    let mut contents = Vec::new();
    for entry in fs::read_dir(&directory).unwrap().map(Result::unwrap) {
        if entry.path().extension().is_some_and(|extension| extension == "segment") {
            let copy = copies.join(entry.file_name());
            fs::hard_link(entry.path(), &copy).unwrap();
            contents.push((copy.clone(), fs::read(&copy).unwrap()));
        }
    }
    // Skip the active segment, which still changes.
    contents.sort();
    contents.pop();
    log.stream(stream(1)).purge(SeqId(up_to.0 - 40)).unwrap();
    assert_eq!(pool_size(&log), 0);
    append_range(&log, 200..400).unwrap();
    assert!(contents.len() > 3);
    assert!(contents.iter().all(|(copy, content)| fs::read(copy).unwrap() == *content));
}

#[test]
fn freed_segments_are_removed_when_recycling_is_off() {
    let original = SimulatedStorage::new(1);
    let log = open(&options(), &original);
    let up_to = append_range(&log, 1..200).unwrap();
    log.stream(stream(1)).purge(SeqId(up_to.0 - 80)).unwrap();
    log.run_maintenance().unwrap();
    append_range(&log, 200..240).unwrap();
    let image = original.after_kill();
    for options in [options().recycle(false), options().durability(Durability::Buffered(None))] {
        let storage = image.after_kill();
        let log = open(&options.maintenance(Maintenance::Caller), &storage);
        let before = reused_segments(&storage);
        let up_to = append_range(&log, 240..500).unwrap();
        assert!(reused_segments(&storage) <= before, "a file from the previous session was reused");
        log.stream(stream(1)).purge(SeqId(up_to.0 - 1)).unwrap();
        assert_eq!(pool_size(&log), 0);
        append_range(&log, 500..600).unwrap();
        assert_eq!(reused_segments(&storage), 0);
    }
}

#[test]
fn emptied_log_keeps_one_file_until_it_is_closed() {
    let storage = SimulatedStorage::new(1);
    let log = open(&options(), &storage);
    let up_to = append_range(&log, 1..400).unwrap();
    log.stream(stream(1)).purge(SeqId(up_to.0 - 200)).unwrap();
    assert!((1..=4).contains(&pool_size(&log)));
    log.stream(stream(1)).purge(up_to).unwrap();
    assert_eq!(log.stats().segments, 1);
    assert_eq!(pool_size(&log), 1);
    log.close().unwrap();
    assert!(storage.list().unwrap().iter().all(|entry| !entry.name.ends_with(".free")));
}

/// Lets `seconds` pass, and runs maintenance.
fn pass_time(log: &Log, storage: &SimulatedStorage, seconds: i64) {
    storage.set_clock(storage.unix_micros() + seconds * 1_000_000);
    log.run_maintenance().unwrap();
}

#[test]
fn idle_or_slow_log_gives_its_pool_back() {
    for (segment_bytes, is_idle) in [(64 << 10, true), (64 << 10, false), (512 << 10, true)] {
        let storage = SimulatedStorage::new(1);
        let log = open(&options().segment_bytes(segment_bytes).compact_in_background(None), &storage);
        let records = 3 * segment_bytes / RECORD_BYTES as u64;
        let first = append_range(&log, 1..records).unwrap();
        let second = append_range(&log, records..2 * records).unwrap();
        // The second purge finds a log that has given its space back already.
        for up_to in [first, second] {
            log.stream(stream(1)).purge(up_to).unwrap();
            assert!(pool_size(&log) > 0);
            for _ in 0..3 {
                if !is_idle {
                    log.stream("slow").append(["a"]).unwrap();
                }
                pass_time(&log, &storage, 3);
            }
            assert_eq!(pool_size(&log), 0, "segments of {segment_bytes} bytes");
        }
        assert_clean(&storage);
    }
}

#[test]
fn rare_maintenance_does_not_make_a_slow_log_look_busy() {
    for (seconds, keeps_pool) in [(3, true), (3_600, false)] {
        let storage = SimulatedStorage::new(1);
        let log = open(&options(), &storage);
        let up_to = append_range(&log, 1..200).unwrap();
        log.stream(stream(1)).purge(SeqId(up_to.0 - 100)).unwrap();
        pass_time(&log, &storage, seconds);
        assert_eq!(pool_size(&log) > 0, keeps_pool);
    }
}

#[test]
fn queue_behind_a_prompt_consumer_overwrites_its_files() {
    let storage = SimulatedStorage::new(1);
    let log = open(&options().compact_in_background(None), &storage);
    for n in 1..400 {
        log.stream(stream(1)).purge(append_range(&log, n..n + 1).unwrap()).unwrap();
        assert!(n < 150 || reused_segments(&storage) == log.stats().segments, "record {n}");
    }
}

const DISK_LIMIT: u64 = 16 << 20;
/// Two such records leave a fifth of a segment unused, which the log trims under `DISK_LIMIT`.
const LARGE_RECORD_BYTES: usize = 200_000;

fn limited_options() -> Options {
    Options::new().maintenance(Maintenance::Caller).max_disk_bytes(DISK_LIMIT)
}

/// Appends the large payload `n`, and purges its predecessors. `acked` receives `n` once that is durable.
fn replace_record(log: &Log, n: u64, acked: &mut u64) -> stratalog::Result<()> {
    let appended = log.stream(stream(1)).append(batch(n, 1, LARGE_RECORD_BYTES))?;
    *acked = n;
    log.stream(stream(1)).purge(appended.first_seq_id.previous())?;
    log.run_maintenance()
}

/// Runs a queue, and returns how many segments it has started, and how many of those in a recycled file.
fn count_reuses_under_a_limit(storage: impl Storage + 'static, after_each: impl Fn(&Log)) -> (usize, usize) {
    let storage = Arc::new(storage);
    let log = limited_options().open_storage(Arc::clone(&storage) as _).unwrap();
    log.stream(stream(1)).append(batch(1, 1, LARGE_RECORD_BYTES)).unwrap();
    let mut segments = HashSet::new();
    for n in 2..=100 {
        replace_record(&log, n, &mut 0).unwrap();
        let name = segment_names(&*storage).pop().unwrap();
        segments.insert((is_recycled(&*storage, &name), name));
        after_each(&log);
    }
    (segments.len(), segments.iter().filter(|(is_reused, _)| *is_reused).count())
}

#[test]
fn trimmed_segments_are_reused_under_a_small_limit() {
    let (segments, reuses) = count_reuses_under_a_limit(SimulatedStorage::new(1), |_| {});
    assert!(segments >= 50 && reuses >= segments - 4, "{reuses} of {segments}");

    let directory = tempfile::tempdir().unwrap();
    let (segments, reuses) =
        count_reuses_under_a_limit(DiskStorage::create(directory.path()).unwrap(), |_| {});
    if Feature::Recycling.allows("that files are reused") {
        assert!(segments >= 50 && reuses >= segments - 4, "{reuses} of {segments}");
    }
}

#[test]
fn restored_length_counts_against_the_limit() {
    let disk = SimulatedStorage::new(1);
    let unaccounted = Mutex::new(HashSet::new());
    count_reuses_under_a_limit(disk.clone(), |log| {
        let size =
            |name: &str| disk.open(name, Access::Read).unwrap().size().unwrap().next_multiple_of(4 << 10);
        let used: u64 = disk.list().unwrap().iter().map(|entry| size(&entry.name)).sum();
        unaccounted
            .lock()
            .insert(DISK_LIMIT - used - log.admin().disk_usage().unwrap().volume.unwrap().available_bytes);
    });
    assert_eq!(unaccounted.lock().len(), 1, "{unaccounted:?}");
}

/// A backup that has linked a trimmed segment must not see it grow.
#[test]
fn hard_linked_file_is_not_extended() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("log");
    let log = limited_options().open(&directory).unwrap();
    for n in 1..10 {
        log.stream(stream(1)).append(batch(n, 1, LARGE_RECORD_BYTES)).unwrap();
    }
    let copy = root.path().join("copy");
    fs::hard_link(directory.join(&segment_names(&DiskStorage::existing(&directory).unwrap())[2]), &copy)
        .unwrap();
    let content = fs::read(&copy).unwrap();
    assert!(content.len() < 512 << 10);
    for n in 10..20 {
        replace_record(&log, n, &mut 0).unwrap();
    }
    assert!(fs::read(&copy).unwrap() == content);
}

#[test]
fn crash_while_a_trimmed_segment_is_recycled_loses_nothing() {
    let mut reuses = 0;
    for call in (1..).step_by(sized(7, 1)) {
        let storage = SimulatedStorage::new(call);
        let log = open(&limited_options(), &storage);
        log.stream(stream(1)).append(batch(1, 1, LARGE_RECORD_BYTES)).unwrap();
        let mut acked = 1;
        (2..8).try_for_each(|n| replace_record(&log, n, &mut acked)).unwrap();
        storage.crash_at_call(storage.calls() + call);
        let result = (8..12).try_for_each(|n| replace_record(&log, n, &mut acked));
        let Some(crashed) = storage.crashed() else {
            result.unwrap();
            break;
        };
        for survives in [Survives::Nothing, Survives::Chance(128), Survives::Everything] {
            let image = crashed.after_power_cut(survives, call);
            assert_clean_with(&image, &format!("call {call}, {survives:?}"));
            reuses += reused_segments(&image);
            let log = open(&limited_options(), &image);
            let newest = read_all(&log).pop().unwrap();
            let n = newest.log_offset.0;
            assert!(n >= acked && newest.payload[..] == payload(n, LARGE_RECORD_BYTES)[..], "call {call}");
            log.stream(stream(1)).append(batch(n + 1, 1, LARGE_RECORD_BYTES)).unwrap();
            assert_clean_with(&image, &format!("call {call}, {survives:?}"));
        }
        std::mem::forget(log);
    }
    assert!(reuses > 0);
}

#[test]
fn purge_on_a_nearly_full_volume_keeps_no_file() {
    let storage = SimulatedStorage::new(1);
    storage.set_capacity(Some(4 << 20));
    let log = open(&options(), &storage);
    let up_to = append_range(&log, 1..200).unwrap();
    storage.create("ballast", storage.space().unwrap().available_bytes - (128 << 10)).unwrap();
    let segments = log.stats().segments;
    log.stream(stream(1)).purge(SeqId(up_to.0 - 150)).unwrap();
    assert!(log.stats().segments < segments);
    assert_eq!(pool_size(&log), 0);
}

/// Any counter in an old payload can have the value of a current SeqId.
#[test]
fn stale_payload_is_not_taken_for_a_torn_tail() {
    let storage = SimulatedStorage::new(1);
    let log = open(&options().compact_in_background(None), &storage);
    for n in 0..400 {
        let counters = (log.committed().0 + 170).to_le_bytes().repeat(200 + n % 97);
        let appended = log.stream("queue").append([counters]).unwrap();
        log.stream("queue").purge(appended.first_seq_id).unwrap();
        log.run_maintenance().unwrap();
        assert_eq!(open(&options(), &storage.after_kill()).recovery().torn_tail, None, "record {n}");
    }
    assert!(reused_segments(&storage) > 0);
}

#[test]
fn referenced_records_never_change_in_memory() {
    let log = open(&options(), &MemoryStorage::new());
    append_range(&log, 1..400).unwrap();
    let records = read_all(&log);
    for round in 1..5 {
        log.stream(stream(1)).purge(SeqId(log.committed().0 - 1)).unwrap();
        append_range(&log, round * 400..(round + 1) * 400).unwrap();
    }
    assert_records(&records, 1);
}

/// Cuts the power while the log writes to recycled files, and again during recovery.
#[test]
fn stale_frames_never_reappear() {
    let mut reuses = 0;
    for call in (1..).step_by(sized(85, 5)) {
        let storage = SimulatedStorage::new(call);
        let log = open(&options(), &storage);
        let up_to = append_range(&log, 1..200).unwrap();
        log.stream(stream(1)).purge(SeqId(up_to.0 - 80)).unwrap();
        let acked = AtomicU64::new(199);
        let purged = AtomicU64::new(120);
        storage.crash_at_call(storage.calls() + call);
        let _ = run_until_crash(&log, &acked, &purged);
        let Some(crashed) = storage.crashed() else { break };
        for seed in 0..6 {
            let survives = [Survives::Nothing, Survives::Chance(128), Survives::Everything];
            let image = crashed.after_power_cut(survives[seed as usize % 3], seed);
            assert_clean_with(&image, &format!("call {call}, seed {seed}"));
            reuses += reused_segments(&image);
            // Interrupt the recovery too.
            image.crash_at_call(image.calls() + 1 + (call * 7 + seed) % 40);
            drop(options().open_storage(Arc::new(image.clone())));
            image.crash_at_call(u64::MAX);
            let image = image
                .crashed()
                .map_or(image.clone(), |image| image.after_power_cut(Survives::Chance(128), seed));
            let log = open(&options(), &image);
            let records = read_all(&log);
            assert_records(&records, purged.load(Ordering::Relaxed) + 1);
            let newest = records.last().map_or(0, |last| last.log_offset.0);
            assert!(newest >= acked.load(Ordering::Relaxed), "call {call}: {newest}");
            append_range(&log, newest + 1..newest + 50).unwrap();
            assert_records(&read_all(&log), purged.load(Ordering::Relaxed) + 1);
            assert_clean_with(&image, &format!("call {call}, seed {seed}"));
        }
        std::mem::forget(log);
    }
    assert!(reuses > sized(5, 200), "{reuses}");
}

fn run_until_crash(log: &Log, acked: &AtomicU64, purged: &AtomicU64) -> stratalog::Result<()> {
    let mut seq_ids = Vec::new();
    for n in 200..330 {
        seq_ids.push(log.stream(stream(1)).append(batch(n, 1, RECORD_BYTES))?.last_seq_id().unwrap());
        acked.store(n, Ordering::Relaxed);
        if n % 10 == 0 {
            log.run_maintenance()?;
        }
        if n % 60 == 0 {
            purged.store(n - 30, Ordering::Relaxed);
            log.stream(stream(1)).purge(seq_ids[seq_ids.len() - 31])?;
        }
    }
    Ok(())
}

/// A page cache that never evicts a block. Like the kernel's, it fetches an uncached block to overwrite a part of it.
#[derive(Default)]
struct PageCache {
    blocks: Mutex<HashSet<(String, u64)>>,
    fetches: AtomicU64,
}

impl Hooks for PageCache {
    fn wrote(&self, file: &str, range: Range<u64>) {
        const BLOCK_BYTES: u64 = 4_096;
        for block in range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES) {
            let is_whole = range.start <= block * BLOCK_BYTES && (block + 1) * BLOCK_BYTES <= range.end;
            if self.blocks.lock().insert((file.to_owned(), block)) && !is_whole {
                self.fetches.fetch_add(1, Ordering::SeqCst);
            }
        }
    }
}

#[test]
fn appends_do_not_fetch_the_blocks_of_a_recycled_file() {
    let storage = WrappedStorage::new(Arc::new(MemoryStorage::new()), PageCache::default());
    let log = open(&options().segment_bytes(256 << 10), &storage);
    let queue = log.stream("queue");
    let append = |bytes| queue.append([vec![7; bytes]]).unwrap().first_seq_id;
    for _ in 0..3 {
        queue.purge(append(250_000)).unwrap();
    }
    append(20_000);
    assert!(is_recycled(&storage, &segment_names(&storage).pop().unwrap()));

    storage.blocks.lock().clear();
    storage.fetches.store(0, Ordering::SeqCst);
    (0..130).for_each(|_| _ = append(1_500));
    // The first append continues a block that holds records, so it has to fetch that.
    assert_eq!(storage.fetches.load(Ordering::SeqCst), 1);
}
