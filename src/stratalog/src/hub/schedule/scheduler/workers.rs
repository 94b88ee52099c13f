//! Decides when the hub needs another worker.

use std::time::Duration;

use crate::error::Error;
use crate::sync::Instant;

/// If no job is dequeued for this long, the workers are assumed to be blocked and another is spawned.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_millis(2);

/// The stall timeout grows with the pool, so that an overloaded machine does not spawn thousands of workers.
const WORKERS_PER_STALL_STEP: u32 = 512;

/// A job queued for this long triggers a spawn even if the queue is moving. The limit grows with the pool,
/// because adding threads does not help workers that are merely busy.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(4);

/// For this long after a worker has finished, it is replaced without waiting for a stall.
const WORKER_TTL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Worker,
    Timer,
}

/// The number of workers, and when recent ones have finished. Protected by the scheduler's lock.
#[derive(Default)]
pub(super) struct Workers {
    count: usize,
    max: usize,
    /// The error that kept the last worker from starting.
    pub(super) error: Option<Error>,
    /// When recent workers finished. The last one is replaced first, so that surplus ones expire.
    finished: Vec<Instant>,
}

impl Workers {
    pub(super) fn new(max: usize) -> Self {
        Workers { max, ..Workers::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns `true` if no worker may be added.
    pub(super) fn is_saturated(&self) -> bool {
        self.count >= self.max
    }

    /// Returns whether to add a worker even though the queue has not stalled.
    pub(super) fn can_add_now(&self) -> bool {
        let was_needed = self.finished.last().is_some_and(|finished| finished.elapsed() < WORKER_TTL);
        self.is_empty() || (was_needed && !self.is_saturated())
    }

    pub(super) fn record_start(&mut self) {
        self.finished.pop();
        self.count += 1;
    }

    pub(super) fn record_finish(&mut self) {
        self.count -= 1;
        self.finished.push(Instant::now());
    }

    /// Returns when to add a worker, given when the oldest job was queued and the queue last moved.
    pub(super) fn spawn_deadline(&self, queued_at: Instant, progress: Instant) -> Option<Instant> {
        if self.is_saturated() {
            return None;
        }
        let overdue = queued_at + MAX_QUEUE_DELAY.saturating_mul(1 + self.count as u32 / 4);
        let stall = STALL_TIMEOUT.saturating_mul(1 + self.count as u32 / WORKERS_PER_STALL_STEP);
        Some(overdue.min(progress + stall))
    }
}
