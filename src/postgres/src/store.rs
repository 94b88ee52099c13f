//! The state shared by requests and background tasks, and the read path that keeps it current.
//!
//! The status cache holds only replicated state, so a failover never invalidates it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use stratalog::backend::{ReadFrom, StatusCache};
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

const CURSORS: &str = "
    select collection, name, log_offset, seq_at(collection, log_offset)
    from cursors where collection = $1 order by name";

/// Builds a query for the [status](decode_status) of collections, which continues with more columns.
macro_rules! select_status {
    ($rest:literal) => {
        concat!(
            "select next_offset, purged_offset, fork_offset, newest_seq,
                case purged_offset when 0 then 0 else seq_at(id, purged_offset) end, deleted_offset",
            $rest
        )
    };
}
pub(crate) use select_status;

/// Expands to [`StreamId::ALL`] as a SQL literal.
macro_rules! all_collections {
    () => {
        "'a11c011e-c710-4a11-8a11-5f3b9d27e640'"
    };
}
pub(crate) use all_collections;

/// Expands to the name of a [log-wide cursor](StreamId::ALL) that the collection `$id` lacks, or to null. Such a
/// cursor counts as being at the purge point, so nothing may be purged.
///
/// This sees the statement's snapshot, which precedes any lock. A purge must therefore also take its end from that
/// snapshot or an earlier one, so that it never reaches a record that followed the creation of the cursor.
macro_rules! missing_cursor {
    ($id:literal) => {
        concat!(
            "(select log_wide.name from cursors log_wide where log_wide.collection = ",
            $crate::store::all_collections!(),
            " and not exists (select from cursors own where own.collection = ",
            $id,
            " and own.name = log_wide.name)
            order by log_wide.name limit 1)"
        )
    };
}
pub(crate) use missing_cursor;

const COLLECTION: &str = select_status!(" from collections where id = $1");

/// Selects a collection and up to 1,000 of its rows from one snapshot. The rows start with the one that
/// contains log offset $2 or follows SeqId $3, and end after $4 records or $5 bytes, or with their span.
/// `offset 0` keeps the lookups from being repeated for each row.
const RECORDS: &str = concat!(
    "select state.*, first_offset, record_count, unix_micros, records from (",
    select_status!(
        ", start, seq_at(id, least(start, next_offset)), least(start + least($4, coalesce(next_offset, 1) - start),
            (select min(base_offset) + 1 from spans where collection = $1 and base_offset >= start)) as stop
        from coalesce($2, offset_at($1, $3) + 1) start left join collections on id = $1 offset 0"
    ),
    ") state left join lateral (
        select * from (
            select *, sum(octet_length(records)) over (order by first_offset) as total_bytes
            from batches
            where collection = $1 and start < next_offset and start > purged_offset and first_offset < stop
                and first_offset >=
                    (select max(first_offset) from batches where collection = $1 and first_offset <= start)
            order by first_offset limit 1000
        ) candidates where total_bytes - octet_length(records) < $5
    ) page on true
    order by first_offset"
);

/// Finds fully purged rows that were left behind, for example because the purging process exited.
const RECLAIMABLE: &str = "
    select id from collections where purged_offset > 0 and exists (
        select from batches
        where collection = id and first_offset <= purged_offset
            and first_offset + record_count - 1 <= purged_offset)";
/// The maximum number of rows deleted in one transaction.
const MAX_RECLAIM_ROWS: i32 = 1_000;

/// Decodes the first six columns of a row, which are null or absent if the collection does not exist.
pub(crate) fn decode_status(row: Option<&Row>) -> Result<CollectionStatus> {
    let Some(row) = row.filter(|row| !matches!(row.try_get(0), Ok(None::<i64>))) else {
        return Ok(CollectionStatus::new(SeqId(0)));
    };
    let next = LogOffset(get_u64(row, 0)?);
    let purged = LogOffset(get_u64(row, 1)?);
    if next <= purged {
        return Err(decode_error("the state of a collection"));
    }
    let mut status = CollectionStatus::ending_at(SeqId(get_u64(row, 3)?), next.previous());
    status.log_offsets.start = purged.next();
    status.purged = (purged.0 > 0).then_some(PurgePoint::new(SeqId(get_u64(row, 4)?), purged));
    status.is_fork = get::<Option<i64>>(row, 2)? > Some(to_bigint(purged.0));
    status.last_deleted = LogOffset(get_u64(row, 5)?);
    Ok(status)
}

/// The database of a log and the cached state of its collections.
pub(crate) struct Store {
    pub(crate) runtime: Runtime,
    pub(crate) database: Database,
    pub(crate) cache: Arc<StatusCache>,
    /// The last record that this handle has appended. A database that has lost any of them has lost this one.
    pub(crate) last_append: Mutex<(StreamId, SeqId)>,
    timeout: Duration,
}

