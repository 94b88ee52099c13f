//! Subscriptions that create, advance and purge up to durable cursors.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use stratalog::storage::MemoryStorage;
use stratalog::{
    Delivery, Durability, Error, Log, LogOffset, Maintenance, ProducerId, PullOptions, Record, SeqId, Start,
    SubscribeOptions, SubscriptionState,
};
use testkit::faults::FaultyStorage;
use testkit::{at_offset, batch, idempotent, open, small_options, stream, wait_until, with_options};

use super::{
    from_start, ignore_disconnect, memory_log, noop, recv_seq_ids, statuses, subscribe_channel,
    wait_for_state,
};

fn at_cursor() -> SubscribeOptions {
    SubscribeOptions::new().start(Start::Cursor("indexer".into())).initial_backoff(Duration::from_millis(1))
}

fn cursor(log: &Log) -> u64 {
    log.stream(stream(1)).cursor("indexer").get().unwrap().seq_id.0
}

#[test]
fn externally_advanced_cursor_is_not_rewound() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 4, 20)).unwrap();
    let log_clone = log.clone();
    let options = at_cursor().max_batch_records(2);
    let subscription = log
        .stream(stream(1))
        .subscribe(options, move |_| {
            log_clone.stream(stream(1)).cursor("indexer").advance(SeqId(4))?;
            Ok(())
        })
        .unwrap();
    wait_for_state(&subscription, SubscriptionState::Tailing);
    assert_eq!((cursor(&log), subscription.status().failures), (4, 0));
}

#[test]
fn cursor_options_require_valid_cursor() {
    let log = memory_log();
    for options in [
        SubscribeOptions::new().advance_cursor(true),
        from_start().advance_cursor(true),
        at_cursor().advance_cursor(false).purge(true),
        from_start().purge(true),
        SubscribeOptions::new().start(Start::Cursor(String::new())),
    ] {
        let result = log.stream(stream(1)).subscribe(options, |_| Ok(()));
        assert!(matches!(result, Err(Error::Invalid(_) | Error::OutOfRange { .. })), "{result:?}");
    }
}

#[test]
fn purge_follows_slowest_cursor() {
    let storage = MemoryStorage::new();
    let log = open(&small_options().durability(Durability::Buffered(None)), &storage);
    log.stream(stream(1)).cursor("other").advance(SeqId(0)).unwrap();
    let (subscription, rx) = subscribe_channel(&log, stream(1), at_cursor().purge(true));
    let append = |n: u64| log.stream(stream(1)).append(batch(n, 1, 4_000)).unwrap().last_seq_id().unwrap();
    for n in 0..100 {
        append(n);
    }
    let last = recv_seq_ids(&rx, 100)[99];
    // The purge follows the callback.
    subscription.wait_for(SeqId(last), None).unwrap();
    assert!(
        log.stream(stream(1)).purge_point().is_none_or(|point| point.seq_id == SeqId(0)),
        "purged past a cursor"
    );
    let newest = log.stream(stream(1)).stats().unwrap().last_seq_id;
    log.stream(stream(1)).cursor("other").advance(newest).unwrap();
    let first = |log: &Log| log.admin().directory_stats().unwrap().segments.first().unwrap().first_seq_id;
    let before = first(&log);
    append(100);
    recv_seq_ids(&rx, 1);
    wait_until("segments are freed", || first(&log) > before);
    assert_eq!(subscription.status().failures, 0);
}

#[test]
fn start_before_purge_point_is_rejected() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 5, 20)).unwrap();
    log.stream(stream(1)).purge(SeqId(3)).unwrap();
    for start in [0, 2] {
        let options = SubscribeOptions::new().start(Start::After(SeqId(start)));
        let result = log.stream(stream(1)).subscribe(options, |_| Ok(()));
        assert!(matches!(result, Err(Error::Purged { seq_id: SeqId(3), .. })), "{result:?}");
        assert!(matches!(
            log.stream(stream(1)).pull(PullOptions::new().start(Start::After(SeqId(start)))),
            Err(Error::Purged { .. })
        ));
    }
    let (_subscription, rx) =
        subscribe_channel(&log, stream(1), SubscribeOptions::new().start(Start::After(SeqId(3))));
    assert_eq!(recv_seq_ids(&rx, 2), [4, 5]);
}

