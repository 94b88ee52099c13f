//! Applies every record exactly once, even if the consumer crashes.
//!
//! Delivery is at least once. To get exactly-once effects, the consumer saves its state and the last applied
//! SeqId atomically, and resubscribes after that SeqId. It does not need a durable cursor to resume, but
//! advances one so that consumed records can be purged.
//!
//! The example runs two child processes that crash partway through. It then consumes the remaining records
//! and compares the result with a replay of the log.
//!
//! ```sh
//! cargo run --example exactly_once
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{self, Command};

use stratalog::ingest::{Ingest, LogRecord, Metadata, OperationRecord, Row, materialize};
use stratalog::storage::{DiskStorage, Storage};
use stratalog::{SeqId, StreamId, SubscribeOptions};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const COLLECTION: StreamId = StreamId::from_u128(0x00c0_ffee);
const RECORDS: u64 = 3_000;

fn main() -> Result<()> {
    // This prints the log's events, such as the failures of a consumer.
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    if let Some(directory) = std::env::args().nth(1) {
        return consume(Path::new(&directory), Some(800));
    }
    let directory = tempfile::tempdir()?;
    produce(directory.path())?;
    for session in 1..=2 {
        let status = Command::new(std::env::current_exe()?).arg(directory.path()).status()?;
        let state = State::load(directory.path())?;
        println!(
            "session {session}: {status}; applied up to SeqId {}, {} changes",
            state.seq_id, state.changes
        );
    }
    consume(directory.path(), None)?;
    check(directory.path())
}

/// Writes upserts and deletes for a small set of IDs.
fn produce(directory: &Path) -> Result<()> {
    let ingest = Ingest::open(directory.join("log"))?;
    let records: Vec<_> = (0..RECORDS)
        .map(|n| match n % 5 {
            4 => OperationRecord::delete(format!("id {}", n % 35)),
            _ => OperationRecord::upsert(format!("id {}", n % 35)).embedding([n as f32]),
        })
        .collect();
    for batch in records.chunks(50) {
        ingest.submit_embeddings(COLLECTION, batch)?;
    }
    Ok(ingest.close()?)
}

/// Applies all outstanding records, or exits without saving after `crash_after` of them.
fn consume(directory: &Path, crash_after: Option<u64>) -> Result<()> {
    let ingest = Ingest::open(directory.join("log"))?;
    let mut state = State::load(directory)?;
    let newest = ingest.collection(COLLECTION).stats()?.last_seq_id;
    if state.seq_id >= newest {
        return Ok(ingest.close()?);
    }
    // The cursor keeps unprocessed records from being purged. The saved state says where to resume.
    let cursor = ingest.collection(COLLECTION).cursor("indexer");
    cursor.open()?;
    let options = SubscribeOptions::new()
        .id("indexer")
        .start(state.seq_id)
        .end(newest)
        .max_batch_records(100)
        .max_batch_bytes(1 << 20);
    let directory = directory.to_owned();
    let crash_at = crash_after.map(|records| state.changes + records);
    let subscription = ingest.collection(COLLECTION).subscribe(options, move |records| {
        // Update a copy: if saving fails, the batch is redelivered and must see the old state.
        let mut next = state.clone();
        next.apply(records)?;
        if crash_at.is_some_and(|changes| next.changes >= changes) {
            // Simulate a crash by exiting without saving the state or closing the log.
            process::exit(137);
        }
        next.save(&directory)?;
        state = next;
        Ok(())
    })?;
    subscription.wait_for(newest, None)?;
    cursor.advance(newest)?;
    Ok(ingest.close()?)
}

/// Compares the saved state with a replay of the whole log.
fn check(directory: &Path) -> Result<()> {
    let actual = State::load(directory)?;
    let ingest = Ingest::open(directory.join("log"))?;
    let mut expected = State::default();
    expected.apply(&ingest.collection(COLLECTION).read(..)?.collect::<stratalog::Result<Vec<_>>>()?)?;
    if actual != expected {
        return Err(format!("expected {expected:?}, found {actual:?}").into());
    }
    println!(
        "{} changes applied, each exactly once; {} live IDs; cursor backlog: {}",
        actual.changes,
        actual.values.len(),
        ingest.collection(COLLECTION).cursor("indexer").backlog()?
    );
    Ok(ingest.close()?)
}

/// The current embedding of each ID, and the SeqId of the last applied record.
#[derive(Debug, Clone, Default, PartialEq)]
struct State {
    seq_id: SeqId,
    changes: u64,
    values: BTreeMap<String, Option<Vec<f32>>>,
}

impl State {
    fn apply(&mut self, records: &[LogRecord]) -> Result<()> {
        let ids: BTreeSet<_> = records.iter().map(|entry| entry.record.id()).collect();
        let changes = materialize(records, ids.into_iter().filter_map(|id| self.row(id)))?;
        for id in changes.deletes {
            self.values.remove(&id);
        }
        for row in changes.upserts {
            self.values.insert(row.id, row.embedding.map(|embedding| embedding.to_vec()));
        }
        // This count reveals any record that is applied twice.
        self.changes += records.len() as u64;
        self.seq_id = records.last().map_or(self.seq_id, |last| last.seq_id);
        Ok(())
    }

    fn row(&self, id: &str) -> Option<Row> {
        Some(Row {
            id: id.to_owned(),
            // The whole state is saved atomically, so one SeqId serves for all rows.
            seq_id: self.seq_id,
            embedding: self.values.get(id)?.clone().map(Into::into),
            document: None,
            uri: None,
            metadata: Metadata::new(),
        })
    }

    fn file(directory: &Path) -> PathBuf {
        directory.join("state")
    }

    fn load(directory: &Path) -> Result<State> {
        let Ok(text) = fs::read_to_string(State::file(directory)) else { return Ok(State::default()) };
        let (seq_id, changes, values) = serde_json::from_str(&text)?;
        Ok(State { seq_id: SeqId(seq_id), changes, values })
    }

    /// Replaces the state file atomically and durably.
    fn save(&self, directory: &Path) -> Result<()> {
        let temp_path = directory.join("state.tmp");
        let mut file = File::create(&temp_path)?;
        file.write_all(&serde_json::to_vec(&(self.seq_id.0, self.changes, &self.values))?)?;
        file.sync_all()?;
        fs::rename(&temp_path, State::file(directory))?;
        Ok(DiskStorage::existing(directory)?.sync_directory()?)
    }
}
