//! No callback may run after `unsubscribe` or `close` returns.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use shuttle::thread;
use stratalog::ingest::IngestOptions;
use stratalog::{ConsumeError, Delivery, Error, Record, SeqId, Start, SubscribeOptions, SubscriptionId};

use crate::harness::{batch, explore, join_all, new_log, spawn_producer, spawn_with, stream};

/// Tracks the activity of a callback. It uses standard atomics, so it adds no scheduling points.
#[derive(Default)]
struct Probe {
    running: AtomicBool,
    calls: AtomicUsize,
    overlapped: AtomicBool,
    dropped: AtomicBool,
}

impl Probe {
    fn callback(self: &Arc<Self>) -> impl FnMut(&[Record]) -> Result<(), ConsumeError> + Send + use<> {
        let guard = DropGuard(Arc::clone(self));
        move |_: &[Record]| {
            let probe = &guard.0;
            if probe.running.swap(true, Ordering::SeqCst) {
                probe.overlapped.store(true, Ordering::SeqCst);
            }
            probe.calls.fetch_add(1, Ordering::SeqCst);
            (0..3).for_each(|_| thread::yield_now());
            probe.running.store(false, Ordering::SeqCst);
            Ok(())
        }
    }

    /// Asserts that the callback is not running and never overlapped itself. Returns the number of calls.
    fn assert_idle(&self) -> usize {
        assert!(!self.running.load(Ordering::SeqCst), "the callback is still running");
        assert!(!self.overlapped.load(Ordering::SeqCst), "the callback ran concurrently with itself");
        self.calls.load(Ordering::SeqCst)
    }
}

struct DropGuard(Arc<Probe>);

impl Drop for DropGuard {
    fn drop(&mut self) {
        self.0.dropped.store(true, Ordering::SeqCst);
    }
}

fn check_unsubscribe(delivery: Delivery) {
    let (_disk, log) = new_log();
    let probe = Arc::new(Probe::default());
    let producer = spawn_producer(&log, 0, 3);
    let options =
        SubscribeOptions::new().start(Start::After(SeqId(0))).max_batch_records(1).delivery(delivery);
    let subscription = log.stream(stream(1)).subscribe(options, probe.callback()).unwrap();
    drop(subscription);
    let calls = probe.assert_idle();
    assert!(probe.dropped.load(Ordering::SeqCst), "the callback was not dropped");
    producer.join().unwrap();
    log.stream(stream(1)).append(&batch(1, 0)).unwrap();
    assert_eq!(probe.assert_idle(), calls, "called after it was unsubscribed");
    log.close().unwrap();
    assert_eq!(probe.assert_idle(), calls, "called after it was unsubscribed");
}

#[test]
fn no_callback_runs_after_unsubscribe_returned() {
    explore(|| check_unsubscribe(Delivery::Threaded));
}

#[test]
fn no_inline_callback_runs_after_unsubscribe_returned() {
    explore(|| check_unsubscribe(Delivery::Inline));
}

#[test]
fn concurrent_unsubscribes_both_wait_for_callback_drop() {
    for delivery in [Delivery::Threaded, Delivery::Inline] {
        explore(move || {
            let (_disk, log) = new_log();
            let probe = Arc::new(Probe::default());
            let producer = spawn_producer(&log, 0, 3);
            let options = SubscribeOptions::new().start(Start::After(SeqId(0))).delivery(delivery);
            let id = log.stream(stream(1)).subscribe(options, probe.callback()).unwrap().detach();
            let ingest = IngestOptions::new().wrap(log.clone()).unwrap();
            let threads = (0..2).map(|_| {
                let ingest = ingest.clone();
                let id = id.clone();
                let probe = Arc::clone(&probe);
                thread::spawn(move || {
                    ingest.unsubscribe(&id).unwrap();
                    probe.assert_idle();
                    assert!(probe.dropped.load(Ordering::SeqCst), "the callback was not dropped");
                    assert!(ingest.subscription(&id).unwrap().is_none());
                })
            });
            join_all(threads);
            producer.join().unwrap();
            log.close().unwrap();
        });
    }
}

