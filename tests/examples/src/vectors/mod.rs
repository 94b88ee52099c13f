//! The vector index must answer like an exhaustive search of the records that the log has committed.

mod flushes;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use stratalog::ingest::{Collection, Feed, FeedOptions, Ingest, IngestOptions, Operation, OperationRecord};
use stratalog::storage::MemoryStorage;
use stratalog::{SeqId, StreamId};
use testkit::faults::FaultyStorage;

use crate::crashes::{self, Result, Session};
use crate::examples::vector_index::VectorIndex;

const FLUSH_CURSOR: &str = "vector-index:flushed";
const DIMENSIONS: usize = 16;
const FLUSH_EVERY: usize = 6;
const MAX_BATCH_RECORDS: usize = 4;

#[test]
fn survives_power_cuts() {
    crashes::power_cuts(workload);
}

#[test]
fn survives_kills() {
    crashes::kills("vectors::survives_kills", workload);
}

#[test]
fn program_gives_the_same_answers_after_kills() {
    let program = |directory: &Path| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_vector_index"));
        command.arg(directory).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    };
    let answers = |directory: &Path| {
        let output = program(directory).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let expected = answers(tempfile::tempdir().unwrap().path());
    assert!(expected.starts_with(r#"libkf5i18n-dev is similar to ["libkf5i18n-dev", "#), "{expected}");

    let mut rng = crashes::seeded_rng();
    for _ in 0..crashes::rounds() {
        let directory = tempfile::tempdir().unwrap();
        for _ in 0..2 {
            let mut child = program(directory.path()).spawn().unwrap();
            let mut progress = BufReader::new(child.stderr.take().unwrap()).lines();
            progress.nth(rng.usize(5..12));
            child.kill().unwrap();
            child.wait().unwrap();
        }
        assert_eq!(answers(directory.path()), expected);
        let ingest = Ingest::open(directory.path().join("log")).unwrap();
        assert!(ingest.collection("packages").log_offsets().unwrap().is_empty());
    }
}

#[test]
fn failed_save_is_retried_without_applying_records_twice() {
    let ingest = Ingest::ephemeral().unwrap();
    let files = FaultyStorage::default();
    let collection = ingest.collection("vectors");
    // Applied a second time, the update would find the ID and replace its vector.
    let records = [
        OperationRecord::update("a").embedding([0.0, 1.0]),
        OperationRecord::add("a").embedding([1.0, 0.0]),
        OperationRecord::add("b").embedding([1.0, 1.0]),
    ];
    let last = collection.append(&records).unwrap().last_seq_id().unwrap();
    let files = Arc::new(files);
    // With a flush after every change, the feed could not even label the store.
    let index = VectorIndex::open(&ingest, files.clone(), 2, 2).unwrap();
    files.hooks.fail("rename", std::io::ErrorKind::Other);
    let feed = ingest.feed(index, "index").unwrap();
    wait_for_failure(&feed, "vectors");
    assert_eq!(collection.cursor(FLUSH_CURSOR).backlog().unwrap(), 3);
    files.hooks.heal();
    feed.wait_for("vectors", last, testkit::TIMEOUT).unwrap();
    assert_eq!(collection.cursor(FLUSH_CURSOR).backlog().unwrap(), 0);
    let saved = VectorIndex::open(&ingest, files, 2, 1).unwrap();
    assert_eq!(saved.search("vectors", &[1.0, 0.0], 3).unwrap(), ["a", "b"]);
}

#[test]
fn deleted_collection_stays_empty_after_a_restart() {
    let (ingest, files) = (Ingest::ephemeral().unwrap(), Arc::new(MemoryStorage::new()));
    let index = VectorIndex::open(&ingest, files.clone(), 2, 1).unwrap();
    let feed = ingest.feed(Arc::clone(&index), "index").unwrap();
    let seq_id =
        ingest.submit_embedding("vectors", &OperationRecord::add("a").embedding([1.0, 0.0])).unwrap();
    feed.wait_for("vectors", seq_id, None).unwrap();
    let saved = || {
        let index = VectorIndex::open(&Ingest::ephemeral().unwrap(), files.clone(), 2, 1).unwrap();
        index.search("vectors", &[1.0, 0.0], 1).unwrap()
    };
    assert_eq!(saved(), ["a"]);
    ingest.delete_log("vectors").unwrap();
    testkit::wait_until("the deletion has been delivered", || feed.status().unwrap().is_empty());
    assert_eq!(saved(), [""; 0]);
}

#[test]
fn wrong_dimensions_stop_the_index() {
    let ingest = Ingest::ephemeral().unwrap();
    let feed = ingest
        .feed(VectorIndex::open(&ingest, Arc::new(MemoryStorage::new()), 2, 1).unwrap(), "index")
        .unwrap();
    let collection = ingest.collection("vectors");
    collection.append(&[OperationRecord::add("a").embedding([1.0])]).unwrap();
    assert!(catch_up(&feed, &collection).unwrap_err().to_string().contains("a: expected 2 floats"));
}

fn wait_for_failure(feed: &Feed, collection: &str) {
    let id = StreamId::named(collection);
    testkit::wait_until("the collection's batch has failed", || {
        feed.status().unwrap().iter().any(|entry| entry.collection.id() == id && entry.last_error.is_some())
    });
}

fn vector(rng: &mut Rng) -> Vec<f32> {
    (0..DIMENSIONS).map(|_| rng.f32() - 0.5).collect()
}

/// Applies a step to the model, and returns its record.
fn advance(model: &mut BTreeMap<String, Vec<f32>>, mut rng: Rng) -> OperationRecord {
    let id = format!("id {}", rng.u8(..30));
    let vector = vector(&mut rng);
    let operation = [Operation::Add, Operation::Update, Operation::Upsert, Operation::Delete][rng.usize(..4)];
    match (operation, model.contains_key(&id)) {
        (Operation::Delete, _) => {
            model.remove(&id);
            return OperationRecord::delete(id);
        }
        (Operation::Add, true) | (Operation::Update, false) => {}
        _ => drop(model.insert(id.clone(), vector.clone())),
    }
    // The document makes the log fill segments.
    OperationRecord::new(operation, id).embedding(vector).document("x".repeat(rng.usize(..3_000)))
}

/// Waits for the index, but not for its retries.
fn catch_up(feed: &Feed, collection: &Collection) -> Result {
    let last = collection.stats()?.last_seq_id;
    if last == SeqId(0) {
        return Ok(());
    }
    // Until the feed has repaired what a crash has undone, it rightly reports errors.
    while !feed.wait_until_compared(Duration::from_millis(2))? {}
    loop {
        match feed.wait_for(collection.id(), last, Duration::from_millis(2)) {
            Err(stratalog::Error::TimedOut { .. }) => {}
            result => return Ok(result?),
        }
        if let Some(error) = feed.status()?.into_iter().find_map(|entry| entry.last_error) {
            return Err(error.into());
        }
    }
}

/// Checks that an exact search ranks every vector of the model, and nothing else, by its cosine to the query.
fn check(index: &VectorIndex, model: &BTreeMap<String, Vec<f32>>, query: &[f32]) {
    assert!(index.search("vectors", query, 100).unwrap().iter().all(|id| model.contains_key(id)));
    let mut found = index.search_exact("vectors", query, 100).unwrap();
    let dot = |a: &[f32], b: &[f32]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f32>();
    let scores = found.iter().filter_map(|id| model.get(id)).map(|v| dot(v, query) / dot(v, v).sqrt());
    assert!(scores.is_sorted_by(|a, b| a + 1e-4 >= *b), "wrong order: {found:?}");
    found.sort();
    assert_eq!(found, model.keys().cloned().collect::<Vec<_>>());
}

/// Checks that the log has only the records since about the last flush, however many it has had.
fn check_space(collection: &Collection) -> Result {
    // A flush is due after this many writes at the latest, each of which has at most a batch of records.
    let limit = (FLUSH_EVERY * MAX_BATCH_RECORDS) as u64;
    let unflushed = collection.cursor(FLUSH_CURSOR).backlog()?;
    assert!(unflushed < limit, "{unflushed} records are not flushed");
    collection.purge_consumed()?;
    let offsets = collection.log_offsets()?;
    assert_eq!(offsets.end.0 - offsets.start.0, unflushed, "flushed records remain");
    Ok(())
}

fn workload(session: &mut Session<'_>) -> Result {
    let ingest = IngestOptions::new().wrap(session.log.clone())?;
    let collection = ingest.collection("vectors");
    let index = VectorIndex::open(&ingest, Arc::clone(&session.files), DIMENSIONS, FLUSH_EVERY)?;
    let feed = ingest.feed(
        Arc::clone(&index),
        FeedOptions::new("index").purge(true).max_batch_records(MAX_BATCH_RECORDS),
    )?;
    let recovered = collection.log_offsets()?.end.previous().0;
    assert!(recovered >= session.floor, "lost the records after {recovered}");
    let mut model = BTreeMap::new();
    (1..=recovered).for_each(|step| drop(advance(&mut model, session.rng(step))));

    for step in recovered + 1..=recovered + session.steps {
        let mut rng = session.rng(!step);
        if step == recovered + 1 || rng.u8(..4) == 0 {
            catch_up(&feed, &collection)?;
            check(&index, &model, &vector(&mut rng));
            check_space(&collection)?;
        }
        collection.append(&[advance(&mut model, session.rng(step))])?;
        session.acknowledged(step);
    }
    Ok(())
}
