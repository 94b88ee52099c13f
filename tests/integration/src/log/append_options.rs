//! Tests for idempotent and conditional appends.

use std::thread;

use stratalog::storage::MemoryStorage;
use stratalog::{AppendOptions, Error, LogOffset, ProducerId, SeqId};
use testkit::{batch, open, read_all, small_options, stream};

const PRODUCER: ProducerId = ProducerId::from_u128(77);

#[test]
fn retry_returns_original_result_without_writing() {
    let storage = MemoryStorage::new();
    let log = open(&small_options(), &storage);
    log.stream(stream(1)).append(batch(0, 3, 50)).unwrap();
    let append_options = AppendOptions::new().producer(PRODUCER, 1);
    let first = log.stream(stream(1)).append_with(batch(3, 2, 50), &append_options).unwrap();
    assert_eq!((first.first_seq_id, first.first_log_offset, first.count), (SeqId(4), LogOffset(4), 2));
    assert_eq!(log.stream(stream(1)).append_with(batch(3, 2, 50), &append_options).unwrap(), first);
    log.stream(stream(1)).append(batch(5, 1, 50)).unwrap();
    // The retry is recognized after a crash, a checkpoint and a clean close.
    let crashed = open(&small_options(), &storage.copy().unwrap());
    assert_eq!(crashed.stream(stream(1)).append_with(batch(3, 2, 50), &append_options).unwrap(), first);
    log.checkpoint().unwrap();
    let crashed = open(&small_options(), &storage.copy().unwrap());
    assert_eq!(crashed.stream(stream(1)).append_with(batch(3, 2, 50), &append_options).unwrap(), first);
    log.close().unwrap();
    let log = open(&small_options(), &storage);
    assert_eq!(log.stream(stream(1)).append_with(batch(3, 2, 50), &append_options).unwrap(), first);
    assert_eq!(read_all(&log).len(), 6);
    let second = log
        .stream(stream(1))
        .append_with(batch(6, 1, 50), &AppendOptions::new().producer(PRODUCER, 2))
        .unwrap();
    assert_eq!(second.first_log_offset, LogOffset(7));
    let error = log.stream(stream(1)).append_with(batch(3, 2, 50), &append_options).unwrap_err();
    assert!(matches!(error, Error::StaleSequence { last: 2, found: 1, .. }), "{error}");
    let wrong_stream =
        log.stream(stream(2)).append_with(batch(6, 1, 50), &AppendOptions::new().producer(PRODUCER, 2));
    assert!(wrong_stream.unwrap_err().to_string().contains("its original stream"));
    assert_eq!(read_all(&log).len(), 7);
}

#[test]
fn concurrent_retries_append_once() {
    let log = open(&small_options(), &MemoryStorage::new());
    for sequence in 1..=50 {
        let results: Vec<_> = thread::scope(|scope| {
            let threads: Vec<_> = (0..4)
                .map(|_| {
                    scope.spawn(|| {
                        let append_options = AppendOptions::new().producer(PRODUCER, sequence);
                        log.stream(stream(1)).append_with(batch(sequence, 1, 20), &append_options).unwrap()
                    })
                })
                .collect();
            threads.into_iter().map(|handle| handle.join().unwrap()).collect()
        });
        assert!(results.iter().all(|result| *result == results[0]));
    }
    assert_eq!(read_all(&log).len(), 50);
}

#[test]
fn producer_sequence_is_not_a_record() {
    let storage = MemoryStorage::new();
    let log = open(&small_options(), &storage);
    log.stream(stream(1)).append_with(batch(0, 3, 33), &AppendOptions::new().producer(PRODUCER, 1)).unwrap();
    let records = read_all(&log);
    assert_eq!(records.len(), 3);
    assert!(records.iter().all(|record| record.payload.len() == 33));
    assert_eq!(log.record(SeqId(3)).unwrap().unwrap().payload, records[2].payload);
    assert_eq!(log.committed(), SeqId(3));
}

