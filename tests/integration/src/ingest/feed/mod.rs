//! Tests of the feed on a local log. The checker covers its rule, and these cover what surrounds that.

mod checker;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use stratalog::ingest::{
    Changes, Feed, FeedOptions, Ingest, IngestOptions, OperationRecord, Row, Store, StoreResult,
    StoredCollection,
};
use stratalog::storage::MemoryStorage;
use stratalog::{Error, LogOffset, SeqId, StreamId, StreamName, SubscriptionState};
use testkit::store::{MemoryStore, Point, Tables};
use testkit::{TIMEOUT, wait_until};

/// Upserts a row for each character of `ids`, and returns the last SeqId.
fn append(ingest: &Ingest, collection: &str, ids: &str) -> SeqId {
    let records = Vec::from_iter(ids.chars().map(OperationRecord::upsert));
    *ingest.submit_embeddings(collection, &records).unwrap().last().unwrap()
}

/// Starts a feed, and waits until it has done all that it can.
fn settled(ingest: &Ingest, store: &Arc<MemoryStore>, options: impl Into<FeedOptions>) -> Feed {
    let feed = ingest.feed(Arc::clone(store), options).unwrap();
    assert!(feed.wait_until_compared(TIMEOUT).unwrap());
    let is_stopped = |state| matches!(state, SubscriptionState::Stopped | SubscriptionState::Diverged);
    wait_until("the feed settles", || feed.status().unwrap().iter().all(|entry| is_stopped(entry.state)));
    feed
}

/// Returns a log with the records "ab" in `old`, and a store that also has "cd" in `old` and "e" in `new`.
fn store_ahead_of_log() -> (Ingest, Arc<MemoryStore>) {
    let (ingest, store) = (Ingest::ephemeral().unwrap(), MemoryStore::new(true));
    let feed = settled(&ingest, &store, "c");
    feed.wait_for("old", append(&ingest, "old", "ab"), TIMEOUT).unwrap();
    let backup = MemoryStorage::with_system_clock();
    ingest.log().unwrap().snapshot_to(&backup).unwrap();
    feed.wait_for("old", append(&ingest, "old", "cd"), TIMEOUT).unwrap();
    feed.wait_for("new", append(&ingest, "new", "e"), TIMEOUT).unwrap();
    (IngestOptions::new().open_storage(Arc::new(backup)).unwrap(), store)
}

fn ids(collections: Vec<StreamName>) -> Vec<StreamId> {
    collections.iter().map(StreamName::id).collect()
}

#[test]
fn diverged_collection_stays_unchanged_until_it_is_resolved() {
    let (ingest, store) = store_ahead_of_log();
    let before = store.back_up();
    let feed = settled(&ingest, &store, "c");
    assert_eq!(
        Vec::from_iter(feed.status().unwrap().iter().map(|entry| entry.state)),
        [SubscriptionState::Diverged; 2]
    );

    ingest.delete_log("new").unwrap();
    let last = append(&ingest, "old", "f");
    for seq_id in [SeqId(0), last] {
        let error = feed.wait_for("old", seq_id, TIMEOUT).unwrap_err().to_string();
        assert!(error.contains("collection 'old' has diverged") && error.contains("keep"), "{error}");
    }
    assert_eq!(store.back_up(), before);
    feed.wait_for("other", append(&ingest, "other", "g"), TIMEOUT).unwrap();

    assert_eq!((feed.keep(["old", "other"]).unwrap(), feed.rebuild(["new", "other"]).unwrap()), (1, 1));
    feed.wait_for("old", last, TIMEOUT).unwrap();
    assert_eq!(["old", "new", "other"].map(|name| store.ids(name)), ["abcdf", "", "g"]);
    wait_until("nothing is listed", || feed.status().unwrap().is_empty());
}

#[test]
fn only_a_lost_tail_is_kept_without_asking() {
    let (ingest, store) = store_ahead_of_log();
    let feed = settled(&ingest, &store, FeedOptions::new("c").keep_lost_records(true));
    feed.wait_for("old", append(&ingest, "old", "f"), TIMEOUT).unwrap();
    assert_eq!(store.ids("old"), "abcdf");
    assert_eq!(ids(feed.diverged().unwrap()), [StreamId::named("new")]);

    let (ingest, store) = store_ahead_of_log();
    ingest.delete_log("old").unwrap();
    let feed = settled(&ingest, &store, FeedOptions::new("c").keep_lost_records(true));
    assert_eq!((feed.diverged().unwrap().len(), store.ids("old")), (2, "abcd".to_owned()));
}

