//! Group commit with blocking, pipelined and async producers.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use shuttle::future::block_on;
use shuttle::sync::atomic::{AtomicUsize, Ordering};
use shuttle::thread;
use stratalog::{Batch, Condition, Durability, Error, ProducerId, SeqId};

use crate::disk::Disk;
use crate::harness::{
    assert_acknowledged, assert_durable_prefix, batch, explore, join_all, new_log, open, options, payload,
    read_all, spawn_checked_producer, spawn_with, stream,
};

#[test]
fn append_is_acknowledged_after_sync() {
    explore(|| {
        let (disk, log) = new_log();
        let producers: Vec<_> =
            (0..3).map(|producer| spawn_checked_producer(&disk, &log, producer, 2)).collect();
        let seq_ids = join_all(producers).concat();
        let distinct: BTreeSet<u64> = seq_ids.iter().map(|seq_id| seq_id.0).collect();
        assert_eq!(distinct, (1..=6).collect(), "{seq_ids:?}");
        let records = read_all(&log);
        assert_eq!(records.len(), 6);
        assert_durable_prefix(&disk, &records);
        log.close().unwrap();
    });
}

#[test]
fn concurrent_submits_and_appends_all_commit() {
    explore(|| {
        let (disk, log) = new_log();
        let producer = spawn_checked_producer(&disk, &log, 0, 2);
        let submitted: Vec<_> = (0..3).map(|n| log.stream(stream(2)).submit(&batch(1, n)).unwrap()).collect();
        for (n, pending) in submitted.into_iter().enumerate().rev() {
            let appended = pending.wait().unwrap();
            assert_acknowledged(&disk, &log, appended.first_seq_id, &payload(1, n as u64));
        }
        producer.join().unwrap();
        assert_durable_prefix(&disk, &read_all(&log));
        log.close().unwrap();
    });
}

#[test]
fn submit_commits_without_a_waiter() {
    explore(|| {
        let (disk, log) = new_log();
        let reader = spawn_with(&log, |log| {
            let mut reader = log.read(..).unwrap();
            (0..3).map(|_| reader.wait_record(None).unwrap().unwrap()).collect::<Vec<_>>()
        });
        for n in 0..3 {
            drop(log.stream(stream(1)).submit(&batch(0, n)).unwrap());
        }
        assert_durable_prefix(&disk, &reader.join().unwrap());
        log.close().unwrap();
    });
}

#[test]
fn idle_sync_during_appends_loses_nothing() {
    explore(|| {
        let disk = Disk::default();
        let log = open(&options().witness_delay(Duration::from_millis(50)), &disk);
        let producers: Vec<_> =
            (0..2).map(|producer| spawn_checked_producer(&disk, &log, producer, 3)).collect();
        join_all(producers);
        assert_durable_prefix(&disk, &read_all(&log));
        log.close().unwrap();
        assert_eq!(read_all(&open(&options(), &disk)).len(), 6);
    });
}

#[test]
fn backpressure_releases_blocked_producers() {
    explore(|| {
        let disk = Disk::default();
        let log = open(&options().queue_bytes(4096), &disk);
        let producers = (0..3).map(|producer| {
            spawn_with(&log, move |log| {
                let mut batch = batch(producer, 0);
                batch.push(&[producer as u8; 2_500]);
                let first = log.stream(stream(1)).submit(&batch).unwrap();
                let second = log.stream(stream(1)).append(&batch).unwrap();
                assert!(first.wait().unwrap().first_seq_id < second.first_seq_id);
            })
        });
        join_all(producers);
        assert_eq!(log.committed(), SeqId(12));
        log.close().unwrap();
    });
}

#[test]
fn concurrent_retry_is_written_once() {
    explore(|| {
        let (disk, log) = new_log();
        let producer = spawn_checked_producer(&disk, &log, 0, 2);
        let attempts = (0..2).map(|_| {
            let disk = disk.clone();
            let log = log.clone();
            thread::spawn(move || {
                let appended =
                    log.stream(stream(2)).append(batch(1, 1).producer(ProducerId::from_u128(7), 1)).unwrap();
                assert_acknowledged(&disk, &log, appended.first_seq_id, &payload(1, 1));
                appended
            })
        });
        let attempts = join_all(attempts);
        assert_eq!(attempts[0], attempts[1]);
        producer.join().unwrap();
        assert_eq!(read_all(&log).len(), 3);
        log.close().unwrap();
    });
}

