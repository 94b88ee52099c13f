//! Which subscriptions and pulls are interested in which stream.

use std::collections::HashMap;
use std::sync::Arc;

use super::lock_order;
use super::subscription::Subscription;
use super::waker::PullWaker;
use crate::ids::StreamId;
use crate::sync::OrderedRwLock;

/// Those that are interested in one stream.
#[derive(Debug, Clone, Default)]
pub(super) struct Interested {
    pub(super) threaded: Vec<Arc<Subscription>>,
    pub(super) inline: Vec<Arc<Subscription>>,
    pub(super) pulls: Vec<Arc<PullWaker>>,
}

impl Interested {
    fn is_empty(&self) -> bool {
        self.threaded.is_empty() && self.inline.is_empty() && self.pulls.is_empty()
    }

    fn list_of(&mut self, subscription: &Subscription) -> &mut Vec<Arc<Subscription>> {
        if subscription.is_inline() { &mut self.inline } else { &mut self.threaded }
    }
}

/// Each entry is replaced as a whole, so that it is read without the lock.
pub(super) struct InterestMap {
    by_stream: OrderedRwLock<HashMap<StreamId, Arc<Interested>>>,
}

impl InterestMap {
    pub(super) fn new() -> Self {
        InterestMap { by_stream: OrderedRwLock::new(lock_order::INTEREST, HashMap::new()) }
    }

    /// `None`, mostly.
    pub(super) fn of(&self, stream: StreamId) -> Option<Arc<Interested>> {
        self.by_stream.read().get(&stream).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<Interested>> {
        self.by_stream.read().values().cloned().collect()
    }

    pub(super) fn streams(&self) -> Vec<StreamId> {
        self.by_stream.read().keys().copied().collect()
    }

    pub(super) fn add(&self, subscription: &Arc<Subscription>) {
        self.change(subscription.stream, |interested| {
            interested.list_of(subscription).push(Arc::clone(subscription));
        });
    }

    pub(super) fn remove(&self, subscription: &Subscription) {
        self.change(subscription.stream, |interested| {
            interested.list_of(subscription).retain(|held| held.key != subscription.key);
        });
    }

    pub(super) fn add_pull(&self, stream: StreamId, waker: &Arc<PullWaker>) {
        self.change(stream, |interested| interested.pulls.push(Arc::clone(waker)));
    }

    pub(super) fn remove_pull(&self, stream: StreamId, waker: &Arc<PullWaker>) {
        self.change(stream, |interested| interested.pulls.retain(|held| !Arc::ptr_eq(held, waker)));
    }

    pub(super) fn clear(&self) {
        let all = std::mem::take(&mut *self.by_stream.write());
        drop(all);
    }

    fn change(&self, stream: StreamId, change: impl FnOnce(&mut Interested)) {
        let mut by_stream = self.by_stream.write();
        let interested = by_stream.entry(stream).or_default();
        change(Arc::make_mut(interested));
        if interested.is_empty() {
            by_stream.remove(&stream);
        }
    }
}
