//! Subscriptions over a log: backfill, then live tail.
//!
//! The log is the queue. A subscription is a SeqId, a callback and a state. It holds no records between two
//! calls, so a slow one costs no memory and delays no other.
//!
//! A commit reaches the [`dispatcher`], which finds the [`interested`] subscriptions; the [`scheduler`]
//! queues them and wakes a worker; a worker [`run`]s them, or the thread that appends does ([`inline`]).

mod callback;
mod cursor;
mod dispatcher;
mod feed;
mod id;
mod inline;
mod interested;
mod lock_order;
mod options;
mod pending;
mod pull;
mod reader_cache;
mod reentrancy;
mod remove;
mod run;
mod scheduler;
mod slot;
mod source;
mod state;
mod status;
mod subscribe;
mod subscription;
mod subscriptions;
mod timer;
mod waker;

use std::fmt;
use std::sync::Arc;

pub(crate) use callback::Consume;
pub use callback::{ConsumeError, PermanentError};
pub use feed::{Feed, FeedReader};
pub use id::SubscriptionId;
pub use options::{Delivery, HubOptions, PullOptions, Start, SubscribeOptions};
pub use pending::PendingDelivery;
pub use pull::Pull;
pub use status::{SubscriptionState, SubscriptionStatus};
pub use subscriptions::Subscriptions;

use crate::batch::Batch;
use crate::error::Result;
use crate::ids::{SeqId, StreamId};
use crate::log::{AppendOptions, Appended, Log, Record};
use state::HubState;

/// Serves subscriptions over a [`Log`].
///
/// Clones are handles on the same hub; it is closed when [`close`](Hub::close) is called or the last
/// handle goes. A callback that holds a handle keeps it from going. The log may be appended to
/// through the hub or past it; subscribers see the same.
///
/// Threads are started when they are needed, and none for what is delivered inline.
///
/// ```
/// use std::sync::mpsc;
/// use stratalog::{Batch, Hub, HubOptions, Log, SeqId, StreamId, SubscribeOptions};
/// # let dir = tempfile::tempdir()?;
/// let hub = Hub::new(Log::open(dir.path())?, HubOptions::new())?;
/// let stream = StreamId::from_u128(1);
/// hub.append(stream, &Batch::one(b"before"))?;
///
/// let (seen, records) = mpsc::channel();
/// let options = SubscribeOptions::new().start(SeqId(0));
/// let id = hub.subscribe(stream, options, move |batch| {
///     for record in batch {
///         seen.send(record.payload.clone())?;
///     }
///     Ok(())
/// })?;
///
/// hub.append(stream, &Batch::one(b"after"))?;
/// assert_eq!(records.recv()?, &b"before"[..]);
/// assert_eq!(records.recv()?, &b"after"[..]);
/// hub.unsubscribe(&id);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Hub {
    log: Log,
    subscriptions: Subscriptions,
}

impl Hub {
    /// A hub over `log`, which stays open for as long as the hub does, unless it is closed.
    ///
    /// # Errors
    /// [`Error::OutOfRange`](crate::Error::OutOfRange) for an option.
    pub fn new(log: Log, options: HubOptions) -> Result<Hub> {
        let subscriptions = Subscriptions::new(Arc::new(log.clone()), &options)?;
        Ok(Hub { log, subscriptions })
    }

    /// The log below.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Calls `consume` with the records of a stream: those after the start and up to the end, in
    /// order, each at least once, in batches, one call at a time. What is committed while earlier
    /// records are delivered follows them without a gap. It sees only committed records.
    ///
    /// An error or a panic of `consume` counts as a failure: the same records are offered again after
    /// a pause, and others are not held up. A subscription that fails too often, gives up ([`PermanentError`]),
    /// or meets damaged or missing records, stops with its error kept in its [`status`](Hub::status);
    /// it never skips any. Callbacks that block delay no other one,
    /// unless they are [inline](Delivery::Inline): see [`max_threads`](HubOptions::max_threads).
    ///
    /// A call that is refused changes nothing: it makes no cursor, and drops `consume`.
    ///
    /// `consume` may call anything of hub and log. It is dropped when the subscription is over.
    ///
    /// # Errors
    /// [`Error::OutOfRange`](crate::Error::OutOfRange) for an option, or an end that is not after the start;
    /// [`Error::Invalid`](crate::Error::Invalid) for options that contradict each other;
    /// [`Error::NotCommitted`](crate::Error::NotCommitted) for a start after the newest SeqId;
    /// [`Error::NameInUse`](crate::Error::NameInUse);
    /// [`Error::CursorInUse`](crate::Error::CursorInUse);
    /// [`Error::ReadOnly`](crate::Error::ReadOnly) for a cursor
    /// to advance in a log opened for reading only;
    /// [`Error::Purged`](crate::Error::Purged) for a start before the stream's purge point;
    /// [`Error::NoCursor`](crate::Error::NoCursor) for a cursor that is not there, where none can be made;
    /// [`Error::Closed`](crate::Error::Closed); [`Error::Io`](crate::Error::Io) if no thread can be
    /// started.
    pub fn subscribe<F>(
        &self,
        stream: StreamId,
        options: SubscribeOptions,
        consume: F,
    ) -> Result<SubscriptionId>
    where
        F: FnMut(&[Record]) -> Result<(), ConsumeError> + Send + 'static,
    {
        let mut consume = consume;
        let all_or_none = move |records: &[Record]| consume(records).map(|()| records.len());
        self.subscribe_partial(stream, &options, Box::new(all_or_none))
    }

