//! Starts, wakes and runs the hub's timer, which acts on its [`Deadlines`](super::deadlines::Deadlines).

use std::sync::Arc;
use std::time::Duration;

use super::Scheduler;
use super::table::Table;
use super::workers::Role;
use crate::error::{Error, Result};
use crate::hub::consumer::Phase;
use crate::hub::source::{AnyLog, Window};
use crate::sync::{Instant, OrderedMutex};

/// Delay between worker spawns, since one more worker may be enough to drain the queue.
const SPAWN_INTERVAL: Duration = Duration::from_millis(1);

impl Scheduler {
    /// Starts the timer, unless it is already active.
    pub(crate) fn require_timer(&self) -> Result<()> {
        self.start_timer(&mut self.table.lock())
    }

    /// Joins the thread pool and starts the timer, unless that has already happened.
    pub(super) fn start_timer(&self, table: &mut Table) -> Result<()> {
        if table.pool.is_some() || self.is_closed() {
            return Ok(());
        }
        let scheduler = self.this.upgrade().ok_or(Error::Closed)?;
        self.timer.start(table.pool.insert(self.log_pool.or_shared()?), move || {
            let was_closed = scheduler.is_closed();
            (scheduler.thread_main)(Role::Timer);
            if was_closed {
                scheduler.stop_timer();
            }
            None
        });
        table.deadlines.wakeup = Some(Instant::now());
        self.timer.notify();
        Ok(())
    }

    /// Ensures that the timer runs no later than `deadline`.
    pub(super) fn wake_timer(&self, table: &mut Table, deadline: Instant) {
        // Callers that depend on the timer have started it, or have recorded the error.
        let _ = self.start_timer(table);
        if table.deadlines.wakeup.is_none_or(|wakeup| deadline < wakeup) {
            table.deadlines.wakeup = Some(deadline);
            self.timer.notify_at(deadline);
        }
    }

    /// Handles every deadline that has passed. Returns `false` if the hub is closed.
    pub(crate) fn fire_timers(&self, log: &dyn AnyLog) -> bool {
        let mut table = self.table.lock();
        if self.is_closed() {
            return false;
        }
        let now = Instant::now();
        while let Some((deadline, key)) = table.deadlines.pop_retry(now) {
            if table.phase(key).and_then(Phase::deadline) == Some(deadline) {
                table.enqueue(key);
            }
        }
        let mut pulls = Vec::new();
        if table.deadlines.end_check.is_some_and(|deadline| deadline <= now) {
            table.deadlines.end_check = None;
            pulls = self.wake_end_waiters(&mut table, log);
        }
        let expired = table.deadlines.take_expired_windows(now);
        drop(table);
        // Wakers run user code and dropping a window may unmap a segment, so both happen after unlocking.
        pulls.iter().for_each(|pull| pull.wake());
        drop(expired);
        true
    }

    /// Adds a worker if one is needed, and schedules the timer for its next deadline or `next_poll`.
    pub(crate) fn schedule_timer(&self, next_poll: Option<Instant>) {
        let mut table = self.table.lock();
        let now = Instant::now();
        let is_stalled = table.spawn_deadline().is_some_and(|deadline| deadline <= now);
        if is_stalled || (!table.queue.is_empty() && table.workers.can_add_now()) {
            table.deadlines.next_spawn = Some(now + SPAWN_INTERVAL);
            self.add_worker(&mut table);
        }
        let deadlines = [table.spawn_deadline(), table.deadlines.next_deadline(), next_poll];
        table.deadlines.wakeup = deadlines.into_iter().flatten().min();
        if let Some(deadline) = table.deadlines.wakeup {
            self.timer.notify_at(deadline);
        }
    }

    /// Stops the timer of a closed hub.
    pub(crate) fn stop_timer(&self) {
        self.timer.join();
        let _pool = self.table.lock().pool.take();
    }

    /// Keeps a window alive for a short time. Does nothing if there is no timer to drop it afterwards.
    pub(crate) fn retain_window(&self, window: &Arc<OrderedMutex<Window>>) {
        let mut table = self.table.lock();
        if !self.is_closed() && self.start_timer(&mut table).is_ok() {
            let deadline = table.deadlines.add_window(window);
            self.wake_timer(&mut table, deadline);
        }
    }
}
