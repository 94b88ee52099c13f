//! A stream's records for a caller that asks for them: blocking, or as a future.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use super::options::{BatchLimits, PullOptions};
use super::reader_cache::ReaderCache;
use super::source::Source;
use super::state::HubState;
use super::waker::PullWaker;
use crate::error::Result;
use crate::ids::{SeqId, StreamId};
use crate::log::Record;
use crate::sync::Instant;

/// Reads a stream batch by batch, backfill and live tail alike, and waits only for its own stream.
/// Made by [`Hub::pull`](super::Hub::pull).
///
/// It holds a SeqId and no records. What [`next_batch`](Pull::next_batch) returned is taken; what a dropped
/// future did not return is not. It does not keep its hub from being closed.
///
/// ```
/// # use stratalog::{Batch, Hub, HubOptions, Log, PullOptions, SeqId, StreamId};
/// # let dir = tempfile::tempdir()?;
/// # let hub = Hub::new(Log::open(dir.path())?, HubOptions::new())?;
/// # let stream = StreamId::from_u128(1);
/// hub.append(stream, &Batch::one(b"hello"))?;
/// let mut pull = hub.pull(stream, PullOptions::new().start(SeqId(0)))?;
/// assert_eq!(pull.next_batch(None)?[0].payload, &b"hello"[..]);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Pull {
    state: Arc<HubState>,
    stream: StreamId,
    end: Option<SeqId>,
    limits: BatchLimits,
    /// Everything up to here was returned.
    returned: SeqId,
    finished: bool,
    source: Source,
    cache: Arc<ReaderCache>,
    waker: Arc<PullWaker>,
}

impl Pull {
    pub(super) fn new(state: &Arc<HubState>, stream: StreamId, options: &PullOptions) -> Result<Self> {
        options.validate()?;
        let (start, end) = (state.begin_range(stream, &options.start, options.end)?, options.end);
        let pull = Pull {
            state: Arc::clone(state),
            stream,
            end,
            limits: options.limits,
            returned: start,
            finished: false,
            source: Source::new(stream, start, end),
            cache: Arc::default(),
            waker: Arc::new(PullWaker::new(state.new_key())),
        };
        state.dispatcher.interest.add_pull(stream, &pull.waker);
        Ok(pull)
    }

    /// The next records. Waits for them up to `timeout`, or without a limit. An empty list means that the
    /// time is over, or the end of the range is reached: see [`is_finished`](Pull::is_finished).
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed) once the hub or the log is closed. Errors of reading, such as damage: an earlier
    /// call returned the records before it, and the next call continues after it.
    pub fn next_batch(&mut self, timeout: Option<Duration>) -> Result<Vec<Record>> {
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        loop {
            self.waker.reset();
            if let Some(batch) = self.take()? {
                return Ok(batch);
            }
            if timeout == Some(Duration::ZERO) {
                return Ok(Vec::new());
            }
            if self.rest() && !self.waker.wait(deadline) {
                return Ok(Vec::new());
            }
        }
    }

    /// As [`next_batch`](Pull::next_batch) without a timeout, for any executor. The future may be
    /// dropped at any time: what it did not return comes with the next call.
    pub fn next_batch_async(&mut self) -> impl Future<Output = Result<Vec<Record>>> + Send + '_ {
        NextBatch { pull: self }
    }

    /// Everything of the stream up to this SeqId was returned.
    #[must_use]
    pub fn seq_id(&self) -> SeqId {
        self.returned
    }

    /// True once everything up to the end of the range was returned.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.finished
    }

    /// What there is now; an empty list at the end of the range, `None` if nothing is there yet.
    fn take(&mut self) -> Result<Option<Vec<Record>>> {
        if self.finished {
            return Ok(Some(Vec::new()));
        }
        self.state.check_open()?;
        self.source.resume(&self.cache);
        let feed = self.state.feed.as_ref();
        let mut visible = feed.committed(self.stream);
        let mut records = Vec::new();
        self.source.fill(feed, self.limits, None, &mut records)?;
        if records.is_empty() && feed.is_read_only() {
            feed.refresh()?;
            visible = feed.committed(self.stream);
            self.source.fill(feed, self.limits, None, &mut records)?;
        }
        if let Some(last) = records.last() {
            self.returned = last.seq_id;
            self.source.advance(last.seq_id);
            self.finished = self.end == Some(last.seq_id);
            return Ok(Some(records));
        }
        if self.end.is_some_and(|end| visible >= end) {
            self.finished = true;
            return Ok(Some(records));
        }
        Ok(None)
    }

    /// Before a wait. False if there is something to look at already.
    fn rest(&mut self) -> bool {
        let (state, source) = (&self.state, &mut self.source);
        state.scheduler().rest_pull(state.feed.as_ref(), self.end, &self.waker, source, &self.cache)
    }
}

impl Drop for Pull {
    fn drop(&mut self) {
        if self.state.feed.check_process().is_err() {
            return;
        }
        self.state.dispatcher.interest.remove_pull(self.stream, &self.waker);
        if let Some(end) = self.end {
            self.state.scheduler().forget_end(end, self.waker.key());
        }
    }
}

impl fmt::Debug for Pull {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pull")
            .field("stream", &self.stream)
            .field("seq_id", &self.returned)
            .finish_non_exhaustive()
    }
}

struct NextBatch<'a> {
    pull: &'a mut Pull,
}

impl Future for NextBatch<'_> {
    type Output = Result<Vec<Record>>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let pull = &mut *self.pull;
        loop {
            pull.waker.reset();
            match pull.take() {
                Ok(Some(batch)) => return Poll::Ready(Ok(batch)),
                Err(error) => return Poll::Ready(Err(error)),
                Ok(None) => {}
            }
            if pull.rest() && pull.waker.register(context.waker()) {
                return Poll::Pending;
            }
        }
    }
}

impl Drop for NextBatch<'_> {
    fn drop(&mut self) {
        self.pull.waker.unregister();
    }
}
