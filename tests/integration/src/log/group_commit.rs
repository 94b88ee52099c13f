//! Tests that concurrent appends share syncs and are all acknowledged.

use std::sync::{Arc, mpsc};
use std::thread;

use stratalog::storage::MemoryStorage;
use stratalog::{Log, Options};
use testkit::faults::FaultyStorage;
use testkit::wrapped::Gate;
use testkit::{
    TIMEOUT, assert_well_formed, batch, manual_options, quiet_options, read_all, run_threads, spawn_with,
    stream, wait_until,
};

const THREADS: u64 = 64;
const APPENDS_PER_THREAD: u64 = 50;

#[test]
fn concurrent_appends_are_durable_when_acknowledged() {
    let dir = tempfile::tempdir().unwrap();
    let log = Options::new().open(dir.path()).unwrap();
    run_threads(THREADS, |id| {
        for n in 0..APPENDS_PER_THREAD {
            let appended =
                log.stream(stream(id.into())).append(batch(id * APPENDS_PER_THREAD + n, 1, 2048)).unwrap();
            assert!(log.durable() >= appended.first_seq_id);
        }
    });
    let records = read_all(&log);
    assert_well_formed(&records);
    assert_eq!(records.len() as u64, THREADS * APPENDS_PER_THREAD);
}

#[test]
fn appends_that_arrive_during_a_sync_share_the_next() {
    let gate = Gate::default();
    let log = quiet_options().open_storage(gate.before("sync", &MemoryStorage::new())).unwrap();
    log.stream(stream(0)).append(["creates the segment"]).unwrap();
    for round in 1..=10 {
        let before = log.stats().commits;
        gate.close();
        let append =
            |id: u64| spawn_with(&log, move |log| log.stream(stream(id.into())).append(["a"]).unwrap());
        let threads: Vec<_> = (0..THREADS).map(append).collect();
        wait_until("every batch is staged", || log.stats().watermarks.appended.0 == 1 + round * THREADS);
        gate.open();
        threads.into_iter().for_each(|thread| _ = thread.join().unwrap());
        let after = log.stats().commits;
        assert!(after.syncs - before.syncs <= 2, "{before:?}, then {after:?}");
    }
}

#[test]
fn group_takes_one_sync() {
    let storage = FaultyStorage::default();
    let log = manual_options().open_storage(Arc::new(storage.clone())).unwrap();
    log.stream(stream(0)).append(["creates the segment"]).unwrap();
    for batches in [1, 2, 50] {
        let before = storage.syncs();
        // Without background threads, nothing is committed until the first wait.
        let pending: Vec<_> = (0..batches).map(|id| log.stream(stream(id)).submit(["a"]).unwrap()).collect();
        pending.into_iter().for_each(|append| _ = append.wait().unwrap());
        assert_eq!(storage.syncs() - before, 1, "{batches} batches");
    }
}

/// Runs `n` producers, where producer `k` appends `appends(k)` batches and exits. None may hang.
fn run_producers(n: u64, appends: impl Fn(u64) -> u64) {
    let dir = tempfile::tempdir().unwrap();
    let log: Log = Options::new().segment_bytes(1 << 20).open(dir.path()).unwrap();
    let (tx, rx) = mpsc::channel();
    for k in 0..n {
        let log = log.clone();
        let tx = tx.clone();
        let appends = appends(k);
        thread::spawn(move || {
            for i in 0..appends {
                log.stream(stream(u128::from(k))).append(batch(i, 1, 100)).unwrap();
            }
            tx.send(k).unwrap();
        });
    }
    for _ in 0..n {
        assert!(rx.recv_timeout(TIMEOUT).is_ok(), "a producer was never acknowledged");
    }
}

#[test]
fn two_producers_make_progress() {
    run_producers(2, |_| 300);
}

#[test]
fn few_producers_make_progress_as_others_exit() {
    run_producers(6, |k| 20 + 30 * k);
}

#[test]
fn many_producers_make_progress_as_others_exit() {
    run_producers(70, |k| 5 + k);
}
