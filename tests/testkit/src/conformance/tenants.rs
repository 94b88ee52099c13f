//! What a consumer of every collection learns of deletions and forks, and how others wait for it.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use stratalog::ingest::{Ingest, Subscriptions};
use stratalog::internal::Incident;
use stratalog::{
    CollectionKey, Error, ErrorKind, LogOffset, PermanentError, Result, SeqId, StreamId, SubscribeOptions,
    SubscriptionState, Uuid,
};

use super::all_collections::{append, from_cursor, register};
use super::support::*;
use super::{Backend, TestResult};
use crate::wrapped::Gate;
use crate::{sized, wait_until};

/// The log offsets of each collection's rows.
type Rows = HashMap<StreamId, BTreeSet<u64>>;

/// A store that is keyed by ID.
#[derive(Clone, Default)]
struct Store(Arc<Mutex<Rows>>);

impl Store {
    fn subscribe(&self, ingest: &Ingest, options: SubscribeOptions) -> Result<Subscriptions> {
        let store = self.clone();
        let erase = move |collection: &CollectionKey| {
            store.0.lock().unwrap().remove(&collection.id());
            Ok(())
        };
        self.subscribe_without_hook(ingest, options.on_delete(erase))
    }

    fn subscribe_without_hook(&self, ingest: &Ingest, options: SubscribeOptions) -> Result<Subscriptions> {
        let store = self.clone();
        ingest.subscribe_all(options, move |collection, entries| {
            let offsets = entries.iter().map(|entry| entry.log_offset.0);
            store.0.lock().unwrap().entry(collection.id()).or_default().extend(offsets);
            Ok(())
        })
    }

    fn rows(&self) -> Rows {
        self.0.lock().unwrap().clone()
    }
}

/// Waits without `wait_for`, which would itself point the consumer at a collection.
#[track_caller]
fn wait_until_consumed(ingest: &Ingest, cursor: &str) {
    wait_until("nothing lags", || ingest.backlogs(cursor, 1).unwrap().is_empty());
}

fn cursor_names(ingest: &Ingest, collection: &str) -> Vec<String> {
    ingest.collection(collection).cursors().unwrap().into_iter().map(|cursor| cursor.name).collect()
}

/// The reports of one consumer. A hook for reports cannot capture anything, so all consumers share one list.
struct Reports(String);

static REPORTS: Mutex<Vec<(String, Incident, String)>> = Mutex::new(Vec::new());

impl Reports {
    fn collect(options: SubscribeOptions) -> (SubscribeOptions, Reports) {
        let id = Uuid::new_v4().to_string();
        let options = options.id(id.as_str()).on_report(|incident, id, _, message| {
            REPORTS.lock().unwrap().push((id.to_string(), incident, message.to_owned()));
        });
        (options, Reports(id))
    }

    fn of(&self, wanted: Incident) -> Vec<String> {
        let reports = REPORTS.lock().unwrap();
        let own = reports.iter().filter(|(id, incident, _)| id.starts_with(&self.0) && *incident == wanted);
        own.map(|(.., message)| message.clone()).collect()
    }
}

