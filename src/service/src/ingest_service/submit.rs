//! Handles `Submit` and `SubmitAll`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream;
use stratalog::ingest::{Error, PendingAppend, RecordView};
use stratalog::internal::{AppendOptions, Cancellation};
use stratalog::{Appended, Batch, Condition, Error as LogError, LogOffset, ProducerId, StreamId, StreamName};
use stratalog_proto::record::from_wire;
use stratalog_proto::status;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{self, Instant};
use tonic::{Code, Status};

use super::{Hooks, ResponseStream, parse_collection, shutting_down, to_status};
use crate::error::{RpcError, RpcResult, internal, invalid_argument, invalid_record};
use crate::limits::CallResources;
use crate::messages::Messages;
use crate::state::{CancelOnDrop, MAX_INLINE_RECORDS, State};
use crate::telemetry::metrics::StreamKind;
use crate::v1::submit_outcome::Outcome;
use crate::v1::{Producer, SubmitOutcome, SubmitRequest, SubmitResponse, submit_request};

/// The number of uncommitted batches per stream at which the service applies backpressure.
const MAX_IN_FLIGHT: usize = 1_024;

/// A batch from a stream that is waiting for its response.
struct InFlight {
    /// An error here rejects only this batch, not the whole stream.
    pending: Result<PendingAppend, Status>,
    deadline: Option<Instant>,
    received: Instant,
}

pub(super) async fn submit(
    state: &Arc<State>,
    hooks: &Arc<dyn Hooks>,
    request: SubmitRequest,
) -> RpcResult<SubmitResponse> {
    let guard = CancelOnDrop::default();
    let deadline = deadline(&request)?;
    let token = guard.token().expiring_at(deadline.map(Instant::into_std));
    let commit = async {
        let appended = enqueue(state, hooks, request, &token).await?.await.map_err(append_error)?;
        Ok(to_response(&appended))
    };
    with_deadline(deadline, &token, commit).await?
}

/// Pipelines a stream of batches. A task enqueues them in order, and the response stream awaits each commit.
///
/// Batches that commit together are ready together, so tonic sends their responses in one frame. Enqueuing
/// needs its own task because it takes locks, and the response stream is not polled while the client is slow.
pub(super) fn submit_all(
    state: &Arc<State>,
    hooks: &Arc<dyn Hooks>,
    requests: Messages<SubmitRequest>,
) -> ResponseStream<SubmitOutcome> {
    // All batches share one token: skipping one and writing the next would reorder them once it is resent.
    let guard = CancelOnDrop::default();
    let (tx, batches) = mpsc::channel(MAX_IN_FLIGHT);
    let reader = enqueue_all(Arc::clone(state), Arc::clone(hooks), requests, guard.token(), tx);
    let reader = tokio::spawn(CallResources::current().scope(reader));
    let responder = Responder { state: Arc::clone(state), batches, reader, guard };
    Box::pin(stream::try_unfold(responder, Responder::next))
}

/// The state of a response stream, which is dropped when the client disconnects.
struct Responder {
    state: Arc<State>,
    batches: mpsc::Receiver<InFlight>,
    reader: JoinHandle<RpcResult<()>>,
    guard: CancelOnDrop,
}

impl Responder {
    async fn next(mut self) -> Result<Option<(SubmitOutcome, Self)>, Status> {
        let state = &self.state;
        let Some(InFlight { pending, deadline, received }) = self.batches.recv().await else {
            let result = self.reader.await.map_err(internal)?;
            return result.map(|()| None).map_err(|error| to_status(state, error));
        };
        let commit = async { pending?.await.map_err(|error| to_status(state, append_error(error))) };
        let result = with_deadline(deadline, &self.guard.token(), commit).await;
        let code = if let Ok(Err(status)) | Err(status) = &result { status.code() } else { Code::Ok };
        state.metrics.record_request("Submit", code, received.elapsed());
        let outcome = match result? {
            Ok(appended) => Outcome::Submitted(to_response(&appended)),
            // Another batch timed out, or the epoch is over. Ending the stream lets the client resend this
            // one.
            Err(status) if status.code() == Code::Cancelled => {
                return Err(if self.guard.token().epoch().is_some() { status } else { timed_out() });
            }
            Err(status) => Outcome::Error(status.into()),
        };
        Ok(Some((SubmitOutcome { outcome: Some(outcome) }, self)))
    }
}

async fn enqueue_all(
    state: Arc<State>,
    hooks: Arc<dyn Hooks>,
    mut requests: Messages<SubmitRequest>,
    token: Cancellation,
    tx: mpsc::Sender<InFlight>,
) -> RpcResult<()> {
    let _gauge = state.metrics.track_stream(StreamKind::Submit);
    loop {
        let request = tokio::select! {
            request = requests.next() => request?,
            () = tx.closed() => return Ok(()),
            () = state.shutdown.cancelled() => return Err(shutting_down()),
        };
        let Some(request) = request else { return Ok(()) };
        let received = Instant::now();
        let deadline = deadline(&request)?;
        let token = token.expiring_at(deadline.map(Instant::into_std));
        let pending = with_deadline(deadline, &token, enqueue(&state, &hooks, request, &token)).await?;
        CallResources::current().release_request();
        // The client resends such a batch, so no later one may overtake it.
        let error = pending.as_ref().err().and_then(status::from_status);
        let is_unanswered = matches!(error, Some(Error::Unreachable { .. } | Error::OutcomeUnknown { .. }));
        if tx.send(InFlight { pending, deadline, received }).await.is_err() {
            return Ok(());
        } else if is_unanswered && token.epoch().is_some() {
            return Err(Error::Log(LogError::Cancelled).into());
        }
    }
}

