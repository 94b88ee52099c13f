//! Several processes that share the cursor of a feed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use stratalog::ingest::{Feed, FeedOptions, Ingest, OperationRecord};
use stratalog::{Error, SeqId, StreamId, SubscriptionState};
use testkit::store::{MemoryStore, Point};
use testkit::{TIMEOUT, wait_until};

use crate::paused::Process;
use crate::restores::Deployment;
use crate::support::*;

fn append(ingest: &Ingest, record: OperationRecord) -> SeqId {
    ingest.submit_embedding("a", &record).unwrap()
}

fn is_wrong_store<T>(result: &Result<T, Error>) -> bool {
    matches!(result, Err(Error::Invalid(message)) if message.contains("feeds another store"))
}

#[test]
fn standby_with_another_store_fails() {
    for is_copy in [false, true] {
        let deployment = Deployment::new(&TestLog::new());
        let (ingest, store, other) = (deployment.connect(), MemoryStore::new(true), MemoryStore::new(true));
        let holder = ingest.feed(Arc::clone(&store), "c").unwrap();
        holder.wait_for("a", append(&ingest, OperationRecord::upsert("x")), TIMEOUT).unwrap();
        if is_copy {
            other.restore(&store.back_up());
        }
        let last = append(&ingest, OperationRecord::delete("x"));
        holder.wait_for("a", last, TIMEOUT).unwrap();

        let standby = deployment.connect().feed(Arc::clone(&other), "c").unwrap();
        let status = standby.status();
        assert!(is_wrong_store(&status) || !status.unwrap().is_empty());
        assert!(is_wrong_store(&standby.wait_for("a", last, TIMEOUT)));
        assert!(is_wrong_store(&standby.status()) && is_wrong_store(&standby.join(TIMEOUT)));
        assert_eq!(other.table(StreamId::ALL).position.is_some(), is_copy);

        let script = deployment.connect().feed(other, "c").unwrap();
        assert!(is_wrong_store(&script.diverged().map_err(|error| *error.downcast().unwrap())));
        holder.wait_for("a", append(&ingest, OperationRecord::upsert("y")), TIMEOUT).unwrap();
    }
}

#[test]
fn standbys_with_the_same_store_outlast_restores_and_takeovers() {
    let deployment = Deployment::new(&TestLog::new());
    let (ingest, store) = (deployment.connect(), MemoryStore::new(false));
    let mut feeds = Vec::from_iter((0..4).map(|_| deployment.connect().feed(store.connect(), "c").unwrap()));
    let empty = store.back_up();
    for id in ["x", "y", "z"] {
        let last = append(&ingest, OperationRecord::upsert(id));
        for feed in &feeds {
            feed.wait_for("a", last, TIMEOUT).unwrap();
            wait_until("the store is confirmed", || feed.status().unwrap().is_empty());
        }
        assert!(store.ids("a").ends_with(id));
        feeds.retain(Feed::is_standby);
        store.restore(&empty);
    }
}

#[test]
fn new_store_takes_over_from_a_process_that_is_gone() {
    let deployment = Deployment::new(&TestLog::new());
    let (ingest, store) = (deployment.connect(), MemoryStore::new(true));
    let last = append(&ingest, OperationRecord::upsert("x"));
    ingest.feed(MemoryStore::new(true), "c").unwrap().wait_for("a", last, TIMEOUT).unwrap();
    // Like a process that was killed, this has the lease, and does not answer.
    let silent = ingest.subscribe_all(stratalog::Start::cursor("c"), |_, _| Ok(())).unwrap();

    let feed = deployment.connect().feed(Arc::clone(&store), "c").unwrap();
    assert!(matches!(feed.wait_for("a", last, Duration::from_secs(1)), Err(Error::TimedOut { .. })));
    drop(silent);
    feed.wait_for("a", last, TIMEOUT).unwrap();
    assert_eq!(store.ids("a"), "x");
}

