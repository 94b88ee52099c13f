//! Handles `PushLogs` and `ForkLogs`.

use std::sync::Arc;

use stratalog::ingest::PendingAppend;
use stratalog::internal::AppendOptions;
use stratalog::{Condition, Error, LogOffset, StreamId};
use stratalog_proto::record::from_wire;
use tonic::Status;

use super::{check_database, dedup, parse_collection};
use crate::chroma::{
    Cmek, ForkLogsRequest, ForkLogsResponse, OperationRecord, PushLogsCondition, PushLogsRequest,
    PushLogsResponse,
};
use crate::cluster::markers::{View, is_named};
use crate::cluster::{Cluster, status};
use crate::error::{RpcError, RpcResult, invalid_argument, invalid_record};
use crate::state::{CancelOnDrop, MAX_INLINE_RECORDS, State};

pub(super) async fn push(cluster: &Arc<Cluster>, request: PushLogsRequest) -> RpcResult<PushLogsResponse> {
    let state = &cluster.state;
    let id = parse_collection(&request.collection_id)?;
    let count = request.records.len();
    let guard = CancelOnDrop::default();
    cluster.space.make_room().await;
    let view = prepare(cluster, id).await?;
    let history = view.history.clone();
    let lock = state.push_locks.acquire(id, request.condition.is_some()).await;
    // Conditions and deduplication read from the log, which can block.
    let can_run_inline = request.condition.is_none()
        && !request.database_name.is_empty()
        && count <= MAX_INLINE_RECORDS
        && state.ingest.admin().is_nonblocking();
    let pending = if can_run_inline {
        submit(cluster, &view, request)?
    } else {
        let cluster = Arc::clone(cluster);
        state.blocking_with(guard.token(), move |_| submit(&cluster, &view, request)).await?
    };
    drop(lock);
    let appended = pending.await.map_err(|error| push_error(state, &error))?;
    state.metrics.record_append(&appended);
    if let Some(history) = history {
        cluster.fences.confirm(id, appended, history).await?;
    }
    Ok(PushLogsResponse {
        record_count: i32::try_from(count).unwrap_or(i32::MAX),
        log_is_sealed: false,
        first_inserted_record_offset: Some(appended.first_log_offset.0 as i64),
    })
}

/// Returns the state of a collection, once it is ready for writes.
async fn prepare(cluster: &Cluster, id: StreamId) -> RpcResult<View> {
    check_not_named(id)?;
    cluster.backoff.lock().note_served(id);
    let result = cluster.fences.prepare(id).await;
    if let Err(RpcError::Backend(error)) = &result {
        cluster.state.shut_down_if_fatal(error);
    }
    result
}

fn submit(cluster: &Cluster, view: &View, request: PushLogsRequest) -> RpcResult<PendingAppend> {
    let state = &cluster.state;
    let id = view.id;
    check_database(&request.database_name)?;
    check_no_cmek(request.cmek.as_ref())?;
    let count = request.records.len();
    let max = state.ingest.max_batch_size().min(i32::MAX as usize);
    if count == 0 {
        return Err(invalid_argument("Too few records: a push must contain at least one"));
    }
    if count > max {
        return Err(invalid_argument(format!("Too many records: expected at most {max}, found {count}")));
    }
    admit(cluster, view)?;
    let is_legacy = request.database_name.is_empty() && request.condition.is_none();
    let condition =
        request.condition.map(|condition| parse_condition(condition, &request.records)).transpose()?;
    let options = AppendOptions { condition, fail_if_full: true, ..AppendOptions::default() };
    let mut records = Vec::with_capacity(count);
    for (index, record) in request.records.into_iter().enumerate() {
        records.push(from_wire(record).map_err(|error| invalid_record(index, error))?);
    }
    let pending = if is_legacy && dedup::is_idempotent(&records) {
        state.ingest.admin().submit_unless_repeated(id, &records, dedup::window_start())
    } else {
        state.ingest.collection(id).submit((&records, &options))
    };
    pending.map_err(|error| push_error(state, &error))
}

