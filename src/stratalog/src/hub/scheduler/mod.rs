//! Which subscription runs on which thread, and which thread waits for which. The scheduler owns the hub's
//! main lock.

mod ends;
mod inline;
mod leave;
mod queue;
mod rest;
mod schedule;
mod slots;
mod threads;
mod timer;
mod waits;
mod workers;

use std::fmt;
use std::sync::{Arc, Weak};

use super::feed::{Feed, FeedReader};
use super::id::SubscriptionId;
use super::lock_order;
use super::options::HubOptions;
use super::reader_cache::ReaderCache;
use super::slot::{Phase, Slot, Terminal};
use super::source::Source;
use super::subscription::{Subscription, Work};
use super::waker::PullWaker;
use crate::error::{Error, Result};
use crate::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use crate::sync::{Condvar, OrderedMutex, OrderedMutexGuard, thread};
use schedule::Schedule;

pub(super) use rest::{Rest, Rested};
pub(super) use threads::Role;
pub(super) use timer::Timer;
pub(super) use workers::Worker;

pub(super) struct Scheduler {
    schedule: OrderedMutex<Schedule>,
    /// A run ended, a thread ended, or a position moved while a thread waited for it.
    changed: Condvar,
    timer_woken: Condvar,
    /// The hub or the log was closed. Set under the lock.
    shut: AtomicBool,
    /// Threads that wait for a position.
    position_waiters: AtomicUsize,
    /// A subscription or pull waits for the log to reach a SeqId.
    ends_awaited: AtomicBool,
    this: Weak<Scheduler>,
    thread_body: Box<dyn Fn(Role) + Send + Sync>,
}

/// The scheduler with its lock held.
struct Locked<'a> {
    scheduler: &'a Scheduler,
    schedule: OrderedMutexGuard<'a, Schedule>,
}

impl Scheduler {
    /// `thread_body` is what the scheduler's threads run.
    pub(super) fn new(options: &HubOptions, thread_body: Box<dyn Fn(Role) + Send + Sync>) -> Arc<Self> {
        Arc::new_cyclic(|this| Scheduler {
            schedule: OrderedMutex::new(lock_order::SCHEDULE, Schedule::new(options)),
            changed: Condvar::new(),
            timer_woken: Condvar::new(),
            shut: AtomicBool::new(false),
            position_waiters: AtomicUsize::new(0),
            ends_awaited: AtomicBool::new(false),
            this: Weak::clone(this),
            thread_body,
        })
    }

    fn lock(&self) -> Locked<'_> {
        Locked { scheduler: self, schedule: self.schedule.lock() }
    }

    /// True if nothing is called back any more.
    pub(super) fn is_shut(&self) -> bool {
        self.shut.load(Ordering::SeqCst)
    }

    /// Takes on a subscription, which counts as running on this thread.
    pub(super) fn admit(&self, subscription: &Arc<Subscription>, needs_timer: bool) -> Result<()> {
        let mut locked = self.lock();
        if self.is_shut() {
            return Err(Error::Closed);
        }
        if !locked.schedule.slots.free_name(&subscription.id) {
            return Err(Error::NameInUse { name: subscription.id.as_str().to_owned() });
        }
        if let Some(holder) = locked.schedule.slots.holder_of_cursor(subscription) {
            return Err(subscription.cursor_in_use(holder));
        }
        if needs_timer {
            locked.start_timer()?;
        }
        locked.schedule.slots.add(Slot::running(Arc::clone(subscription), thread::current().id()));
        Ok(())
    }

    pub(super) fn find(&self, id: &SubscriptionId) -> Option<(Arc<Subscription>, Phase)> {
        let locked = self.lock();
        let slots = &locked.schedule.slots;
        let slot = slots.get(slots.key_of(id)?)?;
        Some((Arc::clone(&slot.subscription), slot.phase))
    }

    pub(super) fn all(&self) -> Vec<(Arc<Subscription>, Phase)> {
        let locked = self.lock();
        locked.schedule.slots.iter().map(|slot| (Arc::clone(&slot.subscription), slot.phase)).collect()
    }

    /// Whether a subscription that is queued waits until another one's callback returns: all threads that
    /// there may be are in callbacks.
    pub(super) fn is_exhausted(&self) -> bool {
        self.lock().schedule.workers.is_exhausted()
    }

    /// How many that were over are forgotten.
    pub(super) fn evicted_statuses(&self) -> u64 {
        self.lock().schedule.slots.forgotten
    }

    /// Something was committed for these. Takes the lock only if there are any.
    pub(super) fn wake<'a>(&self, mut subscriptions: impl Iterator<Item = &'a Arc<Subscription>>) {
        let Some(first) = subscriptions.next() else { return };
        let mut locked = self.lock();
        locked.schedule.wake(first.key);
        subscriptions.for_each(|subscription| locked.schedule.wake(subscription.key));
        locked.dispatch();
    }
}

impl fmt::Debug for Scheduler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scheduler").field("shut", &self.is_shut()).finish_non_exhaustive()
    }
}
