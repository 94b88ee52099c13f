//! Collects point-in-time statistics about the log and the service.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use stratalog::StreamId;
use stratalog::ingest::{self, Ingest};
use tokio::sync::Semaphore;

use crate::markers::{COMPACTION_CURSOR, Marker};
use crate::state::{State, now_micros};

/// The maximum number of backlogs to list, and of cursor names to compute the lag for.
const MAX_DETAILED_ENTRIES: usize = 50;
/// Lag is omitted for a cursor name used in more collections, because the status page polls every second.
const MAX_LAG_COLLECTIONS: usize = 1_000;
/// The time that a scrape waits for the backend before falling back to cached statistics.
const BACKEND_TIMEOUT: Duration = Duration::from_secs(2);

/// The contents of `/status.json`.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Stats {
    pub(super) newest_seq_id: u64,
    pub(super) cursors: BTreeMap<String, CursorStats>,
    pub(super) uncompacted_collections: u64,
    pub(super) uncompacted_records: u64,
    /// The age of the oldest uncompacted record.
    pub(super) uncompacted_seconds: f64,
    /// The largest compaction backlogs.
    backlogs: Vec<BacklogStats>,
    pub(super) connections: i64,
    pub(super) streams: BTreeMap<&'static str, i64>,
    requests: u64,
    failed_requests: u64,
    pub(super) memory_bytes: u64,
    /// Backend-specific gauges.
    pub(super) backend: BTreeMap<String, f64>,
}

/// Totals over all cursors that share a name.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct CursorStats {
    pub(super) collections: u64,
    /// The number of unconsumed records, or `None` if it was not computed.
    pub(super) lag_records: Option<u64>,
}

#[derive(Debug, Clone, Serialize)]
struct BacklogStats {
    collection: String,
    records: u64,
    first_log_offset: u64,
    seconds: f64,
}

#[derive(Clone)]
pub(super) struct StatsCollector {
    pub(super) state: Arc<State>,
    /// The result of the last successful backend query.
    cached: Arc<Mutex<Stats>>,
    /// Allows one query at a time, so that scrapes cannot pile up on an unresponsive backend.
    query_limit: Arc<Semaphore>,
}

impl StatsCollector {
    pub(super) fn new(state: Arc<State>) -> Self {
        StatsCollector { state, cached: Arc::default(), query_limit: Arc::new(Semaphore::new(1)) }
    }

    /// Returns the current statistics. If the backend is unavailable, its last known values are used.
    pub(super) async fn collect(&self) -> Stats {
        let is_ready = self.state.backend_ready.load(Ordering::Relaxed)
            && tokio::time::timeout(BACKEND_TIMEOUT, self.refresh()).await.unwrap_or(false);
        let mut stats = self.cached.lock().clone();
        stats.backend.insert("ready".to_owned(), f64::from(is_ready));
        let metrics = &self.state.metrics;
        Stats {
            connections: metrics.connections.get(),
            streams: metrics.open_streams(),
            requests: metrics.total_requests.get(),
            failed_requests: metrics.failed_requests.get(),
            memory_bytes: resident_bytes(),
            ..stats
        }
    }

    /// Updates the cache from the backend, and returns `true` on success.
    async fn refresh(&self) -> bool {
        let permit = Arc::clone(&self.query_limit).acquire_owned().await;
        let StatsCollector { state, cached, .. } = self.clone();
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            query_backend(&state.ingest).map(|stats| *cached.lock() = stats)
        });
        matches!(task.await, Ok(Ok(())))
    }
}

fn query_backend(ingest: &Ingest) -> ingest::Result<Stats> {
    let status = ingest.status()?;
    let mut cursors = BTreeMap::<String, CursorStats>::new();
    let mut collections_by_cursor = BTreeMap::<String, HashSet<StreamId>>::new();
    for cursor in status.cursors {
        // Each marker has a unique name, which would create one time series per collection.
        if let Some(marker) = Marker::parse(&cursor.name) {
            cursors.entry(marker.label().to_owned()).or_default().collections += 1;
        } else {
            collections_by_cursor.entry(cursor.name).or_default().insert(cursor.stream);
        }
    }
    for (index, (name, ids)) in collections_by_cursor.into_iter().enumerate() {
        let include_lag = index < MAX_DETAILED_ENTRIES && ids.len() <= MAX_LAG_COLLECTIONS;
        let lag_records = include_lag.then(|| cursor_lag(ingest, &name, &ids)).transpose()?;
        cursors.insert(name, CursorStats { collections: ids.len() as u64, lag_records });
    }

    let mut backlogs = ingest.backlogs(COMPACTION_CURSOR, 1)?;
    backlogs.sort_by_key(|backlog| Reverse(backlog.records));
    let now = now_micros();
    let age = |micros: i64| if micros > 0 { (now - micros).max(0) as f64 / 1e6 } else { 0.0 };
    let largest = backlogs.iter().take(MAX_DETAILED_ENTRIES).map(|backlog| BacklogStats {
        collection: backlog.stream.to_string(),
        records: backlog.records,
        first_log_offset: backlog.first_log_offset.0,
        seconds: age(backlog.first_unix_micros),
    });
    Ok(Stats {
        newest_seq_id: status.newest_seq_id.0,
        cursors,
        uncompacted_collections: backlogs.len() as u64,
        uncompacted_records: backlogs.iter().map(|backlog| backlog.records).sum(),
        uncompacted_seconds: backlogs
            .iter()
            .map(|backlog| age(backlog.first_unix_micros))
            .fold(0.0, f64::max),
        backlogs: largest.collect(),
        backend: status.metrics.into_iter().collect(),
        ..Stats::default()
    })
}

/// Returns the total number of records that cursor `name` has yet to consume in the given collections.
fn cursor_lag(ingest: &Ingest, name: &str, ids: &HashSet<StreamId>) -> ingest::Result<u64> {
    if ingest.is_nonblocking() {
        return ids.iter().map(|id| ingest.backlog(*id, name)).sum();
    }
    // Use one query instead of a round trip per collection.
    let backlogs = ingest.backlogs(name, 1)?;
    Ok(backlogs.iter().filter(|backlog| ids.contains(&backlog.stream)).map(|backlog| backlog.records).sum())
}

/// Returns the resident set size, including mapped files, or 0 on systems without `/proc`.
fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"));
    kib.and_then(|kib| kib.trim().parse().ok()).unwrap_or(0) * 1_024
}
