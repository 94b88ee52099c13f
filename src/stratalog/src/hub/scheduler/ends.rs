//! Which subscriptions and pulls wait for the log to reach the SeqId at which they end.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::PullWaker;
use crate::ids::SeqId;

/// Told when the log has reached a SeqId, with records of any stream.
#[derive(Debug, Clone)]
pub(super) enum EndWaiter {
    Subscription(u64),
    Pull(Arc<PullWaker>),
}

impl EndWaiter {
    pub(super) fn key(&self) -> u64 {
        match self {
            EndWaiter::Subscription(key) => *key,
            EndWaiter::Pull(waker) => waker.key(),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct EndWaiters {
    by_end: BTreeMap<(SeqId, u64), EndWaiter>,
}

impl EndWaiters {
    pub(super) fn insert(&mut self, end: SeqId, waiter: EndWaiter) {
        self.by_end.insert((end, waiter.key()), waiter);
    }

    pub(super) fn remove(&mut self, end: SeqId, key: u64) {
        self.by_end.remove(&(end, key));
    }

    pub(super) fn clear(&mut self) {
        self.by_end.clear();
    }

    pub(super) fn first_end(&self) -> Option<SeqId> {
        self.by_end.first_key_value().map(|((end, _), _)| *end)
    }

    /// One whose end is reached.
    pub(super) fn pop_reached(&mut self, committed: SeqId) -> Option<EndWaiter> {
        let first = self.by_end.first_entry().filter(|first| first.key().0 <= committed)?;
        Some(first.remove())
    }
}
