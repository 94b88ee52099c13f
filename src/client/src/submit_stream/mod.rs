//! Batches on their way to the service, in the order in which they were submitted.
//!
//! All go through one stream, without a wait between them, and are answered in their order. When the connection is lost,
//! those without an answer are sent again: each has a producer and a number of its own, so the service knows what it has
//! written. An outcome is unknown only to a batch whose deadline is over or that may have left and is refused when it is sent
//! again, and to those after it of the same producer.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use stratalog::backend::{FailedBatches, Permit};
use stratalog::ingest::{Error, Result};
use stratalog::{Appended, Error as LogError, ErrorKind, LogOffset, ProducerId, SeqId};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{self, Instant};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};

use crate::producers::{Producer, ProducerPool};
use crate::rpc::{self, RpcClient};
use stratalog_proto::status;
use stratalog_proto::v1::{self, SubmitOutcome, SubmitRequest, submit_outcome};

/// Limits on the batches in flight, beyond which a submit blocks.
pub(crate) const MAX_BATCHES: u32 = 1_024;
pub(crate) const MAX_BYTES: u32 = 64 << 20;

/// The result of a batch. The error is shared with [`FailedBatches`].
pub(crate) type BatchResult = Result<Appended, Arc<Error>>;

/// Why a deadline is over, on a connection that was not lost.
const NO_ANSWER: &str = "no answer came in time";

/// A batch without an answer.
#[derive(Debug)]
pub(crate) struct InFlightBatch {
    pub(crate) request: SubmitRequest,
    /// `None` once it was told that it failed.
    pub(crate) waiter: Option<(oneshot::Sender<BatchResult>, Permit)>,
    pub(crate) producer: BatchProducer,
    pub(crate) deadline: Instant,
    pub(crate) may_have_arrived: bool,
    /// It was on its way before, over a connection that was lost.
    pub(crate) is_retry: bool,
}

/// Under whose number a batch is submitted.
#[derive(Debug)]
pub(crate) enum BatchProducer {
    /// This client's own. It has no other batch on its way.
    Pooled(Producer),
    Explicit(ProducerId, u64),
}

impl BatchProducer {
    pub(crate) fn to_proto(&self) -> v1::Producer {
        let (id, sequence) = match self {
            BatchProducer::Pooled(producer) => (producer.id, producer.sequence),
            BatchProducer::Explicit(id, sequence) => (*id, *sequence),
        };
        v1::Producer { id: Bytes::copy_from_slice(id.as_bytes()), sequence }
    }

    /// The caller's producer, which may have others on their way, and the number of the batch.
    fn explicit(&self) -> Option<(ProducerId, u64)> {
        match self {
            BatchProducer::Pooled(_) => None,
            BatchProducer::Explicit(producer, sequence) => Some((*producer, *sequence)),
        }
    }
}

/// A request in the send queue of a connection.
struct Outgoing {
    request: SubmitRequest,
    deadline: Instant,
}

impl Outgoing {
    /// Adds the remaining time, so that the service does not write the batch after its caller has given up.
    fn into_request(self) -> SubmitRequest {
        let remaining = self.deadline.saturating_duration_since(Instant::now());
        SubmitRequest { timeout_ms: u32::try_from(remaining.as_millis()).ok(), ..self.request }
    }
}

impl InFlightBatch {
    fn outgoing(&self) -> Outgoing {
        Outgoing { request: self.request.clone(), deadline: self.deadline }
    }

    /// Whether its producer may have submitted `other` too.
    fn has_same_producer(&self, other: &InFlightBatch) -> bool {
        let producers = [self, other].map(|batch| batch.producer.explicit().map(|(producer, _)| producer));
        producers[0].is_some() && producers[0] == producers[1]
    }
}

/// Where batches are submitted.
#[derive(Debug)]
pub(crate) struct SubmitHandle {
    submit: mpsc::UnboundedSender<InFlightBatch>,
    failures: Arc<Mutex<FailedBatches>>,
}

impl SubmitHandle {
    /// Refuses a batch if one before it failed, and its producer has not seen that.
    pub(crate) fn submit(&self, rpc: &RpcClient, batch: InFlightBatch) -> Result<()> {
        // Held until it is submitted: the pipe, when it notes a failure, sees all that were submitted before.
        let mut failures = self.failures.lock();
        failures.remove(batch.producer.explicit());
        match failures.earlier_failure(batch.producer.explicit(), &rpc.address) {
            Some(refusal) => Err(refusal),
            None => self.submit.send(batch).map_err(|_| LogError::Closed.into()),
        }
    }
}

pub(crate) struct SubmitStream {
    rpc: Arc<RpcClient>,
    producers: Arc<ProducerPool>,
    submitted: mpsc::UnboundedReceiver<InFlightBatch>,
    failures: Arc<Mutex<FailedBatches>>,
    /// Oldest first.
    in_flight: VecDeque<InFlightBatch>,
    /// Of those that wait. Not later than the first one, and perhaps earlier.
    next_deadline: Option<Instant>,
    /// Why the last connection was lost.
    lost: String,
}

