//! Squashes of a local log, with crashes, repairs, a slow disk and feeds. The conformance suite has the rest.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use stratalog::ingest::{Collection, Feed, FeedOptions, Ingest, IngestOptions, OperationRecord};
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

/// Damages the last record that has a text, and repairs the log.
fn repair_without(text: &str, damaged: &Path, repaired: &Path) {
    for (name, mut bytes) in testkit::files(damaged) {
        if let Some(start) = bytes.windows(text.len()).rposition(|window| window == text.as_bytes()) {
            bytes[start] ^= 1;
            std::fs::write(damaged.join(name), bytes).unwrap();
        }
    }
    assert!(!check::repair(damaged, repaired, &mut |_| {}).unwrap().has_unknown_loss);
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
        let options = FeedOptions::new(cursor).max_batch_records(1);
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
    repair_without("to be damaged", damaged.path(), repaired.path());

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
fn original_of_a_damaged_copy_is_not_purged() {
    let (damaged, repaired) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let ingest = IngestOptions::new().log(Options::new().max_batch_records(2)).open(damaged.path()).unwrap();
    let notes = ingest.collection("notes");
    notes.cursor("slow").open().unwrap();
    notes.append([note("a", "precious")]).unwrap();
    notes.append([note("b", 1), note("b", 2)]).unwrap();
    assert!(matches!(notes.squash(Duration::ZERO), Err(Error::BlockedByCursor { .. })));
    notes.cursor("slow").remove().unwrap();
    ingest.close().unwrap();
    repair_without("precious", damaged.path(), repaired.path());

    let notes = Ingest::open(repaired.path()).unwrap().collection("notes");
    assert!(matches!(notes.squash(None), Err(Error::Invalid(_))));
    assert_eq!(notes.log_offsets().unwrap().start.0, 1);
}

#[test]
fn row_that_fits_in_no_record_is_named() {
    let options = IngestOptions::new().log(Options::new().max_record_bytes(1_000));
    let notes = options.ephemeral().unwrap().collection("notes");
    notes
        .append([note("large", "x".repeat(600)), OperationRecord::update("large").uri("x".repeat(600))])
        .unwrap();
    let result = notes.squash(None);
    assert!(matches!(&result, Err(Error::Invalid(reason)) if reason.contains("\"large\"")), "{result:?}");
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

/// The store would continue after the base, and never get the rows whose copies the log has lost.
#[test]
fn store_that_is_partly_filled_from_a_lost_base_is_not_kept() {
    let open =
        |storage: &MemoryStorage| IngestOptions::new().open_storage(Arc::new(storage.clone())).unwrap();
    let options = || FeedOptions::new("c").max_batch_records(1).keep_lost_records(true);
    let (ingest, backup) = (open(&MemoryStorage::with_system_clock()), MemoryStorage::with_system_clock());
    let (notes, store) = (ingest.collection("notes"), MemoryStore::new(true));
    fill(&notes);
    let feed = caught_up(&ingest, &store, "c");
    ingest.log().unwrap().snapshot_to(&backup).unwrap();
    notes.squash(TIMEOUT).unwrap();
    drop(feed);

    store.restore(&Default::default());
    store.set_hook(|store, point, id| match point {
        Point::Open if store.ids(id).len() == 1 => Err("the store is down".into()),
        _ => Ok(()),
    });
    let feed = ingest.feed(Arc::clone(&store), options()).unwrap();
    wait_until("the store has one row", || store.ids("notes").len() == 1);
    drop(feed);

    store.set_hook(|_, _, _| Ok(()));
    let feed = open(&backup).feed(Arc::clone(&store), options()).unwrap();
    assert!(feed.wait_until_compared(TIMEOUT).unwrap());
    assert_eq!(feed.rebuild(feed.diverged().unwrap()).unwrap(), 1);
    wait_until("the store has both rows", || store.ids("notes") == "ab");
}
