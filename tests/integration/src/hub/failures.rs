//! Retries and error reporting for failed callbacks and corrupt records.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use stratalog::{Delivery, PermanentError, PullOptions, SeqId, SubscribeOptions, SubscriptionState};
use testkit::{TIMEOUT, batch, buffered_options, stream, wait_until, with_timeout};

use super::{
    DELIVERY_MODES, from_start, memory_log, offsets, recv_seq_ids, seq_ids, subscribe_channel, wait_for_state,
};

fn fast_retries() -> SubscribeOptions {
    from_start().initial_backoff(Duration::from_millis(1)).max_backoff(Duration::from_millis(4))
}

/// Panics without invoking the panic hook, to keep the test output clean.
fn panic_quietly(message: &str) -> ! {
    std::panic::resume_unwind(Box::new(message.to_owned()))
}

#[test]
fn retry_delivers_same_batch_despite_new_records() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 3, 20)).unwrap();
    let (tx, rx) = mpsc::channel();
    let producer = log.clone();
    let mut calls = 0;
    let subscription = log
        .stream(stream(1))
        .subscribe(fast_retries(), move |records| {
            calls += 1;
            tx.send(seq_ids(records)).unwrap();
            if calls < 4 {
                producer.stream(stream(1)).append(batch(3, 1, 20))?;
                return Err("injected".into());
            }
            Ok(())
        })
        .unwrap();
    for _ in 0..4 {
        assert_eq!(rx.recv_timeout(TIMEOUT).unwrap(), [1, 2, 3]);
    }
    assert_eq!(rx.recv_timeout(TIMEOUT).unwrap(), [4, 5, 6]);
    wait_for_state(&subscription, SubscriptionState::Tailing);
    let status = subscription.status();
    assert_eq!((status.failures, status.delivered), (3, 6));
    assert_eq!(status.last_error.as_deref(), Some("injected"));
}

#[test]
fn permanent_error_is_not_retried() {
    for delivery in DELIVERY_MODES {
        let log = memory_log();
        let calls = Arc::new(AtomicU32::new(0));
        let counter = Arc::clone(&calls);
        let subscription = log
            .stream(stream(1))
            .subscribe(fast_retries().delivery(delivery), move |_| {
                counter.fetch_add(1, Ordering::SeqCst);
                Err(PermanentError::new("fatal").into())
            })
            .unwrap();
        log.stream(stream(1)).append(batch(0, 2, 20)).unwrap();
        wait_for_state(&subscription, SubscriptionState::Stopped);
        let status = subscription.status();
        assert_eq!((status.seq_id.0, status.failures), (0, 1));
        assert_eq!(status.last_error.as_deref(), Some("fatal"));
        log.stream(stream(1)).append(batch(2, 1, 20)).unwrap();
        assert_eq!(calls.load(Ordering::SeqCst), 1);
    }
}

#[test]
fn success_resets_attempt_count() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 20, 20)).unwrap();
    let mut calls = 0;
    let options = fast_retries().max_attempts(Some(2)).max_batch_records(1);
    let subscription = log
        .stream(stream(1))
        .subscribe(options, move |_| {
            calls += 1;
            if calls % 2 == 1 { Err("injected".into()) } else { Ok(()) }
        })
        .unwrap();
    wait_for_state(&subscription, SubscriptionState::Tailing);
    assert_eq!(subscription.status().failures, 20);
}

struct PanicOnDrop;

impl Drop for PanicOnDrop {
    fn drop(&mut self) {
        panic_quietly("panic in destructor");
    }
}

#[test]
fn panic_in_callback_destructor_is_contained() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
    for k in 0..4 {
        let guard = PanicOnDrop;
        let options = fast_retries().max_attempts(Some(1)).id(format!("{k}"));
        let subscription = log
            .stream(stream(1))
            .subscribe(options, move |_| {
                let _captured = &guard;
                if k % 2 == 0 { std::panic::resume_unwind(Box::new(PanicOnDrop)) } else { Ok(()) }
            })
            .unwrap();
        wait_until("the callback has run", || subscription.status().lag_records == 0 || k % 2 == 0);
        if k == 1 {
            drop(subscription);
        }
    }
    let (_subscription, rx) = subscribe_channel(&log, stream(1), from_start());
    assert_eq!(recv_seq_ids(&rx, 1), [1]);
    log.close().unwrap();
}

