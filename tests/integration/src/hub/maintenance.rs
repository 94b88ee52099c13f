//! Subscriptions across checkpoints, purges and forks, and on read-only logs.

use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use stratalog::storage::MemoryStorage;
use stratalog::{
    Delivery, Durability, Log, LogOffset, Maintenance, PullOptions, Record, SeqId, Start, SubscribeOptions,
    SubscriptionState,
};
use testkit::{TIMEOUT, batch, buffered_options, open, small_options, stream, wait_until};

use super::{
    from_start, ignore_disconnect, memory_log, recv_seq_ids, seq_ids, subscribe_channel, wait_for_state,
    with_timeout,
};

#[test]
fn control_records_complete_bounded_ranges() {
    let log = open(&small_options(), &MemoryStorage::new());
    log.stream(stream(1)).append(batch(0, 3, 20)).unwrap();
    let subscribe_until = |end| {
        log.stream(stream(2)).subscribe(SubscribeOptions::new().start(Start::Now).end(SeqId(end)), |_| Ok(()))
    };
    let ends = [4, 5, 6].map(|end| subscribe_until(end).unwrap());
    let commits: [&dyn Fn() -> stratalog::Result<()>; 3] = [
        &|| log.stream(stream(1)).purge(SeqId(1)).map(|_| ()),
        &|| log.stream(stream(1)).cursor("new").advance(SeqId(2)).map(|_| ()),
        &|| log.stream(stream(1)).delete(),
    ];
    for (end, commit) in ends.iter().zip(commits) {
        wait_for_state(end, SubscriptionState::Tailing);
        commit().unwrap();
        wait_for_state(end, SubscriptionState::Ended);
    }
}

#[test]
fn records_committed_by_maintenance_are_delivered() {
    // Without background threads, only the checkpoint and the purge can commit these batches.
    let log = open(&small_options().maintenance(Maintenance::Caller), &MemoryStorage::new());
    let (tx, rx) = mpsc::channel();
    log.stream(stream(1))
        .subscribe(from_start(), move |records| ignore_disconnect(tx.send(records.to_vec())))
        .unwrap()
        .detach();
    let first = log.stream(stream(1)).submit(batch(0, 1, 20)).unwrap();
    log.checkpoint().unwrap();
    assert_eq!(recv_seq_ids(&rx, 1), [1]);
    let second = log.stream(stream(1)).submit(batch(1, 1, 20)).unwrap();
    log.stream(stream(1)).purge(SeqId(1)).unwrap();
    assert_eq!(recv_seq_ids(&rx, 1), [2]);
    assert!(first.wait().is_ok() && second.wait().is_ok());
}

#[test]
fn consumers_receive_inherited_records() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 3, 20)).unwrap();
    let threaded = subscribe_channel(&log, stream(2), from_start());
    let inline = subscribe_channel(&log, stream(2), from_start().delivery(Delivery::Inline));
    let newest = subscribe_channel(&log, stream(2), SubscribeOptions::new().start(Start::Now));
    let mut pull = log.stream(stream(2)).pull(PullOptions::new().start(Start::After(SeqId(0)))).unwrap();
    assert!(pull.next_batch(Some(Duration::ZERO)).unwrap().is_empty());
    // The consumers are already positioned past the records that the fork will inherit.
    log.stream(stream(3)).append(batch(0, 4, 20)).unwrap();
    log.stream(stream(1)).append(batch(3, 1, 20)).unwrap();
    log.stream(stream(1)).fork(stream(2), LogOffset(1)).unwrap();
    let appended = log.stream(stream(2)).append(batch(9, 1, 20)).unwrap().first_seq_id.0;
    let expected = [1, 2, 3, 8, appended];
    assert_eq!(recv_seq_ids(&threaded.1, 5), expected);
    assert_eq!(recv_seq_ids(&inline.1, 5), expected);
    assert_eq!(recv_seq_ids(&newest.1, 2), [8, appended]);
    assert_eq!(recv_seq_ids(&subscribe_channel(&log, stream(2), from_start()).1, 5), expected);
    let pulled: Vec<u64> = pull.next_batch(None).unwrap().iter().map(|record| record.seq_id.0).collect();
    assert_eq!(pulled, expected);
}

#[test]
fn fork_rewinds_subscription_position() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 3, 20)).unwrap();
    log.sync().unwrap();
    let backoff = Duration::from_secs(3_600);
    let options = from_start().max_batch_records(1).initial_backoff(backoff).max_backoff(backoff);
    let fail_second_record = |records: &[Record]| match records[0].seq_id {
        SeqId(1) => Ok(()),
        _ => Err("injected".into()),
    };
    let subscription = log.stream(stream(2)).subscribe(options, fail_second_record).unwrap();
    assert_eq!(subscription.status().seq_id, SeqId(3));
    log.stream(stream(1)).fork(stream(2), LogOffset(1)).unwrap();
    wait_until("the second record fails", || subscription.status().failures == 1);
    let status = subscription.status();
    assert_eq!((status.seq_id, status.lag_records, status.delivered), (SeqId(1), 2, 1), "{status:?}");
}

