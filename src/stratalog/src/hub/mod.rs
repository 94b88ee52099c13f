//! Subscriptions that replay a stream's history and then follow new commits.
//!
//! The log itself serves as the queue. A subscription stores a position but buffers no records between
//! callbacks, so a slow subscriber uses no extra memory and does not delay the others.
//!
//! After a commit, the dispatcher in [`state`] looks up the stream's subscribers, and the [`scheduler`]
//! queues them. A worker from [`threads`] then runs the [`delivery`] loop. For inline subscriptions, the
//! appending thread runs that loop instead.

#[cfg(feature = "async")]
mod batch_stream;
mod delivery;
mod feed;
mod options;
mod pull;
mod reader;
mod scheduler;
mod state;
mod subscription;
mod subscriptions;
mod threads;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "async")]
pub use batch_stream::BatchStream;
pub(crate) use feed::{Feed, FeedReader};
pub use options::{Delivery, HubOptions, PullOptions, Start, SubscribeOptions};
pub use pull::Pull;
pub use subscription::{ConsumeError, PermanentError, SubscriptionId, SubscriptionState, SubscriptionStatus};
pub(crate) use subscriptions::Subscriptions;

use crate::batch::Batch;
use crate::error::Result;
use crate::ids::{SeqId, StreamId};
use crate::log::{AppendOptions, Appended, Log, Record};
use state::HubState;

/// Ranks of the hub's locks, outermost first. All of them are acquired before any lock of the log.
///
/// User code (callbacks, wakers and destructors) never runs under these locks.
mod lock_order {
    use crate::sync::{Layer, Rank};

    /// No other lock is acquired while this one is held.
    pub(super) const SUBSCRIBERS: Rank = Rank::new(Layer::Hub, 0, "hub: subscribers");
    /// The holder may read the log's watermarks but must not otherwise call into the log.
    pub(super) const SCHEDULER: Rank = Rank::new(Layer::Hub, 1, "hub: scheduler");
    pub(super) const TASK: Rank = Rank::new(Layer::Hub, 2, "hub: task");
    pub(super) const READER_CACHE: Rank = Rank::new(Layer::Hub, 3, "hub: reader cache");
    pub(super) const PROGRESS: Rank = Rank::new(Layer::Hub, 4, "hub: progress");
    pub(super) const WAKER: Rank = Rank::new(Layer::Hub, 5, "hub: waker");
}

/// Delivers the records of a [`Log`] to subscribers.
///
/// Clones share the same hub, which closes on [`close`](Hub::close) or when the last clone is dropped. A
/// callback that captures a clone therefore keeps the hub open. Subscribers receive every committed record,
/// whether it was appended through the hub or directly to the log. Threads are started on demand.
///
/// A hub polls a [read-only](Log::open_read_only) log for new commits, so its subscribers do not need to call
/// [`Log::refresh`].
///
/// # Examples
///
/// ```
/// use std::sync::mpsc;
/// use stratalog::{Batch, Hub, HubOptions, Log, SeqId, StreamId, SubscribeOptions};
/// # let dir = tempfile::tempdir()?;
/// let hub = Hub::new(Log::open(dir.path())?, HubOptions::new())?;
/// let stream = StreamId::from_u128(1);
/// hub.append(stream, &Batch::one(b"before"))?;
///
/// let (tx, rx) = mpsc::channel();
/// let options = SubscribeOptions::new().start(SeqId(0));
/// let id = hub.subscribe(stream, options, move |batch| {
///     for record in batch {
///         tx.send(record.payload.clone())?;
///     }
///     Ok(())
/// })?;
///
/// hub.append(stream, &Batch::one(b"after"))?;
/// assert_eq!(rx.recv()?, &b"before"[..]);
/// assert_eq!(rx.recv()?, &b"after"[..]);
/// hub.unsubscribe(&id);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Hub {
    log: Log,
    subscriptions: Subscriptions,
}

impl Hub {
    /// Creates a hub for `log`. The hub keeps the log open unless the log is closed explicitly.
    ///
    /// # Errors
    /// Returns [`Error::OutOfRange`](crate::Error::OutOfRange) if an option is invalid.
    pub fn new(log: Log, options: HubOptions) -> Result<Hub> {
        let subscriptions = Subscriptions::new(Arc::new(log.clone()), &options)?;
        Ok(Hub { log, subscriptions })
    }

