//! A consumer of many collections saves their cursors together, instead of blocking a worker for each.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{io, thread};

use stratalog::ingest::{Ingest, IngestOptions, OperationRecord, Subscriptions};
use stratalog::storage::MemoryStorage;
use stratalog::{LogOffset, PermanentError, SeqId, Start, SubscribeOptions, SubscriptionState};
use testkit::wrapped::{Gate, HookedStorage, no_hook};
use testkit::{TIMEOUT, quiet_options, wait_until};

/// A consumer with two workers, whose collections each have a second record. No sync has succeeded since its delivery began.
struct Stalled {
    ingest: Ingest,
    consumer: Subscriptions,
    /// Each collection with the SeqId of that record.
    collections: Vec<(String, SeqId)>,
    /// The number of those records that have been delivered.
    delivered: Arc<AtomicUsize>,
    disk: Gate,
    is_disk_broken: Arc<AtomicBool>,
}

impl Stalled {
    fn new(collections: usize) -> Self {
        let (disk, sink) = (Gate::default(), Gate::default());
        let is_disk_broken = Arc::new(AtomicBool::new(false));
        let ingest = open(disk.clone(), Arc::clone(&is_disk_broken));
        let delivered = Arc::new(AtomicUsize::new(0));
        // The lease cannot be renewed without a sync.
        let options =
            SubscribeOptions::from(Start::cursor("c")).purge(true).lease_timeout(Duration::from_secs(600));
        let consumer = ingest.subscribe_all(options, {
            let (sink, delivered) = (sink.clone(), Arc::clone(&delivered));
            move |_, entries| {
                sink.pass();
                delivered.fetch_add(entries.len(), Ordering::SeqCst);
                Ok(())
            }
        });
        let consumer = consumer.unwrap();

        let names: Vec<_> = (0..collections).map(|n| n.to_string()).collect();
        let append = |name: &String| ingest.submit_embedding(name, &OperationRecord::delete("a")).unwrap();
        names.iter().for_each(|name| consumer.wait_for(name, append(name), TIMEOUT).unwrap());
        // Only a turn without records passes the SeqIds of other streams, so all earlier turns have then ended.
        let end = ingest.log().unwrap().committed();
        names.iter().for_each(|name| consumer.wait_for(name, end, TIMEOUT).unwrap());
        delivered.store(0, Ordering::SeqCst);
        sink.close();
        let collections = names.iter().map(|name| (name.clone(), append(name))).collect();
        disk.close();
        sink.open();
        Stalled { ingest, consumer, collections, delivered, disk, is_disk_broken }
    }

    fn wait_for_deliveries(&self, count: usize) {
        wait_until("the records are delivered", || self.delivered.load(Ordering::SeqCst) >= count);
    }
}

/// Opens a log whose syncs wait for `disk`, and then fail if it `is_broken`.
fn open(disk: Gate, is_broken: Arc<AtomicBool>) -> Ingest {
    let before = move |operation: &str, _: &str| {
        if operation == "sync" {
            disk.pass();
            if is_broken.load(Ordering::SeqCst) {
                return Err(io::Error::other("injected"));
            }
        }
        Ok(())
    };
    let storage = HookedStorage::around(Arc::new(MemoryStorage::new()), Arc::new(before), no_hook());
    IngestOptions::new().log(quiet_options().max_callback_threads(2)).open_storage(Arc::new(storage)).unwrap()
}

/// Returns the number of collections whose cursor has passed the second record, which is purged.
fn saved(ingest: &Ingest, collections: &[(String, SeqId)]) -> usize {
    let is_saved = |(name, seq_id): &&(String, SeqId)| {
        let collection = ingest.collection(name);
        collection.cursor("c").get().unwrap().unwrap().seq_id == *seq_id
            && collection.purge_point().unwrap().unwrap().log_offset == LogOffset(2)
    };
    collections.iter().filter(is_saved).count()
}

#[test]
fn waiting_saves_need_no_worker_and_share_a_sync() {
    let stalled = Stalled::new(100);
    stalled.wait_for_deliveries(100);
    let Stalled { ingest, consumer, collections, disk, .. } = &stalled;
    assert_eq!(saved(ingest, collections), 0);
    let (name, seq_id) = &collections[99];
    let result = consumer.wait_for(name, *seq_id, Duration::from_millis(10));
    assert!(matches!(result, Err(stratalog::Error::TimedOut { .. })), "{result:?}");

    let syncs = || ingest.log().unwrap().stats().commits.syncs;
    let before = syncs();
    disk.open();
    wait_until("the cursors are saved", || saved(ingest, collections) == 100);
    // The last turn may be too late for the second save.
    assert!(syncs() - before <= 3, "{}", syncs() - before);
}

