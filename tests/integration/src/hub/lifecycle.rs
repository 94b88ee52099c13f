//! Unsubscribing, and closing a log that has subscriptions.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Barrier, mpsc};
use std::thread;
use std::time::Duration;

use stratalog::{Delivery, Error, Log, PullOptions, SeqId, Start, SubscribeOptions, SubscriptionState};
use testkit::{TIMEOUT, batch, buffered_options, stream, wait_until};

use super::{
    DELIVERY_MODES, from_start, ingest, memory_log, recv_seq_ids, statuses, subscribe_channel,
    wait_for_state, with_timeout,
};

#[test]
fn close_stops_and_drops_all_callbacks() {
    for dropped in [false, true] {
        let log = memory_log();
        let calls = Arc::new(AtomicU64::new(0));
        for k in 0..10 {
            let calls = Arc::clone(&calls);
            let delivery = if k == 0 { Delivery::Inline } else { Delivery::Threaded };
            log.stream(stream(1))
                .subscribe(SubscribeOptions::new().start(Start::Now).delivery(delivery), move |_| {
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
        let retained = (!dropped).then(|| log.clone());
        with_timeout(move || if dropped { drop(log) } else { log.close().unwrap() });
        let seen = calls.load(Ordering::SeqCst);
        assert_eq!(seen % 2, 0, "a callback is still running");
        assert_eq!(Arc::strong_count(&calls), 1, "a callback was not dropped");
        if let Some(log) = retained {
            let result =
                log.stream(stream(1)).subscribe(SubscribeOptions::new().start(Start::Now), |_| Ok(()));
            assert!(matches!(result, Err(Error::Closed)));
            assert!(matches!(
                log.stream(stream(1)).pull(PullOptions::new().start(Start::Now)),
                Err(Error::Closed)
            ));
            log.close().unwrap();
        }
    }
}

#[test]
fn detached_subscription_does_not_keep_log_open() {
    let dir = tempfile::tempdir().unwrap();
    for n in 0..30 {
        let log = buffered_options().open(dir.path()).unwrap();
        let (subscription, rx) =
            subscribe_channel(&log, stream(1), SubscribeOptions::new().start(Start::Now));
        subscription.detach();
        log.stream(stream(1)).append(batch(n, 1, 20)).unwrap();
        assert_eq!(recv_seq_ids(&rx, 1), [testkit::seq_at(&log, stream(1), n + 1).0]);
    }
}

#[test]
fn close_from_callback_does_not_deadlock() {
    for delivery in DELIVERY_MODES {
        let log = memory_log();
        let (tx, rx) = mpsc::channel();
        for _ in 0..3 {
            let log_clone = log.clone();
            let tx = tx.clone();
            let options = SubscribeOptions::new().start(Start::Now).delivery(delivery);
            log.stream(stream(1))
                .subscribe(options, move |_| {
                    log_clone.close().unwrap();
                    tx.send(())?;
                    Ok(())
                })
                .unwrap()
                .detach();
        }
        drop(tx);
        let producer = log.clone();
        with_timeout(move || producer.stream(stream(1)).append(batch(0, 1, 20)).unwrap());
        rx.recv_timeout(TIMEOUT).unwrap();
        // Outside a callback, `close` waits until all callbacks have been dropped.
        let handle = log.clone();
        with_timeout(move || handle.close().unwrap());
        while rx.try_recv().is_ok() {}
        assert_eq!(rx.try_recv(), Err(mpsc::TryRecvError::Disconnected));
    }
}

#[test]
fn callback_can_drop_last_handle() {
    let log = memory_log();
    let (log_tx, log_rx) = mpsc::channel::<Log>();
    let (tx, rx) = mpsc::channel();
    log.stream(stream(1))
        .subscribe(SubscribeOptions::new(), move |_| {
            drop(log_rx.recv()?);
            tx.send(())?;
            Ok(())
        })
        .unwrap()
        .detach();
    log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
    log_tx.send(log).unwrap();
    rx.recv_timeout(TIMEOUT).unwrap();
    assert!(rx.recv_timeout(TIMEOUT).is_err(), "the callback was not dropped");
}

#[test]
fn callback_holding_log_is_dropped_at_end() {
    let log = memory_log();
    let retained = log.clone();
    let (tx, rx) = mpsc::channel();
    let options = SubscribeOptions::new().end(SeqId(1));
    log.stream(stream(1))
        .subscribe(options, move |_| {
            let _ = &retained;
            tx.send(())?;
            Ok(())
        })
        .unwrap()
        .detach();
    log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
    drop(log);
    rx.recv_timeout(TIMEOUT).unwrap();
    assert!(rx.recv_timeout(TIMEOUT).is_err());
}

#[test]
fn closing_log_closes_subscriptions() {
    let log = memory_log();
    let idle: Vec<_> = DELIVERY_MODES
        .map(|delivery| subscribe_channel(&log, stream(1), SubscribeOptions::new().delivery(delivery)).0)
        .into();
    let (entered_tx, entered_rx) = mpsc::channel();
    let (release_tx, release_rx) = mpsc::channel::<()>();
    let finished = Arc::new(AtomicBool::new(false));
    let finished_clone = Arc::clone(&finished);
    let running = log
        .stream(stream(2))
        .subscribe(SubscribeOptions::new().max_batch_records(1), move |_| {
            let _ = entered_tx.send(());
            let _ = release_rx.recv();
            finished_clone.store(true, Ordering::SeqCst);
            Ok(())
        })
        .unwrap();
    log.stream(stream(2)).append(batch(0, 5, 20)).unwrap();
    entered_rx.recv_timeout(TIMEOUT).unwrap();
    let handle = log.clone();
    let closing = thread::spawn(move || handle.close().unwrap());
    for subscription in &idle {
        wait_for_state(subscription, SubscriptionState::Closed);
    }
    release_tx.send(()).unwrap();
    with_timeout(move || closing.join().unwrap());
    assert_eq!(running.status().state, SubscriptionState::Closed);
    assert!(finished.load(Ordering::SeqCst));
    assert_eq!(running.status().delivered, 1);
    assert!(matches!(log.stream(stream(1)).append(batch(0, 1, 20)), Err(Error::Closed)));
    let result = log.stream(stream(1)).subscribe(SubscribeOptions::new().start(Start::Now), |_| Ok(()));
    assert!(matches!(result, Err(Error::Closed)));
    with_timeout(move || log.close().unwrap());
}

#[test]
fn unsubscribe_cycle_does_not_deadlock() {
    const N: usize = 5;
    let log = memory_log();
    let barrier = Arc::new(Barrier::new(N));
    let (tx, rx) = mpsc::channel();
    for k in 0..N {
        let ingest = ingest(&log);
        let barrier = Arc::clone(&barrier);
        let tx = tx.clone();
        log.stream(stream(1))
            .subscribe(SubscribeOptions::new().start(Start::Now).id(format!("{k}")), move |_| {
                barrier.wait();
                ingest.unsubscribe(&format!("{}", (k + 1) % N).into())?;
                tx.send(()).unwrap();
                Ok(())
            })
            .unwrap()
            .detach();
    }
    log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
    (0..N).for_each(|_| rx.recv_timeout(TIMEOUT).expect("deadlock"));
    wait_until("all are removed", || statuses(&log).is_empty());
}

#[test]
fn unsubscribe_does_not_wait_for_backoff() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
    let backoff = Duration::from_secs(3600);
    let options = from_start().initial_backoff(backoff).max_backoff(backoff);
    let subscription = log.stream(stream(1)).subscribe(options, |_| Err("injected".into())).unwrap();
    wait_until("the callback fails", || subscription.status().failures == 1);
    with_timeout(move || drop(subscription));
    assert!(statuses(&log).is_empty());
}
