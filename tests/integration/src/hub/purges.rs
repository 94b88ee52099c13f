//! Subscriptions that purge what they have consumed.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use stratalog::storage::{MemoryStorage, SimulatedStorage};
use stratalog::{CompactOptions, Delivery, Log, LogOffset, Start, SubscribeOptions, Subscription};
use testkit::wrapped::{HookedStorage, no_hook};
use testkit::*;

use super::{DELIVERY_MODES, noop};

fn subscribe(log: &Log, id: u128, cursor: &str, delivery: Delivery) -> Subscription {
    let options = SubscribeOptions::new().start(Start::cursor(cursor)).purge(true).delivery(delivery);
    log.stream(stream(id)).subscribe(options, noop).unwrap()
}

fn purged(log: &Log, id: u128) -> LogOffset {
    log.stream(stream(id)).purge_point().map_or(LogOffset(0), |point| point.log_offset)
}

#[test]
fn purge_takes_no_sync_of_its_own() {
    let log = open(&manual_options(), &MemoryStorage::new());
    let _subscription = subscribe(&log, 1, "c", Delivery::Inline);
    for n in 1..=10 {
        let before = log.stats().commits.syncs;
        log.stream(stream(1)).append(["record"]).unwrap();
        assert_eq!(purged(&log, 1), LogOffset(n));
        assert_eq!(
            log.stats().commits.syncs - before,
            2,
            "one for the batch, and one for the cursor and the purge"
        );
    }
}

#[test]
fn segments_are_left_to_maintenance_unless_the_purge_is_explicit() {
    let storage = MemoryStorage::new();
    let log = open(&manual_options(), &storage);
    let _subscription = subscribe(&log, 1, "c", Delivery::Inline);
    fill(&log, stream(1), 60);
    assert_eq!(purged(&log, 1), LogOffset(60));
    assert!(segment_names(&storage).len() >= 4 && log.stats().checkpoint_generation == 0);
    log.run_maintenance().unwrap();
    assert_eq!(segment_names(&storage).len(), 1);

    log.stream(stream(2)).purge(fill(&log, stream(2), 60)).unwrap();
    assert_eq!(segment_names(&storage).len(), 1);
}

#[test]
fn segments_are_freed_at_once_on_a_nearly_full_volume() {
    let disk = SimulatedStorage::new(1);
    disk.set_capacity(Some(2 << 20));
    let log = open(&manual_options(), &disk);
    let _subscription = subscribe(&log, 1, "c", Delivery::Inline);
    fill(&log, stream(1), 1_000);
}

#[test]
fn quiet_streams_leave_no_payload_after_a_compaction() {
    let storage = MemoryStorage::new();
    let log = open(&small_options(), &storage);
    let subscriptions: Vec<_> = (0..30).map(|id| subscribe(&log, id, "c", Delivery::Threaded)).collect();
    for (id, subscription) in (0..).zip(&subscriptions) {
        subscription.wait_for(fill(&log, stream(id), 5), None).unwrap();
    }
    log.compact(&CompactOptions::new()).unwrap();
    let has_payload = |bytes: &Vec<u8>| bytes.windows(7).any(|window| window == b"record ");
    assert!(!read_files(&storage).values().any(has_payload));
}

#[test]
fn consumers_that_advance_at_once_do_not_hold_each_other_back() {
    let log = open(&quiet_options(), &MemoryStorage::new());
    let subscriptions: Vec<_> =
        (0..8).map(|n| subscribe(&log, 1, &format!("c{n}"), Delivery::Threaded)).collect();
    for n in 1..=100 {
        let last = log.stream(stream(1)).append(["record"]).unwrap().first_seq_id;
        subscriptions.iter().for_each(|subscription| subscription.wait_for(last, None).unwrap());
        assert_eq!(purged(&log, 1), LogOffset(n));
    }
}

#[test]
fn inline_delivery_continues_while_a_purge_is_held_back() {
    let log = open(&quiet_options(), &MemoryStorage::new());
    log.stream(stream(1)).cursor("slow").open().unwrap();
    let subscription = subscribe(&log, 1, "c", Delivery::Inline);
    for n in 1..=10 {
        log.stream(stream(1)).append(["record"]).unwrap();
        assert_eq!(subscription.status().delivered, n);
    }
}

#[test]
fn failed_purge_is_reported_and_repeated_in_a_quiet_stream() {
    for delivery in DELIVERY_MODES {
        let is_failing = Arc::new(AtomicBool::new(false));
        let fails = Arc::clone(&is_failing);
        let before = move |operation: &str, _: &str| {
            let is_write = matches!(operation, "write" | "create");
            if is_write && fails.load(Ordering::SeqCst) { Err(io::Error::other("injected")) } else { Ok(()) }
        };
        let storage = HookedStorage::around(Arc::new(MemoryStorage::new()), Arc::new(before), no_hook());
        let log = open(&quiet_options(), &storage);
        log.stream(stream(1)).cursor("c").advance(fill(&log, stream(1), 3)).unwrap();
        is_failing.store(true, Ordering::SeqCst);
        let subscription = subscribe(&log, 1, "c", delivery);
        wait_until("the failure is reported", || {
            subscription.status().last_error.is_some_and(|error| error.contains("failed to purge"))
        });
        is_failing.store(false, Ordering::SeqCst);
        wait_until("the records are purged", || purged(&log, 1) == LogOffset(3));
    }
}
