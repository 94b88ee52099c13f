//! Purges compacted records and deleted collections, because Chroma never asks its log service to.
//!
//! Query nodes read from the position of the collection version they have loaded, which may predate the
//! latest compaction. Compacted records are therefore kept for a retention period, unless
//! [space](super::space) runs low. A restored system database needs them too, so a cursor at the purge point keeps
//! everyone else from purging them.

use std::sync::Arc;
use std::time::Duration;

use stratalog::ingest::Ingest;
use stratalog::internal::{CHROMA_RETENTION_CURSOR, Cancellation, report_background_error};
use stratalog::{Backlog, Cursor, LogOffset, Result, StreamId};
use tokio::time;
use tracing::info;

use super::markers::{self, CHROMA_CURSORS, COMPACTION_CURSOR, Deletion, Markers, Timer, View};
use super::reconcile::Reconciler;
use super::sysdb::IDS_PER_CALL;
use super::timers;
use crate::error::RpcResult;
use crate::state::State;

const INTERVAL: Duration = Duration::from_secs(10);

/// Bounds the memory and the duration of a round of purges.
const MAX_TIMERS_PER_ROUND: usize = 10_000;

/// A timer that is further ahead than this was started before the log's clock went back.
const MAX_LEAD_MICROS: u64 = 60_000_000;

/// After this interval, a deleted collection is reported to the compactor again to reconfirm the deletion.
const RECONFIRM_INTERVAL: Duration = Duration::from_secs(600);

/// The retention period of a deleted collection restarts if Chroma does not reconfirm within this time, in
/// addition to the retention period of compacted records.
const RECONFIRM_TIMEOUT: Duration = Duration::from_secs(6 * 3_600);

/// Purges expired records until the future is dropped.
pub(super) async fn purge_periodically(reconciler: &Arc<Reconciler>) {
    let mut ticker = time::interval(INTERVAL);
    ticker.set_missed_tick_behavior(time::MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        if let Err(error) = purge_all_expired(reconciler, reconciler.state.config.retention.compacted()).await
        {
            report_background_error("purge", &error);
        }
    }
}

/// Purges the records that were compacted at least `age` ago. An error does not stop the other purges.
pub(super) async fn purge_all_expired(reconciler: &Arc<Reconciler>, age: Duration) -> RpcResult<()> {
    let shared = Arc::clone(reconciler);
    let find = move |_: &State| Ok(find_expired(&shared, age)?);
    let ids = reconciler.state.blocking_with(Cancellation::default(), find).await?;
    let mut result = Ok(());
    for ids in ids.chunks(IDS_PER_CALL) {
        // Its absence has been reported, and waiting for it would hold up the writers that need space.
        if reconciler.is_sysdb_available() {
            result = result.and(purge_expired(reconciler, ids, age).await);
        }
    }
    result
}

