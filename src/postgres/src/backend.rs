//! The [`Backend`] implementation, which maps each storage operation to SQL.

use std::sync::Arc;

use stratalog::backend::{Backend, BackendInfo, ConditionSupport, PAGE_BYTES, PAGE_RECORDS, ReadFrom};
use stratalog::ingest::{
    Cancellation, CollectionInfo, CollectionStatus, Condition, Ingest, IngestStatus, PendingSubmit, Result,
    SubmitOptions,
};
use stratalog::{
    Appended, Backlog, Batch, Cursor, Error as LogError, LogOffset, PurgePoint, Record, Resource, SeqId,
    StreamId,
};
use stratalog_runtime::{InFlightLimit, Runtime};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_postgres::Row;

use crate::append::{AppendQueue, QueuedBatch};
use crate::failure::{decode_error, invalid};
use crate::fork::Fork;
use crate::pool::Pool;
use crate::query::{
    Outcome, Param, Query, Response, get_cursor_name, get_id, get_u64, params, to_bigint, uuid,
};
use crate::shard::Shard;
use crate::store::{Collection, Store, purged_error};
use crate::{PostgresOptions, address, payload, schema, watch};

/// Matches the default of a local log.
const MAX_BATCH_BYTES: u64 = 64 << 20;
const MAX_CURSOR_NAME_BYTES: u64 = 255;
const MAX_IN_FLIGHT_BATCHES: u32 = 256 << 10;
const MAX_IN_FLIGHT_BYTES: u32 = 256 << 20;

const COLLECTIONS: &str = "select id from collections where next > 1";
const NEWEST_SEQ_ID: &str = "select coalesce(max(next), 1) - 1 from collections";
const DELETE: &str = "select delete_all($1, $2, $3)";
const CURSOR_NAMES: &str = "select name from cursors where collection = $1 order by name";
const BACKLOGS: &str = "
    select id, next - 1 - consumed, consumed + 1,
        (select micros from batches where collection = id and first <= consumed + 1
         order by first desc limit 1)
    from (
        select id, next, greatest(purged, coalesce(applied, 0)) as consumed
        from collections left join cursors on collection = id and name = $1
        where filled
    ) positions
    where next - 1 - consumed >= $2 order by id";

const BACKLOG: &str = "
    select greatest(next - 1 - greatest(purged, coalesce(applied, 0)), 0)
    from collections left join cursors on collection = id and name = $2 where id = $1";

struct PostgresBackend {
    info: BackendInfo,
    log_id: String,
    store: Arc<Store>,
    queue: Arc<AppendQueue>,
    in_flight: InFlightLimit,
}

pub(crate) fn connect(address: &str, options: &PostgresOptions) -> Result<Ingest> {
    let (mut shards, mut addresses) = (Vec::new(), Vec::new());
    for address in address::parse(address)? {
        let name = address.name.clone();
        addresses.push(format!("{name}{}{}", if name.is_empty() { "" } else { "=" }, address.redacted));
        shards.push(Shard::new(name, Pool::new(address, options)));
    }
    let runtime = Runtime::new("stratalog-postgres")?;
    let deadline = Instant::now() + options.deadline;
    let (log_id, shards) = runtime.run(async move { (schema::open(&shards, deadline).await, shards) })?;
    let store = Arc::new(Store::new(runtime, shards, options.deadline));
    let info = BackendInfo {
        address: addresses.join(" "),
        max_batch_records: options.max_batch_records,
        max_batch_bytes: MAX_BATCH_BYTES,
        timeout: options.deadline,
        conditions: ConditionSupport::OffsetOnCommit,
    };
    let backend = PostgresBackend {
        log_id: log_id?.to_string(),
        store: Arc::clone(&store),
        queue: Arc::new(AppendQueue::new(Arc::clone(&store))),
        in_flight: InFlightLimit::new(&info, MAX_IN_FLIGHT_BATCHES, MAX_IN_FLIGHT_BYTES),
        info,
    };
    watch::spawn(&store);
    Ingest::new(Arc::new(backend), Arc::clone(&store.cache), options.consumers.clone())
}

impl PostgresBackend {
    /// Runs an idempotent statement. A read may return data that has not been replicated yet.
    fn call(&self, shard: &Arc<Shard>, query: Query) -> Result<Response> {
        let shard = Arc::clone(shard);
        self.store.run(|store| async move { shard.call(&query, store.deadline()).await })
    }

