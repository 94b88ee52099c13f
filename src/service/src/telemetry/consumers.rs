//! How far the consumers are behind, in records and in time.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;

use serde::Serialize;
use stratalog::ingest::{CollectionInfo, Ingest};
use stratalog::internal::{CHROMA_RETENTION_CURSOR, Lag, ObservedLease};
use stratalog::{Cursor, LogOffset, StreamId};

/// The maximum number of cursor names to report. Those with the least lag are combined under [`OTHER_CURSORS`].
const MAX_CURSOR_NAMES: usize = 200;
const OTHER_CURSORS: &str = "(other)";
const MAX_WAITING_COLLECTIONS: usize = 10;

/// Totals over all cursors that share a name.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct CursorStats {
    /// The number of collections whose purges the cursor holds back.
    pub(super) collections: u64,
    /// The number of unconsumed records, and of the deletions that are waiting.
    pub(super) lag_records: u64,
    /// The age of the oldest unconsumed record, or 0 if there is none.
    pub(super) lag_seconds: f64,
    /// The number of unconsumed records that retention has purged. They count until the cursor is advanced past them.
    pub(super) lost_records: u64,
    /// The name or ID of a collection that has lost such records.
    #[serde(skip_serializing_if = "Option::is_none")]
    overrun_collection: Option<String>,
    /// Whether the cursor is log-wide, in which case the totals include the collections that lack it.
    log_wide: bool,
    /// The lease, if the cursor is log-wide.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) lease: Option<LeaseStats>,
}

