//! Inline delivery and pull consumers.

use std::sync::Arc;

use shuttle::thread;
use stratalog::{Delivery, Error, PullOptions, SeqId, SubscribeOptions};

use crate::harness::{Deliveries, batch, explore, join_all, new_log, spawn_producer, spawn_with, stream};
use crate::pull::next_batch;

#[test]
fn append_returns_after_inline_callback() {
    explore(|| {
        let (_disk, log) = new_log();
        let deliveries = Arc::new(Deliveries::default());
        let sink = Arc::clone(&deliveries);
        let callback = move |records: &[stratalog::Record]| {
            thread::yield_now();
            sink.record(records);
            Ok(())
        };
        log.stream(stream(1))
            .subscribe(SubscribeOptions::new().delivery(Delivery::Inline), callback)
            .unwrap()
            .detach();
        let producers = (0..3).map(|producer| {
            let log = log.clone();
            let deliveries = Arc::clone(&deliveries);
            thread::spawn(move || {
                for n in 0..2 {
                    let appended = log.stream(stream(1)).append(&batch(producer, n)).unwrap();
                    assert!(
                        deliveries.seq_ids().contains(&appended.first_seq_id.0),
                        "append returned before delivery"
                    );
                }
            })
        });
        join_all(producers);
        assert_eq!(deliveries.seq_ids(), [1, 2, 3, 4, 5, 6]);
        log.close().unwrap();
    });
}

#[test]
fn pull_returns_each_record_once_in_order() {
    explore(|| {
        let (_disk, log) = new_log();
        let mut pull = log.stream(stream(1)).pull(PullOptions::new().start(SeqId(0))).unwrap();
        let producers: Vec<_> = (0..2).map(|producer| spawn_producer(&log, producer, 2)).collect();
        let mut seq_ids = Vec::new();
        while seq_ids.len() < 4 {
            // Alternate between the blocking and async interfaces.
            let batch = match seq_ids.len() % 2 {
                0 => pull.next_batch(None).unwrap(),
                _ => shuttle::future::block_on(next_batch(&mut pull)).unwrap(),
            };
            assert!(!batch.is_empty());
            seq_ids.extend(batch.iter().map(|record| record.seq_id.0));
        }
        assert_eq!(seq_ids, [1, 2, 3, 4]);
        join_all(producers);
        drop(pull);
        log.close().unwrap();
    });
}

/// With this many consumers, they share their reads, and a thread of the pool wakes them.
#[test]
fn each_of_many_pulls_returns_each_record_once_in_order() {
    explore(|| {
        let (_disk, log) = new_log();
        let pull = || log.stream(stream(1)).pull(PullOptions::new().start(SeqId(0))).unwrap();
        let idle: Vec<_> = (0..16).map(|_| pull()).collect();
        let producer = spawn_producer(&log, 0, 3);
        join_all((0..2).map(|_| {
            // This also changes the list of consumers while they are being woken.
            let mut pull = pull();
            thread::spawn(move || {
                let mut seq_ids = Vec::new();
                while seq_ids.len() < 3 {
                    seq_ids.extend(pull.next_batch(None).unwrap().iter().map(|record| record.seq_id.0));
                }
                assert_eq!(seq_ids, [1, 2, 3]);
            })
        }));
        producer.join().unwrap();
        drop(idle);
        log.close().unwrap();
    });
}

#[test]
fn blocked_pull_finishes_when_another_stream_reaches_its_end() {
    explore(|| {
        let (_disk, log) = new_log();
        let mut pull = log.stream(stream(1)).pull(PullOptions::new().start(SeqId(0)).end(SeqId(2))).unwrap();
        let producer = spawn_with(&log, |log| {
            (0..2).for_each(|n| _ = log.stream(stream(2)).append(&batch(0, n)).unwrap())
        });
        assert!(pull.next_batch(None).unwrap().is_empty());
        assert!(pull.is_finished());
        producer.join().unwrap();
        drop(pull);
        log.close().unwrap();
    });
}

#[test]
fn blocked_pull_fails_when_log_closes() {
    explore(|| {
        let (_disk, log) = new_log();
        let consumers = (0..2).map(|i| {
            let mut pull = log.stream(stream(1)).pull(PullOptions::new().start(SeqId(0))).unwrap();
            thread::spawn(move || {
                let result = match i {
                    0 => pull.next_batch(None),
                    _ => shuttle::future::block_on(next_batch(&mut pull)),
                };
                assert!(matches!(result, Err(Error::Closed)), "{result:?}");
            })
        });
        let consumers: Vec<_> = consumers.collect();
        let closer = spawn_with(&log, |log| log.close().unwrap());
        log.close().unwrap();
        closer.join().unwrap();
        join_all(consumers);
    });
}
