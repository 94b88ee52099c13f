//! Subscription IDs, status and lag.

use std::sync::mpsc;
use std::time::Duration;

use stratalog::storage::MemoryStorage;
use stratalog::{Delivery, LogOffset, Record, SeqId, Start, SubscribeOptions, SubscriptionState};
use testkit::{batch, buffered_options, open, sized, stream, wait_until};

use super::{DELIVERY_MODES, from_start, memory_log, noop, statuses, subscribe_channel, wait_for_state};

#[test]
fn empty_stream_tails_at_committed_seq_id() {
    let log = memory_log();
    log.stream(stream(2)).append(batch(0, 7, 20)).unwrap();
    log.sync().unwrap();
    for delivery in DELIVERY_MODES {
        for start in [0, 3, 7] {
            let options = SubscribeOptions::new().start(SeqId(start)).delivery(delivery);
            let (subscription, _rx) = subscribe_channel(&log, stream(1), options);
            let status = subscription.status();
            let actual = (status.state, status.seq_id, status.log_offset, status.lag_records);
            assert_eq!(actual, (SubscriptionState::Tailing, SeqId(7), LogOffset(0), 0), "from {start}");
        }
    }
}

#[test]
fn tailing_is_not_reported_during_backfill() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 5_000, 20)).unwrap();
    log.stream(stream(2)).append(batch(0, 10, 20)).unwrap();
    for round in 0..50 {
        let options = from_start().max_batch_records(500).delivery(DELIVERY_MODES[round % 2]);
        let (subscription, _rx) = subscribe_channel(&log, stream(1), options);
        wait_until("the subscription is tailing", || {
            let status = subscription.status();
            let is_tailing = status.state == SubscriptionState::Tailing;
            assert!(!is_tailing || status.seq_id >= SeqId(5_000), "{status:?}");
            is_tailing
        });
        drop(subscription);
    }
}

/// Every batch is full here, which must not be mistaken for a backlog.
#[test]
fn zero_lag_is_reported_as_tailing() {
    let log = memory_log();
    let options = SubscribeOptions::new().max_batch_records(1);
    let (subscription, _rx) = subscribe_channel(&log, stream(1), options);
    for n in 0..sized(2_000, 20_000) {
        log.stream(stream(1)).append(batch(n, 1, 20)).unwrap();
        let status = subscription.status();
        assert!(status.lag_records > 0 || status.state == SubscriptionState::Tailing, "{status:?}");
    }
}

#[test]
#[ignore = "has no short form; run by .ci/run"]
fn only_the_oldest_terminated_statuses_are_evicted_at_full_size() {
    const RETAINED: usize = 16_384;
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
    let run_to_end = |id: &str| {
        let options = from_start().end(SeqId(1)).id(id).delivery(Delivery::Inline);
        log.stream(stream(1)).subscribe(options, noop).unwrap()
    };
    for n in 0..=RETAINED {
        // An unsubscribed one does not count.
        if n == 2 {
            drop(run_to_end("dropped"));
        }
        run_to_end(&format!("{n:05}")).detach();
    }
    let retained = statuses(&log);
    assert_eq!((retained.len(), retained[0].id.as_str()), (RETAINED, "00001"));
    assert!(retained.iter().all(|status| status.state == SubscriptionState::Ended));
}

#[test]
fn generated_ids_differ_between_hubs() {
    let name = || {
        let log = open(&buffered_options(), &MemoryStorage::with_system_clock());
        let (subscription, _rx) = subscribe_channel(&log, stream(1), SubscribeOptions::new());
        subscription.id().clone()
    };
    // Each new hub simulates a new process, in which a counter would restart.
    assert_ne!(name(), name());
}

#[test]
fn position_stops_at_end_of_range() {
    let log = memory_log();
    let (subscription, _rx) = subscribe_channel(&log, stream(1), SubscribeOptions::new().end(SeqId(3)));
    log.stream(stream(2)).append(batch(0, 9, 20)).unwrap();
    log.sync().unwrap();
    wait_for_state(&subscription, SubscriptionState::Ended);
    assert_eq!(subscription.status().seq_id, SeqId(3));
}

#[test]
fn status_reports_position_and_lag() {
    let log = memory_log();
    log.stream(stream(2)).append(batch(0, 5, 100)).unwrap();
    log.stream(stream(1)).append(batch(5, 10, 100)).unwrap();
    let (entered_tx, entered_rx) = mpsc::channel();
    let (release_tx, release_rx) = mpsc::channel::<()>();
    let options = SubscribeOptions::new().start(Start::After(SeqId(7))).max_batch_records(3).id("status");
    let subscription = log
        .stream(stream(1))
        .subscribe(options, move |records| {
            entered_tx.send(records.len())?;
            release_rx.recv()?;
            Ok(())
        })
        .unwrap();
    entered_rx.recv().unwrap();
    let status = subscription.status();
    assert_eq!(status.state, SubscriptionState::Backfilling);
    assert_eq!((status.seq_id.0, status.log_offset.0), (7, 2));
    assert_eq!((status.lag_records, status.delivered), (8, 0));
    release_tx.send(()).unwrap();
    entered_rx.recv().unwrap();
    let status = subscription.status();
    assert_eq!((status.seq_id.0, status.log_offset.0), (10, 5));
    assert_eq!((status.lag_records, status.delivered), (5, 3));
    release_tx.send(()).unwrap();
    release_tx.send(()).unwrap();
    wait_for_state(&subscription, SubscriptionState::Tailing);
    let status = subscription.status();
    assert_eq!((status.seq_id.0, status.log_offset.0, status.lag_records), (15, 10, 0));
    assert_eq!((status.failures, status.last_error), (0, None));
}

#[test]
fn lag_is_limited_to_range() {
    let log = memory_log();
    for n in 0..10 {
        log.stream(stream(n % 2)).append(batch(0, 2, 100)).unwrap();
    }
    let always_fail = |_: &[Record]| Err("injected".into());
    // Stream 1 has the SeqIds 3, 4, 7, 8, 11, 12, 15, 16, 19, 20.
    for (start, end, lag) in [(0, 12, 6), (3, 11, 4), (4, 14, 4), (0, 2, 0), (8, 20, 6), (12, 100, 4)] {
        let options =
            SubscribeOptions::new().start(SeqId(start)).end(SeqId(end)).initial_backoff(Duration::MAX);
        let subscription =
            log.stream(stream(1)).subscribe(options.max_backoff(Duration::MAX), always_fail).unwrap();
        assert_eq!(subscription.status().lag_records, lag, "SeqIds {} to {end}", start + 1);
    }
}
