//! The write path, which stages, writes, syncs and publishes batches. See [`group_commit`] for an overview.

pub(crate) mod committer;
pub(crate) mod completion;
mod direct;
pub(crate) mod flush;
pub(crate) mod full_volume;
mod group;
pub(crate) mod group_commit;
pub(crate) mod group_delay;
pub(crate) mod idle;
mod pauses;
mod sequencer;
pub(crate) mod staging;
mod stale;
mod unreported;
mod waiting;
pub(crate) mod writer;

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use crate::batch::{AppendOptions, Batch};
use crate::error::{Error, Result};
use crate::format::control::PRODUCER_SEQUENCE_BYTES;
use crate::ids::{LogOffset, SeqId, StreamName};
use crate::log::deferred::in_waker;
use crate::log::write::completion::Ticket;
use crate::log::write::group_commit::Appender;
use crate::log::write::waiting::Place;
use crate::sync::atomic::{AtomicBool, Ordering};

/// The arguments of an append.
#[derive(Debug)]
pub(crate) struct Append<'a> {
    pub(crate) stream: &'a StreamName,
    /// The name of the stream, unless it is known to be stored.
    pub(crate) name: Option<&'a str>,
    pub(crate) batch: &'a Batch,
    pub(crate) options: &'a AppendOptions,
}

impl Append<'_> {
    /// Returns the number of bytes that the batch occupies in the queue.
    fn queued_bytes(&self) -> u64 {
        (self.batch.frame_bytes() + self.options.producer.map_or(0, |_| PRODUCER_SEQUENCE_BYTES)) as u64
    }
}

/// The consecutive SeqIds and log offsets assigned to the records of a batch.
#[derive(Debug, Clone, Copy, Eq, Default)]
#[non_exhaustive]
pub struct Appended {
    /// The SeqId of the first record.
    pub first_seq_id: SeqId,
    /// The log offset of the first record in its stream.
    pub first_log_offset: LogOffset,
    /// The number of records. If this is 0, the other fields are meaningless.
    pub count: u32,
    /// Whether an earlier append had stored the batch. The service's clients need this to tell which of their
    /// batches is the newest, where SeqIds have no order across streams.
    #[doc(hidden)]
    pub is_repeated: bool,
}

/// The result of a repeated batch equals that of the original.
impl PartialEq for Appended {
    fn eq(&self, other: &Self) -> bool {
        (self.first_seq_id, self.first_log_offset, self.count)
            == (other.first_seq_id, other.first_log_offset, other.count)
    }
}

impl Appended {
    /// The result of appending an empty batch.
    pub(crate) const EMPTY: Appended = Appended::new(SeqId(0), LogOffset(0), 0);

    /// Creates a value for a remote backend to return.
    #[doc(hidden)]
    #[must_use]
    pub const fn new(first_seq_id: SeqId, first_log_offset: LogOffset, count: u32) -> Self {
        Appended { first_seq_id, first_log_offset, count, is_repeated: false }
    }

    #[doc(hidden)]
    #[must_use]
    pub const fn repeated(self, is_repeated: bool) -> Self {
        Appended { is_repeated, ..self }
    }

    /// Returns the SeqIds of the records, in batch order.
    pub fn seq_ids(&self) -> impl ExactSizeIterator<Item = SeqId> + use<> {
        let first = self.first_seq_id.0;
        (0..self.count).map(move |i| SeqId(first + u64::from(i)))
    }

    /// Returns the log offsets of the records, in batch order.
    pub fn log_offsets(&self) -> impl ExactSizeIterator<Item = LogOffset> + use<> {
        let first = self.first_log_offset.0;
        (0..self.count).map(move |i| LogOffset(first + u64::from(i)))
    }

    /// Returns the log offset of the last record, or `None` if the batch was empty.
    #[must_use]
    pub fn last_log_offset(&self) -> Option<LogOffset> {
        let last_index = self.count.checked_sub(1)?;
        Some(LogOffset(self.first_log_offset.0 + u64::from(last_index)))
    }

    /// Returns the SeqId of the last record, or `None` if the batch was empty.
    #[must_use]
    pub fn last_seq_id(&self) -> Option<SeqId> {
        let last_index = self.count.checked_sub(1)?;
        Some(SeqId(self.first_seq_id.0 + u64::from(last_index)))
    }
}

/// A batch in flight, returned by [`Stream::submit`](crate::Stream::submit) and
/// [`Stream::append_async`](crate::Stream::append_async).
///
/// Call [`wait`](Self::wait) to block until the batch is committed, or `.await` it on any executor. With
/// [`Maintenance::Caller`](crate::Maintenance::Caller), the thread that waits or polls performs the commit,
/// so polling may block.
///
/// The future's [`Waker`](std::task::Waker) runs on the committing thread, and should only schedule its task,
/// as ordinary executors do. Writing to the log or closing it from a waker fails with [`Error::Invalid`].
///
/// Dropping the result of `submit` does not cancel the append. [`Log::sync`](crate::Log::sync) waits for it, and
/// reports its failure. Dropping the result of `append_async` withdraws the batch if it is still waiting for room.
#[must_use = "a batch is not known to be committed until `wait` or `.await` succeeds"]
pub struct PendingAppend {
    appender: Arc<Appender>,
    /// This is an error if `append_async` has rejected the batch.
    progress: Result<Progress>,
    /// Whether barriers no longer need to report the batch's error.
    reported: AtomicBool,
    /// Whether dropping this withdraws a batch that is waiting for room.
    owns_waiting_batch: bool,
}