/// Continuing would silently skip the records that the fork did not inherit.
#[test]
fn start_before_inherited_range_stops_subscription() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 3, 20)).unwrap();
    let (subscription, rx) = subscribe_channel(&log, stream(2), from_start());
    log.stream(stream(1)).fork(stream(2), LogOffset(3)).unwrap();
    wait_for_state(&subscription, SubscriptionState::Stopped);
    let error = subscription.status().last_error.unwrap();
    assert!(error.contains("purged"), "{error}");
    assert!(rx.try_recv().is_err());
}

#[test]
fn repeated_purge_does_not_stop_caught_up_subscription() {
    let log = open(&small_options(), &MemoryStorage::new());
    let (subscription, rx) = subscribe_channel(&log, stream(1), from_start());
    log.stream(stream(1)).append(batch(0, 3, 20)).unwrap();
    recv_seq_ids(&rx, 3);
    log.stream(stream(2)).append(batch(3, 6, 20)).unwrap();
    for _ in 0..2 {
        for _ in 0..2 {
            log.stream(stream(1)).purge(log.committed()).unwrap();
        }
        let next = log.stream(stream(1)).append(batch(9, 1, 20)).unwrap();
        assert_eq!(recv_seq_ids(&rx, 1), [next.first_seq_id.0]);
        assert_ne!(subscription.status().state, SubscriptionState::Stopped);
    }
}

/// The follower's current segment is reclaimed before the hub is created.
#[test]
fn read_only_subscription_survives_segment_reclaim() {
    let storage = MemoryStorage::new();
    let log = open(&small_options(), &storage);
    log.stream(stream(2)).append(batch(0, 5, 4000)).unwrap();
    let follower = small_options().open_storage_read_only(Arc::new(storage.clone())).unwrap();
    for n in 0..60 {
        log.stream(stream(2)).append(batch(n, 1, 4000)).unwrap();
    }
    let segments = || log.stats().segments;
    let before = segments();
    log.stream(stream(2)).purge(log.committed()).unwrap();
    assert!(segments() < before, "no segment was reclaimed");
    let (_subscription, rx) =
        subscribe_channel(&follower, stream(1), SubscribeOptions::new().start(Start::Now));
    let appended = log.stream(stream(1)).append(batch(0, 1, 10)).unwrap();
    assert_eq!(recv_seq_ids(&rx, 1), [appended.first_seq_id.0]);
}

#[test]
fn read_only_log_is_polled() {
    let dir = tempfile::tempdir().unwrap();
    let options = buffered_options().durability(Durability::Sync).witness_delay(Duration::from_millis(5));
    let writer = options.open(dir.path()).unwrap();
    let n = writer.stream(stream(1)).append(batch(0, 2, 20)).unwrap().first_seq_id.0;
    let follower = Log::open_read_only(dir.path()).unwrap();
    let (_subscription, rx) = subscribe_channel(&follower, stream(1), from_start());
    let (_subscription, inline) =
        subscribe_channel(&follower, stream(1), from_start().delivery(Delivery::Inline));
    let (bounded, _rx) = subscribe_channel(&follower, stream(3), from_start().end(SeqId(n + 4)));
    let mut pull = follower.stream(stream(1)).pull(PullOptions::new().start(SeqId(0))).unwrap();
    let mut pulled = Vec::new();
    while pulled.len() < 2 {
        pulled.extend(seq_ids(&pull.next_batch(Some(TIMEOUT)).unwrap()));
    }
    assert_eq!(
        (recv_seq_ids(&rx, 2), recv_seq_ids(&inline, 2), pulled),
        (vec![n, n + 1], vec![n, n + 1], vec![n, n + 1])
    );
    let waiter = thread::spawn(move || seq_ids(&pull.next_batch(Some(TIMEOUT)).unwrap()));
    writer.stream(stream(1)).append(batch(2, 1, 20)).unwrap();
    assert_eq!((recv_seq_ids(&rx, 1), recv_seq_ids(&inline, 1)), (vec![n + 2], vec![n + 2]));
    assert_eq!(with_timeout(move || waiter.join().unwrap()), [n + 2]);
    writer.stream(stream(2)).append(batch(0, 2, 20)).unwrap();
    wait_for_state(&bounded, SubscriptionState::Ended);
    with_timeout(move || follower.close().unwrap());
}

#[test]
fn external_refresh_does_not_hide_commits() {
    let dir = tempfile::tempdir().unwrap();
    let options = buffered_options().durability(Durability::Sync).witness_delay(Duration::from_millis(1));
    let writer = options.open(dir.path()).unwrap();
    let first = writer.stream(stream(1)).append(batch(0, 1, 20)).unwrap().first_seq_id.0;
    let follower = Log::open_read_only(dir.path()).unwrap();
    let (_subscription, rx) = subscribe_channel(&follower, stream(1), from_start());
    let mut pull = follower.stream(stream(1)).pull(PullOptions::new().start(SeqId(0))).unwrap();
    for n in first..first + 19 {
        assert_eq!(recv_seq_ids(&rx, 1), [n]);
        assert_eq!(seq_ids(&pull.next_batch(Some(TIMEOUT)).unwrap()), [n]);
        writer.stream(stream(1)).append(batch(n, 1, 20)).unwrap();
        wait_until("the record is visible", || {
            follower.refresh().unwrap();
            follower.committed().0 > n
        });
    }
}
