//! How a run ends that is not the last one, and how a pull begins to wait.

use std::sync::Arc;
use std::time::Duration;

use super::ends::EndWaiter;
use super::{Feed, FeedReader, Locked, Phase, PullWaker, ReaderCache, Scheduler, Source, Subscription, Work};
use crate::ids::SeqId;
use crate::sync::atomic::Ordering;
use crate::sync::{Instant, thread};

/// How a run ends that is not the last one.
pub(in crate::hub) enum Rest {
    /// Nothing was there at the last look.
    Idle,
    /// There may be more.
    Queued,
    /// After a failure.
    Pause(Duration),
}

/// What becomes of a run that wants to rest.
pub(in crate::hub) enum Rested {
    Done,
    /// There is more to see.
    RunOn(Box<Work>),
    /// It was told to leave.
    Leave(Box<Work>),
}

impl Scheduler {
    /// The end of a run on this thread.
    pub(in crate::hub) fn rest(
        &self,
        feed: &dyn Feed,
        subscription: &Subscription,
        mut work: Box<Work>,
        how: &Rest,
    ) -> Rested {
        let (key, me) = (subscription.key, thread::current().id());
        let mut locked = self.lock();
        if locked.schedule.slots.get(key).is_some_and(|slot| slot.leave.is_some()) {
            return Rested::Leave(work);
        }
        if let Rest::Idle = how {
            let end = subscription.config.end;
            if subscription.notified.load(Ordering::Acquire)
                || end.is_some_and(|end| locked.await_end(feed, end, EndWaiter::Subscription(key)))
            {
                return Rested::RunOn(work);
            }
        }
        let stale = locked.cache_reader(&mut work.source, &subscription.cache);
        *subscription.work.lock() = Some(work);
        match how {
            Rest::Idle => locked.schedule.set_phase(key, me, Phase::Idle),
            Rest::Queued => {
                locked.schedule.enqueue(key);
                locked.dispatch();
            }
            Rest::Pause(pause) => {
                let until = Instant::now() + *pause;
                locked.schedule.set_phase(key, me, Phase::Paused(until));
                locked.schedule.timer.add_pause(until, key);
                locked.wake_timer(until);
                if !locked.schedule.timer.runs {
                    // No thread could be started. The next commit is the next try.
                    subscription.notified.swap(false, Ordering::AcqRel);
                    locked.schedule.resume(key);
                }
            }
        }
        drop(locked);
        drop(stale);
        self.changed.notify_all();
        Rested::Done
    }

    /// Before a pull waits. False if there is something to look at already.
    pub(in crate::hub) fn rest_pull(
        &self,
        feed: &dyn Feed,
        end: Option<SeqId>,
        waker: &Arc<PullWaker>,
        source: &mut Source,
        cache: &Arc<ReaderCache>,
    ) -> bool {
        let mut locked = self.lock();
        if feed.is_read_only() || end.is_some() {
            // Only the timer would tell. Without a thread for it the wait may last longer than it has to.
            let _ = locked.start_timer();
        }
        if end.is_some_and(|end| locked.await_end(feed, end, EndWaiter::Pull(Arc::clone(waker)))) {
            return false;
        }
        let stale = locked.cache_reader(source, cache);
        drop(locked);
        drop(stale);
        true
    }

    /// A pull no longer waits for its end.
    pub(in crate::hub) fn forget_end(&self, end: SeqId, key: u64) {
        self.lock().schedule.ends.remove(end, key);
    }
}

impl Locked<'_> {
    /// Waits for the log to reach `end`. True if it is there already.
    fn await_end(&mut self, feed: &dyn Feed, end: SeqId, waiter: EndWaiter) -> bool {
        self.schedule.ends.insert(end, waiter.clone());
        let reached = self.announce_end(feed, end);
        if reached {
            self.schedule.ends.remove(end, waiter.key());
        }
        reached
    }

    /// Puts a reader where the timer takes it away after a while. Returns it if there is no timer.
    fn cache_reader(&mut self, source: &mut Source, cache: &Arc<ReaderCache>) -> Option<Box<dyn FeedReader>> {
        source.rest(cache);
        if !self.schedule.timer.runs || self.scheduler.is_shut() {
            return cache.take();
        }
        if cache.list() {
            let due = self.schedule.timer.list_cache(cache);
            self.wake_timer(due);
        }
        None
    }
}
