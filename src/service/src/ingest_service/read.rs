//! Handles `Read`, `ReadMany` and `Subscribe`.

use std::sync::Arc;

use prost::Message as _;
use stratalog::internal::{MAX_LIST_LEN, PageLimits, PageRequest, ReadFrom};
use stratalog::{LogOffset, SeqId};
use stratalog_proto::response::ResponseRecord;

use super::{
    Hooks, ResponseStream, parse_collection, shutting_down, spawn_stream, to_failure, touch_collection,
};
use crate::error::{RpcResult, invalid_argument};
use crate::limits::{Page, PageSize, Queue, Reservation};
use crate::state::State;
use crate::telemetry::metrics::StreamKind;
use crate::v1::read_request::Start;
use crate::v1::{self, ReadManyRequest, ReadManyResponse, ReadRequest, ReadResponse};

const DEFAULT_PAGE_BYTES: u64 = 1 << 20;
const DEFAULT_PAGE_RECORDS: u32 = 10_000;
/// The protobuf overhead allowed for each record, in addition to its stored size.
const RECORD_OVERHEAD_BYTES: u64 = 32;
/// The status, cursor or error of one collection in `ReadMany` takes at most the memory of this many empty records.
const RECORDS_PER_STATUS: usize = 8;

/// Returns one page of records, and the start of the next page.
pub(super) async fn read(
    state: &Arc<State>,
    hooks: &Arc<dyn Hooks>,
    request: &ReadRequest,
) -> RpcResult<(Page, Start)> {
    let request = request.clone();
    let hooks = Arc::clone(hooks);
    let size = requested_size(state, request.max_records, request.max_bytes);
    with_memory(state, size, move |state, size, memory| read_page(state, &*hooks, &request, size, memory))
        .await
}

/// Returns one response with the pages of the first requests.
pub(super) async fn read_many(
    state: &Arc<State>,
    hooks: &Arc<dyn Hooks>,
    request: ReadManyRequest,
) -> RpcResult<Page> {
    let parse = |request: v1::PageRequest| {
        let limits =
            PageLimits { records: request.max_records as usize, bytes: page_bytes(request.max_bytes) };
        let id = parse_collection(&request.collection)?;
        Ok(PageRequest { id, after: SeqId(request.after_seq_id), limits, cursor: request.cursor })
    };
    let requests: Arc<[_]> =
        request.requests.into_iter().take(MAX_LIST_LEN).map(parse).collect::<RpcResult<_>>()?;
    if requests.is_empty() {
        return Err(invalid_argument("at least one request is required"));
    }
    let PageSize { records, bytes } = requested_size(state, request.max_records, request.max_bytes);
    let size = PageSize { records: records + requests.len() * RECORDS_PER_STATUS, bytes };
    let hooks = Arc::clone(hooks);
    let total = PageLimits { records, bytes };
    with_memory(state, size, move |state, size, memory| {
        read_pages(state, &*hooks, &requests, total, size, memory)
    })
    .await
}

fn page_bytes(max_bytes: u64) -> u64 {
    if max_bytes == 0 { DEFAULT_PAGE_BYTES } else { max_bytes }
}

fn requested_size(state: &State, max_records: u32, max_bytes: u64) -> PageSize {
    let records = if max_records == 0 { DEFAULT_PAGE_RECORDS } else { max_records };
    // Half of the message is reserved for encoding overhead.
    let limit = state.config.limits.max_message_bytes / 2;
    let bytes = page_bytes(max_bytes).min(limit);
    let records = u64::from(records).min(limit / RECORD_OVERHEAD_BYTES) as usize;
    PageSize { records, bytes }
}

