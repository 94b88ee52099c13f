//! The state shared by requests and background tasks.
//!
//! The status cache holds only replicated state, so a failover never invalidates it.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use stratalog::ingest::{CollectionInfo, CollectionStatus};
use stratalog::internal::{Cancellation, StatusCache, report_background_error};
use stratalog::{LogOffset, PurgePoint, Result, SeqId, StreamId};
use stratalog_runtime::Runtime;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_postgres::Row;
use uuid::Uuid;

use crate::commit::CANCELLATION;
use crate::database::Database;
use crate::failure::decode_error;
use crate::query::{Param, Query, Response, get, get_u64, params, to_bigint, uuid};
use crate::vacuum::DeletedBytes;

/// The [last append](Store::last_append) of a handle that has made none. No log can lose it.
pub(crate) const NO_APPEND: (StreamId, SeqId) = (StreamId::from_u128(0), SeqId(0));

const COLLECTION: &str = "select *, seq_at(id, purged_offset) as purged_seq from collections where id = $1";
/// Finds fully purged rows that were left behind, for example because the purging process exited.
const RECLAIMABLE: &str = "
    select id from collections where purged_offset > 0 and purged_offset >= (
        select first_offset + record_count - 1 from batches where collection = id order by first_offset limit 1)";
/// The maximum number of rows deleted in one transaction.
const MAX_RECLAIM_ROWS: i32 = 1_000;

/// Decodes the columns of `collections` and `purged_seq`, which are null or absent if the collection does not exist.
pub(crate) fn decode_status(row: Option<&Row>) -> Result<CollectionStatus> {
    let Some(row) = row.filter(|row| !matches!(row.try_get("next_offset"), Ok(None::<i64>))) else {
        return Ok(CollectionStatus::new(SeqId(0)));
    };
    let next = LogOffset(get_u64(row, "next_offset")?);
    let purged = LogOffset(get_u64(row, "purged_offset")?);
    if next <= purged {
        return Err(decode_error("the state of a collection"));
    }
    let mut status = CollectionStatus::ending_at(SeqId(get_u64(row, "newest_seq")?), next.previous());
    status.log_offsets.start = purged.next();
    status.purged = (purged.0 > 0).then_some(PurgePoint::new(SeqId(get_u64(row, "purged_seq")?), purged));
    status.is_fork = get::<Option<i64>>(row, "fork_offset")? > Some(to_bigint(purged.0));
    status.last_deleted = LogOffset(get_u64(row, "deleted_offset")?);
    Ok(status)
}

/// Like [`decode_status`], but also decodes the collection's name.
pub(crate) fn decode_info(id: StreamId, row: &Row) -> Result<CollectionInfo> {
    let name = get::<Option<&[u8]>>(row, "name")?.map(|name| String::from_utf8_lossy(name).into_owned());
    Ok(CollectionInfo::new(id, name, decode_status(Some(row))?))
}

/// The status of a collection that a query has returned.
pub(crate) struct Reading {
    pub(crate) id: StreamId,
    /// The status that was cached before the query.
    pub(crate) before: CollectionStatus,
    pub(crate) current: CollectionStatus,
}

/// The database of a log and the cached state of its collections.
pub(crate) struct Store {
    pub(crate) runtime: Runtime,
    pub(crate) database: Database,
    pub(crate) cache: Arc<StatusCache>,
    /// The last record that this handle has appended. A database that has lost any of them has lost this one.
    pub(crate) last_append: Mutex<(StreamId, SeqId)>,
    /// Limits the connections that appends and saves occupy while they wait for a lock.
    pub(crate) lock_waits: Arc<Semaphore>,
    /// Limits the connections that delete purged rows in the background, or vacuum them.
    pub(crate) background: Arc<Semaphore>,
    pub(crate) deleted: DeletedBytes,
    /// The arguments of [`spawn_reclaim`](Self::spawn_reclaim) whose tasks are waiting for a permit.
    waiting_reclaims: Mutex<HashSet<Option<StreamId>>>,
    timeout: Duration,
}

