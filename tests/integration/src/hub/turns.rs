//! Tests that a subscription that is behind saves its cursor once for many batches.

use std::thread;
use std::time::{Duration, Instant};

use stratalog::storage::{SimulatedStorage, Survives};
use testkit::{batch, stream};

use super::*;

const TURN: Duration = Duration::from_millis(100);

fn one_by_one() -> SubscribeOptions {
    SubscribeOptions::from(Start::cursor("c")).purge(true).max_batch_records(1)
}

#[test]
fn backlog_takes_one_commit_for_each_turn() {
    for options in [one_by_one(), one_by_one().max_batch_records(100).max_batch_bytes(1)] {
        let log = open(&quiet_options().segment_bytes(1 << 20), &MemoryStorage::new());
        let orders = log.stream(stream(1));
        let last = orders.append(batch(0, 500, 8)).unwrap().last_seq_id().unwrap();
        orders.cursor("c").open().unwrap();

        let before = log.stats().commits.syncs;
        let start = Instant::now();
        orders.subscribe(options, noop).unwrap().wait_for(last, TIMEOUT).unwrap();
        let commits = log.stats().commits.syncs - before;
        let turns = 1 + start.elapsed().div_duration_f64(TURN) as u64;
        assert!((1..=turns).contains(&commits), "{turns} turns took {commits} commits");
    }
}

#[test]
fn slow_callback_is_saved_after_each_batch() {
    let orders = memory_log().stream(stream(1));
    orders.append(batch(0, 3, 8)).unwrap();
    let cursor = orders.cursor("c");
    let (tx, rx) = mpsc::channel();
    let _subscription = orders.subscribe(one_by_one(), move |_| {
        thread::sleep(TURN);
        Ok(tx.send(cursor.backlog())?)
    });
    assert_eq!([(); 3].map(|()| rx.recv_timeout(TIMEOUT).unwrap()), [3, 2, 1]);
}

#[test]
fn crash_in_a_turn_skips_nothing() {
    const RECORDS: u64 = 12;
    let storage = SimulatedStorage::new(1);
    let orders = open(&quiet_options(), &storage).stream(stream(1));
    orders.append(batch(0, RECORDS, 8)).unwrap();
    let (tx, rx) = mpsc::channel();
    let _subscription = orders.subscribe(one_by_one(), move |records| {
        let offset = records[0].log_offset.0;
        if offset % 5 == 0 {
            thread::sleep(TURN);
        }
        let cut = |survives| storage.after_power_cut(survives, offset);
        ignore_disconnect(tx.send([storage.after_kill(), cut(Survives::Nothing), cut(Survives::Chance(128))]))
    });
    for unconsumed in 1..=RECORDS {
        for image in rx.recv_timeout(TIMEOUT).unwrap() {
            let log = open(&quiet_options(), &image);
            let (_subscription, batches) = subscribe_channel(&log, stream(1), Start::cursor("c").into());
            let resumed = offsets(&batches.recv_timeout(TIMEOUT).unwrap());
            assert!(resumed.ends_with(&Vec::from_iter(unconsumed..=RECORDS)), "{unconsumed}: {resumed:?}");
            assert!(resumed[0] + 5 > unconsumed, "more than a turn is repeated: {resumed:?}");
        }
    }
}
