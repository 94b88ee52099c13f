//! The state shared by requests and background tasks, and the read path that keeps it current.
//!
//! The status cache holds only replicated state, so a failover never invalidates it.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use stratalog::backend::{Attributes, StatusCache};
use stratalog::ingest::{Cancellation, CollectionStatus, Error, Result};
use stratalog::{Cursor, Error as LogError, ErrorKind, LogOffset, PurgePoint, Record, SeqId, StreamId};
use stratalog_runtime::Runtime;
use tokio::time::Instant;
use tokio_postgres::Row;
use uuid::Uuid;

use crate::database::{CANCELLATION, Database};
use crate::failure::decode_error;
use crate::payload;
use crate::query::{Query, Response, get, get_id, get_name, get_u64, params, to_bigint, uuid};
use crate::schema::versioned;

/// `xmin` identifies the transaction that last wrote the row.
/// Returns a collection's cursors, and also its attributes if `$2` is set. Only the latter have a value.
const CURSORS: &str = "
    select collection, name, log_offset, xmin::text, null as value from cursors where collection = $1
    union all select collection, key, 0, '', value from attributes where collection = $1 and $2
    order by name";
const COLLECTION: &str = "select next_offset, purged_offset, fork_offset from collections where id = $1";

/// Selects a collection and up to 1,000 of its rows from one snapshot. The rows start with the one that
/// contains log offset $2, and end before log offset $3 or after $4 bytes.
const RECORDS: &str = "
    select next_offset, purged_offset, fork_offset, first_offset, record_count, unix_micros, records
    from collections left join lateral (
        select * from (
            select *, sum(octet_length(records)) over (order by first_offset) as total_bytes
            from batches
            where collection = id and $2 < next_offset and $2 > purged_offset and first_offset < $3
                and first_offset >=
                    (select max(first_offset) from batches where collection = id and first_offset <= $2)
            order by first_offset limit 1000
        ) candidates where total_bytes - octet_length(records) < $4
    ) page on true
    where id = $1 order by first_offset";

/// Finds fully purged rows that were left behind, for example because the purging process exited.
const RECLAIMABLE: &str = "
    select id from collections where purged_offset > 0 and exists (
        select from batches
        where collection = id and first_offset <= purged_offset
            and first_offset + record_count - 1 <= purged_offset)";
/// The number of collections for which the replicated state of the cursors is remembered.
const MAX_CURSOR_DIGESTS: usize = 100_000;
/// The maximum number of rows deleted in one transaction.
const MAX_RECLAIM_ROWS: i32 = 1_000;

/// A row of the `collections` table.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Collection {
    /// The next log offset to assign.
    pub(crate) next: u64,
    /// The last purged log offset.
    pub(crate) purged: u64,
    /// The last log offset that a fork has inherited.
    pub(crate) fork_offset: Option<u64>,
}

/// Ignores `fork_offset`, which is not cached. A fork that inherits records also changes `next`.
impl PartialEq for Collection {
    fn eq(&self, other: &Self) -> bool {
        (self.next, self.purged) == (other.next, other.purged)
    }
}

impl Default for Collection {
    fn default() -> Self {
        Collection { next: 1, purged: 0, fork_offset: None }
    }
}

impl Collection {
    /// Decodes the first three columns of `row`.
    pub(crate) fn from_row(row: &Row) -> Result<Self> {
        match (get_u64(row, 0)?, get_u64(row, 1)?, row.try_get::<_, Option<i64>>(2)) {
            (next, purged, Ok(fork_offset)) if next > purged => {
                Ok(Collection { next, purged, fork_offset: fork_offset.map(i64::unsigned_abs) })
            }
            _ => Err(decode_error("the state of a collection")),
        }
    }

    pub(crate) fn status(&self) -> CollectionStatus {
        let mut status = CollectionStatus::new(SeqId(self.next - 1));
        status.newest_seq_id = status.committed;
        status.log_offsets = LogOffset(self.purged + 1)..LogOffset(self.next);
        status.purged =
            (self.purged > 0).then(|| PurgePoint::new(SeqId(self.purged), LogOffset(self.purged)));
        status.is_fork = self.fork_offset > Some(self.purged);
        status
    }
}