impl SubmitStream {
    pub(crate) fn new(rpc: &Arc<RpcClient>, producers: &Arc<ProducerPool>) -> (SubmitStream, SubmitHandle) {
        let (submit, submitted) = mpsc::unbounded_channel();
        let failures = Arc::default();
        let stream = SubmitStream {
            rpc: Arc::clone(rpc),
            producers: Arc::clone(producers),
            submitted,
            failures: Arc::clone(&failures),
            in_flight: VecDeque::new(),
            next_deadline: None,
            lost: NO_ANSWER.to_owned(),
        };
        (stream, SubmitHandle { submit, failures })
    }

    /// Sends what is submitted, until nobody can submit any more and all is answered.
    pub(crate) async fn run(mut self) {
        let mut delays = rpc::backoff();
        while self.has_work().await {
            if self.connection().await {
                delays = rpc::backoff();
            }
            if self.in_flight.iter().any(|batch| batch.waiter.is_some())
                && let Some(delay) = delays.next()
            {
                self.wait(delay).await;
            }
        }
    }

    async fn has_work(&mut self) -> bool {
        // Its caller was told that it failed, and may have submitted it again.
        self.in_flight.retain(|batch| batch.waiter.is_some());
        if self.in_flight.is_empty() {
            let batch = self.submitted.recv().await;
            batch.into_iter().for_each(|batch| self.add(batch));
        }
        !self.in_flight.is_empty()
    }

    fn add(&mut self, batch: InFlightBatch) {
        self.next_deadline = self.next_deadline.into_iter().chain([batch.deadline]).min();
        self.in_flight.push_back(batch);
    }

    /// Sends and is answered until the connection is lost. True if there was any answer.
    async fn connection(&mut self) -> bool {
        let (send, sent) = mpsc::unbounded_channel();
        for batch in &mut self.in_flight {
            batch.is_retry = batch.may_have_arrived;
            let _ = send.send(batch.outgoing());
        }
        // Batches leave as soon as there is a connection, and before there is any answer. A deadline that is over before
        // keeps them here.
        let leave = Arc::new(OnceLock::new());
        let may_leave = Arc::clone(&leave);
        let sent = UnboundedReceiverStream::new(sent).take_while(move |_| *may_leave.get_or_init(|| true));
        let mut client = self.rpc.client();
        let rpc = Arc::clone(&self.rpc);
        let mut connecting = pin!(
            rpc.with_verification(client.submit_all(rpc.streaming_request(sent.map(Outgoing::into_request))))
        );
        let connected = loop {
            tokio::select! {
                connected = &mut connecting => break Some(connected),
                () = until(self.next_deadline) => if self.expire(&leave, Some(&send)) { break None },
            }
        };
        let any = match connected {
            None => false,
            Some(Ok(answers)) => {
                NO_ANSWER.clone_into(&mut self.lost);
                self.answered(&mut answers.into_inner(), &send).await
            }
            Some(Err(status)) => {
                self.lost = rpc::describe(&status);
                if rpc::rejecting_instance(&status).is_some() {
                    // The service read none of the batches.
                    return rpc.is_now_verified(&status);
                }
                if !rpc::is_transport_error(status.code()) {
                    // Another try would be refused as well.
                    while self.reject_oldest(&status, &leave) {}
                }
                false
            }
        };
        // A service may have accepted the stream before anything left.
        let has_left = *leave.get_or_init(|| false);
        self.in_flight.iter_mut().for_each(|batch| batch.may_have_arrived |= has_left);
        any
    }

    async fn answered(
        &mut self,
        answers: &mut Streaming<SubmitOutcome>,
        send: &mpsc::UnboundedSender<Outgoing>,
    ) -> bool {
        let (mut any, mut is_closed) = (false, false);
        // A queued batch is sent even after its deadline, with a timeout of 0.
        let leave = OnceLock::from(true);
        loop {
            if is_closed && self.in_flight.is_empty() {
                return any;
            }
            tokio::select! {
                answer = answers.message() => match answer {
                    Ok(Some(outcome)) => {
                        if !self.complete(outcome) {
                            return any;
                        }
                        any = true;
                    }
                    Ok(None) => return any,
                    Err(status) => {
                        self.lost = rpc::describe(&status);
                        if !rpc::is_transport_error(status.code()) {
                            // All before it were answered: it is this one that can't be taken.
                            self.reject_oldest(&status, &leave);
                        }
                        return any;
                    }
                },
                batch = self.submitted.recv(), if !is_closed => match batch {
                    Some(batch) => {
                        let _ = send.send(batch.outgoing());
                        self.add(batch);
                    }
                    None => is_closed = true,
                },
                () = until(self.next_deadline) => {
                    self.expire(&leave, Some(send));
                    // They take memory until they are answered, or the connection ends.
                    if self.in_flight.len() > 2 * MAX_BATCHES as usize || self.expired_bytes() > MAX_BYTES as usize {
                        return any;
                    }
                }
            }
        }
    }

