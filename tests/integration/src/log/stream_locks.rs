//! Changes to different streams share their syncs, and those to one stream stay in order.

use std::thread;
use std::time::{Duration, Instant};

use stratalog::storage::MemoryStorage;
use stratalog::{Durability, Error, Log, Retention, SeqId, Start, SubscribeOptions};
use testkit::shared_syncs::SlowLog;
use testkit::wrapped::Gate;
use testkit::{batch, quiet_options, spawn_with, stream, wait_until};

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
    ("retention", |log| log.apply_retention(&Retention::new().max_log_bytes(1), None).map(drop)),
    ("subscription", |log| {
        let options = SubscribeOptions::new().start(Start::cursor("fast")).purge(true);
        log.stream(stream(1)).subscribe(options, |_| Ok(()))?.wait_for(SeqId(4), None).map(drop)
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