pub(super) fn store_equals_the_log_after_deletions(backend: &mut dyn Backend) -> TestResult {
    let seed = fastrand::u64(..);
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut ingest = Client::new(backend);
    let [store, control] = [(); 2].map(|()| Store::default());
    let subscribe = |ingest: &Ingest, purge| {
        let ignore_deletions = from_cursor("control").purge(purge).on_delete(|_| Ok(()));
        let control = control.subscribe_without_hook(ingest, ignore_deletions)?;
        Ok::<_, Error>((store.subscribe(ingest, from_cursor("c").purge(purge))?, control))
    };
    let mut model = Rows::new();
    for round in 0..sized(4_u32, 8) {
        let mut consumers = Some(subscribe(&ingest, round % 4 >= 2)?);
        // Both consumers have the rows of this tenant when it is deleted in the next round, while it is idle.
        let last = append(&ingest, &format!("quiet {round}"), 1)?;
        for cursor in ["c", "control"] {
            ingest.collection(format!("quiet {round}")).cursor(cursor).wait_for(last, ingest.timeout)?;
        }
        model.insert(StreamId::named(&format!("quiet {round}")), [1].into());
        consumers.take_if(|_| round % 2 == 1);
        if let Some(previous) = round.checked_sub(1) {
            ingest.collection(format!("quiet {previous}")).delete()?;
            model.remove(&StreamId::named(&format!("quiet {previous}")));
        }
        for _ in 0..12 {
            let tenant = ingest.collection(format!("tenant {}", rng.u8(..3)));
            if rng.bool() {
                tenant.delete()?;
                model.remove(&tenant.id());
            } else {
                let first = tenant.append(records(0..2))?.first_log_offset.0;
                model.entry(tenant.id()).or_default().extend([first, first + 1]);
            }
        }
        if consumers.is_some() {
            wait_until_consumed(&ingest, "c");
            assert_eq!(store.rows(), model, "seed {seed}");
        }
        drop(consumers);
        ingest = Client::restart(backend)?.unwrap_or(ingest);
    }

    let _consumers = subscribe(&ingest, false)?;
    ["c", "control"].into_iter().for_each(|cursor| wait_until_consumed(&ingest, cursor));
    assert_eq!(store.rows(), model, "seed {seed}");
    assert_ne!(control.rows(), model);
    let streams = BTreeSet::from_iter(ingest.status()?.cursors.into_iter().map(|cursor| cursor.stream));
    let expected = BTreeSet::from_iter(model.into_keys().chain([StreamId::ALL]));
    assert_eq!(streams, expected, "no consumer may leave a cursor in a deleted collection");
    Ok(())
}

pub(super) fn deletion_hook_runs_between_the_lives_of_a_collection(ingest: &Client) -> TestResult {
    let (tx, events) = mpsc::channel();
    let sink = Gate::default();
    sink.close();
    let options = from_cursor("c").on_delete({
        let tx = tx.clone();
        move |collection| Ok(tx.send(("deletion", collection.clone()))?)
    });
    let _all = ingest.subscribe_all(options, {
        let sink = sink.clone();
        move |collection, _| {
            sink.pass();
            Ok(tx.send(("batch", collection.clone()))?)
        }
    })?;
    append(ingest, "a", 2)?;
    sink.wait_until_blocked();
    ingest.collection("a").delete()?;
    append(ingest, "a", 1)?;
    assert!(events.recv_timeout(Duration::from_millis(300)).is_err());
    sink.open();

    for expected in [("batch", 0), ("deletion", 2), ("batch", 2)] {
        let (event, collection) = events.recv_timeout(ingest.timeout)?;
        assert_eq!((event, collection.last_deleted().0), expected);
        assert_eq!(collection, CollectionKey::new(StreamId::named("a"), LogOffset(0)));
    }

    // Once a deletion has been passed, the next life does not begin with another call.
    ingest.collection("a").delete()?;
    let (event, collection) = events.recv_timeout(ingest.timeout)?;
    assert_eq!((event, collection.name(), collection.last_deleted().0), ("deletion", None, 3));
    wait_until_consumed(ingest, "c");
    ingest.collection("a").delete()?;
    append(ingest, "a", 1)?;
    let (event, collection) = events.recv_timeout(ingest.timeout)?;
    assert_eq!((event, collection.name(), collection.last_deleted().0), ("batch", Some("a"), 3));
    Ok(())
}

pub(super) fn failing_deletion_hook_is_retried_and_shown(ingest: &Client) -> TestResult {
    let is_down = Arc::new(AtomicBool::new(true));
    let options = from_cursor("c").dead_letter(|_, _, _| panic!("a deletion is no dead letter")).on_delete({
        let is_down = Arc::clone(&is_down);
        move |collection| match is_down.load(Ordering::SeqCst) {
            true if collection.id() == StreamId::named("rejected") => Err(PermanentError::new("no").into()),
            true => fail(),
            false => Ok(()),
        }
    });
    let store = Store::default();
    let all = store.subscribe_without_hook(ingest, options.clone())?;
    for name in ["failing", "rejected"] {
        all.wait_for(name, append(ingest, name, 1)?, ingest.timeout)?;
        ingest.collection(name).delete()?;
    }
    let has_state = |name, state, error: &str| {
        all.status().unwrap().iter().any(|progress| {
            (progress.collection.id(), progress.state, progress.lag_records)
                == (StreamId::named(name), state, 1)
                && progress.last_error.as_deref() == Some(error)
        })
    };
    wait_until("one hook fails", || has_state("failing", SubscriptionState::Retrying, "the index is full"));
    wait_until("the other has stopped", || has_state("rejected", SubscriptionState::Stopped, "no"));

    let recreated = append(ingest, "failing", 1)?;
    all.wait_for("healthy", append(ingest, "healthy", 1)?, ingest.timeout)?;
    assert_eq!(
        store.rows()[&StreamId::named("failing")],
        [1].into(),
        "the new record must wait for the hook"
    );
    is_down.store(false, Ordering::SeqCst);
    all.wait_for("failing", recreated, ingest.timeout)?;

    assert_eq!(cursor_names(ingest, "rejected"), ["c"]);
    drop(all);
    let _all = store.subscribe_without_hook(ingest, options)?;
    wait_until_consumed(ingest, "c");
    assert!(cursor_names(ingest, "rejected").is_empty());
    Ok(())
}

