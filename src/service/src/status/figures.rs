//! Figures of the log and of the service at one moment.

use std::collections::{BTreeMap, HashSet};
use std::time::{SystemTime, UNIX_EPOCH};

use serde::Serialize;
use stratalog::StreamId;
use stratalog::ingest::{self, Ingest};

use super::Status;
use crate::log_service::COMPACTION;
use crate::markers::Marker;

/// Collections and cursors that are looked at one by one. The others are counted.
const NAMED: usize = 50;
/// The lag of a name with more cursors is not counted: this is asked for every second.
const COUNTED: usize = 1_000;

#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Figures {
    pub(super) newest_seq_id: u64,
    /// By name.
    pub(super) cursors: BTreeMap<String, Cursors>,
    pub(super) uncompacted_collections: u64,
    pub(super) uncompacted_records: u64,
    /// Since when the oldest of them waits.
    pub(super) uncompacted_seconds: f64,
    /// Those with the most.
    backlogs: Vec<Backlog>,
    pub(super) connections: i64,
    pub(super) streams: BTreeMap<&'static str, i64>,
    requests: u64,
    failed_requests: u64,
    pub(super) memory_bytes: u64,
    /// Of the backend, by name.
    pub(super) backend: BTreeMap<String, f64>,
}

/// Those of one name.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Cursors {
    pub(super) collections: u64,
    /// Records of those collections that they have not passed, for the first names, if there are not too many.
    pub(super) lag_records: Option<u64>,
}

#[derive(Debug, Clone, Serialize)]
struct Backlog {
    collection: String,
    records: u64,
    first_log_offset: u64,
    seconds: f64,
}

impl Figures {
    /// Those of the service, while its backend does not answer, with what was `known` of the log last.
    pub(super) fn without_backend(status: &Status, mut known: Figures) -> Self {
        known.backend.insert("ready".to_owned(), 0.0);
        let (requests, failed_requests) = status.requests.counts();
        Figures {
            connections: status.requests.connections(),
            streams: status.requests.streams(),
            requests,
            failed_requests,
            memory_bytes: memory_bytes(),
            ..known
        }
    }

    pub(super) fn of(status: &Status) -> ingest::Result<Self> {
        let found = status.ingest.status()?;
        let mut waiting = status.ingest.backlogs(COMPACTION, 1)?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
        let since = |micros: i64| if micros > 0 { (now - micros as f64 / 1e6).max(0.0) } else { 0.0 };
        let mut of_name = BTreeMap::<String, Vec<StreamId>>::new();
        let mut cursors = BTreeMap::new();
        for cursor in found.cursors {
            // Each marker has a unique name, which would create one time series per collection.
            if let Some(marker) = Marker::parse(&cursor.name) {
                let none = Cursors { collections: 0, lag_records: None };
                cursors.entry(marker.label().to_owned()).or_insert(none).collections += 1;
                continue;
            }
            of_name.entry(cursor.name).or_default().push(cursor.stream);
        }
        for (k, (name, collections)) in of_name.into_iter().enumerate() {
            let mut one = Cursors { collections: collections.len() as u64, lag_records: None };
            if k < NAMED && collections.len() <= COUNTED {
                one.lag_records = Some(lag(status.ingest.as_ref(), &name, &collections)?);
            }
            cursors.insert(name, one);
        }
        let (requests, failed_requests) = status.requests.counts();
        let mut figures = Figures {
            newest_seq_id: found.newest_seq_id.0,
            cursors,
            uncompacted_collections: waiting.len() as u64,
            uncompacted_records: waiting.iter().map(|one| one.records).sum(),
            uncompacted_seconds: waiting.iter().map(|one| since(one.first_unix_micros)).fold(0.0, f64::max),
            backlogs: Vec::new(),
            connections: status.requests.connections(),
            streams: status.requests.streams(),
            requests,
            failed_requests,
            memory_bytes: memory_bytes(),
            backend: found.figures.into_iter().chain([("ready".to_owned(), 1.0)]).collect(),
        };
        waiting.sort_by_key(|one| std::cmp::Reverse(one.records));
        let named = waiting.iter().take(NAMED).map(|one| Backlog {
            collection: one.stream.to_string(),
            records: one.records,
            first_log_offset: one.first_log_offset.0,
            seconds: since(one.first_unix_micros),
        });
        figures.backlogs = named.collect();
        Ok(figures)
    }
}

/// Records that the cursors of a name have not passed.
fn lag(ingest: &dyn Ingest, name: &str, collections: &[StreamId]) -> ingest::Result<u64> {
    if ingest.answers_at_once() {
        return collections.iter().map(|id| ingest.backlog(*id, name)).sum();
    }
    // One question instead of many.
    let waiting = ingest.backlogs(name, 1)?;
    let counted: HashSet<_> = collections.iter().collect();
    Ok(waiting.iter().filter(|one| counted.contains(&one.stream)).map(|one| one.records).sum())
}

/// What the process has in memory, with the files it has mapped; 0 where the system does not say.
fn memory_bytes() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = statm.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok());
    pages.unwrap_or(0) * 4_096
}
