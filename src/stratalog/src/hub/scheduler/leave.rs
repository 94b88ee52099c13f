//! How a subscription leaves, and the hub ends.

use super::schedule::Dismissed;
use super::{Scheduler, Slot, Subscription, Terminal};
use crate::sync::atomic::Ordering;
use crate::sync::thread;

impl Scheduler {
    /// Takes a subscription out of service.
    pub(in crate::hub) fn dismiss(&self, subscription: &Subscription, how: Terminal) -> Dismissed {
        self.lock().schedule.dismiss(subscription.key, how)
    }

    /// A subscription without a callback is over. Those that wait for that are told after `before_told`.
    pub(in crate::hub) fn retire(
        &self,
        subscription: &Subscription,
        how: Terminal,
        before_told: impl FnOnce(),
    ) {
        self.lock().schedule.retire(subscription.key, how);
        before_told();
        self.changed.notify_all();
    }

    /// Waits until a subscription does not run, unless that would never be.
    pub(in crate::hub) fn await_stop(&self, subscription: &Subscription) {
        let (key, me) = (subscription.key, thread::current().id());
        let mut locked = self.lock();
        if locked.schedule.begin_wait(me, key) {
            while locked.schedule.is_running(key) {
                locked.schedule.wait(&self.changed);
            }
            locked.schedule.waits.end(me);
        }
    }

    /// Nothing is called back any more, and the threads end.
    pub(in crate::hub) fn shut(&self) {
        let mut locked = self.lock();
        self.shut.store(true, Ordering::SeqCst);
        locked.schedule.shut();
        drop(locked);
        self.timer_woken.notify_all();
        self.changed.notify_all();
    }

    /// Waits until nothing runs and all threads have ended.
    pub(in crate::hub) fn await_rest(&self) {
        let mut locked = self.lock();
        while locked.schedule.threads > 0 || locked.schedule.slots.iter().any(Slot::is_running) {
            locked.schedule.wait(&self.changed);
        }
    }
}
