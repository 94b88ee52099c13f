//! Subscriptions across checkpoints, purges and forks, and on read-only logs.

use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use stratalog::storage::MemoryStorage;
use stratalog::{
    Delivery, Durability, Hub, HubOptions, Log, LogOffset, Maintenance, PullOptions, Record, SeqId, Start,
    SubscribeOptions, SubscriptionState,
};
use testkit::{TIMEOUT, batch, buffered_options, open, small_options, stream, wait_until};

use super::{
    from_start, hub, ignore_disconnect, memory_log, recv_seq_ids, seq_ids, subscribe_channel, wait_for_state,
    with_timeout,
};

#[test]
fn control_records_complete_bounded_ranges() {
    let log = open(&small_options(), &MemoryStorage::new());
    log.append(stream(1), &batch(0, 3, 20)).unwrap();
    let hub = hub(&log);
    let subscribe_until = |end| hub.subscribe(stream(2), SubscribeOptions::new().end(SeqId(end)), |_| Ok(()));
    let ends = [4, 5, 6].map(|end| subscribe_until(end).unwrap());
    let commits: [&dyn Fn() -> stratalog::Result<()>; 3] = [
        &|| log.purge(stream(1), SeqId(1)).map(|_| ()),
        &|| log.advance_cursor(stream(1), "new", SeqId(2)).map(|_| ()),
        &|| log.delete_stream(stream(1)),
    ];
    for (end, commit) in ends.iter().zip(commits) {
        wait_for_state(&hub, end, SubscriptionState::Tailing);
        commit().unwrap();
        wait_for_state(&hub, end, SubscriptionState::Ended);
    }
}

#[test]
fn records_committed_by_maintenance_are_delivered() {
    // Without background threads, only the checkpoint and the purge can commit these batches.
    let log = open(&small_options().maintenance(Maintenance::Caller), &MemoryStorage::new());
    let hub = hub(&log);
    let (tx, rx) = mpsc::channel();
    hub.subscribe(stream(1), from_start(), move |records| ignore_disconnect(tx.send(records.to_vec())))
        .unwrap();
    let first = log.submit(stream(1), &batch(0, 1, 20)).unwrap();
    log.checkpoint().unwrap();
    assert_eq!(recv_seq_ids(&rx, 1), [1]);
    let second = log.submit(stream(1), &batch(1, 1, 20)).unwrap();
    log.purge(stream(1), SeqId(1)).unwrap();
    assert_eq!(recv_seq_ids(&rx, 1), [2]);
    assert!(first.wait().is_ok() && second.wait().is_ok());
}

#[test]
fn consumers_receive_inherited_records() {
    let log = memory_log();
    log.append(stream(1), &batch(0, 3, 20)).unwrap();
    let hub = hub(&log);
    let threaded = subscribe_channel(&hub, stream(2), from_start());
    let inline = subscribe_channel(&hub, stream(2), from_start().delivery(Delivery::Inline));
    let newest = subscribe_channel(&hub, stream(2), SubscribeOptions::new());
    let mut pull = hub.pull(stream(2), PullOptions::new().start(Start::After(SeqId(0)))).unwrap();
    assert!(pull.next_batch(Some(Duration::ZERO)).unwrap().is_empty());
    // The consumers are already positioned past the records that the fork will inherit.
    log.append(stream(3), &batch(0, 4, 20)).unwrap();
    log.append(stream(1), &batch(3, 1, 20)).unwrap();
    log.fork(stream(1), stream(2), LogOffset(1)).unwrap();
    let appended = hub.append(stream(2), &batch(9, 1, 20)).unwrap().first_seq_id.0;
    let expected = [1, 2, 3, 8, appended];
    assert_eq!(recv_seq_ids(&threaded.1, 5), expected);
    assert_eq!(recv_seq_ids(&inline.1, 5), expected);
    assert_eq!(recv_seq_ids(&newest.1, 2), [8, appended]);
    assert_eq!(recv_seq_ids(&subscribe_channel(&hub, stream(2), from_start()).1, 5), expected);
    let pulled: Vec<u64> = pull.next_batch(None).unwrap().iter().map(|record| record.seq_id.0).collect();
    assert_eq!(pulled, expected);
}

#[test]
fn fork_rewinds_subscription_position() {
    let log = memory_log();
    log.append(stream(1), &batch(0, 3, 20)).unwrap();
    let hub = hub(&log);
    let backoff = Duration::from_secs(3_600);
    let options = from_start().max_batch_records(1).initial_backoff(backoff).max_backoff(backoff);
    let fail_second_record = |records: &[Record]| match records[0].seq_id {
        SeqId(1) => Ok(()),
        _ => Err("injected".into()),
    };
    let id = hub.subscribe(stream(2), options, fail_second_record).unwrap();
    assert_eq!(hub.status(&id).unwrap().seq_id, SeqId(3));
    log.fork(stream(1), stream(2), LogOffset(1)).unwrap();
    wait_until("the second record fails", || hub.status(&id).unwrap().failures == 1);
    let status = hub.status(&id).unwrap();
    assert_eq!((status.seq_id, status.lag_records, status.delivered), (SeqId(1), 2, 1), "{status:?}");
}

