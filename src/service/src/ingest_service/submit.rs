//! Batches on their way into the log.

use std::time::Duration;

use stratalog::ingest::{Cancellation, Condition, Error, PendingSubmit, RecordView, SubmitOptions};
use stratalog::{Appended, Batch, LogOffset, ProducerId};
use stratalog_proto::record;
use tokio::sync::mpsc;
use tokio::time::{self, Instant};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::read::{end, ending};
use super::{Answers, IngestService, columns};
use crate::blocking::{self, CancelOnDrop};
use crate::status::requests::Stream;
use crate::v1::{
    Columns, Producer, SubmitOutcome, SubmitRequest, SubmitResponse, submit_outcome, submit_request,
};

/// Batches of one client that wait for their commit, at most; then its next ones wait at the client.
const MOST_WAITING: usize = 1_024;
/// As many records are checked in no time.
const FEW: usize = 256;

type Begun = Result<PendingSubmit, Status>;

/// What comes next in a stream of batches.
enum Next {
    /// A batch and its deadline.
    Batch(Begun, Option<Instant>),
    /// Nothing more is taken.
    End(Status),
}

impl IngestService {
    pub(super) async fn submit_one(&self, request: SubmitRequest) -> Result<SubmitResponse, Status> {
        let guard = CancelOnDrop::default();
        let (token, deadline) = (guard.token(), deadline(&request)?);
        let submit = async { self.begin(request, &token).await?.await.map_err(|error| self.refused(&error)) };
        Ok(submitted(&before(deadline, &token, submit).await??))
    }

    /// Writes batch after batch, in their order, and answers each once it is committed.
    pub(super) fn submit_many(&self, mut asked: Streaming<SubmitRequest>) -> Answers<SubmitOutcome> {
        let (service, mut ended) = (self.clone(), self.ended.clone());
        let (begin, begun) = mpsc::channel(MOST_WAITING);
        let open = self.requests.stream(Stream::Submit);
        // All batches share one token: skipping one and writing the next would break a producer's sequence.
        let guard = CancelOnDrop::default();
        let token = guard.token();
        tokio::spawn(async move {
            let _open = open;
            loop {
                let request = tokio::select! {
                    request = asked.message() => request,
                    () = end(&mut ended) => Err(ending()),
                };
                let next = match request {
                    Ok(Some(request)) => {
                        service.begin_in_stream(request, &token).await.unwrap_or_else(Next::End)
                    }
                    Ok(None) => return,
                    Err(status) => Next::End(status),
                };
                let is_last = matches!(next, Next::End(_));
                if begin.send(next).await.is_err() || is_last {
                    return;
                }
            }
        });
        // The response stream owns the guard, and is dropped when the client goes away.
        Box::pin(self.outcomes(begun, guard.token()).map(move |outcome| {
            let _guard = &guard;
            outcome
        }))
    }

    async fn begin_in_stream(&self, request: SubmitRequest, token: &Cancellation) -> Result<Next, Status> {
        let deadline = deadline(&request)?;
        Ok(Next::Batch(before(deadline, token, self.begin(request, token)).await?, deadline))
    }

    /// The outcome of each, in their order.
    fn outcomes(
        &self,
        mut begun: mpsc::Receiver<Next>,
        token: Cancellation,
    ) -> ReceiverStream<Result<SubmitOutcome, Status>> {
        let (service, (send, sent)) = (self.clone(), mpsc::channel(1));
        tokio::spawn(async move {
            while let Some(next) = begun.recv().await {
                let outcome = match next {
                    Next::Batch(Ok(pending), deadline) => {
                        let outcome = before(deadline, &token, pending).await;
                        outcome.map(|outcome| outcome.map_err(|error| service.refused(&error)))
                    }
                    Next::Batch(Err(status), _) => Ok(Err(status)),
                    Next::End(status) => Err(status),
                };
                let outcome = match outcome {
                    // Another batch timed out. Ending the stream lets the client send this one again.
                    Ok(Err(status)) if status.code() == Code::Cancelled => {
                        return drop(send.send(Err(timed_out())).await);
                    }
                    Ok(outcome) => outcome,
                    Err(status) => return drop(send.send(Err(status)).await),
                };
                service.requests.batch(outcome.as_ref().map_or_else(Status::code, |_| Code::Ok));
                let outcome = match outcome {
                    Ok(appended) => submit_outcome::Outcome::Submitted(submitted(&appended)),
                    Err(status) => submit_outcome::Outcome::Error(status.into()),
                };
                if send.send(Ok(SubmitOutcome { outcome: Some(outcome) })).await.is_err() {
                    return;
                }
            }
        });
        ReceiverStream::new(sent)
    }

