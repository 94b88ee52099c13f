//! Positioned reads load a large batch in parts.

use std::sync::Arc;

use stratalog::storage::{Access, MemoryStorage, Storage};
use stratalog::{CompactOptions, Error, Log, LogOffset, Options, ReadMode, Reader, SeqId};
use testkit::wrapped::{ReadCounter, WrappedStorage};
use testkit::{batch, manual_options, open, open_follower, payload, read_file, segment_names, stream};

const RECORD_BYTES: usize = 1_536;
const PART_BYTES: usize = 128 << 10;

fn options() -> Options {
    manual_options().segment_bytes(1 << 20).read_mode(ReadMode::Positioned)
}

/// Appends a batch of several parts that takes most of a segment, and returns its last SeqId.
fn append_large(log: &Log, first: u64) -> SeqId {
    log.stream(stream(1)).append(batch(first, 400, RECORD_BYTES)).unwrap().last_seq_id().unwrap()
}

/// Returns a reader of the log and one of the stream, both of which have loaded only the first part of a batch.
fn started_readers(log: &Log) -> [Reader; 2] {
    [log.read(..), log.stream(stream(1)).read(..)].map(|reader| {
        let mut reader = reader.unwrap();
        reader.next().unwrap().unwrap();
        reader
    })
}

fn assert_correct_or_purged(reader: Reader) {
    for result in reader {
        match result {
            Ok(record) => assert_eq!(record.payload, payload(record.log_offset.0 - 1, RECORD_BYTES)),
            Err(error) => assert!(matches!(error, Error::Purged { .. }), "{error}"),
        }
    }
}

#[test]
fn cost_of_a_small_read_grows_only_with_the_table() {
    for count in [500, 5_000] {
        let storage = WrappedStorage::new(Arc::new(MemoryStorage::new()), ReadCounter::default());
        let log = open(&options(), &storage);
        let records = log.stream(stream(1));
        let first = records.append(batch(0, count, RECORD_BYTES)).unwrap().first_seq_id;
        let middle = SeqId(first.0 + count / 2);
        let offset = LogOffset(count / 2 + 1);
        // The first lookup builds the index.
        records.record(offset).unwrap();
        let check = |name: &str, record_bytes: usize, call: &dyn Fn()| {
            let bytes = storage.count(call);
            let table_bytes = 8 * count as usize + 2_048;
            assert!(bytes <= record_bytes + 2 * table_bytes, "{name} of {count} took {bytes} bytes");
        };

        for len in [32, 100] {
            let read_page = |reader: stratalog::Result<Reader>| {
                let page = reader.unwrap().take(len).map(|record| record.unwrap().payload);
                assert!(page.eq((count / 2..).take(len).map(|n| payload(n, RECORD_BYTES))));
            };
            let limit = len * RECORD_BYTES + 2 * PART_BYTES;
            check("a page by SeqId", limit, &|| read_page(records.read(middle..)));
            check("a page by offset", limit, &|| read_page(records.read_offsets(offset..)));
            check("a page of the log", limit + (64 << 10), &|| read_page(log.read(middle..)));
        }
        check("a record by SeqId", RECORD_BYTES, &|| assert!(log.record(middle).unwrap().is_some()));
        check("a record by offset", RECORD_BYTES, &|| assert!(records.record(offset).unwrap().is_some()));
        check("a save", 0, &|| assert_eq!(records.cursor("c").advance(middle).unwrap().log_offset, offset));
    }
}

#[test]
fn records_of_any_size_are_read_across_parts() {
    let sizes = [0, 1, PART_BYTES - 8, 0, 9, 3 * PART_BYTES, 0, PART_BYTES, 70_001, 70_003, 0];
    let payloads = Vec::from_iter((1..).zip(sizes).map(|(byte, len)| vec![byte; len]));
    let log = open(&options(), &MemoryStorage::new());
    let records = log.stream(stream(1));
    let appended = records.append(payloads.clone()).unwrap();
    for (index, seq_id) in appended.seq_ids().enumerate() {
        for reader in [log.read(seq_id..), records.read(seq_id..)] {
            assert!(
                Vec::from_iter(reader.unwrap().map(|record| record.unwrap().payload)) == payloads[index..]
            );
        }
        for record in [log.record(seq_id), records.record(LogOffset(index as u64 + 1))] {
            assert!(record.unwrap().unwrap().payload == payloads[index]);
        }
    }
}

#[test]
fn damage_in_a_later_part_costs_one_record() {
    let storage = MemoryStorage::new();
    let log = open(&options(), &storage);
    append_large(&log, 0);
    let name = segment_names(&storage).pop().unwrap();
    let damaged = !read_file(&storage, &name)[300_000];
    storage.open(&name, Access::Write).unwrap().write_at(&[damaged], 300_000).unwrap();
    for reader in started_readers(&log) {
        let (records, errors): (Vec<_>, Vec<_>) = reader.partition(Result::is_ok);
        assert!(matches!(errors[..], [Err(Error::Corrupt(_))]), "{errors:?}");
        assert_eq!(records.len(), 398);
    }
}

#[test]
fn file_can_be_compacted_or_freed_between_two_parts() {
    for is_freed in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let log = options().open(directory.path()).unwrap();
        let last = append_large(&log, 0);
        append_large(&log, 400);
        let follower = options().open_read_only(directory.path()).unwrap();
        let readers = [started_readers(&log), started_readers(&follower)];
        if is_freed {
            for round in 2..8 {
                log.stream(stream(1)).purge(append_large(&log, round * 400)).unwrap();
            }
        } else {
            log.stream(stream(1)).purge(SeqId(last.0 - 100)).unwrap();
            log.compact(&CompactOptions::new()).unwrap();
        }
        readers.into_iter().flatten().for_each(assert_correct_or_purged);
    }
}

/// A writer on another machine does not see the lock that keeps a follower's file from being recycled.
#[test]
fn file_that_is_recycled_between_two_parts_is_not_corrupt() {
    let storage = MemoryStorage::new();
    let log = open(&options().recycle(false), &storage);
    let recycled = append_large(&log, 0);
    let file = storage.open(&segment_names(&storage).pop().unwrap(), Access::Write).unwrap();
    let last = append_large(&log, 400);
    // Each reader has its own follower, which has yet to learn of the purge.
    let [of_log, _] = started_readers(&open_follower(&options(), &storage));
    let [_, of_stream] = started_readers(&open_follower(&options(), &storage));
    let follower = open_follower(&options(), &storage);
    follower.record(recycled).unwrap();
    log.stream(stream(1)).purge(last).unwrap();
    log.close().unwrap();
    file.write_at(&vec![7; 600_000], 0).unwrap();
    [of_log, of_stream].into_iter().for_each(assert_correct_or_purged);
    assert!(matches!(follower.record(recycled), Err(Error::Gone { .. })));
}