/// Continuing would silently skip the records that the fork did not inherit.
#[test]
fn start_before_inherited_range_stops_subscription() {
    let log = memory_log();
    log.append(stream(1), &batch(0, 3, 20)).unwrap();
    let hub = hub(&log);
    let (id, rx) = subscribe_channel(&hub, stream(2), from_start());
    log.fork(stream(1), stream(2), LogOffset(3)).unwrap();
    wait_for_state(&hub, &id, SubscriptionState::Stopped);
    let error = hub.status(&id).unwrap().last_error.unwrap();
    assert!(error.contains("purged"), "{error}");
    assert!(rx.try_recv().is_err());
}

#[test]
fn repeated_purge_does_not_stop_caught_up_subscription() {
    let log = open(&small_options(), &MemoryStorage::new());
    let hub = Hub::new(log.clone(), HubOptions::new()).unwrap();
    let (id, rx) = subscribe_channel(&hub, stream(1), from_start());
    log.append(stream(1), &batch(0, 3, 20)).unwrap();
    recv_seq_ids(&rx, 3);
    log.append(stream(2), &batch(3, 6, 20)).unwrap();
    // The second iteration waits for the cached reader to expire, so that it has to be reopened.
    for delay in [Duration::ZERO, Duration::from_millis(1500)] {
        thread::sleep(delay);
        for _ in 0..2 {
            log.purge(stream(1), log.committed()).unwrap();
        }
        let next = log.append(stream(1), &batch(9, 1, 20)).unwrap();
        assert_eq!(recv_seq_ids(&rx, 1), [next.first_seq_id.0]);
        assert_ne!(hub.status(&id).unwrap().state, SubscriptionState::Stopped);
    }
}

/// The follower's current segment is reclaimed before the hub is created.
#[test]
fn read_only_subscription_survives_segment_reclaim() {
    let storage = MemoryStorage::new();
    let log = open(&small_options(), &storage);
    log.append(stream(2), &batch(0, 5, 4000)).unwrap();
    let follower = small_options().open_storage_read_only(Arc::new(storage.clone())).unwrap();
    for n in 0..60 {
        log.append(stream(2), &batch(n, 1, 4000)).unwrap();
    }
    let segments = || log.stats().segments;
    let before = segments();
    log.purge(stream(2), log.committed()).unwrap();
    assert!(segments() < before, "no segment was reclaimed");
    let hub = Hub::new(follower, HubOptions::new()).unwrap();
    let (_, rx) = subscribe_channel(&hub, stream(1), SubscribeOptions::new());
    let appended = log.append(stream(1), &batch(0, 1, 10)).unwrap();
    assert_eq!(recv_seq_ids(&rx, 1), [appended.first_seq_id.0]);
}

#[test]
fn read_only_log_is_polled() {
    let dir = tempfile::tempdir().unwrap();
    let options = buffered_options().durability(Durability::Sync).idle_sync_delay(Duration::from_millis(5));
    let writer = options.open(dir.path()).unwrap();
    writer.append(stream(1), &batch(0, 2, 20)).unwrap();
    let follower = Log::open_read_only(dir.path()).unwrap();
    let hub = Hub::new(follower.clone(), HubOptions::new()).unwrap();
    let (_, rx) = subscribe_channel(&hub, stream(1), from_start());
    let (_, inline) = subscribe_channel(&hub, stream(1), from_start().delivery(Delivery::Inline));
    let (bounded, _rx) = subscribe_channel(&hub, stream(3), from_start().end(SeqId(5)));
    let mut pull = hub.pull(stream(1), PullOptions::new().start(SeqId(0))).unwrap();
    let mut pulled = Vec::new();
    while pulled.len() < 2 {
        pulled.extend(seq_ids(&pull.next_batch(Some(TIMEOUT)).unwrap()));
    }
    assert_eq!(
        (recv_seq_ids(&rx, 2), recv_seq_ids(&inline, 2), pulled),
        (vec![1, 2], vec![1, 2], vec![1, 2])
    );
    let waiter = thread::spawn(move || seq_ids(&pull.next_batch(Some(TIMEOUT)).unwrap()));
    writer.append(stream(1), &batch(2, 1, 20)).unwrap();
    assert_eq!((recv_seq_ids(&rx, 1), recv_seq_ids(&inline, 1)), (vec![3], vec![3]));
    assert_eq!(with_timeout("a pull", move || waiter.join().unwrap()), [3]);
    writer.append(stream(2), &batch(0, 2, 20)).unwrap();
    wait_for_state(&hub, &bounded, SubscriptionState::Ended);
    with_timeout("close", move || hub.close());
}

#[test]
fn external_refresh_does_not_hide_commits() {
    let dir = tempfile::tempdir().unwrap();
    let options = buffered_options().durability(Durability::Sync).idle_sync_delay(Duration::from_millis(1));
    let writer = options.open(dir.path()).unwrap();
    writer.append(stream(1), &batch(0, 1, 20)).unwrap();
    let follower = Log::open_read_only(dir.path()).unwrap();
    let hub = Hub::new(follower.clone(), HubOptions::new()).unwrap();
    let (_, rx) = subscribe_channel(&hub, stream(1), from_start());
    let mut pull = hub.pull(stream(1), PullOptions::new().start(SeqId(0))).unwrap();
    for n in 1..20 {
        assert_eq!(recv_seq_ids(&rx, 1), [n]);
        assert_eq!(seq_ids(&pull.next_batch(Some(TIMEOUT)).unwrap()), [n]);
        writer.append(stream(1), &batch(n, 1, 20)).unwrap();
        wait_until("the record is visible", || {
            follower.refresh().unwrap();
            follower.committed().0 > n
        });
    }
}
