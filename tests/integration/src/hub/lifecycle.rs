//! Unsubscribing, and closing a hub or its log.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Barrier, mpsc};
use std::thread;
use std::time::Duration;

use stratalog::{Delivery, Error, Hub, PullOptions, Record, SeqId, SubscribeOptions, SubscriptionState};
use testkit::{TIMEOUT, batch, buffered_options, stream, wait_until};

use super::{
    DELIVERY_MODES, from_start, memory_log, recv_seq_ids, setup, subscribe_channel, wait_for_state,
    with_timeout,
};

#[test]
fn close_stops_and_drops_all_callbacks() {
    for dropped in [false, true] {
        let (log, hub) = setup();
        let calls = Arc::new(AtomicU64::new(0));
        for k in 0..10 {
            let calls = Arc::clone(&calls);
            let delivery = if k == 0 { Delivery::Inline } else { Delivery::Threaded };
            hub.log()
                .stream(stream(1))
                .subscribe(SubscribeOptions::new().delivery(delivery), move |_| {
                    calls.fetch_add(1, Ordering::SeqCst);
                    thread::sleep(Duration::from_millis(1));
                    calls.fetch_add(1, Ordering::SeqCst);
                    Ok(())
                })
                .unwrap()
                .detach();
        }
        for n in 0..20 {
            log.stream(stream(1)).append(batch(n, 1, 20)).unwrap();
        }
        wait_until("callbacks have run", || calls.load(Ordering::SeqCst) > 10);
        let retained_hub = (!dropped).then(|| hub.clone());
        with_timeout("shutdown", move || if dropped { drop((hub, log)) } else { hub.close() });
        let seen = calls.load(Ordering::SeqCst);
        assert_eq!(seen % 2, 0, "a callback is still running");
        assert_eq!(Arc::strong_count(&calls), 1, "a callback was not dropped");
        if let Some(hub) = retained_hub {
            hub.log().stream(stream(1)).append(batch(0, 1, 20)).unwrap();
            assert_eq!(calls.load(Ordering::SeqCst), seen);
            assert!(hub.statuses().iter().all(|status| status.state == SubscriptionState::Closed));
            assert_eq!(hub.statuses().len(), 10);
            let result = hub.log().stream(stream(1)).subscribe(SubscribeOptions::new(), |_| Ok(()));
            assert!(matches!(result, Err(Error::Closed)));
            assert!(matches!(hub.log().stream(stream(1)).pull(PullOptions::new()), Err(Error::Closed)));
            hub.close();
        }
    }
}

#[test]
fn detached_subscription_does_not_keep_log_open() {
    let dir = tempfile::tempdir().unwrap();
    for n in 0..30 {
        let log = buffered_options().open(dir.path()).unwrap();
        let hub = log.hub();
        let (_, rx) = subscribe_channel(&hub, stream(1), SubscribeOptions::new());
        log.stream(stream(1)).append(batch(n, 1, 20)).unwrap();
        assert_eq!(recv_seq_ids(&rx, 1), [n + 1]);
    }
}

#[test]
fn close_from_callback_does_not_deadlock() {
    for delivery in DELIVERY_MODES {
        let (_log, hub) = setup();
        let (tx, rx) = mpsc::channel();
        for _ in 0..3 {
            let (hub_clone, tx) = (hub.clone(), tx.clone());
            let options = SubscribeOptions::new().delivery(delivery);
            hub.log()
                .stream(stream(1))
                .subscribe(options, move |_| {
                    hub_clone.close();
                    tx.send(())?;
                    Ok(())
                })
                .unwrap()
                .detach();
        }
        drop(tx);
        let producer = hub.clone();
        with_timeout("append", move || producer.log().stream(stream(1)).append(batch(0, 1, 20)).unwrap());
        rx.recv_timeout(TIMEOUT).unwrap();
        // Outside a callback, `close` waits until all callbacks have been dropped.
        let handle = hub.clone();
        with_timeout("close", move || handle.close());
        while rx.try_recv().is_ok() {}
        assert_eq!(rx.try_recv(), Err(mpsc::TryRecvError::Disconnected));
    }
}