#[test]
fn log_offset_condition_detects_conflicts() {
    let log = open(&small_options(), &MemoryStorage::new());
    let at_offset = |offset| AppendOptions::new().first_log_offset(LogOffset(offset));
    log.stream(stream(1)).append_with(batch(0, 2, 10), &at_offset(1)).unwrap();
    log.stream(stream(2)).append(batch(0, 2, 10)).unwrap();
    let error = log.stream(stream(1)).append_with(batch(0, 2, 10), &at_offset(1)).unwrap_err();
    let is_conflict = matches!(error, Error::Conflict { expected: LogOffset(1), next: LogOffset(3), .. });
    assert!(is_conflict, "{error}");
    log.stream(stream(1)).append_with(batch(0, 1, 10), &at_offset(3)).unwrap();
    let winners = thread::scope(|scope| {
        let threads: Vec<_> = (0..8)
            .map(|_| {
                scope.spawn(|| log.stream(stream(1)).append_with(batch(0, 1, 10), &at_offset(4)).is_ok())
            })
            .collect();
        threads.into_iter().map(|handle| handle.join().unwrap()).filter(|won| *won).count()
    });
    assert_eq!(winners, 1);
    assert_eq!(read_all(&log).len(), 6);
}

#[test]
fn failed_condition_has_no_effect() {
    let log = open(&small_options(), &MemoryStorage::new());
    let append_options = AppendOptions::new().producer(PRODUCER, 1).first_log_offset(LogOffset(2));
    assert!(matches!(
        log.stream(stream(1)).append_with(batch(0, 1, 10), &append_options),
        Err(Error::Conflict { .. })
    ));
    assert_eq!(log.committed(), SeqId(0));
    // The failed appends did not consume the sequence number.
    log.stream(stream(1)).append_with(batch(0, 1, 10), &AppendOptions::new().producer(PRODUCER, 1)).unwrap();
}

#[test]
fn last_sequence_condition_detects_gaps() {
    let storage = MemoryStorage::new();
    let log = open(&small_options(), &storage);
    let after = |last, sequence| AppendOptions::new().producer(PRODUCER, sequence).last_sequence(last);
    let error = log.stream(stream(1)).append_with(batch(0, 1, 10), &after(Some(1), 2)).unwrap_err();
    assert!(matches!(error, Error::SequenceGap { expected: Some(1), last: None, .. }), "{error}");
    assert_eq!((log.last_sequence(PRODUCER), log.committed()), (None, SeqId(0)));
    log.stream(stream(1)).append_with(batch(0, 1, 10), &after(None, 5)).unwrap();
    // Other appends and control records do not create a gap.
    log.stream(stream(1)).append(batch(0, 3, 10)).unwrap();
    log.stream(stream(1)).cursor("c").advance(SeqId(1)).unwrap();
    log.stream(stream(2)).append_with(batch(0, 1, 10), &after(Some(5), 9)).unwrap();
    let error = log.stream(stream(1)).append_with(batch(0, 1, 10), &after(Some(5), 10)).unwrap_err();
    assert!(matches!(error, Error::SequenceGap { expected: Some(5), last: Some(9), .. }), "{error}");
    // A retry still succeeds.
    log.stream(stream(2)).append_with(batch(0, 1, 10), &after(Some(5), 9)).unwrap();
    let no_producer = AppendOptions::new().last_sequence(None);
    assert!(matches!(
        log.stream(stream(1)).append_with(batch(0, 1, 10), &no_producer),
        Err(Error::Invalid(_))
    ));
    // The sequence survives deletion of the records and a restart.
    log.stream(stream(2)).delete().unwrap();
    log.close().unwrap();
    let log = open(&small_options(), &storage);
    assert_eq!(log.last_sequence(PRODUCER), Some(9));
    assert_eq!(read_all(&log).len(), 4);
}
