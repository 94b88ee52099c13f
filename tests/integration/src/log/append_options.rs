//! A retry writes nothing, and a condition holds at the moment the numbers are given.

use stratalog::storage::MemoryStorage;
use stratalog::{AppendOptions, Error, LogOffset, ProducerId, SeqId};
use testkit::{all, batch, open, small, stream};

const PRODUCER: ProducerId = ProducerId::from_u128(77);

#[test]
fn a_retry_gets_the_first_result_and_writes_nothing() {
    let storage = MemoryStorage::new();
    let log = open(&small(), &storage);
    log.append(stream(1), &batch(0, 3, 50)).unwrap();
    let append_options = AppendOptions::new().producer(PRODUCER, 1);
    let first = log.append_with(stream(1), &batch(3, 2, 50), &append_options).unwrap();
    assert_eq!((first.first_seq_id, first.first_log_offset, first.count), (SeqId(4), LogOffset(4), 2));
    assert_eq!(log.append_with(stream(1), &batch(3, 2, 50), &append_options).unwrap(), first);
    log.append(stream(1), &batch(5, 1, 50)).unwrap();
    // After a crash, after a checkpoint, after a close.
    let crashed = open(&small(), &storage.copy().unwrap());
    assert_eq!(crashed.append_with(stream(1), &batch(3, 2, 50), &append_options).unwrap(), first);
    log.checkpoint().unwrap();
    let crashed = open(&small(), &storage.copy().unwrap());
    assert_eq!(crashed.append_with(stream(1), &batch(3, 2, 50), &append_options).unwrap(), first);
    log.close().unwrap();
    let log = open(&small(), &storage);
    assert_eq!(log.append_with(stream(1), &batch(3, 2, 50), &append_options).unwrap(), first);
    assert_eq!(all(&log).len(), 6);
    let second =
        log.append_with(stream(1), &batch(6, 1, 50), &AppendOptions::new().producer(PRODUCER, 2)).unwrap();
    assert_eq!(second.first_log_offset, LogOffset(7));
    let error = log.append_with(stream(1), &batch(3, 2, 50), &append_options).unwrap_err();
    assert!(matches!(error, Error::StaleSequence { last: 2, found: 1, .. }), "{error}");
    let elsewhere = log.append_with(stream(2), &batch(6, 1, 50), &AppendOptions::new().producer(PRODUCER, 2));
    assert!(elsewhere.unwrap_err().to_string().contains("must go there"));
    assert_eq!(all(&log).len(), 7);
}

#[test]
fn retries_beside_the_first_attempt_are_one_append() {
    let log = open(&small(), &MemoryStorage::new());
    for sequence in 1..=50 {
        let results: Vec<_> = std::thread::scope(|scope| {
            let tries: Vec<_> = (0..4)
                .map(|_| {
                    scope.spawn(|| {
                        let append_options = AppendOptions::new().producer(PRODUCER, sequence);
                        log.append_with(stream(1), &batch(sequence, 1, 20), &append_options).unwrap()
                    })
                })
                .collect();
            tries.into_iter().map(|handle| handle.join().unwrap()).collect()
        });
        assert!(results.iter().all(|result| *result == results[0]));
    }
    assert_eq!(all(&log).len(), 50);
}

#[test]
fn the_note_of_a_batch_is_not_a_record() {
    let storage = MemoryStorage::new();
    let log = open(&small(), &storage);
    log.append_with(stream(1), &batch(0, 3, 33), &AppendOptions::new().producer(PRODUCER, 1)).unwrap();
    let records = all(&log);
    assert_eq!(records.len(), 3);
    assert!(records.iter().all(|record| record.payload.len() == 33));
    assert_eq!(log.record(SeqId(3)).unwrap().unwrap().payload, records[2].payload);
    assert_eq!(log.committed(), SeqId(3));
}

