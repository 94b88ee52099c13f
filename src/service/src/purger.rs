//! Purges compacted records and deleted collections, because Chroma never asks its log service to.
//!
//! Query nodes read from the position of the collection version they have loaded, which may predate the
//! latest compaction. Compacted records are therefore kept for a retention period.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stratalog::ingest::{self, Ingest};
use stratalog::{LogOffset, SeqId, StreamId};

use crate::config::Retention;
use crate::markers::{COMPACTION_CURSOR, Markers, Ownership};

/// After this interval, a deleted collection is listed to the compactor again to reconfirm the deletion.
const RECONFIRM_INTERVAL: Duration = Duration::from_secs(600);

/// The retention period of a deleted collection restarts if Chroma does not reconfirm within this time.
const RECONFIRM_TIMEOUT: Duration = Duration::from_secs(6 * 3_600);

/// A compaction whose records are waiting for their retention period to expire.
#[derive(Debug, Clone, Copy)]
struct PendingPurge {
    upto: SeqId,
    scheduled_at: Instant,
    /// The position of a later compaction, which is scheduled once this one is purged.
    newer: Option<SeqId>,
}

/// A collection that Chroma has reported as deleted.
#[derive(Debug, Clone, Copy)]
struct PendingDeletion {
    /// The collection's end offset at the last report, used to detect new writes.
    end: LogOffset,
    first_reported: Instant,
    last_reported: Instant,
}

#[derive(Debug)]
pub(crate) struct Purger {
    compacted_retention: Duration,
    deleted_retention: Option<Duration>,
    compacted: Mutex<HashMap<StreamId, PendingPurge>>,
    deleted: Mutex<HashMap<StreamId, PendingDeletion>>,
}

impl Purger {
    /// Loads the existing compaction cursors and starts their retention periods from now.
    pub(crate) fn new(ingest: &Ingest, config: &Retention) -> ingest::Result<Self> {
        let compacted_retention = Duration::from_secs(config.compacted_seconds);
        let deleted_retention =
            (config.deleted_seconds > 0).then(|| Duration::from_secs(config.deleted_seconds));
        let scheduled_at = Instant::now();
        let cursors = ingest.status()?.cursors.into_iter().filter(|cursor| cursor.name == COMPACTION_CURSOR);
        let entries = cursors
            .map(|cursor| (cursor.stream, PendingPurge { upto: cursor.seq_id, scheduled_at, newer: None }));
        Ok(Purger {
            compacted_retention,
            deleted_retention,
            compacted: Mutex::new(entries.collect()),
            deleted: Mutex::default(),
        })
    }

    /// Schedules a purge after a compaction, without postponing one that is already scheduled.
    pub(crate) fn schedule(&self, id: StreamId, upto: SeqId) {
        let new = PendingPurge { upto, scheduled_at: Instant::now(), newer: None };
        self.compacted.lock().entry(id).and_modify(|entry| entry.newer = Some(upto)).or_insert(new);
    }

    /// Cancels the scheduled purge of a collection.
    pub(crate) fn cancel(&self, id: StreamId) {
        self.compacted.lock().remove(&id);
    }

    /// Handles Chroma's report that a collection does not exist.
    ///
    /// The collection may merely not be registered yet, so the report must be repeated throughout the
    /// retention period. Only then are the records purged, and only if the collection is marked as Chroma's.
    pub(crate) fn report_deleted(&self, ingest: &Ingest, id: StreamId) -> ingest::Result<()> {
        let range = ingest.log_offsets(id)?;
        // A collection with other cursors is still in use outside Chroma.
        let markers = Markers::read(ingest, id)?;
        if range.is_empty() || markers.has_other_consumers() {
            return Ok(());
        }
        let now = Instant::now();
        let mut deleted = self.deleted.lock();
        let entry = deleted.entry(id).or_insert(PendingDeletion {
            end: range.end,
            first_reported: now,
            last_reported: now,
        });
        // New records or a gap in the reports mean that it may have been used through another replica.
        if entry.end != range.end || entry.last_reported.elapsed() > RECONFIRM_TIMEOUT {
            entry.first_reported = now;
        }
        (entry.end, entry.last_reported) = (range.end, now);
        let is_expired = markers.ownership() == Ownership::Chroma
            && markers.fence().is_none()
            && self.deleted_retention.is_some_and(|period| entry.first_reported.elapsed() >= period);
        if is_expired {
            deleted.remove(&id);
        }
        drop(deleted);
        if is_expired {
            self.cancel(id);
            markers.purge(ingest, range.end.previous())?;
            // Records that were pushed in the meantime stay, and are still Chroma's.
            if ingest.log_offsets(id)?.is_empty() {
                markers.release(ingest)?;
            }
        }
        Ok(())
    }

    /// Records an access to the collection, which cancels its pending deletion.
    pub(crate) fn touch(&self, id: StreamId) {
        self.deleted.lock().remove(&id);
    }

    /// Returns `true` if Chroma recently reported the collection as deleted.
    pub(crate) fn is_deleted(&self, id: StreamId) -> bool {
        self.deleted.lock().get(&id).is_some_and(|entry| entry.last_reported.elapsed() < RECONFIRM_INTERVAL)
    }

    /// Runs all purges whose retention period has expired, and returns their errors.
    pub(crate) fn run(&self, ingest: &Ingest) -> Vec<ingest::Error> {
        let ids: Vec<_> = self.compacted.lock().keys().copied().collect();
        ids.into_iter().filter_map(|id| self.purge_expired(ingest, id).err()).collect()
    }

    /// Purges a collection's expired records, stopping at its slowest cursor.
    pub(crate) fn purge_expired(&self, ingest: &Ingest, id: StreamId) -> ingest::Result<()> {
        let expired = self
            .compacted
            .lock()
            .get(&id)
            .copied()
            .filter(|entry| entry.scheduled_at.elapsed() >= self.compacted_retention);
        let Some(expired) = expired else { return Ok(()) };
        if Markers::read(ingest, id)?.ownership() != Ownership::Chroma {
            self.cancel(id);
            return Ok(());
        }
        let slowest = ingest.cursors(id)?.iter().map(|cursor| cursor.seq_id).min();
        if let Some(slowest) = slowest {
            ingest.purge_upto(id, slowest.min(expired.upto))?;
        }
        let is_blocked = slowest.is_some_and(|slowest| slowest < expired.upto);
        let mut compacted = self.compacted.lock();
        let Some(entry) = compacted.get_mut(&id) else { return Ok(()) };
        match entry.newer.take() {
            Some(newer) => *entry = PendingPurge { upto: newer, scheduled_at: Instant::now(), newer: None },
            None if is_blocked => entry.scheduled_at = Instant::now(),
            None => drop(compacted.remove(&id)),
        }
        Ok(())
    }
}