    /// The answer to the oldest batch. False if the log stopped: it is started again.
    fn complete(&mut self, outcome: SubmitOutcome) -> bool {
        let answer = match outcome.outcome {
            Some(submit_outcome::Outcome::Submitted(one)) => {
                Ok(Appended::new(SeqId(one.first_seq_id), LogOffset(one.first_log_offset), one.count))
            }
            Some(submit_outcome::Outcome::Error(error)) => {
                let status = Status::from(error);
                Err(status::from_status(&status).unwrap_or_else(|| self.rpc.rejection(&status)))
            }
            None => Err(self.rpc.rejection(&Status::internal("an answer that says nothing"))),
        };
        if let Err(stopped) = &answer
            && stopped.kind() == ErrorKind::Reopen
        {
            self.lost = stopped.to_string();
            return false;
        }
        let Some(batch) = self.in_flight.pop_front() else { return false };
        if let (Ok(appended), Ok(id)) = (&answer, batch.request.collection.parse()) {
            self.rpc.history.record_append(id, appended);
        }
        // The log knows a producer's last batch only. With later ones on their way too, this one may have been written
        // before them.
        let is_hidden = batch.is_retry
            && matches!(&answer, Err(Error::Log(LogError::StaleSequence { .. })))
            && self.in_flight.iter().any(|later| later.has_same_producer(&batch));
        let answer = match answer {
            Err(old) if is_hidden => Err(self.unknown(&old.to_string())),
            answer => answer,
        };
        if let BatchProducer::Pooled(producer) = batch.producer {
            self.producers.release(producer);
        }
        if let Some((tx, permit)) = batch.waiter {
            drop(permit);
            let _ = tx.send(answer.map_err(Arc::new));
        }
        true
    }

    fn unknown(&self, reason: &str) -> Error {
        Error::OutcomeUnknown { address: self.rpc.address.clone(), reason: reason.to_owned() }
    }

    fn expired_bytes(&self) -> usize {
        let expired = self.in_flight.iter().filter(|batch| batch.waiter.is_none());
        expired.flat_map(|batch| &batch.request.records).map(|record| record.len()).sum()
    }

    /// The oldest batch would be refused again, and those that its producer submitted after it must fail too. `leave` is as in
    /// [`expire`](Self::expire). False if there is none.
    fn reject_oldest(&mut self, status: &Status, leave: &OnceLock<bool>) -> bool {
        let Some(batch) = self.in_flight.pop_front() else { return false };
        let Some((tx, permit)) = batch.waiter else { return true };
        let error = match batch.is_retry {
            true => self.unknown(&rpc::describe(status)),
            false => status::from_status(status).unwrap_or_else(|| self.rpc.rejection(status)),
        };
        let explicit = batch.producer.explicit();
        let error = self.failures.lock().insert(explicit, error);
        if explicit.is_some() {
            self.expire(leave, None);
        }
        drop(permit);
        let _ = tx.send(Err(error));
        true
    }

    /// Between two connections.
    async fn wait(&mut self, pause: Duration) {
        let end = Instant::now() + pause;
        loop {
            tokio::select! {
                () = time::sleep_until(end) => return,
                () = until(self.next_deadline) => self.expire(&OnceLock::from(false), None),
            };
        }
    }

    /// Tells batches that they have waited for too long. Those that their producers submitted after them fail too: see
    /// [`FailedBatches`]. Unless `leave` says that they left, they don't any more. False if it is not time yet.
    fn expire(&mut self, leave: &OnceLock<bool>, send: Option<&mpsc::UnboundedSender<Outgoing>>) -> bool {
        let failures = Arc::clone(&self.failures);
        let mut failures = failures.lock();
        failures.prune();
        let before = self.in_flight.len();
        while let Ok(batch) = self.submitted.try_recv() {
            self.add(batch);
        }
        let (now, mut failed) = (Instant::now(), Vec::new());
        for (k, batch) in self.in_flight.iter_mut().enumerate() {
            let explicit = batch.producer.explicit();
            if batch.deadline > now && failures.earlier_failure(explicit, &self.rpc.address).is_none() {
                continue;
            }
            let Some((tx, _)) = batch.waiter.take() else { continue };
            let (address, reason) = (self.rpc.address.clone(), self.lost.clone());
            let has_left = k < before && (batch.may_have_arrived || *leave.get_or_init(|| false));
            let error = match has_left {
                true => Error::OutcomeUnknown { address, reason },
                false => Error::Unreachable { address, reason },
            };
            failed.push((tx, failures.insert(explicit, error)));
        }
        drop(failures);
        let mut new = self.in_flight.split_off(before);
        new.retain(|batch| batch.waiter.is_some());
        if let Some(send) = send {
            new.iter().for_each(|batch| drop(send.send(batch.outgoing())));
        }
        self.in_flight.append(&mut new);
        let waiting = self.in_flight.iter().filter(|batch| batch.waiter.is_some());
        self.next_deadline = waiting.map(|batch| batch.deadline).min();
        let any = !failed.is_empty();
        for (tx, error) in failed {
            let _ = tx.send(Err(error));
        }
        any
    }
}

async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
