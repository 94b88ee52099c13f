//! A collection must have its name whenever it has records.

use shuttle::rand::{Rng, thread_rng};
use stratalog::ingest::{Ingest, IngestOptions, OperationRecord};
use stratalog::{Durability, Maintenance, Start};

use crate::disk::Disk;
use crate::harness::{explore, join_all, open, options, spawn_with};

/// Returns a durable or buffered log in which the collection "a" has a record.
fn new_ingest() -> Ingest {
    let durability = if thread_rng().gen_bool(0.5) { Durability::Sync } else { Durability::Buffered(None) };
    let options = options().durability(durability).maintenance(Maintenance::Caller);
    let ingest = IngestOptions::new().wrap(open(&options, &Disk::default())).unwrap();
    append(&ingest);
    ingest
}

fn append(ingest: &Ingest) -> stratalog::SeqId {
    ingest.submit_embedding("a", &OperationRecord::delete("x")).unwrap()
}

#[test]
fn append_beside_a_deletion_keeps_the_name() {
    explore(|| {
        let ingest = new_ingest();
        let assert_named = || assert!(ingest.collections().unwrap().iter().all(|info| info.name.is_some()));
        let threads = [
            spawn_with(&ingest, |ingest| _ = append(&ingest)),
            spawn_with(&ingest, |ingest| ingest.delete_log("a").unwrap()),
        ];
        assert_named();
        // A deletion must not be visible before the records that it covers.
        let purged = ingest.collection("a").purge_point().unwrap();
        assert!(purged.is_none_or(|point| point.seq_id <= ingest.log().unwrap().committed()));
        join_all(threads);
        assert_named();
    });
}

#[test]
fn consumer_of_all_gets_a_recreated_collection_by_name() {
    explore(|| {
        let ingest = new_ingest();
        let options = stratalog::SubscribeOptions::from(Start::cursor("c")).on_delete(|_| Ok(()));
        let all = ingest.subscribe_all(options, |collection, _| match collection.name() {
            Some(_) => Ok(()),
            None => Err(stratalog::PermanentError::new("the collection has no name").into()),
        });
        let all = all.unwrap();
        ingest.delete_log("a").unwrap();
        all.wait_for("a", append(&ingest), None).unwrap();
        drop(all);
        ingest.close().unwrap();
    });
}
