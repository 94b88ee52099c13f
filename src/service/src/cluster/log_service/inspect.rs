//! Handles the administrative calls: inspection, scrubbing and garbage collection.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::json;
use stratalog::LogOffset;
use tonic::Status;

use super::parse_collection;
use crate::chroma::garbage_collect_phase2_request::LogToCollect;
use crate::chroma::scrub_log_request::LogToScrub;
use crate::chroma::{
    GarbageCollectPhase2Request, InspectDirtyLogResponse, InspectLogStateRequest, InspectLogStateResponse,
    ScrubLogRequest, ScrubLogResponse,
};
use crate::cluster::markers::View;
use crate::cluster::purger;
use crate::cluster::reconcile::Reconciler;
use crate::error::{RpcError, RpcResult};
use crate::state::State;

const SCRUB_PAGE_BYTES: u64 = 4 << 20;

pub(super) fn log_state(
    state: &State,
    request: &InspectLogStateRequest,
) -> RpcResult<InspectLogStateResponse> {
    let id = parse_collection(&request.collection_id)?;
    let range = state.ingest.collection(id).log_offsets()?;
    let cursors = state.ingest.collection(id).cursors()?;
    if range == (LogOffset(1)..LogOffset(1)) && cursors.is_empty() {
        let debug = format!("collection {id} has no log");
        return Ok(InspectLogStateResponse { debug, start: 0, limit: 0, json: "{}".to_owned() });
    }
    let cursors: BTreeMap<_, _> = cursors.iter().map(|cursor| (&cursor.name, cursor.log_offset.0)).collect();
    let json = json!({
        "collection_id": id.to_string(),
        "oldest_log_offset": range.start.0,
        "next_log_offset": range.end.0,
        "cursors": cursors,
    });
    let start = View::read(&state.ingest, id)?.compacted().0 + 1;
    let limit = range.end.0;
    Ok(InspectLogStateResponse { debug: format!("{json:#}"), start, limit, json: json.to_string() })
}

/// Reports the compaction backlogs in the format of Chroma's dirty log.
pub(super) fn dirty_log(state: &State) -> RpcResult<InspectDirtyLogResponse> {
    let markers = purger::backlogs(&state.ingest)?.into_iter().map(|(backlog, _)| {
        json!({ "mark_dirty": {
            "collection_id": backlog.stream.to_string(),
            "log_position": backlog.first_log_offset.0,
            "num_records": backlog.records,
            "reinsert_count": 0,
            "initial_insertion_epoch_us": backlog.first_unix_micros,
        }})
    });
    Ok(InspectDirtyLogResponse { markers: markers.map(|marker| marker.to_string()).collect() })
}

/// Reads a collection's records, which makes the backend verify their checksums.
pub(super) fn scrub(state: &State, request: &ScrubLogRequest) -> RpcResult<ScrubLogResponse> {
    let id = match &request.log_to_scrub {
        Some(LogToScrub::CollectionId(id)) => parse_collection(id)?,
        Some(LogToScrub::DirtyLog(_)) => return Err(no_dirty_log()),
        None => return Err(Status::not_found("log_to_scrub is required").into()),
    };
    let limit = if request.max_bytes_to_read == 0 { u64::MAX } else { request.max_bytes_to_read };
    let mut remaining = state.ingest.collection(id).log_offsets()?;
    let mut response = ScrubLogResponse::default();
    while !remaining.is_empty() && response.bytes_read < limit && response.errors.is_empty() {
        let max_bytes = SCRUB_PAGE_BYTES.min(limit - response.bytes_read);
        match state.ingest.collection(id).read_page(remaining.start, usize::MAX, max_bytes) {
            Ok(page) => {
                remaining.start = page.last().map_or(remaining.end, |last| last.log_offset.next());
                response.bytes_read +=
                    page.iter().map(|entry| entry.record.payload().len() as u64).sum::<u64>();
            }
            Err(error) => response.errors.push(format!("log offset {}: {error}", remaining.start)),
        }
    }
    response.short_read = !remaining.is_empty();
    Ok(response)
}

/// Purges the records that all cursors have consumed and whose retention period has expired.
pub(super) async fn collect_garbage(
    reconciler: &Arc<Reconciler>,
    request: GarbageCollectPhase2Request,
) -> RpcResult<()> {
    match &request.log_to_collect {
        Some(LogToCollect::CollectionId(id)) => {
            let age = reconciler.state.config.retention.compacted();
            purger::purge_expired(reconciler, &[parse_collection(id)?], age).await
        }
        Some(LogToCollect::DirtyLog(_)) => Err(no_dirty_log()),
        None => Err(Status::not_found("log_to_collect is required").into()),
    }
}

fn no_dirty_log() -> RpcError {
    Status::failed_precondition("this service has no dirty log; use GetAllCollectionInfoToCompact").into()
}
