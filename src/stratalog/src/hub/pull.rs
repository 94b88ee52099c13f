//! Pull-based consumption of a stream, blocking or async.

use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use super::options::{BatchLimits, PullOptions, Start};
use super::reader::{BatchReader, Records};
use super::state::SharedHub;
use super::{Incarnation, Incident, Reporter, lock_order};
use crate::error::{Error, Result};
use crate::ids::{SeqId, StreamName};
use crate::log::Record;
use crate::log::deferred::wake;
use crate::log::metadata::claims::Lease;
use crate::sync::{Condvar, Instant, OrderedMutex};

/// A consumer that fetches batches from a stream on demand, created by [`Stream::pull`](crate::Stream::pull).
///
/// It returns the existing records first and then waits for new ones. A `Pull` keeps its log open.
///
/// # Examples
///
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let orders = stratalog::Log::open(dir.path())?.stream("orders");
/// orders.append(["created"])?;
/// let mut pull = orders.pull(stratalog::Start::Oldest)?;
/// assert_eq!(pull.next_batch(None)?[0].payload, "created");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Pull {
    state: SharedHub,
    stream: StreamName,
    end: Option<SeqId>,
    limits: BatchLimits,
    position: SeqId,
    finished: bool,
    /// Whether the last read found no records.
    is_caught_up: bool,
    /// Why `readable` could not wait. The next read returns it.
    wait_error: Option<Error>,
    reader: BatchReader,
    waker: Arc<PullWaker>,
    /// Set if the consumer has a cursor, which a deletion of the stream removes.
    incarnation: Option<Incarnation>,
    _lease: Option<Lease>,
}

impl Pull {
    pub(crate) fn new(state: SharedHub, name: &StreamName, options: &PullOptions) -> Result<Self> {
        options.limits.validate()?;
        let PullOptions { end, allow_unsynced, .. } = *options;
        let stream = name.id();
        let has_cursor = matches!(options.start, Start::Cursor(_));
        state.check_open()?;
        let incarnation = has_cursor.then(|| Incarnation::current(state.feed.as_ref(), stream));
        // The end is not validated, because only a subscription rejects an empty range.
        let (start, lease) = state
            .prepare_start(stream, &options.start, None, allow_unsynced)
            .map_err(|error| error.named(name))?;
        let mut pull = Pull {
            stream: name.clone(),
            end,
            limits: options.limits,
            position: start,
            finished: end.is_some_and(|end| end <= start),
            is_caught_up: false,
            wait_error: None,
            reader: BatchReader::new(stream, start, end, allow_unsynced),
            waker: Arc::new(PullWaker::new(state.next_key(), name.clone(), Reporter::new(options.on_report))),
            incarnation,
            _lease: lease,
            state,
        };
        pull.reader.share(pull.state.dispatcher.add_pull(stream, &pull.waker));
        Ok(pull)
    }

    /// Returns the next batch, waiting up to `timeout` for records, or indefinitely if it is `None`.
    ///
    /// The batch is empty if the timeout elapsed or the range is exhausted. Use
    /// [`is_finished`](Pull::is_finished) to distinguish the two. The timeout does not apply to a
    /// [sync](crate::SubscribeOptions::allow_unsynced) of the batch.
    ///
    /// # Errors
    /// Returns [`Error::Closed`] if the log is closed. A read error, such as
    /// corruption, is reported after the records that precede it. On a local log, the next call continues past
    /// it. If the records cannot be synced, the log is poisoned and every further call fails.
    ///
    /// A consumer that started from a cursor fails with [`Error::Deleted`] once its stream has been deleted.
    pub fn next_batch(&mut self, timeout: impl Into<Option<Duration>>) -> Result<Vec<Record>> {
        let timeout = timeout.into();
        self.wait_error.take().map_or(Ok(()), Err)?;
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        loop {
            self.waker.reset();
            let result = self.try_next_batch().map_err(|error| error.named(&self.stream));
            self.is_caught_up = matches!(result, Ok(None));
            if let Some(batch) = result? {
                return Ok(batch);
            }
            if timeout == Some(Duration::ZERO) {
                return Ok(Vec::new());
            }
            if self.prepare_wait()? && !self.waker.wait(deadline) {
                return Ok(Vec::new());
            }
        }
    }

    /// Waits until [`next_batch`](Pull::next_batch) may have something new to return. Works with any executor.
    ///
    /// This does not read, so it never blocks and is cancel safe. Follow it with a call that has a zero
    /// timeout, on a thread that may block. `into_stream` does both, and needs the `async` feature.
    pub async fn readable(&mut self) {
        match if self.is_caught_up { self.prepare_wait() } else { Ok(false) } {
            Ok(true) => {
                let registration = Registration(&self.waker);
                let poll = |waker: &Waker| {
                    if registration.0.register(waker) { Poll::Pending } else { Poll::Ready(()) }
                };
                poll_fn(|context| poll(context.waker())).await;
            }
            Ok(false) => {}
            Err(error) => self.wait_error = Some(error),
        }
    }

    /// Converts this consumer into a [`Stream`](futures_core::Stream) of batches. Requires the `async`
    /// feature.
    #[cfg(feature = "async")]
    pub fn into_stream(self) -> super::BatchStream {
        super::BatchStream::new(self)
    }

    /// Returns the SeqId of the last record returned, or the start position before the first batch.
    #[must_use]
    pub fn seq_id(&self) -> SeqId {
        self.position
    }