    /// Hands a batch to the log. It has its place there when this returns.
    async fn begin(&self, request: SubmitRequest, token: &Cancellation) -> Begun {
        let looks = matches!(request.condition, Some(submit_request::Condition::NoneWritten(_)));
        let count = request.records.len() + request.operations.len() + in_columns(&request);
        let _held = self.push_locks.acquire(super::collection(&request.collection)?, looks).await;
        if self.ingest.answers_at_once() && !looks && count <= FEW {
            match token.scope(|| self.hand_over(&request, true)) {
                // It may wait for room, but not here.
                Err(full) if full.code() == Code::ResourceExhausted && !request.fail_if_full => {}
                begun => return begun,
            }
        }
        let service = self.clone();
        blocking::run_with(token.clone(), move || service.hand_over(&request, request.fail_if_full)).await
    }

    fn hand_over(&self, request: &SubmitRequest, fail_if_full: bool) -> Begun {
        let id = self.collection(&request.collection)?;
        let options = options(request, fail_if_full)?;
        let forms = [!request.records.is_empty(), !request.operations.is_empty(), request.columns.is_some()];
        let pending = match forms {
            // One more than allowed is refused without a look at them.
            _ if in_columns(request) > self.ingest.max_batch_size() => {
                let (size, limit) = (in_columns(request) as u64, self.ingest.max_batch_size() as u64);
                Err(Error::BatchSize { size, limit })
            }
            [false, false, true] => {
                let batch = columns::batch(request.columns.as_ref().unwrap_or(&Columns::default()))?;
                self.ingest.submit_batch_async(id, &batch, &options)
            }
            [_, false, false] => {
                let mut batch = Batch::new();
                for (index, bytes) in request.records.iter().enumerate() {
                    RecordView::decode(bytes.clone()).map_err(|why| wrong(index, &why))?;
                    batch.push(bytes);
                }
                self.ingest.submit_batch_async(id, &batch, &options)
            }
            [false, true, false] => {
                let records = request
                    .operations
                    .iter()
                    .enumerate()
                    .map(|(index, one)| record::from_wire(one.clone()).map_err(|why| wrong(index, &why)));
                self.ingest.submit_async(id, &records.collect::<Result<Vec<_>, _>>()?, &options)
            }
            _ => {
                return Err(Status::invalid_argument(
                    "records: expected one of three forms, found more than one; nothing was written",
                ));
            }
        };
        pending.map_err(|error| self.refused(&error))
    }
}

/// Returns the deadline of a batch that was just read, or an error if it arrived with no time left.
fn deadline(request: &SubmitRequest) -> Result<Option<Instant>, Status> {
    match request.timeout_ms {
        Some(0) => Err(timed_out()),
        timeout => Ok(timeout.map(|ms| Instant::now() + Duration::from_millis(ms.into()))),
    }
}

/// Awaits `work`, and cancels `token` if the deadline expires first.
async fn before<T>(
    deadline: Option<Instant>,
    token: &Cancellation,
    work: impl Future<Output = T>,
) -> Result<T, Status> {
    let Some(deadline) = deadline else { return Ok(work.await) };
    time::timeout_at(deadline, work).await.map_err(|_| {
        token.cancel();
        timed_out()
    })
}

fn timed_out() -> Status {
    Status::deadline_exceeded("a batch was not committed within its timeout")
}

fn in_columns(request: &SubmitRequest) -> usize {
    request.columns.as_ref().map_or(0, |columns| columns.ids.len())
}

fn submitted(appended: &Appended) -> SubmitResponse {
    SubmitResponse {
        first_seq_id: appended.first_seq_id.0,
        first_log_offset: appended.first_log_offset.0,
        count: appended.count,
    }
}

fn wrong(index: usize, why: &dyn std::fmt::Display) -> Status {
    Status::invalid_argument(format!("record {index}: {why}; nothing was written"))
}

fn options(request: &SubmitRequest, fail_if_full: bool) -> Result<SubmitOptions, Status> {
    let mut options = SubmitOptions::new();
    if fail_if_full {
        options = options.fail_if_full();
    }
    if let Some(Producer { id, sequence }) = &request.producer {
        let id = <[u8; 16]>::try_from(id.as_ref()).map_err(|_| {
            Status::invalid_argument(format!("producer: expected an id of 16 bytes, found {}", id.len()))
        })?;
        options = options.producer(ProducerId::from_bytes(id), *sequence);
    }
    Ok(match &request.condition {
        None => options,
        Some(submit_request::Condition::NextLogOffset(next)) => {
            options.condition(Condition::NextOffset(LogOffset(*next)))
        }
        Some(submit_request::Condition::NoneWritten(none)) => {
            options.condition(Condition::NoneWritten { ids: none.ids.clone(), since: LogOffset(none.since) })
        }
    })
}