pub(super) fn waiting_deletion_counts_as_lag(backend: &mut dyn Backend) -> TestResult {
    let ingest = Client::new(backend);
    register(&ingest, "c")?;
    append(&ingest, "a", 3)?;
    ingest.collection("a").cursor("plain").open()?;
    // The second deletion must not make the consumer miss the first.
    (0..2).try_for_each(|_| ingest.collection("a").delete())?;
    let ingest = Client::restart(backend)?.unwrap_or(ingest);

    assert_eq!(cursor_names(&ingest, "a"), ["c", "plain"]);
    let [backlog] = ingest.backlogs("c", 1)?[..] else { panic!("expected one backlog") };
    assert_eq!((backlog.stream, backlog.records, backlog.first_log_offset.0), (StreamId::named("a"), 1, 3));
    assert_eq!((ingest.backlogs("c", 2)?, ingest.backlogs("plain", 1)?), (vec![], vec![]));
    let cursors = ingest.status()?.cursors;
    wait_until("the deletion has an age", || {
        let lags = ingest.admin().lags(&cursors, &[]).unwrap();
        let [lag] = lags[..] else { panic!("expected one lag, found {lags:?}") };
        assert!(lag.is_deletion && lag.age < 100 * ingest.timeout, "{lag:?}");
        lag.age > Duration::ZERO
    });

    let error = ingest.collection("a").continue_at(LogOffset(10)).unwrap_err();
    assert!(error.to_string().contains("has yet to learn of its deletion"), "{error}");
    assert!(ingest.retire_cursor("c")?);
    assert!(ingest.collection("a").continue_at(LogOffset(10)).is_err());
    assert!(ingest.collection("a").cursor("plain").remove()?);
    assert_eq!((ingest.backlogs("c", 1)?, ingest.status()?.cursors), (vec![], vec![]));
    Ok(ingest.collection("a").continue_at(LogOffset(10))?)
}

pub(super) fn cursor_that_is_created_in_a_deleted_collection_is_removed(ingest: &Client) -> TestResult {
    let all = Store::default().subscribe(ingest, from_cursor("c"))?;
    all.wait_for("a", append(ingest, "a", 1)?, ingest.timeout)?;
    ingest.collection("a").delete()?;
    wait_until_consumed(ingest, "c");
    ingest.collection("a").cursor("c").open()?;
    wait_until("the cursor is removed", || cursor_names(ingest, "a").is_empty());
    Ok(())
}

pub(super) fn fork_of_a_recreated_collection_lacks_nothing(backend: &mut dyn Backend) -> TestResult {
    let ingest = Client::new(backend);
    register(&ingest, "c")?;
    append(&ingest, "source", 5)?;
    ingest.collection("source").delete()?;
    append(&ingest, "source", 2)?;
    ingest.collection("copy").set_attribute("owner", "acme")?;
    ingest.collection("source").fork("copy", LogOffset(1))?;
    ingest.collection("copy").fork("second copy", LogOffset(1))?;
    let ingest = Client::restart(backend)?.unwrap_or(ingest);
    assert_eq!(ingest.collection("copy").attribute("owner")?, Some(b"acme".to_vec()));

    let (tx, rx) = mpsc::channel();
    let (options, reports) =
        Reports::collect(from_cursor("c").on_delete(|collection| match collection.name() {
            Some("source") => Ok(()),
            _ => Err(PermanentError::new("a fork was not deleted").into()),
        }));
    let _all = ingest.subscribe_all(options, move |collection, entries| {
        let offsets = Vec::from_iter(entries.iter().map(|entry| entry.log_offset.0));
        Ok(tx.send((collection.name().map(str::to_owned), collection.last_deleted().0, offsets))?)
    })?;
    let batches = (0..3).map(|_| rx.recv_timeout(ingest.timeout)).collect::<Result<BTreeSet<_>, _>>()?;
    assert_eq!(
        batches,
        ["copy", "second copy", "source"].map(|name| (Some(name.into()), 5, vec![6, 7])).into()
    );
    assert_eq!(reports.of(Incident::LateStart), [""; 0]);
    Ok(())
}

