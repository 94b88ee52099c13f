//! The log must keep the records that the index has not flushed, and no others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use stratalog::ingest::{Feed, FeedOptions, Ingest, IngestOptions, OperationRecord};
use stratalog::storage::{MemoryStorage, SimulatedStorage, Storage, Survives};
use stratalog::{Error, LogOffset, SeqId, StreamId};
use testkit::faults::device_error;
use testkit::wrapped::{HookedStorage, no_hook};

use super::FLUSH_CURSOR;
use super::wait_for_failure;
use crate::crashes;
use crate::examples::vector_index::{FEED, VectorIndex};

const NEVER: usize = usize::MAX;

#[test]
fn restart_replays_what_follows_the_last_flush() {
    let database = Database::new();
    let running = database.start(NEVER);
    running.add("acme", ["a", "b"]);
    running.index.flush().unwrap();
    running.add("acme", ["c"]);
    assert_eq!(database.unpurged("acme"), 1);
    assert_eq!(database.ingest.collection("acme").cursor("index").backlog().unwrap(), 0);

    drop(running);
    assert_eq!(database.start(NEVER).ids("acme"), ["a", "b", "c"]);
}

#[test]
fn unflushed_records_are_lost_without_the_second_cursor() {
    let database = Database::new();
    let running = database.start(NEVER);
    database.ingest.retire_cursor(FLUSH_CURSOR).unwrap();
    let last = running.add("acme", ["a"]);
    drop(running);

    let error = database.start(NEVER).feed.wait_for("acme", last, testkit::TIMEOUT).unwrap_err();
    assert!(error.to_string().contains("the store lacks 1 records"), "{error}");
}

#[test]
fn cursor_cannot_be_moved_unless_it_is_open() {
    let ingest = Ingest::ephemeral().unwrap();
    let error = ingest.move_flush_cursor("flushed", StreamId::named("acme"), None).unwrap_err();
    assert!(matches!(error, Error::Invalid(message) if message.contains("call open_flush_cursor")));
}

#[test]
fn new_collection_keeps_its_records_until_its_first_flush() {
    let database = Database::new();
    let running = database.start(NEVER);
    running.add("acme", ["a", "b"]);
    assert_eq!(database.ingest.collection("acme").cursor(FLUSH_CURSOR).get().unwrap(), None);
    assert_eq!(database.unpurged("acme"), 2);

    drop(running);
    let running = database.start(NEVER);
    assert_eq!(running.ids("acme"), ["a", "b"]);
    running.index.flush().unwrap();
    assert_eq!(database.unpurged("acme"), 0);
}

#[test]
fn records_that_change_nothing_are_purged() {
    let database = Database::new();
    let running = database.start(4);
    for _ in 0..40 {
        running.add("acme", ["a"]);
        assert!(database.unpurged("acme") < 4);
    }
}

#[test]
fn deleted_collection_leaves_no_cursor() {
    let database = Database::new();
    let running = database.start(NEVER);
    running.add("acme", ["a"]);
    running.index.flush().unwrap();
    let acme = database.ingest.collection("acme");
    acme.delete().unwrap();
    testkit::wait_until("both cursors are gone", || acme.cursors().unwrap().is_empty());
}

#[test]
fn successor_of_a_deleted_collection_is_kept_and_then_purged() {
    for is_running in [true, false] {
        let database = Database::new();
        let running = database.start(NEVER);
        running.add("acme", ["flushed"]);
        running.index.flush().unwrap();
        running.add("acme", ["unflushed"]);

        let running = is_running.then_some(running);
        let acme = database.ingest.collection("acme");
        acme.delete().unwrap();
        acme.append([record("new")]).unwrap();
        assert_eq!(running.unwrap_or_else(|| database.start(NEVER)).ids("acme"), ["new"]);
        assert_eq!(database.unpurged("acme"), 1);

        let running = database.start(NEVER);
        assert_eq!(running.ids("acme"), ["new"]);
        running.index.flush().unwrap();
        assert_eq!(database.unpurged("acme"), 0);
        drop(running);
        assert_eq!(database.start(NEVER).ids("acme"), ["new"]);
    }
}

#[test]
fn fork_keeps_the_records_that_its_source_has_flushed() {
    let database = Database::new();
    let running = database.start_with(NEVER, FeedOptions::new("index"));
    running.add("acme", ["a", "b"]);
    running.index.flush().unwrap();
    database.ingest.collection("acme").fork("copy", LogOffset(1)).unwrap();
    assert_eq!(running.ids("copy"), ["a", "b"]);
    assert_eq!(["acme", "copy"].map(|name| database.unpurged(name)), [0, 2]);

    drop(running);
    let running = database.start(NEVER);
    assert_eq!(running.ids("copy"), ["a", "b"]);
    running.index.flush().unwrap();
    assert_eq!(database.unpurged("copy"), 0);
}