    /// Returns the underlying log.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Registers `consume` to receive the committed records of `stream` in the range `(start, end]`.
    ///
    /// Records are delivered in order, without gaps and at least once, one batch at a time. The callback may
    /// call any method of the hub or the log, and is dropped when the subscription terminates. A callback
    /// that blocks does not delay other subscriptions, unless it is [inline](Delivery::Inline) or the hub has
    /// reached [`max_threads`](HubOptions::max_threads).
    ///
    /// If the callback fails or panics, the same batch is retried with exponential backoff. The subscription
    /// stops if it runs out of attempts, the callback returns [`PermanentError`], or a record is corrupt or
    /// missing. [`status`](Hub::status) then reports the error. Records are never skipped, except those
    /// passed to a [`dead_letter`](SubscribeOptions::dead_letter) hook.
    ///
    /// # Errors
    /// On error, `consume` is dropped and no cursor is created.
    ///
    /// * [`OutOfRange`](crate::Error::OutOfRange): an option is invalid, or the end is not after the start.
    /// * [`Invalid`](crate::Error::Invalid): two options conflict.
    /// * [`NotCommitted`](crate::Error::NotCommitted): the start is beyond the last committed SeqId.
    /// * [`Purged`](crate::Error::Purged): the start is before the stream's purge point.
    /// * [`SubscriptionConflict`](crate::Error::SubscriptionConflict): an active subscription has the same ID
    ///   or advances the same cursor.
    /// * [`ReadOnly`](crate::Error::ReadOnly): `advance_cursor` is set and the log is read-only.
    /// * [`CursorNotFound`](crate::Error::CursorNotFound): the cursor does not exist and the log is read-only.
    /// * [`Closed`](crate::Error::Closed): the hub or the log is closed.
    /// * [`Io`](crate::Error::Io): a thread could not be spawned.
    pub fn subscribe<F>(
        &self,
        stream: StreamId,
        options: SubscribeOptions,
        mut consume: F,
    ) -> Result<SubscriptionId>
    where
        F: FnMut(&[Record]) -> Result<(), ConsumeError> + Send + 'static,
    {
        let consume_all = move |records: &[Record]| consume(records).map(|()| records.len());
        self.subscriptions.subscribe_partial(stream, &options, Box::new(consume_all))
    }

    /// Removes a subscription. Does nothing if the ID is unknown.
    ///
    /// Blocks until the callback has returned and been dropped, after which the ID can be reused. If waiting
    /// could deadlock, this method only prevents further callbacks and returns immediately. That applies in
    /// the subscription's own callback, in a waker, and when callbacks unsubscribe each other in a cycle.
    ///
    /// # Deadlocks
    /// Cycles are only detected within one hub. Callbacks of different hubs must not unsubscribe each other;
    /// use a separate thread instead.
    pub fn unsubscribe(&self, id: &SubscriptionId) {
        self.state().unsubscribe(id);
    }

    /// Appends a batch, then delivers it to the stream's [inline](Delivery::Inline) subscriptions.
    ///
    /// A failed callback does not fail the append, and is retried in the background. When called from a
    /// callback or a waker, this method does not wait for subscriptions that are already running. They
    /// receive the batch after their current callback returns.
    ///
    /// # Errors
    /// Fails if the hub is closed or [`Log::append`] fails.
    pub fn append(&self, stream: StreamId, batch: &Batch) -> Result<Appended> {
        self.state().append(stream, || self.log.append(stream, batch))
    }

    /// Like [`append`](Hub::append), but with [`AppendOptions`].
    ///
    /// # Errors
    /// Fails if the hub is closed or [`Log::append_with`] fails.
    pub fn append_with(&self, stream: StreamId, batch: &Batch, options: &AppendOptions) -> Result<Appended> {
        self.state().append(stream, || self.log.append_with(stream, batch, options))
    }

    /// Delivers the committed records through `upto` to the stream's inline subscriptions.
    ///
    /// Call this after appending directly to the log to get the same guarantee as [`append`](Hub::append).
    pub fn deliver(&self, stream: StreamId, upto: SeqId) {
        self.subscriptions.deliver(stream, upto);
    }

    /// Blocks until a subscription has consumed its records through `seq_id`. Returns `false` on timeout.
    ///
    /// Those records are delivered without [lingering](SubscribeOptions::linger). The subscription's cursor
    /// may be stored after this method returns.
    ///
    /// # Errors
    /// Fails if the hub is closed, `seq_id` is not committed, the subscription is unknown or terminates
    /// before `seq_id`, or the call would block a callback.
    pub fn wait_for(&self, id: &SubscriptionId, seq_id: SeqId, timeout: Option<Duration>) -> Result<bool> {
        self.subscriptions.wait_for(id, seq_id, timeout)
    }

    /// Returns the status of a subscription, or `None` if the ID is unknown.
    ///
    /// The status of a terminated subscription remains available until its ID is reused or it is evicted
    /// (see [`HubOptions::max_terminated`]). The cost does not depend on the lag, but includes a call to
    /// [`Log::stream`], which is slower on a read-only log.
    #[must_use]
    pub fn status(&self, id: &SubscriptionId) -> Option<SubscriptionStatus> {
        self.state().status(id)
    }

    /// Returns the status of every subscription, sorted by ID.
    #[must_use]
    pub fn statuses(&self) -> Vec<SubscriptionStatus> {
        self.state().statuses()
    }

    /// Returns the number of statuses evicted because of [`HubOptions::max_terminated`].
    #[must_use]
    pub fn evicted_statuses(&self) -> u64 {
        self.subscriptions.evicted_statuses()
    }

    /// Creates a [`Pull`] consumer for `stream`.
    ///
    /// # Errors
    /// Fails if the hub is closed, or if the options or range are invalid. See [`subscribe`](Hub::subscribe).
    pub fn pull(&self, stream: StreamId, options: PullOptions) -> Result<Pull> {
        self.subscriptions.pull(stream, &options)
    }

    /// Terminates all subscriptions and stops the hub's threads, leaving the log open. This is idempotent.
    ///
    /// Blocks until running callbacks have returned, unless called from a callback or a waker. Afterwards,
    /// appending, subscribing and pulling fail with [`Error::Closed`](crate::Error::Closed).
    pub fn close(&self) {
        self.state().close();
    }

    fn state(&self) -> &Arc<HubState> {
        self.subscriptions.state()
    }
}

impl fmt::Debug for Hub {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hub").field("log", self.log()).finish_non_exhaustive()
    }
}