/// The database of a log and the cached state of its collections.
pub(crate) struct Store {
    pub(crate) runtime: Runtime,
    pub(crate) database: Database,
    pub(crate) cache: Arc<StatusCache>,
    /// The error with which the server refused the latest poll for new records. It stops the consumers.
    pub(crate) poll_error: Mutex<Option<Error>>,
    /// The collections that have lost acknowledged records.
    losses: Mutex<HashMap<StreamId, Error>>,
    /// A hash of each collection's cursors when they were last known to be replicated.
    cursor_digests: Mutex<HashMap<StreamId, u64>>,
    timeout: Duration,
}

impl Store {
    pub(crate) fn new(runtime: Runtime, database: Database, timeout: Duration) -> Self {
        Store {
            runtime,
            database,
            cache: Arc::default(),
            poll_error: Mutex::default(),
            losses: Mutex::default(),
            cursor_digests: Mutex::default(),
            timeout,
        }
    }

    /// Returns the deadline of a request that starts now.
    pub(crate) fn deadline(&self) -> Instant {
        let shared = CANCELLATION
            .try_with(Cancellation::deadline)
            .unwrap_or_else(|_| Cancellation::current().deadline());
        shared.map_or_else(|| Instant::now() + self.timeout, Instant::from_std)
    }

