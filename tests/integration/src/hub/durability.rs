//! Tests that a power loss cannot take back what a consumer has seen.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt;
use stratalog::storage::{MemoryStorage, SimulatedStorage, Survives};
use stratalog::{Durability, Error, Log, LogOffset, Options, PullOptions, SeqId, Start, SubscriptionState};
use testkit::faults::FaultyStorage;
use testkit::wrapped::Gate;
use testkit::{
    TIMEOUT, batch, manual_options, open, open_follower, quiet_options, read_stream, stream, wait_until,
};

use super::{DELIVERY_MODES, from_start, recv_seq_ids, seq_ids, subscribe_channel, wait_for_state};

const DURABILITIES: [Durability; 3] =
    [Durability::Sync, Durability::Buffered(Some(Duration::from_secs(3600))), Durability::Buffered(None)];

/// Returns options with which nothing is synced in the background.
fn unsynced() -> Options {
    manual_options().durability(Durability::BUFFERED)
}

fn append(log: &Log, count: u64) {
    log.stream(stream(1)).append(batch(0, count, 10)).unwrap();
}

/// Cuts the power after `consume` has returned a position to save. A consumer that resumes there must receive
/// every record that is appended after the restart.
fn assert_resumes(consume: impl Fn(&Log, &SimulatedStorage) -> SeqId) {
    for durability in DURABILITIES {
        let storage = SimulatedStorage::new(1);
        let options = manual_options().durability(durability);
        let log = open(&options, &storage);
        append(&log, 2);
        log.sync().unwrap();
        append(&log, 3);
        let saved = consume(&log, &storage);

        let log = open(&options, &storage.after_power_cut(Survives::Nothing, 1));
        let new = log.stream(stream(1)).append(batch(100, 10, 10)).unwrap();
        let resumed = log.stream(stream(1)).pull(Start::After(saved)).unwrap().next_batch(None).unwrap();
        let received = resumed.iter().filter(|record| record.seq_id >= new.first_seq_id).count();
        assert_eq!(received, 10, "{durability:?}, resuming after {saved}");
    }
}

#[test]
fn subscriber_resumes_after_power_cut() {
    for delivery in DELIVERY_MODES {
        assert_resumes(|log, _| {
            let (_subscription, rx) = subscribe_channel(log, stream(1), from_start().delivery(delivery));
            recv_seq_ids(&rx, 5);
            append(log, 1);
            SeqId(recv_seq_ids(&rx, 1)[0])
        });
    }
}

#[test]
fn pull_resumes_after_power_cut() {
    assert_resumes(|log, _| {
        let mut pull = log.stream(stream(1)).pull(Start::Oldest).unwrap();
        assert_eq!(pull.next_batch(Some(Duration::ZERO)).unwrap().len(), 5);
        pull.seq_id()
    });
    assert_resumes(|log, _| log.stream(stream(1)).pull(Start::Now).unwrap().seq_id());
}

/// The position of a subscription also passes the records of other streams.
#[test]
fn reported_position_survives_power_cut() {
    assert_resumes(|log, _| {
        let subscription = log.stream(stream(2)).subscribe(from_start(), |_| Ok(())).unwrap();
        subscription.wait_for(log.committed(), Some(TIMEOUT)).unwrap();
        subscription.status().seq_id
    });
}

#[test]
fn follower_resumes_after_power_cut() {
    assert_resumes(|_, storage| {
        let mut pull =
            open_follower(&manual_options(), storage).stream(stream(1)).pull(Start::Oldest).unwrap();
        pull.next_batch(None).unwrap();
        pull.seq_id()
    });
    assert_resumes(|_, storage| {
        open_follower(&manual_options(), storage).stream(stream(1)).pull(Start::Now).unwrap().seq_id()
    });
}

#[test]
fn consumers_of_a_follower_wait_for_the_writer_to_sync() {
    // Twenty consumers share their records.
    for (count, confirm) in [(1, Log::checkpoint as fn(&Log) -> _), (10, Log::run_maintenance)] {
        let storage = MemoryStorage::new();
        let log = open(&unsynced(), &storage);
        append(&log, 2);
        log.sync().unwrap();
        append(&log, 3);
        let follower = open_follower(&Options::new(), &storage);
        let range = PullOptions::new().start(Start::Oldest).end(SeqId(5));
        let pull = |options: &PullOptions| follower.stream(stream(1)).pull(options.clone()).unwrap();
        assert_eq!(read_stream(&follower, stream(1)).len(), 5);
        assert_eq!(pull(&range.clone().allow_unsynced(true)).next_batch(None).unwrap().len(), 5);
        let subscribe = || subscribe_channel(&follower, stream(1), from_start().end(SeqId(5)));
        let mut consumers: Vec<_> = (0..count).map(|_| (pull(&range), subscribe())).collect();
        for (pull, (_, rx)) in &mut consumers {
            assert_eq!(seq_ids(&pull.next_batch(None).unwrap()), [1, 2]);
            assert!(
                pull.next_batch(Some(Duration::from_millis(1))).unwrap().is_empty() && !pull.is_finished()
            );
            assert_eq!(recv_seq_ids(rx, 2), [1, 2]);
        }
        assert!(consumers.iter().all(|(_, (_, rx))| rx.try_recv().is_err()));
        confirm(&log).unwrap();
        for (pull, (subscription, rx)) in &mut consumers {
            assert_eq!(recv_seq_ids(rx, 3), [3, 4, 5]);
            wait_for_state(subscription, SubscriptionState::Ended);
            assert_eq!(seq_ids(&pull.next_batch(None).unwrap()), [3, 4, 5]);
        }
    }
}

