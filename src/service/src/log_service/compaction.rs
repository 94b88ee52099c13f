//! Handlers for Chroma's compactor, which lists backlogs and reports its progress.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use stratalog::{Backlog, LogOffset, StreamId};
use tonic::Code;

use super::{check_database, parse_collection, status};
use crate::chroma::{
    CollectionInfo, GetAllCollectionInfoToCompactRequest, GetAllCollectionInfoToCompactResponse,
    PurgeDirtyForCollectionRequest, UpdateCollectionLogOffsetRequest,
};
use crate::error::{RpcError, RpcResult, invalid_argument};
use crate::markers::{self, COMPACTION_CURSOR, MAX_POSITION, Markers, View};
use crate::state::{State, now_micros};
use crate::{purger, reconcile};

/// The time after which a poll leaves the remaining checks to the next one.
const CHECK_TIME: Duration = Duration::from_secs(1);

/// Handles the report that a collection is compacted up to an offset.
///
/// A position that does not fit the log is not an error, because the compactor reports positions in batches, and
/// abandons a batch at the first error.
pub(super) async fn update_offset(
    state: &Arc<State>,
    request: UpdateCollectionLogOffsetRequest,
) -> RpcResult<()> {
    let (id, position) = parse_position(&request)?;
    // The report may have been delayed past a restore, so it counts only if the system database does not answer.
    match reconcile::check(state, id).await {
        Ok(Some(_)) => {
            state
                .blocking(move |state| Ok(Markers::read(&state.ingest, id)?.cancel_deletion(&state.ingest)?))
                .await
        }
        Err(RpcError::Status(status)) if status.code() == Code::FailedPrecondition => Ok(()),
        Ok(None) | Err(RpcError::Status(_)) => {
            state.blocking(move |state| state.durably(|| apply_report(state, id, position))).await
        }
        Err(error) => Err(error),
    }
}

/// Moves the cursor forward to `position`.
fn apply_report(state: &State, id: StreamId, position: LogOffset) -> RpcResult<()> {
    let ingest = &state.ingest;
    // Chroma's request has no generation. Reading it first keeps a slow handler from undoing a rollback.
    let cursor = ingest.admin().cursor_state(id, COMPACTION_CURSOR)?;
    let view = View::read(ingest, id)?;
    view.markers.cancel_deletion(ingest)?;
    if position >= view.offsets.end && view.offsets.is_empty() && state.sysdb.is_none() {
        reconcile::skip(state, &view, position)?;
        view.markers.note_progress(ingest)?;
        // A push may have arrived first.
        if ingest.collection(id).log_offsets()?.start > position {
            return Ok(view.markers.accept(ingest)?);
        }
    }
    if position >= view.offsets.end {
        return match refuse_behind(state, &view, position) {
            RpcError::Status(_) => Ok(()),
            error => Err(error),
        };
    }
    // A new cursor cannot precede the purge point, so it would hide a gap after the position.
    if position.next() < view.offsets.start || view.cursor >= Some(position) {
        return Ok(());
    }
    let seq_id = ingest.collection(id).seq_id_at(position)?.unwrap_or_default();
    purger::schedule(state, id, position)?;
    markers::advance_cursor_from(ingest, id, COMPACTION_CURSOR, seq_id, cursor)?;
    if !view.markers.is_owned() {
        view.markers.note_progress(ingest)?;
        purger::schedule(state, id, position)?;
    }
    Ok(())
}

pub(super) fn roll_back_offset(state: &State, request: &UpdateCollectionLogOffsetRequest) -> RpcResult<()> {
    let (id, position) = parse_position(request)?;
    let (ingest, collection) = (&state.ingest, state.ingest.collection(id));
    let view = View::read(ingest, id)?;
    let Some(seq_id) = collection.seq_id_at(position)? else {
        return Err(refuse_behind(state, &view, position));
    };
    if view.cursor >= Some(position) {
        view.markers.set_rolled_back(ingest, position, view.offsets.end.previous())?;
    }
    collection.cursor(COMPACTION_CURSOR).rollback(seq_id)?;
    Ok(purger::restart(ingest, id, position)?)
}

/// Refuses the pushes of a collection that ends before a position which the system database has not confirmed.
fn refuse_behind(state: &State, view: &View, position: LogOffset) -> RpcError {
    let advice =
        if state.sysdb.is_some() { "This ends once the system database answers" } else { status::SET_SYSDB };
    reconcile::refuse(state, view, status::behind(view.id, position, advice))
}