    /// Calls a stored function at most once. Its second and third parameters, which identify the request, are
    /// inserted into `params`.
    fn call_idempotent(
        &self,
        shard: &Arc<Shard>,
        sql: &'static str,
        mut params: Vec<Param>,
    ) -> Result<Response> {
        let shard = Arc::clone(shard);
        let query = move |caller, number| {
            params.splice(1..1, params![caller, number]);
            Query::write(sql, params)
        };
        self.store.run(|store| async move { shard.call_idempotent(query, store.deadline()).await })
    }

    /// Runs a query on every shard and decodes the rows once they have been replicated.
    fn read_all<T>(&self, query: Query, decode: impl Fn(&Row) -> Result<T>) -> Result<Vec<T>> {
        let rows = self.store.run(|store| async move { store.read_durable(&store.shards, query).await })?;
        rows.iter().map(decode).collect()
    }

    fn move_cursor(
        &self,
        sql: &'static str,
        stream: StreamId,
        name: &str,
        requested: SeqId,
    ) -> Result<Cursor> {
        let (size, limit) = (name.len() as u64, MAX_CURSOR_NAME_BYTES);
        if size == 0 {
            return Err(LogError::out_of_range("cursor", "a name of 1 to 255 bytes", "an empty name").into());
        } else if size > limit {
            return Err(LogError::Limit { resource: Resource::CursorNameBytes, size, limit }.into());
        }
        self.check_history(stream)?;
        let params = params![uuid(stream), name.as_bytes().to_vec(), to_bigint(requested.0)];
        let name = name.to_owned();
        let error = match self.call_idempotent(self.store.shard(stream), sql, params)?.outcome()? {
            Outcome::Done(offset, _) => {
                return Ok(Cursor::new(stream, name, SeqId(offset), LogOffset(offset)));
            }
            Outcome::NotCommitted(newest) => {
                LogError::NotCommitted { seq_id: requested, committed: SeqId(newest) }
            }
            Outcome::Purged(upto) => purged_error(stream, upto),
            Outcome::CursorAt(offset) => {
                LogError::CursorDirection { stream, cursor: name, current: SeqId(offset), requested }
            }
            _ => LogError::CursorNotFound { stream, name },
        };
        Err(error.into())
    }

    /// Refreshes the cache after a write. Errors are ignored because the write itself has succeeded.
    fn refresh(&self, id: StreamId) {
        let _ = self.collection(id);
    }

    /// Deletes purged rows in the background. The purge point must already be replicated.
    fn spawn_reclaim(&self, id: StreamId) {
        let store = Arc::clone(&self.store);
        self.store.runtime.spawn(async move { drop(store.reclaim(id).await) });
    }

    fn metrics(&self, shard: &Arc<Shard>) -> Result<Vec<(String, f64)>> {
        let standbys = self.call(shard, Query::read(schema::STANDBYS, params![]))?.scalar()?;
        let stats = shard.pool.stats();
        let metrics = [
            ("timeline", f64::from(stats.timeline)),
            ("standbys", standbys as f64),
            ("connections_in_use", stats.in_use as f64),
            ("connections_opened", stats.opened as f64),
            ("connections_lost", stats.lost as f64),
        ];
        // Values are numeric, so the primary's host is reported as part of a name.
        let primary = stats.primary.map(|host| format!("primary_{}", shard.pool.config.address.hosts[host]));
        let metrics = metrics.into_iter().chain(primary.as_deref().map(|name| (name, 1.0)));
        let separator = if shard.name.is_empty() { "" } else { "_" };
        Ok(metrics.map(|(name, value)| (format!("{}{separator}{name}", shard.name), value)).collect())
    }
}

impl Backend for PostgresBackend {
    fn info(&self) -> &BackendInfo {
        &self.info
    }

    fn check_open(&self) -> Result<()> {
        self.store.runtime.check_open()
    }

    fn submit(&self, id: StreamId, batch: &Batch, options: &SubmitOptions) -> Result<PendingSubmit> {
        let (records, deadline) = (payload::encode(batch), self.store.deadline());
        let (tx, rx) = oneshot::channel();
        let batch = QueuedBatch {
            _permit: self.in_flight.acquire(&self.store.runtime, records.len(), options.fail_if_full)?,
            records,
            count: batch.len() as u32,
            producer: options.producer,
            required_offset: match options.condition {
                Some(Condition::NextOffset(next)) => Some(next),
                _ => None,
            },
            deadline,
            cancellation: Cancellation::current(),
            tx,
        };
        self.queue.submit(id, batch);
        Ok(PendingSubmit::new(tokio::task::unconstrained(async {
            rx.await.map_err(|_| LogError::Closed)?.map_err(Arc::unwrap_or_clone)
        })))
    }

