//! How much is handed over at once.

use super::expect_range;
use crate::error::Result;
use crate::log::Record;

/// How much is handed over at once.
#[derive(Debug, Clone, Copy)]
pub(in crate::hub) struct BatchLimits {
    pub(in crate::hub) records: usize,
    pub(in crate::hub) bytes: u64,
}

impl Default for BatchLimits {
    fn default() -> Self {
        BatchLimits { records: 1_024, bytes: 4 << 20 }
    }
}

impl BatchLimits {
    /// Whether a record has room in a batch of so many bytes.
    pub(in crate::hub) fn have_room(&self, bytes: u64, record: &Record) -> bool {
        bytes.saturating_add(record.payload.len() as u64) <= self.bytes
    }

    pub(super) fn validate(&self) -> Result<()> {
        expect_range("max_batch_records", self.records as u64, 1, u64::MAX)?;
        expect_range("max_batch_bytes", self.bytes, 1, u64::MAX)
    }
}
