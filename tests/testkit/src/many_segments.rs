//! A log of thousands of segments, made in no time.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used)]

use std::path::Path;
use std::sync::Arc;

use stratalog::storage::{Access, DiskStorage, MemoryStorage, Storage};
use stratalog::{Batch, Durability, Maintenance, Options, StreamId};

/// A directory where syncs cost nothing, if there is such a place.
pub fn directory() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}

/// Fills a directory with a log as a killed writer leaves it, without a checkpoint. Each record has a segment of its
/// own. It is made in memory first.
pub fn fill(directory: &Path, segments: u64, record: impl Fn(u64) -> (StreamId, Vec<u8>)) {
    let memory = MemoryStorage::new();
    let options = Options::new().segment_bytes(64 << 10).checkpoint_bytes(1 << 40);
    let options = options.durability(Durability::Buffered).maintenance(Maintenance::Caller);
    let log = options.open_storage(Arc::new(memory.clone())).unwrap();
    for n in 1..=segments {
        let (stream, payload) = record(n);
        assert!(payload.len() > 32 << 10);
        log.append(stream, &Batch::one(&payload)).unwrap();
        if n == segments - 10 {
            log.sync().unwrap();
        }
    }
    assert_eq!(log.stats().segments as u64, segments);
    let disk = DiskStorage::create(directory).unwrap();
    for entry in memory.list().unwrap() {
        let file = memory.open(&entry.name, Access::Read).unwrap();
        let mut bytes = vec![0; file.size().unwrap() as usize];
        file.read_at(&mut bytes, 0).unwrap();
        disk.create(&entry.name, 0).unwrap().write_at(&bytes, 0).unwrap();
    }
}
