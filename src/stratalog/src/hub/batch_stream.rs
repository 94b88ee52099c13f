//! A subscription that implements [`Stream`].

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::future::BoxFuture;
use futures_core::{FusedStream, Stream};

use super::Pull;
use crate::error::Result;
use crate::ids::SeqId;
use crate::log::Record;

/// An asynchronous stream of record batches, created by [`Pull::into_stream`]. Requires the `async` feature.
///
/// It yields the existing records first and then new ones as they commit, in order. Batches are never empty.
/// Reads run on background threads, so neither a slow disk nor a remote backend blocks the
/// executor. The stream reads one batch at a time, only on demand, and uses no thread while it waits for a
/// commit. See the [crate documentation](crate#async-code) for an example.
///
/// Waking many streams at once can start up to 500 threads.
///
/// The stream ends after the [last record of its range](crate::PullOptions::end) or after yielding an error,
/// so it never skips a record. It yields [`Error::Closed`](crate::Error::Closed) when its log is closed.
/// To resume after an outage, create a new stream that starts
/// at [`seq_id`](Self::seq_id).
///
/// # Cancel safety
///
/// Dropping a future such as `next()`, for example in `tokio::select!`, loses no records. A read in progress
/// belongs to the stream, and the next call returns its batch.
///
/// Dropping the stream does not move any cursor. A read in progress finishes in the background and keeps the
/// log open until then, so close the log explicitly before reopening it.
#[must_use = "streams do nothing unless polled"]
pub struct BatchStream {
    /// The pending read, or `None` once the stream has ended.
    next: Option<NextBatch>,
    position: SeqId,
}

/// A read that owns the consumer, and returns it with the batch.
type NextBatch = BoxFuture<'static, Result<(Pull, Vec<Record>)>>;

impl BatchStream {
    pub(super) fn new(pull: Pull) -> Self {
        BatchStream { position: pull.seq_id(), next: Some(Box::pin(next_batch(pull))) }
    }

    /// Returns the SeqId of the last record yielded, or the start position before the first batch.
    ///
    /// After processing a batch, store this with [`advance_async`](crate::StreamCursor::advance_async).
    #[must_use]
    pub fn seq_id(&self) -> SeqId {
        self.position
    }
}

async fn next_batch(mut pull: Pull) -> Result<(Pull, Vec<Record>)> {
    loop {
        let result;
        (result, pull) = match pull.next_shared_batch() {
            Some(batch) => (Ok(batch), pull),
            None => crate::pool::unblock(move || (pull.next_batch(Some(Duration::ZERO)), pull))?.await,
        };
        let batch = result?;
        if pull.is_finished() || !batch.is_empty() {
            return Ok((pull, batch));
        }
        pull.readable().await;
    }
}

impl Stream for BatchStream {
    type Item = Result<Vec<Record>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(next) = &mut self.next else { return Poll::Ready(None) };
        let result = ready!(next.as_mut().poll(context));
        self.next = None;
        let (pull, batch) = result?;
        self.position = pull.seq_id();
        if !pull.is_finished() {
            self.next = Some(Box::pin(next_batch(pull)));
        }
        Poll::Ready((!batch.is_empty()).then_some(Ok(batch)))
    }
}

impl FusedStream for BatchStream {
    fn is_terminated(&self) -> bool {
        self.next.is_none()
    }
}

impl fmt::Debug for BatchStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BatchStream").field("seq_id", &self.position).finish_non_exhaustive()
    }
}
