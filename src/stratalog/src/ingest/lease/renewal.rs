//! Finds out how late a slow renewal of a lease has taken effect.
//!
//! A standby counts a holder's silence from when it first sees a renewal. The holder has to count from an earlier moment, and
//! the only one that the renewal itself proves is when it was sent. On a slow disk, the lease could then expire before each
//! renewal has returned. Reads do not wait for a sync, and one that still finds the old generation proves a later moment.

use std::sync::Arc;
use std::time::Duration;

use super::holder::LEASE_CURSOR;
use crate::StreamId;
use crate::hub::Interrupt;
use crate::ingest::backend::{Backend, cursor_state};
use crate::pool::{Pool, Task};
use crate::sync::{Instant, Mutex};

/// The number of reads within one timeout, while a renewal is overdue.
const READS_PER_TIMEOUT: u32 = 10;

/// Reads a lease while a renewal is under way. A renewal that is quick costs no request.
pub(super) struct RenewalTimer {
    interval: Duration,
    pending: Mutex<Option<Renewal>>,
    task: Task,
}

#[derive(Clone, Copy)]
struct Renewal {
    /// The generation that the renewal replaces.
    generation: u64,
    /// The last moment at which nobody can have seen its successor.
    unseen_at: Instant,
}

impl RenewalTimer {
    pub(super) fn new(lease_timeout: Duration) -> Arc<Self> {
        let interval = lease_timeout / READS_PER_TIMEOUT;
        Arc::new(RenewalTimer { interval, pending: Mutex::new(None), task: Task::default() })
    }

    /// Starts the task for the lease in `stream`, which runs until [`stop`](Self::stop) is called.
    pub(super) fn start(self: &Arc<Self>, pool: &Pool, backend: Arc<dyn Backend>, stream: StreamId) {
        let timer = Arc::clone(self);
        let interrupt = Interrupt::when(move || timer.task.is_stopped());
        let timer = Arc::clone(self);
        self.task.start(pool, move || {
            let requested_at = Instant::now();
            let pending = *timer.pending.lock();
            let due_at = pending?.unseen_at + timer.interval;
            if requested_at < due_at {
                return Some(due_at.saturating_duration_since(requested_at));
            }
            // The renewal reports it if the log is unreachable.
            if let Ok(state) = interrupt.scope(|| cursor_state(&*backend, stream, LEASE_CURSOR))
                && let Some(renewal) = &mut *timer.pending.lock()
                && renewal.generation == state.generation
            {
                renewal.unseen_at = renewal.unseen_at.max(requested_at);
            }
            Some(timer.interval)
        });
    }

    /// Runs `renew`, which replaces `generation`. Also returns a moment before anyone can have seen that happen.
    pub(super) fn time<T>(&self, generation: u64, renew: impl FnOnce() -> T) -> (T, Instant) {
        let sent_at = Instant::now();
        *self.pending.lock() = Some(Renewal { generation, unseen_at: sent_at });
        self.task.notify_at(sent_at + self.interval);
        let result = renew();
        let renewal = self.pending.lock().take();
        (result, renewal.map_or(sent_at, |renewal| renewal.unseen_at))
    }

    /// Ends the task, and abandons its request.
    pub(super) fn stop(&self) {
        self.task.join();
    }
}
