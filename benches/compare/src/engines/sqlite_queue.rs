//! A queue on SQLite with Chroma's design: a row for each record, with the vector as a blob and the metadata as JSON.
//!
//! The consumer reads through its own connection, so that it blocks no producer. It reads all topics in the order of the
//! primary key. Every [`SAVE_INTERVAL`] records, it saves their cursors and deletes the rows in one transaction. No query
//! needs an index on the topic, which would only slow the writes.

use std::collections::BTreeMap;
use std::iter::once;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender, SyncSender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use parking_lot::{Condvar, Mutex};
use rusqlite::{Connection, Row, params};
use stratalog::ingest::{Operation, OperationRecord, parse_metadata, write_metadata};
use stratalog_bench::ingest::{Consumer, IngestQueue, QueueConfig, collection_name};

use super::sqlite::connect;

/// The most records in a delivery, which is also stratalog's default.
const MAX_BATCH_RECORDS: i64 = 1024;

/// The least number of records between two saves of the cursors. A save after each delivery would compete with a lone
/// producer for the write lock, so that the result would depend on the scheduler.
const SAVE_INTERVAL: i64 = 100;

const SCHEMA: &str = "
    CREATE TABLE queue (
        seq_id INTEGER PRIMARY KEY, operation INTEGER NOT NULL, topic TEXT NOT NULL, id TEXT NOT NULL,
        vector BLOB, document TEXT, metadata TEXT
    );
    CREATE TABLE cursors (topic TEXT PRIMARY KEY, seq_id INTEGER NOT NULL) WITHOUT ROWID;
";
const INSERT: &str =
    "INSERT INTO queue (operation, topic, id, vector, document, metadata) VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
const SELECT: &str = "
    SELECT seq_id, operation, id, vector, document, metadata, topic FROM queue
    WHERE seq_id > ?1 ORDER BY seq_id LIMIT ?2
";
const SAVE_CURSOR: &str = "INSERT INTO cursors VALUES (?1, ?2) ON CONFLICT (topic) DO UPDATE SET seq_id = ?2";
/// As in Chroma, the last row stays, or SQLite would use its number again.
const DELETE: &str = "DELETE FROM queue WHERE seq_id < ?1";

pub(super) struct SqliteQueue {
    shared: Arc<Shared>,
    writer: Writer,
    threads: Vec<JoinHandle<Result<()>>>,
}

struct Shared {
    connection: Mutex<Connection>,
    /// The time that is added to each commit. The syncs of a checkpoint are not delayed, which favors SQLite.
    sync_delay: Duration,
    progress: Mutex<Progress>,
    changed: Condvar,
}

#[derive(Default)]
struct Progress {
    submitted: i64,
    consumed: i64,
    is_stopped: bool,
}

/// An atomic change to the database.
enum Change {
    Submit {
        topic: String,
        rows: Vec<Encoded>,
    },
    /// Saves the cursors that have moved, and deletes the rows before `position`.
    Acknowledge {
        cursors: BTreeMap<String, i64>,
        position: i64,
    },
}

/// A change, and the channel that receives the result of [`apply`] after the commit.
type Request = (Change, SyncSender<i64>);

#[derive(Clone)]
enum Writer {
    /// The calling thread commits each change in its own transaction.
    Direct(Arc<Shared>),
    /// A thread commits all waiting changes in one transaction.
    Grouped(Sender<Request>),
}

impl Writer {
    /// Blocks until `change` is durable, and returns the result of [`apply`].
    fn write(&self, change: Change) -> Result<i64> {
        match self {
            Self::Direct(shared) => Ok(shared.commit([change])?[0]),
            Self::Grouped(requests) => {
                let (reply, committed) = mpsc::sync_channel(1);
                ensure!(requests.send((change, reply)).is_ok(), "the writer has failed");
                committed.recv().context("the writer has failed")
            }
        }
    }
}

impl SqliteQueue {
    pub(super) fn open(
        dir: &Path,
        config: QueueConfig,
        consumer: Arc<Consumer>,
    ) -> Result<Box<dyn IngestQueue>> {
        let shared = Shared::create(dir, config.sync_delay)?;
        let writer = Writer::Direct(Arc::clone(&shared));
        Self { shared, writer, threads: Vec::new() }.start_consumer(dir, consumer)
    }

    pub(super) fn open_grouped(
        dir: &Path,
        config: QueueConfig,
        consumer: Arc<Consumer>,
    ) -> Result<Box<dyn IngestQueue>> {
        let (sender, requests) = mpsc::channel();
        let shared = Shared::create(dir, config.sync_delay)?;
        let mut queue = Self { shared, writer: Writer::Grouped(sender), threads: Vec::new() };
        queue.spawn(move |shared| shared.commit_groups(&requests))?;
        queue.start_consumer(dir, consumer)
    }

    fn start_consumer(mut self, dir: &Path, consumer: Arc<Consumer>) -> Result<Box<dyn IngestQueue>> {
        let reader = connect(dir, true)?;
        let writer = self.writer.clone();
        self.spawn(move |shared| shared.consume(&reader, &writer, &consumer))?;
        Ok(Box::new(self))
    }