pub(super) fn fork_of_a_purged_collection_gets_one_warning(ingest: &Client) -> TestResult {
    // The first start reports this collection, and no visit may do so again.
    ingest.collection("old").purge(append(ingest, "old", 7)?)?;
    let (options, reports) = Reports::collect(from_cursor("c").purge(true));
    let store = Store::default();
    let all = store.subscribe(ingest, options.clone())?;
    all.wait_for("old", append(ingest, "old", 1)?, ingest.timeout)?;
    append(ingest, "source", 5)?;
    ingest.collection("source").delete()?;
    all.wait_for("source", append(ingest, "source", 3)?, ingest.timeout)?;
    wait_until("the source is purged", || ingest.collection("source").log_offsets().unwrap().is_empty());

    // Neither fork has a record that would draw the consumer's attention.
    ingest.collection("source").fork("early", LogOffset(1))?;
    wait_until("the first fork is reported", || reports.of(Incident::LateStart).len() == 2);
    drop(all);
    ingest.collection("source").fork("late", LogOffset(1))?;
    let all = store.subscribe(ingest, options)?;
    wait_until("the second fork is reported", || reports.of(Incident::LateStart).len() == 3);
    wait_until_consumed(ingest, "c");
    for name in ["early", "late"] {
        all.wait_for(name, append(ingest, name, 1)?, ingest.timeout)?;
        assert_eq!(store.rows()[&StreamId::named(name)], [9].into());
    }

    let warnings = reports.of(Incident::LateStart);
    let expected = [
        "7 purged records of 1 collection",
        "3 purged records of stream \"early\"",
        "3 purged records of stream \"late\"",
    ];
    assert_eq!(warnings.len(), expected.len(), "{warnings:?}");
    assert!(warnings.iter().zip(expected).all(|(warning, text)| warning.contains(text)), "{warnings:?}");
    Ok(())
}

pub(super) fn rollback_wakes_an_idle_collection(ingest: &Client) -> TestResult {
    let store = Store::default();
    let mut all = store.subscribe(ingest, from_cursor("c"))?;
    let last = append(ingest, "a", 2)?;
    all.wait_for("a", last, ingest.timeout)?;
    let expected = store.rows();
    // After a restart, the consumer has no subscription to the collection.
    for is_restarted in [false, true, false] {
        if is_restarted {
            drop(all);
            all = store.subscribe(ingest, from_cursor("c"))?;
            all.wait_for("b", append(ingest, "b", 1)?, ingest.timeout)?;
        }
        store.0.lock().unwrap().clear();
        ingest.collection("a").cursor("c").rollback(SeqId(0))?;
        wait_until_consumed(ingest, "c");
        assert_eq!(store.rows(), expected);
    }

    store.0.lock().unwrap().clear();
    ingest.collection("a").cursor("c").rollback(SeqId(0))?;
    all.wait_for("a", last, ingest.timeout)?;
    assert_eq!(store.rows(), expected, "wait_for must wait for the replay");
    Ok(())
}

