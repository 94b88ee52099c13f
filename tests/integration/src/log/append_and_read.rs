//! Tests for appends, point lookups, range reads and tailing reads.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use stratalog::storage::MemoryStorage;
use stratalog::{Batch, Error, Log, LogOffset, Options, ReadMode, Reader, Resource, SeqId};
use testkit::{
    TIMEOUT, assert_well_formed, batch, buffered_options, open, payload, read_all, read_stream,
    small_options, stream,
};

#[test]
fn seq_ids_and_log_offsets_are_contiguous() {
    let log = open(&small_options(), &MemoryStorage::new());
    for n in 0..300u64 {
        let appended = log.stream(stream(u128::from(n % 7))).append(batch(n, 1 + n % 3, 50)).unwrap();
        assert_eq!(appended.count as u64, 1 + n % 3);
    }
    let records = read_all(&log);
    assert_well_formed(&records);
    assert_eq!(records.len() as u64, log.committed().0);
    for id in 0..7 {
        let expected: Vec<_> = records.iter().filter(|record| record.stream == stream(id)).cloned().collect();
        assert_eq!(read_stream(&log, stream(id)), expected);
    }
}

#[test]
fn lookup_by_seq_id_and_log_offset() {
    let log = open(&small_options(), &MemoryStorage::new());
    for n in 0..400 {
        log.stream(stream(u128::from(n % 3))).append(batch(n * 2, 2, 300)).unwrap();
    }
    for record in read_all(&log) {
        assert_eq!(log.record(record.seq_id).unwrap().unwrap(), record);
        assert_eq!(log.stream(record.stream).record(record.log_offset).unwrap().unwrap(), record);
    }
    assert_eq!(log.record(SeqId(0)).unwrap(), None);
    assert_eq!(log.record(SeqId(801)).unwrap(), None);
    assert_eq!(log.stream(stream(0)).record(LogOffset(9_999)).unwrap(), None);
    assert_eq!(log.stream(stream(77)).record(LogOffset(1)).unwrap(), None);
}

#[test]
fn range_reads() {
    let log = open(&small_options(), &MemoryStorage::new());
    for n in 0..200 {
        log.stream(stream(u128::from(n % 4))).append(batch(n * 5, 5, 200)).unwrap();
    }
    let records = read_all(&log);
    let collect = |reader: stratalog::Result<Reader>| reader.unwrap().map(Result::unwrap).collect::<Vec<_>>();
    for (from, to) in [(1, 1001), (3, 4), (500, 777), (999, 1001), (1001, 1010), (7, 7)] {
        let seq_ids = SeqId(from)..SeqId(to);
        let offsets = LogOffset(from)..LogOffset(to);
        let mut expected = records.clone();
        expected.retain(|record| seq_ids.contains(&record.seq_id));
        assert_eq!(collect(log.read(seq_ids.clone())), expected, "{from}..{to}");

        expected.retain(|record| record.stream == stream(2));
        assert_eq!(collect(log.stream(stream(2)).read(seq_ids)), expected, "{from}..{to}");

        let mut expected = records.clone();
        expected.retain(|record| record.stream == stream(2) && offsets.contains(&record.log_offset));
        match log.stream(stream(2)).read_offsets(offsets) {
            // The stream has 250 records.
            reader if from > 251 => assert!(matches!(reader, Err(stratalog::Error::OutOfRange { .. }))),
            reader => assert_eq!(collect(reader), expected, "{from}..{to}"),
        }
    }
}

#[test]
fn empty_batch_and_empty_record() {
    let log = open(&small_options(), &MemoryStorage::new());
    let appended = log.stream(stream(1)).append(Batch::new()).unwrap();
    assert_eq!((appended.count, log.committed()), (0, SeqId(0)));
    log.stream(stream(1)).append([""]).unwrap();
    assert_eq!(read_all(&log)[0].payload, &b""[..]);
}

#[test]
fn batch_larger_than_segment() {
    let storage = MemoryStorage::new();
    let log = open(&small_options(), &storage);
    log.stream(stream(1)).append(batch(0, 3, 100)).unwrap();
    log.stream(stream(1)).append(batch(3, 100, 5_000)).unwrap();
    log.stream(stream(1)).append(batch(103, 3, 100)).unwrap();
    let before = read_all(&log);
    assert_eq!(before.len(), 106);
    log.close().unwrap();
    assert_eq!(read_all(&open(&small_options(), &storage)), before);
}