    fn append(&self, id: StreamId, batch: &Batch, options: &SubmitOptions) -> Result<Appended> {
        self.store.runtime.wait(self.submit(id, batch, options)?)
    }

    fn read(&self, id: StreamId, from: ReadFrom, max_records: usize, max_bytes: u64) -> Result<Vec<Record>> {
        self.store
            .run(|store| async move { store.read(id, first_offset(from), max_records, max_bytes).await })
    }

    fn read_page(&self, id: StreamId, from: ReadFrom) -> Result<Vec<Record>> {
        let from = first_offset(from);
        self.store.run(|store| async move { store.read_rows(id, from, PAGE_RECORDS, PAGE_BYTES).await })
    }

    fn collection(&self, id: StreamId) -> Result<CollectionStatus> {
        self.store.run(|store| async move { Ok(store.collection(id).await?.status()) })
    }

    fn check_history(&self, id: StreamId) -> Result<()> {
        self.store.check_history(id)
    }

    fn list_collections(&self, after: Option<StreamId>, limit: usize) -> Result<Vec<CollectionInfo>> {
        let mut ids = self.read_all(Query::read(COLLECTIONS, params![]), |row| get_id(row, 0))?;
        ids.sort_unstable();
        let page = ids.into_iter().filter(|id| Some(*id) > after).take(limit);
        page.map(|id| Ok(CollectionInfo::new(id, None, self.collection(id)?))).collect()
    }

    fn log_offset_at(&self, id: StreamId, seq_id: SeqId) -> Result<LogOffset> {
        let committed = self.collection(id)?.committed;
        if seq_id > committed {
            return Err(LogError::NotCommitted { seq_id, committed }.into());
        }
        Ok(LogOffset(seq_id.0))
    }

    fn seq_id_at(&self, id: StreamId, offset: LogOffset) -> Result<Option<SeqId>> {
        let offsets = self.collection(id)?.log_offsets;
        Ok((offset < offsets.end).then(|| SeqId(offset.max(offsets.start.previous()).0)))
    }

    fn cursors(&self, id: StreamId) -> Result<Vec<Cursor>> {
        self.store.run(|store| async move { store.cursors(Some(id)).await })
    }

    fn cursor_names(&self, id: StreamId) -> Result<Vec<String>> {
        let response = self.call(self.store.shard(id), Query::read(CURSOR_NAMES, params![uuid(id)]))?;
        response.rows.iter().map(|row| get_cursor_name(row, 0)).collect()
    }

    fn advance_cursor(&self, id: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
        self.move_cursor("select advance($1, $2, $3, $4, $5)", id, name, seq_id)
    }

    fn rollback_cursor(&self, id: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
        self.move_cursor("select roll_back($1, $2, $3, $4, $5)", id, name, seq_id)
    }

    fn drop_cursor(&self, id: StreamId, name: &str) -> Result<bool> {
        let params = params![uuid(id), name.as_bytes().to_vec()];
        let response =
            self.call_idempotent(self.store.shard(id), "select drop_cursor($1, $2, $3, $4)", params)?;
        Ok(matches!(response.outcome()?, Outcome::Done(1, _)))
    }

    fn backlog(&self, id: StreamId, name: &str) -> Result<u64> {
        // This runs before every push and exposes no records, so it skips the replication barrier.
        let query = Query::read(BACKLOG, params![uuid(id), name.as_bytes().to_vec()]);
        self.call(self.store.shard(id), query)?.scalar()
    }

    fn backlogs(&self, name: &str, min_records: u64) -> Result<Vec<Backlog>> {
        let query = Query::read(BACKLOGS, params![name.as_bytes().to_vec(), to_bigint(min_records.max(1))]);
        let mut backlogs = self.read_all(query, |row| {
            let micros: Option<i64> = row.try_get(3).map_err(|_| decode_error("a timestamp"))?;
            Ok(Backlog::new(
                get_id(row, 0)?,
                get_u64(row, 1)?,
                LogOffset(get_u64(row, 2)?),
                micros.unwrap_or(0),
            ))
        })?;
        backlogs.sort_by_key(|backlog| backlog.stream);
        Ok(backlogs)
    }

