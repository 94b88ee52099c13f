//! Forks, which copy the source's records in a single transaction.

use std::sync::Arc;
use std::time::Duration;

use stratalog::backend::{PAGE_BYTES, PAGE_RECORDS};
use stratalog::ingest::{Error, Result};
use stratalog::{Batch, Error as LogError, LogOffset, Record, StreamId};
use tokio::time;

use crate::failure::Failure;
use crate::payload;
use crate::query::{Outcome, Query, params, to_bigint, uuid};
use crate::session::Session;
use crate::store::{Collection, Store};

const INSERT_COLLECTION: &str = "
    insert into collections values ($1, $2, $3, 0, $2::bigint - 1 > $3::bigint, true)
    on conflict (id) do update
    set next = excluded.next, purged = excluded.purged, micros = excluded.micros, filled = excluded.filled,
        is_fork = true
    where collections.next = 1 and not exists (select from cursors where collection = $1)
    returning true";
const SET_TIMESTAMP: &str = "update collections set micros = $2 where id = $1";
const INSERT_BATCH: &str = "insert into batches values ($1, $2, $3, $4, $5)";
const INSERT_CURSOR: &str = "insert into cursors values ($1, $2, $3)";

/// Extra time allowed for copying the records.
const COPY_TIMEOUT: Duration = Duration::from_secs(600);

/// A request to create `target` from the records of `source`, starting at `from`.
pub(crate) struct Fork {
    pub(crate) store: Arc<Store>,
    pub(crate) source: StreamId,
    pub(crate) target: StreamId,
    pub(crate) from: LogOffset,
}

impl Fork {
    /// Creates the fork and returns the last log offset that it shares with the source.
    pub(crate) async fn run(self) -> Result<LogOffset> {
        let Fork { ref store, source, target, from } = self;
        if !Arc::ptr_eq(store.shard(source), store.shard(target)) {
            return self.run_across_shards().await;
        }
        let query = |caller, number| {
            let params = params![uuid(source), uuid(target), caller, number, to_bigint(from.0.max(1))];
            Query { extra_timeout: COPY_TIMEOUT, ..Query::write("select fork($1, $2, $3, $4, $5)", params) }
        };
        match store.shard(target).call_idempotent(query, store.deadline() + COPY_TIMEOUT).await?.outcome()? {
            Outcome::Done(last, _) => {
                // The fork has succeeded even if the cache cannot be refreshed.
                let _ = store.collection(target).await;
                Ok(LogOffset(last))
            }
            Outcome::OffsetMismatch(next) => Err(self.out_of_range(next)),
            _ => Err(LogError::StreamExists { stream: target }.into()),
        }
    }

    async fn run_across_shards(&self) -> Result<LogOffset> {
        let shard = self.store.shard(self.target);
        let address = shard.address().to_owned();
        let source = self.store.collection(self.source).await?;
        if self.from.0 > source.next {
            return Err(self.out_of_range(source.next));
        }
        let deadline = self.store.deadline() + COPY_TIMEOUT;
        let timed_out = |_| Failure::Indeterminate("timed out".to_owned());
        let copy = async {
            let mut pooled = shard.pool.acquire().await?;
            self.copy(&mut pooled.session, source).await?;
            Ok(pooled)
        };
        let mut pooled = match time::timeout_at(deadline, copy).await.map_err(timed_out).flatten() {
            Ok(pooled) => pooled,
            Err(Failure::Fatal(error)) => return Err(error),
            Err(Failure::Transient(reason) | Failure::Indeterminate(reason)) => {
                return Err(Error::Unreachable { address, reason });
            }
        };
        match time::timeout_at(deadline, pooled.session.commit(deadline)).await.map_err(timed_out).flatten() {
            Ok(()) => shard.pool.release(pooled),
            Err(Failure::Fatal(error)) => return Err(error),
            Err(Failure::Transient(reason) | Failure::Indeterminate(reason)) => {
                return Err(Error::OutcomeUnknown { address, reason });
            }
        }
        // A commit silently skips replication if `synchronous_standby_names` was cleared. Reading the fork
        // back confirms that it has reached a standby.
        let reason = match self.store.collection(self.target).await {
            Ok(target) if target.is_fork => return Ok(LogOffset(source.next - 1)),
            Ok(_) => "the new primary does not have the fork".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(Error::OutcomeUnknown { address, reason })
    }

    /// Writes the fork in a transaction that the caller must commit.
    async fn copy(&self, session: &mut Session, source: Collection) -> Result<(), Failure> {
        let target = uuid(self.target);
        let purged = source.purged.max(self.from.0.saturating_sub(1));
        let mut records = self.next_row(purged + 1, source.next).await?;
        session.begin().await?;
        let params = params![target, to_bigint(source.next), to_bigint(purged)];
        if session.call(&Query::write(INSERT_COLLECTION, params)).await?.is_empty() {
            return Err(Failure::Fatal(LogError::StreamExists { stream: self.target }.into()));
        }
        while let Some(&Record { log_offset: LogOffset(first), unix_micros, .. }) = records.first() {
            let mut batch = Batch::new();
            records.iter().for_each(|record| batch.push(&record.payload));
            let params =
                params![target, to_bigint(first), batch.len() as i32, unix_micros, payload::encode(&batch)];
            session.call(&Query::write(INSERT_BATCH, params)).await?;
            // Later appends must not get an earlier timestamp.
            session.call(&Query::write(SET_TIMESTAMP, params![target, unix_micros])).await?;
            records = self.next_row(first + batch.len() as u64, source.next).await?;
        }
        for cursor in self.store.cursors(Some(self.source)).await.map_err(Failure::Fatal)? {
            let offset = to_bigint(cursor.log_offset.0.clamp(purged, source.next - 1));
            session
                .call(&Query::write(INSERT_CURSOR, params![target, cursor.name.into_bytes(), offset]))
                .await?;
        }
        Ok(())
    }

    /// Reads the leading records of `from..end` that share a timestamp, since a row stores only one.
    async fn next_row(&self, from: u64, end: u64) -> Result<Vec<Record>, Failure> {
        let count = PAGE_RECORDS.min((end - from) as usize);
        if count == 0 {
            return Ok(Vec::new());
        }
        let records = self.store.read(self.source, from, count, PAGE_BYTES).await.map_err(Failure::Fatal)?;
        let micros = records.first().map(|record| record.unix_micros);
        Ok(records.into_iter().take_while(|record| Some(record.unix_micros) == micros).collect())
    }

    fn out_of_range(&self, next: u64) -> Error {
        LogError::out_of_range("from", format_args!("a log offset up to {next}"), self.from).into()
    }
}
