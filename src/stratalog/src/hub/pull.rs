//! Pull-based consumption of a stream, blocking or async.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;
use std::{fmt, mem};

use super::options::{BatchLimits, PullOptions, Start};
use super::pull_cursor::PullCursor;
use super::reader::{BatchReader, Records};
use super::reports::PullReporter;
use super::state::SharedHub;
use super::{Incarnation, Interrupt, lock_order};
use crate::error::{Error, Result};
use crate::ids::{SeqId, StreamName};
use crate::log::Record;
use crate::log::deferred::{check_not_in_waker, wake};
use crate::log::metadata::claims::Lease;
use crate::sync::{Condvar, Instant, OrderedMutex};

/// A consumer that fetches batches from a stream on demand, created by [`Stream::pull`](crate::Stream::pull).
///
/// It returns the existing records first and then waits for new ones. A `Pull` keeps its log open.
///
/// If it starts from a cursor, [`acknowledge`](Self::acknowledge) each batch once you have processed it, and
/// [`save`](Self::save) before you stop. The cursor is saved only inside these calls and `next_batch`, and not on drop.
/// Give each consumer its own cursor. A save logs a warning if it finds that someone else has advanced the cursor.
///
/// # Examples
///
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let orders = stratalog::Log::open(dir.path())?.stream("orders");
/// orders.append(["created"])?;
///
/// let mut pull = orders.pull(stratalog::Start::cursor("billing"))?;
/// # let is_running = || orders.cursor("billing").backlog() > 0;
/// while is_running() {
///     for record in pull.next_batch(std::time::Duration::from_secs(1))? {
///         println!("{:?}", record.payload);
///     }
///     pull.acknowledge()?;
/// }
/// pull.save()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Pull {
    state: SharedHub,
    stream: StreamName,
    end: Option<SeqId>,
    limits: BatchLimits,
    position: SeqId,
    /// The position at the last request for a batch. An acknowledgement covers only the records after it.
    pub(super) previous: SeqId,
    finished: bool,
    /// Whether the last read found no records.
    is_caught_up: bool,
    /// Why `readable` could not wait. The next read returns it.
    wait_error: Option<Error>,
    reader: BatchReader,
    waker: Arc<PullWaker>,
    /// The timeout of the last read, unless that was zero. It also applies to an acknowledgement.
    timeout: Option<Duration>,
    /// Whether an interrupt has ended the last read.
    was_interrupted: bool,
    pub(super) cursor: Option<Arc<PullCursor>>,
    _lease: Option<Lease>,
}

