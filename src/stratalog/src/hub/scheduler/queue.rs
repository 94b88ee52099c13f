//! Which subscriptions wait for a worker, oldest first, and since when.

use std::collections::VecDeque;

use crate::sync::Instant;

#[derive(Debug, Default)]
pub(super) struct RunQueue {
    waiting: VecDeque<(u64, Instant)>,
    last_taken: Option<Instant>,
}

impl RunQueue {
    pub(super) fn push(&mut self, key: u64) {
        self.waiting.push_back((key, Instant::now()));
    }

    /// The oldest. It may be stale: another thread may have run it meanwhile.
    pub(super) fn pop(&mut self) -> Option<u64> {
        self.waiting.pop_front().map(|(key, _)| key)
    }

    pub(super) fn clear(&mut self) {
        self.waiting.clear();
    }

    pub(super) fn note_taken(&mut self) {
        self.last_taken = Some(Instant::now());
    }

    /// Since when the oldest waits.
    pub(super) fn waits_since(&self) -> Option<Instant> {
        self.waiting.front().map(|(_, since)| *since)
    }

    /// The last progress that a waiting one has seen: when it came, or when another was taken.
    pub(super) fn last_progress(&self) -> Option<Instant> {
        self.waits_since().map(|since| self.last_taken.map_or(since, |taken| taken.max(since)))
    }
}