/// Returns the collections that have a timer of at least `age`, or one that must be started again.
fn find_expired(reconciler: &Reconciler, age: Duration) -> Result<Vec<StreamId>> {
    let ingest = &reconciler.state.ingest;
    // Reading the clock can write to the log, which should stay unchanged while it is idle.
    if Markers::find_timers(ingest, 0..u64::MAX, 1)?.is_empty() {
        return Ok(Vec::new());
    }
    if !age.is_zero() {
        reconciler.timers.note_compacted();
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
pub(super) async fn purge_expired(
    reconciler: &Arc<Reconciler>,
    ids: &[StreamId],
    age: Duration,
) -> RpcResult<()> {
    let known = reconciler.sysdb()?.ask(ids).await?;
    let mut result = Ok(());
    for &id in ids {
        let confirmed = known.get(&id).map(|(progress, _)| progress.position);
        let shared = Arc::clone(reconciler);
        let purge = move |_: &State| Ok(purge_confirmed(&shared, id, age, confirmed)?);
        match reconciler.state.blocking_with(Cancellation::default(), purge).await {
            // The timers have been started again, so a failed check is repeated in time.
            Ok(false) => drop(reconciler.check(id).await),
            outcome => result = result.and(outcome.map(drop)),
        }
    }
    result
}

/// Purges up to a collection's slowest cursor. `position` is `None` if the collection is not registered.
///
/// Returns `false`, and purges nothing, if the position has gone back.
fn purge_confirmed(
    reconciler: &Reconciler,
    id: StreamId,
    age: Duration,
    position: Option<LogOffset>,
) -> Result<bool> {
    let ingest = &reconciler.state.ingest;
    let collection = ingest.collection(id);
    let markers = Markers::read(ingest, id)?;
    let now = ingest.admin().clock_micros()?;
    let Some(newest) = markers.timers().map(|timer| timer.offset).max() else { return Ok(true) };
    if markers.timers().any(|timer| timer.micros >= now + MAX_LEAD_MICROS) {
        return timers::restart(ingest, id, newest).map(|()| true);
    }
    let is_expired = |timer: Timer| timer.micros.saturating_add(age.as_micros() as u64) <= now;
    let Some(last) = markers.timers().filter(|timer| is_expired(*timer)).map(|timer| timer.offset).max()
    else {
        return Ok(true);
    };
    if markers.is_saved() {
        return collection.delete().map(|()| true);
    }
    let cursors = ingest
        .admin()
        .holding_cursors(id)?
        .into_iter()
        .filter(|cursor| cursor.name != CHROMA_RETENTION_CURSOR);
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
        report_deleted(reconciler, id)?;
    }
    Ok(is_confirmed || position.is_none())
}

/// Handles Chroma's report that a collection does not exist.
///
/// The collection may merely not be registered yet, so the report must be repeated throughout the retention
/// period. Only then are the records purged.
pub(super) fn report_deleted(reconciler: &Reconciler, id: StreamId) -> Result<()> {
    let ingest = &reconciler.state.ingest;
    let View { offsets: range, markers, .. } = View::read(ingest, id)?;
    if range.is_empty() || !markers.is_owned() || is_shared(ingest, id, range.end)? {
        return Ok(());
    }
    let now = ingest.admin().clock_micros()?;
    let last = range.end.previous();
    // Without a backlog, only the collection's timer repeats the report.
    let timeout = RECONFIRM_TIMEOUT + reconciler.state.config.retention.compacted();
    let pending =
        markers.deletion(range.end).filter(|deletion| is_within(deletion.last_reported, timeout, now));
    let first_reported = pending.map_or(now, |deletion| deletion.first_reported);
    let period = Duration::from_secs(reconciler.state.config.retention.deleted_seconds);
    let can_purge = !period.is_zero() && reconciler.is_sysdb_available();
    if can_purge && Duration::from_micros(now.saturating_sub(first_reported)) >= period {
        markers::purge(ingest, id, last)?;
        info!("purged collection {id} up to offset {last}, because Chroma has deleted it");
        // Records that were pushed in the meantime stay, and are still Chroma's.
        return if ingest.admin().delete_if_empty(id)? { Ok(()) } else { markers.cancel_deletion(ingest) };
    }
    // Any use of the collection cancels a report, so a client can repeat this at will.
    if pending.is_none()
        && let Some(suppressed) = reconciler.deletion_reports.admit()
    {
        info!(suppressed, "Chroma reported collection {id} as deleted");
    }
    markers.set_deletion(ingest, Deletion { end: range.end, first_reported, last_reported: now })
}

/// Returns whether a collection that ends at `end` is still in use outside Chroma.
///
/// A consumer of all collections has no interest in any particular one, so it only has to finish.
fn is_shared(ingest: &Ingest, id: StreamId, end: LogOffset) -> Result<bool> {
    let log_wide = ingest.collection(StreamId::ALL).cursors()?;
    let has_finished = |cursor: &Cursor| {
        cursor.log_offset.next() >= end && log_wide.iter().any(|other| other.name == cursor.name)
    };
    let cursors = ingest.admin().holding_cursors(id)?;
    Ok(cursors.iter().any(|cursor| !CHROMA_CURSORS.contains(&&*cursor.name) && !has_finished(cursor)))
}

/// Returns the compaction backlogs of Chroma's collections, excluding deleted collections.
pub(super) fn backlogs(ingest: &Ingest) -> Result<Vec<(Backlog, Markers)>> {
    let lagging = ingest.admin().lagging(COMPACTION_CURSOR)?.into_iter();
    let all = lagging.map(|(backlog, attributes)| (backlog, Markers { id: backlog.stream, attributes }));
    let mut all: Vec<_> = all.filter(|(_, markers)| markers.is_owned()).collect();
    if all.iter().any(|(backlog, markers)| markers.deletion(end_of(backlog)).is_some()) {
        let now = ingest.admin().clock_micros()?;
        all.retain(|(backlog, markers)| !is_recently_deleted(markers, end_of(backlog), now));
    }
    Ok(all)
}

/// Returns the next offset of a backlog's collection.
pub(super) fn end_of(backlog: &Backlog) -> LogOffset {
    LogOffset(backlog.first_log_offset.0 + backlog.records)
}

/// Returns `true` if Chroma recently reported the collection, which ends at `end`, as deleted.
fn is_recently_deleted(markers: &Markers, end: LogOffset, now: u64) -> bool {
    markers.deletion(end).is_some_and(|deletion| is_within(deletion.last_reported, RECONFIRM_INTERVAL, now))
}

fn is_within(micros: u64, period: Duration, now: u64) -> bool {
    Duration::from_micros(now.abs_diff(micros)) < period
}
