//! The ages of backlogs in a local log, and what it costs to find them.

use std::sync::Arc;
use std::time::Duration;

use stratalog::ingest::{Ingest, IngestOptions, OperationRecord};
use stratalog::internal::CHROMA_RETENTION_CURSOR;
use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{LogOffset, Maintenance, Options, ReadMode, Start};
use testkit::clock::ClockedStorage;
use testkit::wrapped::{ReadCounter, WrappedStorage};

const SECOND: i64 = 1_000_000;

fn open(storage: &(impl Storage + Clone + 'static)) -> Ingest {
    let options = Options::new().maintenance(Maintenance::Caller).read_mode(ReadMode::Positioned);
    let ingest = IngestOptions::new().wrap(testkit::open(&options, storage)).unwrap();
    drop(ingest.subscribe_all(Start::cursor("indexer"), |_, _| Ok(())).unwrap());
    ingest
}

/// Returns the cursor, collection and age of each lag.
fn lags(ingest: &Ingest) -> Vec<(String, String, Duration)> {
    let cursors = ingest.status().unwrap().cursors;
    let collections = ingest.collections().unwrap();
    let lags = ingest.admin().lags(&cursors, &collections).unwrap();
    lags.iter().map(|lag| (lag.cursor.to_owned(), lag.name.unwrap().to_owned(), lag.age)).collect()
}

#[test]
fn oldest_backlog_comes_first_and_no_age_is_negative() {
    let clock = ClockedStorage::at(1_000 * SECOND);
    let ingest = open(&clock);
    let append = |name| {
        let seq_id = ingest.submit_embedding(name, &OperationRecord::add("a")).unwrap();
        clock.advance(SECOND);
        seq_id
    };
    ingest.collection("quiet").cursor(CHROMA_RETENTION_CURSOR).open().unwrap();
    ingest.collection("behind").cursor("audit").open().unwrap();
    for name in ["quiet", "behind"] {
        ingest.collection(name).cursor("indexer").advance(append(name)).unwrap();
    }
    append("unvisited");
    append("behind");
    let expected = [("audit", "behind", 3), ("indexer", "unvisited", 2), ("indexer", "behind", 1)];
    assert_eq!(
        lags(&ingest),
        expected.map(|(cursor, name, age)| (cursor.into(), name.into(), Duration::from_secs(age)))
    );

    clock.advance(-100 * SECOND);
    assert!(lags(&ingest).iter().map(|(.., age)| *age).eq([Duration::ZERO; 3]));
}

#[test]
fn ages_cost_no_read_for_idle_collections_and_only_a_header_for_others() {
    let storage = WrappedStorage::new(Arc::new(MemoryStorage::new()), ReadCounter::default());
    let ingest = open(&storage);
    let batch = vec![OperationRecord::add("a").document("x".repeat(10_000)); 10];
    for n in 0..20 {
        let seq_ids = ingest.submit_embeddings(format!("idle-{n}"), &batch).unwrap();
        ingest.collection(format!("idle-{n}")).cursor("indexer").advance(seq_ids[9]).unwrap();
    }
    assert_eq!(storage.count(|| assert_eq!(lags(&ingest), [])), 0);

    ingest.submit_embeddings("lagging", &batch).unwrap();
    // The first read of any stream adds the new frames to the index of the active segment.
    ingest.collection("idle-0").last_record().unwrap();
    let scrape = storage.count(|| assert_eq!(lags(&ingest).len(), 1));
    let poll = storage.count(|| assert_eq!(ingest.backlogs("indexer", 1).unwrap().len(), 1));
    assert!((1..5_000).contains(&scrape) && (1..5_000).contains(&poll), "{scrape} and {poll} bytes");
}

#[test]
fn age_of_an_offset_before_the_first_record_does_not_read_that_record() {
    let storage = WrappedStorage::new(Arc::new(MemoryStorage::new()), ReadCounter::default());
    let ingest = open(&storage);
    let large = ingest.collection("large");
    large.append(&[OperationRecord::add("a").document("x".repeat(1 << 20))]).unwrap();
    large.last_record().unwrap();
    let bytes = storage.count(|| _ = ingest.admin().ages(&[(large.id(), LogOffset(0)); 10]).unwrap());
    assert!(bytes < 50_000, "{bytes} bytes");
}
