//! Purges compacted records and deleted collections, because Chroma never asks its log service to.
//!
//! Query nodes read from the position of the collection version they have loaded, which may predate the
//! latest compaction. Compacted records are therefore kept for a retention period, unless
//! [space](crate::space) runs low.
//!
//! The timers are [markers](crate::markers), so they survive restarts and any replica can act on them.

use std::time::Duration;

use stratalog::ingest::{Ingest, Result};
use stratalog::{LogOffset, StreamId};
use tracing::info;

use crate::markers::{self, COMPACTION_CURSOR, Deletion, Markers, Timer};
use crate::state::{State, now_micros, offsets_by_id};

/// After this interval, a deleted collection is reported to the compactor again to reconfirm the deletion.
const RECONFIRM_INTERVAL: Duration = Duration::from_secs(600);

/// The retention period of a deleted collection restarts if Chroma does not reconfirm within this time.
const RECONFIRM_TIMEOUT: Duration = Duration::from_secs(6 * 3_600);

/// Reports that are less than this fraction of the retention period apart share a timer, which bounds both
/// the number of timers and the time by which records outlive the period.
const TIMERS_PER_PERIOD: u64 = 10;

/// Starts the retention period of the records that a collection's timers do not cover yet.
pub(crate) fn schedule(state: &State, id: StreamId) -> Result<()> {
    let ingest = &state.ingest;
    let markers = Markers::read(ingest, id)?;
    if !markers.is_owned() {
        return Ok(());
    }
    let compacted = markers::compacted(ingest, id)?;
    if compacted < ingest.collection(id).log_offsets()?.start
        || markers.timers().any(|timer| timer.offset >= compacted)
    {
        return Ok(());
    }
    let millis = now_millis();
    markers.add_timer(ingest, Timer { millis, offset: compacted })?;
    state.space.note_compacted();
    let step = (state.config.retention.compacted_seconds * 1_000 / TIMERS_PER_PERIOD).max(1);
    markers.remove_timers(ingest, |timer| (millis - millis % step..millis).contains(&timer.millis))
}

/// Cancels the retention period of a collection's compacted records.
pub(crate) fn cancel(ingest: &Ingest, id: StreamId) -> Result<()> {
    Markers::read(ingest, id)?.remove_timers(ingest, |_| true)
}

/// Starts the retention period of compacted records that have no timer, which a crash can leave behind.
pub(crate) fn schedule_missing(state: &State) -> Result<()> {
    let mut cursors = state.ingest.status()?.cursors;
    let markers = Markers::read_all(&state.ingest)?;
    cursors.retain(|cursor| {
        let lacks_timer = |markers: &Markers| markers.timers().all(|timer| timer.offset < cursor.log_offset);
        cursor.name == COMPACTION_CURSOR && markers.get(&cursor.stream).is_some_and(lacks_timer)
    });
    if cursors.is_empty() {
        return Ok(());
    }
    let offsets = offsets_by_id(&state.ingest.collections()?);
    cursors
        .retain(|cursor| offsets.get(&cursor.stream).is_some_and(|range| range.contains(&cursor.log_offset)));
    cursors.iter().try_for_each(|cursor| schedule(state, cursor.stream))
}

/// Purges the records that were compacted at least `age` ago. An error does not stop the other purges.
pub(crate) fn purge_all_expired(state: &State, age: Duration) -> Result<()> {
    let mut result = Ok(());
    for (id, markers) in Markers::read_all(&state.ingest)? {
        if markers.timers().any(|timer| elapsed(timer.millis) >= age) {
            result = result.and(purge_expired(state, id, age));
        }
        if markers.timers().any(|timer| elapsed(timer.millis) < age) {
            state.space.note_compacted();
        }
    }
    result
}

/// Purges a collection's records that were compacted at least `age` ago, stopping at its slowest cursor.
pub(crate) fn purge_expired(state: &State, id: StreamId, age: Duration) -> Result<()> {
    let ingest = &state.ingest;
    let markers = Markers::read(ingest, id)?;
    let expired = markers.timers().filter(|timer| elapsed(timer.millis) >= age);
    if let Some(last) = expired.map(|timer| timer.offset).max() {
        let upto = ingest
            .collection(id)
            .cursors()?
            .iter()
            .map(|cursor| cursor.log_offset)
            .fold(last, LogOffset::min);
        if markers.is_owned()
            && let Some(seq_id) = ingest.collection(id).seq_id_at(upto)?
        {
            ingest.collection(id).purge(seq_id)?;
        }
        // The timers go last, so that a failed purge is retried.
        markers.remove_timers(ingest, |timer| timer.offset <= last)?;
    }
    // Records that another consumer has held back need a new timer.
    schedule(state, id)
}

/// Handles Chroma's report that a collection does not exist.
///
/// The collection may merely not be registered yet, so the report must be repeated throughout the retention
/// period. Only then are the records purged, and only if the collection is marked as Chroma's.
pub(crate) fn report_deleted(state: &State, id: StreamId) -> Result<()> {
    let ingest = &state.ingest;
    let (range, markers) = (ingest.collection(id).log_offsets()?, Markers::read(ingest, id)?);
    // A collection with other cursors is still in use outside Chroma.
    let is_shared =
        ingest.collection(id).cursors()?.iter().any(|cursor| !markers::is_chroma_cursor(&cursor.name));
    if range.is_empty() || !markers.is_known() || is_shared {
        return Ok(());
    }
    let (now, last) = (now_millis(), range.end.previous());
    let pending =
        markers.deletion(range.end).filter(|deletion| elapsed(deletion.last_reported) <= RECONFIRM_TIMEOUT);
    let first_reported = pending.map_or(now, |deletion| deletion.first_reported);
    let period = state.config.retention.deleted_seconds;
    let can_purge = period > 0 && markers.is_owned() && markers.fence().is_none();
    if can_purge && pending.is_some() && elapsed(first_reported).as_secs() >= period {
        markers::purge(ingest, id, last)?;
        info!("purged collection {id} up to offset {last}, because Chroma has deleted it");
        // Records that were pushed in the meantime stay, and are still Chroma's.
        return if ingest.admin().delete_if_empty(id)? { Ok(()) } else { markers.cancel_deletion(ingest) };
    }
    if pending.is_none() {
        info!("Chroma reported collection {id} as deleted");
    }
    markers.set_deletion(ingest, Deletion { end: range.end, first_reported, last_reported: now })
}

/// Returns `true` if Chroma recently reported the collection, which ends at `end`, as deleted.
pub(crate) fn is_recently_deleted(markers: &Markers, end: LogOffset) -> bool {
    markers.deletion(end).is_some_and(|deletion| elapsed(deletion.last_reported) < RECONFIRM_INTERVAL)
}

fn now_millis() -> u64 {
    now_micros().unsigned_abs() / 1_000
}

/// A time in the future is from a clock that has since been corrected, and must not stop a timer until then.
fn elapsed(unix_millis: u64) -> Duration {
    Duration::from_millis(now_millis().abs_diff(unix_millis))
}
