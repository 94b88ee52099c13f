//! Handlers for `ScoutLogs` and `PullLogs`.

use stratalog::LogOffset;
use stratalog::ingest::LogRecord;
use stratalog_proto::record::to_wire;
use tonic::Status;

use super::{check_database, parse_collection, status};
use crate::chroma::{self, PullLogsRequest, PullLogsResponse, ScoutLogsRequest, ScoutLogsResponse};
use crate::error::{RpcResult, invalid_argument};
use crate::limits::{CallResources, Page, PageFormat};
use crate::markers::{self, Markers, Ownership};
use crate::state::State;

/// The protobuf overhead allowed for each record, in addition to its stored size.
const RECORD_OVERHEAD_BYTES: u64 = 64;

pub(super) fn scout(state: &State, request: &ScoutLogsRequest) -> RpcResult<ScoutLogsResponse> {
    let id = parse_collection(&request.collection_id)?;
    check_database(&request.database_name)?;
    // Reading the cursors first guarantees `start <= end` despite concurrent pushes and compactions.
    let cursors = state.ingest.cursors(id)?;
    let offsets = state.ingest.log_offsets(id)?;
    let (start, end) = (markers::compacted_in(&cursors, &offsets).next(), offsets.end);
    let markers = Markers::new(id, cursors.into_iter().map(|cursor| cursor.name).collect());
    markers.cancel_deletion(&state.ingest)?;
    if start < end && markers.ownership() == Ownership::Unmarked {
        state.scouted.lock().insert(id);
    }
    Ok(ScoutLogsResponse {
        first_uninserted_record_offset: end.0 as i64,
        first_uncompacted_record_offset: start.0 as i64,
        is_sealed: false,
    })
}

/// Reads a range of records.
///
/// Current clients receive the whole range or an error. For legacy clients, which send no database name, the
/// range is truncated at the end of the log and at `end_timestamp`.
pub(super) fn pull(state: &State, request: &PullLogsRequest) -> RpcResult<PullLogsResponse> {
    let id = parse_collection(&request.collection_id)?;
    check_database(&request.database_name)?;
    let count = usize::try_from(request.batch_size)
        .map_err(|_| invalid_argument("batch_size must not be negative"))?;
    if count == 0 {
        return Ok(PullLogsResponse::default());
    }
    Markers::read(&state.ingest, id)?.cancel_deletion(&state.ingest)?;
    let is_legacy = request.database_name.is_empty();
    let start = u64::try_from(request.start_from_offset).unwrap_or(0);
    let end = start.saturating_add(count as u64);
    let stored = state.ingest.log_offsets(id)?;
    if start < stored.start.0 || (!is_legacy && end > stored.end.0) {
        let (first, last) = (stored.start, stored.end.previous());
        let detail = format!("requested offsets {start} to {}, but the log has {first} to {last}", end - 1);
        return Err(status::purged(&detail).into());
    }
    let limit = state.config.limits.max_message_bytes;
    let available = end.min(stored.end.0).saturating_sub(start);
    if available == 0 {
        return Ok(PullLogsResponse::default());
    }
    let Page { records, memory, error } =
        Page::read(state, id, LogOffset(start), available as usize, limit, PageFormat::Operations)?;
    let capacity = count_within(&records, limit);
    // Clients concatenate ranges without checking for gaps, so omitting a stored record must be an error.
    if (capacity as u64) < available {
        if capacity == records.len() {
            error.map_or(Ok(()), Err)?;
            // If the read stopped at a corrupt record, report that error instead.
            state.ingest.read_log(id, LogOffset(start + capacity as u64), 1, 0)?;
        }
        let message =
            format!("{available} records exceed {limit} bytes; reduce batch_size to {capacity} or less");
        return Err(Status::resource_exhausted(message).into());
    }
    CallResources::current().hold(memory);
    let records = records
        .iter()
        .take(capacity)
        .take_while(|entry| !is_legacy || entry.unix_micros.saturating_mul(1_000) <= request.end_timestamp)
        .map(|entry| chroma::LogRecord {
            log_offset: entry.log_offset.0 as i64,
            record: Some(to_wire(&entry.record)),
        });
    Ok(PullLogsResponse { records: records.collect() })
}

/// Returns the number of leading records that fit in a message of `limit` bytes.
fn count_within(records: &[LogRecord], limit: u64) -> usize {
    let mut bytes = 0;
    let prefix = records.iter().take_while(|entry| {
        bytes += entry.record.payload().len() as u64 + RECORD_OVERHEAD_BYTES;
        bytes <= limit
    });
    prefix.count()
}
