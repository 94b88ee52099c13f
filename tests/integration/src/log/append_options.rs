//! Tests for idempotent and conditional appends.

use std::thread;

use stratalog::storage::MemoryStorage;
use stratalog::{AppendOptions, Error, ProducerId, SeqId};
use testkit::{batch, open, read_all, small_options, stream};

const PRODUCER: ProducerId = ProducerId::from_u128(77);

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
