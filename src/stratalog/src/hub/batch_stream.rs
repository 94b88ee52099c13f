//! A subscription that implements [`Stream`].

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::future::BoxFuture;
use futures_core::{FusedStream, Stream};

use super::pull_cursor::PullCursor;
use super::{Interrupt, Pull};
use crate::error::Result;
use crate::ids::SeqId;
use crate::log::Record;
use crate::pool::BlockingPool;
use crate::sync::Instant;
use crate::sync::atomic::{AtomicU64, Ordering};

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
/// To resume after an outage, create a new stream that starts from the same cursor. A stream without a cursor can
/// resume at [`seq_id`](Self::seq_id).
///
/// If it starts from a cursor, [`acknowledge`](Self::acknowledge) each batch once you have processed it, and
/// [`save`](Self::save) before you stop.
///
/// # Cancel safety
///
/// Dropping a future such as `next()`, for example in `tokio::select!`, loses no records. A read in progress
/// belongs to the stream, and the next call returns its batch.
///
/// The stream does not repeat a batch that it has yielded. If the work on that batch is cancelled and the loop starts
/// again, [`acknowledge`](Self::acknowledge) fails. Beside a timer, therefore, select only on `next()`.
///
/// Dropping the stream does not move any cursor. A read in progress finishes in the background and keeps the
/// log open until then, so close the log explicitly before reopening it.
#[must_use = "streams do nothing unless polled"]
pub struct BatchStream {
    /// The pending read, or `None` once the stream has ended.
    next: Option<NextBatch>,
    position: SeqId,
    /// The position at the last request for a batch. An acknowledgement covers only the records after it.
    previous: SeqId,
    cursor: Option<Arc<PullCursor>>,
    calls: Arc<Calls>,
}

/// A read that owns the consumer, and returns it with the batch.
type NextBatch = BoxFuture<'static, Result<(Pull, Vec<Record>)>>;

impl BatchStream {
    pub(super) fn new(pull: Pull) -> Self {
        let calls = Arc::<Calls>::default();
        BatchStream {
            position: pull.seq_id(),
            previous: pull.previous,
            cursor: pull.cursor.clone(),
            next: Some(Box::pin(next_batch(pull, Arc::clone(&calls)))),
            calls,
        }
    }

    /// Returns the SeqId of the last record yielded, or the start position before the first batch.
    #[must_use]
    pub fn seq_id(&self) -> SeqId {
        self.position
    }

    /// Marks the last batch as processed, and saves the cursor if that is due. See [`Pull::acknowledge`].
    ///
    /// Call this before you poll the stream again. A poll asks for the next batch, even if it yields none.
    ///
    /// This has no timeout other than the client's deadline. To stop in an outage, drop the future. After its first poll,
    /// the batch stays acknowledged, and a later call saves it.
    ///
    /// # Errors
    /// Returns the errors of [`Pull::acknowledge`].
    pub async fn acknowledge(&mut self) -> Result<()> {
        self.acknowledge_batch(self.previous, self.position).await
    }

    pub(crate) async fn acknowledge_batch(&mut self, previous: SeqId, position: SeqId) -> Result<()> {
        let cursor = PullCursor::require(self.cursor.as_ref())?;
        if !cursor.acknowledge(previous, position, self.next.is_none())? {
            return Ok(());
        }
        self.calls.save(Arc::clone(cursor), self.calls.interrupt()).await
    }

    /// Saves the acknowledged position now, even if the stream has ended. See [`Pull::save`].
    ///
    /// If the future is dropped, the cursor may still advance. That never undoes a rollback or removal.
    ///
    /// # Errors
    /// Returns the errors of [`Pull::save`].
    pub async fn save(&mut self) -> Result<()> {
        let cursor = PullCursor::require(self.cursor.as_ref())?;
        if cursor.unsaved().is_none() {
            return Ok(());
        }
        // In an outage, the earlier calls of many streams could otherwise occupy every thread.
        self.calls.abandon();
        self.calls.save(Arc::clone(cursor), Interrupt::soon_after(Some(Instant::now()))).await
    }

    /// Ends the stream. Its cursor can still be saved.
    pub(crate) fn end(&mut self) {
        self.next = None;
    }
}

impl Drop for BatchStream {
    fn drop(&mut self) {
        self.calls.abandon();
    }
}

/// Runs the blocking calls of one stream.
#[derive(Default)]
struct Calls {
    pool: BlockingPool,
    /// How often the calls in progress have been abandoned.
    abandonments: Arc<AtomicU64>,
}

impl Calls {
    /// Returns the interrupt for a call that starts now.
    fn interrupt(&self) -> Interrupt {
        let abandonments = Arc::clone(&self.abandonments);
        let before = abandonments.load(Ordering::SeqCst);
        Interrupt::when(move || abandonments.load(Ordering::SeqCst) != before)
    }

    /// Keeps the calls in progress from waiting for a server any longer.
    fn abandon(&self) {
        self.abandonments.fetch_add(1, Ordering::SeqCst);
    }

    async fn read(&self, mut pull: Pull) -> Result<(Pull, Vec<Record>)> {
        pull.check_process()?;
        let interrupt = self.interrupt();
        let read = move || (pull.interruptibly(&interrupt, |pull| pull.next_batch(Duration::ZERO)), pull);
        let (batch, pull) = self.pool.run(read)?.await;
        Ok((pull, batch?))
    }

    async fn save(&self, cursor: Arc<PullCursor>, interrupt: Interrupt) -> Result<()> {
        self.pool.run(move || interrupt.scope(|| cursor.save()))?.await
    }
}

async fn next_batch(mut pull: Pull, calls: Arc<Calls>) -> Result<(Pull, Vec<Record>)> {
    loop {
        let batch;
        (pull, batch) = match pull.next_shared_batch() {
            Some(batch) => (pull, batch),
            None => calls.read(pull).await?,
        };
        if !batch.is_empty() || pull.is_finished_and_saved() {
            return Ok((pull, batch));
        }
        pull.readable().await;
    }
}

impl Stream for BatchStream {
    type Item = Result<Vec<Record>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.previous = self.position;
        let Some(next) = &mut self.next else { return Poll::Ready(None) };
        let result = ready!(next.as_mut().poll(context));
        self.next = None;
        let (pull, batch) = result?;
        self.position = pull.seq_id();
        if !pull.is_finished() {
            self.next = Some(Box::pin(next_batch(pull, Arc::clone(&self.calls))));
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
