//! What a subscription is at, as the scheduler sees it.

use std::sync::Arc;

use super::subscription::Subscription;
use crate::sync::Instant;
use crate::sync::atomic::Ordering;
use crate::sync::thread::ThreadId;

/// A subscription's way: running, while it starts -> idle -> queued -> running -> idle, queued, paused or
/// terminal.
///
/// A notification during a run is kept in `Subscription::notified`. It becomes idle only if, under the
/// scheduler's lock, there was none since its last look into the log began; so none is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Idle,
    Queued,
    /// On this thread, which alone may touch its `Work`.
    Running(ThreadId),
    /// After a failure, until this moment.
    Paused(Instant),
    Over(Terminal),
}

impl Phase {
    pub(super) fn is_over(self) -> bool {
        matches!(self, Phase::Over(_))
    }
}

/// How a subscription came to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Terminal {
    Ended,
    Stopped,
    Closed,
    /// Not even remembered.
    Unsubscribed,
}

#[derive(Debug)]
pub(super) struct Slot {
    pub(super) subscription: Arc<Subscription>,
    pub(super) phase: Phase,
    /// What it becomes when its run is over, once it was told to leave.
    pub(super) leave: Option<Terminal>,
    /// It has an entry in the queue, maybe a stale one.
    pub(super) in_queue: bool,
    /// Inline: threads that are about to run it, so that no worker needs to be woken.
    pub(super) helpers: usize,
}

impl Slot {
    pub(super) fn running(subscription: Arc<Subscription>, thread: ThreadId) -> Self {
        Slot { subscription, phase: Phase::Running(thread), leave: None, in_queue: false, helpers: 0 }
    }

    pub(super) fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Running(_))
    }

    pub(super) fn is_over(&self) -> bool {
        self.phase.is_over()
    }

    /// No further call may follow.
    pub(super) fn leaves(&self) {
        self.subscription.leaving.store(true, Ordering::SeqCst);
    }
}
