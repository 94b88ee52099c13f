//! Takes subscriptions out of service: one of them, or all.

use std::sync::Arc;

use super::callback::discard;
use super::id::SubscriptionId;
use super::reentrancy::{self, Entered};
use super::slot::Terminal;
use super::state::HubState;
use super::subscription::{Subscription, Work};
use crate::log::append::outcome::in_a_waker;

impl HubState {
    /// When it returns the callback does not run and will not; but a call from inside it or a waker, and a
    /// call that would wait in a circle, returns at once, and no call of the callback follows.
    pub(super) fn unsubscribe(&self, id: &SubscriptionId) {
        // Nothing is called in a forked child, and nothing there would end a wait.
        if self.feed.check_process().is_err() {
            return;
        }
        let Some((subscription, _)) = self.scheduler().find(id) else { return };
        if !self.remove(&subscription, Terminal::Unsubscribed) && !in_a_waker() {
            self.scheduler().await_stop(&subscription);
        }
    }

    /// Takes it out of service. False if it leaves only after the call it is in.
    pub(super) fn remove(&self, subscription: &Arc<Subscription>, how: Terminal) -> bool {
        let dismissed = self.scheduler().dismiss(subscription, how);
        if !dismissed.runs {
            self.retire(subscription, dismissed.work, how);
        }
        !dismissed.runs
    }

    /// A subscription that does not run, or counts as running on this thread, is over. Its callback and
    /// its reader are dropped without a lock: the callback's destructor is the user's code, and the reader
    /// may be the last to hold a map.
    pub(super) fn retire(&self, subscription: &Subscription, work: Option<Box<Work>>, how: Terminal) {
        let entered = Entered::callback();
        discard(work);
        drop(entered);
        self.scheduler().retire(subscription, how, || self.dispatcher.interest.remove(subscription));
        discard(subscription.cache.take());
    }

    /// Nothing is called back any more, and the threads end. Waits for both, but not from inside a
    /// callback or a waker, which would wait for itself.
    pub(super) fn close(&self) {
        if self.feed.check_process().is_err() {
            return;
        }
        self.dispatcher.shut();
        self.dispatcher.interest.clear();
        for (subscription, phase) in self.scheduler().all() {
            if phase.is_over() && subscription.has_callback() {
                self.remove(&subscription, Terminal::Closed);
            }
        }
        if !reentrancy::in_callback_or_thread_of(self.number) {
            self.scheduler().await_rest();
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.scheduler().is_shut()
    }
}