    /// Starts a thread whose end stops the queue.
    fn spawn(&mut self, work: impl FnOnce(&Shared) -> Result<()> + Send + 'static) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        self.threads.push(thread::Builder::new().spawn(move || {
            let result = work(&shared);
            shared.update(|progress| progress.is_stopped = true);
            result
        })?);
        Ok(())
    }
}

impl IngestQueue for SqliteQueue {
    fn submit(&self, collection: usize, records: &'static [OperationRecord]) -> Result<u64> {
        // Producers encode in parallel, so that the only writer does as little as possible.
        let rows = records.iter().map(encode).collect::<Result<_>>()?;
        Ok(self.writer.write(Change::Submit { topic: collection_name(collection), rows })?.try_into()?)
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
        // The writer's thread runs until its channel is closed.
        drop(self.writer);
        for thread in self.threads {
            thread.join().map_err(|_| anyhow!("a thread of the queue panicked"))??;
        }
        Ok(())
    }
}

impl Shared {
    fn create(dir: &Path, sync_delay: Duration) -> Result<Arc<Self>> {
        let connection = connect(dir, true)?;
        connection.execute_batch(SCHEMA)?;
        Ok(Arc::new(Self {
            connection: Mutex::new(connection),
            sync_delay,
            progress: Mutex::default(),
            changed: Condvar::new(),
        }))
    }

    /// Commits one transaction, and returns the result of [`apply`] for each change.
    fn commit(&self, changes: impl IntoIterator<Item = Change>) -> Result<Vec<i64>> {
        let mut connection = self.connection.lock();
        let transaction = connection.transaction()?;
        let last_rows =
            changes.into_iter().map(|change| apply(&transaction, change)).collect::<Result<_>>()?;
        thread::sleep(self.sync_delay);
        transaction.commit()?;
        // Cursors have no row IDs, so this is the last row of the queue.
        self.update(|progress| progress.submitted = connection.last_insert_rowid());
        Ok(last_rows)
    }

    fn commit_groups(&self, requests: &Receiver<Request>) -> Result<()> {
        let mut replies = Vec::new();
        for first in requests {
            // Changes that arrive during the transaction join it. It ends because each sender waits for its reply.
            let changes = once(first).chain(requests.try_iter()).map(|(change, reply)| {
                replies.push(reply);
                change
            });
            let last_rows = self.commit(changes)?;
            replies.drain(..).zip(last_rows).try_for_each(|(reply, last_row)| reply.send(last_row))?;
        }
        Ok(())
    }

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

    fn consume(&self, reader: &Connection, writer: &Writer, consumer: &Consumer) -> Result<()> {
        let mut select = reader.prepare(SELECT)?;
        let mut cursors = BTreeMap::new();
        let mut saved = 0;
        while let Some(mut position) = self.wait_for_records() {
            let records = select.query_and_then([position, MAX_BATCH_RECORDS], |row| {
                position = row.get(0)?;
                let topic = row.get_ref(6)?.as_str()?;
                if let Some(cursor) = cursors.get_mut(topic) {
                    *cursor = position;
                } else {
                    cursors.insert(topic.to_owned(), position);
                }
                Ok((position.try_into()?, decode(row)?))
            })?;
            consumer.receive(records)?;
            if position - saved >= SAVE_INTERVAL {
                writer.write(Change::Acknowledge { cursors: std::mem::take(&mut cursors), position })?;
                saved = position;
            }
            self.update(|progress| progress.consumed = position);
        }
        Ok(())
    }
}

/// Applies a change, and returns the sequence number of the queue's last row.
fn apply(connection: &Connection, change: Change) -> Result<i64> {
    match change {
        Change::Submit { topic, rows } => {
            let mut insert = connection.prepare_cached(INSERT)?;
            for Encoded { record, vector, metadata } in rows {
                let operation = record.operation.code();
                insert.execute(params![operation, topic, record.id, vector, record.document, metadata])?;
            }
        }
        Change::Acknowledge { cursors, position } => {
            let mut save = connection.prepare_cached(SAVE_CURSOR)?;
            for cursor in cursors {
                save.execute(cursor)?;
            }
            connection.prepare_cached(DELETE)?.execute([position])?;
        }
    }
    Ok(connection.last_insert_rowid())
}

/// A record, with the columns that it does not have in their stored form.
struct Encoded {
    record: &'static OperationRecord,
    vector: Option<Vec<u8>>,
    metadata: Option<String>,
}

fn encode(record: &'static OperationRecord) -> Result<Encoded> {
    let values = record.embedding.as_ref().map(|embedding| embedding.to_vec());
    let vector = values.map(|values| values.into_iter().flat_map(f32::to_le_bytes).collect());
    let metadata = record.metadata.as_ref().map(|metadata| {
        let mut json = Vec::new();
        write_metadata(&mut json, metadata)?;
        anyhow::Ok(String::from_utf8(json)?)
    });
    Ok(Encoded { record, vector, metadata: metadata.transpose()? })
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
