//! Threads that call back: as many as slow callbacks make necessary.
//!
//! A worker takes a job and wakes the next worker if more is queued. If all of them are in callbacks and
//! a job waits, the timer starts another. A worker without work for a while ends.

use std::sync::Arc;
use std::time::Duration;

use super::{Scheduler, Subscription};
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::{Condvar, Instant, thread};

/// If no job was taken for this long, the workers are in slow callbacks.
pub(super) const STALL: Duration = Duration::from_millis(2);

/// It counts as a longer time with each so many workers: on a machine that is merely slow, hundreds of workers
/// do not become thousands at once.
const STALL_GROWS_AFTER: u32 = 512;

/// A job that waits longer than this, times a quarter of the workers, needs another one even if jobs are
/// being taken. Many workers that are merely busy need no further ones.
const MAX_WAIT: Duration = Duration::from_millis(4);

/// A worker without work stays for this long.
const MAX_IDLE: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct WorkerPool {
    /// The last one in is the first to be woken.
    idle: Vec<Arc<WorkerWaker>>,
    count: usize,
    most: usize,
    /// The last one that was to be started could not be.
    refused: bool,
}

/// Where one worker is woken, under the scheduler's lock.
#[derive(Debug, Default)]
struct WorkerWaker {
    woken: AtomicBool,
    condvar: Condvar,
}

impl WorkerWaker {
    /// Only for one that was taken out of the idle list.
    fn wake(&self) {
        self.woken.store(true, Ordering::Relaxed);
        self.condvar.notify_one();
    }
}

impl WorkerPool {
    pub(super) fn new(most: usize) -> Self {
        WorkerPool { idle: Vec::new(), count: 0, most, refused: false }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(super) fn has_idle(&self) -> bool {
        !self.idle.is_empty()
    }

    /// Whether all are in callbacks, and there can't be more of them.
    pub(super) fn is_exhausted(&self) -> bool {
        self.idle.is_empty() && (self.count >= self.most || self.refused)
    }

    /// Another one was to be started.
    pub(super) fn note_start(&mut self, started: bool) {
        self.count += usize::from(started);
        self.refused = !started;
    }

    /// False if none is idle.
    pub(super) fn wake_one(&mut self) -> bool {
        let idle = self.idle.pop();
        idle.as_ref().inspect(|worker| worker.wake()).is_some()
    }

    pub(super) fn wake_all(&mut self) {
        self.idle.drain(..).for_each(|worker| worker.wake());
    }

    /// When another worker is due: the oldest job waits `since` then, and `progress` was seen last.
    pub(super) fn next_due(&self, since: Instant, progress: Instant) -> Option<Instant> {
        if self.has_idle() || self.count >= self.most {
            return None;
        }
        if self.count == 0 {
            return Some(since);
        }
        let late = since + MAX_WAIT.saturating_mul(1 + self.count as u32 / 4);
        let stall = STALL.saturating_mul(1 + self.count as u32 / STALL_GROWS_AFTER);
        Some(late.min(progress + stall))
    }
}

/// A worker's thread.
pub(in crate::hub) struct Worker<'a> {
    scheduler: &'a Scheduler,
    waker: Arc<WorkerWaker>,
}

impl<'a> Worker<'a> {
    pub(in crate::hub) fn new(scheduler: &'a Scheduler) -> Self {
        Worker { scheduler, waker: Arc::default() }
    }

    /// The next subscription to run, which counts as running on this thread. `None`: the worker ends.
    pub(in crate::hub) fn next_job(&self) -> Option<Arc<Subscription>> {
        let me = thread::current().id();
        let mut locked = self.scheduler.lock();
        while !self.scheduler.is_shut() {
            if let Some(job) = locked.schedule.take_job(me) {
                locked.dispatch();
                return Some(job);
            }
            self.waker.woken.store(false, Ordering::Relaxed);
            locked.schedule.workers.idle.push(Arc::clone(&self.waker));
            let deadline = Instant::now() + MAX_IDLE;
            while !self.is_woken() && !locked.schedule.wait_until(&self.waker.condvar, deadline) {}
            if !self.is_woken() {
                locked.schedule.workers.idle.retain(|other| !Arc::ptr_eq(other, &self.waker));
                break;
            }
        }
        locked.schedule.workers.count -= 1;
        // A job may have come for this one while it ended.
        locked.dispatch();
        None
    }

    fn is_woken(&self) -> bool {
        self.waker.woken.load(Ordering::Relaxed)
    }
}
