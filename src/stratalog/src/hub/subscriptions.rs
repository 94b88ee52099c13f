//! The owning handle to a hub's state, shared by `Hub` and the ingest layer.

use std::sync::Arc;
use std::time::Duration;

use super::feed::Feed;
use super::options::{HubOptions, PullOptions, SubscribeOptions};
use super::pull::Pull;
use super::state::HubState;
use super::subscription::{Consume, SubscriptionId, SubscriptionStatus};
use crate::error::{Error, Result};
use crate::ids::{SeqId, StreamId};
use crate::log::Appended;

/// The subscriptions to a [`Feed`]. Methods behave like their counterparts on [`Hub`](crate::Hub).
#[derive(Clone)]
pub(crate) struct Subscriptions(Arc<CloseOnDrop>);

/// Ends all subscriptions when the last handle is dropped, even though workers still reference the state.
struct CloseOnDrop(Arc<HubState>);

impl Subscriptions {
    pub(crate) fn new(feed: Arc<dyn Feed>, options: &HubOptions) -> Result<Self> {
        options.validate()?;
        Ok(Subscriptions(Arc::new(CloseOnDrop(HubState::new(feed, options)))))
    }

    /// Subscribes a callback that may acknowledge only a prefix of each batch.
    pub(crate) fn subscribe_partial(
        &self,
        stream: StreamId,
        options: &SubscribeOptions,
        consume: Consume,
    ) -> Result<SubscriptionId> {
        self.state().subscribe(stream, options, consume)
    }

    pub(crate) fn unsubscribe(&self, id: &SubscriptionId) {
        self.state().unsubscribe(id);
    }

    pub(crate) fn pull(&self, stream: StreamId, options: &PullOptions) -> Result<Pull> {
        Pull::new(self.state(), stream, options)
    }

    /// Calls `append`, then delivers its records to the stream's inline subscriptions.
    pub(crate) fn append<E: From<Error>>(
        &self,
        stream: StreamId,
        append: impl FnOnce() -> Result<Appended, E>,
    ) -> Result<Appended, E> {
        self.state().append(stream, append)
    }

    pub(crate) fn deliver(&self, stream: StreamId, upto: SeqId) {
        let state = self.state();
        state.deliver(stream, upto.min(state.feed.committed(stream)));
    }

    pub(crate) fn wait_for(
        &self,
        id: &SubscriptionId,
        seq_id: SeqId,
        timeout: Option<Duration>,
    ) -> Result<bool> {
        self.state().wait_for(id, seq_id, timeout)
    }

    /// Returns the stream that a subscription delivers, or `None` if the ID is unknown.
    pub(crate) fn stream(&self, id: &SubscriptionId) -> Option<StreamId> {
        self.state().scheduler().find(id).map(|(subscription, _)| subscription.stream)
    }

    pub(crate) fn status(&self, id: &SubscriptionId) -> Option<SubscriptionStatus> {
        self.state().status(id)
    }

    pub(crate) fn statuses(&self) -> Vec<SubscriptionStatus> {
        self.state().statuses()
    }

    pub(crate) fn evicted_statuses(&self) -> u64 {
        self.state().scheduler().evicted_statuses()
    }

    pub(crate) fn close(&self) {
        self.state().close();
    }

    pub(super) fn state(&self) -> &Arc<HubState> {
        &self.0.0
    }
}

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}