impl Store {
    pub(crate) fn new(runtime: Runtime, database: Database, timeout: Duration) -> Self {
        Store {
            runtime,
            database,
            cache: Arc::default(),
            last_append: Mutex::new((StreamId::from_u128(0), SeqId(0))),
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
        let task = CANCELLATION.scope(Cancellation::current(), task(Arc::clone(self)));
        self.runtime.request(self.database.address(), task)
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
    pub(crate) fn cached(&self, id: StreamId) -> CollectionStatus {
        self.cache.get(id).unwrap_or_else(|| CollectionStatus::new(SeqId(0)))
    }

    /// Caches replicated state, and wakes consumers if it adds or deletes records.
    pub(crate) fn publish(&self, id: StreamId, status: &CollectionStatus) {
        if self.cache.insert(id, status) {
            self.cache.notify(id);
        }
    }

    /// Fetches the state of a collection, which includes every acknowledged append.
    pub(crate) async fn collection(&self, id: StreamId) -> Result<CollectionStatus> {
        Ok(self.query_collection(id, Query::read(COLLECTION, params![uuid(id)])).await?.0)
    }

    /// Runs a query that starts with a collection's status, and waits until its result is replicated.
    pub(crate) async fn query_collection(
        &self,
        id: StreamId,
        query: Query,
    ) -> Result<(CollectionStatus, Response)> {
        let database = &self.database;
        let deadline = self.deadline();
        loop {
            let before = self.cached(id);
            let response = database.call(&query, deadline).await?;
            let current = decode_status(response.rows.first())?;
            let cached = self.cached(id);
            let is_replicated = (current.committed, &current.log_offsets)
                == (cached.committed, &cached.log_offsets)
                && database.is_recently_confirmed(&response);
            // A barrier commit confirms that these rows are replicated only if no failover happened since.
            if is_replicated || database.barrier(deadline).await? == response.timeline {
                self.cache.rewind(id, &before, &current);
                self.publish(id, &current);
                return Ok((current, response));
            }
        }
    }

    /// Reads records up to both limits. The first record is returned even if it exceeds `max_bytes`.
    pub(crate) async fn read(
        &self,
        id: StreamId,
        from: ReadFrom,
        max_records: usize,
        max_bytes: u64,
    ) -> Result<Vec<Record>> {
        let mut records = Vec::new();
        let mut bytes = 0;
        let mut next = from;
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
                next = ReadFrom::After(record.seq_id);
                records.push(record);
            }
            if records.len() == max_records
                || bytes >= max_bytes
                || next == ReadFrom::After(self.cached(id).newest_seq_id)
            {
                return Ok(records);
            }
        }
    }

    /// Reads one page of whole rows, starting at `from`. The result may fall short of the limits or
    /// exceed them.
    pub(crate) async fn read_rows(
        &self,
        id: StreamId,
        from: ReadFrom,
        max_records: usize,
        max_bytes: u64,
    ) -> Result<Vec<Record>> {
        let (offset, seq_id) = match from {
            ReadFrom::Offset(offset) => (Some(to_bigint(offset.0.max(1))), None),
            ReadFrom::After(seq_id) => (None, Some(to_bigint(seq_id.0))),
        };
        let params = params![
            uuid(id),
            offset,
            seq_id,
            to_bigint(max_records.max(1) as u64),
            to_bigint(max_bytes.max(1))
        ];
        let (status, response) = self.query_collection(id, Query::read(RECORDS, params)).await?;
        let from = LogOffset(get_u64(response.row()?, 6)?);
        if let Some(point) = status.purged.filter(|point| from <= point.log_offset) {
            return Err(purged_error(id, point, &self.cursors(id).await?).into());
        }
        if from > status.log_offsets.end {
            return Err(LogError::read_past_end(id, from, status.log_offsets.end).into());
        }
        if from == status.log_offsets.end {
            return Ok(Vec::new());
        }
        let mut records = Vec::new();
        let mut next = from.0;
        let first_seq = get_u64(response.row()?, 7)?;
        for batch in response.rows.iter().map(decode_batch) {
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
                records.push(Record::new(
                    SeqId(first_seq + (next - from.0)),
                    id,
                    LogOffset(next),
                    micros,
                    payload,
                ));
                next += 1;
            }
        }
        Ok(records)
    }

    /// Returns the cursors of a collection once they have been replicated.
    pub(crate) async fn cursors(&self, id: StreamId) -> Result<Vec<Cursor>> {
        let query = Query::read(CURSORS, params![uuid(id)]);
        self.database.read_durable(&query, self.deadline()).await?.rows.iter().map(decode_cursor).collect()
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

pub(crate) fn purged_error(stream: StreamId, upto: PurgePoint, cursors: &[Cursor]) -> LogError {
    let past_cursor = cursors.iter().any(|cursor| cursor.log_offset < upto.log_offset);
    LogError::Purged { stream: stream.into(), seq_id: upto.seq_id, log_offset: upto.log_offset, past_cursor }
}

/// Decodes a row that starts with a cursor's collection, name, log offset and SeqId.
pub(crate) fn decode_cursor(row: &Row) -> Result<Cursor> {
    Ok(Cursor::new(get_id(row, 0)?, get_name(row, 1)?, SeqId(get_u64(row, 3)?), LogOffset(get_u64(row, 2)?)))
}

/// Decodes the first log offset, record count, timestamp and payload from a row of [`RECORDS`].
fn decode_batch(row: &Row) -> Option<(u64, u64, i64, Bytes)> {
    let count = u64::try_from(row.try_get::<_, i32>(10).ok()?).ok()?;
    Some((get_u64(row, 9).ok()?, count, row.try_get(11).ok()?, Bytes::copy_from_slice(row.try_get(12).ok()?)))
}