#[test]
fn callback_can_drop_last_handle() {
    let (log, hub) = setup();
    let (hub_tx, hub_rx) = mpsc::channel::<Hub>();
    let (tx, rx) = mpsc::channel();
    hub.log()
        .stream(stream(1))
        .subscribe(SubscribeOptions::new(), move |_| {
            drop(hub_rx.recv()?);
            tx.send(())?;
            Ok(())
        })
        .unwrap()
        .detach();
    log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
    drop(log);
    hub_tx.send(hub).unwrap();
    rx.recv_timeout(TIMEOUT).unwrap();
    assert!(rx.recv_timeout(TIMEOUT).is_err(), "the callback was not dropped");
}

#[test]
fn callback_holding_hub_is_dropped_at_end() {
    let (log, hub) = setup();
    let retained_hub = hub.clone();
    let (tx, rx) = mpsc::channel();
    let options = SubscribeOptions::new().end(SeqId(1));
    hub.log()
        .stream(stream(1))
        .subscribe(options, move |_| {
            let _ = &retained_hub;
            tx.send(())?;
            Ok(())
        })
        .unwrap()
        .detach();
    drop(hub);
    log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
    rx.recv_timeout(TIMEOUT).unwrap();
    assert!(rx.recv_timeout(TIMEOUT).is_err());
}

#[test]
fn closing_log_closes_subscriptions() {
    let (log, hub) = setup();
    let ids: Vec<_> = DELIVERY_MODES
        .map(|delivery| subscribe_channel(&hub, stream(1), SubscribeOptions::new().delivery(delivery)).0)
        .into();
    let (entered_tx, entered_rx) = mpsc::channel();
    let (release_tx, release_rx) = mpsc::channel::<()>();
    let finished = Arc::new(AtomicBool::new(false));
    let finished_clone = Arc::clone(&finished);
    let running = hub
        .log()
        .stream(stream(2))
        .subscribe(SubscribeOptions::new().max_batch_records(1), move |_| {
            let _ = entered_tx.send(());
            let _ = release_rx.recv();
            finished_clone.store(true, Ordering::SeqCst);
            Ok(())
        })
        .unwrap()
        .detach();
    log.stream(stream(2)).append(batch(0, 5, 20)).unwrap();
    entered_rx.recv_timeout(TIMEOUT).unwrap();
    let handle = log.clone();
    let closing = thread::spawn(move || handle.close().unwrap());
    for id in &ids {
        wait_for_state(&hub, id, SubscriptionState::Closed);
    }
    release_tx.send(()).unwrap();
    with_timeout("closing the log", move || closing.join().unwrap());
    assert_eq!(hub.status(&running).unwrap().state, SubscriptionState::Closed);
    assert!(finished.load(Ordering::SeqCst));
    assert_eq!(hub.status(&running).unwrap().delivered, 1);
    assert!(matches!(hub.log().stream(stream(1)).append(batch(0, 1, 20)), Err(Error::Closed)));
    let result = hub.log().stream(stream(1)).subscribe(SubscribeOptions::new(), |_| Ok(()));
    assert!(matches!(result, Err(Error::Closed)));
    with_timeout("close", move || hub.close());
}

#[test]
fn no_callback_runs_after_unsubscribe() {
    let (log, hub) = setup();
    let stop = Arc::new(AtomicBool::new(false));
    let (log_clone, stopped) = (log.clone(), Arc::clone(&stop));
    let producer = thread::spawn(move || {
        for n in 0.. {
            if stopped.load(Ordering::SeqCst) {
                return;
            }
            log_clone.stream(stream(1)).append(batch(n, 1, 20)).unwrap();
        }
    });
    for round in 0..300 {
        let transitions = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&transitions);
        let delivery = if round % 3 == 0 { Delivery::Inline } else { Delivery::Threaded };
        let (tx, rx) = mpsc::channel();
        let options = SubscribeOptions::new().delivery(delivery);
        let id = hub
            .log()
            .stream(stream(1))
            .subscribe(options, move |_| {
                counter.fetch_add(1, Ordering::SeqCst);
                let _ = tx.send(());
                thread::yield_now();
                counter.fetch_add(1, Ordering::SeqCst);
                Ok(())
            })
            .unwrap()
            .detach();
        rx.recv_timeout(TIMEOUT).unwrap();
        hub.unsubscribe(&id);
        let seen = transitions.load(Ordering::SeqCst);
        assert_eq!(seen % 2, 0, "round {round}: the callback is still running");
        assert_eq!(Arc::strong_count(&transitions), 1, "the callback was not dropped");
        thread::yield_now();
        assert_eq!(transitions.load(Ordering::SeqCst), seen, "round {round}: called again");
        assert!(hub.status(&id).is_none());
    }
    stop.store(true, Ordering::SeqCst);
    producer.join().unwrap();
}

