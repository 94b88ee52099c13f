//! Tests that file descriptors and memory mappings are released, and that running out of them is handled.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use stratalog::storage::{Access, DiskStorage, MemoryStorage, Storage};
use stratalog::{Batch, Durability, Log, Maintenance, ReadMode, Reader, SeqId};
use testkit::environment::Feature;
use testkit::wrapped::{HookedStorage, no_hook};
use testkit::{
    batch, buffered_options, manual_options, mapped_files, open_files, payload, read_all, read_stream,
    small_options, stream,
};

const EMFILE: i32 = 24;
const ENOMEM: i32 = 12;

/// Returns a log and a counter. Setting the counter to `n` fails the next `n` calls of `operation`.
fn failing_log(operation: &'static str, error: i32, mode: ReadMode) -> (Log, Arc<AtomicI64>) {
    let failures = Arc::new(AtomicI64::new(0));
    let hook_failures = Arc::clone(&failures);
    let before = move |current: &str, file: &str| {
        let should_fail =
            current == operation && file.ends_with(".segment") && hook_failures.load(Ordering::Relaxed) > 0;
        if should_fail {
            hook_failures.fetch_sub(1, Ordering::Relaxed);
            return Err(io::Error::from_raw_os_error(error));
        }
        Ok(())
    };
    let storage = HookedStorage::around(Arc::new(MemoryStorage::new()), Arc::new(before), no_hook());
    let options = buffered_options().read_mode(mode).maintenance(Maintenance::Caller);
    let storage: Arc<dyn Storage> = Arc::new(storage);
    let log = options.open_storage(Arc::clone(&storage)).unwrap();
    for n in 0..20 {
        log.stream(stream(1)).append(batch(n, 1, 40_000)).unwrap();
    }
    log.close().unwrap();
    // Reopen the log so that no segment is open.
    (options.open_storage(storage).unwrap(), failures)
}

#[test]
fn descriptor_exhaustion_evicts_a_segment() {
    let (log, failures) = failing_log("open", EMFILE, ReadMode::Positioned);
    let last: Vec<_> = log.read(SeqId(11)..).unwrap().collect();
    assert_eq!((last.len(), log.stats().open_segments), (10, 10));
    for n in 1..=10 {
        failures.store(1, Ordering::Relaxed);
        assert_eq!(log.record(SeqId(n)).unwrap().unwrap().seq_id, SeqId(n));
        assert_eq!((failures.load(Ordering::Relaxed), log.stats().open_segments), (0, 10));
    }

    // If eviction does not help, the read fails but the log stays usable.
    failures.store(i64::MAX, Ordering::Relaxed);
    assert!(log.record(SeqId(20)).is_err());
    failures.store(0, Ordering::Relaxed);
    assert_eq!(read_all(&log).len(), 20);
}

#[test]
fn failed_mmap_falls_back_to_positioned_reads() {
    let (log, failures) = failing_log("map", ENOMEM, ReadMode::Mapped);
    let records = read_all(&log);
    let before = log.stats().open_segments;
    assert!(before > 10);

    // Mapping keeps failing even after the idle segments are evicted.
    failures.store(i64::MAX, Ordering::Relaxed);
    log.stream(stream(1)).append(batch(20, 1, 40_000)).unwrap();
    assert!(log.stats().open_segments < 3, "idle segments were not unmapped");
    assert_eq!(read_all(&log)[..20], records);
    assert_eq!(read_stream(&log, stream(1)).len(), 21);
    log.close().unwrap();
}

/// The lock stops a writer from recycling the file, and must not depend on an open descriptor.
#[test]
fn mapping_holds_file_lock_without_descriptor() {
    let directory = tempfile::tempdir().unwrap();
    let storage = DiskStorage::create(directory.path()).unwrap();
    // Only a writer maps files on every file system.
    let _lock = storage.lock().unwrap();
    // A second handle stands in for another process.
    let other = DiskStorage::existing(directory.path()).unwrap();
    drop(storage.create("file", 8192).unwrap());
    let path = directory.path().canonicalize().unwrap().join("file");

    let file = storage.open("file", Access::Read).unwrap();
    assert_eq!(open_files(&path).len(), 1);
    let map = file.map(8192).unwrap().unwrap();
    let second = map.clone();
    drop(file);
    assert_eq!(open_files(&path).len(), 0);
    for map in [map, second] {
        assert!(other.reuse("file", "next").unwrap().is_none(), "a mapped file was reused");
        drop(map);
    }
    if Feature::Recycling.allows("that the unmapped file is reused") {
        assert!(other.reuse("file", "next").unwrap().is_some());
    }
}

fn fill_with_maintenance(log: &Log, count: u64) -> SeqId {
    let mut last = SeqId(0);
    for n in 0..count {
        last = log.stream(stream(1)).append(Batch::one(payload(n, 2_000))).unwrap().first_seq_id;
        log.run_maintenance().unwrap();
    }
    last
}

/// Returns the deleted files in `directory` that this process still has open or mapped.
fn deleted_files(directory: &Path) -> Vec<String> {
    let files = open_files(directory).into_iter().chain(mapped_files(directory));
    files.filter(|file| file.contains("(deleted)")).collect()
}

fn assert_releases_freed_segments(new_reader: impl Fn(&Log) -> Reader) {
    let directory = tempfile::tempdir().unwrap();
    let log = manual_options().open(directory.path()).unwrap();
    let up_to = fill_with_maintenance(&log, 300);
    let mut reader = new_reader(&log);
    while reader.next_record().unwrap().is_some() {}
    log.stream(stream(1)).purge(SeqId(up_to.0 - 40)).unwrap();
    log.run_maintenance().unwrap();
    assert!(log.stats().segments < 6);
    assert_eq!(deleted_files(directory.path()), Vec::<String>::new());

    // The reader continues through further segments and releases those too.
    let last = fill_with_maintenance(&log, 100);
    let seq_ids: Vec<SeqId> = reader.by_ref().map(|record| record.unwrap().seq_id).collect();
    assert_eq!((seq_ids.len(), seq_ids.last()), (100, Some(&last)));
    log.stream(stream(1)).purge(last).unwrap();
    log.run_maintenance().unwrap();
    assert!(deleted_files(directory.path()).len() <= 1, "only the reader's own segment is kept");
    assert!(reader.next_record().unwrap().is_none());
    assert_eq!(deleted_files(directory.path()), Vec::<String>::new());
}

#[test]
fn idle_log_reader_releases_freed_segments() {
    assert_releases_freed_segments(|log| log.read(..).unwrap());
}

#[test]
fn idle_stream_reader_releases_freed_segments() {
    assert_releases_freed_segments(|log| log.stream(stream(1)).read(..).unwrap());
}

#[test]
fn purge_does_not_keep_segments_open() {
    let dir = tempfile::tempdir().unwrap();
    let options = small_options().durability(Durability::Buffered(None));
    let log = options.open(dir.path()).unwrap();
    for n in 0..200 {
        log.stream(stream(n + 10)).append(batch(n as u64, 1, 50_000)).unwrap();
        log.stream(stream(1)).append(batch(n as u64, 1, 100)).unwrap();
    }
    log.close().unwrap();
    drop(log);
    let log = options.open(dir.path()).unwrap();
    let before = open_files(dir.path()).len();
    log.stream(stream(1)).purge(log.committed()).unwrap();
    log.run_maintenance().unwrap();
    let after = open_files(dir.path()).len();
    assert!(after < before + 50, "{before} open files before the purge, {after} after it");
}
