//! Subscriptions that replay a stream's history and then follow new commits.
//!
//! The log itself serves as the queue. A subscription stores a position but buffers no records between
//! callbacks, so a slow subscriber uses no extra memory and does not delay the others.
//!
//! After a commit, the dispatcher in [`state`] looks up the stream's subscribers, and the [`scheduler`]
//! queues them. A worker from [`threads`] then runs the [`delivery`] loop. For inline subscriptions, the
//! appending thread runs that loop instead. If a stream has many consumers, they read its newest records from
//! a [`shared`] window.

#[cfg(feature = "async")]
mod batch_stream;
mod delivery;
mod feed;
mod handle;
mod options;
mod pull;
mod reader;
mod scheduler;
mod shared;
mod state;
mod subscription;
mod threads;

use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "async")]
pub use batch_stream::BatchStream;
#[cfg(feature = "async")]
pub(crate) use feed::advance_cursor_async;
pub(crate) use feed::{Feed, FeedReader};
pub use handle::Subscription;
pub use options::{Delivery, PullOptions, Start, SubscribeOptions};
pub use pull::Pull;
pub(crate) use state::SharedHub;
pub use subscription::{ConsumeError, PermanentError, SubscriptionId, SubscriptionState, SubscriptionStatus};

use crate::error::Result;
use crate::ids::SeqId;
use crate::log::{Log, LogHub};

/// Ranks of the hub's locks, outermost first. All of them are acquired before any lock of the log.
///
/// User code (callbacks, wakers and destructors) never runs under these locks.
mod lock_order {
    use crate::sync::{Layer, Rank};

    /// No other lock is acquired while this one is held.
    pub(super) const SUBSCRIBERS: Rank = Rank::new(Layer::Hub, 0, "hub: subscribers");
    /// The holder may read from the log. No other lock of the hub is acquired while this one is held.
    pub(super) const WINDOW: Rank = Rank::new(Layer::Hub, 1, "hub: window");
    pub(super) const SHARED_READER: Rank = Rank::new(Layer::Hub, 2, "hub: shared reader");
    /// The holder may read the log's watermarks but must not otherwise call into the log.
    pub(super) const SCHEDULER: Rank = Rank::new(Layer::Hub, 3, "hub: scheduler");
    pub(super) const TASK: Rank = Rank::new(Layer::Hub, 4, "hub: task");
    pub(super) const READER_CACHE: Rank = Rank::new(Layer::Hub, 5, "hub: reader cache");
    pub(super) const PROGRESS: Rank = Rank::new(Layer::Hub, 6, "hub: progress");
    pub(super) const WAKER: Rank = Rank::new(Layer::Hub, 7, "hub: waker");
}

impl Log {
    /// Returns the hub, which lists and manages the log's subscriptions.
    #[must_use]
    pub fn hub(&self) -> Hub {
        Hub { state: Hub::of(self), log: self.clone() }
    }
}

/// Manages the subscriptions of a log by ID, returned by [`Log::hub`].
///
/// This is only needed to monitor all subscriptions, or to control those that were
/// [detached](Subscription::detach). Each log has one hub, and this handle merely keeps the log open.
///
/// # Examples
///
/// ```
/// # use stratalog::{Log, SubscribeOptions};
/// # let dir = tempfile::tempdir()?;
/// let log = Log::open(dir.path())?;
/// log.stream("orders").subscribe(SubscribeOptions::new().id("billing"), |_| Ok(()))?.detach();
///
/// for status in log.hub().statuses() {
///     println!("{} is {} records behind", status.id, status.lag_records);
/// }
/// log.hub().unsubscribe(&"billing".into());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Hub {
    state: SharedHub,
    log: Log,
}

impl Hub {
    /// Returns the state of a log's hub, creating it on first use.
    pub(crate) fn of(log: &Log) -> SharedHub {
        let create = || SharedHub::new(Arc::new(log.without_hub()), &log.options().hub);
        let hub: &dyn Any = log.hub_slot().get_or_init(|| Box::new(create())).as_ref();
        hub.downcast_ref().cloned().unwrap_or_else(create)
    }

    /// Returns the state of a log's hub if appends must go through it.
    #[inline]
    pub(crate) fn with_inline_subscriptions(log: &Log) -> Option<&SharedHub> {
        let hub: &dyn Any = log.hub_slot().get()?.as_ref();
        hub.downcast_ref::<SharedHub>().filter(|hub| hub.delivers_inline())
    }

    /// Returns the underlying log.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Removes a subscription. Does nothing if the ID is unknown.
    ///
    /// Blocks until the callback has returned and been dropped, after which the ID can be reused. If waiting
    /// could deadlock, this method only prevents further callbacks and returns immediately. That applies in
    /// the subscription's own callback, in a waker, and when callbacks unsubscribe each other in a cycle.
    ///
    /// # Deadlocks
    /// Cycles are only detected within one log. Callbacks of different logs must not unsubscribe each other;
    /// use a separate thread instead.
    pub fn unsubscribe(&self, id: &SubscriptionId) {
        self.state.unsubscribe(id);
    }

    /// Like [`Subscription::wait_for`], for the subscription with this ID.
    ///
    /// # Errors
    /// Also fails if the ID is unknown.
    pub fn wait_for(&self, id: &SubscriptionId, seq_id: SeqId, timeout: Option<Duration>) -> Result<bool> {
        self.state.wait_for(id, seq_id, timeout)
    }

    /// Returns the status of a subscription, or `None` if the ID is unknown.
    ///
    /// The status of a terminated subscription remains available until its ID is reused or it is evicted
    /// (see [`max_terminated`](crate::HubOptions::max_terminated)). The cost does not depend on the lag.
    #[must_use]
    pub fn status(&self, id: &SubscriptionId) -> Option<SubscriptionStatus> {
        self.state.status(id)
    }

    /// Returns the status of every subscription, sorted by ID.
    #[must_use]
    pub fn statuses(&self) -> Vec<SubscriptionStatus> {
        self.state.statuses()
    }

    /// Returns the number of statuses evicted because of
    /// [`max_terminated`](crate::HubOptions::max_terminated).
    #[must_use]
    pub fn evicted_statuses(&self) -> u64 {
        self.state.evicted_statuses()
    }

    /// Terminates all subscriptions and stops the hub's threads, leaving the log open. This is idempotent.
    ///
    /// Blocks until running callbacks have returned, unless called from a callback or a waker. Afterwards,
    /// subscribing and pulling fail with [`Error::Closed`](crate::Error::Closed).
    pub fn close(&self) {
        self.state.close();
    }
}

impl LogHub for SharedHub {
    fn close(&self) {
        state::HubState::close(self);
    }
}

impl fmt::Debug for Hub {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hub").field("log", self.log()).finish_non_exhaustive()
    }
}
