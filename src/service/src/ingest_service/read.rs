//! Handlers for `Read` and `Subscribe`.

use std::sync::Arc;

use bytes::Bytes;
use stratalog::{LogOffset, SeqId, StreamId};
use stratalog_proto::record::to_wire;
use tokio_stream::StreamExt as _;

use super::{ResponseStream, parse_collection, shutting_down, spawn_stream, touch_collection};
use crate::error::RpcResult;
use crate::limits::{CallResources, Page, PageFormat, Reservation};
use crate::state::State;
use crate::telemetry::metrics::StreamKind;
use crate::v1::read_request::Start;
use crate::v1::{ReadRequest, ReadResponse, Record};

const DEFAULT_PAGE_BYTES: u64 = 1 << 20;
const DEFAULT_PAGE_RECORDS: u32 = 10_000;
/// The approximate protobuf overhead per record.
const RECORD_OVERHEAD_BYTES: u64 = 16;

pub(super) fn read(state: &State, request: &ReadRequest) -> RpcResult<ReadResponse> {
    let (response, memory, _) = read_page(state, request)?;
    CallResources::current().hold(memory);
    Ok(response)
}

/// Returns one page of records, its memory, and the offset at which the next page starts.
fn read_page(state: &State, request: &ReadRequest) -> RpcResult<(ReadResponse, Reservation, LogOffset)> {
    let id = touch_collection(state, &request.collection)?;
    let from = start_offset(state, id, request.start)?.max(LogOffset(1));
    let max_records = if request.max_records == 0 { DEFAULT_PAGE_RECORDS } else { request.max_records };
    let max_bytes = if request.max_bytes == 0 { DEFAULT_PAGE_BYTES } else { request.max_bytes };
    let message_limit = state.config.limits.max_message_bytes;
    let (mut records, mut bytes, mut next) = (Vec::new(), 0, from);
    let format = if request.operations { PageFormat::Operations } else { PageFormat::Stored };
    // Half of the message is reserved for encoding overhead.
    let page = Page::read(state, id, from, max_records as usize, max_bytes.min(message_limit / 2), format)?;
    for entry in page.records {
        // Tiny records can still overflow the message. The first record is always sent, to ensure progress.
        bytes += entry.record.payload().len() as u64 + RECORD_OVERHEAD_BYTES;
        if bytes > message_limit && !records.is_empty() {
            break;
        }
        next = entry.log_offset.next();
        records.push(Record {
            seq_id: entry.seq_id.0,
            log_offset: entry.log_offset.0,
            unix_micros: entry.unix_micros,
            record: if request.operations { Bytes::new() } else { entry.record.payload().clone() },
            operation: request.operations.then(|| to_wire(&entry.record)),
        });
    }
    Ok((ReadResponse { records }, page.memory, next))
}

fn start_offset(state: &State, id: StreamId, start: Option<Start>) -> RpcResult<LogOffset> {
    match start {
        None => Ok(state.ingest.log_offsets(id)?.start),
        Some(Start::FromLogOffset(offset)) => Ok(LogOffset(offset)),
        Some(Start::AfterSeqId(seq_id)) => {
            // The lookup clamps to the purge point, so a concurrent purge must be checked for afterwards.
            let last = state.ingest.log_offset_at(id, SeqId(seq_id))?;
            let purged = state.ingest.collection(id)?.purged.filter(|point| seq_id < point.seq_id.0);
            // Starting at a purged offset makes the read fail instead of silently skipping records.
            Ok(purged.map_or(last.next(), |point| point.log_offset))
        }
    }
}

/// Streams pages at the client's pace, and waits for new commits once the client has caught up.
pub(super) fn subscribe(
    state: &Arc<State>,
    mut request: ReadRequest,
) -> RpcResult<ResponseStream<ReadResponse>> {
    let mut listener = state.commits.listener();
    listener.add(parse_collection(&request.collection)?);
    let pages = spawn_stream(state, |state, tx| async move {
        let _gauge = state.metrics.track_stream(StreamKind::Subscribe);
        let _subscription = state.metrics.track_subscriptions(1);
        loop {
            // Waiting before the read keeps a slow client from holding another page.
            let Ok(slot) = tx.reserve().await else { return Ok(()) };
            let page_request = request.clone();
            let (page, memory, next) = state.blocking(move |state| read_page(state, &page_request)).await?;
            request.start = Some(Start::FromLogOffset(next.0));
            if page.records.is_empty() {
                tokio::select! {
                    _ = listener.changed() => {}
                    () = tx.closed() => return Ok(()),
                    () = state.shutdown.cancelled() => return Err(shutting_down()),
                }
            } else {
                slot.send(Ok((page, memory)));
            }
        }
    });
    Ok(Box::pin(pages.map(|page| page.map(|(page, _memory)| page))))
}