#[test]
fn no_callback_runs_after_the_log_was_closed() {
    explore(|| {
        let (_disk, log) = new_log();
        let probes: Vec<_> = (0..2).map(|_| Arc::new(Probe::default())).collect();
        let producer = spawn_with(&log, |log| {
            let result = (0..3).try_for_each(|n| log.stream(stream(1)).append(&batch(0, n)).map(drop));
            assert!(matches!(result, Ok(()) | Err(Error::Closed)), "{result:?}");
        });
        for (probe, delivery) in probes.iter().zip([Delivery::Threaded, Delivery::Inline]) {
            let options =
                SubscribeOptions::new().start(Start::After(SeqId(0))).max_batch_records(1).delivery(delivery);
            log.stream(stream(1)).subscribe(options, probe.callback()).unwrap().detach();
        }
        let closer = spawn_with(&log, |log| log.close().unwrap());
        log.close().unwrap();
        let calls: Vec<_> = probes.iter().map(|probe| probe.assert_idle()).collect();
        producer.join().unwrap();
        closer.join().unwrap();
        assert_eq!(probes.iter().map(|probe| probe.assert_idle()).collect::<Vec<_>>(), calls);
    });
}

#[test]
fn callbacks_unsubscribing_each_other_do_not_deadlock() {
    explore(|| {
        let (_disk, log) = new_log();
        let counts: Vec<_> = (0..2).map(|_| Arc::new(AtomicUsize::new(0))).collect();
        let names = ["a", "b"];
        let ingest = IngestOptions::new().wrap(log.clone()).unwrap();
        for (count, (own_id, other_id)) in counts.iter().zip([(names[0], names[1]), (names[1], names[0])]) {
            let count = Arc::clone(count);
            let ingest = ingest.clone();
            let callback = move |_: &[Record]| {
                count.fetch_add(1, Ordering::SeqCst);
                // Each callback may wait for the other to finish, which must not deadlock.
                ingest.unsubscribe(&SubscriptionId::from(other_id))?;
                ingest.unsubscribe(&SubscriptionId::from(own_id))?;
                Ok(())
            };
            let options =
                SubscribeOptions::new().id(own_id).start(Start::After(SeqId(0))).max_batch_records(1);
            log.stream(stream(1)).subscribe(options, callback).unwrap().detach();
        }
        let producer = spawn_producer(&log, 0, 3);
        producer.join().unwrap();
        names.iter().for_each(|name| ingest.unsubscribe(&SubscriptionId::from(*name)).unwrap());
        for count in counts {
            assert!(count.load(Ordering::SeqCst) <= 1, "called again after it unsubscribed itself");
        }
        log.close().unwrap();
    });
}

#[test]
fn unsubscribe_saves_exactly_what_was_consumed() {
    explore(|| {
        let (_disk, log) = new_log();
        let stream = log.stream(stream(1));
        spawn_producer(&log, 0, 3).join().unwrap();
        let consumed = Arc::new(AtomicU64::new(0));
        let last = Arc::clone(&consumed);
        let options = SubscribeOptions::new().start(Start::cursor("c")).max_batch_records(1).purge(true);
        let subscription = stream.subscribe(options, move |records| {
            last.store(records[0].seq_id.0, Ordering::SeqCst);
            Ok(())
        });
        spawn_producer(&log, 1, 1).join().unwrap();
        drop(subscription.unwrap());
        let saved = stream.cursor("c").get().unwrap();
        assert_eq!(saved.seq_id, SeqId(consumed.load(Ordering::SeqCst)));
        log.close().unwrap();
    });
}

#[test]
fn wait_does_not_depend_on_a_later_callback() {
    explore(|| {
        let (_disk, log) = new_log();
        let stream = log.stream(stream(1));
        let first = stream.append(["a", "b", "c"]).unwrap().first_seq_id;
        let gate = Arc::new(shuttle::sync::Mutex::new(()));
        let sink = Arc::clone(&gate);
        let closed = gate.lock().unwrap();
        let options = SubscribeOptions::new().start(Start::cursor("c")).max_batch_records(1);
        let subscription = stream.subscribe(options, move |records| {
            if records[0].seq_id > first {
                drop(sink.lock());
            }
            Ok(())
        });
        subscription.as_ref().unwrap().wait_for(first, None).unwrap();
        assert_eq!(stream.cursor("c").get().unwrap().seq_id, first);
        drop(closed);
        log.close().unwrap();
    });
}
