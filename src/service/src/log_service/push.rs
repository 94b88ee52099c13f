//! Handlers for `PushLogs` and `ForkLogs`.

use std::sync::Arc;

use stratalog::backend::AppendOptions;
use stratalog::ingest::{Error, PendingSubmit, Producer as _};
use stratalog::{Condition, LogOffset, StreamId};
use stratalog_proto::record::from_wire;
use tonic::Status;

use super::{check_database, compaction, dedup, parse_collection, status};
use crate::chroma::{
    Cmek, ForkLogsRequest, ForkLogsResponse, OperationRecord, PushLogsCondition, PushLogsRequest,
    PushLogsResponse,
};
use crate::error::{RpcError, RpcResult, invalid_argument, invalid_record};
use crate::markers::{self, COMPACTION_CURSOR, Markers};
use crate::space;
use crate::state::{CancelOnDrop, MAX_INLINE_RECORDS, State};

pub(super) async fn push(state: &Arc<State>, request: PushLogsRequest) -> RpcResult<PushLogsResponse> {
    let id = parse_collection(&request.collection_id)?;
    let count = request.records.len();
    let guard = CancelOnDrop::default();
    space::make_room(state).await;
    let lock = state.push_locks.acquire(id, request.condition.is_some()).await;
    // Conditions and deduplication read from the log, and a collection's first push writes its ownership
    // marker. All of these can block.
    let can_run_inline = request.condition.is_none()
        && !request.database_name.is_empty()
        && count <= MAX_INLINE_RECORDS
        && state.ingest.admin().is_nonblocking()
        && Markers::read(&state.ingest, id)?.is_owned();
    let pending = if can_run_inline {
        submit(state, id, request)?
    } else {
        state.blocking_with(guard.token(), move |state| submit(state, id, request)).await?
    };
    drop(lock);
    let first = pending.await.map_err(|error| push_error(state, &error))?.first_log_offset;
    state.offers.lock().note_served(id, LogOffset(first.0 + count as u64));
    Ok(PushLogsResponse {
        record_count: i32::try_from(count).unwrap_or(i32::MAX),
        log_is_sealed: false,
        first_inserted_record_offset: Some(first.0 as i64),
    })
}

fn submit(state: &State, id: StreamId, request: PushLogsRequest) -> RpcResult<PendingSubmit> {
    check_database(&request.database_name)?;
    check_no_cmek(request.cmek.as_ref())?;
    let (count, max) = (request.records.len(), state.ingest.max_batch_size().min(i32::MAX as usize));
    if count == 0 {
        return Err(invalid_argument("Too few records: a push must contain at least one"));
    }
    if count > max {
        return Err(invalid_argument(format!("Too many records: expected at most {max}, found {count}")));
    }
    let markers = admit(state, id)?;
    let is_legacy = request.database_name.is_empty() && request.condition.is_none();
    let condition =
        request.condition.map(|condition| parse_condition(condition, &request.records)).transpose()?;
    let options = AppendOptions { condition, fail_if_full: true, ..AppendOptions::default() };
    let mut records = Vec::with_capacity(count);
    for (index, record) in request.records.into_iter().enumerate() {
        records.push(from_wire(record).map_err(|error| invalid_record(index, error))?);
    }
    markers.claim(&state.ingest).map_err(|error| push_error(state, &error))?;
    let pending = if is_legacy && dedup::is_idempotent(&records) {
        state.ingest.admin().submit_unless_repeated(id, &records, dedup::window_start())
    } else {
        state.ingest.collection(id).submit((&records, &options))
    };
    pending.map_err(|error| push_error(state, &error))
}

/// Creates a collection that starts with the uncompacted records of another.
pub(super) fn fork(state: &State, request: &ForkLogsRequest) -> RpcResult<ForkLogsResponse> {
    let source = parse_collection(&request.source_collection_id)?;
    let target = parse_collection(&request.target_collection_id)?;
    check_database(&request.database_name)?;
    check_no_cmek(request.cmek.as_ref())?;
    admit(state, source)?;
    let ingest = &state.ingest;
    let compacted = markers::last_read(ingest, source)?;
    let last = ingest.collection(source).fork(target, compacted.next())?;
    // A fork of an empty source stays unmarked so that it can be retried.
    if last > LogOffset(0) {
        Markers::read(ingest, target)?.claim(ingest)?;
    }
    Ok(ForkLogsResponse { compaction_offset: compacted.0, enumeration_offset: last.0 })
}

/// Checks that a collection is neither fenced nor too far ahead of the compactor, and returns its markers.
fn admit(state: &State, id: StreamId) -> RpcResult<Markers> {
    let markers = Markers::read(&state.ingest, id)?;
    if markers.is_restored() {
        return Err(status::restored().into());
    }
    if let Some(position) = markers.fence() {
        return Err(status::fenced(id, position).into());
    }
    compaction::check_readable(state, id, &markers)?;
    if let Some(setting) = state.space.exceeded_limit(id) {
        return Err(status::over_size_limit(setting).into());
    }
    let backlog = state.ingest.collection(id).cursor(COMPACTION_CURSOR).backlog()?;
    let limit = state.config.limits.max_uncompacted_records;
    if backlog >= limit {
        // The compactor must learn about the collection even if no push has marked it yet.
        let end = state.ingest.collection(id).log_offsets()?.end;
        state.offers.lock().note_served(id, end);
        return Err(status::needs_compaction(backlog, limit).into());
    }
    markers.cancel_deletion(&state.ingest).map_err(|error| push_error(state, &error))?;
    Ok(markers)
}

/// Converts a write error into a status, and starts a shutdown if the log must be reopened.
fn push_error(state: &State, error: &Error) -> RpcError {
    state.shut_down_if_fatal(error);
    status::from_push_error(error).into()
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
