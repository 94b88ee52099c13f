//! Handler for `Watch`, which streams status updates for a changing set of collections.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use stratalog::{SeqId, StreamId};
use stratalog_proto::MAX_WATCHED_COLLECTIONS;
use tokio::time::{self, Instant};
use tonic::Status;

use super::{ResponseStream, parse_collection, shutting_down, spawn_stream};
use crate::commits::CommitListener;
use crate::error::RpcResult;
use crate::limits::{Budget, CallResources, Quota, Reservation};
use crate::messages::Messages;
use crate::state::State;
use crate::telemetry::metrics::StreamKind;
use crate::v1::{Collection, WatchRequest, WatchResponse};

/// The shortest interval at which the log's committed SeqId is reported, even if the watched collections are idle.
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(50);
const MAX_PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// The interval as a multiple of the previous report's duration. A report visits every watched collection, and
/// delays the stream's other responses meanwhile.
const PROGRESS_INTERVAL_FACTOR: u32 = 20;
/// The memory for one watched collection: its table entries, and its status in the queued responses.
const WATCH_BYTES: u64 = 768;
/// A request with more refused collections ends the stream, which bounds the memory of a response.
const MAX_REFUSED: usize = 1_000;

pub(super) fn watch(
    state: &Arc<State>,
    mut incoming: Messages<WatchRequest>,
) -> ResponseStream<WatchResponse> {
    spawn_stream(state, |state, tx| async move {
        let _gauge = state.metrics.track_stream(StreamKind::Watch);
        let mut subscriptions = state.metrics.track_subscriptions(0);
        let mut listener = state.commits.listener();
        let mut memory = Reservation::default();
        let mut requests = 0;
        let mut reported = 0;
        // PostgreSQL numbers each collection separately, so it has no log-wide progress to report.
        let has_global_order = state.ingest.admin().is_nonblocking();
        let mut ticker = time::interval(MIN_PROGRESS_INTERVAL);
        loop {
            let mut response = WatchResponse::default();
            (response.collections, response.committed) = tokio::select! {
                request = incoming.next() => {
                    let Some(request) = request? else { return Ok(()) };
                    requests += 1;
                    let added = update_watch_set(&mut listener, &state.budget, &mut memory, &request, &mut response)?;
                    let count = request.subscriptions.map_or(listener.collections().len() as u64, u64::from);
                    subscriptions.set(count);
                    drop(request);
                    CallResources::current().release_request();
                    (statuses(&state, added).await?, 0)
                }
                changed = listener.changed() => (statuses(&state, changed).await?, 0),
                _ = ticker.tick(), if has_global_order && !listener.collections().is_empty() => {
                    let start = Instant::now();
                    let update = progress(&state, listener.collections(), reported).await?;
                    let interval = start.elapsed() * PROGRESS_INTERVAL_FACTOR;
                    ticker.reset_after(interval.clamp(MIN_PROGRESS_INTERVAL, MAX_PROGRESS_INTERVAL));
                    let Some((collections, committed)) = update else { continue };
                    reported = committed;
                    (collections, committed)
                }
                () = tx.closed() => return Ok(()),
                () = state.shutdown.cancelled() => return Err(shutting_down()),
            };
            state.sync_through(SeqId::MAX).await?;
            if tx.send(Ok(WatchResponse { requests, ..response })).await.is_err() {
                return Ok(());
            }
        }
    })
}

async fn statuses(state: &Arc<State>, ids: HashSet<StreamId>) -> RpcResult<Vec<Collection>> {
    let described = state.lookup(move |state| Ok(state.ingest.admin().describe(ids)?)).await?;
    Ok(described.iter().map(|info| Collection::new(info.id, &info.status)).collect())
}

/// Returns the collections with records after SeqId `reported` and the new committed SeqId, or `None` if the
/// log has not advanced.
async fn progress(
    state: &Arc<State>,
    ids: &HashSet<StreamId>,
    reported: u64,
) -> RpcResult<Option<(Vec<Collection>, u64)>> {
    let Some(&id) = ids.iter().next() else { return Ok(None) };
    if state.lookup(move |state| Ok(state.ingest.collection(id).stats()?.committed.0)).await? <= reported {
        return Ok(None);
    }
    let ids = Vec::from_iter(ids.iter().copied());
    let scan = move |state: &State| {
        let mut collections = Vec::new();
        let mut committed = u64::MAX;
        for id in ids {
            let status = state.ingest.collection(id).stats()?;
            // The statuses are read at different times, so only the lowest committed SeqId is valid for all of them.
            committed = committed.min(status.committed.0);
            if status.last_seq_id.0 > reported {
                collections.push(Collection::new(id, &status));
            }
        }
        Ok(Some((collections, committed)))
    };
    state.lookup(scan).await
}

/// Applies a request to the watched set, and returns the collections that it adds. Those beyond a limit are
/// listed in `response`, so that the stream keeps serving the others.
fn update_watch_set(
    listener: &mut CommitListener,
    budget: &Budget,
    memory: &mut Reservation,
    request: &WatchRequest,
    response: &mut WatchResponse,
) -> Result<HashSet<StreamId>, Status> {
    for id in &request.remove {
        listener.remove(parse_collection(id)?);
    }
    let mut added = HashSet::new();
    for text in &request.add {
        let id = parse_collection(text)?;
        let count = listener.collections().len() + usize::from(!listener.collections().contains(&id));
        match reserve_watches(budget, memory, count) {
            Ok(()) => {
                listener.add(id);
                added.insert(id);
            }
            Err(reason) if response.refused.len() == MAX_REFUSED => {
                return Err(Status::resource_exhausted(reason));
            }
            Err(reason) => {
                response.refused.push(id.to_string());
                response.refusal = reason;
            }
        }
    }
    Ok(added)
}

/// Grows `memory` to hold `count` watched collections, or describes the limit that prevents it.
fn reserve_watches(budget: &Budget, memory: &mut Reservation, count: usize) -> Result<(), String> {
    if count > MAX_WATCHED_COLLECTIONS {
        return Err(format!(
            "one client can watch at most {MAX_WATCHED_COLLECTIONS} collections; spread them over several clients or logs"
        ));
    }
    // The tables do not shrink when collections are removed.
    budget.grow(Quota::ReadStreams, memory, count as u64 * WATCH_BYTES).map_err(|_| {
        "the service has no memory to watch another collection; raise its limits.max_memory_bytes".to_owned()
    })
}
