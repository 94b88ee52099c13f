//! Start and end positions of subscriptions.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use stratalog::storage::MemoryStorage;
use stratalog::{
    Error, Maintenance, PullOptions, ReadMode, SeqId, Start, SubscribeOptions, SubscriptionState,
};
use testkit::wrapped::{Hooks, WrappedStorage};
use testkit::{batch, buffered_options, stream, wait_until};

use super::{
    DELIVERY_MODES, from_start, memory_log, noop, recv_seq_ids, seq_ids, setup, subscribe_channel,
    wait_for_state,
};

#[test]
fn start_at_zero_delivers_all_records() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 3, 20)).unwrap();
    let hub = log.hub();
    let (_, rx) = subscribe_channel(&hub, stream(1), from_start());
    assert_eq!(recv_seq_ids(&rx, 3), [1, 2, 3]);
}

#[test]
fn start_is_exclusive_and_end_is_inclusive() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 9, 20)).unwrap();
    let hub = log.hub();
    for delivery in DELIVERY_MODES {
        let options = SubscribeOptions::new().start(Start::After(SeqId(3))).end(SeqId(6)).delivery(delivery);
        let (id, rx) = subscribe_channel(&hub, stream(1), options);
        assert_eq!(recv_seq_ids(&rx, 3), [4, 5, 6]);
        wait_for_state(&hub, &id, SubscriptionState::Ended);
        assert!(rx.recv().is_err(), "received records beyond the end");
    }
}

#[test]
fn default_start_skips_existing_records() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 3, 20)).unwrap();
    let hub = log.hub();
    let (id, rx) = subscribe_channel(&hub, stream(1), SubscribeOptions::new());
    assert_eq!(hub.status(&id).unwrap().state, SubscriptionState::Tailing);
    log.stream(stream(1)).append(batch(3, 2, 20)).unwrap();
    assert_eq!(recv_seq_ids(&rx, 2), [4, 5]);
}

#[test]
fn start_at_last_record_waits_for_next() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 3, 20)).unwrap();
    let hub = log.hub();
    let (_, rx) = subscribe_channel(&hub, stream(1), SubscribeOptions::new().start(Start::After(SeqId(3))));
    log.stream(stream(1)).append(batch(3, 1, 20)).unwrap();
    assert_eq!(recv_seq_ids(&rx, 1), [4]);
}

#[test]
fn uncommitted_start_is_rejected() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 3, 20)).unwrap();
    let hub = log.hub();
    let options = SubscribeOptions::new().start(Start::After(SeqId(4)));
    let error = log.stream(stream(1)).subscribe(options, noop).unwrap_err();
    assert!(matches!(error, Error::NotCommitted { .. }), "{error}");
    assert!(error.to_string().contains("at most SeqId 3"), "{error}");
    assert!(log.stream(stream(1)).pull(PullOptions::new().start(Start::After(SeqId(4)))).is_err());
    assert!(hub.statuses().is_empty());
}

#[test]
fn empty_range_is_rejected() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 3, 20)).unwrap();
    let hub = log.hub();
    for (start, end) in [(Start::After(SeqId(2)), 2), (Start::After(SeqId(3)), 1), (Start::Now, 3)] {
        let options = SubscribeOptions::new().start(start.clone()).end(SeqId(end));
        let error = hub.log().stream(stream(1)).subscribe(options, noop).unwrap_err();
        assert!(error.to_string().contains("after the start"), "{error}");
        assert!(hub.log().stream(stream(1)).pull(PullOptions::new().start(start).end(SeqId(end))).is_err());
    }
}

#[test]
fn subscription_ends_on_last_record() {
    let (log, hub) = setup();
    let (id, rx) = subscribe_channel(&hub, stream(1), SubscribeOptions::new().end(SeqId(2)));
    log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
    assert_eq!(recv_seq_ids(&rx, 1), [1]);
    log.stream(stream(1)).append(batch(1, 1, 20)).unwrap();
    assert_eq!(recv_seq_ids(&rx, 1), [2]);
    wait_for_state(&hub, &id, SubscriptionState::Ended);
}

#[test]
fn end_splits_batch() {
    let (log, hub) = setup();
    let (id, rx) = subscribe_channel(&hub, stream(1), SubscribeOptions::new().end(SeqId(2)));
    log.stream(stream(1)).append(batch(0, 5, 20)).unwrap();
    assert_eq!(recv_seq_ids(&rx, 2), [1, 2]);
    wait_for_state(&hub, &id, SubscriptionState::Ended);
    assert!(rx.recv().is_err());
    assert_eq!(hub.status(&id).unwrap().lag_records, 0);
}

