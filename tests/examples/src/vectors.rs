//! The vector index must answer like an exhaustive search of the records that the log has committed.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use stratalog::ingest::{Collection, Ingest, IngestOptions, Operation, OperationRecord};
use stratalog::storage::MemoryStorage;
use testkit::faults::FaultyStorage;

use crate::crashes::{self, Result, Session};
use crate::examples::vector_index::VectorIndex;

const DIMENSIONS: usize = 16;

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
    // The first call looks for the saved index.
    files.hooks.fail_nth(2, false);
    let index = VectorIndex::open(&ingest, "vectors", Arc::new(files), 2, 1).unwrap();
    index.subscription.wait_for(last, None).unwrap();
    assert_eq!(index.subscription.status().failures, 1);
    assert_eq!(index.search(&[1.0, 0.0], 3).unwrap(), ["a", "b"]);
    assert_eq!(collection.read(..).unwrap().count(), 0, "the saved records must be purged");
}

#[test]
fn wrong_dimensions_stop_the_index() {
    let ingest = Ingest::ephemeral().unwrap();
    let index = VectorIndex::open(&ingest, "vectors", Arc::new(MemoryStorage::new()), 2, 1).unwrap();
    let collection = ingest.collection("vectors");
    collection.append(&[OperationRecord::add("a").embedding([1.0])]).unwrap();
    assert!(catch_up(&index, &collection).unwrap_err().to_string().contains("a: expected 2 floats"));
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
fn catch_up(index: &VectorIndex, collection: &Collection) -> Result {
    loop {
        match index.subscription.wait_for(collection.stats()?.last_seq_id, Duration::from_millis(2)) {
            Err(stratalog::Error::TimedOut { .. }) => {}
            result => return Ok(result?),
        }
        if let Some(error) = index.subscription.status().last_error {
            return Err(error.into());
        }
    }
}

/// Checks that an exact search ranks every vector of the model, and nothing else, by its cosine to the query.
fn check(index: &VectorIndex, model: &BTreeMap<String, Vec<f32>>, query: &[f32]) {
    assert!(index.search(query, 100).unwrap().iter().all(|id| model.contains_key(id)));
    let mut found = index.search_exact(query, 100).unwrap();
    let dot = |a: &[f32], b: &[f32]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f32>();
    let scores = found.iter().filter_map(|id| model.get(id)).map(|v| dot(v, query) / dot(v, v).sqrt());
    assert!(scores.is_sorted_by(|a, b| a + 1e-4 >= *b), "wrong order: {found:?}");
    found.sort();
    assert_eq!(found, model.keys().cloned().collect::<Vec<_>>());
}

fn workload(session: &mut Session<'_>) -> Result {
    let ingest = IngestOptions::new().wrap(session.log.clone())?;
    let collection = ingest.collection("vectors");
    let index = VectorIndex::open(&ingest, "vectors", Arc::clone(&session.files), DIMENSIONS, 6)?;
    let recovered = collection.log_offsets()?.end.previous().0;
    assert!(recovered >= session.floor, "lost the records after {recovered}");
    let mut model = BTreeMap::new();
    (1..=recovered).for_each(|step| drop(advance(&mut model, session.rng(step))));

    for step in recovered + 1..=recovered + session.steps {
        let mut rng = session.rng(!step);
        if step == recovered + 1 || rng.u8(..4) == 0 {
            catch_up(&index, &collection)?;
            check(&index, &model, &vector(&mut rng));
        }
        collection.append(&[advance(&mut model, session.rng(step))])?;
        session.acknowledged(step);
    }
    Ok(())
}