/// The inherited records are durable long before the fork that gives them their log offsets.
#[test]
fn fork_survives_once_its_records_are_delivered() {
    let storage = SimulatedStorage::new(1);
    let log = open(&unsynced(), &storage);
    append(&log, 3);
    log.sync().unwrap();
    let mut pull = log.stream(stream(2)).pull(Start::Oldest).unwrap();
    log.stream(stream(1)).fork(stream(2), LogOffset(1)).unwrap();
    let mut remote = open_follower(&unsynced(), &storage).stream(stream(2)).pull(Start::Oldest).unwrap();
    assert_eq!(remote.next_batch(Some(Duration::ZERO)).unwrap(), []);
    let seen = pull.next_batch(None).unwrap();
    append(&log, 1);
    assert_eq!(remote.next_batch(Some(Duration::ZERO)).unwrap(), seen);
    let log = open(&unsynced(), &storage.after_power_cut(Survives::Nothing, 1));
    assert_eq!(read_stream(&log, stream(2)), seen);
}

/// With this many consumers, async ones read from a shared window without leaving the executor.
#[tokio::test]
async fn shared_batches_are_synced() {
    let log = open(&quiet_options().durability(Durability::Buffered(None)), &MemoryStorage::new());
    let pull = |options: PullOptions| log.stream(stream(1)).pull(options).unwrap();
    let mut unsynced: Vec<_> = (0..10).map(|_| pull(PullOptions::new().allow_unsynced(true))).collect();
    let mut batches = pull(PullOptions::new()).into_stream();
    for n in 1..=5 {
        append(&log, 1);
        unsynced.iter_mut().for_each(|pull| assert_eq!(seq_ids(&pull.next_batch(None).unwrap()), [n]));
        assert_eq!(log.durable(), SeqId(n - 1));
        assert_eq!(seq_ids(&batches.try_next().await.unwrap().unwrap()), [n]);
        assert_eq!(log.durable(), SeqId(n));
    }
}

#[test]
fn allow_unsynced_causes_no_sync() {
    for delivery in DELIVERY_MODES {
        let log = open(&unsynced(), &MemoryStorage::new());
        append(&log, 1);
        let options = from_start().start(Start::Now).delivery(delivery).allow_unsynced(true);
        let (_subscription, rx) = subscribe_channel(&log, stream(1), options);
        append(&log, 2);
        assert_eq!((recv_seq_ids(&rx, 2), log.durable()), (vec![2, 3], SeqId(0)));
    }
}

#[test]
fn consumers_share_a_sync_that_does_not_block_producers() {
    let gate = Gate::default();
    let log = unsynced().open_storage(gate.before("sync", &MemoryStorage::new())).unwrap();
    append(&log, 1);
    let syncs = log.stats().commits.syncs;
    gate.close();
    let subscribe = |_| subscribe_channel(&log, stream(1), from_start());
    let receivers: Vec<_> = (0..4).map(subscribe).collect();
    gate.wait_until_blocked();
    log.stream(stream(2)).append(batch(0, 1, 10)).unwrap();
    assert!(receivers.iter().all(|(_, rx)| rx.try_recv().is_err()));
    gate.open();
    receivers.iter().for_each(|(_, rx)| assert_eq!(recv_seq_ids(rx, 1), [1]));
    assert_eq!((log.stats().commits.syncs - syncs, log.durable()), (1, SeqId(1)));
}

#[test]
fn failed_sync_delivers_only_the_durable_records() {
    let storage = FaultyStorage::default();
    let log = open(&unsynced(), &storage);
    append(&log, 2);
    log.sync().unwrap();
    append(&log, 3);
    storage.fail("sync", io::ErrorKind::Other);
    let mut pull = log.stream(stream(1)).pull(Start::Oldest).unwrap();
    assert_eq!(seq_ids(&pull.next_batch(None).unwrap()), [1, 2]);
    // Another sync would succeed without making the records durable.
    storage.heal();
    for _ in 0..2 {
        assert!(matches!(pull.next_batch(None), Err(Error::Poisoned(_))));
    }
    for delivery in DELIVERY_MODES {
        let (subscription, rx) = subscribe_channel(&log, stream(1), from_start().delivery(delivery));
        wait_for_state(&subscription, SubscriptionState::Stopped);
        assert_eq!(seq_ids(&rx.try_iter().flatten().collect::<Vec<_>>()), [1, 2]);
        assert!(subscription.status().last_error.unwrap().contains("injected: sync"));
    }
}

/// The writer is never idle, and appends too little for a checkpoint.
#[test]
fn follower_keeps_up_with_a_trickle_of_buffered_appends() {
    let storage = MemoryStorage::new();
    let log =
        Options::new().durability(Durability::BUFFERED).open_storage(Arc::new(storage.clone())).unwrap();
    let mut pull = open_follower(&Options::new(), &storage).stream(stream(1)).pull(Start::Oldest).unwrap();
    wait_until("the follower delivers a record", || {
        append(&log, 1);
        !pull.next_batch(Some(Duration::ZERO)).unwrap().is_empty()
    });
    assert_eq!(log.stats().checkpoint_generation, 0);
}

#[test]
fn follower_receives_what_a_writer_without_an_interval_has_synced() {
    let storage = MemoryStorage::new();
    let log = open(&Options::new().durability(Durability::Buffered(None)), &storage);
    let mut pull = open_follower(&Options::new(), &storage).stream(stream(1)).pull(Start::Oldest).unwrap();
    append(&log, 1);
    assert!(pull.next_batch(Some(Duration::from_millis(150))).unwrap().is_empty());
    log.sync().unwrap();
    assert_eq!(pull.next_batch(None).unwrap().len(), 1);
}
