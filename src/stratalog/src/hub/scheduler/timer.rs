//! The hub's one thread that keeps the time: pauses after failures, ends that were reached, readers that
//! were idle for too long, jobs that need another worker.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::ends::EndWaiter;
use super::{Feed, FeedReader, Locked, Phase, PullWaker, ReaderCache, Role, Scheduler};
use crate::ids::SeqId;
use crate::sync::Instant;
use crate::sync::atomic::{Ordering, fence};

/// An idle subscription keeps its reader, and so the map of a segment, for this long.
const CACHE_TIME: Duration = Duration::from_secs(1);

/// How late it may be noticed that other streams' records took the log past an end.
const END_DELAY: Duration = Duration::from_millis(2);

/// A worker that could not be started is tried again after this.
const START_RETRY: Duration = Duration::from_millis(20);
/// Workers are started one by one: the first may be all that was needed.
const START_STEP: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub(super) struct TimerState {
    pub(super) runs: bool,
    /// When it will look next; `None`: only when it is woken.
    pub(super) due: Option<Instant>,
    pauses: BTreeSet<(Instant, u64)>,
    pub(super) ends_due: Option<Instant>,
    cached: VecDeque<(Instant, Weak<ReaderCache>)>,
}

impl TimerState {
    pub(super) fn add_pause(&mut self, until: Instant, key: u64) {
        self.pauses.insert((until, key));
    }

    pub(super) fn forget_pause(&mut self, until: Instant, key: u64) {
        self.pauses.remove(&(until, key));
    }

    pub(super) fn forget_pauses(&mut self) {
        self.pauses.clear();
    }

    fn pop_pause(&mut self, now: Instant) -> Option<(Instant, u64)> {
        let first = self.pauses.first().copied().filter(|(until, _)| *until <= now)?;
        self.pauses.remove(&first);
        Some(first)
    }

    /// Takes `cache` away after a while. Returns when.
    pub(super) fn list_cache(&mut self, cache: &Arc<ReaderCache>) -> Instant {
        let due = Instant::now() + CACHE_TIME;
        self.cached.push_back((due, Arc::downgrade(cache)));
        due
    }

    fn expired_readers(&mut self, now: Instant) -> Vec<Box<dyn FeedReader>> {
        let mut stale = Vec::new();
        while let Some((_, cache)) = self.cached.pop_front_if(|(due, _)| *due <= now) {
            let Some(held) = cache.upgrade() else { continue };
            // Shortly after the machine has started there is no such time before.
            let before = now.checked_sub(CACHE_TIME).unwrap_or(now);
            if let Some(since) = held.expire(before, &mut stale) {
                self.cached.push_back((since + CACHE_TIME, cache));
            }
        }
        stale
    }

    fn next_due(&self) -> Option<Instant> {
        let pause = self.pauses.first().map(|(due, _)| *due);
        let cached = self.cached.front().map(|(due, _)| *due);
        [pause, self.ends_due, cached].into_iter().flatten().min()
    }
}

/// The timer's thread.
pub(in crate::hub) struct Timer<'a> {
    scheduler: &'a Scheduler,
    /// When to try again to start a worker, after that failed.
    retry_start: Option<Instant>,
}

impl<'a> Timer<'a> {
    pub(in crate::hub) fn new(scheduler: &'a Scheduler) -> Self {
        Timer { scheduler, retry_start: None }
    }

    /// Does what is due; false if the hub is closed.
    pub(in crate::hub) fn tick(&self, feed: &dyn Feed) -> bool {
        let mut locked = self.scheduler.lock();
        if self.scheduler.is_shut() {
            return false;
        }
        let now = Instant::now();
        while let Some((until, key)) = locked.schedule.timer.pop_pause(now) {
            if locked.schedule.phase(key) == Some(Phase::Paused(until)) {
                locked.schedule.enqueue(key);
            }
        }
        let mut reached = Vec::new();
        if locked.schedule.timer.ends_due.is_some_and(|due| due <= now) {
            locked.schedule.timer.ends_due = None;
            reached = locked.wake_at_ends(feed);
        }
        let stale = locked.schedule.timer.expired_readers(now);
        drop(locked);
        // Users' wakers, and maybe the last hold on a map: not under a lock.
        reached.iter().for_each(|pull| pull.wake());
        drop(stale);
        true
    }

