//! A record says when it was submitted, in every form.

use std::time::{SystemTime, UNIX_EPOCH};

use stratalog::StreamId;
use stratalog::ingest::{Ingest, OperationRecord, Producer};
use stratalog::storage::{MemoryStorage, Storage};

const COLLECTION: StreamId = StreamId::from_u128(7);

fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros() as i64
}

#[test]
fn records_carry_the_time_of_their_submit_in_memory_as_on_disk() {
    let directory = tempfile::tempdir().unwrap();
    for ingest in [Ingest::ephemeral().unwrap(), Ingest::open(directory.path()).unwrap()] {
        let mut before = now();
        for n in 0..3 {
            let seq_id = ingest.submit_embedding(COLLECTION, &OperationRecord::add(format!("{n}"))).unwrap();
            let after = now();
            let record = ingest.log().unwrap().reader(seq_id..).unwrap().next_record().unwrap().unwrap();
            let found = record.unix_micros;
            assert!((before..=after).contains(&found), "{found} is not from {before} to {after}");
            before = found;
        }
        let backlog = ingest.backlogs("c", 1).unwrap();
        assert!((now() - backlog[0].first_unix_micros) < 3_600_000_000, "{backlog:?}");
    }
}

#[test]
fn two_storages_in_memory_with_the_system_clock_get_different_random_numbers() {
    // The id of a log and what marks each use of a file are made of these.
    let storage = MemoryStorage::with_system_clock();
    let others = [MemoryStorage::with_system_clock(), storage.copy().unwrap()];
    assert!(others.iter().all(|other| other.random() != storage.random()));
    assert!(others.iter().all(|other| (other.unix_micros() - now()).abs() < 3_600_000_000));
}
