//! Runs on the thread that appends, and waits for those on other threads.

use std::sync::Arc;

use super::{Scheduler, Subscription};
use crate::hub::reentrancy;
use crate::ids::SeqId;
use crate::sync::atomic::{Ordering, fence};
use crate::sync::thread;

impl Scheduler {
    /// This thread is about to run these: no worker needs to be woken for them.
    pub(in crate::hub) fn announce(&self, subscriptions: &[Arc<Subscription>]) {
        let mut locked = self.lock();
        for subscription in subscriptions {
            if let Some(slot) = locked.schedule.slots.get_mut(subscription.key) {
                slot.helpers += 1;
            }
        }
    }

    /// The reverse of [`announce`](Self::announce).
    pub(in crate::hub) fn withdraw(&self, subscriptions: &[Arc<Subscription>]) {
        let mut locked = self.lock();
        for subscription in subscriptions {
            let Some(slot) = locked.schedule.slots.get_mut(subscription.key) else { continue };
            slot.helpers = slot.helpers.saturating_sub(1);
            // Notified by a commit that is not the helpers' own, and left to them.
            if subscription.notified.load(Ordering::Acquire) {
                locked.schedule.wake(subscription.key);
            }
        }
        locked.dispatch();
    }

    /// Waits until a subscription has come to `upto`. True if it must run on this thread for that, and
    /// counts as running on it.
    pub(in crate::hub) fn await_position(&self, subscription: &Subscription, upto: SeqId) -> bool {
        let me = thread::current().id();
        let mut locked = self.lock();
        while subscription.position() < upto && !subscription.is_leaving() {
            if locked.schedule.seize(subscription.key, me) {
                return true;
            }
            // In a callback it must not wait: the other thread may wait for that very callback. The
            // commit has notified the subscription, so it looks again.
            if !locked.schedule.is_running(subscription.key) || reentrancy::in_callback() {
                return false;
            }
            self.position_waiters.fetch_add(1, Ordering::Relaxed);
            // Pairs with the fence in `position_moved`.
            fence(Ordering::SeqCst);
            if subscription.position() < upto {
                locked.schedule.wait(&self.changed);
            }
            self.position_waiters.fetch_sub(1, Ordering::Relaxed);
        }
        false
    }

    /// Tells the threads that wait for a position.
    pub(in crate::hub) fn position_moved(&self) {
        // Pairs with the fence of the thread that waits: this sees that it waits, or it sees the position.
        fence(Ordering::SeqCst);
        if self.position_waiters.load(Ordering::Relaxed) > 0 {
            drop(self.lock());
            self.changed.notify_all();
        }
    }
}