    /// As [`subscribe`](Hub::subscribe), for a callback that may take the first of its records only.
    pub(crate) fn subscribe_partial(
        &self,
        stream: StreamId,
        options: &SubscribeOptions,
        consume: Consume,
    ) -> Result<SubscriptionId> {
        self.subscriptions.subscribe_partial(stream, options, consume)
    }

    /// Ends a subscription. When this returns its callback does not run, will not run again and was
    /// dropped; its name is free. An unknown id is no error.
    ///
    /// From inside that very callback, or from a waker, it returns at once, and no further call follows.
    /// The same holds where waiting would never end, because the callback in turn waits, through
    /// `unsubscribe`, for one that the caller is inside of.
    ///
    /// A hub does not know what callbacks of other hubs wait for. Two callbacks of different hubs that
    /// unsubscribe each other wait for ever: let another thread do it.
    pub fn unsubscribe(&self, id: &SubscriptionId) {
        self.state().unsubscribe(id);
    }

    /// Appends as [`Log::append`] does, and returns after the [`Delivery::Inline`] subscriptions of the
    /// stream were called with the batch. A subscription whose callback fails has been called, and
    /// costs the append neither its success nor time.
    ///
    /// From inside a callback or a waker it does not wait for subscriptions that are being called on
    /// other threads, or whose callback it was called from: they get the batch next.
    ///
    /// # Errors
    /// As [`Log::append`], and [`Error::Closed`](crate::Error::Closed) once the hub is closed.
    pub fn append(&self, stream: StreamId, batch: &Batch) -> Result<Appended> {
        let state = self.state();
        state.append(stream, || self.log.append(stream, batch))
    }

    /// As [`append`](Hub::append), under conditions: see [`AppendOptions`].
    ///
    /// # Errors
    /// As [`Log::append_with`], and [`Error::Closed`](crate::Error::Closed) once the hub is closed.
    pub fn append_with(&self, stream: StreamId, batch: &Batch, options: &AppendOptions) -> Result<Appended> {
        let state = self.state();
        state.append(stream, || self.log.append_with(stream, batch, options))
    }

    /// As [`append`](Hub::append) without the wait: wait for what is returned later, or await it. Blocks
    /// only while the log's queue is full.
    ///
    /// # Errors
    /// As [`Log::submit`], and [`Error::Closed`](crate::Error::Closed) once the hub is closed.
    pub fn submit(&self, stream: StreamId, batch: &Batch) -> Result<PendingDelivery> {
        self.submit_with(stream, batch, &AppendOptions::default())
    }

    /// As [`submit`](Hub::submit), under conditions: see [`AppendOptions`].
    ///
    /// # Errors
    /// As [`Log::submit_with`], and [`Error::Closed`](crate::Error::Closed) once the hub is closed.
    pub fn submit_with(
        &self,
        stream: StreamId,
        batch: &Batch,
        options: &AppendOptions,
    ) -> Result<PendingDelivery> {
        self.state().check_open()?;
        let pending = self.log().submit_with(stream, batch, options)?;
        Ok(PendingDelivery { pending, hub: self.clone(), stream })
    }

    /// The inline part of [`append`](Hub::append), for a batch that was not appended through the hub:
    /// returns after the inline subscriptions of the stream were called with what is committed up to
    /// `upto`.
    pub fn deliver(&self, stream: StreamId, upto: SeqId) {
        self.subscriptions.deliver(stream, upto);
    }

    /// How a subscription stands; `None` if no subscription has that name. Those that ended, stopped
    /// or were closed can be asked for until their name is used again, the last
    /// [`max_terminated`](HubOptions::max_terminated) of them. Costs a few look-ups in the log, however
    /// large the lag is; in a log opened for reading only, as [`Log::stream`].
    #[must_use]
    pub fn status(&self, id: &SubscriptionId) -> Option<SubscriptionStatus> {
        self.state().status(id)
    }

    /// How all subscriptions stand, sorted by name.
    #[must_use]
    pub fn statuses(&self) -> Vec<SubscriptionStatus> {
        self.state().statuses()
    }

    /// How many subscriptions that were over are forgotten, because they were more than
    /// [`max_terminated`](HubOptions::max_terminated).
    #[must_use]
    pub fn evicted_statuses(&self) -> u64 {
        self.subscriptions.evicted_statuses()
    }

    /// Bytes of payload that a subscription has not taken yet; `None` if no subscription has that name.
    /// Reads all of them from the log.
    ///
    /// # Errors
    /// As reading.
    pub fn lag_bytes(&self, id: &SubscriptionId) -> Result<Option<u64>> {
        self.state().lag_bytes(id)
    }

    /// A stream's records for a caller that asks for them.
    ///
    /// # Errors
    /// As [`subscribe`](Hub::subscribe), as far as it applies.
    pub fn pull(&self, stream: StreamId, options: PullOptions) -> Result<Pull> {
        self.subscriptions.pull(stream, &options)
    }

    /// Ends all subscriptions and lets the threads go. When this returns no callback runs, and none
    /// will; from inside a callback or a waker it returns at once, and no further calls follow.
    /// The log stays open. Every later call that needs the hub fails with [`Error::Closed`](crate::Error::Closed).
    /// Closing twice is no error.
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
