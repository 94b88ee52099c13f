//! Decides which thread runs the tasks of a single-threaded runtime.
//!
//! Normally a background thread does. A blocking call then wakes that thread to send its request, and is woken
//! by it in turn, which can take longer than the round trip to a nearby server. So while calls follow each
//! other and nothing else needs the runtime, the background thread stands by, and each caller runs the tasks
//! itself.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::runtime::Runtime;
use tokio::sync::Notify;

/// The number of consecutive calls after which the background thread stands by. It keeps a mixed workload
/// from switching on every call.
const MIN_STREAK: u64 = 8;
/// The background thread resumes if no call starts for this long, so that it can answer the server's pings.
const IDLE_TIMEOUT: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(crate) struct Driver {
    state: Mutex<State>,
    /// Interrupts the background thread while it runs the tasks.
    pause: Notify,
    /// Interrupts the background thread while it stands by.
    resume: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The number of [`Activity`] values.
    activities: usize,
    /// The number of consecutive calls that were the only activity.
    streak: u64,
    is_stopped: bool,
}

impl Driver {
    /// Runs the background thread until [`stop`](Self::stop) is called.
    pub(crate) fn run(&self, runtime: &Runtime) {
        loop {
            // If a caller is running the tasks, tokio hands them over when that caller returns.
            runtime.block_on(self.pause.notified());
            let mut state = self.state.lock();
            while state.streak >= MIN_STREAK && !state.is_stopped {
                let streak = state.streak;
                if self.resume.wait_for(&mut state, IDLE_TIMEOUT).timed_out() && state.streak == streak {
                    state.streak = 0;
                }
            }
            if state.is_stopped {
                return;
            }
        }
    }

    pub(crate) fn stop(&self) {
        self.state.lock().is_stopped = true;
        self.pause.notify_one();
        self.resume.notify_one();
    }

    /// Starts an activity. Also returns whether the caller must run the tasks, which requires `can_run`.
    pub(crate) fn begin(self: &Arc<Self>, can_run: bool) -> (Activity, bool) {
        let mut state = self.state.lock();
        state.activities += 1;
        state.streak = if can_run && state.activities == 1 { state.streak + 1 } else { 0 };
        match state.streak {
            0 => drop(self.resume.notify_one()),
            MIN_STREAK => self.pause.notify_one(),
            _ => {}
        }
        (Activity(Arc::clone(self)), state.streak >= MIN_STREAK)
    }
}

/// Keeps the runtime's tasks running without delay until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct Activity(Arc<Driver>);

impl Drop for Activity {
    fn drop(&mut self) {
        self.0.state.lock().activities -= 1;
    }
}
