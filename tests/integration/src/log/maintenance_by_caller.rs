//! A log whose caller runs its maintenance starts no thread and does everything a log does.

use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use stratalog::storage::{MemoryStorage, SimulatedStorage, Storage};
use stratalog::{Durability, Log, Maintenance, Options};
use testkit::wrapped::Gate;
use testkit::{LONG, all, batch, stream};

fn options() -> Options {
    Options::new().segment_bytes(64 << 10).checkpoint_bytes(64 << 10).maintenance(Maintenance::Caller)
}

fn open(options: &Options, storage: &SimulatedStorage) -> Log {
    options.open_storage(Arc::new(storage.clone())).unwrap()
}

#[test]
fn the_same_calls_make_the_same_accesses() {
    let run = || {
        let storage = SimulatedStorage::new(7);
        let log = open(&options(), &storage);
        let mut calls = Vec::new();
        for n in 0..60 {
            let pending = log.submit(stream(n % 3), &batch(n as u64, 3, 2_000)).unwrap();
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
fn maintenance_commits_what_was_submitted_and_readies_the_next_segment() {
    let storage = SimulatedStorage::new(7);
    let log = open(&options(), &storage);
    let pending = log.submit(stream(1), &batch(1, 1, 100)).unwrap();
    assert!(pending.try_result().is_none());
    let names = || storage.list().unwrap().into_iter().map(|entry| entry.name).collect::<Vec<_>>();
    log.run_maintenance().unwrap();
    assert!(pending.try_result().unwrap().is_ok());
    assert!(names().contains(&"spare".to_owned()), "{:?}", names());
    // A follower sees a last commit once a witness follows it.
    let follower = options().open_storage_read_only(Arc::new(storage.clone())).unwrap();
    assert_eq!(all(&follower).len(), 1);
}

#[test]
fn timed_syncs_come_with_maintenance() {
    let storage = SimulatedStorage::new(7);
    let log = open(&options().durability(Durability::SyncEvery(Duration::from_millis(1))), &storage);
    log.append(stream(1), &batch(1, 1, 100)).unwrap();
    assert_eq!(log.durable().0, 0);
    log.run_maintenance().unwrap();
    assert!(log.durable().0 >= 1);
}

/// Nobody but the callers themselves is there to serve those that come while one leads, and to make
/// room in a queue that is full.
#[test]
fn many_callers_without_a_thread_of_the_log_all_get_served() {
    let storage = SimulatedStorage::new(7);
    let log = open(&options().queue_bytes(4096), &storage);
    std::thread::scope(|scope| {
        for n in 0..4u64 {
            let log = log.clone();
            scope.spawn(move || {
                for k in 0..100 {
                    let pending = log.submit(stream(n.into()), &batch(k, 2, 700)).unwrap();
                    if k % 3 == 0 {
                        pending.wait().unwrap();
                    } else if k % 3 == 1 {
                        log.append(stream(n.into()), &batch(k, 1, 300)).unwrap();
                    }
                }
            });
        }
    });
    log.run_maintenance().unwrap();
    assert_eq!(all(&log).len(), 4 * (100 * 2 + 33));
}

/// A call that would never return fails the test and not the run.
fn returns<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
    let (tell, told) = std::sync::mpsc::channel();
    std::thread::spawn(move || tell.send(call()));
    told.recv_timeout(LONG).unwrap_or_else(|_| panic!("the call waits for a thread that is not there"))
}

#[test]
fn a_caller_that_awaits_an_append_commits_it() {
    let log = open(&options(), &SimulatedStorage::new(7));
    let first = log.submit(stream(1), &batch(1, 1, 100)).unwrap();
    let second = log.submit(stream(2), &batch(2, 1, 100)).unwrap();
    let (second, first) = returns(move || (pollster::block_on(second), pollster::block_on(first)));
    assert_eq!((first.unwrap().first_seq_id.0, second.unwrap().first_seq_id.0), (1, 2));
}

#[test]
fn a_reader_that_waits_at_the_tail_commits_what_is_staged() {
    let log = open(&options(), &SimulatedStorage::new(7));
    let pending = log.submit(stream(1), &batch(1, 1, 100)).unwrap();
    let mut reader = log.reader(..).unwrap();
    let record = returns(move || reader.wait_record(None)).unwrap().unwrap();
    assert_eq!(record.seq_id.0, 1);
    assert!(pending.try_result().unwrap().is_ok());
}

/// It waited for room, and commits what is staged. What comes meanwhile is nobody else's to commit.
#[test]
fn a_close_ends_while_an_append_makes_room_for_itself() {
    let gate = Gate::default();
    let storage = gate.before_writes(&MemoryStorage::new());
    let log = options().queue_bytes(1 << 16).open_storage(storage).unwrap();
    log.append(stream(1), &batch(0, 1, 100)).unwrap();
    let _staged = log.submit(stream(1), &batch(1, 1, 40_000)).unwrap();
    gate.shut();
    let appending = log.clone();
    std::thread::spawn(move || appending.append(stream(1), &batch(2, 1, 40_000)));
    gate.wait_for_one();
    let (tell, told) = channel();
    std::thread::spawn(move || tell.send(log.close()).unwrap());
    std::thread::sleep(Duration::from_millis(50));
    gate.open();
    told.recv_timeout(LONG).unwrap_or_else(|_| panic!("it hangs")).unwrap();
}