#[test]
fn unknown_id_is_ignored() {
    let hub = memory_log().hub();
    hub.unsubscribe(&"unknown".into());
}

#[test]
fn callback_can_unsubscribe_itself() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 5, 20)).unwrap();
    let hub = log.hub();
    for delivery in DELIVERY_MODES {
        let (tx, rx) = mpsc::channel();
        let hub_clone = hub.clone();
        let options = from_start().id("self").max_batch_records(1).delivery(delivery);
        let id = with_timeout("unsubscribing from the callback", {
            let hub = hub.clone();
            move || {
                hub.log()
                    .stream(stream(1))
                    .subscribe(options, move |records| {
                        hub_clone.unsubscribe(&"self".into());
                        tx.send(records.len())?;
                        Ok(())
                    })
                    .unwrap()
                    .detach()
            }
        });
        assert_eq!(rx.recv_timeout(TIMEOUT).unwrap(), 1);
        // The callback is dropped after it returns, which disconnects the channel.
        assert!(rx.recv_timeout(TIMEOUT).is_err(), "called again");
        wait_until("the ID is released", || hub.status(&id).is_none());
    }
}

#[test]
fn mutual_unsubscribe_does_not_deadlock() {
    for _ in 0..20 {
        let (log, hub) = setup();
        let barrier = Arc::new(Barrier::new(2));
        let calls = Arc::new(AtomicU64::new(0));
        let (tx, rx) = mpsc::channel();
        for (id, other) in [("a", "b"), ("b", "a")] {
            let (hub_clone, barrier, tx) = (hub.clone(), Arc::clone(&barrier), tx.clone());
            let calls = Arc::clone(&calls);
            let options = SubscribeOptions::new().id(id).max_batch_records(1);
            log.stream(stream(1))
                .subscribe(options, move |_| {
                    calls.fetch_add(1, Ordering::SeqCst);
                    barrier.wait();
                    hub_clone.unsubscribe(&other.into());
                    tx.send(()).unwrap();
                    Ok(())
                })
                .unwrap()
                .detach();
        }
        log.stream(stream(1)).append(batch(0, 3, 20)).unwrap();
        rx.recv_timeout(TIMEOUT).expect("deadlock");
        rx.recv_timeout(TIMEOUT).expect("deadlock");
        wait_until("both are removed", || hub.statuses().is_empty());
        assert_eq!(calls.load(Ordering::SeqCst), 2, "called again");
    }
}

#[test]
fn unsubscribe_cycle_does_not_deadlock() {
    const N: usize = 5;
    let (log, hub) = setup();
    let barrier = Arc::new(Barrier::new(N));
    let (tx, rx) = mpsc::channel();
    for k in 0..N {
        let (hub_clone, barrier, tx) = (hub.clone(), Arc::clone(&barrier), tx.clone());
        log.stream(stream(1))
            .subscribe(SubscribeOptions::new().id(format!("{k}")), move |_| {
                barrier.wait();
                hub_clone.unsubscribe(&format!("{}", (k + 1) % N).into());
                tx.send(()).unwrap();
                Ok(())
            })
            .unwrap()
            .detach();
    }
    log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
    (0..N).for_each(|_| rx.recv_timeout(TIMEOUT).expect("deadlock"));
    wait_until("all are removed", || hub.statuses().is_empty());
}

#[test]
fn concurrent_unsubscribes_wait_for_callback() {
    let (log, hub) = setup();
    let (entered_tx, entered_rx) = mpsc::channel();
    let (release_tx, release_rx) = mpsc::channel::<()>();
    let finished = Arc::new(AtomicBool::new(false));
    let done = Arc::clone(&finished);
    let id = hub
        .log()
        .stream(stream(1))
        .subscribe(SubscribeOptions::new(), move |_| {
            entered_tx.send(())?;
            release_rx.recv()?;
            done.store(true, Ordering::SeqCst);
            Ok(())
        })
        .unwrap()
        .detach();
    log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
    entered_rx.recv().unwrap();
    let waiters: Vec<_> = (0..2)
        .map(|_| {
            let (hub, id, finished) = (hub.clone(), id.clone(), Arc::clone(&finished));
            thread::spawn(move || {
                hub.unsubscribe(&id);
                finished.load(Ordering::SeqCst)
            })
        })
        .collect();
    thread::sleep(Duration::from_millis(30));
    assert!(waiters.iter().all(|thread| !thread.is_finished()));
    release_tx.send(()).unwrap();
    for thread in waiters {
        assert!(thread.join().unwrap(), "unsubscribe returned while the callback was running");
    }
}