#[test]
fn inline_failure_is_retried_without_failing_append() {
    let log = memory_log();
    let healthy = Arc::new(AtomicBool::new(false));
    let is_healthy = Arc::clone(&healthy);
    let (tx, rx) = mpsc::channel();
    let options = fast_retries().delivery(Delivery::Inline);
    let subscription = log
        .stream(stream(1))
        .subscribe(options, move |records| {
            if !is_healthy.load(Ordering::SeqCst) {
                return Err("injected".into());
            }
            tx.send(seq_ids(records)).unwrap();
            Ok(())
        })
        .unwrap();
    log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
    assert!(subscription.status().failures >= 1, "the callback must run before append returns");
    log.stream(stream(1)).append(batch(1, 1, 20)).unwrap();
    healthy.store(true, Ordering::SeqCst);
    let mut seen = Vec::new();
    while seen.len() < 2 {
        seen.extend(rx.recv_timeout(TIMEOUT).unwrap());
    }
    assert_eq!(seen, [1, 2]);
    // After recovering, delivery is inline again.
    wait_for_state(&subscription, SubscriptionState::Tailing);
    log.stream(stream(1)).append(batch(2, 1, 20)).unwrap();
    assert_eq!(rx.try_recv().unwrap(), [3]);
}

#[test]
fn producer_does_not_wait_for_the_retry_of_an_inline_callback() {
    let log = memory_log();
    let events = log.stream(stream(1));
    let (started, starts) = mpsc::channel();
    let (release, releases) = mpsc::channel();
    let subscription = events.subscribe(fast_retries().delivery(Delivery::Inline), move |_| {
        started.send(())?;
        releases.recv_timeout(2 * TIMEOUT)?;
        Err("injected".into())
    });
    release.send(()).unwrap();
    events.append(["first"]).unwrap();
    for _attempt in 0..2 {
        starts.recv_timeout(TIMEOUT).unwrap();
    }
    with_timeout(move || events.append(["second"])).unwrap();
    drop(release);
    drop(subscription.unwrap());
}

#[test]
fn backoff_delays_neither_unsubscribe_nor_close() {
    let log = memory_log();
    log.stream(stream(1)).append(["first"]).unwrap();
    let day = Duration::from_hours(24);
    let [unsubscribed, _closed] = DELIVERY_MODES.map(|delivery| {
        let options = from_start().delivery(delivery).initial_backoff(day).max_backoff(day);
        let subscription = log.stream(stream(1)).subscribe(options, |_| Err("injected".into())).unwrap();
        wait_for_state(&subscription, SubscriptionState::Retrying);
        subscription
    });
    with_timeout(move || drop(unsubscribed));
    with_timeout(move || log.close()).unwrap();
}

#[test]
fn corruption_stops_subscription_without_skipping() {
    let dir = tempfile::tempdir().unwrap();
    let options = buffered_options();
    let log = options.open(dir.path()).unwrap();
    for n in 0..6 {
        log.stream(stream(1)).append(batch(n, 1, 400)).unwrap();
    }
    log.close().unwrap();
    drop(log);
    let paths = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
    let contains_record = |path: &std::path::PathBuf| {
        std::fs::read(path).unwrap().windows(9).any(|window| window == b"record 3 ")
    };
    let segment = paths.filter(|path| path.is_file()).find(contains_record).unwrap();
    let mut bytes = std::fs::read(&segment).unwrap();
    let offset = bytes.windows(9).position(|window| window == b"record 3 ").unwrap();
    bytes[offset + 50] ^= 1;
    std::fs::write(&segment, bytes).unwrap();

    let log = options.open(dir.path()).unwrap();
    let (subscription, rx) = subscribe_channel(&log, stream(1), from_start());
    wait_for_state(&subscription, SubscriptionState::Stopped);
    assert_eq!(rx.iter().flat_map(|batch| offsets(&batch)).collect::<Vec<_>>(), [1, 2, 3]);
    let status = subscription.status();
    assert!(status.last_error.unwrap().contains("is corrupt at position"));
    assert_eq!(status.log_offset.0, 3);
    let mut pull = log.stream(stream(1)).pull(PullOptions::new().start(SeqId(0))).unwrap();
    assert_eq!(offsets(&pull.next_batch(None).unwrap()), [1, 2, 3]);
    assert!(pull.next_batch(None).unwrap_err().is_corruption());
    assert_eq!(offsets(&pull.next_batch(None).unwrap()), [5, 6]);
}