    /// Starts a worker if one is due, and waits for what is due next; `poll_due` at the latest.
    pub(in crate::hub) fn sleep(&mut self, poll_due: Option<Instant>) {
        let mut locked = self.scheduler.lock();
        // It may have been shut meanwhile, while nothing waited here.
        if self.scheduler.is_shut() {
            return;
        }
        if locked.schedule.workers.has_idle() {
            locked.dispatch();
        }
        let now = Instant::now();
        let mut worker_due = locked.worker_due();
        if worker_due.is_some_and(|due| due <= now) && self.retry_start.is_none_or(|due| due <= now) {
            self.retry_start = locked.spawn(Role::Worker).err().map(|_| now + START_RETRY);
            worker_due = locked.worker_due().map(|due| due.max(now + START_STEP));
        }
        if let Some(retry) = self.retry_start {
            worker_due = worker_due.map(|due| due.max(retry));
        }
        let due = [worker_due, locked.schedule.timer.next_due(), poll_due].into_iter().flatten().min();
        locked.schedule.timer.due = due;
        // A wake-up may bring the time forward, never back.
        match due {
            Some(due) => drop(locked.schedule.wait_until(&self.scheduler.timer_woken, due)),
            None => locked.schedule.wait(&self.scheduler.timer_woken),
        }
    }

    /// The thread ends.
    pub(in crate::hub) fn end(self) {
        let mut locked = self.scheduler.lock();
        locked.schedule.timer.runs = false;
        // No timer comes back to them.
        let cached = std::mem::take(&mut locked.schedule.timer.cached);
        drop(locked);
        let stale: Vec<_> = cached.iter().filter_map(|(_, cache)| cache.upgrade()?.take()).collect();
        drop(stale);
    }
}

impl Scheduler {
    /// The log's newest SeqId moved: the timer looks which ends it has reached.
    pub(in crate::hub) fn log_moved(&self) {
        // Pairs with the fence in `announce_end`.
        fence(Ordering::SeqCst);
        if self.ends_awaited.load(Ordering::Relaxed) && self.ends_awaited.swap(false, Ordering::AcqRel) {
            let mut locked = self.lock();
            // A later commit does not put the look off.
            let due = *locked.schedule.timer.ends_due.get_or_insert(Instant::now() + END_DELAY);
            locked.wake_timer(due);
        }
    }
}

impl Locked<'_> {
    /// Wakes the subscriptions whose end the log has reached. Returns the pulls to wake.
    fn wake_at_ends(&mut self, feed: &dyn Feed) -> Vec<Arc<PullWaker>> {
        let mut pulls = Vec::new();
        loop {
            while let Some(waiter) = self.schedule.ends.pop_reached(feed.committed_in_all()) {
                match waiter {
                    EndWaiter::Pull(waker) => pulls.push(waker),
                    EndWaiter::Subscription(key) => {
                        if self.schedule.phase(key) == Some(Phase::Idle) {
                            self.schedule.enqueue(key);
                        }
                    }
                }
            }
            let Some(next) = self.schedule.ends.first_end() else { break };
            if !self.announce_end(feed, next) {
                break;
            }
        }
        self.dispatch();
        pulls
    }

    /// True if the log is at `end` already. Otherwise the commit that reaches it tells the timer.
    pub(super) fn announce_end(&self, feed: &dyn Feed, end: SeqId) -> bool {
        self.scheduler.ends_awaited.store(true, Ordering::SeqCst);
        // Pairs with the fence of the commit: it sees the wish, or this sees the commit.
        fence(Ordering::SeqCst);
        feed.committed_in_all() >= end
    }

    fn worker_due(&self) -> Option<Instant> {
        let queue = &self.schedule.queue;
        let (since, progress) = queue.waits_since().zip(queue.last_progress())?;
        self.schedule.workers.next_due(since, progress)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hub::HubOptions;

    #[test]
    fn a_later_commit_does_not_put_off_the_look_at_ends() {
        let scheduler = Scheduler::new(&HubOptions::new(), Box::new(drop));
        let due_after_a_commit = || {
            scheduler.ends_awaited.store(true, Ordering::SeqCst);
            scheduler.log_moved();
            scheduler.lock().schedule.timer.ends_due
        };
        let first = due_after_a_commit();
        assert!(first.is_some());
        assert_eq!(due_after_a_commit(), first);
    }
}