/// How far a batch has come on its way to a commit.
#[derive(Debug)]
enum Progress {
    Empty,
    Waiting(Arc<Place>),
    Staged(Appended, Ticket),
}

impl PendingAppend {
    pub(crate) fn submit(appender: &Arc<Appender>, append: &Append<'_>) -> Result<Self> {
        let progress = appender.submit(append)?;
        Ok(PendingAppend {
            appender: Arc::clone(appender),
            progress: Ok(progress),
            reported: AtomicBool::new(false),
            owns_waiting_batch: false,
        })
    }

    /// Starts an append without blocking. Only the returned value reports its error.
    pub(crate) fn start(appender: &Arc<Appender>, append: &Append<'_>) -> Self {
        let progress = appender.start_append(append);
        PendingAppend {
            appender: Arc::clone(appender),
            progress,
            reported: AtomicBool::new(true),
            owns_waiting_batch: true,
        }
    }

    /// Returns an append that was refused before it reached the log.
    pub(crate) fn failed(appender: &Arc<Appender>, error: Error) -> Self {
        PendingAppend {
            appender: Arc::clone(appender),
            progress: Err(error),
            reported: AtomicBool::new(true),
            owns_waiting_batch: false,
        }
    }

    /// Blocks until the batch is committed.
    ///
    /// # Errors
    ///
    /// Returns the error that prevented the commit. After [`Error::Poisoned`], recovery may or may not find
    /// the batch. After any other error, the batch does not become visible while the log stays open.
    pub fn wait(self) -> Result<Appended> {
        self.appender.check_process()?;
        let (appended, ticket) = match self.progress.as_ref().map_err(Error::clone)? {
            Progress::Empty => return Ok(Appended::EMPTY),
            Progress::Waiting(place) => {
                self.report(self.appender.await_place(self.appender.lock(), place))?
            }
            Progress::Staged(appended, ticket) => (*appended, ticket.clone()),
        };
        // An error would wrongly imply that the batch was not written, so this is permitted even in a waker.
        let result =
            if in_waker() { self.appender.commit_unassisted(&ticket) } else { self.appender.wait(&ticket) };
        self.report(result.map(|()| appended))
    }

    /// Returns the result without blocking, or `None` if the batch is still in flight.
    #[doc(hidden)]
    #[must_use]
    pub fn try_result(&self) -> Option<Result<Appended>> {
        let result = match &self.progress {
            Ok(Progress::Empty) => Ok(Appended::EMPTY),
            Ok(Progress::Waiting(place)) => match place.outcome()? {
                Ok((appended, ticket)) => ticket.try_result()?.map(|()| appended),
                Err(error) => Err(error),
            },
            Ok(Progress::Staged(appended, ticket)) => ticket.try_result()?.map(|()| *appended),
            Err(error) => Err(error.clone()),
        };
        Some(self.report(result))
    }

    /// Returns the SeqIds and log offsets that the batch will have if its commit succeeds.
    ///
    /// They are known unless [`fail_if_full`](Batch::fail_if_full) was set and the volume was full.
    #[doc(hidden)]
    #[must_use]
    pub fn tentative(&self) -> Option<Appended> {
        match self.progress.as_ref().ok()? {
            Progress::Empty => Some(Appended::EMPTY),
            Progress::Waiting(place) => place.outcome()?.ok().map(|(appended, _)| appended),
            Progress::Staged(appended, _) => Some(*appended),
        }
    }

    /// Passes a result to the caller, who then becomes responsible for a failure.
    fn report<T>(&self, result: Result<T>) -> Result<T> {
        if result.is_err() && !self.reported.swap(true, Ordering::Relaxed) {
            self.appender.mark_failure_reported();
        }
        result
    }
}

impl Future for PendingAppend {
    type Output = Result<Appended, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        this.appender.check_process()?;
        let must_commit = !this.appender.has_committer();
        if let Progress::Waiting(place) = this.progress.as_ref().map_err(Error::clone)? {
            let outcome = if must_commit {
                Some(this.appender.await_place(this.appender.lock(), place))
            } else {
                place.poll(context.waker())
            };
            let Some(outcome) = outcome else { return Poll::Pending };
            let (appended, ticket) = this.report(outcome)?;
            this.progress = Ok(Progress::Staged(appended, ticket));
        }
        let Ok(Progress::Staged(appended, ticket)) = &mut this.progress else {
            return Poll::Ready(Ok(Appended::EMPTY));
        };
        if must_commit && ticket.try_result().is_none() {
            this.appender.assist();
        }
        let Some(result) = ticket.poll(context.waker()) else { return Poll::Pending };
        let result = result.map(|()| *appended);
        Poll::Ready(this.report(result))
    }
}

impl fmt::Debug for PendingAppend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PendingAppend").field("appended", &self.tentative()).finish_non_exhaustive()
    }
}

impl Drop for PendingAppend {
    fn drop(&mut self) {
        if self.owns_waiting_batch
            && let Ok(Progress::Waiting(place)) = &self.progress
        {
            self.appender.withdraw(place);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_position_matches_iterator() {
        for count in [0, 1, 2, 100] {
            let first_seq_id = SeqId(7);
            let first_log_offset = LogOffset(3);
            let appended = Appended::new(first_seq_id, first_log_offset, count);
            assert_eq!(appended.last_seq_id(), appended.seq_ids().last(), "{count} records");
            assert_eq!(appended.last_log_offset(), appended.log_offsets().last(), "{count} records");
        }
    }
}
