//! Purges records that exceed the age or size limits of a [`Retention`] policy.
//!
//! Read-only queries find the expired records, so a round that finds none commits nothing. Each query
//! measures the records to keep within one snapshot. Any number of processes can therefore enforce a policy
//! at once without purging too much.
//!
//! Batches that were committed as a group cannot be told apart. A group that straddles a size limit is kept,
//! because some of its batches may be within the limit.

use std::sync::{Arc, Weak};
use std::time::Duration;

use stratalog::internal::report_background_error;
use stratalog::{Result, Retention, StreamId};
use tokio::time::{self, Instant};
use tokio_postgres::Row;
use uuid::Uuid;

use crate::failure::{decode_error, invalid};
use crate::query::{Outcome, Query, get, params, to_bigint, uuid};
use crate::store::Store;

const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// The minimum pause after a round, as a multiple of its duration, which limits the load on the server.
const PAUSE_FACTOR: u32 = 4;
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// Extra time for queries whose cost depends on the number of expired rows.
const SCAN_TIMEOUT: Duration = Duration::from_secs(600);
const PURGES_PER_COMMIT: usize = 256;

// Each query finds the expired records, and then selects the collections whose purge point can move.
const EXPIRED_BY_TIME: &str = concat!(include_str!("expired_by_time.sql"), include_str!("purgeable.sql"));
const EXPIRED_BY_TIMESTAMP: &str =
    concat!(include_str!("expired_by_timestamp.sql"), include_str!("purgeable.sql"));
const EXPIRED_BY_SIZE: &str = concat!(include_str!("expired_by_size.sql"), include_str!("purgeable.sql"));
const PURGE: &str = "select * from report(null, purge_expired($1, $2, $3, $4, $5, $6))";
const TOTALS: &str = "
    select coalesce(sum(stored_bytes), 0)::bigint, coalesce(max(newest_log_micros), 0) as newest_log_micros
    from collections where has_records";
const SIZE_CUTOFF: &str = "select size_cutoff($1)";

/// A collection, and the log offset of its last expired record.
type Point = (Uuid, i64);

/// A retention policy and its scope.
#[derive(Clone, Copy)]
pub(crate) struct Policy {
    pub(crate) limits: Retention,
    pub(crate) past_cursors: bool,
    /// Whether ages are measured on the server's clock instead of the log's own.
    pub(crate) trusts_clock: bool,
    /// Restricts the policy to one collection.
    pub(crate) collection: Option<StreamId>,
}

impl Policy {
    /// Enforces the policy once, and returns the number of records purged.
    pub(crate) async fn apply(self, store: Arc<Store>) -> Result<u64> {
        if self.collection.is_some() && self.limits.max_log_bytes.is_some() {
            let message = "max_log_bytes cannot be applied to a single stream; use max_stream_bytes";
            return Err(invalid(message.to_owned()));
        }
        let id = self.collection.map(uuid);
        let mut count = 0;
        if let Some(age) = self.limits.max_age {
            let age = i64::try_from(age.as_micros()).unwrap_or(i64::MAX);
            let query = if self.trusts_clock {
                Query::read(EXPIRED_BY_TIMESTAMP, params![self.only_cursor(), id, age])
            } else {
                Query::read(EXPIRED_BY_TIME, params![self.only_cursor(), id, None::<i64>, Some(age)])
            };
            count += self.purge(&store, query).await?;
        }
        if let Some(limit) = self.limits.max_stream_bytes {
            let params = params![self.only_cursor(), id, to_bigint(limit)];
            count += self.purge(&store, Query::read(EXPIRED_BY_SIZE, params)).await?;
        }
        if let Some(limit) = self.limits.max_log_bytes
            && let Some(cutoff) = size_cutoff(&store, limit).await?
        {
            let params = params![self.only_cursor(), id, Some(cutoff), None::<i64>];
            count += self.purge(&store, Query::read(EXPIRED_BY_TIME, params)).await?;
        }
        Ok(count)
    }