impl CursorStats {
    /// Sums the cursors by name. The listings are not of one moment, so a cursor may be outside the log offsets of its
    /// collection, or the collection may be missing.
    pub(super) fn by_name(
        cursors: &[Cursor],
        collections: &[CollectionInfo],
        lags: &[Lag<'_>],
    ) -> BTreeMap<String, CursorStats> {
        let by_id: HashMap<_, _> = collections.iter().map(|info| (info.id, info)).collect();
        let (log_wide, cursors): (Vec<_>, Vec<_>) =
            cursors.iter().partition(|cursor| cursor.stream == StreamId::ALL);
        // A log-wide cursor lags by every record, except those that a collection's own cursor has passed.
        let whole_log = CursorStats {
            collections: collections.len() as u64,
            lag_records: collections.iter().map(|info| records(&info.status.log_offsets)).sum(),
            log_wide: true,
            ..CursorStats::default()
        };
        let mut consumers: BTreeMap<_, _> =
            log_wide.into_iter().map(|cursor| (cursor.name.as_str(), whole_log.clone())).collect();
        for cursor in cursors {
            let info = by_id.get(&cursor.stream);
            let Range { start, end } = info.map(|info| info.status.log_offsets.clone()).unwrap_or_default();
            let next = cursor.log_offset.next().max(start).min(end);
            let stats = consumers.entry(&cursor.name).or_default();
            if let Some(info) = info.filter(|info| info.status.lost_records(cursor.log_offset) > 0) {
                stats.lost_records += info.status.lost_records(cursor.log_offset);
                stats.overrun_collection = Some(info.name.clone().unwrap_or_else(|| info.id.to_string()));
            }
            if stats.log_wide {
                stats.lag_records = stats.lag_records.saturating_sub(records(&(start..next)));
            } else {
                stats.collections += 1;
                stats.lag_records += records(&(next..end));
            }
        }
        for lag in lags {
            let stats = consumers.entry(lag.cursor).or_default();
            stats.lag_records += u64::from(lag.is_deletion);
            stats.lag_seconds = stats.lag_seconds.max(lag.age.as_secs_f64());
        }
        CursorStats::limit_names(consumers)
    }

    /// Adds the leases of the log-wide cursors. Only a comparison with `previous` shows that a holder has died.
    pub(super) fn add_leases(
        cursors: &mut BTreeMap<String, CursorStats>,
        previous: &BTreeMap<String, CursorStats>,
        ingest: &Ingest,
    ) -> stratalog::Result<()> {
        let log_wide: Vec<_> = cursors.iter_mut().filter(|(_, stats)| stats.log_wide).collect();
        let names: Vec<_> = log_wide.iter().map(|(name, _)| name.as_str()).collect();
        let leases = ingest.admin().leases(&names)?;
        for ((name, stats), lease) in log_wide.into_iter().zip(leases) {
            let earlier = previous.get(name).and_then(|stats| stats.lease.as_ref()?.observed.as_ref());
            stats.lease = Some(LeaseStats::new(lease.map(|lease| lease.after(earlier))));
        }
        Ok(())
    }

    /// Keeps the names that have waited longest. Chroma's retention cursor has no age, but its many records must not
    /// count towards [`OTHER_CURSORS`], for which the alerts make no exception.
    fn limit_names(mut consumers: BTreeMap<&str, CursorStats>) -> BTreeMap<String, CursorStats> {
        let retention = consumers.remove_entry(CHROMA_RETENTION_CURSOR);
        let mut consumers = Vec::from_iter(consumers);
        consumers.sort_by(|(_, a), (_, b)| {
            b.lag_seconds.total_cmp(&a.lag_seconds).then(b.lag_records.cmp(&a.lag_records))
        });
        let mut consumers =
            retention.into_iter().chain(consumers).map(|(name, stats)| (name.to_owned(), stats));
        let mut totals: BTreeMap<_, _> = consumers.by_ref().take(MAX_CURSOR_NAMES).collect();
        for (_, stats) in consumers {
            let other = totals.entry(OTHER_CURSORS.to_owned()).or_default();
            other.collections += stats.collections;
            other.lag_records += stats.lag_records;
            other.lost_records += stats.lost_records;
            other.overrun_collection = other.overrun_collection.take().or(stats.overrun_collection);
            other.lag_seconds = other.lag_seconds.max(stats.lag_seconds);
        }
        totals
    }
}

/// The lease of a log-wide cursor.
#[derive(Debug, Clone, Serialize)]
pub(super) struct LeaseStats {
    pub(super) is_held: bool,
    /// The process that holds the lease or has let it time out, if it has described itself.
    host: Option<String>,
    pid: Option<u32>,
    /// The number of the holder's collections that an error has stopped, or 0 if there is no holder.
    pub(super) stopped_collections: u64,
    #[serde(skip)]
    observed: Option<ObservedLease>,
}

impl LeaseStats {
    fn new(observed: Option<ObservedLease>) -> Self {
        let is_held = observed.as_ref().is_some_and(|lease| !lease.has_timed_out());
        let holder = observed.as_ref().and_then(|lease| lease.holder.as_ref());
        LeaseStats {
            is_held,
            host: holder.map(|holder| holder.host.clone()),
            pid: holder.map(|holder| holder.pid),
            stopped_collections: holder.filter(|_| is_held).map_or(0, |holder| holder.stopped_collections),
            observed,
        }
    }
}

/// A collection with unconsumed records, and the cursor for which they have waited longest.
#[derive(Debug, Clone, Serialize)]
pub(super) struct WaitingCollection {
    collection: String,
    name: Option<String>,
    /// Whether it is the collection's deletion that waits.
    is_deleted: bool,
    cursor: String,
    lag_records: u64,
    lag_seconds: f64,
}

impl WaitingCollection {
    /// Returns the first few collections in `lags`, each once.
    pub(super) fn first_of<'a>(lags: impl Iterator<Item = &'a Lag<'a>>) -> Vec<Self> {
        let mut listed = HashSet::new();
        let describe = |lag: &Lag<'_>| WaitingCollection {
            collection: lag.collection.to_string(),
            name: lag.name.map(str::to_owned),
            is_deleted: lag.is_deletion,
            cursor: lag.cursor.to_owned(),
            lag_records: lag.records,
            lag_seconds: lag.age.as_secs_f64(),
        };
        lags.filter(|lag| listed.insert(lag.collection)).take(MAX_WAITING_COLLECTIONS).map(describe).collect()
    }
}

/// Returns the number of records in a range of log offsets.
pub(super) fn records(range: &Range<LogOffset>) -> u64 {
    range.end.0.saturating_sub(range.start.0)
}