/// Creates a collection that starts with the uncompacted records of another.
pub(super) async fn fork(cluster: &Arc<Cluster>, request: ForkLogsRequest) -> RpcResult<ForkLogsResponse> {
    let source = parse_collection(&request.source_collection_id)?;
    let target = parse_collection(&request.target_collection_id)?;
    check_not_named(target)?;
    check_database(&request.database_name)?;
    check_no_cmek(request.cmek.as_ref())?;
    // The fork must start no later than the current position. A failure matters only if the source is unchecked.
    let _ = cluster.reconciler.check(source).await;
    let view = prepare(cluster, source).await?;
    let shared = Arc::clone(cluster);
    cluster.state.blocking(move |state| state.durably(|| create_fork(&shared, &view, target))).await
}

fn create_fork(cluster: &Cluster, source: &View, target: StreamId) -> RpcResult<ForkLogsResponse> {
    let state = &cluster.state;
    admit(cluster, source)?;
    let ingest = &state.ingest;
    let compacted = source.compacted();
    let last = ingest.collection(source.id).fork(target, compacted.next())?;
    // A fork of an empty source stays unmarked so that it can be retried.
    if last > LogOffset(0) {
        let view = View::read(ingest, target)?;
        view.markers.claim(ingest)?;
        // Chroma registers the target only after this call, with the position of the source and no compaction.
        if view.history == source.history {
            view.set_fenced(ingest, &state.instance)?;
            cluster.reconciler.checked.insert(target);
        }
    }
    Ok(ForkLogsResponse { compaction_offset: compacted.0, enumeration_offset: last.0 })
}

/// Checks that Chroma's compactor is not too far behind.
fn admit(cluster: &Cluster, view: &View) -> RpcResult<()> {
    let state = &cluster.state;
    if let Some(setting) = cluster.space.exceeded_limit(view.id) {
        return Err(status::over_size_limit(setting).into());
    }
    let backlog = view.offsets.end.0.saturating_sub(view.compacted().next().0);
    let limit = state.config.limits.max_uncompacted_records;
    if backlog >= limit {
        return Err(status::needs_compaction(backlog, limit).into());
    }
    view.markers.cancel_deletion(&state.ingest).map_err(|error| push_error(state, &error))
}

/// Converts a write error into a status, and starts a shutdown if the log must be reopened.
fn push_error(state: &State, error: &Error) -> RpcError {
    state.shut_down_if_fatal(error);
    status::from_push_error(error).into()
}

fn check_not_named(id: StreamId) -> RpcResult<()> {
    if is_named(id) {
        return Err(invalid_argument(format!("the ID {id} is derived from a name; use a random UUID")));
    }
    Ok(())
}

fn check_no_cmek(key: Option<&Cmek>) -> RpcResult<()> {
    match key {
        Some(_) => Err(invalid_argument("customer-managed encryption keys (cmek) are not supported")),
        None => Ok(()),
    }
}

/// Builds the condition that no ID in the client's read or write set has changed since the observed offset.
fn parse_condition(condition: PushLogsCondition, records: &[OperationRecord]) -> RpcResult<Condition> {
    let next = condition.observed_log_offset;
    let message = || format!("observed_log_offset: expected at least 1, found {next}");
    let since = match next {
        ..0 => return Err(invalid_argument(message())),
        0 => return Err(Status::failed_precondition(message()).into()),
        _ => LogOffset(next as u64 - 1),
    };
    let mut ids = condition.read_ids;
    ids.extend(records.iter().map(|record| record.id.clone()));
    if ids.iter().any(String::is_empty) {
        return Err(invalid_argument("a conditional push must not contain an empty ID"));
    }
    Ok(Condition::NoneWritten { ids, since })
}