#[test]
fn squash_waits_for_a_flush() {
    let database = Database::new();
    let running = database.start_with(NEVER, FeedOptions::new("index"));
    running.add("acme", ["a", "a", "b"]);
    let acme = database.ingest.collection("acme");
    let error = acme.squash(Duration::ZERO).unwrap_err();
    assert!(matches!(error, Error::BlockedByCursor { cursor, .. } if cursor == FLUSH_CURSOR));

    drop(running);
    let running = database.start_with(NEVER, FeedOptions::new("index"));
    assert_eq!(running.ids("acme"), ["a", "b"]);
    running.index.flush().unwrap();
    assert_eq!(acme.squash(Duration::ZERO).unwrap().purged_records, 3);

    // An index that has lost its files starts at the base, and needs the copies until it has flushed them.
    drop(running);
    database.lose_files();
    for _ in 0..2 {
        assert_eq!(database.start(NEVER).ids("acme"), ["a", "b"]);
        assert_eq!(database.unpurged("acme"), 2);
    }
}

#[test]
fn cursor_follows_a_restored_index_back() {
    let database = Database::new();
    let running = database.start_with(NEVER, FeedOptions::new("index"));
    running.add("acme", ["a", "b"]);
    running.index.flush().unwrap();
    drop(running);
    database.lose_files();

    let running = database.start(NEVER);
    assert_eq!(running.ids("acme"), ["a", "b"]);
    assert_eq!(database.unpurged("acme"), 2);
    running.index.flush().unwrap();
    assert_eq!(database.unpurged("acme"), 0);
}

#[test]
fn cursor_catches_up_after_a_crash_that_follows_a_flush() {
    let database = Database::new();
    let running = database.start_with(NEVER, FeedOptions::new("index"));
    running.add("acme", ["a"]);
    running.index.flush().unwrap();
    drop(running);
    // This leaves the files ahead of the cursor, as the crash would.
    database.ingest.move_flush_cursor(FEED, StreamId::named("acme"), None).unwrap();
    assert_eq!(database.unpurged("acme"), 1);

    let _running = database.start(NEVER);
    assert_eq!(database.unpurged("acme"), 0);
}

#[test]
fn flush_that_a_kill_has_cut_short_is_completed_before_a_purge() {
    let disk = SimulatedStorage::new(1);
    let fail_after_rename = Arc::new(|operation: &str, _: &str| match operation {
        "rename" => Err(device_error()),
        _ => Ok(()),
    });
    let files = HookedStorage::around(Arc::new(disk.clone()), no_hook(), fail_after_rename);
    let mut database = Database { files: Arc::new(files), ..Database::new() };
    let running = database.start(2);
    database.ingest.collection("acme").append([record("a"), record("b")]).unwrap();
    wait_for_failure(&running.feed, "acme");
    drop(running);

    let disk = disk.after_kill();
    database.files = Arc::new(disk.clone());
    assert_eq!(database.start(NEVER).ids("acme"), ["a", "b"]);
    assert_eq!(database.unpurged("acme"), 0);

    database.files = Arc::new(disk.after_power_cut(Survives::Nothing, 1));
    assert_eq!(database.start(NEVER).ids("acme"), ["a", "b"]);
}

#[test]
fn diverged_collection_is_kept_until_it_is_rebuilt_and_flushed() {
    let other = Database::new();
    let running = other.start(NEVER);
    running.add("acme", ["x"]);
    running.index.flush().unwrap();
    drop(running);

    let database = Database { files: other.files, ..Database::new() };
    database.ingest.collection("acme").append([record("a"), record("b")]).unwrap();
    let running = database.start(NEVER);
    assert_eq!(database.ingest.collection("acme").cursor(FLUSH_CURSOR).backlog().unwrap(), 2);
    assert_eq!(running.feed.rebuild(["acme"]).unwrap(), 1);
    assert_eq!(running.ids("acme"), ["a", "b"]);

    drop(running);
    assert_eq!(database.start(NEVER).ids("acme"), ["a", "b"]);
}

/// A Python store cannot map a position to a SeqId, so it relies on this.
#[test]
fn flush_after_a_wait_covers_the_awaited_record() {
    let database = Database::new();
    let last = database.start(NEVER).add("acme", ["a", "b"]);

    let running = database.start(NEVER);
    running.feed.wait_for("acme", last, testkit::TIMEOUT).unwrap();
    running.index.flush().unwrap();
    let cursor = database.ingest.collection("acme").cursor(FLUSH_CURSOR).get().unwrap();
    assert_eq!(cursor.unwrap().seq_id, last);
}