#[test]
fn purging_unconsumed_records_stops_subscription() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 6, 20)).unwrap();
    let overtaken = Arc::new(AtomicBool::new(false));
    let log_clone = log.clone();
    let purged = Arc::clone(&overtaken);
    let subscription = log
        .stream(stream(1))
        .subscribe(from_start().max_batch_records(2), move |_| {
            if !purged.swap(true, Ordering::SeqCst) {
                log_clone.stream(stream(1)).purge(SeqId(5))?;
            }
            Ok(())
        })
        .unwrap();
    wait_for_state(&subscription, SubscriptionState::Stopped);
    let status = subscription.status();
    assert_eq!(status.seq_id, SeqId(2));
    assert!(status.last_error.unwrap().contains("purged up to SeqId 5"));
}

#[test]
fn purging_consumed_records_does_not_affect_subscription() {
    let log = memory_log();
    let (subscription, rx) = subscribe_channel(&log, stream(1), SubscribeOptions::new());
    for _ in 0..3 {
        let last = log.stream(stream(1)).append(batch(0, 3, 20)).unwrap().last_seq_id().unwrap();
        assert_eq!(recv_seq_ids(&rx, 3).last(), Some(&last.0));
        log.stream(stream(1)).purge(last).unwrap();
    }
    assert_eq!(subscription.status().failures, 0);
}

#[test]
fn idempotent_append_is_delivered_once() {
    let log = memory_log();
    let (_subscription, rx) =
        subscribe_channel(&log, stream(1), SubscribeOptions::new().delivery(Delivery::Inline));
    let append_options = idempotent(ProducerId::from_u128(1), 1);
    let first = log.stream(stream(1)).append(with_options(batch(0, 2, 20), &append_options)).unwrap();
    assert_eq!(recv_seq_ids(&rx, 2), [1, 2]);
    assert_eq!(log.stream(stream(1)).append(with_options(batch(0, 2, 20), &append_options)).unwrap(), first);
    let conflict = log.stream(stream(1)).append(with_options(batch(0, 1, 20), &at_offset(LogOffset(9))));
    assert!(matches!(conflict, Err(Error::Conflict { .. })));
    log.stream(stream(1)).append(batch(2, 1, 20)).unwrap();
    assert_eq!(recv_seq_ids(&rx, 1).len(), 1);
}

/// Otherwise the faster subscription could purge records that the slower one still needs.
#[test]
fn only_one_subscription_can_advance_cursor() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 5, 20)).unwrap();
    let subscription = log.stream(stream(1)).subscribe(at_cursor().id("first"), |_| Ok(())).unwrap();
    let result = log.stream(stream(1)).subscribe(at_cursor(), |_| Ok(())).unwrap_err();
    let names_owner = matches!(&result, Error::SubscriptionConflict { cursor: Some(cursor), subscription }
        if cursor == "indexer" && subscription == "first");
    assert!(names_owner, "{result}");
    // Starting from the cursor without advancing it is allowed, as is advancing a different cursor.
    log.stream(stream(1)).subscribe(at_cursor().advance_cursor(false), |_| Ok(())).unwrap().detach();
    log.stream(stream(1))
        .subscribe(SubscribeOptions::new().start(Start::cursor("other")), |_| Ok(()))
        .unwrap()
        .detach();
    log.stream(stream(2)).subscribe(at_cursor(), |_| Ok(())).unwrap().detach();
    // Unsubscribing or reaching the end releases the cursor.
    drop(subscription);
    // Cursor updates also consume SeqIds, but far fewer than 100.
    let subscription = log.stream(stream(1)).subscribe(at_cursor().end(SeqId(100)), |_| Ok(())).unwrap();
    assert!(matches!(
        log.stream(stream(1)).subscribe(at_cursor(), |_| Ok(())),
        Err(Error::SubscriptionConflict { .. })
    ));
    log.stream(stream(1)).append(batch(0, 100, 20)).unwrap();
    wait_for_state(&subscription, SubscriptionState::Ended);
    log.stream(stream(1)).subscribe(at_cursor(), |_| Ok(())).unwrap().detach();
}