#[test]
fn keep_does_not_cancel_a_deletion() {
    for successor in ["", "x"] {
        let (ingest, store) = store_ahead_of_log();
        let feed = settled(&ingest, &store, "c");
        ingest.delete_log("old").unwrap();
        successor.chars().for_each(|id| _ = append(&ingest, "old", &id.to_string()));

        let error = feed.keep(["old", "new"]).unwrap_err();
        assert!(
            matches!(error.downcast_ref(), Some(Error::Invalid(message)) if message.contains("rebuild")),
            "{error}"
        );
        assert_eq!(ids(feed.diverged().unwrap()), [StreamId::named("old")]);
        assert_eq!(feed.rebuild(feed.diverged().unwrap()).unwrap(), 1);
        feed.wait_for("old", append(&ingest, "old", "y"), TIMEOUT).unwrap();
        assert_eq!([store.ids("old"), store.ids("new")], [format!("{successor}y"), "e".to_owned()]);
    }
}

#[test]
fn rows_that_are_newer_than_a_waiting_deletion_are_kept_once_it_is_skipped() {
    for exists in [false, true] {
        let (ingest, store) = store_ahead_of_log();
        ingest.delete_log("old").unwrap();
        let cursor = ingest.collection("old").cursor("c");
        if exists {
            let last = append(&ingest, "old", "x");
            cursor.skip_deletion().unwrap();
            cursor.advance(last).unwrap();
        } else {
            cursor.remove().unwrap();
        }
        let feed = settled(&ingest, &store, "c");
        assert_eq!(feed.keep(["old"]).unwrap(), 1);
        feed.wait_for("old", append(&ingest, "old", "y"), TIMEOUT).unwrap();
        assert_eq!(store.ids("old"), if exists { "abcdxy" } else { "abcdy" });
    }
}

#[test]
fn comparison_that_fails_is_listed() {
    let (ingest, store) = (Ingest::ephemeral().unwrap(), MemoryStore::new(true));
    let feed = settled(&ingest, &store, "c");
    store.set_hook(|_, _, _| Err("the statement has timed out".into()));
    feed.compare_now().unwrap();
    let [entry] = &feed.status().unwrap()[..] else { panic!("expected one entry") };
    assert_eq!((entry.collection.id(), entry.state), (StreamId::ALL, SubscriptionState::Retrying));
    assert!(entry.last_error.as_ref().unwrap().contains("the statement has timed out"));

    store.set_hook(|_, _, _| Ok(()));
    wait_until("nothing is listed", || feed.status().unwrap().is_empty());
}

#[test]
fn rebuild_erases_nothing_if_one_collection_is_purged() {
    let (ingest, store) = store_ahead_of_log();
    ingest.purge_log("old").unwrap();
    let before = store.back_up();
    let error = settled(&ingest, &store, "c").rebuild(["new", "old"]).unwrap_err();
    assert!(
        matches!(error.downcast_ref(), Some(Error::Invalid(message)) if message.contains("'old'")),
        "{error}"
    );
    assert_eq!(store.back_up(), before);
}

#[test]
fn keep_that_fails_again_and_again_appends_one_record() {
    let (ingest, store) = store_ahead_of_log();
    let feed = settled(&ingest, &store, "c");
    store
        .set_hook(|_, point, _| if point == Point::Commit { Err("the disk is full".into()) } else { Ok(()) });
    for _ in 0..3 {
        assert_eq!(feed.keep(["old"]).unwrap_err().to_string(), "the disk is full");
    }
    assert_eq!(ingest.collection("old").next_log_offset().unwrap(), LogOffset(4));
}

#[test]
fn quiet_collection_that_lacks_purged_records_has_stopped() {
    let (ingest, store) = (Ingest::ephemeral().unwrap(), MemoryStore::new(true));
    let last = append(&ingest, "a", "xy");
    drop(settled(&ingest, &store, "c"));
    ingest.purge_log("a").unwrap();
    let complete = store.back_up();
    store.restore(&Tables::new());

    let feed = settled(&ingest, &store, "c");
    let [entry] = &feed.status().unwrap()[..] else { panic!("expected one collection") };
    assert_eq!((entry.state, entry.lag_records), (SubscriptionState::Stopped, 0));
    assert!(feed.wait_for("a", last, TIMEOUT).unwrap_err().to_string().contains("lacks 2 records"));

    store.restore(&complete);
    feed.compare_now().unwrap();
    feed.wait_for("a", last, TIMEOUT).unwrap();
    assert_eq!(feed.status().unwrap(), []);
}

#[test]
fn delete_reaches_a_store_whose_read_has_missed_the_row() {
    struct Blind(Arc<MemoryStore>);
    struct BlindCollection<'a>(&'a mut dyn StoredCollection);
    impl Store for Blind {
        fn positions(&self) -> StoreResult<HashMap<StreamId, String>> {
            self.0.positions()
        }
        fn open(
            &self,
            id: StreamId,
            work: impl FnOnce(&mut dyn StoredCollection) -> StoreResult,
        ) -> StoreResult {
            self.0.open(id, |stored| work(&mut BlindCollection(stored)))
        }
    }
    impl StoredCollection for BlindCollection<'_> {
        fn position(&mut self) -> StoreResult<Option<String>> {
            self.0.position()
        }
        fn read(&mut self, _: &[&str]) -> StoreResult<Vec<Row>> {
            Ok(Vec::new())
        }
        fn write(&mut self, changes: Changes, position: &str) -> StoreResult {
            assert!(changes.upserts.iter().all(|row| !changes.deletes.contains(&row.id)));
            self.0.write(changes, position)
        }
        fn erase(&mut self) -> StoreResult {
            self.0.erase()
        }
    }
    let (ingest, store) = (Ingest::ephemeral().unwrap(), MemoryStore::new(true));
    let feed = ingest.feed(Blind(Arc::clone(&store)), "c").unwrap();
    feed.wait_for("a", append(&ingest, "a", "xyz"), TIMEOUT).unwrap();
    let records = [OperationRecord::delete("x"), OperationRecord::delete("y"), OperationRecord::add("y")];
    feed.wait_for("a", ingest.submit_embeddings("a", &records).unwrap()[2], TIMEOUT).unwrap();
    assert_eq!(store.ids("a"), "yz");
}

