//! Handles `Read` and `Subscribe`.

use std::sync::Arc;

use prost::Message as _;
use stratalog::backend::ReadFrom;
use stratalog::{LogOffset, SeqId};
use stratalog_proto::response::ResponseFormat;

use super::{Hooks, ResponseStream, parse_collection, shutting_down, spawn_stream, touch_collection};
use crate::error::RpcResult;
use crate::limits::{Page, PageSize, Queue, Reservation};
use crate::state::State;
use crate::telemetry::metrics::StreamKind;
use crate::v1::read_request::Start;
use crate::v1::{ReadRequest, ReadResponse};

const DEFAULT_PAGE_BYTES: u64 = 1 << 20;
const DEFAULT_PAGE_RECORDS: u32 = 10_000;
/// The protobuf overhead allowed for each record, in addition to its stored size.
const RECORD_OVERHEAD_BYTES: u64 = 32;

/// Returns one page of records, and the start of the next page.
///
/// While memory is short, the page is small enough to overtake the large reads.
pub(super) async fn read(
    state: &Arc<State>,
    hooks: &Arc<dyn Hooks>,
    request: &ReadRequest,
) -> RpcResult<(Page, Start)> {
    let records = if request.max_records == 0 { DEFAULT_PAGE_RECORDS } else { request.max_records };
    let bytes = if request.max_bytes == 0 { DEFAULT_PAGE_BYTES } else { request.max_bytes };
    // Half of the message is reserved for encoding overhead.
    let budget = &state.budget;
    let limit = state.config.limits.max_message_bytes / 2;
    let bytes = bytes.min(limit);
    let records = u64::from(records).min(limit / RECORD_OVERHEAD_BYTES) as usize;
    let mut size = PageSize { records, bytes }.within_share(budget);
    let mut memory = budget.try_reserve(Queue::Reads, size.cost(budget));
    if memory.is_none() {
        size = size.small(budget);
    }
    loop {
        let memory = match memory.take() {
            Some(memory) => memory,
            None => budget.reserve(Queue::Reads, size.cost(budget)).await?,
        };
        let request = request.clone();
        let hooks = Arc::clone(hooks);
        match state.blocking(move |state| read_page(state, &*hooks, &request, size, memory)).await? {
            Ok(result) => return Ok(result),
            Err(needed) => size = needed,
        }
    }
}

/// Reads a page. The first record is always sent, so this returns the size to retry with if it does not fit.
fn read_page(
    state: &State,
    hooks: &dyn Hooks,
    request: &ReadRequest,
    size: PageSize,
    memory: Reservation,
) -> RpcResult<Result<(Page, Start), PageSize>> {
    let id = touch_collection(hooks, &request.collection)?;
    let start = match request.start {
        Some(start) => start,
        None => Start::FromLogOffset(state.ingest.collection(id).log_offsets()?.start.0),
    };
    let from = match start {
        Start::FromLogOffset(offset) => ReadFrom::Offset(LogOffset(offset.max(1))),
        Start::AfterSeqId(seq_id) => ReadFrom::After(SeqId(seq_id)),
    };
    let records = state.ingest.collection(id).read_page(from, size.records, size.bytes)?;
    let actual = PageSize::of(&records);
    if actual.cost(&state.budget) > memory.bytes() {
        return Ok(Err(actual));
    }
    records.last().map_or(Ok(()), |last| state.ingest.admin().sync_through(last.seq_id))?;
    let next = records.last().map_or(start, |last| Start::AfterSeqId(last.seq_id.0));
    let format = if request.operations { ResponseFormat::ReadOperations } else { ResponseFormat::ReadStored };
    let last_deleted_log_offset = state.ingest.admin().last_deleted(id).0;
    let other_fields = ReadResponse { records: Vec::new(), last_deleted_log_offset }.encode_to_vec();
    Ok(Ok((Page::new(records, format, &other_fields, memory, &state.budget)?, next)))
}

/// Streams pages at the client's pace, and waits for new commits once the client has caught up.
pub(super) fn subscribe(
    state: &Arc<State>,
    hooks: &Arc<dyn Hooks>,
    mut request: ReadRequest,
) -> RpcResult<ResponseStream<Page>> {
    let mut listener = state.commits.listener();
    listener.add(parse_collection(&request.collection)?);
    let hooks = Arc::clone(hooks);
    Ok(spawn_stream(state, |state, tx| async move {
        let _gauge = state.metrics.track_stream(StreamKind::Subscribe);
        let _subscription = state.metrics.track_subscriptions(1);
        loop {
            // Waiting before the read keeps a slow client from holding another page.
            let Ok(slot) = tx.reserve().await else { return Ok(()) };
            let (page, next) = tokio::select! {
                result = read(&state, &hooks, &request) => result?,
                () = tx.closed() => return Ok(()),
            };
            request.start = Some(next);
            if page.is_empty() {
                drop(page);
                tokio::select! {
                    _ = listener.changed() => {}
                    () = tx.closed() => return Ok(()),
                    () = state.shutdown.cancelled() => return Err(shutting_down()),
                }
            } else {
                slot.send(Ok(page));
            }
        }
    }))
}
