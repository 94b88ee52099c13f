//! One attempt to consume a collection.

use crate::hub::{AnyLog, Health, Incarnation};
use crate::ingest::backend::CursorState;
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::{Instant, Mutex};
use crate::{Error, StreamName, Subscription, SubscriptionState};

/// The subscription to a collection, or the failure to start one.
pub(super) struct Member {
    pub(super) collection: StreamName,
    pub(super) incarnation: Incarnation,
    pub(super) started_at: Instant,
    /// Whether the supervisor has decided to replace the member.
    is_dismissed: AtomicBool,
    /// The start of the newest check that the collection still exists, and that nobody else has moved its cursor.
    pub(super) checked_at: Mutex<Option<Instant>>,
    pub(super) subscription: Result<Subscription, Failure>,
}

/// The reason why a subscription did not start.
pub(super) struct Failure {
    pub(super) error: Error,
    /// The number of consecutive attempts that have failed.
    pub(super) attempts: u32,
    /// The time of the next attempt, or `None` if it could not succeed.
    pub(super) retry_at: Option<Instant>,
}

impl Member {
    pub(super) fn new(
        collection: StreamName,
        incarnation: Incarnation,
        subscription: Result<Subscription, Failure>,
    ) -> Self {
        let (is_dismissed, checked_at) = (AtomicBool::new(false), Mutex::new(None));
        Member { collection, incarnation, started_at: Instant::now(), is_dismissed, checked_at, subscription }
    }

    /// Makes the member obsolete.
    pub(super) fn dismiss(&self) {
        self.is_dismissed.store(true, Ordering::SeqCst);
    }

    /// Returns whether the collection has been deleted, or must be consumed from wherever its cursor is now.
    pub(super) fn is_obsolete(&self, log: &dyn AnyLog) -> bool {
        self.is_dismissed.load(Ordering::SeqCst)
            || self.incarnation.check(log).is_err()
            || self.subscription.as_ref().is_ok_and(Subscription::is_displaced)
    }

    /// Makes the member obsolete if its cursor, whose `state` has been read since it started, was moved by someone else.
    pub(super) fn compare_cursor(&self, state: &CursorState) {
        self.subscription.iter().for_each(|subscription| subscription.displace_if_moved(state));
    }

    /// Returns the number of consecutive attempts to subscribe that have failed, up to this one.
    pub(super) fn failed_starts(&self) -> u32 {
        self.subscription.as_ref().map_or_else(|failure| failure.attempts, |_| 0)
    }

    pub(super) fn health(&self) -> Health {
        match &self.subscription {
            Ok(subscription) => subscription.health(),
            Err(Failure { error, retry_at, .. }) => Health {
                trouble: Some(retry_at.map_or(SubscriptionState::Stopped, |_| SubscriptionState::Retrying)),
                error: Some(error.to_string()),
                ..Health::default()
            },
        }
    }
}
