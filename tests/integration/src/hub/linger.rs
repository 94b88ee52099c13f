//! Lingering for a full batch, and waiting until a SeqId has been consumed.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use stratalog::{Delivery, Error, PermanentError, SeqId};
use testkit::{TIMEOUT, batch, fill, spawn_with, stream};

use super::{from_start, ignore_disconnect, noop, recv_seq_ids, seq_ids, setup, subscribe_channel};

#[test]
fn partial_batch_is_delivered_after_linger() {
    let (log, hub) = setup();
    let linger = Duration::from_millis(30);
    let (_, rx) = subscribe_channel(&hub, stream(1), from_start().linger(linger));
    for seq_id in 1..=2 {
        let started = Instant::now();
        fill(&log, stream(1), 1);
        assert_eq!(recv_seq_ids(&rx, 1), [seq_id]);
        assert!(started.elapsed() >= linger);
    }
}

#[test]
fn linger_ends_for_full_batch_waiter_or_end_of_range() {
    let (log, hub) = setup();
    let options = from_start().linger(Duration::MAX).max_batch_records(3).end(SeqId(6));
    let (id, rx) = subscribe_channel(&hub, stream(1), options);
    let append_and_linger = || {
        fill(&log, stream(1), 1);
        assert!(rx.recv_timeout(Duration::from_millis(20)).is_err());
    };
    append_and_linger();
    append_and_linger();
    fill(&log, stream(1), 1);
    assert_eq!(seq_ids(&rx.recv_timeout(TIMEOUT).unwrap()), [1, 2, 3]);

    append_and_linger();
    assert!(hub.wait_for(&id, SeqId(4), Some(TIMEOUT)).unwrap());
    assert_eq!(seq_ids(&rx.try_recv().unwrap()), [4]);

    append_and_linger();
    fill(&log, stream(2), 1);
    assert_eq!(recv_seq_ids(&rx, 1), [5]);
}

#[test]
fn inline_subscription_cannot_linger() {
    let options = from_start().linger(TIMEOUT).delivery(Delivery::Inline);
    assert!(matches!(setup().1.log().stream(stream(1)).subscribe(options, noop), Err(Error::Invalid(_))));
}

#[test]
fn wait_accepts_any_committed_seq_id() {
    let (log, hub) = setup();
    let id = log.stream(stream(1)).subscribe(from_start(), noop).unwrap().detach();
    log.stream(stream(2)).append(batch(0, 2, 20)).unwrap();
    assert!(hub.wait_for(&id, SeqId(2), Some(Duration::MAX)).unwrap());
    assert!(matches!(hub.wait_for(&id, SeqId(3), None), Err(Error::NotCommitted { .. })));
    assert!(hub.wait_for(&"unknown".into(), SeqId(1), None).is_err());
}

#[test]
fn wait_ends_on_timeout_failure_or_close() {
    let (log, hub) = setup();
    fill(&log, stream(1), 1);
    let id = hub
        .log()
        .stream(stream(1))
        .subscribe(from_start(), |_| Err(PermanentError::new("injected").into()))
        .unwrap()
        .detach();
    assert!(hub.wait_for(&id, SeqId(1), Some(TIMEOUT)).unwrap_err().to_string().contains("injected"));

    let id = hub
        .log()
        .stream(stream(1))
        .subscribe(from_start().max_attempts(None), |_| Err("down".into()))
        .unwrap()
        .detach();
    assert!(!hub.wait_for(&id, SeqId(1), Some(Duration::from_millis(5))).unwrap());
    let waiter = spawn_with(&hub, move |hub| hub.wait_for(&id, SeqId(1), None));
    hub.close();
    assert!(matches!(waiter.join().unwrap(), Err(Error::Closed)));
}

#[test]
fn callback_cannot_wait_for_itself() {
    let (log, hub) = setup();
    let ((tx, rx), inner) = (mpsc::channel(), hub.clone());
    log.stream(stream(1))
        .subscribe(from_start().id("self"), move |_| {
            ignore_disconnect(tx.send(inner.wait_for(&"self".into(), SeqId(1), None)))
        })
        .unwrap()
        .detach();
    fill(&log, stream(1), 1);
    assert!(matches!(rx.recv_timeout(TIMEOUT).unwrap(), Err(Error::Invalid(_))));
    hub.close();
}
