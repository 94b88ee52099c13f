//! Shared code for the fuzz targets.

pub mod damage;
pub mod directory;
pub mod failing;
pub mod forged;
pub mod history;

use std::alloc::System;
use std::sync::Arc;

use cap::Cap;
use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{Durability, Error, Log, Maintenance, Options, ReadMode, Record, SeqId};
use testkit::{faults, file_size, forge};
pub use testkit::{inspect, read_file, read_files as files, write_file};

/// Aborts a run that allocates too much, which libFuzzer can detect only under a sanitizer.
#[global_allocator]
static ALLOCATOR: Cap<System> = Cap::new(System, 128 << 20);

/// Decodes log options from a flags byte: bit 0 selects buffered durability, bit 1 positioned reads,
/// bit 3 background threads and bit 4 recycling.
///
/// Segments are small so that short inputs fill several. The idle witness is disabled as it depends on timing.
pub fn options(flags: u8) -> Options {
    let durability = if flags & 1 == 0 { Durability::Sync } else { Durability::Buffered(None) };
    let read_mode = if flags & 2 == 0 { ReadMode::Mapped } else { ReadMode::Positioned };
    Options::new()
        .segment_bytes(64 << 10)
        .checkpoint_bytes(1 << 30)
        .witness_delay(std::time::Duration::from_secs(3600))
        .durability(durability)
        .read_mode(read_mode)
        .recycle(flags & 16 != 0)
        .maintenance(if flags & 8 == 0 { Maintenance::Caller } else { Maintenance::Threads })
}

pub fn open(options: &Options, storage: &MemoryStorage) -> Result<Log, Error> {
    options.open_storage(Arc::new(storage.clone()))
}

pub fn open_read_only(options: &Options, storage: &MemoryStorage) -> Result<Log, Error> {
    options.open_storage_read_only(Arc::new(storage.clone()))
}

/// Returns the sorted names of the files.
fn file_names(storage: &MemoryStorage) -> Vec<String> {
    let mut names: Vec<String> = storage.list().unwrap().into_iter().map(|entry| entry.name).collect();
    names.sort_unstable();
    names
}

/// Returns the total size of the files.
pub fn total_bytes(storage: &MemoryStorage) -> usize {
    file_names(storage).iter().map(|name| file_size(storage, name) as usize).sum()
}

/// Returns the length of `bytes` without its trailing zeros.
fn used_len(mut bytes: &[u8]) -> usize {
    // Coverage instrumentation makes a loop over every byte slow.
    while let Some(rest) = bytes.strip_suffix(&[0; 512]) {
        bytes = rest;
    }
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

/// Returns all readable records and the number of errors.
///
/// Panics if the reader does not terminate. Each step consumes at least 8 of the log's `bytes` bytes.
pub fn read_all(log: &Log, bytes: usize) -> (Vec<Record>, usize) {
    let mut records = Vec::new();
    let mut errors = 0;
    let max_steps = bytes / 4 + 1000;
    for record in log.read(..).unwrap() {
        match record {
            Ok(record) => records.push(record),
            Err(_) => errors += 1,
        }
        assert!(records.len() + errors < max_steps, "the reader did not terminate");
    }
    (records, errors)
}

/// Returns the SeqIds that `log` has assigned, in order and starting with 0.
pub fn positions(log: &Log) -> Vec<SeqId> {
    let previous = |seq_id: &SeqId| (seq_id.0 > 0).then(|| testkit::position_before(log, seq_id.0 - 1));
    // Damage can make a log forget what it has skipped.
    let mut positions: Vec<_> = std::iter::successors(Some(log.committed()), previous).take(10_000).collect();
    positions.reverse();
    positions
}

/// Returns the position that is `fraction` / 63 of the way through `log`.
fn position_at(log: &Log, fraction: usize) -> SeqId {
    let positions = positions(log);
    positions[(positions.len() - 1) * fraction / 63]
}

/// Asserts that point reads by SeqId and by log offset match the sequentially read `records`.
pub fn assert_reads_agree(log: &Log, records: &[Record]) {
    for record in records.iter().take(200) {
        if let Ok(actual) = log.record(record.seq_id) {
            assert_eq!(actual.as_ref(), Some(record));
        }
        if let Ok(Some(actual)) = log.stream(record.stream).record(record.log_offset) {
            assert_eq!(&actual, record);
        }
    }
    for seq_id in [0, log.committed().0 + 1, i64::MAX as u64, u64::MAX] {
        assert!(!matches!(log.record(SeqId(seq_id)), Ok(Some(_))), "SeqId {seq_id} was never committed");
    }
}
