//! Tests for idempotent and conditional appends.

use std::thread;

use stratalog::storage::MemoryStorage;
use stratalog::{AppendOptions, ProducerId};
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