#[test]
fn deliveries_do_not_outrun_the_saves() {
    let stalled = Stalled::new(200);
    // One worker is saving its own cursor, and the other the full list.
    stalled.wait_for_deliveries(1 + 128);
    thread::sleep(Duration::from_millis(50));
    assert_eq!(stalled.delivered.load(Ordering::SeqCst), 1 + 128);
    stalled.disk.open();
    wait_until("the cursors are saved", || saved(&stalled.ingest, &stalled.collections) == 200);
    assert_eq!(stalled.delivered.load(Ordering::SeqCst), 200);
}

#[test]
fn stop_waits_for_the_saves() {
    let stalled = Stalled::new(20);
    stalled.wait_for_deliveries(20);
    let Stalled { ingest, consumer, collections, disk, .. } = stalled;
    let stopping = thread::spawn(move || {
        drop(consumer);
        saved(&ingest, &collections)
    });
    // This only gives the stop the time to begin.
    thread::sleep(Duration::from_millis(50));
    disk.open();
    assert_eq!(stopping.join().unwrap(), 20);
}

#[test]
fn failed_save_stops_each_of_its_collections() {
    let stalled = Stalled::new(20);
    stalled.wait_for_deliveries(20);
    stalled.is_disk_broken.store(true, Ordering::SeqCst);
    stalled.disk.open();
    let stopped = || {
        let mut statuses = stalled.consumer.status().unwrap();
        statuses.retain(|status| status.state == SubscriptionState::Stopped);
        statuses
    };
    wait_until("the collections have stopped", || stopped().len() == 20);
    for status in stopped() {
        assert!(status.last_error.as_ref().unwrap().contains("injected"), "{status:?}");
    }
    assert_eq!(saved(&stalled.ingest, &stalled.collections), 0);
}

#[test]
fn destructor_of_a_callback_does_not_delay_other_consumers() {
    struct SlowDrop(Gate);
    impl Drop for SlowDrop {
        fn drop(&mut self) {
            self.0.pass();
        }
    }
    let ingest = IngestOptions::new().log(quiet_options()).ephemeral().unwrap();
    let append = || ingest.submit_embedding("a", &OperationRecord::delete("a")).unwrap();
    let destructor = Gate::default();
    destructor.close();
    // The callback stops its own consumer, so it is dropped by a worker.
    let handle = Arc::new(Mutex::new(None::<Subscriptions>));
    let first = ingest.subscribe_all(Start::cursor("first"), {
        let (handle, slow) = (Arc::clone(&handle), SlowDrop(destructor.clone()));
        move |_, _| {
            let _ = &slow;
            drop(handle.lock().unwrap().take());
            Ok(())
        }
    });
    *handle.lock().unwrap() = Some(first.unwrap());
    append();
    destructor.wait_until_blocked();

    let second = ingest.subscribe_all(Start::cursor("second"), |_, _| Ok(())).unwrap();
    let result = second.wait_for("a", append(), TIMEOUT / 4);
    destructor.open();
    result.unwrap();
}

/// The search for the record shortens the batches. With eight consumers, they also share what they read.
#[test]
fn records_after_a_dead_letter_are_delivered_without_another_append() {
    let ingest = IngestOptions::new().log(quiet_options()).ephemeral().unwrap();
    let subscribe = |cursor: &str| {
        let options = SubscribeOptions::from(Start::cursor(cursor)).dead_letter(|_, _, _| Ok(()));
        let consumer = ingest.subscribe_all(options, |_, entries| {
            if entries.iter().any(|entry| entry.record.id() == "1") {
                return Err(PermanentError::new("rejected").into());
            }
            Ok(())
        });
        consumer.unwrap()
    };
    let records: Vec<_> = (0..20).map(|n| OperationRecord::delete(n.to_string())).collect();
    let (mut cursors, mut consumers) = (Vec::new(), Vec::new());
    for n in 0..9 {
        cursors.push(ingest.collection("a").cursor(n.to_string()));
        consumers.push(subscribe(&n.to_string()));
        let last = ingest.submit_embeddings("a", &records).unwrap()[19];
        // `wait_for` would wake the subscription.
        wait_until("every consumer has reached the end", || {
            cursors.iter().all(|cursor| cursor.get().unwrap().is_some_and(|cursor| cursor.seq_id == last))
        });
    }
}