#[test]
fn failed_cursor_update_does_not_redeliver() {
    let storage = FaultyStorage::default();
    // Disable background threads so that the injected fault hits the cursor update.
    let log =
        small_options().maintenance(Maintenance::Caller).open_storage(Arc::new(storage.clone())).unwrap();
    let (tx, rx) = mpsc::channel();
    let mut is_first = true;
    let consume = move |records: &[Record]| {
        if std::mem::take(&mut is_first) {
            storage.fail_nth(storage.calls() + 1, false);
        }
        ignore_disconnect(tx.send(records.to_vec()))
    };
    let subscription = log.stream(stream(1)).subscribe(at_cursor(), consume).unwrap();
    let first = log.stream(stream(1)).append(batch(0, 1, 20)).unwrap().first_seq_id.0;
    wait_until("the cursor update fails", || subscription.status().failures == 1);
    let second = log.stream(stream(1)).append(batch(1, 1, 20)).unwrap().first_seq_id.0;
    wait_until("the cursor advances", || {
        log.stream(stream(1)).cursor("indexer").get().is_some_and(|cursor| cursor.seq_id.0 == second)
    });
    assert_eq!(recv_seq_ids(&rx, 2), [first, second]);
    assert!(rx.try_recv().is_err());
}

fn seeded_log() -> Log {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 5, 20)).unwrap();
    log
}

fn at_new_cursor() -> SubscribeOptions {
    SubscribeOptions::new().start(Start::cursor("new")).advance_cursor(false)
}

/// Asserts that no cursor was created.
fn assert_no_cursor(log: &Log) {
    assert_eq!(log.cursors(), []);
    assert_eq!(log.stream(stream(1)).purge_consumed().unwrap(), None);
}

#[test]
fn duplicate_id_creates_no_cursor() {
    let log = seeded_log();
    let (_subscription, _rx) = subscribe_channel(&log, stream(2), SubscribeOptions::new().id("used"));
    let result = log.stream(stream(1)).subscribe(at_new_cursor().id("used"), noop);
    assert!(matches!(result, Err(Error::SubscriptionConflict { .. })), "{result:?}");
    assert_no_cursor(&log);
    assert_eq!(statuses(&log).len(), 1);
}

#[test]
fn invalid_range_creates_no_cursor() {
    let log = seeded_log();
    log.stream(stream(1)).purge(SeqId(3)).unwrap();
    for end in [0, 2, 3] {
        let result = log.stream(stream(1)).subscribe(at_new_cursor().id("one").end(SeqId(end)), noop);
        assert!(matches!(result, Err(Error::OutOfRange { .. })), "{result:?}");
        assert_no_cursor(&log);
        assert!(statuses(&log).is_empty(), "the subscription was not removed");
    }
    let (_subscription, rx) = subscribe_channel(&log, stream(1), at_new_cursor().id("one"));
    assert_eq!(recv_seq_ids(&rx, 2), [4, 5]);
    assert_eq!(log.stream(stream(1)).cursor("new").get().unwrap().seq_id, SeqId(3));
}

#[test]
fn invalid_options_create_no_cursor() {
    let log = seeded_log();
    for options in [at_new_cursor().max_batch_records(0), at_new_cursor().purge(true), at_new_cursor().id("")]
    {
        log.stream(stream(1)).subscribe(options, noop).unwrap_err();
    }
    log.stream(stream(1))
        .pull(PullOptions::new().start(Start::cursor("new")).max_batch_bytes(0))
        .unwrap_err();
    assert_no_cursor(&log);
}

#[test]
fn failed_cursor_creation_rolls_back_subscription() {
    let log = seeded_log();
    let token = Arc::new(());
    let captured = Arc::clone(&token);
    let options = SubscribeOptions::new().start(Start::cursor("")).id("one");
    let result = log.stream(stream(1)).subscribe(options, move |_| {
        let _captured = &captured;
        Ok(())
    });
    assert!(matches!(result, Err(Error::OutOfRange { .. })), "{result:?}");
    assert!(statuses(&log).is_empty());
    assert_eq!(Arc::strong_count(&token), 1, "the callback was not dropped");
    let (_subscription, rx) = subscribe_channel(&log, stream(1), at_new_cursor().id("one"));
    assert_eq!(recv_seq_ids(&rx, 5), [1, 2, 3, 4, 5]);
}

#[test]
fn rejected_subscribe_preserves_existing_cursor() {
    let log = seeded_log();
    log.stream(stream(1)).cursor("new").advance(SeqId(2)).unwrap();
    log.stream(stream(1)).subscribe(at_new_cursor().end(SeqId(2)), noop).unwrap_err();
    assert_eq!(log.stream(stream(1)).cursor("new").get().unwrap().seq_id, SeqId(2));
}
