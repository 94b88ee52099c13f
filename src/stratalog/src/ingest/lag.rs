//! Finds out how long the records behind each cursor have been waiting.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use super::backend::{Backend, CHROMA_RETENTION_CURSOR, PageLimits, PageRequest, answer_all};
use super::status::CollectionInfo;
use crate::{Cursor, LogOffset, Result, StreamId};

/// The number of collections to list for a log-wide cursor, among those in which it has no position yet. Listing all
/// would take memory for every pair of a cursor and a collection.
const MAX_UNVISITED: usize = 10;

/// How far one cursor is behind in one collection.
#[derive(Debug, Clone, Copy)]
pub struct Lag<'a> {
    /// The cursor's name.
    pub cursor: &'a str,
    /// The collection's ID.
    pub collection: StreamId,
    /// The collection's name, if it has one.
    pub name: Option<&'a str>,
    /// The number of unconsumed records, which is not 0.
    pub records: u64,
    /// The age of the first of them.
    pub age: Duration,
    /// Whether the collection is deleted, which counts as one record until the cursor's consumer has learned of it.
    pub is_deletion: bool,
    first_offset: LogOffset,
}

impl<'a> Lag<'a> {
    /// Returns the lag of a cursor that has consumed the records up to an offset, if it has any. The age is left at zero.
    fn after(cursor: &'a str, collection: &'a CollectionInfo, consumed: LogOffset) -> Option<Self> {
        let unpurged = &collection.status.log_offsets;
        let first_offset = consumed.next().max(unpurged.start);
        let records = unpurged.end.0.saturating_sub(first_offset.0);
        (records > 0).then_some(Lag {
            cursor,
            collection: collection.id,
            name: collection.name.as_deref(),
            records,
            age: Duration::ZERO,
            is_deletion: false,
            first_offset,
        })
    }

    /// Returns the lag of a cursor that is at a deletion. The age is left at zero.
    fn of_deletion(cursor: &'a Cursor) -> Self {
        Lag {
            cursor: &cursor.name,
            collection: cursor.stream,
            name: None,
            records: 1,
            age: Duration::ZERO,
            is_deletion: true,
            first_offset: cursor.log_offset,
        }
    }

    fn first_record(&self) -> (StreamId, LogOffset) {
        (self.collection, self.first_offset)
    }
}

/// Implements [`IngestAdmin::lags`](super::handle::admin::IngestAdmin::lags).
pub(super) fn list<'a>(
    backend: &dyn Backend,
    cursors: &'a [Cursor],
    collections: &'a [CollectionInfo],
) -> Result<Vec<Lag<'a>>> {
    let existing = collections.iter().filter(|info| info.status.exists());
    let by_id: HashMap<_, _> = existing.map(|info| (info.id, info)).collect();
    let consumers = cursors.iter().filter(|cursor| cursor.name != CHROMA_RETENTION_CURSOR);
    let behind = consumers
        .filter_map(|cursor| Lag::after(&cursor.name, by_id.get(&cursor.stream)?, cursor.log_offset));
    let deletions = list_deletions(backend, cursors, |id| by_id.contains_key(&id))?;
    let mut lags = with_ages(backend, behind.chain(deletions).collect())?;
    lags.extend(list_unvisited(backend, cursors, collections)?);
    lags.sort_by_key(|lag| Reverse((lag.age, lag.records)));
    Ok(lags)
}

/// Returns the deletions that are waiting for the consumers of log-wide cursors, in the collections that are not listed.
fn list_deletions<'a>(
    backend: &dyn Backend,
    cursors: &'a [Cursor],
    is_listed: impl Fn(StreamId) -> bool,
) -> Result<Vec<Lag<'a>>> {
    let log_wide = log_wide_names(cursors);
    let unlisted =
        cursors.iter().filter(|cursor| log_wide.contains(&*cursor.name) && !is_listed(cursor.stream));
    let waiting = waiting_deletions(backend, unlisted, &log_wide, &[])?;
    Ok(waiting.into_iter().map(Lag::of_deletion).collect())
}

/// Returns the names of the log-wide cursors among `cursors`.
pub(super) fn log_wide_names(cursors: &[Cursor]) -> HashSet<&str> {
    cursors.iter().filter(|cursor| cursor.stream == StreamId::ALL).map(|cursor| &*cursor.name).collect()
}

/// Implements [`IngestAdmin::waiting_deletions`](super::handle::admin::IngestAdmin::waiting_deletions).
pub(super) fn waiting_deletions<'a>(
    backend: &dyn Backend,
    cursors: impl Iterator<Item = &'a Cursor> + Clone,
    log_wide: &HashSet<&str>,
    known: &[CollectionInfo],
) -> Result<Vec<&'a Cursor>> {
    let cursors = cursors.filter(|cursor| cursor.stream != StreamId::ALL);
    let mut statuses: HashMap<_, _> = known.iter().map(|info| (info.id, info.status.clone())).collect();
    let ids = cursors.clone().map(|cursor| cursor.stream).filter(|id| !statuses.contains_key(id));
    let requests: Vec<_> = BTreeSet::from_iter(ids).into_iter().map(PageRequest::status).collect();
    for page in answer_all(&requests, |list| backend.read_many(list, PageLimits::SCAN))? {
        let CollectionInfo { id, status, .. } = page?.collection;
        statuses.insert(id, status);
    }
    let waits = |cursor: &&Cursor| {
        let is_log_wide = log_wide.contains(&*cursor.name);
        statuses
            .get(&cursor.stream)
            .is_some_and(|status| status.deletion_waits(cursor.log_offset, is_log_wide))
    };
    Ok(cursors.filter(waits).collect())
}

/// Returns the oldest lags of each log-wide cursor in the collections that lack a cursor of its name.
fn list_unvisited<'a>(
    backend: &dyn Backend,
    cursors: &'a [Cursor],
    collections: &'a [CollectionInfo],
) -> Result<Vec<Lag<'a>>> {
    let keys = cursors.iter().map(|cursor| (cursor.stream, cursor.name.as_str()));
    let log_wide: BTreeSet<_> =
        keys.clone().filter(|(id, _)| *id == StreamId::ALL).map(|(_, name)| name).collect();
    let visited: HashSet<_> = keys.filter(|(_, name)| log_wide.contains(name)).collect();
    let lacks = |id, name| !visited.contains(&(id, name));

    // All cursors that a collection lacks have the same lag there, so it is looked up for only one of them.
    let unvisited = collections.iter().filter_map(|info| {
        Lag::after(log_wide.iter().copied().find(|name| lacks(info.id, *name))?, info, LogOffset(0))
    });
    let mut unvisited = with_ages(backend, unvisited.collect())?;
    unvisited.sort_by_key(|lag| Reverse(lag.age));

    let mut lags = Vec::new();
    for &cursor in &log_wide {
        let oldest = unvisited.iter().filter(|lag| lacks(lag.collection, cursor)).take(MAX_UNVISITED);
        lags.extend(oldest.map(|lag| Lag { cursor, ..*lag }));
    }
    Ok(lags)
}

fn with_ages<'a>(backend: &dyn Backend, lags: Vec<Lag<'a>>) -> Result<Vec<Lag<'a>>> {
    // Cursors often wait at the same record.
    let records = Vec::from_iter(BTreeSet::from_iter(lags.iter().map(Lag::first_record)));
    let ages: HashMap<_, _> = records.iter().zip(backend.ages(&records)?).collect();
    let with_age =
        |lag: Lag<'a>| Lag { age: ages.get(&lag.first_record()).copied().unwrap_or_default(), ..lag };
    Ok(lags.into_iter().map(with_age).collect())
}