#[test]
fn commit_to_other_stream_completes_range() {
    let (log, hub) = setup();
    let ended: Vec<_> = DELIVERY_MODES
        .into_iter()
        .map(|delivery| {
            subscribe_channel(&hub, stream(1), SubscribeOptions::new().end(SeqId(3)).delivery(delivery)).0
        })
        .collect();
    let (idle, _rx) = subscribe_channel(&hub, stream(3), SubscribeOptions::new().end(SeqId(5)));
    let mut pull = log.stream(stream(1)).pull(PullOptions::new().end(SeqId(3))).unwrap();
    log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
    log.stream(stream(2)).append(batch(1, 2, 20)).unwrap();
    for id in &ended {
        wait_for_state(&hub, id, SubscriptionState::Ended);
        assert_eq!(hub.status(id).unwrap().delivered, 1);
    }
    assert_eq!(seq_ids(&pull.next_batch(None).unwrap()), [1]);
    assert!(pull.next_batch(None).unwrap().is_empty());
    assert!(pull.is_finished());
    assert_ne!(hub.status(&idle).unwrap().state, SubscriptionState::Ended);
    log.stream(stream(2)).append(batch(3, 2, 20)).unwrap();
    wait_for_state(&hub, &idle, SubscriptionState::Ended);
}

#[test]
fn empty_past_range_ends_immediately() {
    let log = memory_log();
    log.stream(stream(2)).append(batch(0, 5, 20)).unwrap();
    let hub = log.hub();
    let (id, rx) = subscribe_channel(&hub, stream(1), from_start().end(SeqId(4)));
    wait_for_state(&hub, &id, SubscriptionState::Ended);
    assert!(rx.recv().is_err());
}

#[test]
fn bounded_ranges_end_independently() {
    let (log, hub) = setup();
    let ids: Vec<_> = (1..=50)
        .map(|end| subscribe_channel(&hub, stream(7), SubscribeOptions::new().end(SeqId(end))).0)
        .collect();
    for n in 0..25 {
        log.stream(stream(8)).append(batch(n, 1, 20)).unwrap();
    }
    for id in ids.iter().take(25) {
        wait_for_state(&hub, id, SubscriptionState::Ended);
    }
    for id in ids.iter().skip(25) {
        assert_ne!(hub.status(id).unwrap().state, SubscriptionState::Ended);
    }
    log.stream(stream(8)).append(batch(25, 25, 20)).unwrap();
    wait_until("all ended", || hub.statuses().iter().all(|status| status.state == SubscriptionState::Ended));
}

#[test]
fn successive_ends_are_each_detected() {
    let (log, hub) = setup();
    let ids =
        [1, 2, 3].map(|end| subscribe_channel(&hub, stream(7), SubscribeOptions::new().end(SeqId(end))).0);
    for id in &ids {
        wait_for_state(&hub, id, SubscriptionState::Tailing);
    }
    for (n, id) in ids.iter().enumerate() {
        log.stream(stream(8)).append(batch(n as u64, 1, 20)).unwrap();
        wait_for_state(&hub, id, SubscriptionState::Ended);
    }
}

/// Counts the bytes that are read.
#[derive(Default)]
struct ReadCounter(AtomicU64);

impl Hooks for ReadCounter {
    fn read(&self, bytes: usize) -> std::io::Result<()> {
        self.0.fetch_add(bytes as u64, Ordering::Relaxed);
        Ok(())
    }
}

#[test]
fn subscribing_to_empty_stream_does_not_scan_log() {
    let storage = WrappedStorage::new(Arc::new(MemoryStorage::new()), ReadCounter::default());
    // Disable background threads, whose reads would also be counted.
    let options = buffered_options().read_mode(ReadMode::Positioned).maintenance(Maintenance::Caller);
    let log = options.open_storage(Arc::new(storage.clone())).unwrap();
    for n in 0..200 {
        log.stream(stream(1)).append(batch(n * 1000, 1000, 8)).unwrap();
    }
    let hub = log.hub();
    let before = storage.0.load(Ordering::Relaxed);
    for n in 0..100 {
        let (id, _rx) = subscribe_channel(&hub, stream(100 + n), from_start());
        assert_eq!(hub.status(&id).unwrap().state, SubscriptionState::Tailing);
    }
    let read = storage.0.load(Ordering::Relaxed) - before;
    assert!(read < 100 << 10, "{read} bytes");
}
