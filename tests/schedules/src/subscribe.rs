//! Subscriptions must move from backfill to the live tail in order, without gaps or duplicates.

use std::sync::Arc;

use shuttle::thread;
use stratalog::{SeqId, Start, SubscribeOptions, SubscriptionState};

use crate::disk::Disk;
use crate::harness::{
    Deliveries, batch, explore, join_all, new_log, open, options, spawn_producer, spawn_with, stream,
};

#[test]
fn subscribe_during_appends_delivers_each_record_once_in_order() {
    explore(|| {
        let (disk, log) = new_log();
        log.stream(stream(1)).append(&batch(9, 0)).unwrap();
        let producers: Vec<_> = (0..2).map(|producer| spawn_producer(&log, producer, 2)).collect();
        let deliveries = Arc::new(Deliveries::default());
        let sink = Arc::clone(&deliveries);
        let unsynced = Arc::new(Deliveries::default());
        let unsynced_sink = Arc::clone(&unsynced);
        let callback = move |records: &[stratalog::Record]| {
            for record in records.iter().filter(|record| !disk.is_durable(&record.payload)) {
                unsynced_sink.record(std::slice::from_ref(record));
            }
            sink.record(records);
            Ok(())
        };
        let subscription = log
            .stream(stream(1))
            .subscribe(SubscribeOptions::new().start(Start::After(SeqId(0))), callback)
            .unwrap();
        assert_eq!(deliveries.wait(5), [1, 2, 3, 4, 5]);
        join_all(producers);
        drop(subscription);
        assert_eq!(deliveries.seq_ids(), [1, 2, 3, 4, 5]);
        assert_eq!(unsynced.seq_ids(), [0; 0], "records were delivered before they were durable");
        log.close().unwrap();
    });
}

/// The first commit may trigger a delivery while `subscribe` is still running.
#[test]
fn delivery_continues_if_it_starts_before_subscribe_returns() {
    explore(|| {
        let (_disk, log) = new_log();
        let producer = spawn_producer(&log, 0, 3);
        let deliveries = Arc::new(Deliveries::default());
        log.stream(stream(1))
            .subscribe(SubscribeOptions::new().start(Start::After(SeqId(0))), deliveries.callback())
            .unwrap()
            .detach();
        assert_eq!(deliveries.wait(3), [1, 2, 3]);
        producer.join().unwrap();
        log.close().unwrap();
    });
}

#[test]
fn subscription_from_tail_has_no_gaps() {
    explore(|| {
        let (_disk, log) = new_log();
        let producer = spawn_producer(&log, 0, 3);
        let before = log.committed().0;
        let deliveries = Arc::new(Deliveries::default());
        log.stream(stream(1))
            .subscribe(SubscribeOptions::new().start(Start::Now), deliveries.callback())
            .unwrap()
            .detach();
        let after = log.committed().0;
        producer.join().unwrap();
        log.stream(stream(1)).append(&batch(9, 0)).unwrap();
        let seq_ids = deliveries.wait((4 - after) as usize);
        let first = seq_ids[0];
        assert!(first > before, "{first} was committed before the subscription started");
        assert!(first <= after + 1, "delivery started at {first}, leaving a gap after {after}");
        // Records committed during the call to `subscribe` may also be delivered.
        let seq_ids = deliveries.wait((5 - first) as usize);
        assert_eq!(seq_ids, (first..=4).collect::<Vec<_>>());
        log.close().unwrap();
    });
}

#[test]
fn subscription_ends_when_another_stream_reaches_its_end() {
    explore(|| {
        let (_disk, log) = new_log();
        let deliveries = Arc::new(Deliveries::default());
        let options = SubscribeOptions::new().start(Start::After(SeqId(0))).end(SeqId(3));
        let producer = spawn_with(&log, |log| {
            log.stream(stream(1)).append(&batch(0, 0)).unwrap();
            log.stream(stream(2)).append(&batch(0, 1)).unwrap();
            log.stream(stream(2)).append(&batch(0, 2)).unwrap();
        });
        let subscription = log.stream(stream(1)).subscribe(options, deliveries.callback()).unwrap();
        producer.join().unwrap();
        assert_eq!(deliveries.wait(1), [1]);
        while subscription.status().state != SubscriptionState::Ended {
            thread::yield_now();
        }
        assert_eq!(deliveries.seq_ids(), [1]);
        log.close().unwrap();
    });
}

#[test]
fn failed_delivery_is_retried_in_order() {
    explore(|| {
        let (_disk, log) = new_log();
        let producer = spawn_producer(&log, 0, 3);
        let deliveries = Arc::new(Deliveries::default());
        let sink = Arc::clone(&deliveries);
        let mut failures = 2;
        let callback = move |records: &[stratalog::Record]| {
            if failures > 0 {
                failures -= 1;
                return Err("transient failure".into());
            }
            sink.record(records);
            Ok(())
        };
        log.stream(stream(1))
            .subscribe(SubscribeOptions::new().start(Start::After(SeqId(0))), callback)
            .unwrap()
            .detach();
        assert_eq!(deliveries.wait(3), [1, 2, 3]);
        producer.join().unwrap();
        log.close().unwrap();
    });
}

#[test]
fn two_subscriptions_share_one_worker() {
    explore(|| {
        let log = open(&options().max_callback_threads(1), &Disk::default());
        let deliveries: Vec<_> = (0..2).map(|_| Arc::new(Deliveries::default())).collect();
        let producer = spawn_producer(&log, 0, 3);
        for deliveries in &deliveries {
            let options = SubscribeOptions::new().start(Start::After(SeqId(0))).max_batch_records(1);
            log.stream(stream(1)).subscribe(options, deliveries.callback()).unwrap().detach();
        }
        for deliveries in &deliveries {
            assert_eq!(deliveries.wait(3), [1, 2, 3]);
        }
        producer.join().unwrap();
        log.close().unwrap();
    });
}
