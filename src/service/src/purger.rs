//! Purges compacted records and deleted collections, because Chroma never asks its log service to.
//!
//! Query nodes read from the position of the collection version they have loaded, which may predate the
//! latest compaction. Compacted records are therefore kept for a retention period, unless
//! [space](crate::space) runs low. A restored system database needs them too, so a cursor at the purge point keeps
//! everyone else from purging them.
//!
//! The timers are [markers](crate::markers), so they survive restarts and any replica can act on them.

use std::sync::Arc;
use std::time::Duration;

use stratalog::backend::CHROMA_RETENTION_CURSOR;
use stratalog::ingest::{Cancellation, Ingest, Result};
use stratalog::{LogOffset, StreamId};
use tracing::info;

use crate::error::RpcResult;
use crate::markers::{self, CHROMA_CURSORS, Deletion, Markers, Timer, View};
use crate::reconcile;
use crate::state::State;
use crate::sysdb::IDS_PER_CALL;

/// Bounds the memory and the duration of a round of purges.
const MAX_TIMERS_PER_ROUND: usize = 10_000;

/// A timer that is further ahead than this was started before the log's clock went back.
const MAX_LEAD_MICROS: u64 = 60_000_000;

/// After this interval, a deleted collection is reported to the compactor again to reconfirm the deletion.
const RECONFIRM_INTERVAL: Duration = Duration::from_secs(600);

/// The retention period of a deleted collection restarts if Chroma does not reconfirm within this time, in
/// addition to the retention period of compacted records.
const RECONFIRM_TIMEOUT: Duration = Duration::from_secs(6 * 3_600);

/// Reports that are less than this fraction of the retention period apart share a timer, which bounds both
/// the number of timers and the time by which records outlive the period.
const TIMERS_PER_PERIOD: u64 = 10;

/// Starts the retention period of the records up to `compacted` that no timer covers yet.
///
/// Call this before moving the cursor, so that a crash cannot leave compacted records without a timer.
pub(crate) fn schedule(state: &State, id: StreamId, compacted: LogOffset) -> Result<()> {
    let (ingest, markers) = (&state.ingest, Markers::read(&state.ingest, id)?);
    if !markers.is_owned() || markers.timers().any(|timer| timer.offset >= compacted) {
        return Ok(());
    }
    let micros = ingest.admin().clock_micros()?;
    let step = (state.config.retention.compacted_seconds * 1_000_000 / TIMERS_PER_PERIOD).max(1);
    let is_same_step = |timer: Timer| (micros - micros % step..micros).contains(&timer.micros);
    markers.add_timer(ingest, Timer { micros, offset: compacted }, is_same_step)?;
    state.space.note_compacted();
    Ok(())
}

/// Replaces a collection's timers with a new one for the records up to `compacted`.
pub(crate) fn restart(ingest: &Ingest, id: StreamId, compacted: LogOffset) -> Result<()> {
    let timer = Timer { micros: ingest.admin().clock_micros()?, offset: compacted };
    Markers::read(ingest, id)?.add_timer(ingest, timer, |_| true)
}

/// Deletes a collection of saved records, which ends at `last`, after the retention period.
pub(crate) fn delete_later(state: &State, id: StreamId, last: LogOffset) -> Result<()> {
    Markers::read(&state.ingest, id)?.set_saved(&state.ingest)?;
    restart(&state.ingest, id, last).map(|()| state.space.note_compacted())
}

/// Purges the records that were compacted at least `age` ago. An error does not stop the other purges.
pub(crate) async fn purge_all_expired(state: &Arc<State>, age: Duration) -> RpcResult<()> {
    let ids =
        state.blocking_with(Cancellation::default(), move |state| Ok(find_expired(state, age)?)).await?;
    let mut result = Ok(());
    for ids in ids.chunks(IDS_PER_CALL) {
        // Its absence has been reported, and waiting for it would hold up the writers that need space.
        if state.is_sysdb_available() {
            result = result.and(purge_expired(state, ids, age).await);
        }
    }
    result
}

/// Returns the collections that have a timer of at least `age`, or one that must be started again.
fn find_expired(state: &State, age: Duration) -> Result<Vec<StreamId>> {
    let ingest = &state.ingest;
    // Reading the clock can write to the log, which should stay unchanged while it is idle.
    if Markers::find_timers(ingest, 0..u64::MAX, 1)?.is_empty() {
        return Ok(Vec::new());
    }
    if !age.is_zero() {
        state.space.note_compacted();
    }
    let now = ingest.admin().clock_micros()?;
    let mut found = Markers::find_timers(
        ingest,
        0..(now + 1).saturating_sub(age.as_micros() as u64),
        MAX_TIMERS_PER_ROUND,
    )?;
    found.extend(Markers::find_timers(ingest, now + MAX_LEAD_MICROS..u64::MAX, MAX_TIMERS_PER_ROUND)?);
    Ok(found.into_iter().map(|markers| markers.id).collect())
}