#[test]
fn oversized_batch_is_rejected_before_writing() {
    let options = small_options().max_record_bytes(1000).max_batch_bytes(8000).max_batch_records(10);
    let log = open(&options, &MemoryStorage::new());
    for (oversized, expected) in [
        (batch(0, 1, 1001), Resource::RecordBytes),
        (batch(0, 11, 10), Resource::BatchRecords),
        (batch(0, 9, 1000), Resource::BatchBytes),
    ] {
        match log.stream(stream(1)).append(&oversized) {
            Err(Error::Limit { resource, .. }) => assert_eq!(resource, expected),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(log.stream(stream(1)).append(batch(0, 1, 1000)).unwrap().first_seq_id, SeqId(1));
}

#[test]
fn out_of_range_error_names_option() {
    for (options, name) in [
        (Options::new().segment_bytes(1), "segment_bytes"),
        (Options::new().max_batch_bytes(1 << 40), "max_batch_bytes"),
        (Options::new().queue_bytes(0), "queue_bytes"),
    ] {
        let error = options.open_storage(Arc::new(MemoryStorage::new())).unwrap_err().to_string();
        assert!(error.contains(name) && error.contains("found"), "{error}");
    }
}

#[test]
fn tailing_reader_receives_new_records() {
    let log = open(&buffered_options(), &MemoryStorage::new());
    let reader_log = log.clone();
    let reader = thread::spawn(move || {
        let mut reader = reader_log.stream(stream(5)).read(..).unwrap();
        (0..2_000).map(|_| reader.wait_record(Some(TIMEOUT)).unwrap().unwrap()).collect::<Vec<_>>()
    });
    for n in 0..2_000 {
        log.stream(stream(5)).append(batch(n, 1, 200)).unwrap();
        log.stream(stream(6)).append(batch(n, 1, 20)).unwrap();
    }
    let records = reader.join().unwrap();
    assert_eq!(records, read_stream(&log, stream(5)));
    assert!(records.iter().enumerate().all(|(k, record)| record.payload == payload(k as u64, 200)));
}

#[test]
fn wait_record_returns_on_timeout_and_close() {
    let log = open(&small_options(), &MemoryStorage::new());
    let mut reader = log.read(..).unwrap();
    assert_eq!(reader.wait_record(Some(Duration::from_millis(5))).unwrap(), None);
    let waiter = thread::spawn(move || reader.wait_record(None));
    thread::sleep(Duration::from_millis(30));
    log.close().unwrap();
    assert!(matches!(waiter.join().unwrap(), Err(Error::Closed)));
}

#[test]
fn calls_after_close_fail() {
    let log: Log = open(&small_options(), &MemoryStorage::new());
    log.stream(stream(1)).append(batch(0, 1, 10)).unwrap();
    log.close().unwrap();
    log.close().unwrap();
    assert!(matches!(log.stream(stream(1)).append(batch(0, 1, 10)), Err(Error::Closed)));
    assert!(matches!(log.stream(stream(1)).submit(batch(0, 1, 10)), Err(Error::Closed)));
    assert!(matches!(log.read(..), Err(Error::Closed)));
    assert!(matches!(log.record(SeqId(1)), Err(Error::Closed)));
    assert!(matches!(log.sync(), Err(Error::Closed)));
    assert!(matches!(log.checkpoint(), Err(Error::Closed)));
    assert!(log.admin().is_closed());
    assert!(matches!(log.admin().directory_stats(), Err(Error::Closed)));
}

#[test]
fn record_outlives_log() {
    let dir = tempfile::tempdir().unwrap();
    let log = small_options().open(dir.path()).unwrap();
    log.stream(stream(1)).append(batch(7, 1, 3_000)).unwrap();
    let record = log.record(log.committed()).unwrap().unwrap();
    log.close().unwrap();
    drop(log);
    drop(dir);
    assert_eq!(record.payload, payload(7, 3_000));
}

#[test]
fn positioned_and_mapped_reads_agree() {
    let dir = tempfile::tempdir().unwrap();
    let log = small_options().open(dir.path()).unwrap();
    for n in 0..500 {
        log.stream(stream(u128::from(n % 5))).append(batch(n * 3, 3, 400)).unwrap();
    }
    let mapped = read_all(&log);
    log.close().unwrap();
    let log = small_options().read_mode(ReadMode::Positioned).open(dir.path()).unwrap();
    assert_eq!(read_all(&log), mapped);
    assert_eq!(read_stream(&log, stream(3)).len(), 300);
}

#[test]
fn tailing_reader_tolerates_checkpoints() {
    let log = open(&buffered_options(), &MemoryStorage::new());
    let reader_log = log.clone();
    let reader = thread::spawn(move || {
        let mut reader = reader_log.stream(stream(5)).read(..).unwrap();
        let mut count = 0;
        while count < 3_000 {
            count += u64::from(reader.next_record().unwrap().is_some());
        }
    });
    for n in 0..3_000 {
        log.stream(stream(5)).append(batch(n, 1, 100)).unwrap();
        if n % 3 == 0 {
            log.checkpoint().unwrap();
        }
    }
    reader.join().unwrap();
}
