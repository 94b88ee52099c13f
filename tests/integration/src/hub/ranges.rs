//! Start and end positions of subscriptions.

use std::sync::Arc;

use stratalog::{Maintenance, ReadMode, SeqId, SubscribeOptions, SubscriptionState};
use testkit::faults::FaultyStorage;
use testkit::{batch, buffered_options, stream};

use super::{from_start, memory_log, subscribe_channel, wait_for_state};

#[test]
fn empty_past_range_ends_immediately() {
    let log = memory_log();
    log.stream(stream(2)).append(batch(0, 5, 20)).unwrap();
    let (subscription, rx) = subscribe_channel(&log, stream(1), from_start().end(SeqId(4)));
    wait_for_state(&subscription, SubscriptionState::Ended);
    assert!(rx.recv().is_err());
}

#[test]
fn successive_ends_are_each_detected() {
    let log = memory_log();
    let ids =
        [1, 2, 3].map(|end| subscribe_channel(&log, stream(7), SubscribeOptions::new().end(SeqId(end))).0);
    for subscription in &ids {
        wait_for_state(subscription, SubscriptionState::Tailing);
    }
    for (n, subscription) in ids.iter().enumerate() {
        log.stream(stream(8)).append(batch(n as u64, 1, 20)).unwrap();
        wait_for_state(subscription, SubscriptionState::Ended);
    }
}

#[test]
fn subscribing_to_empty_stream_does_not_scan_log() {
    let storage = FaultyStorage::default();
    // Disable background threads, whose reads would also be counted.
    let options = buffered_options().read_mode(ReadMode::Positioned).maintenance(Maintenance::Caller);
    let log = options.open_storage(Arc::new(storage.clone())).unwrap();
    for n in 0..200 {
        log.stream(stream(1)).append(batch(n * 1000, 1000, 8)).unwrap();
    }
    let before = storage.bytes_read();
    for n in 0..100 {
        let (subscription, _rx) = subscribe_channel(&log, stream(100 + n), from_start());
        assert_eq!(subscription.status().state, SubscriptionState::Tailing);
    }
    let read = storage.bytes_read() - before;
    assert!(read < 100 << 10, "{read} bytes");
}
