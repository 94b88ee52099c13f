//! The hub's threads: the timer, and workers.

use super::Locked;
use super::workers::STALL;
use crate::error::{Error, Result};
use crate::sync::Instant;
use crate::sync::thread::Builder;

/// What a thread of the hub does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::hub) enum Role {
    Worker,
    Timer,
}

impl Locked<'_> {
    /// One wake-up at most, if something is queued: a worker that takes a job wakes the next one.
    pub(super) fn dispatch(&mut self) {
        let Some(progress) = self.schedule.queue.last_progress() else { return };
        if self.schedule.workers.wake_one() {
            return;
        }
        // Without any worker the timer starts one at once, otherwise if none becomes free soon.
        let due = if self.schedule.workers.is_empty() { Instant::now() } else { progress + STALL };
        self.wake_timer(due);
    }

    /// The timer will look at `due` or before.
    pub(super) fn wake_timer(&mut self, due: Instant) {
        // If it can't be started, the job stays in the queue; the next call tries again.
        let _ = self.start_timer();
        if self.schedule.timer.due.is_none_or(|planned| due < planned) {
            self.schedule.timer.due = Some(due);
            self.scheduler.timer_woken.notify_one();
        }
    }

    /// Starts the timer, unless it runs. A new one looks at once.
    pub(super) fn start_timer(&mut self) -> Result<()> {
        if self.schedule.timer.runs || self.scheduler.is_shut() {
            return Ok(());
        }
        self.spawn(Role::Timer)
    }

    pub(super) fn spawn(&mut self, role: Role) -> Result<()> {
        let Some(scheduler) = self.scheduler.this.upgrade() else { return Err(Error::Closed) };
        let run = move || {
            (scheduler.thread_body)(role);
            scheduler.lock().schedule.threads -= 1;
            scheduler.changed.notify_all();
        };
        let name = match role {
            Role::Worker => "stratalog-call",
            Role::Timer => "stratalog-timer",
        };
        let started = Builder::new().name(name.to_owned()).spawn(run);
        if role == Role::Worker {
            self.schedule.workers.note_start(started.is_ok());
        }
        started.map_err(|error| Error::io("start thread", name, error))?;
        self.schedule.threads += 1;
        if role == Role::Timer {
            self.schedule.timer.runs = true;
            self.schedule.timer.due = Some(Instant::now());
        }
        Ok(())
    }
}
