//! The interface between the subscriptions to every collection and their consumer, which is a callback or a feed.

use std::sync::Arc;

use crate::ingest::LogRecord;
use crate::ingest::lease::Lease;
use crate::{CollectionKey, ConsumeError, Result, SeqId, StreamId};

/// Receives the records of every collection.
pub(in crate::ingest) trait Sink: Send + Sync {
    /// Consumes a batch. `previous` is the position after the last batch, or else that of the cursor.
    fn consume(
        &self,
        key: &CollectionKey,
        previous: SeqId,
        entries: &[LogRecord],
    ) -> Result<(), ConsumeError>;

    /// Returns whether the sink checks its own positions, so that delivery can continue from a restored cursor.
    fn follows_restores(&self) -> bool {
        false
    }

    /// Returns whether a new subscription has to start with the deletion hook, even if no deletion is waiting or the
    /// collection does not exist. The hook can then stop it. Must not block.
    fn doubts(&self, _id: StreamId) -> bool {
        false
    }

    /// Receives the lease of a remote log, before any batch.
    fn attach_lease(&self, _lease: &Arc<Lease>) {}
}

impl<F: Fn(&CollectionKey, &[LogRecord]) -> Result<(), ConsumeError> + Send + Sync> Sink for F {
    fn consume(&self, key: &CollectionKey, _: SeqId, entries: &[LogRecord]) -> Result<(), ConsumeError> {
        self(key, entries)
    }
}
