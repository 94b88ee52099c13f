//! Pipelines batches to the service over a single stream.
//!
//! Batches are sent and acknowledged in submission order. After a disconnect, unacknowledged batches are
//! resent, and the service deduplicates them by producer ID and sequence number. The outcome of a sent batch
//! is unknown only if it times out or its retry is rejected.
//!
//! A producer has one batch on the wire at a time. The log remembers only its latest, so a batch that was
//! rejected or not acknowledged could not be retried once a later one had been written.
//!
//! A stream belongs to one [`Epoch`]. Once that has ended, the stream takes no more batches, and is replaced
//! as soon as its own have been answered.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use parking_lot::Mutex;
use stratalog::backend::{Epoch, FailedBatches};
use stratalog::ingest::{Cancellation, Error, Result};
use stratalog::{Appended, Error as LogError, ErrorKind, LogOffset, ProducerId, SeqId};
use stratalog_proto::v1::{self, SubmitOutcome, SubmitRequest, submit_outcome};
use stratalog_proto::{epoch, status};
use stratalog_runtime::Permit;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{self, Instant};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};

use crate::producers::ProducerPool;
use crate::rpc::{self, RpcClient};

/// Limits on the batches in flight, beyond which a submit blocks.
pub(crate) const MAX_BATCHES: u32 = 1_024;
pub(crate) const MAX_BYTES: u32 = 64 << 20;

/// The result of a batch. The error is shared with [`FailedBatches`].
pub(crate) type BatchResult = Result<Appended, Arc<Error>>;

/// The reason reported when a batch times out on a healthy connection.
const TIMED_OUT: &str = "timed out waiting for a response";

/// A batch that the service has not yet acknowledged.
#[derive(Debug)]
pub(crate) struct InFlightBatch {
    request: SubmitRequest,
    /// The caller's result channel, or `None` once a failure has been reported.
    waiter: Option<(oneshot::Sender<BatchResult>, Permit)>,
    producer: BatchProducer,
    deadline: Instant,
    cancellation: Cancellation,
    /// The monotonic clock stops while the machine is suspended, so the batch's age needs the system clock.
    submitted_at: SystemTime,
    may_have_arrived: bool,
    /// Whether the batch may have been sent on an earlier connection.
    is_retry: bool,
}

/// The producer ID and sequence number that identify a batch.
#[derive(Debug)]
pub(crate) enum BatchProducer {
    /// The batch is waiting for a producer from the client's pool.
    Unassigned,
    /// A producer from the pool, which has no other batch in flight.
    Pooled(ProducerId, u64),
    /// A producer supplied by the caller, whose later batches wait for this one.
    Explicit(ProducerId, u64),
}

impl BatchProducer {
    /// Encodes the producer. An unassigned one yields a placeholder of the maximum size.
    pub(crate) fn to_proto(&self) -> v1::Producer {
        let (id, sequence) = match *self {
            BatchProducer::Unassigned => (ProducerId::default(), u64::MAX),
            BatchProducer::Pooled(id, sequence) | BatchProducer::Explicit(id, sequence) => (id, sequence),
        };
        v1::Producer { id: Bytes::copy_from_slice(id.as_bytes()), sequence }
    }

    /// Returns the producer ID and sequence number if the caller supplied them.
    fn explicit(&self) -> Option<(ProducerId, u64)> {
        match self {
            BatchProducer::Unassigned | BatchProducer::Pooled(..) => None,
            BatchProducer::Explicit(producer, sequence) => Some((*producer, *sequence)),
        }
    }

