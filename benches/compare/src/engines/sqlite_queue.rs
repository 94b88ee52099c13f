//! A queue on SQLite with Chroma's design: a row for each record, with the vector as a blob and the metadata as JSON.
//!
//! The consumer reads through its own connection, so that it blocks no producer. It then saves its position and deletes
//! the rows in one transaction.

use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use anyhow::{Context, Result, anyhow, ensure};
use parking_lot::{Condvar, Mutex};
use rusqlite::{Connection, Row, params};
use stratalog::ingest::{Operation, OperationRecord, parse_metadata, write_metadata};
use stratalog_bench::ingest::{Consumer, IngestQueue};

use super::sqlite::connect;

/// The most records in a delivery, which is also stratalog's default.
const MAX_BATCH_RECORDS: i64 = 1024;

const SCHEMA: &str = "
    CREATE TABLE queue (
        seq_id INTEGER PRIMARY KEY, operation INTEGER NOT NULL, topic TEXT NOT NULL, id TEXT NOT NULL,
        vector BLOB, document TEXT, metadata TEXT
    );
    CREATE TABLE cursor (seq_id INTEGER NOT NULL);
    INSERT INTO cursor VALUES (0);
";
const INSERT: &str = "INSERT INTO queue (operation, topic, id, vector, document, metadata) VALUES (?1, 'packages', ?2, ?3, ?4, ?5)";
const SELECT: &str = "
    SELECT seq_id, operation, id, vector, document, metadata FROM queue
    WHERE seq_id > ?1 AND topic = 'packages' ORDER BY seq_id LIMIT ?2
";

pub(super) struct SqliteQueue {
    shared: Arc<Shared>,
    consumer: JoinHandle<Result<()>>,
}

struct Shared {
    writer: Mutex<Connection>,
    progress: Mutex<Progress>,
    changed: Condvar,
}

#[derive(Default)]
struct Progress {
    submitted: i64,
    consumed: i64,
    is_stopped: bool,
}

impl SqliteQueue {
    pub(super) fn open(dir: &Path, consumer: Consumer) -> Result<Box<dyn IngestQueue>> {
        let writer = connect(dir, true)?;
        writer.execute_batch(SCHEMA)?;
        let reader = connect(dir, true)?;
        let shared = Arc::new(Shared {
            writer: Mutex::new(writer),
            progress: Mutex::default(),
            changed: Condvar::new(),
        });
        let thread_shared = Arc::clone(&shared);
        let consumer = thread::Builder::new().spawn(move || {
            let result = thread_shared.consume(&reader, consumer);
            thread_shared.update(|progress| progress.is_stopped = true);
            result
        })?;
        Ok(Box::new(Self { shared, consumer }))
    }
}

impl IngestQueue for SqliteQueue {
    fn submit(&self, records: &[OperationRecord]) -> Result<()> {
        // Encoding does not need the lock.
        let encoded = records.iter().map(encode).collect::<Result<Vec<_>>>()?;
        let mut writer = self.shared.writer.lock();
        let transaction = writer.transaction()?;
        let mut insert = transaction.prepare_cached(INSERT)?;
        for (record, Encoded { vector, metadata }) in records.iter().zip(encoded) {
            insert.execute(params![record.operation.code(), record.id, vector, record.document, metadata])?;
        }
        drop(insert);
        transaction.commit()?;
        self.shared.update(|progress| progress.submitted = writer.last_insert_rowid());
        Ok(())
    }

    fn drain(&self) -> Result<()> {
        let mut progress = self.shared.progress.lock();
        while progress.consumed < progress.submitted {
            ensure!(!progress.is_stopped, "the consumer has failed");
            self.shared.changed.wait(&mut progress);
        }
        Ok(())
    }

    fn close(self: Box<Self>) -> Result<()> {
        self.shared.update(|progress| progress.is_stopped = true);
        self.consumer.join().map_err(|_| anyhow!("the consumer panicked"))?
    }
}

impl Shared {
    fn update(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.progress.lock());
        self.changed.notify_all();
    }

    /// Waits for a record that has not been consumed. Returns the consumer's position, or `None` once it is stopped.
    fn wait_for_records(&self) -> Option<i64> {
        let mut progress = self.progress.lock();
        while progress.consumed >= progress.submitted && !progress.is_stopped {
            self.changed.wait(&mut progress);
        }
        (!progress.is_stopped).then_some(progress.consumed)
    }

    fn consume(&self, reader: &Connection, mut consumer: Consumer) -> Result<()> {
        let mut select = reader.prepare(SELECT)?;
        while let Some(mut position) = self.wait_for_records() {
            let mut rows = select.query([position, MAX_BATCH_RECORDS])?;
            while let Some(row) = rows.next()? {
                position = row.get(0)?;
                consumer(decode(row)?);
            }
            let mut writer = self.writer.lock();
            let transaction = writer.transaction()?;
            transaction.prepare_cached("UPDATE cursor SET seq_id = ?1")?.execute([position])?;
            // As in Chroma, the last row stays, or SQLite would use its number again.
            transaction.prepare_cached("DELETE FROM queue WHERE seq_id < ?1")?.execute([position])?;
            transaction.commit()?;
            self.update(|progress| progress.consumed = position);
        }
        Ok(())
    }
}

/// The columns that a record does not have in their stored form.
struct Encoded {
    vector: Option<Vec<u8>>,
    metadata: Option<String>,
}

fn encode(record: &OperationRecord) -> Result<Encoded> {
    let values = record.embedding.as_ref().map(|embedding| embedding.to_vec());
    let vector = values.map(|values| values.into_iter().flat_map(f32::to_le_bytes).collect());
    let metadata = record.metadata.as_ref().map(|metadata| {
        let mut json = Vec::new();
        write_metadata(&mut json, metadata)?;
        anyhow::Ok(String::from_utf8(json)?)
    });
    Ok(Encoded { vector, metadata: metadata.transpose()? })
}

fn decode(row: &Row<'_>) -> Result<OperationRecord> {
    let operation = Operation::from_code(row.get(1)?).context("unknown operation")?;
    let mut record = OperationRecord::new(operation, row.get::<_, String>(2)?);
    if let Some(bytes) = row.get_ref(3)?.as_blob_or_null()? {
        record =
            record.embedding(bytes.as_chunks().0.iter().copied().map(f32::from_le_bytes).collect::<Vec<_>>());
    }
    record.document = row.get(4)?;
    if let Some(json) = row.get_ref(5)?.as_str_or_null()? {
        record.metadata = Some(parse_metadata(json)?);
    }
    Ok(record)
}