pub(super) fn rollback_restarts_a_stopped_collection(ingest: &Client) -> TestResult {
    let (tx, rx) = mpsc::channel();
    let all = ingest.subscribe_all(from_cursor("c").max_batch_records(1), move |_, entries| {
        tx.send(entries[0].log_offset.0)?;
        match entries[0].log_offset {
            LogOffset(2) => Err(PermanentError::new("no").into()),
            _ => Ok(()),
        }
    })?;
    let receive = || rx.recv_timeout(ingest.timeout).unwrap();
    let wait_for_stop =
        || wait_until("it stops", || all.status().unwrap()[0].state == SubscriptionState::Stopped);
    append(ingest, "a", 2)?;
    assert_eq!([receive(), receive()], [1, 2]);
    wait_for_stop();
    let cursor = ingest.collection("a").cursor("c");
    cursor.rollback(SeqId(0))?;
    assert_eq!([receive(), receive()], [1, 2]);
    wait_for_stop();
    // This leaves the backlog as it is.
    cursor.rollback(ingest.collection("a").cursors()?[0].seq_id)?;
    assert_eq!(receive(), 2);
    Ok(())
}

pub(super) fn producer_can_wait_for_a_cursor(ingest: &Client) -> TestResult {
    let cursor = ingest.collection("a").cursor("c");
    assert_err!(cursor.wait_for(SeqId(0), None), Error::Invalid(_));
    let first = append(ingest, "a", 1)?;
    let last = append(ingest, "a", 1)?;
    assert_err!(cursor.wait_for(SeqId(last.0 + (1 << 40)), None), Error::Diverged { .. });
    assert_err!(cursor.wait_for(first, Duration::from_millis(10)), Error::TimedOut { .. });
    cursor.advance(first)?;
    cursor.wait_for(first, Duration::ZERO)?;
    assert_err!(cursor.wait_for(last, Duration::ZERO), Error::TimedOut { .. });

    let waiter = crate::spawn_with(&cursor, move |cursor| cursor.wait_for(last, None));
    let all = Store::default().subscribe(ingest, from_cursor("c"))?;
    waiter.join().unwrap()?;
    drop(all);

    // The deletion moves the cursor to this record, which the consumer has never received.
    let unconsumed = append(ingest, "a", 1)?;
    let waiter = crate::spawn_with(&cursor, move |cursor| cursor.wait_for(unconsumed, None));
    ingest.collection("a").delete()?;
    assert_err!(waiter.join().unwrap(), Error::Deleted { .. });
    append(ingest, "a", 1)?;
    assert_err!(cursor.wait_for(unconsumed, None), Error::Deleted { .. });
    Ok(())
}

pub(super) fn dead_letters_are_logged_and_counted(ingest: &Client) -> TestResult {
    append(ingest, "a", 4)?;
    ingest.collection("a").delete()?;
    let (tx, letters) = mpsc::channel();
    let (options, reports) = Reports::collect(
        from_cursor("c")
            .dead_letter(move |collection, record, _| Ok(tx.send((collection.clone(), record.seq_id))?)),
    );
    let all = ingest.subscribe_all(options, |_, entries| {
        match entries.iter().any(|entry| entry.log_offset.0 > 5) {
            true => Err(PermanentError::new("wrong dimension").into()),
            false => Ok(()),
        }
    })?;
    all.wait_for("a", append(ingest, "a", 4)?, ingest.timeout)?;

    assert_eq!(all.dead_letters(), 3);
    assert_eq!(ingest.status()?.subscriptions.iter().map(|status| status.dead_letters).sum::<u64>(), 3);
    let (collection, seq_id) = letters.try_recv()?;
    assert_eq!((collection.name(), collection.last_deleted()), (Some("a"), LogOffset(4)));
    let [report] = &reports.of(Incident::DeadLetter)[..] else { panic!("the rate must be limited") };
    let start = format!("skipped the record with SeqId {seq_id} of collection \"a\"");
    assert!(report.starts_with(&start) && report.ends_with("wrong dimension"), "{report}");
    Ok(())
}

pub(super) fn options_of_subscribe_all_are_checked(ingest: &Client) -> TestResult {
    for options in
        [from_cursor("c").on_delete(|_| Ok(())), from_cursor("c").lease_timeout(Duration::from_secs(5))]
    {
        let error = ingest.collection("a").subscribe(options, |_| Ok(())).unwrap_err();
        assert!(error.to_string().contains("requires subscribe_all"), "{error}");
    }
    for timeout in [Duration::from_millis(999), Duration::MAX] {
        let error = ingest.subscribe_all(from_cursor("c").lease_timeout(timeout), |_, _| Ok(())).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
    }
    assert_eq!(ingest.status()?.cursors, []);
    Ok(())
}
