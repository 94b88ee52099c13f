//! Moves subscriptions between phases, and finds a worker for each one that is queued.
//!
//! All scheduling state is protected by one lock. A subscription starts in [`Phase::Running`] on the
//! subscribing thread, and then cycles through these phases until it terminates:
//!
//! ```text
//! Running -> Idle    -> Queued -> Running    caught up, then woken by a commit
//! Running -> Backoff -> Queued -> Running    failed, then woken by the timer
//! Running -> Linger  -> Queued -> Running    has a partial batch or a purge to finish, then woken by a commit or the timer
//! Running ------------> Queued -> Running    time slice expired
//! ```
//!
//! An appending thread can also claim an idle or queued inline subscription directly. Wakeups cannot be lost,
//! because a subscription only becomes idle after checking its `notified` flag under the lock.

mod deadlines;
mod range_ends;
mod table;
mod timer;
pub(super) mod waiters;
mod workers;

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::error::{Error, Result};
use crate::hub::consumer::{Phase, Subscription, SubscriptionId, Task, Termination};
use crate::hub::lock_order;
use crate::hub::source::AnyLog;
use crate::ids::StreamId;
use crate::pool::{self, Pool};
use crate::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use crate::sync::{Condvar, Instant, OrderedMutex, thread};
pub(crate) use table::Turn;
use table::{EndWaiter, Slot, Table, cursor_key};
pub(crate) use workers::Role;
use workers::STALL_TIMEOUT;

/// Once this many turns are waiting, the worker that has added the last one saves them itself. However slow the disk
/// is, a crash therefore repeats at most this many turns for each worker.
const MAX_WAITING_TURNS: usize = 128;
/// Delay after a worker could not be started.
const SPAWN_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The phase that a subscription asks to enter when it yields its thread.
#[derive(Clone, Copy)]
pub(crate) enum Yield {
    Idle,
    Queued,
    Backoff(Duration),
    Linger(Instant),
}

/// The result of [`Scheduler::suspend`].
pub(crate) enum Suspend {
    Done,
    /// The log advanced since the last read, so the subscription is still running.
    Notified(Box<Task>),
    /// The subscription was cancelled, and the caller must retire it.
    Cancelled(Box<Task>),
}

/// The result of [`Scheduler::cancel`].
pub(crate) enum CancelOutcome {
    /// The subscription is running. Its thread will retire it after the current callback.
    Deferred,
    /// The caller must drop the task and retire the subscription.
    Immediate(Option<Box<Task>>),
}

pub(crate) struct Scheduler {
    table: OrderedMutex<Table>,
    /// Signaled when a subscription stops running, an awaited position advances or a worker finishes.
    changed: Condvar,
    timer: pool::Task,
    /// Set, under the lock, when the hub or the log is closed.
    closed: AtomicBool,
    /// The number of threads blocked in `claim_or_wait` or `wait_for`.
    position_waiters: AtomicUsize,
    /// Lets commits skip the lock when no consumer is waiting for the end of its range.
    has_end_waiters: AtomicBool,
    this: Weak<Scheduler>,
    log_pool: pool::WeakPool,
    thread_main: Box<dyn Fn(Role) + Send + Sync>,
}