#[test]
fn only_one_conflicting_conditional_append_succeeds() {
    explore(|| {
        let (_disk, log) = new_log();
        let producers = (0..2).map(|producer| {
            let log = log.clone();
            let condition = Condition::NextOffset(stratalog::LogOffset(1));
            thread::spawn(move || log.stream(stream(1)).append(batch(producer, 0).condition(condition)))
        });
        let results = join_all(producers);
        assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 1, "{results:?}");
        let is_mismatch = |result: &Result<_, Error>| matches!(result, Err(Error::Conflict { .. }));
        assert_eq!(results.iter().filter(|result| is_mismatch(result)).count(), 1, "{results:?}");
        log.close().unwrap();
    });
}

#[test]
fn periodic_sync_during_appends_and_close_loses_nothing() {
    explore(|| {
        let disk = Disk::default();
        let log = open(&options().durability(Durability::Buffered(Some(Duration::from_millis(5)))), &disk);
        let producers = (0..2).map(|producer| {
            spawn_with(&log, move |log| {
                log.stream(stream(1)).append(&batch(producer, 0)).unwrap().first_seq_id
            })
        });
        for producer in producers.collect::<Vec<_>>() {
            assert!(producer.join().unwrap() <= log.committed());
        }
        log.close().unwrap();
        assert_eq!(log.durable(), SeqId(2));
        assert!((0..2).all(|producer| disk.is_durable(&payload(producer, 0))));
    });
}

#[test]
fn awaited_submit_is_woken() {
    explore(|| {
        let (disk, log) = new_log();
        let tasks = (0..3).map(|producer| {
            let disk = disk.clone();
            let log = log.clone();
            thread::spawn(move || {
                for n in 0..2 {
                    let appended =
                        block_on(log.stream(stream(1)).submit(&batch(producer, n)).unwrap()).unwrap();
                    assert_acknowledged(&disk, &log, appended.first_seq_id, &payload(producer, n));
                }
            })
        });
        join_all(tasks);
        log.close().unwrap();
    });
}

#[test]
fn future_moved_to_another_task_wakes_that_task() {
    explore(|| {
        let (_disk, log) = new_log();
        let mut pending = log.stream(stream(1)).submit(&batch(0, 0)).unwrap();
        let wakes = Arc::new(WakeCounter::default());
        let waker = Waker::from(Arc::clone(&wakes));
        let poll = pin!(&mut pending).poll(&mut Context::from_waker(&waker));
        if poll.is_pending() {
            let task = thread::spawn(move || block_on(pending).unwrap());
            task.join().unwrap();
            assert!(wakes.0.load(Ordering::SeqCst) <= 1);
        }
        // A batch is committed even if its future is dropped.
        drop(log.stream(stream(1)).submit(&batch(0, 1)).unwrap());
        log.close().unwrap();
        assert_eq!(log.committed().0, 2);
    });
}

#[derive(Default)]
struct WakeCounter(AtomicUsize);

impl Wake for WakeCounter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

#[test]
fn idle_fill_races_with_appends_and_close() {
    explore(|| {
        let disk = Disk::with_pauses();
        let log = open(&options(), &disk);
        // The sixth batch leaves too few filled blocks for another one, so the committer starts a fill.
        (0..6).for_each(|_| _ = log.stream(stream(2)).append(&Batch::one(&[1; 8_500])).unwrap());
        let producers = [0, 1].map(|producer| {
            spawn_with(&log, move |log| log.stream(stream(1)).append(&batch(producer, 0)).is_ok())
        });
        log.close().unwrap();
        let acknowledged = join_all(producers).into_iter().filter(|is_ok| *is_ok).count();
        assert_eq!(read_all(&open(&options(), &disk.after_crash())).len(), 6 + acknowledged);
    });
}