#[test]
fn log_takes_many_times_its_disk_limit_through_restarts() {
    const LIMIT: u64 = 16 << 20;
    let directory = tempfile::tempdir().unwrap();
    let files = Arc::new(MemoryStorage::new());
    let document = "x".repeat(32 << 10);
    let mut written = 0;
    while written < 4 * LIMIT {
        let options = IngestOptions::new().log(testkit::small_options().max_disk_bytes(LIMIT));
        let database = Database { ingest: options.open(directory.path()).unwrap(), files: files.clone() };
        let running = database.start(5);
        for _ in 0..13 {
            let records = Vec::from_iter((0..7).map(|n| record(&n.to_string()).document(&document)));
            let appended = database.ingest.collection("acme").append(&records).unwrap();
            running.feed.wait_for("acme", appended.last_seq_id().unwrap(), testkit::TIMEOUT).unwrap();
            written += (records.len() * document.len()) as u64;
        }
        assert_eq!(running.ids("acme").len(), 7);
        database.ingest.close().unwrap();
    }
}

/// Each collection must equal its model after any sequence of writes, deletions, flushes and restarts.
#[test]
fn random_histories_match_the_model() {
    let mut rng = crashes::seeded_rng();
    for _ in 0..3 * crashes::rounds() {
        let database = Database::new();
        let mut running = database.start(5);
        let mut model = BTreeMap::<_, Vec<String>>::new();
        for step in 0..150 {
            let name = ["acme", "zenith"][rng.usize(..2)];
            let collection = database.ingest.collection(name);
            let ids = model.entry(name).or_default();
            match rng.u8(..20) {
                0 => {
                    drop(running);
                    running = database.start(5);
                }
                1 => running.index.flush().unwrap(),
                2 | 3 => {
                    collection.delete().unwrap();
                    ids.clear();
                }
                4..=7 if !ids.is_empty() => assert_eq!(running.ids(name), *ids),
                8..=10 => _ = database.unpurged(name),
                _ => {
                    let id = format!("{step:03}");
                    collection.append([record(&id)]).unwrap();
                    ids.push(id);
                }
            }
        }
        for (name, ids) in model.into_iter().filter(|(_, ids)| !ids.is_empty()) {
            assert_eq!(running.ids(name), ids);
            running.index.flush().unwrap();
            assert_eq!(database.unpurged(name), 0);
        }
    }
}

/// What survives a restart of the index.
struct Database {
    ingest: Ingest,
    files: Arc<dyn Storage>,
}

/// An index and its feed. Dropping it loses what has not been flushed.
struct Running {
    ingest: Ingest,
    index: Arc<VectorIndex>,
    feed: Feed,
}

impl Database {
    fn new() -> Database {
        let log = testkit::small_options().open_storage(Arc::new(MemoryStorage::new())).unwrap();
        Database { ingest: IngestOptions::new().wrap(log).unwrap(), files: Arc::new(MemoryStorage::new()) }
    }

    fn start(&self, flush_every: usize) -> Running {
        self.start_with(flush_every, FeedOptions::new("index").purge(true))
    }

    fn start_with(&self, flush_every: usize, options: FeedOptions) -> Running {
        let index = VectorIndex::open(&self.ingest, self.files.clone(), 2, flush_every).unwrap();
        let feed = self.ingest.feed(Arc::clone(&index), options).unwrap();
        Running { ingest: self.ingest.clone(), index, feed }
    }

    /// Purges all that the cursors allow, and counts the records that remain.
    fn unpurged(&self, collection: &str) -> u64 {
        let collection = self.ingest.collection(collection);
        collection.purge_consumed().unwrap();
        let offsets = collection.log_offsets().unwrap();
        offsets.end.0 - offsets.start.0
    }

    fn lose_files(&self) {
        for file in self.files.list().unwrap() {
            self.files.remove(&file.name).unwrap();
        }
    }
}

impl Running {
    /// Adds rows, waits for the index, and returns the last SeqId.
    fn add<const N: usize>(&self, collection: &str, ids: [&str; N]) -> SeqId {
        let last = self.ingest.collection(collection).append(ids.map(record)).unwrap().last_seq_id().unwrap();
        self.feed.wait_for(collection, last, testkit::TIMEOUT).unwrap();
        last
    }

    /// Waits for the index, and returns the IDs of a collection's rows in order.
    fn ids(&self, collection: &str) -> Vec<String> {
        let last = self.ingest.collection(collection).stats().unwrap().last_seq_id;
        self.feed.wait_for(collection, last, testkit::TIMEOUT).unwrap();
        let mut ids = self.index.search_exact(collection, &[1.0, 0.0], 1_000).unwrap();
        ids.sort();
        ids
    }
}

fn record(id: &str) -> OperationRecord {
    OperationRecord::add(id).embedding([1.0, 0.0])
}
