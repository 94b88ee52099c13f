//! The file that is kept ready for the next segment is no larger than what the log holds.

use std::sync::Arc;

use stratalog::storage::{Access, MemoryStorage, Storage};
use stratalog::{Durability, Log, Maintenance, Options};
use testkit::{batch, stream};

const MIB: u64 = 1 << 20;

fn options(durability: Durability) -> Options {
    Options::new().durability(durability).maintenance(Maintenance::Caller)
}

/// Bytes of the spare, and of all segments.
fn sizes(storage: &MemoryStorage) -> (u64, u64) {
    let size = |name: &str| storage.open(name, Access::Read).unwrap().size().unwrap();
    let names: Vec<String> = storage.list().unwrap().into_iter().map(|entry| entry.name).collect();
    let sum = |ending| names.iter().filter(|name| name.ends_with(ending)).map(|name| size(name)).sum();
    (sum("spare"), sum(".segment"))
}

fn append(log: &Log, records: u64, len: usize) {
    for n in 0..records {
        log.append(stream(1), &batch(n, 1, len)).unwrap();
        log.run_maintenance().unwrap();
    }
}

#[test]
fn a_closed_log_has_no_spare_that_is_larger_than_its_segments() {
    for durability in [Durability::Sync, Durability::Buffered] {
        let storage = MemoryStorage::new();
        let mut kept = 0;
        for records in [1, 0, 3, 30, 1, 200, 0, 1, 1, 1] {
            let log = options(durability).open_storage(Arc::new(storage.clone())).unwrap();
            append(&log, records, 100_000);
            log.close().unwrap();
            let (spare, segments) = sizes(&storage);
            assert!(spare <= segments, "a spare of {spare} bytes beside {segments}");
            kept += spare;
        }
        assert!(kept > 0, "there is a use for one beside a large log");
    }
}

#[test]
fn a_thousand_sessions_of_one_record_end_without_a_large_spare() {
    let storage = MemoryStorage::new();
    for _ in 0..1_000 {
        let log = options(Durability::Sync).open_storage(Arc::new(storage.clone())).unwrap();
        append(&log, 1, 100);
        log.close().unwrap();
    }
    let (spare, segments) = sizes(&storage);
    assert!(spare <= segments && segments < 8 * MIB, "{spare} and {segments} bytes");
}

#[test]
fn sessions_that_are_killed_leave_no_large_spare_either() {
    let mut storage = MemoryStorage::new();
    for _ in 0..10 {
        let log = options(Durability::Sync).open_storage(Arc::new(storage.clone())).unwrap();
        append(&log, 1, 100);
        storage = storage.copy().unwrap();
    }
    let (spare, _) = sizes(&storage);
    assert!(spare <= 4 * MIB, "a spare of {spare} bytes for 10 records");
    // What an open finds too large, it makes smaller, also if nothing is appended.
    storage.create("spare", 64 * MIB).unwrap();
    let log = options(Durability::Sync).open_storage(Arc::new(storage.clone())).unwrap();
    drop(log);
    assert!(sizes(&storage).0 <= 4 * MIB);
}
