//! Tests for `Maintenance::Caller`, under which the log starts no threads.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use stratalog::Durability;
use stratalog::storage::{MemoryStorage, SimulatedStorage, Storage};
use testkit::wrapped::Gate;
use testkit::{
    TIMEOUT, batch, manual_options, open, open_follower, read_all, run_threads, spawn_with, stream,
    with_timeout,
};

#[test]
fn storage_calls_are_deterministic() {
    let run = || {
        let storage = SimulatedStorage::new(7);
        let log = open(&manual_options(), &storage);
        let mut calls = Vec::new();
        for n in 0..60 {
            let pending = log.stream(stream(n % 3)).submit(batch(n as u64, 3, 2_000)).unwrap();
            if n % 5 == 0 {
                log.run_maintenance().unwrap();
            }
            pending.wait().unwrap();
            calls.push(storage.calls());
        }
        log.close().unwrap();
        calls.push(storage.calls());
        calls
    };
    assert_eq!(run(), run());
}

#[test]
fn maintenance_commits_staged_batches_and_preallocates() {
    let storage = SimulatedStorage::new(7);
    let log = open(&manual_options(), &storage);
    let pending = log.stream(stream(1)).submit(batch(1, 1, 100)).unwrap();
    assert!(pending.try_result().is_none());
    let names = || storage.list().unwrap().into_iter().map(|entry| entry.name).collect::<Vec<_>>();
    log.run_maintenance().unwrap();
    assert!(pending.try_result().unwrap().is_ok());
    assert!(names().contains(&"spare".to_owned()), "{:?}", names());
    // Maintenance also writes the frame that confirms the last commit to followers.
    let follower = open_follower(&manual_options(), &storage);
    assert_eq!(read_all(&follower).len(), 1);
}

#[test]
fn maintenance_runs_periodic_syncs() {
    let storage = SimulatedStorage::new(7);
    let log =
        open(&manual_options().durability(Durability::Buffered(Some(Duration::from_millis(1)))), &storage);
    log.stream(stream(1)).append(batch(1, 1, 100)).unwrap();
    assert_eq!(log.durable().0, 0);
    log.run_maintenance().unwrap();
    assert!(log.durable().0 >= 1);
}

/// The callers themselves must commit batches that arrive during a group commit, and drain a full queue.
#[test]
fn concurrent_callers_make_progress() {
    let storage = SimulatedStorage::new(7);
    let log = open(&manual_options().queue_bytes(4096), &storage);
    run_threads(4, |n| {
        for k in 0..100 {
            let pending = log.stream(stream(n.into())).submit(batch(k, 2, 700)).unwrap();
            if k % 3 == 0 {
                pending.wait().unwrap();
            } else if k % 3 == 1 {
                log.stream(stream(n.into())).append(batch(k, 1, 300)).unwrap();
            }
        }
    });
    log.run_maintenance().unwrap();
    assert_eq!(read_all(&log).len(), 4 * (100 * 2 + 33));
}

#[test]
fn awaiting_an_append_commits_it() {
    let log = open(&manual_options(), &SimulatedStorage::new(7));
    let first = log.stream(stream(1)).submit(batch(1, 1, 100)).unwrap();
    let second = log.stream(stream(2)).submit(batch(2, 1, 100)).unwrap();
    let (second, first) = with_timeout(move || (pollster::block_on(second), pollster::block_on(first)));
    assert_eq!((first.unwrap().first_seq_id.0, second.unwrap().first_seq_id.0), (1, 2));
}

#[test]
fn tailing_reader_commits_staged_batches() {
    let log = open(&manual_options(), &SimulatedStorage::new(7));
    let pending = log.stream(stream(1)).submit(batch(1, 1, 100)).unwrap();
    let mut reader = log.read(..).unwrap();
    let record = with_timeout(move || reader.wait_record(None)).unwrap().unwrap();
    assert_eq!(record.seq_id.0, 1);
    assert!(pending.try_result().unwrap().is_ok());
}

/// An append that drains a full queue must also commit work that arrives meanwhile; no other thread will.
#[test]
fn close_completes_while_append_drains_queue() {
    let gate = Gate::default();
    let storage = gate.before("write", &MemoryStorage::new());
    let log = manual_options().queue_bytes(1 << 16).open_storage(storage).unwrap();
    log.stream(stream(1)).append(batch(0, 1, 100)).unwrap();
    let _staged = log.stream(stream(1)).submit(batch(1, 1, 40_000)).unwrap();
    gate.close();
    spawn_with(&log, |log| log.stream(stream(1)).append(batch(2, 1, 40_000)));
    gate.wait_until_blocked();
    let (tx, rx) = mpsc::channel();
    thread::spawn(move || tx.send(log.close()).unwrap());
    thread::sleep(Duration::from_millis(50));
    gate.open();
    rx.recv_timeout(TIMEOUT).unwrap().unwrap();
}