    fn release(&self, pool: &mut ProducerPool) {
        if let BatchProducer::Pooled(id, sequence) = *self {
            pool.release((id, sequence));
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
    pub(crate) fn new(
        request: SubmitRequest,
        waiter: (oneshot::Sender<BatchResult>, Permit),
        producer: BatchProducer,
        deadline: Instant,
    ) -> Self {
        InFlightBatch {
            request,
            waiter: Some(waiter),
            producer,
            deadline,
            cancellation: Cancellation::current(),
            submitted_at: SystemTime::now(),
            may_have_arrived: false,
            is_retry: false,
        }
    }

    fn is_awaited(&self) -> bool {
        self.waiter.is_some() && !self.cancellation.is_cancelled()
    }

    /// Returns whether the deadline has passed, or the service may soon forget the batch's producer.
    fn is_expired(&self, now: Instant) -> bool {
        let max_age = match self.producer {
            BatchProducer::Pooled(id, _) => id.time_to_live().map(|time| time / 2),
            BatchProducer::Unassigned | BatchProducer::Explicit(..) => None,
        };
        self.deadline <= now
            || max_age.is_some_and(|max| self.submitted_at.elapsed().unwrap_or_default() > max)
    }

    /// Returns whether both batches have the same explicit producer.
    fn has_same_producer(&self, other: &InFlightBatch) -> bool {
        let producers = [self, other].map(|batch| batch.producer.explicit().map(|(producer, _)| producer));
        producers[0].is_some() && producers[0] == producers[1]
    }
}

/// Reports the result of a batch.
fn finish((tx, permit): (oneshot::Sender<BatchResult>, Permit), result: BatchResult) {
    permit.finish(result.as_ref().err().map(Arc::as_ref));
    let _ = tx.send(result);
}

/// How an open stream ended, and whether any batch completed on it.
enum StreamEnd {
    /// The service wrote none of the unacknowledged batches.
    Refused { made_progress: bool },
    /// The unacknowledged batches may have been written.
    Closed { made_progress: bool },
}

/// The sending half of a [`SubmitStream`].
#[derive(Debug)]
pub(crate) struct SubmitHandle {
    tx: mpsc::UnboundedSender<InFlightBatch>,
    failures: Arc<Mutex<FailedBatches>>,
}

impl SubmitHandle {
    /// Enqueues a batch. Fails if its producer has yet to receive the error of an earlier batch.
    pub(crate) fn submit(&self, rpc: &RpcClient, batch: InFlightBatch) -> Result<()> {
        // The lock is held while enqueuing, so that `expire` sees every batch that passed this check.
        let mut failures = self.failures.lock();
        failures.remove(batch.producer.explicit());
        match failures.earlier_failure(batch.producer.explicit(), &rpc.address) {
            Some(error) => Err(error),
            None => self.tx.send(batch).map_err(|_| LogError::Closed.into()),
        }
    }
}

/// The background task that sends batches and reports their results.
pub(crate) struct SubmitStream {
    rpc: Arc<RpcClient>,
    producers: ProducerPool,
    rx: mpsc::UnboundedReceiver<InFlightBatch>,
    failures: Arc<Mutex<FailedBatches>>,
    /// The unacknowledged batches, oldest first.
    in_flight: VecDeque<InFlightBatch>,
    /// The number of leading batches in `in_flight` that have been queued on the current connection.
    queued: usize,
    /// The epoch of the current connection.
    epoch: Epoch,
    /// A lower bound on the deadlines of the batches that still have a waiter.
    next_deadline: Option<Instant>,
    /// The most recent connection error, which is reported when a batch times out.
    last_error: String,
}

impl SubmitStream {
    pub(crate) fn new(rpc: &Arc<RpcClient>) -> (SubmitStream, SubmitHandle) {
        let (tx, rx) = mpsc::unbounded_channel();
        let failures = Arc::default();
        let stream = SubmitStream {
            rpc: Arc::clone(rpc),
            producers: ProducerPool::new(rpc.deadline),
            rx,
            failures: Arc::clone(&failures),
            in_flight: VecDeque::new(),
            queued: 0,
            epoch: rpc.writer().epoch(),
            next_deadline: None,
            last_error: TIMED_OUT.to_owned(),
        };
        (stream, SubmitHandle { tx, failures })
    }

    /// Runs until the handle is dropped and every batch has completed.
    pub(crate) async fn run(mut self) {
        let mut delays = rpc::backoff();
        while self.wait_for_batch().await {
            if self.run_stream().await {
                delays = rpc::backoff();
            }
            self.queued = 0;
            if self.in_flight.iter().any(|batch| batch.waiter.is_some())
                && let Some(delay) = delays.next()
            {
                self.back_off(delay).await;
            }
        }
    }

    /// Waits for a batch to send. Returns `false` if none is left and the handle has been dropped.
    async fn wait_for_batch(&mut self) -> bool {
        self.expire(&OnceLock::from(false));
        if self.in_flight.is_empty()
            && let Some(batch) = self.rx.recv().await
        {
            self.add(batch);
        }
        !self.in_flight.is_empty()
    }

    fn add(&mut self, batch: InFlightBatch) {
        self.next_deadline = self.next_deadline.into_iter().chain([batch.deadline]).min();
        self.in_flight.push_back(batch);
    }

    /// Queues batches on the connection in order, until one has to wait for its producer.
    ///
    /// Returns `false` if the next batch has to wait for a new connection instead.
    fn send_ready(&mut self, outgoing: &mpsc::UnboundedSender<Outgoing>) -> bool {
        if self.rpc.writer().epoch() != self.epoch {
            return false;
        }
        while let Some(batch) = self.in_flight.get(self.queued) {
            if batch.cancellation.is_cancelled() {
                return false;
            }
            if matches!(batch.producer, BatchProducer::Explicit(..))
                && self.in_flight.iter().take(self.queued).any(|earlier| earlier.has_same_producer(batch))
            {
                break;
            }
            let batch = &mut self.in_flight[self.queued];
            if matches!(batch.producer, BatchProducer::Unassigned) {
                let Some((id, sequence)) = self.producers.take() else { break };
                batch.producer = BatchProducer::Pooled(id, sequence);
                batch.request.producer = Some(batch.producer.to_proto());
            }
            batch.is_retry = batch.may_have_arrived;
            let _ = outgoing.send(Outgoing { request: batch.request.clone(), deadline: batch.deadline });
            self.queued += 1;
        }
        true
    }

    /// Removes the oldest batch and releases its producer.
    fn pop_oldest(&mut self) -> Option<InFlightBatch> {
        let batch = self.in_flight.pop_front()?;
        self.queued = self.queued.saturating_sub(1);
        batch.producer.release(&mut self.producers);
        Some(batch)
    }

    /// Runs one stream until it fails. Returns whether it made progress.
    async fn run_stream(&mut self) -> bool {
        let (outgoing, requests) = mpsc::unbounded_channel();
        self.epoch = self.rpc.writer().epoch();
        self.send_ready(&outgoing);
        // The transport starts sending as soon as it connects, before the service responds. This races with
        // the deadlines: the transport sets the gate to `true` before its first send, and a timeout sets it
        // to `false`, which guarantees that nothing is sent.
        let send_gate = Arc::new(OnceLock::new());
        let gate = Arc::clone(&send_gate);
        let requests = UnboundedReceiverStream::new(requests).take_while(move |_| *gate.get_or_init(|| true));
        let mut client = self.rpc.client();
        let rpc = Arc::clone(&self.rpc);
        let mut request = rpc.streaming_request(requests.map(Outgoing::into_request));
        epoch::insert(request.metadata_mut(), self.epoch);
        let mut connect = pin!(client.submit_all(request));
        let result = loop {
            tokio::select! {
                result = &mut connect => break Some(result),
                () = sleep_until(self.next_deadline) => if self.expire(&send_gate) {
                    break None;
                },
            }
        };
        let made_progress = match result {
            None => false,
            Some(Ok(responses)) => {
                TIMED_OUT.clone_into(&mut self.last_error);
                match self.exchange(&mut responses.into_inner(), &outgoing).await {
                    StreamEnd::Refused { made_progress } => return made_progress,
                    StreamEnd::Closed { made_progress } => made_progress,
                }
            }
            Some(Err(status)) => {
                self.last_error = rpc::describe(&status);
                if rpc::was_refused(&status) {
                    // The service read none of the batches.
                    return rpc.accept_instance(&status);
                }
                if !rpc::is_transport_error(&status) {
                    // A retry would be rejected too.
                    while self.reject_oldest(&status, &send_gate) {}
                }
                false
            }
        };
        // The service may have accepted the stream before any batch was sent.
        let was_sent = *send_gate.get_or_init(|| false);
        if was_sent && self.queued > 0 {
            self.in_flight.iter_mut().take(self.queued).for_each(|batch| batch.may_have_arrived = true);
            self.rpc.writer().end(self.epoch);
        }
        made_progress
    }

    /// Sends new batches and handles responses until the stream ends.
    async fn exchange(
        &mut self,
        responses: &mut Streaming<SubmitOutcome>,
        outgoing: &mpsc::UnboundedSender<Outgoing>,
    ) -> StreamEnd {
        let (mut made_progress, mut is_closed) = (false, false);
        // A queued batch is sent even after its deadline, with a timeout of 0.
        let send_gate = OnceLock::from(true);
        loop {
            if is_closed && self.in_flight.is_empty() {
                return StreamEnd::Closed { made_progress };
            }
            if !self.send_ready(outgoing)
                && !self.in_flight.iter().take(self.queued).any(InFlightBatch::is_awaited)
            {
                return StreamEnd::Closed { made_progress: true };
            }
            tokio::select! {
                result = responses.message() => match result {
                    Ok(Some(outcome)) => {
                        if !self.complete(outcome) {
                            return StreamEnd::Closed { made_progress };
                        }
                        made_progress = true;
                    }
                    Ok(None) => return StreamEnd::Closed { made_progress },
                    Err(status) => {
                        self.last_error = rpc::describe(&status);
                        if rpc::was_refused(&status) {
                            return StreamEnd::Refused { made_progress };
                        }
                        if !rpc::is_transport_error(&status) {
                            // Responses arrive in order, so the oldest batch caused the error.
                            self.reject_oldest(&status, &send_gate);
                        }
                        return StreamEnd::Closed { made_progress };
                    }
                },
                batch = self.rx.recv(), if !is_closed => match batch {
                    Some(batch) => self.add(batch),
                    None => is_closed = true,
                },
                () = sleep_until(self.next_deadline) => drop(self.expire(&send_gate)),
            }
        }
    }

    /// Completes the oldest batch. Returns `false` if the stream must be reopened, as after a log failure.
    fn complete(&mut self, outcome: SubmitOutcome) -> bool {
        let result = match outcome.outcome {
            Some(submit_outcome::Outcome::Submitted(ack)) => {
                Ok(Appended::new(SeqId(ack.first_seq_id), LogOffset(ack.first_log_offset), ack.count))
            }
            Some(submit_outcome::Outcome::Error(error)) => {
                let status = Status::from(error);
                Err(status::from_status(&status).unwrap_or_else(|| self.rpc.rejection(&status)))
            }
            // A newer service may report a success in a form that this client does not know.
            None => Err(Error::OutcomeUnknown {
                address: self.rpc.address.clone(),
                reason: "the service reported an unknown kind of outcome; upgrade the client".to_owned(),
            }),
        };
        if let Err(error) = &result
            && error.kind() == ErrorKind::Reopen
        {
            self.last_error = error.to_string();
            return false;
        }
        let Some(batch) = self.pop_oldest() else { return false };
        if let (Ok(appended), Ok(id)) = (&result, batch.request.collection.parse()) {
            *self.rpc.last_append.lock() = appended.last_seq_id().map(|last| (id, last));
        }
        // A new epoch needs a new stream, at whose start the service also checks the last append.
        if let Err(Error::OutcomeUnknown { .. } | Error::Log(stratalog::Error::Diverged { .. })) = result {
            self.rpc.writer().end(self.epoch);
        }
        let result = match result {
            // A temporary failure says nothing about the earlier attempt.
            Err(error) if batch.is_retry && error.kind() == ErrorKind::Retry => {
                Err(self.outcome_unknown(&error.to_string()))
            }
            result => result,
        };
        if let Some(waiter) = batch.waiter {
            let send_gate = OnceLock::from(true);
            finish(waiter, result.map_err(|error| self.fail(&batch.producer, error, &send_gate)));
        }
        true
    }

    /// Records the failure of a batch, and fails any later ones from its producer.
    fn fail(&mut self, producer: &BatchProducer, error: Error, send_gate: &OnceLock<bool>) -> Arc<Error> {
        let error = self.failures.lock().insert(producer.explicit(), error);
        if producer.explicit().is_some() {
            self.expire(send_gate);
        }
        error
    }

    fn outcome_unknown(&self, reason: &str) -> Error {
        Error::OutcomeUnknown { address: self.rpc.address.clone(), reason: reason.to_owned() }
    }

    /// Fails the oldest batch and any later ones from its producer. Returns `false` if nothing is in flight.
    fn reject_oldest(&mut self, status: &Status, send_gate: &OnceLock<bool>) -> bool {
        let Some(batch) = self.pop_oldest() else { return false };
        let Some(waiter) = batch.waiter else { return true };
        // A proxy may have rejected the batch after forwarding it.
        self.rpc.writer().end(self.epoch);
        let error = if batch.is_retry {
            self.outcome_unknown(&rpc::describe(status))
        } else {
            status::from_status(status).unwrap_or_else(|| self.rpc.rejection(status))
        };
        finish(waiter, Err(self.fail(&batch.producer, error, send_gate)));
        true
    }

    /// Sleeps before reconnecting, while still enforcing deadlines.
    async fn back_off(&mut self, delay: Duration) {
        let end = Instant::now() + delay;
        loop {
            tokio::select! {
                () = time::sleep_until(end) => return,
                () = sleep_until(self.next_deadline) => self.expire(&OnceLock::from(false)),
            };
        }
    }

    /// Fails the batches that were cancelled or have timed out, and any later ones from the producers of the
    /// latter (see [`FailedBatches`]). Returns whether any batch failed.
    ///
    /// `send_gate` is closed, if still unset, before a queued batch is reported as unsent.
    fn expire(&mut self, send_gate: &OnceLock<bool>) -> bool {
        let failures = Arc::clone(&self.failures);
        let mut failures = failures.lock();
        failures.prune();
        while let Ok(batch) = self.rx.try_recv() {
            self.add(batch);
        }
        let (now, mut failed) = (Instant::now(), Vec::new());
        for (index, batch) in self.in_flight.iter_mut().enumerate() {
            let explicit = batch.producer.explicit();
            let is_cancelled = batch.cancellation.is_cancelled();
            let earlier_failure = failures.earlier_failure(explicit, &self.rpc.address);
            if !is_cancelled && !batch.is_expired(now) && earlier_failure.is_none() {
                continue;
            }
            let Some(waiter) = batch.waiter.take() else { continue };
            let (address, reason) = (self.rpc.address.clone(), self.last_error.clone());
            let was_sent = index < self.queued && *send_gate.get_or_init(|| false);
            if was_sent {
                self.rpc.writer().end(self.epoch);
            }
            let error = if was_sent || batch.may_have_arrived {
                Error::OutcomeUnknown { address, reason }
            } else if is_cancelled {
                LogError::Cancelled.into()
            } else {
                earlier_failure.unwrap_or(Error::Unreachable { address, reason })
            };
            failed.push((waiter, failures.insert(explicit.filter(|_| !is_cancelled), error)));
        }
        drop(failures);
        // A failed batch must not be sent, because its caller may have resubmitted it.
        for batch in self.in_flight.split_off(self.queued) {
            match batch.waiter {
                Some(_) => self.in_flight.push_back(batch),
                None => batch.producer.release(&mut self.producers),
            }
        }
        let pending = self.in_flight.iter().filter(|batch| batch.waiter.is_some());
        self.next_deadline = pending.map(|batch| batch.deadline).min();
        let has_failures = !failed.is_empty();
        for (waiter, error) in failed {
            finish(waiter, Err(error));
        }
        has_failures
    }
}

/// Sleeps until `deadline`, or forever if there is none.
async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use stratalog::StreamId;
    use stratalog::backend::{BackendInfo, ConditionSupport};
    use stratalog_runtime::InFlightLimit;

    use super::*;
    use crate::ClientOptions;

    const HOUR: Duration = Duration::from_secs(3_600);

    struct Fixture {
        stream: SubmitStream,
        handle: SubmitHandle,
    }

    impl Fixture {
        fn new() -> Fixture {
            let rpc = RpcClient::new("http://127.0.0.1:1", &ClientOptions::new()).unwrap();
            // Tests of the same log would end each other's epochs.
            let log_id = ProducerId::temporary(HOUR).to_string();
            rpc.identify(v1::GetStatusResponse { log_id, ..Default::default() });
            let (stream, handle) = SubmitStream::new(&Arc::new(rpc));
            Fixture { stream, handle }
        }

        fn submit(
            &self,
            producer: BatchProducer,
            deadline: Instant,
        ) -> Result<oneshot::Receiver<BatchResult>> {
            let info = BackendInfo {
                address: String::new(),
                max_batch_records: 1,
                max_batch_bytes: 1,
                timeout: HOUR,
                conditions: ConditionSupport::All,
            };
            let limit = InFlightLimit::new(&info, Arc::clone(self.stream.rpc.writer()), 1, 1);
            let permit = limit.acquire(&self.stream.rpc.runtime, StreamId::from_u128(1), 1, true).unwrap();
            let (tx, rx) = oneshot::channel();
            let request = SubmitRequest { producer: Some(producer.to_proto()), ..Default::default() };
            let batch = InFlightBatch::new(request, (tx, permit), producer, deadline);
            self.handle.submit(&self.stream.rpc, batch).map(|()| rx)
        }

        /// Expires overdue batches and returns the number still pending.
        fn pending_after_expiry(&mut self) -> usize {
            self.stream.expire(&OnceLock::from(false));
            self.stream.in_flight.iter().filter(|batch| batch.waiter.is_some()).count()
        }
    }

    fn explicit(producer: u128, sequence: u64) -> BatchProducer {
        BatchProducer::Explicit(ProducerId::from_u128(producer), sequence)
    }

    /// A batch that was blocked by backpressure can have an earlier deadline than the batches ahead of it.
    #[test]
    fn batches_can_expire_out_of_order() {
        let (mut fixture, now) = (Fixture::new(), Instant::now());
        for deadline in [now + HOUR, now] {
            fixture.submit(BatchProducer::Unassigned, deadline).unwrap();
        }
        assert_eq!((fixture.pending_after_expiry(), fixture.stream.next_deadline), (1, Some(now + HOUR)));
    }

    /// The service forgets idle producers while the client's machine is suspended.
    #[test]
    fn batch_is_not_resent_after_suspend() {
        let mut fixture = Fixture::new();
        let _rx = fixture.submit(BatchProducer::Unassigned, Instant::now() + HOUR).unwrap();
        assert_eq!(fixture.pending_after_expiry(), 1);
        fixture.stream.send_ready(&mpsc::unbounded_channel().0);
        fixture.stream.in_flight[0].submitted_at -= HOUR;
        assert_eq!(fixture.pending_after_expiry(), 0);
    }

    #[test]
    fn failed_batches_are_not_sent() {
        let (mut fixture, now) = (Fixture::new(), Instant::now());
        let _receivers = [(1, now), (2, now + HOUR)]
            .map(|(sequence, deadline)| fixture.submit(explicit(7, sequence), deadline).unwrap());
        let _unrelated = fixture.submit(explicit(8, 9), now + HOUR).unwrap();
        let (tx, mut rx) = mpsc::unbounded_channel();
        assert!(fixture.stream.expire(&OnceLock::from(true)));
        fixture.stream.send_ready(&tx);
        drop(tx);
        let sequence = |outgoing: Outgoing| outgoing.request.producer.map(|producer| producer.sequence);
        assert_eq!((rx.try_recv().ok().and_then(sequence), rx.try_recv().is_err()), (Some(9), true));
    }

    /// If a later batch were written, a retry of the failed one would be rejected as stale.
    #[test]
    fn later_batches_fail_until_error_is_received() {
        let (mut fixture, now) = (Fixture::new(), Instant::now());
        let mut first = fixture.submit(explicit(7, 1), now).unwrap();
        let mut second = fixture.submit(explicit(7, 2), now + HOUR).unwrap();
        let _unrelated = fixture.submit(explicit(8, 2), now + HOUR).unwrap();
        assert_eq!(fixture.pending_after_expiry(), 1);
        fixture.submit(explicit(7, 3), now + HOUR).unwrap_err();
        assert!(matches!(&*first.try_recv().unwrap().unwrap_err(), Error::Unreachable { .. }));
        fixture.submit(explicit(7, 3), now + HOUR).unwrap_err();
        second.try_recv().unwrap().unwrap_err();
        for sequence in 1..=3 {
            fixture.submit(explicit(7, sequence), now + HOUR).unwrap();
        }
    }

    /// This happens if the service restarts with a lower message size limit.
    #[test]
    fn rejection_fails_later_batches() {
        let (mut fixture, deadline) = (Fixture::new(), Instant::now() + HOUR);
        let rx = [1, 2].map(|sequence| fixture.submit(explicit(7, sequence), deadline).unwrap());
        assert_eq!(fixture.pending_after_expiry(), 2);
        fixture.stream.send_ready(&mpsc::unbounded_channel().0);
        let reject = |stream: &mut SubmitStream| {
            stream.reject_oldest(&Status::out_of_range("large"), &OnceLock::from(true))
        };
        assert!(reject(&mut fixture.stream));
        assert_eq!(fixture.pending_after_expiry(), 0);
        // The second batch has failed without being sent, but its error has not been received.
        assert!(!reject(&mut fixture.stream));
        fixture.submit(explicit(7, 3), deadline).unwrap_err();
        for mut rx in rx {
            rx.try_recv().unwrap().unwrap_err();
        }
        fixture.submit(explicit(7, 1), deadline).unwrap();
    }

    #[test]
    fn resubmitting_unblocks_later_batches() {
        let (mut fixture, now) = (Fixture::new(), Instant::now());
        let _rx = fixture.submit(explicit(7, 1), now).unwrap();
        assert_eq!(fixture.pending_after_expiry(), 0);
        fixture.submit(explicit(7, 2), now + HOUR).unwrap_err();
        for sequence in 1..=2 {
            fixture.submit(explicit(7, sequence), now + HOUR).unwrap();
        }
    }
}
