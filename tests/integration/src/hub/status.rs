//! The status says at each moment where a subscription is, also of those that are over.

use crate::hub::verbs::{from_start, hub, receive, until, until_state};
use stratalog::storage::MemoryStorage;
use stratalog::{
    Delivery, Error, Hub, HubOptions, Log, LogOffset, SeqId, SubscribeOptions, SubscriptionState,
};
use testkit::{batch, buffered, open, stream};

fn log() -> Log {
    open(&buffered(), &MemoryStorage::new())
}

const BOTH: [Delivery; 2] = [Delivery::Threaded, Delivery::Inline];

#[test]
fn one_that_tails_has_passed_what_was_committed_when_it_looked() {
    let log = log();
    log.append(stream(2), &batch(0, 7, 20)).unwrap();
    let hub = hub(&log);
    for delivery in BOTH {
        for start in [0, 3, 7] {
            let options = SubscribeOptions::new().start(SeqId(start)).delivery(delivery);
            let (id, _told) = receive(&hub, stream(1), options);
            let status = hub.status(&id).unwrap();
            let found = (status.state, status.seq_id, status.log_offset, status.lag_records);
            assert_eq!(found, (SubscriptionState::Tailing, SeqId(7), LogOffset(0), 0), "from {start}");
        }
    }
}

#[test]
fn at_no_moment_does_one_tail_and_stand_before_what_was_stored_when_it_started() {
    let log = log();
    log.append(stream(1), &batch(0, 5_000, 20)).unwrap();
    log.append(stream(2), &batch(0, 10, 20)).unwrap();
    let hub = hub(&log);
    for round in 0..50 {
        let options = from_start().max_batch_records(500).delivery(BOTH[round % 2]);
        let (id, _told) = receive(&hub, stream(1), options);
        until("it tails", || {
            let status = hub.status(&id).unwrap();
            let tails = status.state == SubscriptionState::Tailing;
            assert!(!tails || status.seq_id >= SeqId(5_000), "{status:?}");
            tails
        });
        hub.unsubscribe(&id);
    }
}

/// Each of these calls is full, and nothing is left after it.
#[test]
fn one_that_keeps_up_tails_also_under_load() {
    let log = log();
    let hub = hub(&log);
    let options = SubscribeOptions::new().max_batch_records(1);
    let (id, _told) = receive(&hub, stream(1), options);
    for n in 0..20_000 {
        hub.append(stream(1), &batch(n, 1, 20)).unwrap();
        let status = hub.status(&id).unwrap();
        assert!(status.lag_records > 0 || status.state == SubscriptionState::Tailing, "{status:?}");
    }
}

#[test]
fn two_thousand_that_ended_by_themselves_are_all_remembered() {
    let log = log();
    log.append(stream(1), &batch(0, 1, 20)).unwrap();
    let hub = hub(&log);
    for n in 0..2_000 {
        let options = from_start().end(SeqId(1)).id(format!("{n}")).delivery(Delivery::Inline);
        hub.subscribe(stream(1), options, |_| Ok(())).unwrap();
    }
    until("all ended", || hub.statuses().iter().all(|status| status.state == SubscriptionState::Ended));
    assert_eq!((hub.statuses().len(), hub.evicted_statuses()), (2_000, 0));
}

#[test]
fn those_beyond_the_bound_are_forgotten_oldest_first_and_counted() {
    let log = log();
    log.append(stream(1), &batch(0, 1, 20)).unwrap();
    for most in [0, 3] {
        let hub = Hub::new(log.clone(), HubOptions::new().max_terminated(most)).unwrap();
        for n in 0..5 {
            let options = from_start().end(SeqId(1)).id(format!("{n}")).delivery(Delivery::Inline);
            hub.subscribe(stream(1), options, |_| Ok(())).unwrap();
        }
        let names: Vec<_> = hub.statuses().iter().map(|status| status.id.as_str().to_owned()).collect();
        assert_eq!(names, ["2", "3", "4"][..most]);
        assert_eq!(hub.evicted_statuses(), 5 - most as u64);
    }
    let refused = Hub::new(log, HubOptions::new().max_terminated(usize::MAX));
    assert!(matches!(refused, Err(Error::OutOfRange { .. })), "{refused:?}");
}

#[test]
fn one_that_is_unsubscribed_after_its_end_takes_no_place_of_others() {
    let log = log();
    log.append(stream(1), &batch(0, 1, 20)).unwrap();
    let hub = Hub::new(log, HubOptions::new().max_terminated(2)).unwrap();
    for name in ["gone", "kept", "kept too"] {
        let options = from_start().end(SeqId(1)).id(name).delivery(Delivery::Inline);
        let id = hub.subscribe(stream(1), options, |_| Ok(())).unwrap();
        if name == "gone" {
            hub.unsubscribe(&id);
        }
    }
    assert_eq!((hub.statuses().len(), hub.evicted_statuses()), (2, 0));
}

#[test]
fn a_generated_name_is_of_one_subscription_only_also_of_another_process() {
    let name = || {
        let hub = hub(&open(&buffered(), &MemoryStorage::with_system_clock()));
        let (id, _told) = receive(&hub, stream(1), SubscribeOptions::new());
        id
    };
    // Each of these would be the first of its process.
    assert_ne!(name(), name());
}

#[test]
fn an_end_that_is_reached_while_nothing_comes_is_where_it_stands() {
    let log = log();
    let hub = hub(&log);
    let (id, _told) = receive(&hub, stream(1), SubscribeOptions::new().end(SeqId(3)));
    log.append(stream(2), &batch(0, 9, 20)).unwrap();
    until_state(&hub, &id, SubscriptionState::Ended);
    assert_eq!(hub.status(&id).unwrap().seq_id, SeqId(3));
}
