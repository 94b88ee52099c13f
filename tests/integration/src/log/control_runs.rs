//! Tests that a read from a SeqId does not walk the control records before it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use stratalog::storage::MemoryStorage;
use stratalog::{Log, Options, ReadMode, Reader, SeqId};
use testkit::wrapped::{Hooks, WrappedStorage};
use testkit::{manual_options, open, sized, stream};

#[derive(Default)]
struct BytesRead(AtomicUsize);

impl Hooks for BytesRead {
    fn read(&self, bytes: usize) -> io::Result<()> {
        self.0.fetch_add(bytes, Ordering::SeqCst);
        Ok(())
    }
}

/// Returns options with which the control records stay in the log.
fn options() -> Options {
    manual_options().segment_bytes(64 << 20).checkpoint_bytes(1 << 30).compact_in_background(None)
}

fn append(log: &Log, id: u128) -> SeqId {
    log.stream(stream(id)).append(["a"]).unwrap().first_seq_id
}

fn write_controls(log: &Log, count: u64) {
    let cursor = log.stream(stream(9)).cursor("c");
    for _ in 0..count {
        cursor.advance(log.committed()).unwrap();
    }
}

fn seq_ids(reader: Reader) -> Vec<SeqId> {
    reader.map(|record| record.unwrap().seq_id).collect()
}

#[test]
fn reads_among_control_records_are_short() {
    let storage = WrappedStorage::new(Arc::new(MemoryStorage::new()), BytesRead::default());
    let options = options().read_mode(ReadMode::Positioned);
    let log = open(&options, &storage);
    let first = append(&log, 1);
    write_controls(&log, sized(20_000, 100_000));
    let last = append(&log, 1);

    let check = |log: &Log| {
        let orders = log.stream(stream(1));
        // This builds or loads the indexes.
        assert_eq!(seq_ids(orders.read(..).unwrap()), [first, last]);
        for seq_id in (first.0 + 1..last.0).rev().step_by(997).map(SeqId) {
            log.record(seq_id).unwrap();
            storage.0.store(0, Ordering::SeqCst);
            assert_eq!(log.record(seq_id).unwrap(), None);
            assert_eq!(seq_ids(orders.read(seq_id..).unwrap()), [last]);
            let bytes = storage.0.swap(0, Ordering::SeqCst);
            assert!(bytes < 64 << 10, "a lookup and a stream reader read {bytes} bytes for {seq_id}");

            assert_eq!(seq_ids(log.read(seq_id..=seq_id).unwrap()), []);
            let bytes = storage.0.swap(0, Ordering::SeqCst);
            assert!(bytes < 512 << 10, "a reader of the log read {bytes} bytes for {seq_id}");
        }
    };
    check(&log);
    log.close().unwrap();
    check(&open(&options, &storage));
}

#[test]
fn no_batch_is_skipped_with_the_control_records() {
    for read_mode in [ReadMode::Mapped, ReadMode::Positioned] {
        let log = open(&manual_options().read_mode(read_mode), &MemoryStorage::new());
        let mut records = Vec::new();
        // The index omits the batches that closely follow another. The runs also span segments, and end the log.
        for controls in (0..25).chain([700, 0, 0, 1, 40]) {
            records.extend([append(&log, 1), append(&log, 1)]);
            write_controls(&log, controls);
        }
        let mut tailing = Vec::new();
        for seq_id in (1..=log.committed().0).map(SeqId) {
            let rest = &records[records.partition_point(|record| *record < seq_id)..];
            assert_eq!(log.record(seq_id).unwrap().is_some(), records.contains(&seq_id));
            for reader in [log.read(seq_id..), log.stream(stream(1)).read(seq_id..)] {
                let mut reader = reader.unwrap();
                let next = reader.next_record().unwrap();
                assert_eq!(next.as_ref().map(|record| &record.seq_id), rest.first(), "from {seq_id}");
                if next.is_none() {
                    tailing.push(reader);
                }
            }
        }
        let later = append(&log, 1);
        tailing.into_iter().for_each(|reader| assert_eq!(seq_ids(reader), [later]));
    }
}
