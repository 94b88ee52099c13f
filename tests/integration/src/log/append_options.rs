//! Tests for idempotent and conditional appends.

use std::thread;

use stratalog::ProducerId;
use stratalog::storage::MemoryStorage;
use testkit::{batch, idempotent, open, read_all, small_options, stream, with_options};

const PRODUCER: ProducerId = ProducerId::from_u128(77);

#[test]
fn stream_rejects_a_condition_on_ids() {
    let log = open(&testkit::small_options(), &MemoryStorage::new());
    let condition =
        stratalog::Condition::NoneWritten { ids: vec!["a".into()], since: stratalog::LogOffset(0) };
    let result = log.stream("orders").append(stratalog::Batch::one(b"a").condition(condition));
    assert!(matches!(result, Err(stratalog::Error::Invalid(_))), "{result:?}");
    assert!(log.streams().is_empty());
}

#[test]
fn concurrent_retries_append_once() {
    let log = open(&small_options(), &MemoryStorage::new());
    for sequence in 1..=50 {
        let results: Vec<_> = thread::scope(|scope| {
            let threads: Vec<_> = (0..4)
                .map(|_| {
                    scope.spawn(|| {
                        let append_options = idempotent(PRODUCER, sequence);
                        log.stream(stream(1))
                            .append(with_options(batch(sequence, 1, 20), &append_options))
                            .unwrap()
                    })
                })
                .collect();
            threads.into_iter().map(|handle| handle.join().unwrap()).collect()
        });
        assert!(results.iter().all(|result| *result == results[0]));
    }
    assert_eq!(read_all(&log).len(), 50);
}
