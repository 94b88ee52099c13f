//! Wakes the consumers that wait for the end of their range, which a commit to any stream can reach.

use std::sync::Arc;
use std::time::Duration;

use super::Scheduler;
use super::table::{EndWaiter, Table};
use crate::error::Result;
use crate::hub::consumer::{Phase, PullWaker};
use crate::hub::source::AnyLog;
use crate::ids::SeqId;
use crate::sync::Instant;
use crate::sync::atomic::{Ordering, fence};

/// The maximum delay in detecting that commits to other streams have reached the end of a range.
const END_CHECK_DELAY: Duration = Duration::from_millis(2);

impl Scheduler {
    /// Schedules a check for bounded ranges that the latest commit may have completed.
    pub(crate) fn log_advanced(&self) {
        // Pairs with the fence in `watch_end`.
        fence(Ordering::SeqCst);
        if self.has_end_waiters.load(Ordering::Relaxed) && self.has_end_waiters.swap(false, Ordering::AcqRel)
        {
            let mut table = self.table.lock();
            // Keep an existing deadline, or a steady flow of commits would postpone the check forever.
            let deadline = *table.deadlines.end_check.get_or_insert(Instant::now() + END_CHECK_DELAY);
            self.wake_timer(&mut table, deadline);
        }
    }

    /// Prepares a pull consumer to wait. Returns `false` if the log has already reached `end`.
    pub(crate) fn suspend_pull(
        &self,
        log: &dyn AnyLog,
        end: Option<SeqId>,
        waker: &Arc<PullWaker>,
    ) -> Result<bool> {
        let mut table = self.table.lock();
        if log.is_read_only() || end.is_some() {
            // These wakeups come from the timer.
            self.start_timer(&mut table)?;
            self.timer.check()?;
        }
        let waiter = || EndWaiter::Pull(Arc::clone(waker));
        Ok(end.is_none_or(|end| self.add_end_waiter(&mut table, log, end, waker.key, waiter())))
    }

    /// Registers `waiter` to be woken when the log reaches `end`. Returns `false` if it already has.
    pub(super) fn add_end_waiter(
        &self,
        table: &mut Table,
        log: &dyn AnyLog,
        end: SeqId,
        key: u64,
        waiter: EndWaiter,
    ) -> bool {
        // A poll wakes every consumer, and some have to wait for `end` even after it is committed.
        if log.is_read_only() {
            return true;
        }
        if self.watch_end(log, end) {
            return false;
        }
        table.end_waiters.insert((end, key), waiter);
        true
    }

    pub(crate) fn remove_end_waiter(&self, end: SeqId, key: u64) {
        self.table.lock().end_waiters.remove(&(end, key));
    }

    /// Asks the next commit to wake the timer. Returns `true` if the log has already reached `end`.
    ///
    /// The caller must hold the lock.
    fn watch_end(&self, log: &dyn AnyLog, end: SeqId) -> bool {
        self.has_end_waiters.store(true, Ordering::SeqCst);
        // Pairs with the fence in `log_advanced`: either the commit sees the flag, or we see the commit.
        fence(Ordering::SeqCst);
        log.log_committed() >= end
    }

    /// Queues the subscriptions whose end the log has reached. Returns the pull consumers to wake.
    pub(super) fn wake_end_waiters(&self, table: &mut Table, log: &dyn AnyLog) -> Vec<Arc<PullWaker>> {
        let mut pulls = Vec::new();
        while let Some(entry) = table.end_waiters.first_entry() {
            let (end, key) = *entry.key();
            if log.log_committed() < end && !self.watch_end(log, end) {
                break;
            }
            match entry.remove() {
                EndWaiter::Pull(waker) => pulls.push(waker),
                EndWaiter::Subscription if table.phase(key).is_some_and(Phase::awaits_records) => {
                    table.enqueue(key)
                }
                EndWaiter::Subscription => {}
            }
        }
        self.dispatch(table);
        pulls
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_commit_does_not_postpone_end_check() {
        let scheduler = Scheduler::new(
            crate::options::DEFAULT_CALLBACK_THREADS,
            crate::pool::WeakPool::default(),
            Box::new(drop),
        );
        let deadline_after_commit = || {
            scheduler.has_end_waiters.store(true, Ordering::SeqCst);
            scheduler.log_advanced();
            scheduler.table.lock().deadlines.end_check
        };
        let first = deadline_after_commit();
        assert!(first.is_some());
        assert_eq!(deadline_after_commit(), first);
    }
}
