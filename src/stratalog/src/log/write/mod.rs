//! The write path, which stages, writes, syncs and publishes batches.

pub(crate) mod completion;
pub(crate) mod fork;
pub(crate) mod gap;
pub(crate) mod group_commit;
pub(crate) mod group_delay;
pub(crate) mod staging;
pub(crate) mod writer;

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use crate::error::{Error, Result};
use crate::format::control::ProducerSequence;
use crate::ids::{LogOffset, ProducerId, SeqId};
use crate::log::inner::LogInner;
use crate::log::write::completion::Ticket;
use crate::log::write::group_commit::Caller;

/// Conditions of an append, and the producer's own sequence number of the batch.
///
/// All of them are checked under the lock that assigns the numbers, so nothing comes in between.
///
/// ```
/// use stratalog::{AppendOptions, Batch, Log, LogOffset, ProducerId, StreamId};
/// # let dir = tempfile::tempdir()?;
/// # let log = Log::open(dir.path())?;
/// # let stream = StreamId::from_u128(1);
/// let once = AppendOptions::new().producer(ProducerId::from_u128(7), 1).first_log_offset(LogOffset(1));
/// let first = log.append_with(stream, &Batch::one(b"once"), &once)?;
/// // The acknowledgement was lost, so it is tried again: the same answer, and nothing is written.
/// assert_eq!(log.append_with(stream, &Batch::one(b"once"), &once)?, first);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AppendOptions {
    pub(crate) first_seq_id: Option<SeqId>,
    pub(crate) first_log_offset: Option<LogOffset>,
    pub(crate) producer: Option<ProducerSequence>,
    pub(crate) last_sequence: Option<Option<u64>>,
    pub(crate) fail_if_full: bool,
}

impl AppendOptions {
    /// No conditions.
    #[must_use]
    pub fn new() -> Self {
        AppendOptions::default()
    }

    /// Appends only if the first record gets this SeqId: nothing was appended in between, by anybody.
    /// Otherwise [`Error::SeqIdMismatch`](crate::Error::SeqIdMismatch). The log's own control records take
    /// SeqIds at any moment. A producer that submits several batches in a row uses
    /// [`last_sequence`](AppendOptions::last_sequence) instead.
    #[must_use]
    pub fn first_seq_id(mut self, first: SeqId) -> Self {
        self.first_seq_id = Some(first);
        self
    }

    /// Appends only if the first record gets this log_offset: nobody else has appended to the
    /// stream. Otherwise [`Error::Conflict`](crate::Error::Conflict).
    #[must_use]
    pub fn first_log_offset(mut self, first: LogOffset) -> Self {
        self.first_log_offset = Some(first);
        self
    }

    /// Names the producer and its sequence number of this batch. Sequence numbers ascend; gaps are
    /// allowed.
    ///
    /// If the producer appended this sequence number last, the first result is returned and nothing
    /// is written; the other conditions are not checked. An earlier sequence number is refused with
    /// [`Error::StaleSequence`](crate::Error::StaleSequence). A producer with several batches in flight
    /// adds [`first_log_offset`](AppendOptions::first_log_offset), so that no batch is written without those
    /// before it.
    ///
    /// The log remembers this of each producer, also after a restart, and refuses a new one where
    /// [`Options::max_producers`](crate::Options::max_producers) are known:
    /// [`Error::Limit`](crate::Error::Limit). [`Log::forget_producers`](crate::Log::forget_producers)
    /// makes room.
    #[must_use]
    pub fn producer(mut self, producer: ProducerId, sequence: u64) -> Self {
        self.producer = Some(ProducerSequence { producer, sequence });
        self
    }

    /// With [`producer`](AppendOptions::producer): appends only if the producer's newest batch has this
    /// sequence number, or if the log knows no batch of it (`None`). Otherwise
    /// [`Error::SequenceGap`](crate::Error::SequenceGap). A producer with several batches on their way
    /// names the sequence number of the one before. Then none is in the log without those before it,
    /// whichever stream they go to.
    #[must_use]
    pub fn last_sequence(mut self, last: Option<u64>) -> Self {
        self.last_sequence = Some(last);
        self
    }

    /// Fails with [`Error::QueueFull`](crate::Error::QueueFull) instead of waiting while
    /// [`Options::queue_bytes`](crate::Options::queue_bytes) of other batches are staged.
    #[must_use]
    pub fn fail_if_full(mut self) -> Self {
        self.fail_if_full = true;
        self
    }
}