    /// Returns `true` once every record in the range has been returned.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.finished
    }

    /// Fails with [`Error::Deleted`] if the consumer started from a cursor and its stream has since been deleted.
    pub(crate) fn check_not_deleted(&self) -> Result<()> {
        self.state.check_open()?;
        let feed = self.state.feed.as_ref();
        feed.fetch_newest(&[self.stream.id()])?;
        self.incarnation
            .map_or(Ok(()), |incarnation| incarnation.check(feed))
            .map_err(|error| error.named(&self.stream))
    }

    /// Like `next_batch` with a zero timeout, but returns `None` unless other consumers have done the reading.
    #[cfg(feature = "async")]
    pub(super) fn next_shared_batch(&mut self) -> Option<Vec<Record>> {
        let feed = self.state.feed.as_ref();
        let is_plain = self.end.is_none() && !feed.is_read_only();
        if !is_plain || !self.reader.is_sharing() || self.state.check_open().is_err() {
            return None;
        }
        self.waker.reset();
        let mut records = Records::default();
        self.reader.read_shared(feed, self.limits, false, &mut records)?;
        let is_deleted = self.incarnation.is_some_and(|incarnation| incarnation.check(feed).is_err());
        if is_deleted || self.reader.needs_sync(feed, &records) {
            return None;
        }
        self.is_caught_up = records.is_empty();
        self.position = records.last().map_or(self.position, |last| last.seq_id);
        self.reader.advance(self.position);
        Some(records.into_vec())
    }

    /// Reads a batch without waiting. Returns `None` if caught up, or an empty batch at the end of the range.
    fn try_next_batch(&mut self) -> Result<Option<Vec<Record>>> {
        if self.finished {
            return Ok(Some(Vec::new()));
        }
        self.state.check_open()?;
        let feed = self.state.feed.as_ref();
        let mut records = Records::default();
        let mut read = |records: &mut Records| {
            let result = self.reader.read_batch(feed, self.limits, None, records).map(drop);
            match self.incarnation {
                Some(incarnation) => incarnation.check_read(feed, result),
                None => result,
            }
        };
        read(&mut records)?;
        if records.is_empty() && feed.is_read_only() {
            feed.refresh()?;
            read(&mut records)?;
        }
        let records = records.into_vec();
        if let Some(last) = records.last() {
            self.position = last.seq_id;
            self.reader.advance(last.seq_id);
            self.finished = self.end == Some(last.seq_id);
            return Ok(Some(records));
        }
        if self.end.is_some_and(|end| self.reader.position() >= end) {
            self.finished = true;
            return Ok(Some(records));
        }
        Ok(None)
    }

    /// Prepares to wait for a commit. Returns `false` if the caller should read again instead.
    fn prepare_wait(&mut self) -> Result<bool> {
        self.reader.rewind();
        self.state.scheduler().suspend_pull(self.state.feed.as_ref(), self.end, &self.waker)
    }
}

impl Drop for Pull {
    fn drop(&mut self) {
        if self.state.feed.check_process().is_err() {
            return;
        }
        self.state.dispatcher.remove_pull(self.stream.id(), &self.waker);
        if let Some(end) = self.end {
            self.state.scheduler().remove_end_waiter(end, self.waker.key);
        }
    }
}

impl fmt::Debug for Pull {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pull")
            .field("stream", &self.stream)
            .field("seq_id", &self.position)
            .finish_non_exhaustive()
    }
}

/// Releases a task's waker when its future is dropped.
struct Registration<'a>(&'a PullWaker);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let task = self.0.state.lock().task.take();
        drop(task);
    }
}

/// Wakes the thread or async task that is waiting on a [`Pull`].
pub(super) struct PullWaker {
    pub(super) key: u64,
    stream: StreamName,
    reporter: Reporter,
    state: OrderedMutex<WakerState>,
    woken: Condvar,
}

#[derive(Default)]
struct WakerState {
    woken: bool,
    task: Option<Waker>,
}

impl PullWaker {
    fn new(key: u64, stream: StreamName, reporter: Reporter) -> Self {
        let state = OrderedMutex::new(lock_order::WAKER, WakerState::default());
        PullWaker { key, stream, reporter, state, woken: Condvar::new() }
    }

    /// Reports that the backend cannot learn of new records, so that no wakeup will come.
    pub(super) fn report_outage(&self, error: &str) {
        self.reporter.report(Incident::LogFailure, &format!("pull-{}", self.key).into(), &self.stream, error);
    }

    pub(super) fn wake(&self) {
        let task = {
            let mut state = self.state.lock();
            state.woken = true;
            state.task.take()
        };
        self.woken.notify_all();
        task.into_iter().for_each(wake);
    }

    /// Clears the wakeup flag. Must be called before reading, so that a concurrent commit is not missed.
    fn reset(&self) {
        self.state.lock().woken = false;
    }

    /// Blocks until woken. Returns `false` on timeout.
    fn wait(&self, deadline: Option<Instant>) -> bool {
        let mut state = self.state.lock();
        while !state.woken {
            match deadline {
                None => state.wait(&self.woken),
                Some(deadline) => {
                    if state.wait_until(&self.woken, deadline) {
                        return state.woken;
                    }
                }
            }
        }
        true
    }

    /// Registers `task` for the next wakeup. Returns `false` if there was a wakeup since the last reset.
    fn register(&self, task: &Waker) -> bool {
        // Cloning and dropping a waker run executor code, so both happen outside the lock.
        let task = task.clone();
        let mut state = self.state.lock();
        if state.woken {
            return false;
        }
        let old = state.task.replace(task);
        drop(state);
        drop(old);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wakeup_before_wait_is_not_lost() {
        let waker = PullWaker::new(1, "orders".into(), Reporter::default());
        waker.reset();
        waker.wake();
        assert!(!waker.register(Waker::noop()));
        assert!(waker.wait(Some(Instant::now())));
        waker.reset();
        assert!(waker.register(Waker::noop()));
        assert!(!waker.wait(Some(Instant::now())));
    }
}
