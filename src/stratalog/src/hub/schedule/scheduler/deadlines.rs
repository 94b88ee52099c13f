//! The times at which the hub's timer has something to do.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::hub::source::Window;
use crate::sync::{Instant, OrderedMutex};

/// How long a shared window exists. All windows together hold only what has been read within this time.
const WINDOW_TTL: Duration = Duration::from_millis(100);

/// The timer's deadlines. Protected by the scheduler's lock.
#[derive(Default)]
pub(super) struct Deadlines {
    /// The time of the next run, or `None` if the timer waits for a notification.
    pub(super) wakeup: Option<Instant>,
    /// The deadline and key of each subscription that is backing off or lingering.
    pub(super) retries: BTreeSet<(Instant, u64)>,
    /// When to check whether the log has reached the end of a bounded range.
    pub(super) end_check: Option<Instant>,
    /// The earliest time to add another worker because of a stall.
    pub(super) next_spawn: Option<Instant>,
    pub(super) windows: VecDeque<(Instant, Arc<OrderedMutex<Window>>)>,
}

impl Deadlines {
    /// Removes and returns a retry whose backoff has elapsed.
    pub(super) fn pop_retry(&mut self, now: Instant) -> Option<(Instant, u64)> {
        self.retries.first().filter(|(deadline, _)| *deadline <= now)?;
        self.retries.pop_first()
    }

    /// Takes ownership of a window and returns when it expires.
    pub(super) fn add_window(&mut self, window: &Arc<OrderedMutex<Window>>) -> Instant {
        let deadline = Instant::now() + WINDOW_TTL;
        self.windows.push_back((deadline, Arc::clone(window)));
        deadline
    }

    pub(super) fn take_expired_windows(&mut self, now: Instant) -> Vec<Arc<OrderedMutex<Window>>> {
        let expired = self.windows.partition_point(|(deadline, _)| *deadline <= now);
        self.windows.drain(..expired).map(|(_, window)| window).collect()
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let retry = self.retries.first().map(|(deadline, _)| *deadline);
        let window = self.windows.front().map(|(deadline, _)| *deadline);
        [retry, self.end_check, window].into_iter().flatten().min()
    }
}