    /// Enforces the policy until the store is dropped.
    pub(crate) async fn enforce_periodically(self, store: Weak<Store>) {
        let Some(interval) = self.limits.check_interval() else { return };
        while let Some(store) = store.upgrade() {
            let start = Instant::now();
            if let Err(error) = self.apply(store).await {
                report_background_error("retention", &error);
            }
            let pause = (start.elapsed() * PAUSE_FACTOR).clamp(MIN_INTERVAL, MAX_PAUSE);
            time::sleep(interval.max(pause)).await;
        }
    }

    /// Returns the name of the only cursor that limits a purge, or `None` if all do. No cursor's name is
    /// empty.
    fn only_cursor(&self) -> Option<Vec<u8>> {
        self.past_cursors.then(|| self.limits.protected_cursor.unwrap_or_default().into())
    }

    /// Purges the records that `query` finds and deletes their rows. Returns the number of records.
    async fn purge(&self, store: &Store, query: Query) -> Result<u64> {
        let rows = find_expired(store, query).await?;
        let decode = |row| Ok((get(row, "id")?, get(row, "upto")?));
        let points: Vec<Point> = rows.iter().map(decode).collect::<Result<_>>()?;
        let mut count = 0;
        let mut locked = Vec::new();
        for points in points.chunks(PURGES_PER_COMMIT) {
            let (records, skipped) = self.purge_list(store, points, false).await?;
            count += records;
            locked.extend(skipped);
        }
        // A list that waited for one collection would keep the others locked meanwhile.
        for point in locked {
            count += self.purge_list(store, &[point], true).await?.0;
        }
        Ok(count)
    }

    /// Purges in one transaction, and deletes the rows. Returns the number of records, and the points that were skipped.
    async fn purge_list(&self, store: &Store, points: &[Point], may_wait: bool) -> Result<(u64, Vec<Point>)> {
        let (ids, offsets): (Vec<_>, Vec<_>) = points.iter().copied().unzip();
        let query = |caller, number| {
            Query::write(PURGE, params![ids, caller, number, offsets, self.only_cursor(), may_wait])
        };
        let outcomes = store.database.call_idempotent(query, store.deadline()).await?.outcomes()?;
        let mut count = 0;
        let mut purged = Vec::new();
        let mut skipped = Vec::new();
        for (&(id, upto), (outcome, _)) in points.iter().zip(outcomes) {
            match outcome {
                Outcome::Done(_, records) => {
                    count += records;
                    purged.push(id);
                }
                Outcome::Locked => skipped.push((id, upto)),
                _ => return Err(decode_error("a record count")),
            }
        }
        store.reclaim(purged).await?;
        Ok((count, skipped))
    }
}

/// Runs a query for expired records, and returns its rows once the records are known to be replicated.
async fn find_expired(store: &Store, query: Query) -> Result<Vec<Row>> {
    let query = Query { overtime: SCAN_TIMEOUT, ..query };
    loop {
        let response = store.database.call(&query, store.deadline()).await?;
        // After a failover, unreplicated offsets are assigned to new records.
        if response.rows.is_empty() || store.database.barrier(store.deadline()).await? == response.timeline {
            return Ok(response.rows);
        }
    }
}

/// Returns the time before which records exceed `max_log_bytes`, if any do. The newest records never do.
async fn size_cutoff(store: &Store, max_log_bytes: u64) -> Result<Option<i64>> {
    let totals = store.database.call(&Query::read(TOTALS, params![]), store.deadline()).await?;
    if totals.scalar()? <= max_log_bytes {
        return Ok(None);
    }
    let newest: i64 = get(totals.row()?, "newest_log_micros")?;
    let query =
        Query { overtime: SCAN_TIMEOUT, ..Query::read(SIZE_CUTOFF, params![to_bigint(max_log_bytes)]) };
    let response = store.database.call(&query, store.deadline()).await?;
    Ok(get::<Option<i64>>(response.row()?, "size_cutoff")?.map(|cutoff| cutoff.min(newest)))
}
