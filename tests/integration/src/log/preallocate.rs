//! Tests for segment preallocation, zero filling, and the spare file that becomes the next segment.

use std::fs;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use stratalog::storage::{DiskStorage, MemoryStorage, Storage};
use stratalog::{Durability, Log, Maintenance, Options, Record, SeqId};
use testkit::wrapped::{HookedStorage, no_hook};
use testkit::{batch, file_size, open, sized, stream};

const LEN: u64 = (5 << 20) + 123;

#[test]
fn new_file_is_allocated_and_zeroed() {
    let directory = tempfile::tempdir().unwrap();
    let disk = DiskStorage::create(directory.path()).unwrap();
    #[cfg(unix)]
    let counts_blocks = testkit::environment::Feature::BlockCounts.allows("that the file is allocated");
    for len in [0, 1, 464, 4_096, 4_097, LEN] {
        let file = disk.create("file", len).unwrap();
        let mut bytes = vec![1; len as usize];
        assert_eq!((file.size().unwrap(), file.read_at(&mut bytes, 0).unwrap() as u64), (len, len));
        assert!(bytes.iter().all(|byte| *byte == 0));
        file.sync().unwrap();
        #[cfg(unix)] // The standard library does not report allocated space on Windows.
        if counts_blocks {
            use std::os::unix::fs::MetadataExt;
            let allocated = fs::metadata(directory.path().join("file")).unwrap().blocks() * 512;
            assert!(allocated >= len, "{allocated} of {len} bytes are allocated");
        }
    }
}

#[test]
fn zero_fill_is_infrequent_and_never_overwrites_records() {
    let writes = Arc::new(AtomicU64::new(0));
    let count = {
        let writes = Arc::clone(&writes);
        move |operation: &str, _: &str| -> io::Result<()> {
            writes.fetch_add(u64::from(operation == "write"), Ordering::Relaxed);
            Ok(())
        }
    };
    let directory = tempfile::tempdir().unwrap();
    let disk = Arc::new(DiskStorage::create(directory.path()).unwrap());
    let storage = Arc::new(HookedStorage::around(disk, Arc::new(count), no_hook()));
    let log = options(Durability::Sync).segment_bytes(1 << 20).open_storage(storage).unwrap();
    let mut appended = Vec::new();
    let mut next = 0;
    for n in 0..400 {
        // Include some batches that are too large to trigger a zero fill.
        let records = if n % 50 == 49 { 40 } else { 1 + n % 3 };
        let batch = batch(next, records, 4_000);
        log.stream(stream(1)).append(&batch).unwrap();
        appended.extend(batch.iter().map(<[u8]>::to_vec));
        next += records;
    }
    let records: Vec<Record> = log.read(SeqId(1)..).unwrap().map(Result::unwrap).collect();
    assert!(records.iter().map(|record| &record.payload[..]).eq(appended.iter().map(Vec::as_slice)));
    assert!(writes.load(Ordering::Relaxed) < 400 + 150, "{writes:?} writes for 400 appends");
}

/// Batches that arrive faster than they are written form a group that spans several segments.
#[test]
fn segments_grow_and_fill_under_load() {
    let directory = tempfile::tempdir().unwrap();
    let log = Options::new().segment_bytes(16 << 20).open(directory.path()).unwrap();
    let batch = batch(0, 25, 4_000);
    let pending: Vec<_> = (0..600).map(|_| log.stream(stream(1)).submit(&batch).unwrap()).collect();
    for append in pending {
        append.wait().unwrap();
    }
    let entries = fs::read_dir(directory.path()).unwrap().map(Result::unwrap);
    let segments =
        entries.filter(|entry| entry.path().extension().is_some_and(|extension| extension == "segment"));
    let mut sizes: Vec<u64> = segments.map(|entry| entry.metadata().unwrap().len()).collect();
    sizes.sort();
    // Segment sizes grow from 1 to 4 to 16 MiB.
    assert!(sizes.len() <= 7, "{sizes:?}");
    // The last segment may be empty.
    assert!(sizes.iter().sum::<u64>() < (60 + 16 + 4) << 20, "{sizes:?}");
}

const MIB: u64 = 1 << 20;

fn options(durability: Durability) -> Options {
    Options::new().durability(durability).maintenance(Maintenance::Caller)
}

/// Returns the size of the spare file and the total size of the segments.
fn file_sizes(storage: &MemoryStorage) -> (u64, u64) {
    let size = |name: &str| file_size(storage, name);
    let names: Vec<String> = storage.list().unwrap().into_iter().map(|entry| entry.name).collect();
    let sum = |suffix| names.iter().filter(|name| name.ends_with(suffix)).map(|name| size(name)).sum();
    (sum("spare"), sum(".segment"))
}

fn append(log: &Log, records: u64, len: usize) {
    for n in 0..records {
        log.stream(stream(1)).append(batch(n, 1, len)).unwrap();
        log.run_maintenance().unwrap();
    }
}

#[test]
fn spare_is_no_larger_than_segments_after_close() {
    for durability in [Durability::Sync, Durability::Buffered(None)] {
        let storage = MemoryStorage::new();
        let mut total_spare = 0;
        for records in [1, 0, 3, 30, 1, 200, 0, 1, 1, 1] {
            let log = open(&options(durability), &storage);
            append(&log, records, 100_000);
            log.close().unwrap();
            let (spare, segments) = file_sizes(&storage);
            assert!(spare <= segments, "spare: {spare} bytes, segments: {segments}");
            total_spare += spare;
        }
        assert!(total_spare > 0, "a large log should keep its spare");
    }
}

#[test]
fn short_sessions_leave_small_spare() {
    let storage = MemoryStorage::new();
    for _ in 0..sized(100, 1_000) {
        let log = open(&options(Durability::Sync), &storage);
        append(&log, 1, 100);
        log.close().unwrap();
    }
    let (spare, segments) = file_sizes(&storage);
    assert!(spare <= segments && segments < 8 * MIB, "{spare} and {segments} bytes");
}

#[test]
fn killed_sessions_leave_small_spare() {
    let mut storage = MemoryStorage::new();
    for _ in 0..10 {
        let log = open(&options(Durability::Sync), &storage);
        append(&log, 1, 100);
        storage = storage.copy().unwrap();
    }
    let (spare, _) = file_sizes(&storage);
    assert!(spare <= 4 * MIB, "a spare of {spare} bytes for 10 records");
    // Opening the log shrinks an oversized spare, even if nothing is appended.
    storage.create("spare", 64 * MIB).unwrap();
    let log = open(&options(Durability::Sync), &storage);
    drop(log);
    assert!(file_sizes(&storage).0 <= 4 * MIB);
}
