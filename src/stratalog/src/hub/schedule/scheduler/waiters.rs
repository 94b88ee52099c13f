//! Blocks the threads that wait for a subscription to reach a position, or to stop.

use super::Scheduler;
use crate::error::Result;
use crate::hub::consumer::{Phase, Subscription, in_callback};
use crate::ids::SeqId;
use crate::sync::atomic::{Ordering, fence};
use crate::sync::{Instant, thread};

/// The number of consecutive failures that ends a wait without a timeout.
pub(crate) const MAX_AWAITED_ATTEMPTS: u32 = 10;

impl Scheduler {
    /// Waits for a subscription to reach `upto`, or claims it if no other thread is running it.
    ///
    /// Returns `true` if the subscription was claimed, in which case the caller must run it.
    pub(crate) fn claim_or_wait(&self, subscription: &Subscription, upto: SeqId) -> bool {
        let current = thread::current().id();
        let mut table = self.table.lock();
        while subscription.position() < upto && !subscription.is_cancelled() {
            // Retries are left to the workers, because each may take as long as a connection's timeout.
            if subscription.failed_attempts() > 0 {
                return false;
            }
            if table.claim(subscription.key, current) {
                return true;
            }
            // A callback must not block here, since the other thread may be waiting for it. The commit has
            // set `notified`, so the records will still be delivered.
            if !table.is_running(subscription.key) || in_callback() {
                return false;
            }
            self.position_waiters.fetch_add(1, Ordering::Relaxed);
            // Pairs with the fence in `notify_position_waiters`.
            fence(Ordering::SeqCst);
            if subscription.position() < upto {
                table.wait(&self.changed);
            }
            self.position_waiters.fetch_sub(1, Ordering::Relaxed);
        }
        false
    }

    /// Ends any linger, and blocks until the subscription reaches `upto`, is cancelled or `deadline` passes.
    ///
    /// Fails if the hub has no worker and cannot start one. Also fails if the subscription is failing at the
    /// deadline or, without one, keeps failing.
    ///
    /// Returns `true` early if the caller must save the cursor, because only a later batch's callback is holding that up.
    pub(crate) fn wait_for(
        &self,
        subscription: &Subscription,
        upto: SeqId,
        deadline: Option<Instant>,
    ) -> Result<bool> {
        // The cause of earlier failures may be gone, so at least one more attempt has to fail.
        let max_attempts = MAX_AWAITED_ATTEMPTS.max(subscription.failed_attempts().saturating_add(1));
        subscription.awaited.fetch_max(upto.0, Ordering::SeqCst);
        // An idle subscription must also run, so that its position passes the records of other streams.
        subscription.notified.swap(true, Ordering::AcqRel);
        let mut table = self.table.lock();
        table.wake(subscription.key);
        self.dispatch(&mut table);
        if table.workers.is_empty() && table.phase(subscription.key) == Some(Phase::Queued) {
            table.workers.error.clone().map_or(Ok(()), Err)?;
        }
        self.position_waiters.fetch_add(1, Ordering::Relaxed);
        // Pairs with the fence in `notify_position_waiters`.
        fence(Ordering::SeqCst);
        let mut timed_out = false;
        let result = loop {
            if subscription.has_finished(upto) || subscription.is_cancelled() {
                break Ok(false);
            }
            if subscription.take_offered_save(upto) {
                break Ok(true);
            }
            match deadline {
                Some(_) if timed_out => break subscription.check_failures(1).map(|()| false),
                Some(deadline) => timed_out = table.wait_until(&self.changed, deadline),
                None => match subscription.check_failures(max_attempts) {
                    Ok(()) => table.wait(&self.changed),
                    Err(error) => break Err(error),
                },
            }
        };
        self.position_waiters.fetch_sub(1, Ordering::Relaxed);
        result
    }

    /// Wakes the threads that are waiting for a subscription's position to advance.
    pub(crate) fn notify_position_waiters(&self) {
        // Pairs with the fence in `claim_or_wait`: either we see the waiter, or it sees the new position.
        fence(Ordering::SeqCst);
        if self.position_waiters.load(Ordering::Relaxed) > 0 {
            drop(self.table.lock());
            self.changed.notify_all();
        }
    }

    /// Blocks until the subscription is no longer running, unless that would deadlock.
    pub(crate) fn wait_until_stopped(&self, subscription: &Subscription) {
        let key = subscription.key;
        let current = thread::current().id();
        let mut table = self.table.lock();
        if !table.would_deadlock(current, key) {
            table.waits_for.insert(current, key);
            while table.is_running(key) {
                table.wait(&self.changed);
            }
            table.waits_for.remove(&current);
        }
    }
}
