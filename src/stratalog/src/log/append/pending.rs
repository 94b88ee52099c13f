//! An append on its way to its commit.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use crate::error::{Error, Result};
use crate::ids::{LogOffset, SeqId};
use crate::log::append::outcome::Ticket;
use crate::log::state::LogState;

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
    pub(crate) const NOTHING: Appended = Appended::new(SeqId(0), LogOffset(0), 0);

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
    pub(crate) log: Arc<LogState>,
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
            self.log.appender.lead_if_idle(&self.log.core, ticket);
            ticket.wait()?;
        }
        Ok(self.appended)
    }

    /// The outcome, if there is one yet.
    #[must_use]
    pub fn try_outcome(&self) -> Option<Result<Appended>> {
        match &self.ticket {
            None => Some(Ok(self.appended)),
            Some(ticket) => ticket.outcome().map(|outcome| outcome.map(|()| self.appended)),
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
        if !log.core.has_threads() {
            log.appender.lead_if_idle(&log.core, ticket);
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