/// Purges the records that were compacted at least `age` ago, if the system database confirms that they still are.
pub(crate) async fn purge_expired(state: &Arc<State>, ids: &[StreamId], age: Duration) -> RpcResult<()> {
    let known = state.sysdb()?.ask(ids).await?;
    let mut result = Ok(());
    for &id in ids {
        let confirmed = known.get(&id).map(|(progress, _)| progress.position);
        let purge = move |state: &State| Ok(purge_confirmed(state, id, age, confirmed)?);
        match state.blocking_with(Cancellation::default(), purge).await {
            // The timers have been started again, so a failed check is repeated in time.
            Ok(false) => drop(reconcile::check(state, id).await),
            outcome => result = result.and(outcome.map(drop)),
        }
    }
    result
}

/// Purges up to a collection's slowest cursor. `position` is `None` if the collection is not registered.
///
/// Returns `false`, and purges nothing, if the position has gone back.
fn purge_confirmed(state: &State, id: StreamId, age: Duration, position: Option<LogOffset>) -> Result<bool> {
    let (ingest, collection) = (&state.ingest, state.ingest.collection(id));
    let (markers, now) = (Markers::read(ingest, id)?, ingest.admin().clock_micros()?);
    let Some(newest) = markers.timers().map(|timer| timer.offset).max() else { return Ok(true) };
    if markers.timers().any(|timer| timer.micros >= now + MAX_LEAD_MICROS) {
        return restart(ingest, id, newest).map(|()| true);
    }
    let is_expired = |timer: Timer| timer.micros.saturating_add(age.as_micros() as u64) <= now;
    let Some(last) = markers.timers().filter(|timer| is_expired(*timer)).map(|timer| timer.offset).max()
    else {
        return Ok(true);
    };
    if markers.is_saved() {
        return collection.delete().map(|()| true);
    }
    let cursors = collection.cursors()?.into_iter().filter(|cursor| cursor.name != CHROMA_RETENTION_CURSOR);
    let upto = cursors.map(|cursor| cursor.log_offset).fold(last, LogOffset::min);
    let is_confirmed = position >= Some(upto);
    if is_confirmed
        && markers.is_owned()
        && let Some(seq_id) = collection.seq_id_at(upto)?
    {
        markers::purge_compacted(ingest, id, seq_id)?;
    }
    // The timers go last, so that a failed purge is retried.
    if markers.is_owned() && last >= collection.log_offsets()?.start {
        markers.add_timer(ingest, Timer { micros: now, offset: last }, is_expired)?;
    } else {
        markers.remove_timers(ingest, is_expired)?;
    }
    if position.is_none() {
        report_deleted(state, id)?;
    }
    Ok(is_confirmed || position.is_none())
}

/// Handles Chroma's report that a collection does not exist.
///
/// The collection may merely not be registered yet, so the report must be repeated throughout the retention
/// period. Only then are the records purged.
pub(crate) fn report_deleted(state: &State, id: StreamId) -> Result<()> {
    let ingest = &state.ingest;
    let View { offsets: range, markers, .. } = View::read(ingest, id)?;
    // A collection with other cursors is still in use outside Chroma.
    let is_shared =
        ingest.collection(id).cursors()?.iter().any(|cursor| !CHROMA_CURSORS.contains(&&*cursor.name));
    if range.is_empty() || !markers.is_owned() || is_shared {
        return Ok(());
    }
    let (now, last) = (ingest.admin().clock_micros()?, range.end.previous());
    // Without a backlog, only the collection's timer repeats the report.
    let timeout = RECONFIRM_TIMEOUT + state.config.retention.compacted();
    let pending =
        markers.deletion(range.end).filter(|deletion| is_within(deletion.last_reported, timeout, now));
    let first_reported = pending.map_or(now, |deletion| deletion.first_reported);
    let period = Duration::from_secs(state.config.retention.deleted_seconds);
    let can_purge = !period.is_zero() && state.is_sysdb_available();
    if can_purge && Duration::from_micros(now.saturating_sub(first_reported)) >= period {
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
pub(crate) fn is_recently_deleted(markers: &Markers, end: LogOffset, now: u64) -> bool {
    markers.deletion(end).is_some_and(|deletion| is_within(deletion.last_reported, RECONFIRM_INTERVAL, now))
}

fn is_within(micros: u64, period: Duration, now: u64) -> bool {
    Duration::from_micros(now.abs_diff(micros)) < period
}
