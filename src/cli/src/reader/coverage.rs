//! Checks that a copy is complete. A reader of the whole log skips the records that are purged ahead of it.

use std::collections::HashMap;
use std::ops::Range;

use stratalog::ingest::Ingest;
use stratalog::{LogOffset, Record, Result, StreamId, StreamName};

/// The records that a complete copy has yet to receive.
pub(crate) struct Coverage {
    remaining: HashMap<StreamId, Range<LogOffset>>,
    /// The first log offset that the copy has skipped, by collection.
    skipped: HashMap<StreamId, LogOffset>,
}

impl Coverage {
    /// Expects the records that are now in one collection, or in all. Call this before opening the reader.
    pub(crate) fn new(log: &Ingest, collection: Option<&StreamName>) -> Result<Self> {
        let remaining = match collection {
            Some(name) => [(name.id(), log.collection(name).log_offsets()?)].into(),
            None => log.collections()?.into_iter().map(|info| (info.id, info.status.log_offsets)).collect(),
        };
        Ok(Coverage { remaining, skipped: HashMap::new() })
    }

    /// Returns the number of records that are still expected.
    pub(crate) fn remaining(&self) -> u64 {
        self.remaining.values().map(|offsets| offsets.end.0.saturating_sub(offsets.start.0)).sum()
    }

    /// Counts a record, and returns whether it belongs in the copy. A newer one does not, because the reader may have
    /// missed its predecessors.
    pub(crate) fn admit(&mut self, record: &Record) -> bool {
        let offset = record.log_offset;
        let Some(offsets) = self.remaining.get_mut(&record.stream).filter(|offsets| offset < offsets.end)
        else {
            return false;
        };
        if offset > offsets.start {
            self.skipped.entry(record.stream).or_insert(offsets.start);
        }
        offsets.start = offset.next();
        true
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.skipped.is_empty() && self.remaining() == 0
    }

    /// Returns whether any missing record has been purged, as opposed to having been lost before the copy began.
    pub(crate) fn is_overtaken(&self, log: &Ingest) -> Result<bool> {
        for (id, offsets) in &self.remaining {
            let first_missing = self.skipped.get(id).copied().unwrap_or(offsets.start);
            if first_missing < offsets.end && first_missing < log.collection(*id).log_offsets()?.start {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