#[test]
fn unsubscribe_does_not_wait_for_backoff() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
    let hub = log.hub();
    let backoff = Duration::from_secs(3600);
    let options = from_start().initial_backoff(backoff).max_backoff(backoff);
    let id = hub.log().stream(stream(1)).subscribe(options, |_| Err("injected".into())).unwrap().detach();
    wait_until("the callback fails", || hub.status(&id).unwrap().failures == 1);
    let hub_clone = hub.clone();
    with_timeout("unsubscribe", move || hub_clone.unsubscribe(&id));
    assert!(hub.statuses().is_empty());
}

#[test]
fn callback_can_reenter_hub() {
    let (log, hub) = setup();
    let (tx, rx) = mpsc::channel();
    let (hub_clone, log_clone) = (hub.clone(), log.clone());
    let (other, _rx) = subscribe_channel(&hub, stream(3), SubscribeOptions::new());
    let mut calls = 0;
    log.stream(stream(1))
        .subscribe(SubscribeOptions::new().id("all"), move |records| {
            calls += 1;
            if calls == 1 {
                // Append to another stream, and then to the callback's own stream.
                hub_clone.log().stream(stream(2)).append(batch(0, 1, 20))?;
                log_clone.stream(stream(1)).append(batch(0, 1, 20))?;
                hub_clone.unsubscribe(&other);
                assert!(hub_clone.status(&"all".into()).is_some());
                let inner_tx = tx.clone();
                hub_clone
                    .log()
                    .stream(stream(2))
                    .subscribe(from_start(), move |records| {
                        inner_tx.send(("inner", records.len()))?;
                        Ok(())
                    })?
                    .detach();
            }
            tx.send(("outer", records.len()))?;
            Ok(())
        })
        .unwrap()
        .detach();
    log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
    let mut seen = (0..3).map(|_| rx.recv_timeout(TIMEOUT).unwrap()).collect::<Vec<_>>();
    seen.sort_unstable();
    assert_eq!(seen, [("inner", 1), ("outer", 1), ("outer", 1)]);
    assert_eq!(hub.statuses().len(), 2);
    let (_, rx) = subscribe_channel(&hub, stream(1), from_start());
    assert_eq!(recv_seq_ids(&rx, 2).len(), 2);
    hub.close();
}

/// A value whose destructor blocks until the second `unsubscribe` returns or a timeout elapses.
struct SlowDrop {
    dropping_tx: mpsc::Sender<()>,
    returned_rx: mpsc::Receiver<()>,
    dropped: Arc<AtomicBool>,
}

impl Drop for SlowDrop {
    fn drop(&mut self) {
        self.dropping_tx.send(()).unwrap();
        let _ = self.returned_rx.recv_timeout(Duration::from_millis(200));
        self.dropped.store(true, Ordering::SeqCst);
    }
}

#[test]
fn concurrent_unsubscribes_wait_for_callback_drop() {
    for delivery in DELIVERY_MODES {
        let (_log, hub) = setup();
        let dropped = Arc::new(AtomicBool::new(false));
        let ((dropping_tx, dropping_rx), (returned_tx, returned_rx)) = (mpsc::channel(), mpsc::channel());
        let guard = SlowDrop { dropping_tx, returned_rx, dropped: Arc::clone(&dropped) };
        let consume = move |_: &[Record]| {
            let _captured = &guard;
            Ok(())
        };
        let id = hub
            .log()
            .stream(stream(1))
            .subscribe(SubscribeOptions::new().delivery(delivery), consume)
            .unwrap()
            .detach();
        let first = {
            let (hub, id) = (hub.clone(), id.clone());
            thread::spawn(move || hub.unsubscribe(&id))
        };
        dropping_rx.recv_timeout(TIMEOUT).unwrap();
        hub.unsubscribe(&id);
        let was_dropped = dropped.load(Ordering::SeqCst);
        let _ = returned_tx.send(());
        assert!(was_dropped, "unsubscribe returned, and the callback was not dropped");
        first.join().unwrap();
    }
}
