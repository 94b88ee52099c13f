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

use stratalog::ingest::Result;
use stratalog::telemetry::report_background_error;
use stratalog::{Retention, StreamId};
use tokio::time::{self, Instant};

use crate::failure::{decode_error, invalid};
use crate::query::{Outcome, Query, get, params, to_bigint, uuid};
use crate::schema::versioned;
use crate::store::Store;

const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// The minimum pause after a round, as a multiple of its duration, which limits the load on the server.
const PAUSE_FACTOR: u32 = 4;
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// Extra time for queries whose cost depends on the number of expired rows.
const SCAN_TIMEOUT: Duration = Duration::from_secs(600);
const PURGES_PER_COMMIT: usize = 256;

/// Completes a query for `(id, upto)` pairs by removing those that are purged or blocked by a cursor. $1 is
/// the name of the only cursor that blocks, or null if all do.
macro_rules! purgeable {
    ($expired:literal) => {
        concat!(
            "select id, upto from (",
            $expired,
            ") expired (id, upto) join collections using (id)
            where upto > purged_offset and not exists (
                select from cursors where collection = id and log_offset <= purged_offset
                    and ($1::bytea is null or cursors.name = $1))"
        )
    };
}

/// Finds the records of collection $2 (or all) from before the time $3, or else older than $4 microseconds.
const EXPIRED_BY_TIME: &str = purgeable!(
    "select collection, max(first_offset + record_count - 1) from batches
    where ($2::uuid is null or collection = $2) and log_micros >= 0
        and log_micros < (select coalesce($3::bigint, read_clock() - $4::bigint))
    group by collection"
);

/// Finds the records of collection $2 (or all) before the newest $3 bytes. The row `boundary` straddles that
/// limit. No row is empty, so the `limit` in `oldest` only keeps the planner from sorting the collection.
const EXPIRED_BY_SIZE: &str = purgeable!(
    "select id, (
        select first_offset - 1 from batches
        where collection = id
            and log_micros >= least(boundary.log_micros + (not boundary.is_group)::int, newest_log_micros)
        order by first_offset limit 1)
    from collections, lateral (
        select * from (
            select *, stored_bytes - sum(octet_length(records))
                over (order by first_offset rows unbounded preceding) as newer_bytes
            from (
                select * from batches where collection = id
                order by first_offset limit greatest(stored_bytes - $3::bigint, 0)
            ) oldest
        ) sizes where newer_bytes <= $3::bigint order by first_offset limit 1
    ) boundary
    where has_records and stored_bytes > $3 and ($2::uuid is null or id = $2)
        and newer_bytes + octet_length(records)
            - prefix_bytes(records, record_count, purged_offset + 1 - first_offset) > $3"
);

const TOTALS: &str = "
    select coalesce(sum(stored_bytes), 0)::bigint, coalesce(max(newest_log_micros), 0)
    from collections where has_records";
const SIZE_CUTOFF: &str = "select size_cutoff($1)";

/// A retention policy and its scope.
#[derive(Clone, Copy)]
pub(crate) struct Policy {
    pub(crate) limits: Retention,
    pub(crate) past_cursors: bool,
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
        let (id, mut count) = (self.collection.map(uuid), 0);
        if let Some(age) = self.limits.max_age {
            let age = i64::try_from(age.as_micros()).unwrap_or(i64::MAX);
            let params = params![self.only_cursor(), id, None::<i64>, Some(age)];
            count += self.purge(&store, Query::read(EXPIRED_BY_TIME, params)).await?;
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
            time::sleep(interval.max((start.elapsed() * PAUSE_FACTOR).clamp(MIN_INTERVAL, MAX_PAUSE))).await;
        }
    }

    /// Returns the name of the only cursor that limits a purge, or `None` if all do. No cursor's name is
    /// empty.
    fn only_cursor(&self) -> Option<Vec<u8>> {
        self.past_cursors.then(|| self.limits.protected_cursor.unwrap_or_default().into())
    }

    /// Purges the records that `query` finds and deletes their rows. Returns the number of records.
    async fn purge(&self, store: &Store, query: Query) -> Result<u64> {
        let query = Query { overtime: SCAN_TIMEOUT, ..query };
        let rows = loop {
            let response = store.database.call(&query, store.deadline()).await?;
            // After a failover, unreplicated offsets are assigned to new records.
            if response.rows.is_empty()
                || store.database.barrier(store.deadline()).await? == response.timeline
            {
                break response.rows;
            }
        };
        let mut count = 0;
        for rows in rows.chunks(PURGES_PER_COMMIT) {
            let points = rows.iter().map(|row| Ok((get::<::uuid::Uuid>(row, 0)?, get::<i64>(row, 1)?)));
            let (ids, offsets): (Vec<_>, Vec<_>) = points.collect::<Result<_>>()?;
            let purge = |caller, number| {
                let params = params![ids.clone(), caller, number, offsets, self.only_cursor()];
                Query::write(versioned!("report(null, purge_expired($1, $2, $3, $4, $5))"), params)
            };
            let (Outcome::Done(_, records), _) =
                store.database.call_idempotent(purge, store.deadline()).await?.outcome()?
            else {
                return Err(decode_error("a record count"));
            };
            count += records;
            store.reclaim(ids).await?;
        }
        Ok(count)
    }
}

/// Returns the time before which records exceed `max_log_bytes`, if any do. The newest records never do.
async fn size_cutoff(store: &Store, max_log_bytes: u64) -> Result<Option<i64>> {
    let totals = store.database.call(&Query::read(TOTALS, params![]), store.deadline()).await?;
    if totals.scalar()? <= max_log_bytes {
        return Ok(None);
    }
    let newest: i64 = get(totals.row()?, 1)?;
    let query =
        Query { overtime: SCAN_TIMEOUT, ..Query::read(SIZE_CUTOFF, params![to_bigint(max_log_bytes)]) };
    let response = store.database.call(&query, store.deadline()).await?;
    Ok(get::<Option<i64>>(response.row()?, 0)?.map(|cutoff| cutoff.min(newest)))
}
