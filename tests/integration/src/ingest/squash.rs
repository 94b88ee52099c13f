//! Squashes of a local log, with crashes, repairs, a slow disk and feeds. The conformance suite has the rest.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use stratalog::ingest::{Collection, Feed, Ingest, IngestOptions, OperationRecord};
use stratalog::storage::{MemoryStorage, SimulatedStorage, Survives};
use stratalog::{CompactOptions, Error, Options, Retention, SubscriptionState, check};
use testkit::store::{MemoryStore, Point};
use testkit::wrapped::{Hooks, WrappedStorage};
use testkit::{TIMEOUT, quiet_options, wait_until};

struct SlowSyncs;

impl Hooks for SlowSyncs {
    fn before(&self, operation: &str, _: &str) -> std::io::Result<()> {
        if operation == "sync" {
            thread::sleep(Duration::from_millis(3));
        }
        Ok(())
    }
}

fn note(id: impl ToString, document: impl ToString) -> OperationRecord {
    OperationRecord::upsert(id.to_string()).document(document.to_string())
}

fn documents(collection: &Collection) -> BTreeMap<String, Option<String>> {
    collection.rows().unwrap().map(Result::unwrap).map(|row| (row.id, row.document)).collect()
}

/// Appends the rows `a` and `b`, and one that is deleted again.
fn fill(collection: &Collection) {
    let records =
        [note("a", "old"), note("s", "secret"), note("b", 1), note("a", 2), OperationRecord::delete("s")];
    records.into_iter().for_each(|record| _ = collection.append([record]).unwrap());
}

fn caught_up(ingest: &Ingest, store: &Arc<MemoryStore>, cursor: &str) -> Feed {
    let feed = ingest.feed(Arc::clone(store), cursor).unwrap();
    assert!(feed.wait_until_compared(TIMEOUT).unwrap());
    wait_until("the feed catches up", || feed.status().unwrap().is_empty());
    feed
}

#[test]
fn crash_at_any_call_loses_no_row() {
    let options = || IngestOptions::new().log(quiet_options().max_batch_records(2));
    for call in 1.. {
        let storage = SimulatedStorage::new(call);
        let ingest = options().open_storage(Arc::new(storage.clone())).unwrap();
        fill(&ingest.collection("notes"));
        let expected = documents(&ingest.collection("notes"));
        storage.crash_at_call(storage.calls() + call);
        // The log runs on after the crash, but nothing reaches the disk.
        drop(ingest.collection("notes").squash(None));
        let Some(image) = storage.crashed() else { return assert!(call > 5, "{call}") };

        for survives in [Survives::Nothing, Survives::Chance(50), Survives::Everything] {
            let recovered = options().open_storage(Arc::new(image.after_power_cut(survives, call))).unwrap();
            let notes = recovered.collection("notes");
            assert_eq!(documents(&notes), expected);
            notes.squash(None).unwrap();
            assert_eq!((documents(&notes), notes.read(..).unwrap().count()), (expected.clone(), 2));
        }
    }
}

#[test]
fn squash_finishes_although_a_write_is_always_in_flight() {
    let storage = Arc::new(WrappedStorage::new(Arc::new(MemoryStorage::with_system_clock()), SlowSyncs));
    let notes = IngestOptions::new().open_storage(storage).unwrap().collection("notes");
    notes.append(Vec::from_iter((0..5_000).map(|n| note(n, n)))).unwrap();
    let (is_done, last) = (AtomicBool::new(false), AtomicU32::new(0));
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::SeqCst) {
                // No record says all about this row, so it needs a copy.
                let count = i64::from(last.fetch_add(1, Ordering::SeqCst) + 1);
                drop(notes.submit([OperationRecord::update("0").metadata_entry("count", count)]).unwrap());
                thread::sleep(Duration::from_micros(500));
            }
        });
        wait_until("the producer writes", || notes.next_log_offset().unwrap().0 > 5_001);
        let result = notes.squash(None);
        is_done.store(true, Ordering::SeqCst);
        assert_eq!(result.unwrap().copied_rows, 5_000);
    });
    notes.append([note(1, 1)]).unwrap();
    let row = notes.rows_with_ids(["0"]).unwrap().next().unwrap().unwrap();
    let count = row.metadata.get("count").and_then(|count| count.as_int());
    assert_eq!((row.document.as_deref(), count), (Some("0"), Some(last.into_inner().into())));
}

#[test]
fn new_store_never_sees_the_records_before_the_base() {
    let ingest = Ingest::ephemeral().unwrap();
    let notes = ingest.collection("notes");
    notes.cursor("slow").open().unwrap();
    fill(&notes);
    assert!(matches!(notes.squash(Duration::ZERO), Err(Error::BlockedByCursor { .. })));

    for cursor in ["before the purge", "after it"] {
        let store = MemoryStore::new(true);
        store.set_hook(|store, point, id| {
            assert!(point != Point::Closed || !store.ids(id).contains('s'));
            Ok(())
        });
        let options = stratalog::ingest::FeedOptions::new(cursor).max_batch_records(1);
        let feed = ingest.feed(Arc::clone(&store), options).unwrap();
        feed.wait_for("notes", notes.stats().unwrap().last_seq_id, TIMEOUT).unwrap();
        assert_eq!(store.ids("notes"), "ab");
        notes.cursor("slow").remove().unwrap();
        notes.squash(TIMEOUT).unwrap();
    }
}