#[test]
fn wait_that_outlasts_a_takeover_needs_the_first_comparison() {
    let deployment = Deployment::new(&TestLog::new());
    let (ingest, store) = (deployment.connect(), MemoryStore::new(false));
    let holder = ingest.feed(store.connect(), "c").unwrap();
    holder.wait_for("a", append(&ingest, OperationRecord::upsert("x")), TIMEOUT).unwrap();
    let successor = deployment.connect().feed(Arc::clone(&store), "c").unwrap();
    store.set_hook(|_, point, _| if point == Point::Positions { Err("no list".into()) } else { Ok(()) });
    holder.cancel();

    let last = append(&ingest, OperationRecord::upsert("y"));
    std::thread::scope(|scope| {
        let wait = scope.spawn(|| successor.wait_for("a", last, None));
        holder.unsubscribe();
        let result = wait.join().unwrap();
        assert!(matches!(result, Err(Error::SubscriptionFailing { .. })), "{result:?}");
    });
}

/// Starts a feed in the service's process, which needs the lease only on PostgreSQL, and waits until it delivers.
fn take_over(deployment: &Deployment, store: Arc<MemoryStore>, options: FeedOptions) -> Feed {
    let feed = deployment.ingest().feed(store, options).unwrap();
    wait_until("the feed has the lease", || !feed.is_standby());
    feed
}

/// Pauses a process at `point` of its write of "x", and lets a successor apply `change` and write "y". The paused process then continues, and
/// the successor writes "z" before it can learn of that. Returns the IDs that remain, and the state of the collection.
fn overtake(
    has_transactions: bool,
    point: Point,
    purges: bool,
    change: fn(&Ingest),
) -> (String, Option<SubscriptionState>) {
    let deployment = Deployment::new(&TestLog::new());
    let (ingest, store) = (deployment.connect(), MemoryStore::new(has_transactions));
    let never = Duration::from_hours(1);
    let options = FeedOptions::new("c").purge(purges).comparison_intervals(never, never);
    let is_armed = Arc::new(AtomicBool::new(false));
    let shared = Arc::clone(&is_armed);
    let is_due =
        move |_: &_, reached, id| reached == point && id != StreamId::ALL && shared.load(Ordering::SeqCst);
    let paused = Process::start(deployment.connect(), &store, options.clone(), is_due);
    paused.feed.wait_for("a", append(&ingest, OperationRecord::upsert("w")), TIMEOUT).unwrap();
    is_armed.store(true, Ordering::SeqCst);
    append(&ingest, OperationRecord::upsert("x"));
    wait_until("the process is paused", || paused.is_paused());
    paused.lose_lease("c");

    let successor = take_over(&deployment, Arc::clone(&store), options);
    change(&ingest);
    successor.wait_for("a", append(&ingest, OperationRecord::upsert("y")), TIMEOUT).unwrap();
    wait_until("the records are purged", || {
        !purges || ingest.collection("a").stats().unwrap().log_offsets.is_empty()
    });
    let position = store.table("a").position;
    drop(paused);
    // A busy successor overwrites the position that the late write has left.
    let mut tables = store.back_up();
    tables.get_mut(&StreamId::named("a")).unwrap().position = position;
    store.restore(&tables);
    successor.wait_for("a", append(&ingest, OperationRecord::upsert("z")), TIMEOUT).unwrap();

    successor.compare_now().unwrap();
    let state = || successor.status().unwrap().first().map(|entry| entry.state);
    wait_until("the feed settles", || {
        successor.compare_now().unwrap();
        matches!(state(), None | Some(SubscriptionState::Stopped))
    });
    (store.ids("a"), state())
}

fn delete_row(ingest: &Ingest) {
    append(ingest, OperationRecord::delete("x"));
}

fn delete_collection(ingest: &Ingest) {
    ingest.delete_log("a").unwrap();
}

#[test]
fn late_write_is_repaired() {
    assert_eq!(overtake(false, Point::Write, false, delete_row), ("wyz".to_owned(), None));
    assert_eq!(overtake(false, Point::Write, false, delete_collection), ("yz".to_owned(), None));
}