impl Scheduler {
    pub(crate) fn new(
        max_threads: usize,
        log_pool: pool::WeakPool,
        thread_main: Box<dyn Fn(Role) + Send + Sync>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Scheduler {
            table: OrderedMutex::new(lock_order::SCHEDULER, Table::new(max_threads)),
            changed: Condvar::new(),
            timer: pool::Task::default(),
            closed: AtomicBool::new(false),
            position_waiters: AtomicUsize::new(0),
            has_end_waiters: AtomicBool::new(false),
            this: Weak::clone(this),
            log_pool,
            thread_main,
        })
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }

    /// Adds a subscription and marks it as running on the current thread.
    pub(crate) fn register(&self, subscription: &Arc<Subscription>, needs_timer: bool) -> Result<()> {
        let mut table = self.table.lock();
        if self.is_closed() {
            return Err(Error::Closed);
        }
        if let Some(&key) = table.keys_by_id.get(&subscription.id) {
            if table.phase(key).is_some_and(|phase| !phase.is_terminated()) {
                return Err(Error::SubscriptionConflict {
                    subscription: subscription.id.as_str().to_owned(),
                    cursor: None,
                });
            }
            table.remove_terminated(key);
        }
        // If two subscriptions shared a cursor, the faster one could purge records that the slower one needs.
        cursor_key(subscription).map_or(Ok(()), |cursor| table.check_cursor_unused(cursor))?;
        if needs_timer {
            self.start_timer(&mut table)?;
        }
        table.insert(subscription);
        Ok(())
    }

    pub(super) fn check_cursor_unused(&self, cursor: (StreamId, String)) -> Result<()> {
        self.table.lock().check_cursor_unused(cursor)
    }

    pub(crate) fn find(&self, id: &SubscriptionId) -> Option<(Arc<Subscription>, Phase)> {
        let table = self.table.lock();
        let slot = table.slots.get(table.keys_by_id.get(id)?)?;
        Some((Arc::clone(&slot.subscription), slot.phase))
    }

    /// Returns the phase of a subscription, even if its status is no longer retained.
    pub(crate) fn phase(&self, subscription: &Subscription) -> Phase {
        let termination = || subscription.termination.get().copied().unwrap_or(Termination::Unsubscribed);
        self.table.lock().phase(subscription.key).unwrap_or_else(|| Phase::Terminated(termination()))
    }

    pub(crate) fn all(&self) -> Vec<(Arc<Subscription>, Phase)> {
        let table = self.table.lock();
        table.slots.values().map(|slot| (Arc::clone(&slot.subscription), slot.phase)).collect()
    }

    /// Returns whether more workers are ruled out, and the error if the hub lacks a thread that it needs.
    pub(crate) fn thread_status(&self) -> (bool, Option<Error>) {
        let table = self.table.lock();
        let error = table.workers.error.clone().filter(|_| !table.queue.is_empty());
        (table.workers.is_saturated() || error.is_some(), error.or_else(|| self.timer.check().err()))
    }

    /// Returns whether a subscription may be waiting for a worker.
    pub(crate) fn has_queued_jobs(&self) -> bool {
        !self.table.lock().queue.is_empty()
    }

    /// Queues idle subscriptions after a commit. Does not take the lock if the iterator is empty.
    pub(crate) fn wake<'a>(&self, mut subscriptions: impl Iterator<Item = &'a Arc<Subscription>>) {
        let Some(first) = subscriptions.next() else { return };
        let mut table = self.table.lock();
        table.wake(first.key);
        subscriptions.for_each(|subscription| table.wake(subscription.key));
        self.dispatch(&mut table);
    }

    /// Makes the subscriptions that are waiting to retry, or are about to, do so at once.
    pub(super) fn end_backoffs<'a>(&self, subscriptions: impl Iterator<Item = &'a Arc<Subscription>>) {
        let mut table = self.table.lock();
        for key in subscriptions.map(|subscription| subscription.key) {
            if let Some(Phase::Backoff(deadline)) = table.phase(key) {
                table.deadlines.retries.remove(&(deadline, key));
                table.enqueue(key);
            } else if let Some(slot) = table.slots.get_mut(&key) {
                slot.skips_backoff = slot.is_running();
            }
        }
        self.dispatch(&mut table);
    }

    /// Tries to move a subscription that is running on the current thread to the `next` phase.
    pub(crate) fn suspend(
        &self,
        log: &dyn AnyLog,
        subscription: &Subscription,
        task: Box<Task>,
        next: Yield,
    ) -> Suspend {
        let key = subscription.key;
        let mut table = self.table.lock();
        if table.slots.get(&key).is_some_and(|slot| slot.cancel_reason.is_some()) {
            return Suspend::Cancelled(task);
        }
        if let Yield::Idle | Yield::Linger(_) = next {
            let end = subscription.options.end;
            if subscription.notified.load(Ordering::Acquire)
                || end.is_some_and(|end| {
                    !self.add_end_waiter(&mut table, log, end, key, EndWaiter::Subscription)
                })
            {
                return Suspend::Notified(task);
            }
        }
        *subscription.task.lock() = Some(task);
        let skips_backoff =
            table.slots.get_mut(&key).is_some_and(|slot| std::mem::take(&mut slot.skips_backoff));
        match next {
            Yield::Idle => table.set_phase(key, Phase::Idle),
            Yield::Queued => {
                table.enqueue(key);
                self.dispatch(&mut table);
            }
            Yield::Linger(deadline) => {
                table.set_phase(key, Phase::Linger(deadline));
                table.deadlines.retries.insert((deadline, key));
                self.wake_timer(&mut table, deadline);
            }
            Yield::Backoff(delay) => {
                let deadline = Instant::now() + if skips_backoff { Duration::ZERO } else { delay };
                table.set_phase(key, Phase::Backoff(deadline));
                table.deadlines.retries.insert((deadline, key));
                self.wake_timer(&mut table, deadline);
            }
        }
        drop(table);
        self.changed.notify_all();
        Suspend::Done
    }

    /// Leaves a turn to the worker that saves cursors for the others, which the caller becomes if there is none.
    ///
    /// Returns the turns that the caller must save instead. After any, it must [ask for more](Self::take_waiting_turns).
    pub(crate) fn hand_over(&self, turn: Turn) -> Vec<Turn> {
        let current = thread::current().id();
        let mut table = self.table.lock();
        // A callback that has stopped its own consumer is dropped after this turn. Its destructor must not hold up others.
        if turn.subscription.is_cancelled() {
            return vec![turn];
        }
        let saver = *table.saver.get_or_insert(current);
        table.set_phase(turn.subscription.key, Phase::Running(saver));
        table.waiting_turns.push(turn);
        if saver != current && table.waiting_turns.len() < MAX_WAITING_TURNS {
            return Vec::new();
        }
        let turns = std::mem::take(&mut table.waiting_turns);
        turns.iter().for_each(|turn| table.set_phase(turn.subscription.key, Phase::Running(current)));
        turns
    }

    /// Returns the waiting turns if the caller is the saver. If there are none, it stops being the saver.
    pub(crate) fn take_waiting_turns(&self) -> Vec<Turn> {
        let mut table = self.table.lock();
        if table.saver != Some(thread::current().id()) {
            return Vec::new();
        }
        if table.waiting_turns.is_empty() {
            table.saver = None;
        }
        std::mem::take(&mut table.waiting_turns)
    }

    /// Returns the thread pool, if the hub is using it.
    pub(crate) fn pool(&self) -> Option<Pool> {
        self.table.lock().pool.clone()
    }

    /// Stops commits from queueing `subscriptions`, because the current thread is about to run them.
    pub(crate) fn begin_inline_append(&self, subscriptions: &[Arc<Subscription>]) {
        let mut table = self.table.lock();
        for subscription in subscriptions {
            if let Some(slot) = table.slots.get_mut(&subscription.key) {
                slot.inline_appends += 1;
            }
        }
    }

    /// Reverts [`begin_inline_append`](Self::begin_inline_append).
    pub(super) fn end_inline_append(&self, subscriptions: &[Arc<Subscription>]) {
        let mut table = self.table.lock();
        for subscription in subscriptions {
            let Some(slot) = table.slots.get_mut(&subscription.key) else { continue };
            slot.inline_appends = slot.inline_appends.saturating_sub(1);
            // The wakeup for another thread's commit may have been suppressed in the meantime.
            if subscription.notified.load(Ordering::Acquire) {
                table.wake(subscription.key);
            }
        }
        self.dispatch(&mut table);
    }

    /// Prevents further callbacks for a subscription.
    pub(crate) fn cancel(&self, subscription: &Subscription, reason: Termination) -> CancelOutcome {
        let key = subscription.key;
        let mut table = self.table.lock();
        table.remove_end_waiter(key);
        if let Some(deadline) = table.phase(key).and_then(Phase::deadline) {
            table.deadlines.retries.remove(&(deadline, key));
        }
        let Some(slot) = table.slots.get_mut(&key) else { return CancelOutcome::Immediate(None) };
        subscription.cancel();
        if slot.is_running() {
            if slot.cancel_reason.is_none() || reason == Termination::Unsubscribed {
                slot.cancel_reason = Some(reason);
            }
            return CancelOutcome::Deferred;
        }
        let task = subscription.take_task();
        if task.is_some() {
            // Make concurrent calls to `unsubscribe` wait until this thread has dropped the callback.
            slot.phase = Phase::Running(thread::current().id());
            slot.cancel_reason = Some(reason);
        }
        CancelOutcome::Immediate(task)
    }

    /// Returns whether another thread has stopped the subscription while it was running.
    pub(super) fn is_stopping(&self, subscription: &Subscription) -> bool {
        let table = self.table.lock();
        table
            .slots
            .get(&subscription.key)
            .is_some_and(|slot| slot.cancel_reason == Some(Termination::Stopped))
    }

    /// Marks a subscription as terminated and notifies waiters. Its callback must already have been dropped.
    pub(crate) fn retire(
        &self,
        subscription: &Subscription,
        reason: Termination,
        before_notify: impl FnOnce(),
    ) {
        self.table.lock().retire(subscription.key, reason);
        before_notify();
        self.changed.notify_all();
    }

    /// Cancels all subscriptions and tells the workers and the timer to finish. Does not wait or drop any callback.
    pub(crate) fn close(&self) {
        let mut table = self.table.lock();
        self.closed.store(true, Ordering::SeqCst);
        table.close();
        drop(table);
        self.timer.notify();
        self.changed.notify_all();
    }

    /// Blocks until all callbacks have returned, and neither a worker nor the timer is running.
    pub(crate) fn join(&self) {
        self.stop_timer();
        let mut table = self.table.lock();
        while table.running_workers > 0 || table.slots.values().any(Slot::is_running) {
            table.wait(&self.changed);
        }
    }

    /// Claims a queued subscription. Returns `None` if the calling worker should finish.
    pub(crate) fn next_job(&self) -> Option<Arc<Subscription>> {
        let mut table = self.table.lock();
        let job = table.take_job(thread::current().id());
        match job {
            Some(_) => self.dispatch(&mut table),
            None => table.workers.record_finish(),
        }
        job
    }

    /// Finds a worker for the oldest queued job, if any. That worker then dispatches the next job.
    fn dispatch(&self, table: &mut Table) {
        let Some(progress) = table.last_queue_progress() else { return };
        if table.workers.can_add_now() {
            self.add_worker(table);
        } else {
            self.wake_timer(table, progress + STALL_TIMEOUT);
        }
    }

    fn add_worker(&self, table: &mut Table) {
        table.workers.error = self.start_worker(table).err();
        if table.workers.error.is_some() {
            let retry = Instant::now() + SPAWN_RETRY_INTERVAL;
            table.deadlines.next_spawn = Some(retry);
            self.wake_timer(table, retry);
        }
    }

    fn start_worker(&self, table: &mut Table) -> Result<()> {
        self.start_timer(table)?;
        let (Some(pool), Some(scheduler)) = (&table.pool, self.this.upgrade()) else { return Ok(()) };
        pool.spawn(move || scheduler.run_worker())?;
        table.workers.record_start();
        Ok(())
    }

    fn run_worker(&self) {
        let mut table = self.table.lock();
        // `join` does not wait for a worker that is not running yet, so this one must not touch the log.
        if self.is_closed() {
            return;
        }
        table.running_workers += 1;
        drop(table);
        (self.thread_main)(Role::Worker);
        self.table.lock().running_workers -= 1;
        self.changed.notify_all();
    }
}
