//! Records and collections that the checks use.

use super::Checked;
use super::client::Client;
use super::ensure::{ensure, ensure_eq};
use stratalog::Appended;
use stratalog::SubscribeOptions;
use stratalog::ingest::{LogRecord, OperationRecord};
use stratalog::{SeqId, StreamId};

/// A collection of that number.
pub(super) fn collection(n: u64) -> StreamId {
    StreamId::from_u128(0xc011_0000_0000_4000_8000_0000_0000_0000 | u128::from(n))
}

/// A record that says which one it is.
pub(super) fn record(n: u64) -> OperationRecord {
    OperationRecord::upsert(format!("id {n}")).embedding([n as f32, -0.5]).metadata_entry("n", n as i64)
}

pub(super) fn records(numbers: std::ops::Range<u64>) -> Vec<OperationRecord> {
    numbers.map(record).collect()
}

/// Submits records, gets them live, reads them again, and compares all three.
pub(super) fn come_back(ingest: &Client, submitted: &[OperationRecord]) -> Checked {
    let mut live = ingest.seen(1, SubscribeOptions::new())?;
    let seq_ids = ingest.submit_embeddings(collection(1), submitted)?;
    ensure_eq!(seq_ids.len(), submitted.len(), "SeqIds returned");
    let live = live.take(submitted.len())?;
    let read_back = ingest.read(1)?;
    ensure_eq!(read_back.len(), submitted.len(), "records read back");
    for (k, expected) in submitted.iter().enumerate() {
        for (way, found) in [("live", live.get(k)), ("read back", read_back.get(k))] {
            let found = found.ok_or("a record is missing")?;
            ensure_eq!(found.seq_id, seq_ids[k], "SeqId of record {k}, {way}");
            ensure_eq!(&found.to_record(), expected, "record {k}, {way}");
        }
    }
    ensure!(live == read_back, "records live and read back differ: {live:?} and {read_back:?}");
    Ok(())
}

/// The SeqIds of a range.
pub(super) fn numbers(range: std::ops::RangeInclusive<u64>) -> Vec<SeqId> {
    range.map(SeqId).collect()
}

/// The SeqIds that a batch got.
pub(super) fn given(appended: Appended) -> Vec<SeqId> {
    appended.seq_ids().collect()
}

pub(super) fn seq_ids(records: &[LogRecord]) -> Vec<SeqId> {
    records.iter().map(|record| record.seq_id).collect()
}

pub(super) fn ids(records: &[LogRecord]) -> Vec<String> {
    records.iter().map(|record| record.record.id().to_owned()).collect()
}
