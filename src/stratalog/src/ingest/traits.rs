//! The `Producer` and `Consumer` interfaces of Chroma's `chromadb.ingest` module.

use super::record::{LogRecord, OperationRecord};
use crate::{
    ConsumeError, PurgePoint, Result, SeqId, StreamName, SubscribeOptions, Subscription, SubscriptionId,
};

/// A subscription callback.
///
/// Returning `Ok` acknowledges the records. After an error or a panic, they are redelivered with backoff.
pub type Consume = Box<dyn FnMut(&[LogRecord]) -> Result<(), ConsumeError> + Send>;

/// Writes records to collections.
///
/// [`Ingest`](super::Ingest) implements this trait and [`Consumer`]. It also has their methods itself, where they
/// accept any name, UUID or closure. The traits take concrete types, so that they can be used as `dyn`:
///
/// ```
/// use stratalog::ingest::{Consumer, Ingest, OperationRecord, Producer};
/// use stratalog::{Result, Start};
///
/// fn add_and_print(producer: &dyn Producer, consumer: &dyn Consumer) -> Result<()> {
///     let seq_id = producer.submit_embedding("packages".into(), &OperationRecord::add("libc6"))?;
///     let subscription = consumer.subscribe(
///         "packages".into(),
///         Start::Oldest.into(),
///         Box::new(|entries| Ok(println!("{entries:?}"))),
///     )?;
///     subscription.wait_for(seq_id, None)?;
///     consumer.unsubscribe(subscription.id())
/// }
///
/// let ingest = Ingest::ephemeral()?;
/// add_and_print(&ingest, &ingest)?;
/// # Ok::<(), stratalog::Error>(())
/// ```
pub trait Producer: Send + Sync {
    /// Atomically appends a batch and returns one SeqId per record, in order, once it is committed.
    ///
    /// Record IDs may repeat within a batch. An empty batch writes nothing.
    ///
    /// # Errors
    /// Returns [`BatchSize`](crate::Error::BatchSize) or [`Limit`](crate::Error::Limit) if the batch is too
    /// large, and [`Record`](crate::Error::Record) if a record cannot be encoded. Nothing is written in these
    /// cases. See [`Stream::append`](crate::Stream::append) for storage errors.
    fn submit_embeddings(&self, collection: StreamName, records: &[OperationRecord]) -> Result<Vec<SeqId>>;

    /// Appends a single record and returns its SeqId.
    ///
    /// # Errors
    /// See [`submit_embeddings`](Self::submit_embeddings).
    fn submit_embedding(&self, collection: StreamName, record: &OperationRecord) -> Result<SeqId>;

    /// Returns the maximum number of records in a batch, which is at least 100,000 by default.
    fn max_batch_size(&self) -> usize;

    /// Purges the records that every cursor of the collection has passed, and returns the purge point.
    ///
    /// If the collection has no cursor, this purges nothing and returns `None`.
    ///
    /// # Errors
    /// Fails if the purge cannot be committed.
    fn purge_log(&self, collection: StreamName) -> Result<Option<PurgePoint>>;

    /// Deletes a collection with its attributes and name. Later records continue its SeqIds and log offsets.
    ///
    /// # Errors
    /// Fails if the deletion cannot be committed.
    fn delete_log(&self, collection: StreamName) -> Result<()>;
}

/// Delivers the records of collections to callbacks. See [`Producer`] for an example.
pub trait Consumer: Send + Sync {
    /// Calls `consume` with the committed records for which `start < SeqId <= end`, for as long as the returned
    /// [`Subscription`] is alive or [detached](Subscription::detach).
    ///
    /// Records arrive in order, at least once, and one batch at a time, with no gap between existing and new
    /// records. A failed callback is retried for as long as it takes. The subscription stops, with the error in
    /// its status, on a [`PermanentError`](crate::PermanentError), after
    /// [`max_attempts`](SubscribeOptions::max_attempts), if a record cannot be decoded, or once the collection is
    /// [deleted](super::Collection::delete). It never skips a record, except by passing it to a
    /// [`dead_letter`](SubscribeOptions::dead_letter) hook. A rejected subscription does not create its cursor.
    ///
    /// # Errors
    /// * [`OutOfRange`](crate::Error::OutOfRange) if `start >= end`.
    /// * [`Diverged`](crate::Error::Diverged) if `start` is not in the log's history.
    /// * [`Purged`](crate::Error::Purged) if `start` is before the purge point.
    /// * [`SubscriptionConflict`](crate::Error::SubscriptionConflict) if the ID or cursor is in use.
    fn subscribe(
        &self,
        collection: StreamName,
        options: SubscribeOptions,
        consume: Consume,
    ) -> Result<Subscription>;

    /// Ends a subscription and waits for a running callback to return. Unknown IDs are ignored.
    ///
    /// When called from the callback itself, this returns immediately and no further call follows.
    ///
    /// # Errors
    /// Returns [`Closed`](crate::Error::Closed) if the consumer has been closed.
    fn unsubscribe(&self, id: &SubscriptionId) -> Result<()>;

    /// Returns 0, the SeqId that precedes every record.
    fn min_seqid(&self) -> SeqId {
        SeqId(0)
    }

    /// Returns the largest possible SeqId, `i64::MAX`.
    fn max_seqid(&self) -> SeqId {
        SeqId::MAX
    }
}