fn parse_position(request: &UpdateCollectionLogOffsetRequest) -> RpcResult<(StreamId, LogOffset)> {
    let id = parse_collection(&request.collection_id)?;
    check_database(&request.database_name)?;
    let position = u64::try_from(request.log_offset).map(LogOffset).ok().filter(|at| *at <= MAX_POSITION);
    let invalid = || format!("log_offset: expected 0 to {MAX_POSITION}, found {}", request.log_offset);
    Ok((id, position.ok_or_else(|| invalid_argument(invalid()))?))
}

/// Lists the collections whose backlog is large enough or old enough to compact.
pub(super) async fn list_candidates(
    state: &Arc<State>,
    request: GetAllCollectionInfoToCompactRequest,
) -> RpcResult<GetAllCollectionInfoToCompactResponse> {
    let list = |state: &State| state.durably(|| backlogs(state));
    let mut all = state.blocking(list).await?;
    let ids: Vec<_> = all.iter().map(|(backlog, _)| backlog.stream).collect();
    // The compactor may be able to reach the system database even if the service cannot.
    if let Some(sysdb) = &state.sysdb
        && let Ok(progress) = sysdb.ask(&ids).await
    {
        state.backoff.lock().update(progress.iter().map(|(id, progress)| (*id, progress.failures)));
        let (start, mut has_checked) = (Instant::now(), false);
        for (backlog, markers) in all.iter().filter(|(_, markers)| markers.refusal().is_none()) {
            match progress.get(&markers.id) {
                Some(known) if known.position.next() == backlog.first_log_offset => {}
                Some(_) if start.elapsed() > CHECK_TIME => {}
                // One collection's failure must not keep the others from being compacted.
                Some(_) => (_, has_checked) = (reconcile::check(state, markers.id).await, true),
                None => state.checked.remove(markers.id),
            }
        }
        if has_checked {
            all = state.blocking(list).await?;
        }
    }

    let max_age_micros = state.config.limits.compact_after_seconds.saturating_mul(1_000_000);
    // Timestamps stay in the future after a clock that ran ahead has been corrected.
    let is_old = |backlog: &Backlog| now_micros().abs_diff(backlog.first_unix_micros) >= max_age_micros;
    let (backoff, is_only_replica) = (state.backoff.lock(), state.config.backend.is_none());
    // The jobs of a refused collection cannot succeed, and would take the slots of others.
    all.retain(|(backlog, markers)| {
        markers.refusal().is_none()
            && (backlog.records >= request.min_compaction_size || is_old(backlog))
            && (is_only_replica || !backoff.is_waiting(markers.id))
    });
    let candidates = all.into_iter().map(|(backlog, _)| CollectionInfo {
        collection_id: backlog.stream.to_string(),
        first_log_offset: backlog.first_log_offset.0 as i64,
        first_log_ts: backlog.first_unix_micros.saturating_mul(1_000),
        topology_name: None,
    });
    Ok(GetAllCollectionInfoToCompactResponse { all_collection_info: candidates.collect() })
}

/// Handles the compactor's report that collections no longer exist in Chroma.
pub(super) async fn report_deleted(
    state: &Arc<State>,
    request: PurgeDirtyForCollectionRequest,
) -> RpcResult<()> {
    if request.topology_name.is_some() {
        return Err(invalid_argument("topology_name is not supported"));
    }
    let ids = request.collection_ids.iter().map(|id| parse_collection(id));
    let ids = ids.collect::<Result<HashSet<_>, _>>()?;
    if let Some(sysdb) = &state.sysdb {
        // Nothing is purged unless it answers.
        sysdb.ask(&[StreamId::from_u128(0)]).await?;
    }
    state
        .blocking(|state| {
            state.durably(|| Ok(ids.into_iter().try_for_each(|id| purger::report_deleted(state, id))?))
        })
        .await
}

/// Returns the compaction backlogs of Chroma's collections, excluding deleted collections.
pub(crate) fn backlogs(state: &State) -> RpcResult<Vec<(Backlog, Markers)>> {
    let lagging = state.ingest.admin().lagging(COMPACTION_CURSOR)?.into_iter();
    let all = lagging.map(|(backlog, attributes)| (backlog, Markers { id: backlog.stream, attributes }));
    let mut all: Vec<_> = all.filter(|(_, markers)| markers.is_known()).collect();
    if all.iter().any(|(backlog, markers)| markers.deletion(end_of(backlog)).is_some()) {
        let now = state.ingest.admin().clock_micros()?;
        all.retain(|(backlog, markers)| !purger::is_recently_deleted(markers, end_of(backlog), now));
    }
    Ok(all)
}

/// Returns the next offset of a backlog's collection.
pub(crate) fn end_of(backlog: &Backlog) -> LogOffset {
    LogOffset(backlog.first_log_offset.0 + backlog.records)
}
