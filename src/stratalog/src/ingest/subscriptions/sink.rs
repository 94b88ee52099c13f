//! The interface between the subscriptions to every collection and their consumer, which is a callback or a feed.

use std::sync::Arc;

use crate::ingest::lease::Lease;
use crate::ingest::record::LogRecord;
use crate::{CollectionKey, ConsumeError, Result, SeqId, StreamId};

/// Receives the records of every collection.
pub(in crate::ingest) trait Sink: Send + Sync {
    /// Consumes one or more of a batch's first records, and returns their number. The others are delivered again. `previous` is the
    /// position after the last consumed record, or else that of the cursor.
    fn consume(
        &self,
        key: &CollectionKey,
        previous: SeqId,
        entries: &[LogRecord],
    ) -> Result<usize, ConsumeError>;

    /// Returns whether the sink checks its own positions, so that delivery can continue from a restored cursor.
    fn follows_restores(&self) -> bool {
        false
    }

    /// Returns whether the sink says itself if it lacks the records that were purged before its cursor was created.
    fn reports_missed_records(&self) -> bool {
        false
    }

    /// Returns whether a new subscription has to start with a [`repair`](Self::repair), even if the collection does not exist.
    /// If a deletion is waiting, it starts with the deletion hook instead. Must not block.
    fn needs_repair(&self, _id: StreamId) -> bool {
        false
    }

    /// Makes what the sink has of a collection agree with the log. This has the order, the retries and the lease of a batch, and
    /// can stop the collection as a batch can.
    fn repair(&self, _key: &CollectionKey) -> Result<(), ConsumeError> {
        Ok(())
    }

    /// Receives the lease of a remote log, before any batch.
    fn attach_lease(&self, _lease: &Arc<Lease>) {}
}

impl<F: Fn(&CollectionKey, &[LogRecord]) -> Result<(), ConsumeError> + Send + Sync> Sink for F {
    fn consume(&self, key: &CollectionKey, _: SeqId, entries: &[LogRecord]) -> Result<usize, ConsumeError> {
        self(key, entries).map(|()| entries.len())
    }
}