    fn purge(&self, id: StreamId, upto: Option<SeqId>) -> Result<Option<PurgePoint>> {
        self.check_history(id)?;
        let params = params![uuid(id), upto.map(|upto| to_bigint(upto.0))];
        let query = Query::write("select result, held_by from purge($1, $2)", params);
        let response = self.call(self.store.shard(id), query)?;
        let requested = upto.unwrap_or_default();
        match (response.outcome()?, response.rows.first()) {
            (Outcome::Done(_, 0), _) if upto.is_none() => Ok(None),
            (Outcome::Done(purged, _), _) => {
                self.store.publish(id, Collection { next: purged + 1, purged, is_fork: false });
                self.spawn_reclaim(id);
                Ok(Some(PurgePoint::new(SeqId(purged), LogOffset(purged))))
            }
            (Outcome::NotCommitted(newest), _) => {
                Err(LogError::NotCommitted { seq_id: requested, committed: SeqId(newest) }.into())
            }
            (Outcome::CursorAt(offset), Some(row)) => {
                let cursor = get_cursor_name(row, 1)?;
                Err(LogError::BlockedByCursor { stream: id, cursor, current: SeqId(offset), requested }
                    .into())
            }
            _ => Err(decode_error("a purge point")),
        }
    }

    fn reclaim(&self) -> Result<()> {
        let store = Arc::clone(&self.store);
        self.store.runtime.run(async move { store.reclaim_all().await })
    }

    fn fork(&self, source: StreamId, target: StreamId, from: LogOffset) -> Result<LogOffset> {
        self.store.run(|store| Fork { store, source, target, from }.run())
    }

    fn continue_at(&self, id: StreamId, next: LogOffset) -> Result<()> {
        let out_of_range =
            |expected: String| Err(LogError::out_of_range("log_offset", expected, next).into());
        if next > LogOffset::MAX_START && next != self.collection(id)?.log_offsets.end {
            return out_of_range(format!("a log offset up to {}", LogOffset::MAX_START));
        }
        let query = Query::write("select continue_at($1, $2)", params![uuid(id), to_bigint(next.0)]);
        match self.call(self.store.shard(id), query)?.outcome()? {
            Outcome::Done(..) => {
                self.refresh(id);
                Ok(())
            }
            Outcome::OffsetMismatch(min) => out_of_range(format!("a log offset of at least {min}")),
            _ => Err(invalid(format!("cannot set the next log offset of collection {id}: it is not empty"))),
        }
    }

    fn delete(&self, id: StreamId) -> Result<()> {
        self.call_idempotent(self.store.shard(id), DELETE, params![uuid(id)])?;
        self.refresh(id);
        self.spawn_reclaim(id);
        Ok(())
    }

    fn reset(&self, on_accept: &dyn Fn()) -> Result<()> {
        on_accept();
        for shard in &self.store.shards {
            self.call_idempotent(shard, DELETE, params![None::<::uuid::Uuid>])?;
        }
        let store = Arc::clone(&self.store);
        self.store.runtime.spawn(async move { store.reclaim_all().await });
        Ok(())
    }

    fn status(&self) -> Result<IngestStatus> {
        let mut status = IngestStatus::default();
        status.cursors = self.store.run(|store| async move { store.cursors(None).await })?;
        let newest = self.read_all(Query::read(NEWEST_SEQ_ID, params![]), |row| get_u64(row, 0))?;
        status.newest_seq_id = SeqId(newest.into_iter().max().unwrap_or(0));
        status.log_id.clone_from(&self.log_id);
        for shard in &self.store.shards {
            status.metrics.extend(self.metrics(shard)?);
        }
        Ok(status)
    }

    fn check_ready(&self) -> Result<()> {
        self.store.run(|store| async move {
            for shard in &store.shards {
                shard.barrier(store.deadline()).await?;
            }
            Ok(())
        })
    }

    fn close(&self) -> Result<()> {
        let result = self.in_flight.close(&self.store.runtime);
        self.store.runtime.close();
        self.store.shards.iter().for_each(|shard| shard.pool.close());
        result
    }
}

fn first_offset(from: ReadFrom) -> u64 {
    match from {
        ReadFrom::Offset(offset) => offset.0,
        ReadFrom::After(seq_id) => seq_id.0.saturating_add(1),
    }
}
