//! Memory usage tests. They run one at a time, in a separate binary with a counting allocator.
#![allow(clippy::unwrap_used)]

mod allocator;
mod long_life;
mod tenants;

use std::fs;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use stratalog::storage::DiskStorage;
use stratalog::{
    Batch, Durability, LogOffset, Maintenance, Options, ReadMode, SeqId, Start, SubscribeOptions,
};
use testkit::faults::Faults;
use testkit::wrapped::WrappedStorage;
use testkit::{TIMEOUT, payload, sampled_tests, stream, wait_until};

use crate::allocator::{allocations, heap_bytes, serialize};

const STREAMS: u64 = 10_000;
const RECORD_BYTES: usize = 512;

fn many_streams_use_little_heap_and_io(rounds: u64) {
    let _guard = serialize();
    let dir = tempfile::tempdir().unwrap();
    let options = Options::new().durability(Durability::Buffered(None));
    let before = heap_bytes();
    let log = options.open(dir.path()).unwrap();
    let mut batch = Batch::new();
    let mut peak = 0;
    for round in 0..rounds {
        for n in 0..STREAMS {
            batch.clear();
            batch.push(payload(round * STREAMS + n, RECORD_BYTES));
            log.stream(stream(u128::from(n))).append(&batch).unwrap();
        }
        peak = peak.max(heap_bytes() - before);
    }
    assert_eq!(log.stream(stream(4_321)).read(..).unwrap().count() as u64, rounds);
    peak = peak.max(heap_bytes() - before);
    log.close().unwrap();
    drop(log);

    let disk = DiskStorage::existing(dir.path()).unwrap();
    let storage = WrappedStorage::new(Arc::new(disk), Faults::default());
    let counter = Arc::clone(&storage.hooks);
    let log = options.clone().read_mode(ReadMode::Positioned).open_storage(Arc::new(storage)).unwrap();
    let mut warm_up = log.stream(stream(77)).read(..).unwrap();
    assert_eq!(warm_up.by_ref().count() as u64, rounds);
    let start = counter.bytes_read();
    let records: Vec<_> =
        log.stream(stream(4_321)).read(..).unwrap().map(|record| record.unwrap().payload).collect();
    let bytes_read = counter.bytes_read() - start;
    assert_eq!(records.len() as u64, rounds);
    assert!(
        records
            .iter()
            .enumerate()
            .all(|(k, record)| *record == payload(k as u64 * STREAMS + 4_321, RECORD_BYTES))
    );
    let stream_bytes = rounds * (RECORD_BYTES as u64 + 72);
    println!("one stream: {stream_bytes} bytes stored, {bytes_read} read; peak heap: {peak} bytes");
    assert!(bytes_read <= 2 * stream_bytes, "read {bytes_read} bytes for a stream of {stream_bytes}");
    peak = peak.max(heap_bytes() - before);
    assert!(peak < 64 << 20, "{peak} bytes on the heap");
}
sampled_tests!(many_streams_use_little_heap_and_io, sample = 20, exhaustive = 100);

#[test]
fn steady_appends_do_not_allocate() {
    let _guard = serialize();
    for durability in
        [Durability::Sync, Durability::Buffered(Some(Duration::from_secs(1))), Durability::Buffered(None)]
    {
        let directory = tempfile::tempdir().unwrap();
        // Without background threads, this thread does all the work.
        let options = Options::new().durability(durability).maintenance(Maintenance::Caller);
        let log = options.open(directory.path()).unwrap();
        let stream = log.stream(stream(1));
        // Outgrow the small segments that a new log starts with, because starting a segment allocates.
        for _ in 0..24 {
            stream.append(Batch::one(payload(0, 256 << 10))).unwrap();
            log.run_maintenance().unwrap();
        }
        let batch = Batch::one(payload(1, 256));
        let mut pending = Vec::with_capacity(8);
        let mut count_allocations = || {
            let before = allocations();
            for _ in 0..20 {
                stream.append(&batch).unwrap();
                pending.extend((0..8).map(|_| stream.submit(&batch).unwrap()));
                pending.drain(..).for_each(|append| _ = append.wait().unwrap());
            }
            allocations() - before
        };
        // The first round grows the buffers.
        count_allocations();
        assert_eq!(count_allocations(), 0, "{durability:?}");
    }
}

const SEGMENT_BYTES: u64 = 1 << 20;

