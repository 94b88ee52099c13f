//! Purges compacted records and deleted collections, because Chroma never asks its log service to.
//!
//! Query nodes read from the position of the collection version they have loaded, which may predate the
//! latest compaction. Compacted records are therefore kept for a retention period.
//!
//! The timers are [markers](crate::markers), so they survive restarts and any replica can act on them.

use std::time::Duration;

use stratalog::ingest::{Error, Ingest, Result};
use stratalog::{Error as LogError, LogOffset, StreamId};
use tracing::info;

use crate::markers::{self, COMPACTION_CURSOR, Deletion, Marker, Markers, Ownership};
use crate::state::{State, now_micros, offsets_by_id};

/// After this interval, a deleted collection is reported to the compactor again to reconfirm the deletion.
const RECONFIRM_INTERVAL: Duration = Duration::from_secs(600);

/// The retention period of a deleted collection restarts if Chroma does not reconfirm within this time.
const RECONFIRM_TIMEOUT: Duration = Duration::from_secs(6 * 3_600);

/// Starts the retention period of a collection's compacted records, unless one is already running.
pub(crate) fn schedule(ingest: &Ingest, id: StreamId) -> Result<()> {
    let markers = Markers::read(ingest, id)?;
    if !can_schedule(&markers) {
        return Ok(());
    }
    let compacted = markers::compacted(ingest, id)?;
    if compacted < ingest.log_offsets(id)?.start {
        return Ok(());
    }
    match markers.write(ingest, Marker::Compacted(id, now_millis()), compacted) {
        // Another replica has purged the records in the meantime.
        Err(Error::Log(LogError::Purged { .. })) => Ok(()),
        result => result,
    }
}

/// Cancels the retention period of a collection's compacted records.
pub(crate) fn cancel(ingest: &Ingest, id: StreamId) -> Result<()> {
    Markers::read(ingest, id)?.remove(ingest, is_timer)
}

/// Starts the retention period of compacted records that have no timer. A timer can be missing after a crash,
/// or if an earlier version recorded the compaction.
///
/// Returns `false` if the call must be repeated because a shard is down.
pub(crate) fn schedule_missing(ingest: &Ingest) -> Result<bool> {
    let status = ingest.status()?;
    if !status.unavailable_shards.is_empty() {
        return Ok(false);
    }
    let mut cursors = status.cursors;
    let markers = Markers::by_collection(&cursors);
    cursors.retain(|cursor| {
        cursor.name == COMPACTION_CURSOR && markers.get(&cursor.stream).is_some_and(can_schedule)
    });
    if cursors.is_empty() {
        return Ok(true);
    }
    let offsets = offsets_by_id(&ingest.collections()?);
    cursors
        .retain(|cursor| offsets.get(&cursor.stream).is_some_and(|range| range.contains(&cursor.log_offset)));
    cursors.iter().try_for_each(|cursor| schedule(ingest, cursor.stream))?;
    Ok(true)
}

/// Runs all purges whose retention period has expired, and returns the first error.
pub(crate) fn purge_all_expired(state: &State) -> Result<()> {
    let mut result = Ok(());
    for cursor in state.ingest.status()?.cursors {
        if Marker::parse(&cursor.name).is_some_and(|marker| is_expired(state, cursor.stream, marker)) {
            result = result.and(purge_expired(state, cursor.stream));
        }
    }
    result
}

/// Purges a collection's expired records, stopping at its slowest cursor.
pub(crate) fn purge_expired(state: &State, id: StreamId) -> Result<()> {
    let ingest = &state.ingest;
    // The timer and the positions come from one read, because another replica may replace the timer.
    let cursors = ingest.cursors(id)?;
    let slowest = cursors.iter().map(|cursor| cursor.seq_id).min().unwrap_or_default();
    let markers = Markers::new(id, cursors.into_iter().map(|cursor| cursor.name).collect());
    if markers.iter().any(|marker| is_expired(state, id, marker)) {
        if markers.ownership() == Ownership::Chroma {
            ingest.purge_upto(id, slowest)?;
        }
        markers.remove(ingest, is_timer)?;
    }
    schedule(ingest, id)
}

/// Handles Chroma's report that a collection does not exist.
///
/// The collection may merely not be registered yet, so the report must be repeated throughout the retention
/// period. Only then are the records purged, and only if the collection is marked as Chroma's.
pub(crate) fn report_deleted(state: &State, id: StreamId) -> Result<()> {
    let ingest = &state.ingest;
    let (range, markers) = (ingest.log_offsets(id)?, Markers::read(ingest, id)?);
    let is_foreign = matches!(markers.ownership(), Ownership::Unmarked | Ownership::ForeignFork);
    // A collection with other cursors is still in use outside Chroma.
    if range.is_empty() || is_foreign || markers.has_other_consumers() {
        return Ok(());
    }
    let (now, last) = (now_millis(), range.end.previous());
    let pending =
        markers.deletion(range.end).filter(|deletion| elapsed(deletion.last_reported) <= RECONFIRM_TIMEOUT);
    let first_reported = pending.map_or(now, |deletion| deletion.first_reported);
    let period = state.config.retention.deleted_seconds;
    let can_purge = period > 0 && markers.ownership() == Ownership::Chroma && markers.fence().is_none();
    if can_purge && pending.is_some() && elapsed(first_reported).as_secs() >= period {
        markers.purge(ingest, last)?;
        info!("purged collection {id} up to offset {last}, because Chroma has deleted it");
        // Records that were pushed in the meantime stay, and are still Chroma's.
        return if ingest.log_offsets(id)?.is_empty() {
            markers.release(ingest)
        } else {
            markers.cancel_deletion(ingest)
        };
    }
    if pending.is_none() {
        info!("Chroma reported collection {id} as deleted");
    }
    let new = Marker::Deleted(id, Deletion { end: range.end, first_reported, last_reported: now });
    markers.write(ingest, new, last)?;
    markers.remove(ingest, |marker| matches!(marker, Marker::Deleted(..)) && marker != new)
}

/// Returns `true` if Chroma recently reported the collection, which ends at `end`, as deleted.
pub(crate) fn is_recently_deleted(markers: &Markers, end: LogOffset) -> bool {
    markers.deletion(end).is_some_and(|deletion| elapsed(deletion.last_reported) < RECONFIRM_INTERVAL)
}

fn can_schedule(markers: &Markers) -> bool {
    markers.ownership() == Ownership::Chroma && !markers.iter().any(is_timer)
}

fn is_timer(marker: Marker) -> bool {
    matches!(marker, Marker::Compacted(..))
}

fn is_expired(state: &State, id: StreamId, marker: Marker) -> bool {
    let period = state.config.retention.compacted_seconds;
    matches!(marker, Marker::Compacted(owner, time) if owner == id && elapsed(time).as_secs() >= period)
}

fn now_millis() -> u64 {
    now_micros().unsigned_abs() / 1_000
}

fn elapsed(unix_millis: u64) -> Duration {
    Duration::from_millis(now_millis().saturating_sub(unix_millis))
}
