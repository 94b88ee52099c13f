//! Handlers for Chroma's compactor, which lists backlogs and reports its progress.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use stratalog::{Backlog, LogOffset, StreamId};
use tonic::Status;

use super::{check_database, parse_collection};
use crate::chroma::{
    CollectionInfo, GetAllCollectionInfoToCompactRequest, GetAllCollectionInfoToCompactResponse,
    PurgeDirtyForCollectionRequest, UpdateCollectionLogOffsetRequest,
};
use crate::error::{RpcError, RpcResult, invalid_argument};
use crate::markers::{COMPACTION_CURSOR, MAX_POSITION, Markers};
use crate::state::{State, now_micros};
use crate::{purger, reconcile};

/// The time after which a poll leaves the remaining checks to the next one.
const CHECK_TIME: Duration = Duration::from_secs(1);

/// Handles the report that a collection is compacted up to an offset.
///
/// The report may have been delayed past a restore, so only the system database's answer counts.
pub(super) async fn update_offset(
    state: &Arc<State>,
    request: UpdateCollectionLogOffsetRequest,
) -> RpcResult<()> {
    let (id, _) = parse_position(&request)?;
    match reconcile::check(state, id).await {
        // The compactor abandons a batch of reports at the first error, and its next poll repeats the check.
        Ok(_) | Err(RpcError::Status(_)) => {
            state
                .blocking(move |state| Ok(Markers::read(&state.ingest, id)?.cancel_deletion(&state.ingest)?))
                .await
        }
        Err(error) => Err(error),
    }
}

/// Moves the cursor back, until the next check finds the system database ahead of it.
pub(super) fn roll_back_offset(state: &State, request: &UpdateCollectionLogOffsetRequest) -> RpcResult<()> {
    let (id, position) = parse_position(request)?;
    let collection = state.ingest.collection(id);
    let past_end = || Status::failed_precondition(format!("collection {id} ends before position {position}"));
    collection.cursor(COMPACTION_CURSOR).rollback(collection.seq_id_at(position)?.ok_or_else(past_end)?)?;
    Ok(purger::restart(&state.ingest, id, position)?)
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
    // The compactor may be able to reach the system database even if the service cannot.
    if let Ok(answers) = state.sysdb()?.survey(all.iter().map(|(_, markers)| markers.id).collect()).await {
        let failures = |id| answers.get(&id).map(|known| known.map_or(0, |known| known.failures));
        state.backoff.lock().update(all.iter().map(|(_, markers)| (markers.id, failures(markers.id))));
        let (start, mut has_checked) = (Instant::now(), false);
        for (backlog, markers) in all.iter().filter(|(_, markers)| markers.refusal().is_none()) {
            let Some(answer) = answers.get(&markers.id) else { continue };
            match answer {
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
    let (sysdb, mut ids) = (state.sysdb()?, ids.collect::<Result<HashSet<_>, _>>()?);
    // A report alone must not purge a collection that is still in use.
    for chunk in Vec::from_iter(ids.iter().copied()).chunks(crate::sysdb::IDS_PER_CALL) {
        sysdb.ask_live(chunk).await?.keys().for_each(|id| _ = ids.remove(id));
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
    let mut all: Vec<_> = all.filter(|(_, markers)| markers.is_owned()).collect();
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