/// Reserves the memory for up to `size` and calls `read`, which may return a size to try again with.
///
/// While memory is short, the size is small enough to overtake the large reads.
async fn with_memory<T: Send + 'static>(
    state: &Arc<State>,
    size: PageSize,
    read: impl FnOnce(&State, PageSize, Reservation) -> RpcResult<Result<T, PageSize>> + Clone + Send + 'static,
) -> RpcResult<T> {
    let budget = &state.budget;
    let mut size = size.within_share(budget);
    let mut memory = budget.try_reserve(Queue::Reads, size.cost(budget));
    if memory.is_none() {
        size = size.small(budget);
    }
    loop {
        let memory = match memory.take() {
            Some(memory) => memory,
            None => budget.reserve(Queue::Reads, size.cost(budget)).await?,
        };
        let read = read.clone();
        match state.blocking(move |state| read(state, size, memory)).await? {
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
    let records: Vec<_> = if request.operations {
        let entries = state.ingest.collection(id).read_page(from, size.records, size.bytes)?;
        entries.into_iter().map(ResponseRecord::ReadOperation).collect()
    } else {
        let stored = state.ingest.admin().read(id, from, size.records, size.bytes)?;
        stored.into_iter().map(ResponseRecord::ReadStored).collect()
    };
    let actual = PageSize::of(&records);
    if actual.cost(&state.budget) > memory.bytes() {
        return Ok(Err(actual));
    }
    records.last().map_or(Ok(()), |last| state.ingest.admin().sync_through(last.seq_id()))?;
    let next = records.last().map_or(start, |last| Start::AfterSeqId(last.seq_id().0));
    let last_deleted_log_offset = state.ingest.admin().last_deleted(id).0;
    let other_fields = ReadResponse { records: Vec::new(), last_deleted_log_offset }.encode_to_vec();
    Ok(Ok((Page::new(records, &other_fields, memory, &state.budget)?, next)))
}

/// Like [`read_page`], for as many of `requests` as fit within `total` and, with their statuses, within `size`.
fn read_pages(
    state: &State,
    hooks: &dyn Hooks,
    requests: &[PageRequest],
    total: PageLimits,
    size: PageSize,
    memory: Reservation,
) -> RpcResult<Result<Page, PageSize>> {
    let admin = state.ingest.admin();
    let requests = &requests[..requests.len().min(size.records.div_ceil(2 * RECORDS_PER_STATUS))];
    let reads = requests.iter().filter(|request| request.limits.records > 0);
    hooks.note_use(&Vec::from_iter(reads.map(|request| request.id)))?;
    let room = PageLimits { records: size.records - requests.len() * RECORDS_PER_STATUS, bytes: size.bytes };

    let mut records = Vec::new();
    let mut pages = Vec::new();
    for page in state.durably(|| Ok(admin.read_many(requests, total.within(room))?))? {
        let encoded = page.and_then(|page| {
            let info = page.collection;
            let stored: Vec<_> = page.records.into_iter().map(ResponseRecord::ReadStored).collect();
            check_sendable(state, &stored)?;
            let record_count = stored.len() as u32;
            records.extend(stored);
            let collection = v1::Collection { name: info.name, ..v1::Collection::new(info.id, &info.status) };
            Ok(v1::Page {
                failure: None,
                record_count,
                collection: Some(collection),
                cursor: page.cursor.map(Into::into),
            })
        });
        pages.push(match encoded {
            Ok(page) => page,
            Err(error) => v1::Page { failure: Some(to_failure(error)?), ..v1::Page::default() },
        });
    }
    let actual = size_with_statuses(&records, pages.len());
    if actual.cost(&state.budget) > memory.bytes() {
        return Ok(Err(actual));
    }
    let other_fields = ReadManyResponse { records: Vec::new(), pages }.encode_to_vec();
    Ok(Ok(Page::new(records, &other_fields, memory, &state.budget)?))
}

fn size_with_statuses(records: &[ResponseRecord], statuses: usize) -> PageSize {
    PageSize { records: records.len() + statuses * RECORDS_PER_STATUS, ..PageSize::of(records) }
}

/// Fails if no reservation can hold `records`, which must not fail the pages of other collections.
fn check_sendable(state: &State, records: &[ResponseRecord]) -> stratalog::Result<()> {
    if size_with_statuses(records, 1).cost(&state.budget) <= state.budget.max_reservation(Queue::Reads) {
        return Ok(());
    }
    let message = "the next record is too large for the service to send; raise limits.max_memory_bytes";
    Err(stratalog::Error::Invalid(message.to_owned()))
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