impl Store {
    pub(crate) fn new(runtime: Runtime, database: Database, timeout: Duration) -> Self {
        Store {
            runtime,
            lock_waits: Arc::new(Semaphore::new(database.pool.capacity.div_ceil(4))),
            background: Arc::new(Semaphore::new(database.pool.capacity.div_ceil(8))),
            deleted: DeletedBytes::default(),
            waiting_reclaims: Mutex::default(),
            database,
            cache: Arc::default(),
            last_append: Mutex::new(NO_APPEND),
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

    /// Caches a replicated purge, so that the next read does not need a barrier for it.
    pub(crate) fn publish_purge(&self, id: StreamId, point: PurgePoint) {
        if self.cached(id).log_offsets.contains(&point.log_offset) {
            let mut status = CollectionStatus::new(SeqId(0));
            status.log_offsets.start = point.log_offset.next();
            status.purged = Some(point);
            self.cache.update(id, &status);
        }
    }

    /// Fetches the state of a collection, which includes every acknowledged append.
    pub(crate) async fn collection(&self, id: StreamId) -> Result<CollectionStatus> {
        Ok(self.query_collection(id, Query::read(COLLECTION, params![uuid(id)])).await?.0)
    }

    /// Runs a query that returns a collection's status, and waits until its result is replicated.
    pub(crate) async fn query_collection(
        &self,
        id: StreamId,
        query: Query,
    ) -> Result<(CollectionStatus, Response)> {
        let deadline = self.deadline();
        loop {
            let before = self.cached(id);
            let response = self.database.call(&query, deadline).await?;
            let current = decode_status(response.rows.first())?;
            let reading = Reading { id, before, current: current.clone() };
            if self.confirm(&response, &[reading], false, deadline).await? {
                return Ok((current, response));
            }
        }
    }

    /// Waits until the statuses in a response are replicated, and caches them. With `has_more`, this also covers the rest
    /// of the response. Returns `false` if a failover may have undone it.
    pub(crate) async fn confirm(
        &self,
        response: &Response,
        readings: &[Reading],
        has_more: bool,
        deadline: Instant,
    ) -> Result<bool> {
        let database = &self.database;
        let is_cached = |Reading { id, current, .. }: &Reading| {
            let cached = self.cached(*id);
            (current.committed, &current.log_offsets, current.last_deleted)
                == (cached.committed, &cached.log_offsets, cached.last_deleted)
        };
        let is_replicated =
            !has_more && readings.iter().all(is_cached) && database.is_recently_confirmed(response);
        // A barrier commit confirms that these rows are replicated only if no failover happened since.
        if !is_replicated && database.barrier(deadline).await? != response.timeline {
            return Ok(false);
        }
        for Reading { id, before, current } in readings {
            self.cache.rewind(*id, before, current);
            self.publish(*id, current);
        }
        Ok(true)
    }

    /// Calls a stored function at most once. Its second and third parameters, which identify the request, are
    /// inserted into `params`.
    pub(crate) fn call_idempotent(
        self: &Arc<Self>,
        sql: &'static str,
        mut params: Vec<Param>,
    ) -> Result<Response> {
        let query = move |caller, number| {
            params.splice(1..1, params![caller, number]);
            Query::write(sql, params)
        };
        self.run(|store| async move { store.database.call_idempotent(query, store.deadline()).await })
    }

    /// Deletes the purged rows of a collection, or of all collections, in the background. The purge point
    /// must already be replicated.
    ///
    /// A task that has not started yet also covers later purges, so the tasks delete more at once when they fall behind.
    pub(crate) fn spawn_reclaim(self: &Arc<Self>, id: Option<StreamId>) {
        if !self.waiting_reclaims.lock().insert(id) {
            return;
        }
        let store = Arc::clone(self);
        self.runtime.spawn(async move {
            let _permit = store.background.acquire().await;
            store.waiting_reclaims.lock().remove(&id);
            let result = match id {
                Some(id) => store.reclaim(vec![uuid(id)]).await,
                None => store.reclaim_all().await,
            };
            if let Err(error) = result {
                report_background_error("reclaim", &error);
            }
        });
    }

    /// Deletes the rows of the given collections whose records have all been purged.
    pub(crate) async fn reclaim(&self, ids: Vec<Uuid>) -> Result<()> {
        // A list fails if one of its collections stays locked.
        if ids.len() > 1 && self.delete_purged_rows(ids.clone()).await.is_ok() {
            return Ok(());
        }
        for id in ids {
            self.delete_purged_rows(vec![id]).await?;
        }
        Ok(())
    }

    async fn delete_purged_rows(&self, ids: Vec<Uuid>) -> Result<()> {
        let sql = "select * from delete_purged_batches($1, $2)";
        let query =
            Query { is_shared: ids.len() > 1, ..Query::maintenance(sql, params![ids, MAX_RECLAIM_ROWS]) };
        loop {
            let response = self.database.call(&query, self.deadline()).await?;
            self.deleted.add(get_u64(response.row()?, "deleted_bytes")?);
            if get_u64(response.row()?, "found_rows")? < MAX_RECLAIM_ROWS as u64 {
                return Ok(());
            }
        }
    }

    /// Deletes purged rows and expired deduplication entries.
    pub(crate) async fn reclaim_all(&self) -> Result<()> {
        let rows = self.database.call(&Query::read(RECLAIMABLE, params![]), self.deadline()).await?.rows;
        for rows in rows.chunks(MAX_RECLAIM_ROWS as usize) {
            let ids = rows.iter().map(|row| get(row, "id")).collect::<Result<_>>()?;
            self.reclaim(ids).await?;
        }
        self.database
            .call(&Query::maintenance("select * from expire_requests()", params![]), self.deadline())
            .await
            .map(drop)
    }
}
