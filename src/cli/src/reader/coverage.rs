//! Checks that a copy is complete. A reader of the whole log skips the records that are purged ahead of it.

use std::collections::HashMap;
use std::ops::Range;

use stratalog::ingest::{Ingest, Result};
use stratalog::{LogOffset, Record, StreamId, StreamName};

/// The records that a complete copy has yet to receive.
pub(crate) struct Coverage {
    remaining: HashMap<StreamId, Range<LogOffset>>,
    has_gap: bool,
}

impl Coverage {
    /// Expects the records that are now in one collection, or in all. Call this before opening the reader.
    pub(crate) fn new(log: &Ingest, collection: Option<&StreamName>) -> Result<Self> {
        let remaining = match collection {
            Some(name) => [(name.id(), log.collection(name).log_offsets()?)].into(),
            None => log.collections()?.into_iter().map(|info| (info.id, info.status.log_offsets)).collect(),
        };
        Ok(Coverage { remaining, has_gap: false })
    }

    /// Returns the number of records that are still expected.
    pub(crate) fn remaining(&self) -> u64 {
        self.remaining.values().map(|offsets| offsets.end.0.saturating_sub(offsets.start.0)).sum()
    }

    pub(crate) fn add(&mut self, record: &Record) {
        let offset = record.log_offset;
        let offsets = self.remaining.entry(record.stream).or_insert(offset..offset);
        self.has_gap |= offset > offsets.start;
        offsets.start = offset.next();
    }

    /// Returns whether the copy has every expected record, and no gap among any newer ones.
    pub(crate) fn is_complete(&self) -> bool {
        !self.has_gap && self.remaining() == 0
    }
}
