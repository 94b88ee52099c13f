//! Subscriptions over any feed.

use std::fmt;
use std::sync::Arc;

use super::feed::Feed;
use super::options::{HubOptions, PullOptions, SubscribeOptions};
use super::pull::Pull;
use super::state::HubState;
use super::subscription::{Consume, SubscriptionId, SubscriptionStatus};
use crate::error::{Error, Result};
use crate::ids::{SeqId, StreamId};
use crate::log::Appended;

/// Subscriptions over a [`Feed`], with all that a [`Hub`](crate::Hub) does for a log: order, retries, pauses, inline
/// delivery, cursors, status. For a backend that you write.
///
/// Clones are handles on the same ones; they end when [`close`](Self::close) is called or the last handle goes.
#[derive(Clone)]
pub struct Subscriptions {
    handle: Arc<Handle>,
}

/// Owned by the handles alone, so that dropping the last one ends all subscriptions.
struct Handle {
    state: Arc<HubState>,
}

impl Subscriptions {
    /// None yet.
    ///
    /// # Errors
    /// [`Error::OutOfRange`] for an option.
    pub fn new(feed: Arc<dyn Feed>, options: &HubOptions) -> Result<Self> {
        options.validate()?;
        let state = HubState::new(feed, options);
        Ok(Subscriptions { handle: Arc::new(Handle { state }) })
    }

    /// As [`Hub::subscribe`](crate::Hub::subscribe), for a callback that may take the first of its records only.
    pub(crate) fn subscribe_partial(
        &self,
        stream: StreamId,
        options: &SubscribeOptions,
        consume: Consume,
    ) -> Result<SubscriptionId> {
        self.state().subscribe(stream, options, consume)
    }

    /// As [`Hub::unsubscribe`](crate::Hub::unsubscribe).
    pub fn unsubscribe(&self, id: &SubscriptionId) {
        self.state().unsubscribe(id);
    }

    /// As [`Hub::pull`](crate::Hub::pull).
    ///
    /// # Errors
    /// As there.
    pub fn pull(&self, stream: StreamId, options: &PullOptions) -> Result<Pull> {
        Pull::new(self.state(), stream, options)
    }

    /// Appends by `append`, and returns after the inline subscriptions of the stream were called with that.
    ///
    /// # Errors
    /// As `append`, and [`Error::Closed`] once it is closed.
    pub fn append<E: From<Error>>(
        &self,
        stream: StreamId,
        append: impl FnOnce() -> Result<Appended, E>,
    ) -> Result<Appended, E> {
        self.state().append(stream, append)
    }

    /// Returns after the inline subscriptions of the stream were called with what is committed up to `upto`.
    pub fn deliver(&self, stream: StreamId, upto: SeqId) {
        let state = self.state();
        state.deliver(stream, upto.min(state.feed.committed(stream)));
    }

    /// As [`Hub::status`](crate::Hub::status).
    #[must_use]
    pub fn status(&self, id: &SubscriptionId) -> Option<SubscriptionStatus> {
        self.state().status(id)
    }

    /// As [`Hub::statuses`](crate::Hub::statuses).
    #[must_use]
    pub fn statuses(&self) -> Vec<SubscriptionStatus> {
        self.state().statuses()
    }

    /// As [`Hub::evicted_statuses`](crate::Hub::evicted_statuses).
    #[must_use]
    pub fn evicted_statuses(&self) -> u64 {
        self.state().scheduler().evicted_statuses()
    }

    /// The streams of the subscriptions that are not over, and of pulls.
    #[must_use]
    pub fn streams(&self) -> Vec<StreamId> {
        self.state().dispatcher.streams()
    }

    /// As [`Hub::close`](crate::Hub::close).
    pub fn close(&self) {
        self.state().close();
    }

    pub(super) fn state(&self) -> &Arc<HubState> {
        &self.handle.state
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.state.close();
    }
}

impl fmt::Debug for Subscriptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscriptions").field("feed", &self.state().feed).finish_non_exhaustive()
    }
}
