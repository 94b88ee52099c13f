//! Options of a hub.

use super::expect_range;
use crate::error::Result;

/// The most threads of a hub.
const MAX_THREADS: u64 = 65_536;
/// The most subscriptions that are over and can still be asked for.
const MAX_REMEMBERED: u64 = 1 << 20;

/// Options of a hub.
#[derive(Debug, Clone)]
pub struct HubOptions {
    pub(in crate::hub) max_threads: usize,
    pub(in crate::hub) max_terminated: usize,
}

impl Default for HubOptions {
    fn default() -> Self {
        HubOptions { max_threads: 4_096, max_terminated: 16_384 }
    }
}

impl HubOptions {
    /// The defaults, named at each method.
    #[must_use]
    pub fn new() -> Self {
        HubOptions::default()
    }

    /// The most threads that call back at the same time. A thread starts when slow callbacks would make
    /// others wait, and ends when it is not needed. So nothing waits for a callback that blocks, until so
    /// many of them block at once. Then [`waiting_for_worker`](crate::SubscriptionStatus::waiting_for_worker)
    /// says which subscriptions wait for their turn. One more thread is the timer.
    /// Default: 4,096; from 1 to 65,536.
    #[must_use]
    pub fn max_threads(mut self, threads: usize) -> Self {
        self.max_threads = threads;
        self
    }

    /// How many subscriptions that ended, stopped or were closed can still be asked for. Of more, those that
    /// were over first are forgotten: [`Hub::forgotten`](crate::Hub::forgotten) counts them.
    /// Default: 16,384; up to 1,048,576.
    #[must_use]
    pub fn max_terminated(mut self, subscriptions: usize) -> Self {
        self.max_terminated = subscriptions;
        self
    }

    pub(in crate::hub) fn validate(&self) -> Result<()> {
        expect_range("max_threads", self.max_threads as u64, 1, MAX_THREADS)?;
        expect_range("max_terminated", self.max_terminated as u64, 0, MAX_REMEMBERED)
    }
}