#[test]
fn store_can_end_its_feed_but_not_wait_for_it() {
    for trigger in [Point::Positions, Point::Write] {
        let (ingest, store) = (Ingest::ephemeral().unwrap(), MemoryStore::new(true));
        let feed = Arc::new(OnceLock::<Feed>::new());
        let (tx, rx) = mpsc::channel();
        let weak = Arc::downgrade(&feed);
        store.set_hook(move |_, point, _| {
            if let Some(feed) = weak.upgrade().filter(|_| point == trigger) {
                let feed = feed.wait();
                let refusals = [
                    feed.wait_for("a", SeqId(0), None).is_err(),
                    feed.keep(["a"]).is_err(),
                    feed.join(None).is_err(),
                ];
                feed.unsubscribe();
                tx.send(refusals)?;
            }
            Ok(())
        });
        append(&ingest, "a", "x");
        feed.set(ingest.feed(Arc::clone(&store), "c").unwrap()).unwrap();
        assert_eq!(rx.recv_timeout(TIMEOUT), Ok([true; 3]));
        assert!(feed.wait().join(TIMEOUT).unwrap());
    }
}

#[test]
fn comparison_outlasts_a_panic_of_the_store() {
    let (ingest, store) = (Ingest::ephemeral().unwrap(), MemoryStore::new(true));
    let last = append(&ingest, "a", "x");
    let is_broken = Arc::new(AtomicBool::new(true));
    let shared = Arc::clone(&is_broken);
    store.set_hook(move |_, point, _| {
        assert!(point != Point::Positions || !shared.load(Ordering::SeqCst), "the store is broken");
        Ok(())
    });
    let short = Duration::from_millis(1);
    let feed = ingest.feed(store, FeedOptions::new("c").comparison_intervals(short, short)).unwrap();
    let error = feed.wait_for("a", last, None).unwrap_err();
    assert!(
        matches!(&error, Error::SubscriptionFailing { last_error, .. } if last_error.contains("is broken")),
        "{error}"
    );
    is_broken.store(false, Ordering::SeqCst);
    feed.wait_for("a", last, TIMEOUT).unwrap();
}

#[test]
fn ended_feed_says_why_and_releases_its_store() {
    let end = |action: fn(&Ingest, &Feed)| {
        let (ingest, store) = (Ingest::ephemeral().unwrap(), MemoryStore::new(true));
        let feed = settled(&ingest, &store, FeedOptions::new("c").dead_letters("letters"));
        feed.wait_for("a", append(&ingest, "a", "x"), TIMEOUT).unwrap();
        assert!(!feed.join(Duration::ZERO).unwrap());
        action(&ingest, &feed);
        let reason = feed.join(TIMEOUT);
        assert!(feed.status().is_err());
        drop(feed);
        wait_until("the store is released", || Arc::strong_count(&store) == 1);
        reason
    };
    assert!(end(|_, feed| feed.unsubscribe()).unwrap());
    assert!(matches!(end(|ingest, _| ingest.close().unwrap()), Err(Error::Closed)));
    assert!(matches!(end(|ingest, _| ingest.reset().unwrap()), Err(Error::CursorReset { .. })));
}

#[test]
fn purged_fork_is_equal_although_its_last_seq_id_is_not_that_of_a_record() {
    let (ingest, store) = (Ingest::ephemeral().unwrap(), MemoryStore::new(true));
    let newest = append(&ingest, "a", "xy");
    ingest.collection("a").fork("fork", LogOffset(1)).unwrap();
    drop(settled(&ingest, &store, "c"));
    let fork = ingest.collection("fork");
    assert_eq!(fork.purge(newest).unwrap().seq_id, newest);
    let last_seq_id = fork.stats().unwrap().last_seq_id;
    assert!(last_seq_id > newest);

    let feed = settled(&ingest, &store, "c");
    feed.wait_for("fork", last_seq_id, TIMEOUT).unwrap();
    fork.cursor("c").wait_for(last_seq_id, Duration::ZERO).unwrap();
    assert_eq!((feed.status().unwrap(), store.ids("fork")), (vec![], "xy".to_owned()));
}
