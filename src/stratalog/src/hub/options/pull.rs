//! What a pull reads.

use super::{BatchLimits, Start};
use crate::error::Result;
use crate::ids::SeqId;

/// What a [`Pull`](crate::Pull) reads.
///
/// ```
/// use stratalog::{PullOptions, SeqId};
///
/// let ten_at_a_time = PullOptions::new().start(SeqId(0)).max_batch_records(10);
/// # drop(ten_at_a_time);
/// ```
#[derive(Debug, Clone)]
pub struct PullOptions {
    pub(in crate::hub) start: Start,
    pub(in crate::hub) end: Option<SeqId>,
    pub(in crate::hub) limits: BatchLimits,
}

impl Default for PullOptions {
    fn default() -> Self {
        PullOptions { start: Start::Now, end: None, limits: BatchLimits::default() }
    }
}

impl PullOptions {
    /// The defaults, named at each method.
    #[must_use]
    pub fn new() -> Self {
        PullOptions::default()
    }

    /// Where it starts: as [`SubscribeOptions::start`](crate::SubscribeOptions::start).
    #[must_use]
    pub fn start(mut self, start: impl Into<Start>) -> Self {
        self.start = start.into();
        self
    }

    /// The last SeqId it returns: as [`SubscribeOptions::end`](crate::SubscribeOptions::end).
    #[must_use]
    pub fn end(mut self, end: impl Into<Option<SeqId>>) -> Self {
        self.end = end.into();
        self
    }

    /// The most records of a batch: as [`SubscribeOptions::max_batch_records`](crate::SubscribeOptions::max_batch_records).
    #[must_use]
    pub fn max_batch_records(mut self, records: usize) -> Self {
        self.limits.records = records;
        self
    }

    /// The most bytes of a batch: as [`SubscribeOptions::max_batch_bytes`](crate::SubscribeOptions::max_batch_bytes).
    #[must_use]
    pub fn max_batch_bytes(mut self, bytes: u64) -> Self {
        self.limits.bytes = bytes;
        self
    }

    pub(in crate::hub) fn validate(&self) -> Result<()> {
        self.limits.validate()
    }
}