/// Enqueues a batch. Its order relative to later batches is fixed when this returns.
async fn enqueue(
    state: &Arc<State>,
    hooks: &Arc<dyn Hooks>,
    request: SubmitRequest,
    token: &Cancellation,
) -> Result<PendingAppend, Status> {
    let id = parse_collection(&request.collection)?;
    let history = hooks.prepare_append(id).await.map_err(|error| to_status(state, error))?;
    let pending = enqueue_prepared(state, id, request, token).await?;
    Ok(match history {
        Some(history) => hooks.confirm_append(id, pending, history),
        None => pending,
    })
}

async fn enqueue_prepared(
    state: &Arc<State>,
    id: StreamId,
    request: SubmitRequest,
    token: &Cancellation,
) -> Result<PendingAppend, Status> {
    let reads_log = matches!(request.condition, Some(submit_request::Condition::NoneWritten(_)));
    let count = request.records.len() + request.operations.len();
    let _lock = state.push_locks.acquire(id, reads_log).await;
    let to_status = |error| to_status(state, error);
    if state.ingest.admin().is_nonblocking() && !reads_log && count <= MAX_INLINE_RECORDS {
        let _admitted = state.admit(token).await.map_err(|error| to_status(error.into()))?;
        match token.scope(|| submit_batch(state, id, &request, true)).map_err(to_status) {
            // Waiting for queue capacity would block this async worker, so retry on the blocking pool.
            Err(status) if status.code() == Code::ResourceExhausted && !request.fail_if_full => {}
            result => return result,
        }
    }
    let call = move |state: &State| submit_batch(state, id, &request, request.fail_if_full);
    state.blocking_with(token.clone(), call).await.map_err(to_status)
}

fn submit_batch(
    state: &State,
    id: StreamId,
    request: &SubmitRequest,
    fail_if_full: bool,
) -> RpcResult<PendingAppend> {
    let options = submit_options(request, fail_if_full)?;
    if !request.records.is_empty() && !request.operations.is_empty() {
        return Err(invalid_argument("records and operations are mutually exclusive"));
    }
    let mut batch = Batch::new();
    for (index, payload) in request.records.iter().enumerate() {
        RecordView::decode(payload.clone()).map_err(|error| invalid_record(index, error))?;
        batch.push(payload);
    }
    // Converting the records one at a time avoids another copy of the whole request.
    for (index, operation) in request.operations.iter().enumerate() {
        let record = from_wire(operation.clone()).map_err(|error| invalid_record(index, error))?;
        batch
            .try_push_with(|bytes| record.encode_into(bytes))
            .map_err(|error| invalid_record(index, error))?;
    }
    let collection = request.name.as_ref().map_or(id.into(), StreamName::from);
    if collection.id() != id {
        return Err(invalid_argument(format!("the name is not that of collection {id}")));
    }
    state.ingest.collection(collection).submit((&batch, &options)).map_err(append_error)
}

/// PostgreSQL fails one append after it has lost the service's previous one, which may have been any client's.
fn append_error(error: Error) -> RpcError {
    RpcError::Backend(match error {
        Error::Log(LogError::Diverged { .. }) => Error::Unreachable {
            address: "the service's database".to_owned(),
            reason: "it has just been restored".to_owned(),
        },
        error => error,
    })
}

fn submit_options(request: &SubmitRequest, fail_if_full: bool) -> RpcResult<AppendOptions> {
    let condition = request.condition.clone().map(|condition| match condition {
        submit_request::Condition::NextLogOffset(next) => Condition::NextOffset(LogOffset(next)),
        submit_request::Condition::NoneWritten(condition) => {
            Condition::NoneWritten { ids: condition.ids, since: LogOffset(condition.since) }
        }
    });
    let mut options = AppendOptions { condition, fail_if_full, ..AppendOptions::default() };
    if let Some(Producer { id, sequence, input_position }) = &request.producer {
        let invalid =
            |_| invalid_argument(format!("invalid producer ID: expected 16 bytes, found {}", id.len()));
        options.producer = Some((ProducerId::from_bytes(id[..].try_into().map_err(invalid)?), *sequence));
        options.input_position = *input_position;
    }
    Ok(options)
}

/// Returns the deadline of a batch that was just read, or an error if it arrived with no time left.
fn deadline(request: &SubmitRequest) -> Result<Option<Instant>, Status> {
    match request.timeout_ms {
        Some(0) => Err(timed_out()),
        timeout => Ok(timeout.map(|ms| Instant::now() + Duration::from_millis(ms.into()))),
    }
}

/// Awaits `future`, and cancels `token` if the deadline expires first.
async fn with_deadline<T>(
    deadline: Option<Instant>,
    token: &Cancellation,
    future: impl Future<Output = T>,
) -> Result<T, Status> {
    let Some(deadline) = deadline else { return Ok(future.await) };
    time::timeout_at(deadline, future).await.map_err(|_| {
        token.cancel();
        timed_out()
    })
}

fn timed_out() -> Status {
    Status::deadline_exceeded("a batch was not committed within its timeout")
}

fn to_response(appended: &Appended) -> SubmitResponse {
    SubmitResponse {
        first_seq_id: appended.first_seq_id.0,
        first_log_offset: appended.first_log_offset.0,
        count: appended.count,
        repeated: appended.is_repeated,
    }
}
