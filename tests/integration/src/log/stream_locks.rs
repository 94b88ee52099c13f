//! Changes to different streams share their syncs, and those to one stream stay in order.

use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fs, thread};

use stratalog::storage::MemoryStorage;
use stratalog::{Durability, Error, Log, LogOffset, Retention, SeqId, Start, SubscribeOptions};
use testkit::shared_syncs::SlowLog;
use testkit::wrapped::Gate;
use testkit::{batch, fill, log_offsets, manual_options, quiet_options, spawn_with, stream, wait_until};

#[test]
fn operations_on_different_streams_share_their_syncs() {
    for durability in [Durability::Sync, Durability::Buffered(None)] {
        let log = SlowLog::new(durability);
        log.assert_syncs_are_shared(&log.ingest());
    }
}

type Action = fn(&Log) -> stratalog::Result<()>;

/// The ways to purge the three records of stream 1, all of which the cursor "fast" has passed or is about to.
const PURGES: [(&str, Action); 4] = [
    ("purge", |log| log.stream(stream(1)).purge(SeqId(3)).map(drop)),
    ("purge_consumed", |log| log.stream(stream(1)).purge_consumed().map(drop)),
    ("retention", |log| log.apply_retention(&Retention::new().max_log_bytes(1)).map(drop)),
    ("subscription", |log| {
        let options = SubscribeOptions::new().start(Start::cursor("fast")).purge(true);
        log.stream(stream(1)).subscribe(options, |_| Ok(()))?.wait_for(SeqId(4), None)
    }),
];

/// The ways to put a cursor before those records.
const CURSOR_CHANGES: [(&str, Action); 2] = [
    ("creation", |log| log.stream(stream(1)).cursor("slow").advance(SeqId(1)).map(drop)),
    ("rollback", |log| log.stream(stream(1)).cursor("other").rollback(SeqId(1)).map(drop)),
];

/// Starts `second` while `first` is waiting for its sync, and returns the log once both have finished.
fn overlap(first: Action, second: Action) -> Log {
    let gate = Gate::default();
    let log = quiet_options().open_storage(gate.before("sync", &MemoryStorage::new())).unwrap();
    (0..4).for_each(|n| _ = log.stream(stream(1)).append(batch(n, 1, 100)).unwrap());
    for name in ["fast", "other"] {
        log.stream(stream(1)).cursor(name).advance(SeqId(3)).unwrap();
    }
    let appended = || log.stats().watermarks.appended;
    let before = appended();
    gate.close();
    let first = spawn_with(&log, first);
    wait_until("the first change is staged", || appended() > before);
    let before = appended();
    let second = spawn_with(&log, second);
    // The second change must wait, which cannot be observed. A faulty one is staged at once.
    let deadline = Instant::now() + Duration::from_millis(100);
    while appended() == before && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(1));
    }
    gate.open();
    first.join().unwrap().unwrap();
    let result = second.join().unwrap();
    assert!(
        matches!(result, Ok(()) | Err(Error::BlockedByCursor { .. } | Error::Purged { .. })),
        "{result:?}"
    );
    log
}

#[test]
fn purge_never_passes_a_cursor_that_is_being_created_or_rolled_back() {
    for (purge_name, purge) in PURGES {
        for (change_name, change) in CURSOR_CHANGES {
            let log = overlap(change, purge);
            assert_eq!(log.admin().overrun_cursors(), [], "{purge_name} during a {change_name}");
            let log = overlap(purge, change);
            assert_eq!(log.admin().overrun_cursors(), [], "a {change_name} during {purge_name}");
        }
    }
}

/// Opens a log without background threads, whose syncs wait while the gate is closed.
fn gated_log() -> (Gate, Log) {
    let gate = Gate::default();
    let log = manual_options().open_storage(gate.before("sync", &MemoryStorage::new())).unwrap();
    (gate, log)
}

/// Holds `first` in its sync until `second` has got as far as it can, and returns the result of `second`.
fn during_sync<T: Send>(gate: &Gate, first: impl FnOnce() + Send, second: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| {
        gate.close();
        scope.spawn(first);
        gate.wait_until_blocked();
        let (on_start, started) = mpsc::channel();
        let second = scope.spawn(move || {
            on_start.send(fs::canonicalize("/proc/thread-self")).unwrap();
            second()
        });
        match started.recv().unwrap() {
            // No other thread uses the log, so this one can only be waiting for the first.
            Ok(task) => wait_until("the second change waits", || second.is_finished() || is_asleep(&task)),
            // Other systems do not show whether a thread waits. A correct log passes after a pause of any length.
            Err(_) => thread::sleep(Duration::from_millis(100)),
        }
        gate.open();
        second.join().unwrap()
    })
}

/// Returns whether the thread with the directory `task` in `/proc` is blocked.
fn is_asleep(task: &Path) -> bool {
    fs::read_to_string(task.join("status")).is_ok_and(|status| status.contains("State:\tS"))
}

#[test]
fn advance_never_restores_a_cursor_that_is_being_removed() {
    let (gate, log) = gated_log();
    let last = fill(&log, stream(1), 2);
    let consumer = log.stream(stream(1)).cursor("c");
    consumer.open().unwrap();

    let remove = || assert!(log.stream(stream(1)).cursor("c").remove().unwrap());
    let result = during_sync(&gate, remove, || consumer.advance(last));
    assert_eq!(log.cursors(), []);
    assert!(matches!(result, Err(Error::CursorReset { .. })), "{result:?}");
}

/// The purge frees its segments without regard to a fork that commits after it.
#[test]
fn fork_never_inherits_records_that_are_being_purged() {
    let (gate, log) = gated_log();
    let source = log.stream(stream(1));
    let upto = fill(&log, stream(1), 40);
    fill(&log, stream(1), 2);

    let purge = || _ = source.purge(upto).unwrap();
    during_sync(&gate, purge, || source.fork(stream(2), LogOffset(1))).unwrap();
    assert_eq!(log.stream(stream(2)).purge_point(), source.purge_point());
    assert_eq!(log_offsets(&log, stream(2)), [41, 42]);
}