/// The numbers a batch got: dense, in the order of its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Appended {
    /// SeqId of the first record.
    pub first_seq_id: SeqId,
    /// log_offset of the first record in its stream.
    pub first_log_offset: LogOffset,
    /// Records in the batch; 0 for an empty one, whose numbers mean nothing.
    pub count: u32,
}

impl Appended {
    /// Of an empty batch.
    pub(crate) const EMPTY: Appended = Appended::new(SeqId(0), LogOffset(0), 0);

    /// The numbers of a batch, for a backend that you write.
    #[must_use]
    pub const fn new(first_seq_id: SeqId, first_log_offset: LogOffset, count: u32) -> Self {
        Appended { first_seq_id, first_log_offset, count }
    }

    /// The SeqId of every record, in the order of the batch.
    pub fn seq_ids(&self) -> impl ExactSizeIterator<Item = SeqId> + use<> {
        let first = self.first_seq_id.0;
        (0..self.count).map(move |k| SeqId(first + u64::from(k)))
    }

    /// The log_offset of every record, in the order of the batch.
    pub fn log_offsets(&self) -> impl ExactSizeIterator<Item = LogOffset> + use<> {
        let first = self.first_log_offset.0;
        (0..self.count).map(move |k| LogOffset(first + u64::from(k)))
    }

    /// The SeqId of the last record, if there is one.
    #[must_use]
    pub fn last_seq_id(&self) -> Option<SeqId> {
        let before = self.count.checked_sub(1)?;
        Some(SeqId(self.first_seq_id.0 + u64::from(before)))
    }
}

/// A submitted batch. Its numbers are known; whether it is committed is known when
/// [`wait`](Self::wait) returns, or when it is awaited: it is a `Future` for any executor.
///
/// In a log without threads of its own ([`Maintenance::Caller`](crate::Maintenance::Caller)), the thread that
/// waits or polls commits the batch. A pending batch keeps the directory locked after the last handle of the
/// log went. Dropping it does not take the batch back.
#[must_use = "a batch is committed only when `wait` or `.await` says so"]
pub struct PendingAppend {
    pub(crate) log: Arc<LogInner>,
    /// `None` for a batch that is committed already.
    pub(crate) ticket: Option<Ticket>,
    pub(crate) appended: Appended,
}

impl PendingAppend {
    /// Blocks until the batch is committed.
    ///
    /// # Errors
    /// Why it is not. After [`Error::Poisoned`] nobody can say whether recovery will find it;
    /// after any other error it is not in the log as long as this log stays open.
    pub fn wait(self) -> Result<Appended> {
        if let Some(ticket) = &self.ticket {
            self.log.appender.check_process()?;
            self.log.appender.request_commit(&self.log, Caller::Wait(ticket));
            ticket.wait()?;
        }
        Ok(self.appended)
    }

    /// The outcome, if there is one yet.
    #[must_use]
    pub fn try_result(&self) -> Option<Result<Appended>> {
        match &self.ticket {
            None => Some(Ok(self.appended)),
            Some(ticket) => ticket.try_result().map(|outcome| outcome.map(|()| self.appended)),
        }
    }

    /// The numbers the batch will have if it is committed.
    #[must_use]
    pub fn tentative(&self) -> Appended {
        self.appended
    }
}

impl Future for PendingAppend {
    type Output = Result<Appended, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let PendingAppend { log, ticket, appended } = &mut *self;
        let Some(ticket) = ticket else { return Poll::Ready(Ok(*appended)) };
        log.appender.check_process()?;
        if !log.has_threads() {
            log.appender.request_commit(log, Caller::Wait(ticket));
        }
        match ticket.poll(context.waker()) {
            Some(outcome) => Poll::Ready(outcome.map(|()| *appended)),
            None => Poll::Pending,
        }
    }
}

impl fmt::Debug for PendingAppend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PendingAppend").field("appended", &self.appended).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_seq_id_is_that_of_the_last_record() {
        for count in [0, 1, 2, 100] {
            let (first_seq_id, first_log_offset) = (SeqId(7), LogOffset(3));
            let appended = Appended { first_seq_id, first_log_offset, count };
            assert_eq!(appended.last_seq_id(), appended.seq_ids().last(), "{count} records");
        }
    }
}
