//! Serves Chroma's compactor, which lists backlogs and reports its progress.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use stratalog::{Backlog, LogOffset, StreamId};
use tokio::time;
use tonic::Status;

use super::{SYSDB_WAIT, check_database, parse_collection};
use crate::chroma::{
    CollectionInfo, GetAllCollectionInfoToCompactRequest, GetAllCollectionInfoToCompactResponse,
    PurgeDirtyForCollectionRequest, UpdateCollectionLogOffsetRequest,
};
use crate::cluster::markers::{COMPACTION_CURSOR, Markers};
use crate::cluster::{Cluster, purger, sysdb, timers};
use crate::error::{RpcError, RpcResult, invalid_argument};
use crate::limits::MAX_POSITION;
use crate::state::{State, now_micros};

/// The time after which a survey leaves the remaining checks to the next one.
const CHECK_TIME: Duration = Duration::from_secs(10);

/// Handles the report that a collection is compacted up to an offset.
///
/// The report may have been delayed past a restore, so only the system database's answer counts.
pub(super) async fn update_offset(
    cluster: &Arc<Cluster>,
    request: UpdateCollectionLogOffsetRequest,
) -> RpcResult<()> {
    let (id, _) = parse_position(&request)?;
    match cluster.reconciler.check(id).await {
        // The compactor abandons a batch of reports at the first error, and its next poll repeats the check.
        Ok(_) | Err(RpcError::Status(_)) => {
            cluster
                .state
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
    Ok(timers::restart(&state.ingest, id, position)?)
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
    cluster: &Arc<Cluster>,
    request: GetAllCollectionInfoToCompactRequest,
) -> RpcResult<GetAllCollectionInfoToCompactResponse> {
    let state = &cluster.state;
    let list = |state: &State| state.durably(|| Ok(purger::backlogs(&state.ingest)?));
    let mut all = state.blocking(list).await?;
    // The compactor may be able to reach the system database even if the service cannot.
    let has_changed = cluster.survey.run((), survey(Arc::clone(cluster), all.clone()));
    if time::timeout(SYSDB_WAIT, has_changed).await.ok().flatten().unwrap_or(true) {
        all = state.blocking(list).await?;
    }

    let max_age_micros = state.config.limits.compact_after_seconds.saturating_mul(1_000_000);
    // Timestamps stay in the future after a clock that ran ahead has been corrected.
    let is_old = |backlog: &Backlog| now_micros().abs_diff(backlog.first_unix_micros) >= max_age_micros;
    let backoff = cluster.backoff.lock();
    let is_only_replica = state.config.backend.is_none();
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

/// Updates the failure counts of the backlogs, and checks those that do not start at Chroma's position. Returns whether
/// it has checked any.
async fn survey(cluster: Arc<Cluster>, backlogs: Vec<(Backlog, Markers)>) -> bool {
    let reconciler = &cluster.reconciler;
    let Ok(sysdb) = reconciler.sysdb() else { return false };
    let ids = Vec::from_iter(backlogs.iter().map(|(backlog, _)| backlog.stream));
    let Ok(answers) = sysdb.survey(&ids).await else { return false };
    cluster.backoff.lock().update(answers.iter().map(|(id, progress)| (*id, progress.failures)));

    let start = Instant::now();
    let mut has_checked = false;
    for (backlog, markers) in &backlogs {
        let Some(progress) = answers.get(&markers.id) else {
            reconciler.checked.remove(markers.id);
            continue;
        };
        let agrees = progress.position.next() == backlog.first_log_offset;
        if !agrees && markers.refusal().is_none() && start.elapsed() < CHECK_TIME {
            // One collection's failure must not keep the others from being compacted.
            let _ = reconciler.check(markers.id).await;
            has_checked = true;
        }
    }
    has_checked
}

/// Handles the compactor's report that collections no longer exist in Chroma.
pub(super) async fn report_deleted(
    cluster: &Arc<Cluster>,
    request: PurgeDirtyForCollectionRequest,
) -> RpcResult<()> {
    if request.topology_name.is_some() {
        return Err(invalid_argument("topology_name is not supported"));
    }
    let ids = request.collection_ids.iter().map(|id| parse_collection(id));
    let sysdb = cluster.reconciler.sysdb()?;
    let mut ids = ids.collect::<Result<HashSet<_>, _>>()?;
    // A report alone must not purge a collection that is still in use.
    for chunk in Vec::from_iter(ids.iter().copied()).chunks(sysdb::IDS_PER_CALL) {
        sysdb.ask_live(chunk).await?.keys().for_each(|id| _ = ids.remove(id));
    }
    let reconciler = Arc::clone(&cluster.reconciler);
    let report = move || Ok(ids.into_iter().try_for_each(|id| purger::report_deleted(&reconciler, id))?);
    cluster.state.blocking(|state| state.durably(report)).await
}