#[test]
fn restored_store_loses_an_erased_document() {
    let (ingest, store) = (Ingest::ephemeral().unwrap(), MemoryStore::new(false));
    let (notes, feed) = (ingest.collection("notes"), caught_up(&ingest, &store, "c"));
    let wait = || feed.wait_for("notes", notes.stats().unwrap().last_seq_id, TIMEOUT).unwrap();
    notes.append([note("s", "secret"), note("a", 1)]).unwrap();
    wait();
    let backup = store.back_up();
    notes.append([OperationRecord::delete("s"), note("b", 2)]).unwrap();
    notes.squash(TIMEOUT).unwrap();
    wait();

    store.restore(&backup);
    feed.compare_now().unwrap();
    wait_until("the store heals", || store.ids("notes") == "ab" && feed.status().unwrap().is_empty());
}

#[test]
fn feed_that_retention_has_overrun_continues_from_the_base() {
    let storage = Arc::new(MemoryStorage::with_system_clock());
    let open = |options: Options| IngestOptions::new().log(options).open_storage(storage.clone()).unwrap();
    let (ingest, store) = (open(Options::new()), MemoryStore::new(true));
    let notes = ingest.collection("notes");
    notes.append([note("s", "secret")]).unwrap();
    drop(caught_up(&ingest, &store, "c"));
    notes.append([note("a", "x".repeat(100_000)), note("a", 1), OperationRecord::delete("s")]).unwrap();
    assert!(matches!(notes.squash(Duration::ZERO), Err(Error::BlockedByCursor { .. })));
    ingest.close().unwrap();

    let ingest = open(Options::new().retention_past_cursors(Retention::new().max_stream_bytes(50_000)));
    let notes = ingest.collection("notes");
    wait_until("retention passes the cursor", || notes.log_offsets().unwrap().start.0 > 2);
    assert_eq!(Vec::from_iter(documents(&notes).into_keys()), ["a"]);
    let _feed = caught_up(&ingest, &store, "c");
    assert_eq!(store.ids("notes"), "a");
}

#[test]
fn gap_of_a_repair_is_not_whole_and_costs_a_store_no_row() {
    let (damaged, repaired) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (ingest, store) = (Ingest::open(damaged.path()).unwrap(), MemoryStore::new(true));
    let (notes, feed) = (ingest.collection("notes"), caught_up(&ingest, &store, "c"));
    feed.wait_for("notes", notes.append([note("a", 0)]).unwrap().first_seq_id, TIMEOUT).unwrap();
    let backup = store.back_up();
    notes.append([note("a", 1)]).unwrap();
    notes.squash(TIMEOUT).unwrap();
    notes.append([note("b", "to be damaged")]).unwrap();
    notes.append([note("c", 3)]).unwrap();
    drop(feed);
    ingest.close().unwrap();
    for (name, mut bytes) in testkit::files(damaged.path()) {
        if let Some(start) = bytes.windows(13).position(|window| window == b"to be damaged") {
            bytes[start] ^= 1;
            std::fs::write(damaged.path().join(name), bytes).unwrap();
        }
    }
    assert!(!check::repair(damaged.path(), repaired.path(), &mut |_| {}).unwrap().has_unknown_loss);

    let ingest = Ingest::open(repaired.path()).unwrap();
    let notes = ingest.collection("notes");
    for result in
        [notes.rows().map(drop), notes.squash(None).map(drop), notes.replace([note("a", 1)]).map(drop)]
    {
        assert!(matches!(&result, Err(Error::Invalid(reason)) if reason.contains("a repair")), "{result:?}");
    }
    store.restore(&backup);
    let feed = ingest.feed(Arc::clone(&store), "c").unwrap();
    let has_stopped = || feed.status().unwrap().iter().any(|entry| entry.state == SubscriptionState::Stopped);
    wait_until("the collection stops", has_stopped);
    assert_eq!(store.ids("notes"), "a");
}

#[test]
fn log_of_a_chroma_database_is_refused() {
    let ingest = Ingest::ephemeral().unwrap();
    ingest
        .collection("chroma/catalog")
        .append([OperationRecord::add("#"), OperationRecord::add("#")])
        .unwrap();
    let result = ingest.collection("chroma/catalog").squash(None);
    assert!(matches!(&result, Err(Error::Invalid(reason)) if reason.contains("Chroma")), "{result:?}");
}

#[test]
fn nightly_squashes_bound_the_log() {
    const ROWS: usize = 200;
    let ingest = Ingest::ephemeral().unwrap();
    let (notes, mut rng) = (ingest.collection("notes"), fastrand::Rng::with_seed(1));
    let mut rows = Vec::from_iter((0..ROWS).map(|n| note(n, "x".repeat(1_000))));
    let row_bytes: usize = rows.iter().map(|row| row.encoded_bytes().unwrap()).sum();
    for night in 0..testkit::sized(30, 365) {
        for _ in 0..ROWS / 20 {
            rows[rng.usize(..ROWS)].document = Some(format!("{night:1000}"));
        }
        notes.replace(rows.clone()).unwrap();
        notes.squash(None).unwrap();
        ingest.compact(&CompactOptions::new()).unwrap();
        assert!(ingest.collection_sizes().unwrap()[&notes.id()] as usize <= row_bytes * 6 / 5);
    }
    assert_eq!((notes.read(..).unwrap().count(), notes.attributes().unwrap().len()), (ROWS, 1));
}