#[test]
fn late_write_whose_records_are_purged_stops_its_collection_and_erases_nothing() {
    let stopped = Some(SubscriptionState::Stopped);
    assert_eq!(overtake(false, Point::Write, true, delete_row), ("wxyz".to_owned(), stopped));
    assert_eq!(overtake(false, Point::Write, true, delete_collection), ("xyz".to_owned(), stopped));
}

/// Pauses a process just before it erases a deleted collection, and lets a successor write "y" to the next one with that name.
/// Returns the IDs that remain after the late erasure, and the state of the collection.
fn overtake_erasure(purges: bool) -> (String, Option<SubscriptionState>) {
    let deployment = Deployment::new(&TestLog::new());
    let (ingest, store) = (deployment.connect(), MemoryStore::new(false));
    let options = FeedOptions::new("c").purge(purges);
    let paused =
        Process::start(deployment.connect(), &store, options.clone(), |_, point, _| point == Point::Erase);
    paused.feed.wait_for("a", append(&ingest, OperationRecord::upsert("x")), TIMEOUT).unwrap();
    delete_collection(&ingest);
    wait_until("the process is paused", || paused.is_paused());
    paused.lose_lease("c");

    let successor = take_over(&deployment, Arc::clone(&store), options);
    successor.wait_for("a", append(&ingest, OperationRecord::upsert("y")), TIMEOUT).unwrap();
    wait_until("the records are purged", || {
        !purges || ingest.collection("a").stats().unwrap().log_offsets.is_empty()
    });
    drop(paused);
    let state = || successor.status().unwrap().first().map(|entry| entry.state);
    wait_until("the feed repairs or reports the erasure", || {
        successor.compare_now().unwrap();
        store.ids("a") == "y" && state().is_none() || state() == Some(SubscriptionState::Stopped)
    });
    (store.ids("a"), state())
}

#[test]
fn late_erasure_is_repaired_or_stops_its_collection() {
    assert_eq!(overtake_erasure(false), ("y".to_owned(), None));
    assert_eq!(overtake_erasure(true), (String::new(), Some(SubscriptionState::Stopped)));
}

#[test]
fn false_alarm_does_not_stop_a_store_with_transactions() {
    for point in [Point::Write, Point::Closed] {
        assert_eq!(overtake(true, point, true, delete_row), ("wyz".to_owned(), None));
        assert_eq!(overtake(true, point, true, delete_collection), ("yz".to_owned(), None));
    }
}

#[test]
fn late_write_does_not_undo_the_repair_of_another() {
    let deployment = Deployment::new(&TestLog::new());
    let (ingest, store) = (deployment.connect(), MemoryStore::new(false));
    let never = Duration::from_hours(1);
    let options = FeedOptions::new("c").comparison_intervals(never, never);
    let pause_in = |id: &str| {
        let is_armed = Arc::new(AtomicBool::new(false));
        let shared = Arc::clone(&is_armed);
        let is_due = move |_: &_, point, id| {
            point == Point::Write && id != StreamId::ALL && shared.load(Ordering::SeqCst)
        };
        let process = Process::start(deployment.connect(), &store, options.clone(), is_due);
        wait_until("the process has the lease", || !process.feed.is_standby());
        process.feed.wait_for("a", append(&ingest, OperationRecord::delete("x")), TIMEOUT).unwrap();
        is_armed.store(true, Ordering::SeqCst);
        append(&ingest, OperationRecord::upsert(id));
        wait_until("the process is paused", || process.is_paused());
        process.lose_lease("c");
        process
    };
    let paused = [pause_in("x"), pause_in("y")];

    // Each holder moves the position back, and ends before it has delivered anything again.
    store.set_hook(|_, point, _| if point == Point::Read { Err("the store is busy".into()) } else { Ok(()) });
    for process in paused {
        drop(process);
        let holder = take_over(&deployment, Arc::clone(&store), options.clone());
        assert!(holder.wait_until_compared(TIMEOUT).unwrap());
    }
    let holder = deployment.ingest().feed(store.connect(), options).unwrap();
    holder.wait_for("a", append(&ingest, OperationRecord::upsert("z")), TIMEOUT).unwrap();
    assert_eq!(store.ids("a"), "yz");
}