    /// Runs a task under the calling thread's cancellation token and blocks until it completes.
    pub(crate) fn run<T, F>(self: &Arc<Self>, task: impl FnOnce(Arc<Self>) -> F) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        self.runtime.run(CANCELLATION.scope(Cancellation::current(), task(Arc::clone(self))))?
    }

    /// Runs an idempotent statement. A read may return data that has not been replicated yet.
    pub(crate) fn call(self: &Arc<Self>, query: Query) -> Result<Response> {
        self.run(|store| async move { store.database.call(&query, store.deadline()).await })
    }

    /// Runs a query and returns its response once the data it read is replicated.
    pub(crate) fn read_durable(self: &Arc<Self>, query: Query) -> Result<Response> {
        self.run(|store| async move { store.database.read_durable(&query, store.deadline()).await })
    }

    /// Returns the cached state of a collection, treating an unknown one as empty.
    pub(crate) fn cached(&self, id: StreamId) -> Collection {
        self.cache.get(id).map_or_else(Collection::default, |status| Collection {
            next: status.log_offsets.end.0,
            purged: status.log_offsets.start.previous().0,
            fork_offset: None,
        })
    }

    /// Caches replicated state, and wakes consumers if it adds records.
    pub(crate) fn publish(&self, id: StreamId, collection: Collection) {
        if self.cache.insert(id, &collection.status()) {
            self.cache.notify(id);
        }
    }

    /// Permanently fails a collection whose next log offset has moved backwards, and returns the error.
    pub(crate) fn record_loss(&self, id: StreamId, expected_next: u64, actual_next: u64) -> Error {
        let message = format!(
            "collection {id}: expected newest log offset {}, found {}; the database has lost acknowledged \
             writes and may have been restored from an older copy",
            expected_next - 1,
            actual_next.saturating_sub(1)
        );
        let error = Error::Remote { kind: ErrorKind::Repair, message };
        self.losses.lock().insert(id, error.clone());
        self.cache.notify(id);
        error
    }

    /// Fails if the collection has ever lost records, even if other writers have refilled it since.
    pub(crate) fn check_history(&self, id: StreamId) -> Result<()> {
        self.losses.lock().get(&id).cloned().map_or(Ok(()), Err)
    }

    /// Fetches the state of a collection, which includes every acknowledged append.
    pub(crate) async fn collection(&self, id: StreamId) -> Result<Collection> {
        Ok(self.query_collection(id, Query::read(COLLECTION, params![uuid(id)])).await?.0)
    }

    /// Runs a query whose first columns are a [`Collection`], and waits until its result is replicated.
    async fn query_collection(&self, id: StreamId, query: Query) -> Result<(Collection, Vec<Row>)> {
        let (database, deadline) = (&self.database, self.deadline());
        loop {
            self.check_history(id)?;
            let before = self.cached(id);
            let response = database.call(&query, deadline).await?;
            let current = response.rows.first().map(Collection::from_row).transpose()?.unwrap_or_default();
            if current.next < before.next {
                return Err(self.record_loss(id, before.next, current.next));
            }
            let is_replicated = current == self.cached(id) && database.is_recently_confirmed(&response);
            // A barrier commit confirms that these rows are replicated only if no failover happened since.
            if is_replicated || database.barrier(deadline).await? == response.timeline {
                self.publish(id, current);
                *self.poll_error.lock() = None;
                return Ok((current, response.rows));
            }
        }
    }

    /// Reads records up to both limits. The first record is returned even if it exceeds `max_bytes`.
    pub(crate) async fn read(
        &self,
        id: StreamId,
        from: u64,
        max_records: usize,
        max_bytes: u64,
    ) -> Result<Vec<Record>> {
        let (mut records, mut bytes, mut next) = (Vec::new(), 0, from);
        loop {
            let page = match self.read_rows(id, next, max_records - records.len(), max_bytes - bytes).await {
                Ok(page) if page.is_empty() => return Ok(records),
                Ok(page) => page,
                // Return the records that precede the corruption. The next call reports it.
                Err(error) if error.kind() == ErrorKind::Repair && !records.is_empty() => return Ok(records),
                Err(error) => return Err(error),
            };
            for record in page.into_iter().take(max_records - records.len()) {
                bytes += record.payload.len() as u64;
                if bytes > max_bytes && !records.is_empty() {
                    return Ok(records);
                }
                next = record.log_offset.0 + 1;
                records.push(record);
            }
            if records.len() == max_records || bytes >= max_bytes || next == self.cached(id).next {
                return Ok(records);
            }
        }
    }

    /// Reads one page of whole rows, starting at `from`. The result may fall short of the limits or
    /// exceed them.
    pub(crate) async fn read_rows(
        &self,
        id: StreamId,
        from: u64,
        max_records: usize,
        max_bytes: u64,
    ) -> Result<Vec<Record>> {
        let from = from.max(1);
        let end = from.saturating_add(max_records.max(1) as u64);
        let params = params![uuid(id), to_bigint(from), to_bigint(end), to_bigint(max_bytes.max(1))];
        let (collection, rows) = self.query_collection(id, Query::read(RECORDS, params)).await?;
        if from <= collection.purged {
            return Err(purged_error(id, collection.purged, &self.cursors(id).await?).into());
        }
        if from > collection.next {
            return Err(LogError::read_past_end(id, LogOffset(from), LogOffset(collection.next)).into());
        }
        if from == collection.next {
            return Ok(Vec::new());
        }
        let (mut records, mut next) = (Vec::new(), from);
        for batch in rows.iter().map(decode_batch) {
            // Records before a gap are valid. If two rows overlap, either may be wrong, so the whole page
            // fails.
            let is_gap = batch.as_ref().is_none_or(|(first, ..)| *first > next);
            if is_gap && !records.is_empty() {
                break;
            }
            let corrupt = |reason: String| Error::Remote {
                kind: ErrorKind::Repair,
                message: format!(
                    "collection {id} is corrupt at log offset {next}: {reason}; restore it from a backup"
                ),
            };
            let (first, count, micros, bytes) =
                batch.ok_or_else(|| corrupt("the row is missing".to_owned()))?;
            if first > next || first < next && !records.is_empty() || first + count <= next {
                return Err(corrupt(format!("the nearest row holds {count} records starting at {first}")));
            }
            let payloads = payload::decode(bytes, count as usize).map_err(corrupt)?;
            for payload in payloads.into_iter().skip((next - first) as usize) {
                records.push(Record::new(SeqId(next), id, LogOffset(next), micros, payload));
                next += 1;
            }
        }
        Ok(records)
    }

    /// Returns the cursors of a collection once they have been replicated.
    pub(crate) async fn cursors(&self, id: StreamId) -> Result<Vec<Cursor>> {
        Ok(self.cursors_with(id, false).await?.1)
    }

    /// Like [`cursors`](Self::cursors), but can also return the attributes, which may not be replicated.
    pub(crate) async fn cursors_with(
        &self,
        id: StreamId,
        with_attributes: bool,
    ) -> Result<(Attributes, Vec<Cursor>)> {
        let (database, deadline, query) =
            (&self.database, self.deadline(), Query::read(CURSORS, params![uuid(id), with_attributes]));
        loop {
            let response = database.call(&query, deadline).await?;
            let mut hasher = DefaultHasher::new();
            let (mut attributes, mut cursors) = (Attributes::new(), Vec::new());
            for row in &response.rows {
                if let Some(value) = get(row, 4)? {
                    attributes.insert(get_name(row, 1)?, value);
                    continue;
                }
                cursors.push(decode_cursor(row)?);
                (get::<&[u8]>(row, 1)?, get_u64(row, 2)?, get::<&str>(row, 3)?).hash(&mut hasher);
            }
            let is_unchanged = self.cursor_digests.lock().get(&id) == Some(&hasher.finish());
            if is_unchanged && database.is_recently_confirmed(&response)
                || database.barrier(deadline).await? == response.timeline
            {
                let mut digests = self.cursor_digests.lock();
                if digests.len() >= MAX_CURSOR_DIGESTS {
                    digests.clear();
                }
                digests.insert(id, hasher.finish());
                return Ok((attributes, cursors));
            }
        }
    }

    /// Deletes the rows of the given collections whose records have all been purged.
    pub(crate) async fn reclaim(&self, ids: Vec<Uuid>) -> Result<()> {
        let query =
            Query::maintenance(versioned!("delete_purged_batches($1, $2)"), params![ids, MAX_RECLAIM_ROWS]);
        while self.database.call(&query, self.deadline()).await?.scalar()? >= MAX_RECLAIM_ROWS as u64 {}
        Ok(())
    }

    /// Deletes purged rows and expired deduplication entries.
    pub(crate) async fn reclaim_all(&self) -> Result<()> {
        let rows = self.database.call(&Query::read(RECLAIMABLE, params![]), self.deadline()).await?.rows;
        for rows in rows.chunks(MAX_RECLAIM_ROWS as usize) {
            let ids = rows.iter().map(|row| get(row, 0)).collect::<Result<_>>()?;
            self.reclaim(ids).await?;
        }
        self.database
            .call(&Query::maintenance(versioned!("expire_requests()"), params![]), self.deadline())
            .await
            .map(drop)
    }
}

pub(crate) fn purged_error(stream: StreamId, upto: u64, cursors: &[Cursor]) -> LogError {
    let past_cursor = cursors.iter().any(|cursor| cursor.log_offset.0 < upto);
    LogError::Purged { stream, seq_id: SeqId(upto), log_offset: LogOffset(upto), past_cursor }
}

/// Decodes a row that starts with the columns of the `cursors` table.
pub(crate) fn decode_cursor(row: &Row) -> Result<Cursor> {
    let offset = get_u64(row, 2)?;
    Ok(Cursor::new(get_id(row, 0)?, get_name(row, 1)?, SeqId(offset), LogOffset(offset)))
}

/// Decodes the first log offset, record count, timestamp and payload from a row of [`RECORDS`].
fn decode_batch(row: &Row) -> Option<(u64, u64, i64, Bytes)> {
    let count = u64::try_from(row.try_get::<_, i32>(4).ok()?).ok()?;
    Some((get_u64(row, 3).ok()?, count, row.try_get(5).ok()?, Bytes::copy_from_slice(row.try_get(6).ok()?)))
}
