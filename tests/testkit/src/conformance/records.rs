//! Records round-trip bit for bit, whether they are delivered live or read from storage.

use stratalog::SubscribeOptions;
use stratalog::ingest::{LogRecord, Operation, OperationRecord};

use super::support::*;
use super::{Backend, TestResult};
use crate::records::edge_cases;

/// Submits `records` and checks that both a live subscriber and a later read return them unchanged.
fn check_round_trip(ingest: &Client, records: &[OperationRecord]) -> TestResult {
    let mut live = ingest.subscriber(1, SubscribeOptions::new())?;
    let assigned = ingest.submit_embeddings(collection(1), records)?;
    let delivered = live.take(records.len())?;
    assert_eq!(seq_ids(&delivered), assigned);
    assert_eq!(delivered.iter().map(LogRecord::to_record).collect::<Vec<_>>(), records);
    assert_eq!(ingest.read(1)?, delivered);
    Ok(())
}

pub(super) fn operations_round_trip(ingest: &Client) -> TestResult {
    let batch: Vec<_> = Operation::ALL
        .iter()
        .map(|operation| {
            let mut sample = record(operation.code().into()).document("a document").uri("file:///a");
            sample.operation = *operation;
            sample
        })
        .chain(Operation::ALL.iter().copied().map(|operation| OperationRecord::new(operation, "bare")))
        .collect();
    check_round_trip(ingest, &batch)
}

pub(super) fn edge_cases_round_trip(ingest: &Client) -> TestResult {
    let batch: Vec<_> = edge_cases().into_iter().map(|(_, record)| record).collect();
    check_round_trip(ingest, &batch)
}

pub(super) fn live_and_stored_records_are_identical(ingest: &Client) -> TestResult {
    let mut live = ingest.subscriber(1, SubscribeOptions::new())?;
    for n in 0..20 {
        ingest.submit(1, n * 5..n * 5 + 1 + n % 5)?;
        ingest.submit_embedding(collection(2), &record(n))?;
    }
    let stored = ingest.read(1)?;
    let live = live.take(stored.len())?;
    assert_eq!(live, stored);
    for (live, stored) in live.iter().zip(&stored) {
        assert_eq!(live.record.payload(), stored.record.payload());
    }
    Ok(())
}

pub(super) fn records_survive_restart(backend: &mut dyn Backend) -> TestResult {
    let ingest = Client::new(backend);
    for n in 0..10 {
        ingest.submit(n % 2, n * 3..n * 3 + 3)?;
    }
    let before = ingest.read(1)?;
    drop(ingest);
    let Some(ingest) = Client::restart(backend)? else { return Ok(()) };
    assert_eq!(ingest.read(1)?, before);
    Ok(())
}
