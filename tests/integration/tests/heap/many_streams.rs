//! Reading one stream costs what that stream holds; many streams cost little memory.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::allocator::{alone, heap};
use stratalog::storage::DiskStorage;
use stratalog::{Batch, Durability, Options, ReadMode};
use testkit::wrapped::{Hooks, WrappedStorage};
use testkit::{payload, stream};

/// Counts the bytes that are read.
#[derive(Default)]
struct CountedReads(AtomicU64);

impl Hooks for CountedReads {
    fn read(&self, bytes: usize) -> io::Result<()> {
        self.0.fetch_add(bytes as u64, Ordering::Relaxed);
        Ok(())
    }
}

const STREAMS: u64 = 10_000;
const EACH: u64 = 100;
const RECORD: usize = 512;

#[test]
fn one_stream_of_ten_thousand_is_read_at_its_own_cost_and_the_heap_stays_small() {
    let _alone = alone();
    let dir = tempfile::tempdir().unwrap();
    let options = Options::new().durability(Durability::Buffered);
    let before = heap();
    let log = options.open(dir.path()).unwrap();
    let mut batch = Batch::new();
    let mut most = 0;
    for round in 0..EACH {
        for n in 0..STREAMS {
            batch.clear();
            batch.push(&payload(round * STREAMS + n, RECORD));
            log.append(stream(u128::from(n)), &batch).unwrap();
        }
        most = most.max(heap() - before);
    }
    let read = log.stream_reader(stream(4_321), ..).unwrap().count() as u64;
    assert_eq!(read, EACH);
    most = most.max(heap() - before);
    log.close().unwrap();
    drop(log);

    let disk = DiskStorage::existing(dir.path()).unwrap();
    let counted = WrappedStorage::new(Arc::new(disk), CountedReads::default());
    let read = Arc::clone(&counted.hooks);
    let log = options.clone().read_mode(ReadMode::Positioned).open_storage(Arc::new(counted)).unwrap();
    let mut warm = log.stream_reader(stream(77), ..).unwrap();
    assert_eq!(warm.by_ref().count() as u64, EACH);
    let start = read.0.load(Ordering::Relaxed);
    let records: Vec<_> = log.stream_reader(stream(4_321), ..).unwrap().map(|r| r.unwrap().payload).collect();
    let cost = read.0.load(Ordering::Relaxed) - start;
    assert_eq!(records.len() as u64, EACH);
    assert!(records.iter().enumerate().all(|(k, r)| *r == payload(k as u64 * STREAMS + 4_321, RECORD)));
    let own = EACH * (RECORD as u64 + 72);
    println!("one stream: {own} bytes of its own, {cost} read; heap at most {most} bytes");
    assert!(cost <= 2 * own, "{cost} bytes were read for {own} of the stream's own");
    most = most.max(heap() - before);
    assert!(most < 64 << 20, "{most} bytes on the heap");
}