fn disk_usage(directory: &Path) -> u64 {
    // Skip files that a background thread renames or removes during the listing.
    let files = fs::read_dir(directory).unwrap().map(Result::unwrap);
    let files = files
        .filter(|entry| entry.file_name() != "stratalog.reserve")
        .filter_map(|entry| entry.metadata().ok());
    files.map(|file| file.len()).sum()
}

#[test]
fn repeated_fill_and_purge_uses_constant_space() {
    let _guard = serialize();
    let directory = tempfile::tempdir().unwrap();
    let options = Options::new()
        .segment_bytes(SEGMENT_BYTES)
        .checkpoint_bytes(SEGMENT_BYTES)
        .durability(Durability::Buffered(None));
    let log = options.open(directory.path()).unwrap();
    // Keep one record live throughout.
    log.stream(stream(9)).append(Batch::one(payload(0, 100_000))).unwrap();
    log.stream(stream(9)).cursor("stalled").advance(SeqId(0)).unwrap();
    let record = payload(1, 2_000);
    let mut after_fill = Vec::new();
    let mut after_purge = Vec::new();
    let mut heap_sizes = Vec::new();
    for round in 0..20u64 {
        let mut last = None;
        let mut batch = Batch::new();
        (0..50).for_each(|_| batch.push(&record));
        for _ in 0..105 {
            last = log.stream(stream(u128::from(round % 3))).append(&batch).unwrap().last_seq_id();
        }
        after_fill.push(disk_usage(directory.path()));
        log.stream(stream(u128::from(round % 3))).cursor("consumer").advance(last.unwrap()).unwrap();
        log.stream(stream(u128::from(round % 3))).purge_consumed().unwrap();
        log.run_maintenance().unwrap();
        after_purge.push(disk_usage(directory.path()));
        heap_sizes.push(heap_bytes());
    }
    println!("filled to {after_fill:?}\npurged to {after_purge:?}\nheap {heap_sizes:?}");
    let peak = |sizes: &[u64]| sizes.iter().copied().max().unwrap();
    // Allow for the pinned segment, the active segment, the spare, checkpoints and indexes.
    assert!(peak(&after_purge) <= 4 * SEGMENT_BYTES, "{after_purge:?}");
    assert!(peak(&after_fill) <= 15 * SEGMENT_BYTES, "{after_fill:?}");
    // A background thread may briefly hold a buffer for an index or a checkpoint.
    wait_until("the heap returns to its baseline", || heap_bytes().saturating_sub(heap_sizes[3]) < 64 << 10);
    assert_eq!(log.stream(stream(0)).stats().unwrap().last_log_offset, LogOffset(7 * 105 * 50));
    assert_eq!(log.read(..).unwrap().count(), 1);
}

#[test]
fn slow_subscriber_does_not_grow_heap() {
    let _guard = serialize();
    let directory = tempfile::tempdir().unwrap();
    let options = Options::new().durability(Durability::Buffered(None)).segment_bytes(8 << 20);
    let log = options.open(directory.path()).unwrap();
    let (resume_tx, resume_rx) = mpsc::channel::<()>();
    let (batch_tx, batch_rx) = mpsc::channel();
    let start = SubscribeOptions::new().start(Start::After(SeqId(0))).id("slow");
    let subscription = log
        .stream(stream(1))
        .subscribe(start, move |records| {
            batch_tx.send(records.len())?;
            resume_rx.recv()?;
            Ok(())
        })
        .unwrap();
    let mut batch = Batch::new();
    (0..50).for_each(|n| batch.push(payload(n, 2_000)));
    // Warm up until the buffers and segments have reached their full size.
    for _ in 0..200 {
        log.stream(stream(1)).append(&batch).unwrap();
    }
    batch_rx.recv_timeout(TIMEOUT).unwrap();
    let before = heap_bytes();
    for _ in 0..1_000 {
        log.stream(stream(1)).append(&batch).unwrap();
    }
    // Preallocation of the next segment may briefly hold a buffer.
    let growth = || heap_bytes().saturating_sub(before);
    wait_until("the heap returns to its baseline", || growth() < 1 << 20);
    let status = subscription.status();
    let lag_bytes = status.lag_records * 2_000;
    println!("lag: {lag_bytes} bytes, heap growth: {} bytes", growth());
    assert!(lag_bytes >= 100_000_000, "{status:?}");
    drop(resume_tx);
    log.close().unwrap();
}

testkit::limit_run_time!();