impl Pull {
    pub(crate) fn new(state: SharedHub, name: &StreamName, options: &PullOptions) -> Result<Self> {
        options.limits.validate()?;
        let PullOptions { end, allow_unsynced, .. } = *options;
        let stream = name.id();
        state.check_open()?;
        let incarnation = Incarnation::current(state.feed.as_ref(), stream);
        // The end is not validated, because only a subscription rejects an empty range.
        let (start, lease) = state
            .prepare_start(stream, &options.start, None, allow_unsynced)
            .map_err(|error| error.named(name))?;
        let key = state.next_key();
        let reporter = Arc::new(PullReporter::new(key, name.clone(), options.on_report));
        let cursor = match (&options.start, lease.as_deref()) {
            (Start::Cursor(cursor), Some(&generation)) => Some(PullCursor::new(
                state.clone(),
                name.clone(),
                cursor.clone(),
                generation,
                incarnation,
                start,
                Arc::clone(&reporter),
            )),
            _ => None,
        };
        let mut pull = Pull {
            stream: name.clone(),
            end,
            limits: options.limits,
            position: start,
            previous: start,
            finished: end.is_some_and(|end| end <= start),
            is_caught_up: false,
            wait_error: None,
            reader: BatchReader::new(stream, start, end, allow_unsynced),
            waker: Arc::new(PullWaker::new(key, reporter)),
            timeout: None,
            was_interrupted: false,
            cursor: cursor.map(Arc::new),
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
    /// If there is no batch to return, this first saves the [acknowledged](Self::acknowledge) position.
    ///
    /// If a server has not answered three seconds after the timeout, this logs that and returns an empty batch, and the
    /// next call tries again. A timeout of zero instead fetches the records that exist, within the client's deadline.
    ///
    /// # Errors
    /// Returns [`Error::Closed`] if the log is closed. If the records cannot be synced, the log is poisoned and every
    /// further call fails.
    ///
    /// Records that cannot be read, such as corrupt ones, are reported after the records that precede them. On a local
    /// log, the next call continues past them, and the cursor passes them once you acknowledge a later record. To keep the
    /// cursor before them, stop at the error.
    ///
    /// A consumer that started from a cursor fails with [`Error::Deleted`] once its stream has been deleted. It can
    /// also return the errors of [`save`](Self::save).
    pub fn next_batch(&mut self, timeout: impl Into<Option<Duration>>) -> Result<Vec<Record>> {
        let timeout = timeout.into();
        self.previous = self.position;
        self.timeout = timeout.filter(|timeout| !timeout.is_zero());
        if timeout == Some(Duration::ZERO) {
            return self.read_or_save().map(Option::unwrap_or_default);
        }
        let deadline = self.deadline();
        let late = Interrupt::soon_after(deadline);
        let result = self.interruptibly(&late, |pull| pull.wait_for_batch(deadline));
        if self.was_interrupted {
            self.waker.report_outage("the log has not answered within the timeout of next_batch");
        }
        result
    }

    /// Marks the last batch as processed, so that the cursor may pass it.
    ///
    /// This saves the cursor if the consumer has caught up, and about every 100 ms while it is behind, so it is cheap to
    /// call after each batch. After a crash, the consumer can receive that much work again, plus one batch.
    ///
    /// Call this before you ask for the next batch. An empty batch needs no acknowledgement, but may get one.
    ///
    /// To work on several batches at once, call the cursor's [`advance`](crate::StreamCursor::advance) instead. That
    /// commits each time, so call it after a round of work, once every record up to its SeqId has been processed.
    ///
    /// This waits for a server as long as the last `next_batch` would have, so that a loop with a timeout can stop in an
    /// outage. A save that takes longer is logged and left to a later call, or fails if the range is finished.
    ///
    /// # Errors
    ///
    /// * [`Error::Invalid`] if an earlier batch has not been acknowledged. To receive that batch again,
    ///   [`save`](Self::save) and drop this consumer, and create a new one from the same cursor.
    /// * [`Error::Invalid`] if the consumer did not start from a cursor, or [`Error::ReadOnly`] if it cannot write.
    /// * [`Error::CursorReset`] if the cursor has been rolled back or removed, or [`Error::Deleted`] if its stream has
    ///   been deleted. A save never undoes these. To continue, create a new consumer.
    /// * Any other error of [`advance`](crate::StreamCursor::advance). The next save then tries again.
    pub fn acknowledge(&mut self) -> Result<()> {
        self.acknowledge_batch(self.previous, self.position)
    }

    pub(crate) fn acknowledge_batch(&mut self, previous: SeqId, position: SeqId) -> Result<()> {
        let cursor = PullCursor::require(self.cursor.as_ref())?;
        if !cursor.acknowledge(previous, position, self.is_caught_up || self.finished)? {
            return Ok(());
        }
        let Some(deadline) = self.deadline() else { return cursor.save() };
        let late = Interrupt::soon_after(Some(deadline));
        match late.scope(|| cursor.save()) {
            // At the end of the range, the caller may make no further call.
            Err(error) if late.may_have_caused(&error) && !self.finished => {
                self.waker.report_outage(&format!("the cursor is not saved yet: {error}"));
                Ok(())
            }
            result => result,
        }
    }

    /// Saves the [acknowledged](Self::acknowledge) position now, so that a stop repeats no acknowledged batch.
    ///
    /// This acknowledges nothing itself, so it is also correct after a batch has failed. It waits for a server for only
    /// three seconds, whatever the client's deadline.
    ///
    /// # Errors
    /// Returns the errors of [`acknowledge`](Self::acknowledge), except that an unacknowledged batch is not an error.
    pub fn save(&mut self) -> Result<()> {
        let cursor = PullCursor::require(self.cursor.as_ref())?;
        Interrupt::soon_after(Some(Instant::now())).scope(|| cursor.save())
    }

    /// Waits until [`next_batch`](Pull::next_batch) may have something new to return. Works with any executor.
    ///
    /// This does not read, so it never blocks and is cancel safe. Follow it with a call that has a zero
    /// timeout, on a thread that may block. `into_stream` does both, and needs the `async` feature.
    pub async fn readable(&mut self) {
        match if self.is_caught_up { self.prepare_wait() } else { Ok(false) } {
            Ok(true) => {
                let registration = Registration(&self.waker);
                let cursor = self.cursor.as_deref();
                let poll = |waker: &Waker| {
                    // After a save has failed or was cancelled, the next read has to make it.
                    let must_wait =
                        cursor.and_then(PullCursor::unsaved).is_none() && registration.0.register(waker);
                    if must_wait { Poll::Pending } else { Poll::Ready(()) }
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

    /// Returns whether there is nothing left to read or save.
    #[cfg(feature = "async")]
    pub(super) fn is_finished_and_saved(&self) -> bool {
        self.finished && self.cursor.as_deref().and_then(PullCursor::unsaved).is_none()
    }

    /// Runs `read`, and returns an empty batch if `interrupt` ends it.
    pub(super) fn interruptibly(
        &mut self,
        interrupt: &Interrupt,
        read: impl FnOnce(&mut Self) -> Result<Vec<Record>>,
    ) -> Result<Vec<Record>> {
        let result = interrupt.scope(|| read(self));
        self.was_interrupted = result.as_ref().is_err_and(|error| interrupt.may_have_caused(error));
        if !self.was_interrupted {
            return result;
        }
        self.reader.rewind();
        Ok(Vec::new())
    }

    fn deadline(&self) -> Option<Instant> {
        Instant::now().checked_add(self.timeout?)
    }

    fn wait_for_batch(&mut self, deadline: Option<Instant>) -> Result<Vec<Record>> {
        loop {
            if let Some(batch) = self.read_or_save()? {
                return Ok(batch);
            }
            check_not_in_waker()?;
            if self.prepare_wait()? && !self.waker.wait(deadline) {
                return Ok(Vec::new());
            }
        }
    }

    /// Like [`try_next_batch`](Self::try_next_batch), but saves the cursor if the consumer is about to wait or stop.
    fn read_or_save(&mut self) -> Result<Option<Vec<Record>>> {
        self.check_process()?;
        self.wait_error.take().map_or(Ok(()), Err)?;
        self.waker.reset();
        let result = self.try_next_batch().map_err(|error| error.named(&self.stream));
        self.is_caught_up = matches!(result, Ok(None));
        let Some(cursor) = &self.cursor else { return result };
        match &result {
            Ok(Some(batch)) if !batch.is_empty() => {}
            Ok(_) => cursor.save()?,
            Err(error) if error.is_unavailable() => {}
            // The reader does not report its error twice, whereas a failed save is repeated.
            Err(_) => _ = cursor.save(),
        }
        result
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
        let cursor = self.cursor.as_deref();
        let is_deleted = cursor.is_some_and(|cursor| cursor.incarnation.check(feed).is_err());
        let must_save = records.is_empty() && cursor.and_then(PullCursor::unsaved).is_some();
        if is_deleted || must_save || self.reader.needs_sync(feed, &records) {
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
        // A slow network may never deliver a full page in time. Later pages grow again.
        let limits = match mem::take(&mut self.was_interrupted) {
            true => BatchLimits { records: 1, ..self.limits },
            false => self.limits,
        };
        let mut read = |records: &mut Records| {
            let result = self.reader.read_batch(feed, limits, None, records).map(drop);
            match &self.cursor {
                Some(cursor) => cursor.incarnation.check_read(feed, result),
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
        self.check_process()?;
        self.reader.rewind();
        self.state.scheduler().suspend_pull(self.state.feed.as_ref(), self.end, &self.waker)
    }

    /// Fails in a forked child, which must not take a lock or wait for its parent's threads.
    pub(super) fn check_process(&self) -> Result<()> {
        self.state.feed.check_process()
    }
}

impl Drop for Pull {
    fn drop(&mut self) {
        if self.check_process().is_err() {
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
    reporter: Arc<PullReporter>,
    state: OrderedMutex<WakerState>,
    woken: Condvar,
}

#[derive(Default)]
struct WakerState {
    woken: bool,
    task: Option<Waker>,
}

impl PullWaker {
    fn new(key: u64, reporter: Arc<PullReporter>) -> Self {
        let state = OrderedMutex::new(lock_order::WAKER, WakerState::default());
        PullWaker { key, reporter, state, woken: Condvar::new() }
    }

    /// Reports that the backend cannot learn of new records, so that no wakeup will come.
    pub(super) fn report_outage(&self, error: &str) {
        self.reporter.report_outage(error);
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
        let waker = PullWaker::new(1, Arc::new(PullReporter::new(1, "orders".into(), None)));
        waker.reset();
        waker.wake();
        assert!(!waker.register(Waker::noop()));
        assert!(waker.wait(Some(Instant::now())));
        waker.reset();
        assert!(waker.register(Waker::noop()));
        assert!(!waker.wait(Some(Instant::now())));
    }
}
