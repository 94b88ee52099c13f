//! Quickly builds logs with thousands of segments.

use std::path::Path;
use std::sync::Arc;

use stratalog::storage::{DiskStorage, MemoryStorage, Storage};
use stratalog::{Batch, Durability, Maintenance, Options, StreamId};

/// Writes a log with one record per segment and no checkpoint, as a killed writer would leave it.
pub fn fill(directory: &Path, segments: u64, record: impl Fn(u64) -> (StreamId, Vec<u8>)) {
    let memory = MemoryStorage::new();
    let options = Options::new().segment_bytes(64 << 10).checkpoint_bytes(1 << 40);
    let options = options.durability(Durability::Buffered(None)).maintenance(Maintenance::Caller);
    let log = options.open_storage(Arc::new(memory.clone())).unwrap();
    for n in 1..=segments {
        let (stream, payload) = record(n);
        assert!(payload.len() > 32 << 10);
        log.stream(stream).append(Batch::one(&payload)).unwrap();
        if n == segments - 10 {
            log.sync().unwrap();
        }
    }
    assert_eq!(log.stats().segments as u64, segments);
    let disk = DiskStorage::create(directory).unwrap();
    let _lock = disk.lock().unwrap();
    for entry in memory.list().unwrap() {
        let bytes = crate::read_file(&memory, &entry.name);
        disk.create(&entry.name, 0).unwrap().write_at(&bytes, 0).unwrap();
    }
}
