//! Finds the changes that other processes have made to the collections in use.
//!
//! A poll compares collections with their cached statuses. If many are in use, it first asks which rows have changed since
//! the snapshot of the previous poll. Unlike a time or a sequence, a snapshot accounts for a transaction that commits late.

use std::collections::{HashMap, HashSet};

use stratalog::{Result, StreamId};
use uuid::Uuid;

use crate::query::{Query, get, get_id, params, to_bigint, uuid};
use crate::store::{Reading, Store, decode_status};

/// Asking what has changed scans all collections of the log, so up to this many are always compared instead.
const MAX_ALWAYS_COMPARED: usize = 100;

const CHANGES: &str = "select snapshot::text, server, changed from changed_collections($1::pg_snapshot, $2)";
/// Selects those of the collections $1 whose newest SeqId is not $2, whose first log offset is not $3, or whose
/// last deleted one is not $4.
const DIFFERENCES: &str = "
    select stored.*, seq_in(span, purged_offset) as purged_seq
    from (
        select * from unnest($1, $2, $3, $4) known (known_id, seq, start, deleted)
            left join lateral (select * from collections where id = known_id offset 0) own on true
        where coalesce(newest_seq, 0) <> seq or coalesce(purged_offset, 0) + 1 <> start
            or coalesce(deleted_offset, 0) <> deleted
        offset 0
    ) stored left join newest_span(id) on true";

/// A snapshot whose commits to the collections in `watched` are all in the cache.
struct Baseline {
    snapshot: String,
    /// Changes with a restore, a failover or a crash, after which the snapshot means nothing.
    server: String,
    watched: HashSet<StreamId>,
    /// The cache's count of invalidations. Rewinding an entry can overwrite what a poll has stored.
    invalidations: u64,
}

#[derive(Default)]
pub(crate) struct Poller {
    /// Only a poll that has succeeded leaves a baseline. Without one, the next poll compares everything.
    baseline: Option<Baseline>,
}

impl Poller {
    /// Brings the cached statuses of the collections in use up to date, and wakes their consumers.
    pub(crate) async fn poll(&mut self, store: &Store) -> Result<()> {
        let invalidations = store.cache.invalidations();
        let previous = self.baseline.take().filter(|baseline| baseline.invalidations == invalidations);
        let watched = store.cache.in_use();
        match watched.len() {
            0 => return Ok(()),
            1..=MAX_ALWAYS_COMPARED => return compare(store, watched).await.map(drop),
            _ => {}
        }
        let (snapshot, server) =
            previous.as_ref().map(|old| (old.snapshot.clone(), old.server.clone())).unzip();
        let query = Query::read(CHANGES, params![snapshot, server]);
        let response = store.database.call(&query, store.deadline()).await?;
        let row = response.row()?;
        let candidates = match (previous, get::<Option<Vec<Uuid>>>(row, "changed")?) {
            (Some(previous), Some(changed)) => {
                let changed = changed.into_iter().map(|id| StreamId::from_bytes(id.into_bytes()));
                // The previous poll has ignored the changes to a collection that was about to be used.
                let added = watched.difference(&previous.watched).copied();
                changed.filter(|id| watched.contains(id)).chain(added).collect()
            }
            _ => watched.clone(),
        };
        if compare(store, candidates).await? {
            let snapshot = get(row, "snapshot")?;
            self.baseline = Some(Baseline { snapshot, server: get(row, "server")?, watched, invalidations });
        }
        Ok(())
    }
}

/// Updates the cached statuses of collections. Returns `false` if a failover has prevented that.
async fn compare(store: &Store, ids: HashSet<StreamId>) -> Result<bool> {
    // Captured before the query, so that a concurrent append is not mistaken for data loss.
    let mut before: HashMap<_, _> = ids.into_iter().map(|id| (id, store.cached(id))).collect();
    let params = params![
        Vec::from_iter(before.keys().copied().map(uuid)),
        Vec::from_iter(before.values().map(|status| to_bigint(status.committed.0))),
        Vec::from_iter(before.values().map(|status| to_bigint(status.log_offsets.start.0))),
        Vec::from_iter(before.values().map(|status| to_bigint(status.last_deleted.0)))
    ];
    let response = store.database.call(&Query::read(DIFFERENCES, params), store.deadline()).await?;
    let mut readings = Vec::new();
    for row in &response.rows {
        let id = get_id(row, "known_id")?;
        let current = decode_status(Some(row))?;
        readings.extend(before.remove(&id).map(|before| Reading { id, before, current }));
    }
    store.confirm(&response, &readings, false, store.deadline()).await
}
