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
use stratalog::ingest::{Error, Result, UnseenFailures};
use stratalog::{Appended, Error as LogError, ErrorKind, LogOffset, ProducerId, SeqId};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{self, Instant};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};

use crate::calls::{self, Calls, Told};
use crate::producers::{Producer, Producers};
use crate::room::{MOST_BATCHES, MOST_BYTES, Place};
use stratalog_proto::status;
use stratalog_proto::v1::{self, SubmitOutcome, SubmitRequest, submit_outcome};

/// Before another try, at first; then twice as long each time.
const FIRST_PAUSE: Duration = Duration::from_millis(5);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// Why a deadline is over, on a connection that was not lost.
const NO_ANSWER: &str = "no answer came in time";

/// A batch without an answer.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) request: SubmitRequest,
    /// `None` once it was told that it failed.
    pub(crate) waiting: Option<(oneshot::Sender<Told<Appended>>, Arc<Place>)>,
    pub(crate) producer: Numbered,
    pub(crate) deadline: Instant,
    pub(crate) may_have_arrived: bool,
    /// It was on its way before, over a connection that was lost.
    pub(crate) is_repeated: bool,
}

/// Under whose number a batch is submitted.
#[derive(Debug)]
pub(crate) enum Numbered {
    /// This client's own. It has no other batch on its way.
    Own(Producer),
    Callers(ProducerId, u64),
}

impl Numbered {
    pub(crate) fn on_the_wire(&self) -> v1::Producer {
        let (id, sequence) = match self {
            Numbered::Own(producer) => (producer.id, producer.sequence),
            Numbered::Callers(id, sequence) => (*id, *sequence),
        };
        v1::Producer { id: Bytes::copy_from_slice(id.as_bytes()), sequence }
    }

