//! Closing the log while other threads use it.

use std::sync::Arc;

use shuttle::thread;
use stratalog::{Error, SeqId, Start, SubscribeOptions};

use crate::harness::{
    Deliveries, assert_durable_prefix, batch, explore, join_all, new_log, open, options, payload, read_all,
    spawn_producer, spawn_with, stream,
};

#[test]
fn close_stops_all_threads_and_keeps_acknowledged_records() {
    explore(|| {
        let (disk, log) = new_log();
        let producers = (0..2).map(|producer| {
            let disk = disk.clone();
            let log = log.clone();
            thread::spawn(move || {
                let mut acknowledged = Vec::new();
                for n in 0..2 {
                    let result = match producer {
                        0 => log.stream(stream(1)).append(&batch(producer, n)),
                        _ => log
                            .stream(stream(1))
                            .submit(&batch(producer, n))
                            .and_then(|pending| pending.wait()),
                    };
                    match result {
                        Ok(appended) => {
                            assert!(disk.is_durable(&payload(producer, n)));
                            acknowledged.push((appended.first_seq_id, payload(producer, n)));
                        }
                        Err(error) => assert!(matches!(error, Error::Closed), "{error}"),
                    }
                }
                acknowledged
            })
        });
        let producers: Vec<_> = producers.collect();
        let reader = spawn_with(&log, |log| {
            let Ok(mut reader) = log.read(..) else { return };
            loop {
                match reader.wait_record(None) {
                    Ok(Some(_)) => {}
                    Ok(None) => panic!("wait_record returned None without a timeout"),
                    Err(error) => return assert!(matches!(error, Error::Closed), "{error}"),
                }
            }
        });
        let closer = spawn_with(&log, |log| log.close().unwrap());
        log.close().unwrap();
        assert!(matches!(log.stream(stream(1)).append(&batch(9, 9)), Err(Error::Closed)));
        closer.join().unwrap();
        reader.join().unwrap();
        let acknowledged = join_all(producers).concat();
        let reopened = open(&options(), &disk);
        assert!(reopened.recovery().clean, "{:?}", reopened.recovery());
        let records = read_all(&reopened);
        assert_durable_prefix(&disk, &records);
        assert_eq!(records.len(), acknowledged.len(), "the log must contain only acknowledged records");
        for (seq_id, payload) in acknowledged {
            assert_eq!(records[seq_id.0 as usize - 1].payload, payload);
        }
    });
}

#[test]
fn dropping_last_handle_closes_log_on_any_thread() {
    explore(|| {
        let (disk, log) = new_log();
        let producers = (0..2).map(|producer| {
            spawn_with(&log, move |log| _ = log.stream(stream(1)).append(&batch(producer, 0)).unwrap())
        });
        let producers: Vec<_> = producers.collect();
        drop(log.stream(stream(1)).submit(&batch(2, 0)).unwrap());
        drop(log);
        join_all(producers);
        let reopened = open(&options(), &disk);
        assert!(reopened.recovery().clean);
        assert_eq!(read_all(&reopened).len(), 3);
    });
}

#[test]
fn close_with_active_subscription_does_not_hang() {
    explore(|| {
        let (_disk, log) = new_log();
        let deliveries = Arc::new(Deliveries::default());
        let options = SubscribeOptions::new().start(Start::After(SeqId(0)));
        let subscription = log.stream(stream(1)).subscribe(options, deliveries.callback()).unwrap();
        let producer = spawn_with(&log, |log| {
            for n in 0..2 {
                match log.stream(stream(1)).append(&batch(0, n)) {
                    Ok(_) => {}
                    Err(error) => assert!(matches!(error, Error::Closed), "{error}"),
                }
            }
        });
        log.close().unwrap();
        producer.join().unwrap();
        drop(subscription);
        let seq_ids = deliveries.seq_ids();
        assert_eq!(seq_ids, (1..=seq_ids.len() as u64).collect::<Vec<_>>());
    });
}

#[test]
fn dropping_subscribed_log_during_append_does_not_hang() {
    explore(|| {
        let (_disk, log) = new_log();
        log.stream(stream(1))
            .subscribe(SubscribeOptions::new(), |_: &[stratalog::Record]| Ok(()))
            .unwrap()
            .detach();
        let producer = spawn_producer(&log, 0, 2);
        drop(log);
        producer.join().unwrap();
    });
}
