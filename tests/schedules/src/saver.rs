//! The collections of one consumer leave their saves to one worker.

use std::sync::Arc;

use stratalog::ingest::{Ingest, IngestOptions, OperationRecord, Subscriptions};
use stratalog::{SeqId, Start};

use crate::disk::Disk;
use crate::harness::{Deliveries, explore, open, options};

const COLLECTIONS: [&str; 3] = ["a", "b", "c"];

/// Starts a consumer, and appends two records to each collection. Returns once the first of each has been delivered.
fn start(disk: &Disk) -> (Ingest, Subscriptions, Arc<Deliveries>) {
    let ingest = IngestOptions::new().wrap(open(&options(), disk)).unwrap();
    let append = |name| ingest.submit_embedding(name, &OperationRecord::delete("x")).unwrap();
    COLLECTIONS.into_iter().for_each(|name| _ = append(name));
    let deliveries = Arc::new(Deliveries::default());
    let sink = Arc::clone(&deliveries);
    let consumer = ingest.subscribe_all(Start::cursor("c"), move |_, entries| {
        sink.record_seq_ids(entries.iter().map(|entry| entry.seq_id));
        Ok(())
    });
    deliveries.wait(COLLECTIONS.len());
    COLLECTIONS.into_iter().for_each(|name| _ = append(name));
    (ingest, consumer.unwrap(), deliveries)
}

/// Asserts that the cursors have passed exactly the delivered records, each of which was delivered once.
fn assert_saved(ingest: &Ingest, deliveries: &Deliveries) {
    let passed = |name| {
        let collection = ingest.collection(name);
        let cursor = collection.cursor("c").get().unwrap().unwrap();
        collection.read(..=cursor.seq_id).unwrap().map(|entry| entry.unwrap().seq_id)
    };
    let mut saved: Vec<_> = COLLECTIONS.into_iter().flat_map(passed).collect();
    let mut delivered: Vec<_> = deliveries.seq_ids().into_iter().map(SeqId).collect();
    saved.sort();
    delivered.sort();
    assert_eq!(saved, delivered);
}

#[test]
fn records_that_arrive_during_a_save_are_delivered() {
    explore(|| {
        let (ingest, consumer, deliveries) = start(&Disk::default());
        deliveries.wait(2 * COLLECTIONS.len());
        drop(consumer);
        assert_saved(&ingest, &deliveries);
        ingest.close().unwrap();
    });
}

#[test]
fn stop_saves_what_was_delivered() {
    explore(|| {
        let (ingest, consumer, deliveries) = start(&Disk::default());
        drop(consumer);
        assert_saved(&ingest, &deliveries);
        ingest.close().unwrap();
    });
}

#[test]
fn close_saves_what_was_delivered() {
    explore(|| {
        let disk = Disk::default();
        let (ingest, consumer, deliveries) = start(&disk);
        ingest.close().unwrap();
        drop(consumer);
        let reopened = IngestOptions::new().wrap(open(&options(), &disk)).unwrap();
        assert_saved(&reopened, &deliveries);
        reopened.close().unwrap();
    });
}
