//! Tests that saving a consumer's position adds no sync to those of a producer.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use stratalog::storage::MemoryStorage;
use stratalog::{Log, Start, SubscribeOptions};
use testkit::wrapped::{SlowSyncs, WrappedStorage};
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