    /// The caller's producer, which may have others on their way, and the number of the batch.
    fn callers(&self) -> Option<(ProducerId, u64)> {
        match self {
            Numbered::Own(_) => None,
            Numbered::Callers(producer, sequence) => Some((*producer, *sequence)),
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

impl Batch {
    fn outgoing(&self) -> Outgoing {
        Outgoing { request: self.request.clone(), deadline: self.deadline }
    }

    /// Whether its producer may have submitted `other` too.
    fn has_same_producer(&self, other: &Batch) -> bool {
        let producers = [self, other].map(|batch| batch.producer.callers().map(|(producer, _)| producer));
        producers[0].is_some() && producers[0] == producers[1]
    }
}

/// Where batches are submitted.
#[derive(Debug)]
pub(crate) struct Entrance {
    submit: mpsc::UnboundedSender<Batch>,
    failures: Arc<Mutex<UnseenFailures>>,
}

impl Entrance {
    /// Refuses a batch if one before it failed, and its producer has not seen that.
    pub(crate) fn submit(&self, calls: &Calls, batch: Batch) -> Result<()> {
        // Held until it is submitted: the pipe, when it notes a failure, sees all that were submitted before.
        let mut failures = self.failures.lock();
        failures.submitted(batch.producer.callers());
        match failures.refusal(batch.producer.callers(), &calls.address) {
            Some(refusal) => Err(refusal),
            None => self.submit.send(batch).map_err(|_| LogError::Closed.into()),
        }
    }
}

pub(crate) struct Pipe {
    calls: Arc<Calls>,
    producers: Arc<Producers>,
    submitted: mpsc::UnboundedReceiver<Batch>,
    failures: Arc<Mutex<UnseenFailures>>,
    /// Oldest first.
    unanswered: VecDeque<Batch>,
    /// Of those that wait. Not later than the first one, and perhaps earlier.
    next_deadline: Option<Instant>,
    /// Why the last connection was lost.
    lost: String,
}

impl Pipe {
    pub(crate) fn new(calls: &Arc<Calls>, producers: &Arc<Producers>) -> (Pipe, Entrance) {
        let (submit, submitted) = mpsc::unbounded_channel();
        let failures = Arc::default();
        let pipe = Pipe {
            calls: Arc::clone(calls),
            producers: Arc::clone(producers),
            submitted,
            failures: Arc::clone(&failures),
            unanswered: VecDeque::new(),
            next_deadline: None,
            lost: NO_ANSWER.to_owned(),
        };
        (pipe, Entrance { submit, failures })
    }

    /// Sends what is submitted, until nobody can submit any more and all is answered.
    pub(crate) async fn run(mut self) {
        let mut pause = FIRST_PAUSE;
        while self.has_work().await {
            if self.connection().await {
                pause = FIRST_PAUSE;
            }
            if self.unanswered.iter().any(|batch| batch.waiting.is_some()) {
                self.wait(pause).await;
                pause = (pause * 2).min(LONGEST_PAUSE);
            }
        }
    }

    async fn has_work(&mut self) -> bool {
        // Its caller was told that it failed, and may have submitted it again.
        self.unanswered.retain(|batch| batch.waiting.is_some());
        if self.unanswered.is_empty() {
            let batch = self.submitted.recv().await;
            batch.into_iter().for_each(|batch| self.add(batch));
        }
        !self.unanswered.is_empty()
    }

    fn add(&mut self, batch: Batch) {
        self.next_deadline = self.next_deadline.into_iter().chain([batch.deadline]).min();
        self.unanswered.push_back(batch);
    }

    /// Sends and is answered until the connection is lost. True if there was any answer.
    async fn connection(&mut self) -> bool {
        let (send, sent) = mpsc::unbounded_channel();
        for batch in &mut self.unanswered {
            batch.is_repeated = batch.may_have_arrived;
            let _ = send.send(batch.outgoing());
        }
        // Batches leave as soon as there is a connection, and before there is any answer. A deadline that is over before
        // keeps them here.
        let leave = Arc::new(OnceLock::new());
        let may_leave = Arc::clone(&leave);
        let sent = UnboundedReceiverStream::new(sent).take_while(move |_| *may_leave.get_or_init(|| true));
        let mut client = self.calls.client();
        let calls = Arc::clone(&self.calls);
        let mut connecting =
            pin!(calls.checked(client.submit_all(calls.endless(sent.map(Outgoing::into_request)))));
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
                self.lost = calls::said(&status);
                if calls::rejecting_instance(&status).is_some() {
                    // The service read none of the batches.
                    return calls.is_now_verified(&status);
                }
                if !calls::is_of_the_way(status.code()) {
                    // Another try would be refused as well.
                    while self.refuse_oldest(&status, &leave) {}
                }
                false
            }
        };
        // A service may have accepted the stream before anything left.
        let has_left = *leave.get_or_init(|| false);
        self.unanswered.iter_mut().for_each(|batch| batch.may_have_arrived |= has_left);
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
            if is_closed && self.unanswered.is_empty() {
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
                        self.lost = calls::said(&status);
                        if !calls::is_of_the_way(status.code()) {
                            // All before it were answered: it is this one that can't be taken.
                            self.refuse_oldest(&status, &leave);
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
                    if self.unanswered.len() > 2 * MOST_BATCHES || self.expired_bytes() > MOST_BYTES {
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
                Err(status::from_status(&status).unwrap_or_else(|| self.calls.refused(&status)))
            }
            None => Err(self.calls.refused(&Status::internal("an answer that says nothing"))),
        };
        if let Err(stopped) = &answer
            && stopped.kind() == ErrorKind::Reopen
        {
            self.lost = stopped.to_string();
            return false;
        }
        let Some(batch) = self.unanswered.pop_front() else { return false };
        if let (Ok(appended), Ok(id)) = (&answer, batch.request.collection.parse()) {
            self.calls.history.record_append(id, appended);
        }
        // The log knows a producer's last batch only. With later ones on their way too, this one may have been written
        // before them.
        let is_hidden = batch.is_repeated
            && matches!(&answer, Err(Error::Log(LogError::StaleSequence { .. })))
            && self.unanswered.iter().any(|later| later.has_same_producer(&batch));
        let answer = match answer {
            Err(old) if is_hidden => Err(self.unknown(&old.to_string())),
            answer => answer,
        };
        if let Numbered::Own(producer) = batch.producer {
            self.producers.put_back(producer);
        }
        if let Some((tell, place)) = batch.waiting {
            drop(place);
            let _ = tell.send(answer.map_err(Arc::new));
        }
        true
    }

    fn unknown(&self, why: &str) -> Error {
        stratalog::ingest::Error::OutcomeUnknown {
            address: self.calls.address.clone(),
            reason: why.to_owned(),
        }
        .into()
    }

    fn expired_bytes(&self) -> usize {
        let expired = self.unanswered.iter().filter(|batch| batch.waiting.is_none());
        expired.flat_map(|batch| &batch.request.records).map(|record| record.len()).sum()
    }

    /// The oldest batch would be refused again, and those that its producer submitted after it must fail too. `leave` is as in
    /// [`expire`](Self::expire). False if there is none.
    fn refuse_oldest(&mut self, status: &Status, leave: &OnceLock<bool>) -> bool {
        let Some(batch) = self.unanswered.pop_front() else { return false };
        let Some((tell, place)) = batch.waiting else { return true };
        let error = match batch.is_repeated {
            true => self.unknown(&calls::said(status)),
            false => status::from_status(status).unwrap_or_else(|| self.calls.refused(status)),
        };
        let callers = batch.producer.callers();
        let error = self.failures.lock().add(callers, error);
        if callers.is_some() {
            self.expire(leave, None);
        }
        drop(place);
        let _ = tell.send(Err(error));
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
    /// [`UnseenFailures`]. Unless `leave` says that they left, they don't any more. False if it is not time yet.
    fn expire(&mut self, leave: &OnceLock<bool>, send: Option<&mpsc::UnboundedSender<Outgoing>>) -> bool {
        let failures = Arc::clone(&self.failures);
        let mut failures = failures.lock();
        failures.forget_seen();
        let before = self.unanswered.len();
        while let Ok(batch) = self.submitted.try_recv() {
            self.add(batch);
        }
        let (now, mut failed) = (Instant::now(), Vec::new());
        for (k, batch) in self.unanswered.iter_mut().enumerate() {
            let callers = batch.producer.callers();
            if batch.deadline > now && failures.refusal(callers, &self.calls.address).is_none() {
                continue;
            }
            let Some((tell, _)) = batch.waiting.take() else { continue };
            let (address, why) = (self.calls.address.clone(), self.lost.clone());
            let has_left = k < before && (batch.may_have_arrived || *leave.get_or_init(|| false));
            let error: Error = match has_left {
                true => stratalog::ingest::Error::OutcomeUnknown { address, reason: why }.into(),
                false => stratalog::ingest::Error::Unreachable { address, reason: why }.into(),
            };
            failed.push((tell, failures.add(callers, error.into())));
        }
        drop(failures);
        let mut new = self.unanswered.split_off(before);
        new.retain(|batch| batch.waiting.is_some());
        if let Some(send) = send {
            new.iter().for_each(|batch| drop(send.send(batch.outgoing())));
        }
        self.unanswered.append(&mut new);
        let waiting = self.unanswered.iter().filter(|batch| batch.waiting.is_some());
        self.next_deadline = waiting.map(|batch| batch.deadline).min();
        let any = !failed.is_empty();
        for (tell, error) in failed {
            let _ = tell.send(Err(error));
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