#[test]
fn an_append_on_an_offset_conflicts_with_any_other_append() {
    let log = open(&small(), &MemoryStorage::new());
    let at = |offset| AppendOptions::new().first_log_offset(LogOffset(offset));
    log.append_with(stream(1), &batch(0, 2, 10), &at(1)).unwrap();
    log.append(stream(2), &batch(0, 2, 10)).unwrap();
    let error = log.append_with(stream(1), &batch(0, 2, 10), &at(1)).unwrap_err();
    let due = matches!(error, Error::Conflict { expected: LogOffset(1), next: LogOffset(3), .. });
    assert!(due, "{error}");
    log.append_with(stream(1), &batch(0, 1, 10), &at(3)).unwrap();
    let winners = std::thread::scope(|scope| {
        let tries: Vec<_> = (0..8)
            .map(|_| scope.spawn(|| log.append_with(stream(1), &batch(0, 1, 10), &at(4)).is_ok()))
            .collect();
        tries.into_iter().map(|handle| handle.join().unwrap()).filter(|won| *won).count()
    });
    assert_eq!(winners, 1);
    assert_eq!(all(&log).len(), 6);
}

#[test]
fn conditions_that_fail_write_nothing_and_take_no_number() {
    let log = open(&small(), &MemoryStorage::new());
    let append_options =
        AppendOptions::new().producer(PRODUCER, 1).first_log_offset(LogOffset(2)).first_seq_id(SeqId(1));
    assert!(log.append_with(stream(1), &batch(0, 1, 10), &append_options).is_err());
    let append_options = AppendOptions::new().producer(PRODUCER, 1).first_seq_id(SeqId(2));
    assert!(matches!(
        log.append_with(stream(1), &batch(0, 1, 10), &append_options),
        Err(Error::SeqIdMismatch { .. })
    ));
    assert_eq!(log.committed(), SeqId(0));
    // The sequence was not used up.
    log.append_with(stream(1), &batch(0, 1, 10), &AppendOptions::new().producer(PRODUCER, 1)).unwrap();
}

#[test]
fn a_batch_that_names_the_one_before_it_is_written_after_that_one_or_not_at_all() {
    let storage = MemoryStorage::new();
    let log = open(&small(), &storage);
    let after = |last, sequence| AppendOptions::new().producer(PRODUCER, sequence).last_sequence(last);
    let refused = log.append_with(stream(1), &batch(0, 1, 10), &after(Some(1), 2)).unwrap_err();
    assert!(matches!(refused, Error::SequenceGap { expected: Some(1), last: None, .. }), "{refused}");
    assert_eq!((log.last_sequence(PRODUCER), log.committed()), (None, SeqId(0)));
    log.append_with(stream(1), &batch(0, 1, 10), &after(None, 5)).unwrap();
    // What others append, and what the log writes about itself, is nobody's gap.
    log.append(stream(1), &batch(0, 3, 10)).unwrap();
    log.advance_cursor(stream(1), "c", SeqId(1)).unwrap();
    log.append_with(stream(2), &batch(0, 1, 10), &after(Some(5), 9)).unwrap();
    let refused = log.append_with(stream(1), &batch(0, 1, 10), &after(Some(5), 10)).unwrap_err();
    assert!(matches!(refused, Error::SequenceGap { expected: Some(5), last: Some(9), .. }), "{refused}");
    // A retry has its answer as ever.
    log.append_with(stream(2), &batch(0, 1, 10), &after(Some(5), 9)).unwrap();
    let without = AppendOptions::new().last_sequence(None);
    assert!(matches!(log.append_with(stream(1), &batch(0, 1, 10), &without), Err(Error::Invalid(_))));
    // It is known after the records are gone, and after a restart.
    log.delete_stream(stream(2)).unwrap();
    log.close().unwrap();
    let log = open(&small(), &storage);
    assert_eq!(log.last_sequence(PRODUCER), Some(9));
    assert_eq!(all(&log).len(), 4);
}
