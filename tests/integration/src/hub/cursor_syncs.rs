//! Tests that saving a consumer's position adds no sync to those of a producer.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use stratalog::storage::MemoryStorage;
use stratalog::{Log, Start, SubscribeOptions};
use testkit::wrapped::{Gate, SlowSyncs, WrappedStorage};
use testkit::{TIMEOUT, open, quiet_options, spawn_with, stream, wait_until};

const BATCHES: u64 = 20;

/// Opens a log whose syncs are much longer than any delay of the producer's thread between two appends.
fn slow_log() -> Log {
    let syncs = SlowSyncs(Duration::from_millis(100));
    open(&quiet_options(), &WrappedStorage::new(Arc::new(MemoryStorage::new()), syncs))
}

/// Appends like a producer that needs a moment to prepare each batch, and checks the number of syncs.
fn assert_one_sync_per_batch(log: &Log) {
    let produce = |batches| {
        for _ in 0..batches {
            thread::sleep(Duration::from_millis(2));
            log.stream(stream(1)).append(["a"]).unwrap();
        }
        log.stats().commits.syncs
    };
    // The log first has to learn how long a sync takes.
    let before = produce(10);
    let syncs = produce(BATCHES) - before;
    assert!(syncs <= BATCHES + BATCHES / 5, "{BATCHES} batches took {syncs} syncs");
}

#[test]
fn subscription_shares_the_syncs_of_a_lone_producer() {
    let log = slow_log();
    let orders = log.stream(stream(1));
    let options = SubscribeOptions::from(Start::cursor("c")).purge(true);
    let consume = |_: &[_]| {
        thread::sleep(Duration::from_millis(50));
        Ok(())
    };
    let _subscription = orders.subscribe(options, consume).unwrap();
    assert_one_sync_per_batch(&log);
    wait_until("the last advance commits by itself", || orders.read(..).unwrap().count() == 0);
}

/// A client of the service also advances and purges in two calls.
#[test]
fn separate_advances_and_purges_share_them_too() {
    let log = slow_log();
    let consumer = spawn_with(&log.stream(stream(1)), |orders| {
        let mut pull = orders.pull(Start::cursor("c")).unwrap();
        loop {
            let last = pull.next_batch(Some(TIMEOUT)).unwrap().pop().unwrap();
            thread::sleep(Duration::from_millis(50));
            orders.cursor("c").advance(last.seq_id).unwrap();
            orders.purge_consumed().unwrap();
            if last.payload == "last" {
                return;
            }
        }
    });
    assert_one_sync_per_batch(&log);
    log.stream(stream(1)).append(["last"]).unwrap();
    consumer.join().unwrap();
}

/// The save would share the sync after the one that is under way, and the consumer would get each batch that much later.
#[test]
fn consumer_waits_for_the_batch_that_is_being_synced_before_it_saves() {
    let (syncs, callbacks) = (Gate::default(), Gate::default());
    // A turn ends after 100 ms in any case, which a busy machine can exceed.
    let is_delivered_before_a_save = || {
        let log = quiet_options().open_storage(syncs.before("sync", &MemoryStorage::new())).unwrap();
        let orders = log.stream(stream(1));
        let (cursor, gate, (saved, saves)) = (orders.cursor("c"), callbacks.clone(), mpsc::channel());
        let consume = move |_: &[_]| {
            saved.send(cursor.get().map(|cursor| cursor.log_offset))?;
            gate.pass();
            Ok(())
        };
        let subscription = orders.subscribe(Start::cursor("c"), consume).unwrap();
        callbacks.close();
        orders.append(["first"]).unwrap();
        let before = saves.recv_timeout(TIMEOUT).unwrap();
        syncs.close();
        let producer = spawn_with(&orders, |orders| orders.append(["second"]).unwrap().first_seq_id);
        syncs.wait_until_blocked();
        callbacks.open();
        wait_until("the first batch is consumed", || subscription.status().delivered == 1);
        thread::sleep(Duration::from_millis(10));
        syncs.open();
        let second = producer.join().unwrap();
        let is_unsaved = saves.recv_timeout(TIMEOUT).unwrap() == before;
        let is_saved = || orders.cursor("c").get().unwrap().seq_id == second;
        wait_until("the cursor is saved once no batch follows", is_saved);
        is_unsaved
    };
    assert!((0..20).any(|_| is_delivered_before_a_save()));
}

#[test]
fn cursor_is_saved_beside_a_producer_that_never_pauses() {
    let syncs = SlowSyncs(Duration::from_millis(5));
    let log = open(&quiet_options(), &WrappedStorage::new(Arc::new(MemoryStorage::new()), syncs));
    let orders = log.stream(stream(1));
    let _subscription = orders.subscribe(Start::cursor("c"), |_| Ok(())).unwrap();
    let mut saved = BTreeSet::new();
    let mut in_flight = VecDeque::new();
    wait_until("the cursor has moved three times", || {
        in_flight.extend((in_flight.len()..2).map(|_| orders.submit(["a"]).unwrap()));
        in_flight.pop_front().unwrap().wait().unwrap();
        saved.insert(orders.cursor("c").get().map(|cursor| cursor.log_offset));
        saved.len() > 3
    });
}
