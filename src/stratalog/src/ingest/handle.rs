//! [`Ingest`], which implements the ingest API once for every backend.

use std::collections::BTreeMap;
use std::collections::HashSet;
use std::collections::btree_map::Entry;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, future, slice};

use super::log_record::decode_prefix;
use super::{
    CollectionInfo, CollectionStatus, Condition, Consume, Consumer, ConsumerOptions, Error, IngestOptions,
    IngestStatus, LogRecord, OperationRecord, PendingSubmit, Producer, Result, SubmitOptions, condition,
};
use crate::backend::{
    Attributes, Backend, CachedFeed, CollectionStart, ConditionSupport, CursorState, CursorUpdate,
    LocalBackend, ProducerState, ReadFrom, StatusCache,
};
use crate::hub::{Feed, Subscriptions};
use crate::log::SnapshotReport;
use crate::log::metadata::attributes::{check_attribute, check_stream_name};
use crate::log::metadata::claims::{ClaimedCursor, Claims};
use crate::log::metadata::cursors::check_cursor_name;
use crate::log::stats::CompactReport;
use crate::sync::Mutex;
use crate::telemetry::event;
use crate::{
    Appended, Backlog, Batch, CommitObserver, CompactOptions, Cursor, Error as LogError, Log, LogOffset,
    PermanentError, ProducerId, Pull, PullOptions, PurgePoint, Record, Resource, Retention, SeqId, StreamId,
    SubscribeOptions, SubscriptionId, SubscriptionStatus,
};

/// The maximum number of collections in one call to [`Backend::continue_all`]. A local log must fit their
/// purge points and cursors in one frame.
const CONTINUE_CHUNK: usize = 1 << 17;

/// The maximum number of names that a handle remembers having registered.
const MAX_CACHED_NAMES: usize = 100_000;

/// A handle to a log of operation records, stored locally, in the log service or in PostgreSQL.
///
/// It implements Chroma's [`Producer`] and [`Consumer`], and adds conditional writes, reads, cursors and
/// administration. Methods block unless documented otherwise, and may be called from any thread.
///
/// Clones share one backend, which closes on [`close`](Self::close) or when the last clone is dropped. A
/// callback that owns a clone keeps it open until the subscription ends.
///
/// # Errors
///
/// Any fallible method can return a storage error, or [`LogError::Closed`] after `close`. Remote backends
/// retry until their deadline, then return [`Error::Unreachable`] if nothing was written and
/// [`Error::OutcomeUnknown`] otherwise. Such a write never takes effect after a later, successful write that
/// this process makes to the same shard. Methods list only their additional errors.
///
/// # Examples
///
/// ```
/// use stratalog::ingest::{Consumer, Ingest, OperationRecord, Producer};
/// use stratalog::{Delivery, SeqId, StreamId, SubscribeOptions};
///
/// let ingest = Ingest::ephemeral()?;
/// let collection = StreamId::named("packages");
/// let options = SubscribeOptions::new().delivery(Delivery::Inline);
/// ingest.subscribe(collection, options, Box::new(|entries| {
///     for entry in entries {
///         println!("{} {}", entry.seq_id, entry.record.id());
///     }
///     Ok(())
/// }))?;
///
/// let seq_id = ingest.submit_embedding(collection, &OperationRecord::add("libc6").embedding([0.5]))?;
/// assert_eq!(seq_id, SeqId(1));
/// ingest.close()?;
/// # Ok::<(), stratalog::ingest::Error>(())
/// ```
#[derive(Clone)]
pub struct Ingest(Arc<Inner>);

struct Inner {
    subscriptions: Subscriptions,
    backend: Arc<dyn Backend>,
    source: Source,
    options: ConsumerOptions,
    /// The remote collections that this handle has named.
    named: Mutex<HashSet<StreamId>>,
}

/// The source of records for subscriptions.
enum Source {
    Local(Log),
    Remote(CachedFeed),
}

#[allow(clippy::missing_errors_doc, reason = "common errors are documented on the type")]
impl Ingest {
    /// Opens or creates a log in `directory`. Use [`IngestOptions`] to configure it.
    ///
    /// # Errors
    /// See [`Log::open`].
    pub fn open(directory: impl AsRef<Path>) -> crate::Result<Self> {
        IngestOptions::new().open(directory)
    }

    /// Creates an in-memory log, whose contents are lost when it is closed.
    ///
    /// # Errors
    /// Fails if memory or a background thread cannot be allocated.
    pub fn ephemeral() -> crate::Result<Self> {
        IngestOptions::new().ephemeral()
    }

    /// Creates a handle for a custom backend, which must publish commits to `cache`.
    ///
    /// # Errors
    /// Returns [`LogError::OutOfRange`] if an option is invalid.
    pub fn new(backend: Arc<dyn Backend>, cache: Arc<StatusCache>, options: ConsumerOptions) -> Result<Self> {
        let feed = CachedFeed { backend: Arc::clone(&backend), cache, claims: Arc::new(Claims::new()) };
        let subscriptions = Subscriptions::new(Arc::new(feed.clone()), &options.hub)?;
        Ok(Ingest(Arc::new(Inner {
            subscriptions,
            backend,
            source: Source::Remote(feed),
            options,
            named: Mutex::default(),
        })))
    }

    pub(super) fn local(log: Log, options: ConsumerOptions) -> crate::Result<Self> {
        let backend = Arc::new(LocalBackend::new(log.clone()));
        let subscriptions = Subscriptions::new(Arc::new(log.clone()), &options.hub)?;
        Ok(Ingest(Arc::new(Inner {
            subscriptions,
            backend,
            source: Source::Local(log),
            options,
            named: Mutex::default(),
        })))
    }

    /// Returns the underlying log if it is local. Records appended directly to it also reach subscribers.
    #[must_use]
    pub fn log(&self) -> Option<&Log> {
        match &self.0.source {
            Source::Local(log) => Some(log),
            Source::Remote(_) => None,
        }
    }

    /// Returns the server's address without credentials, or an empty string for a local log.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.0.backend.info().address
    }

    /// Returns whether status and cursor queries are served from memory, so that async code can call them.
    ///
    /// If so, [`submit_async`](Self::submit_async) does not block either, provided that it uses
    /// [`SubmitOptions::fail_if_full()`] and no [`Condition::NoneWritten`].
    #[must_use]
    pub fn is_nonblocking(&self) -> bool {
        // A read-only log has to read its newest records to count them.
        self.log().is_some_and(|log| !log.is_read_only())
    }

    /// Returns the maximum encoded size of a batch, in bytes.
    #[must_use]
    pub fn max_batch_bytes(&self) -> u64 {
        self.0.backend.info().max_batch_bytes
    }

    /// Appends a batch idempotently or conditionally. An empty batch succeeds regardless of `options`.
    ///
    /// # Errors
    /// Returns the errors of [`Producer::submit_embeddings`], [`SubmitOptions`] and [`Condition`].
    pub fn submit_with(
        &self,
        collection: StreamId,
        records: &[OperationRecord],
        options: &SubmitOptions,
    ) -> Result<Appended> {
        self.submit_batch(collection, &self.encode(records)?, options)
    }

    /// Enqueues a batch and returns a future for its result.
    ///
    /// This blocks only while the queue is full, while another handle is writing a batch to the collection
    /// whose future was dropped, or to evaluate [`Condition::NoneWritten`], which on some backends takes
    /// until the batch is committed.
    ///
    /// # Errors
    /// The errors of [`submit_with`](Self::submit_with) are returned either here or by the future.
    pub fn submit_async(
        &self,
        collection: StreamId,
        records: &[OperationRecord],
        options: &SubmitOptions,
    ) -> Result<PendingSubmit> {
        self.submit_batch_async(collection, &self.encode(records)?, options)
    }

    /// Like [`submit_with`](Self::submit_with), for records encoded with [`OperationRecord::encode_into`].
    ///
    /// # Errors
    /// See [`submit_with`](Self::submit_with).
    pub fn submit_batch(
        &self,
        collection: StreamId,
        batch: &Batch,
        options: &SubmitOptions,
    ) -> Result<Appended> {
        let backend = self.backend()?;
        if batch.is_empty() {
            return Ok(Appended::default());
        }
        self.check_limits(batch)?;
        let appended = condition::enforce(backend, collection, options, |options| {
            self.0.subscriptions.append(collection, || backend.append(collection, batch, options))
        })?;
        check_retry(appended, batch.len())
    }

    /// Like [`submit_async`](Self::submit_async), for records encoded with [`OperationRecord::encode_into`].
    ///
    /// # Errors
    /// See [`submit_async`](Self::submit_async).
    pub fn submit_batch_async(
        &self,
        collection: StreamId,
        batch: &Batch,
        options: &SubmitOptions,
    ) -> Result<PendingSubmit> {
        let backend = self.backend()?;
        if batch.is_empty() {
            return Ok(PendingSubmit::new(future::ready(Ok(Appended::default()))));
        }
        self.check_limits(batch)?;
        // A conflict must be detected and retried before returning, or later batches could overtake this one.
        let must_wait = backend.info().conditions == ConditionSupport::OffsetOnCommit
            && matches!(options.condition, Some(Condition::NoneWritten { .. }));
        let pending = condition::enforce(backend, collection, options, |options| {
            if must_wait {
                Ok(PendingSubmit::new(future::ready(Ok(backend.append(collection, batch, options)?))))
            } else {
                backend.submit(collection, batch, options)
            }
        })?;
        Ok(self.deliver_on_commit(collection, pending, batch.len()))
    }

    /// Submits a batch unless it equals the collection's newest records, in which case it returns their
    /// position. Records from before `since`, in microseconds since the Unix epoch, do not count.
    ///
    /// This detects the retries of clients that have no producer ID. It may block to read the records.
    ///
    /// # Errors
    /// Returns the errors of [`submit_async`](Self::submit_async) with [`SubmitOptions::fail_if_full()`].
    pub fn submit_unless_repeated(
        &self,
        collection: StreamId,
        records: &[OperationRecord],
        since: i64,
    ) -> Result<PendingSubmit> {
        let batch = self.encode(records)?;
        if batch.is_empty() {
            return self.submit_batch_async(collection, &batch, &SubmitOptions::new());
        }
        self.check_limits(&batch)?;
        let pending = self.backend()?.submit_unless_repeated(collection, &batch, since)?;
        Ok(self.deliver_on_commit(collection, pending, batch.len()))
    }

    fn deliver_on_commit(&self, collection: StreamId, pending: PendingSubmit, count: usize) -> PendingSubmit {
        let ingest = self.clone();
        PendingSubmit::new(async move {
            let appended = pending.await?;
            if let Some(last) = appended.last_seq_id() {
                ingest.0.subscriptions.deliver(collection, last);
            }
            check_retry(appended, count)
        })
    }

    /// Ensures that the writes whose [`Cancellation`](super::Cancellation) has been cancelled take effect
    /// before this process's next successful write to the same shard, or not at all.
    ///
    /// This does not block, and other writes in flight still complete. A write that has returned an error
    /// needs no such call.
    pub fn fence(&self) {
        self.0.backend.fence();
    }

    /// Reads up to `max_records` committed records with up to `max_bytes` of payload, starting at `from`.
    ///
    /// The first record is returned even if it exceeds `max_bytes`. The result is empty at the end of the
    /// collection, and stops before a record that cannot be decoded.
    ///
    /// # Errors
    /// Returns [`LogError::Purged`] if `from` was purged, [`LogError::OutOfRange`] if it is after the next log
    /// offset, and [`Error::NotARecord`] if the first record cannot be decoded.
    pub fn read_log(
        &self,
        collection: StreamId,
        from: LogOffset,
        max_records: usize,
        max_bytes: u64,
    ) -> Result<Vec<LogRecord>> {
        let records = self.backend()?.read(collection, ReadFrom::Offset(from), max_records, max_bytes)?;
        let mut decoded = Vec::with_capacity(records.len());
        decode_prefix(records, &mut decoded).map_err(Error::NotARecord)?;
        Ok(decoded)
    }

    /// Creates a pull-based consumer. Decode its records with [`LogRecord::decode`].
    ///
    /// # Errors
    /// Rejects the same ranges as [`Consumer::subscribe`].
    pub fn pull(&self, collection: StreamId, options: PullOptions) -> Result<Pull> {
        let _guard = self.watch(collection)?;
        Ok(self.0.subscriptions.pull(collection, &options)?)
    }

    /// Delivers all committed records to the collection's inline subscriptions before returning.
    pub fn deliver(&self, collection: StreamId) -> Result<()> {
        let _guard = self.watch(collection)?;
        self.0.subscriptions.deliver(collection, SeqId::MAX);
        Ok(())
    }

    /// Blocks until a subscription has consumed its records through `seq_id`. Returns `false` on timeout.
    ///
    /// # Errors
    /// See [`Hub::wait_for`](crate::Hub::wait_for).
    pub fn wait_for(&self, id: &SubscriptionId, seq_id: SeqId, timeout: Option<Duration>) -> Result<bool> {
        self.0.backend.check_open()?;
        // The cached status of a remote collection may not include another client's write yet.
        let stale = self.0.subscriptions.stream(id).filter(|stream| self.feed().committed(*stream) < seq_id);
        let _guard = stale.map(|stream| self.watch(stream)).transpose()?;
        Ok(self.0.subscriptions.wait_for(id, seq_id, timeout)?)
    }

    /// Notifies `observer` of commits until it is dropped.
    pub fn observe(&self, observer: Weak<dyn CommitObserver>) -> Result<()> {
        self.0.backend.check_open()?;
        self.feed().observe(observer);
        Ok(())
    }

    /// Returns the status of a subscription, or `None` if the ID is unknown.
    pub fn subscription(&self, id: &SubscriptionId) -> Result<Option<SubscriptionStatus>> {
        self.0.backend.check_open()?;
        Ok(self.0.subscriptions.status(id))
    }

    /// Returns the status of a collection, which reflects every submit that has completed.
    pub fn collection(&self, collection: StreamId) -> Result<CollectionStatus> {
        self.backend()?.collection(collection)
    }

    /// Lists the collections that have ever held a record, including deleted ones, in order of ID.
    pub fn collections(&self) -> Result<Vec<CollectionInfo>> {
        self.list_collections(None, u32::MAX as usize)
    }

    /// Returns one page of [`collections`](Self::collections): the first `limit` whose IDs follow `after`.
    pub fn list_collections(&self, after: Option<StreamId>, limit: usize) -> Result<Vec<CollectionInfo>> {
        self.backend()?.list_collections(after, limit)
    }

    /// Like [`list_collections`](Self::list_collections), but omits the collections on the named shards, so
    /// it succeeds while those are [unavailable](IngestStatus::unavailable_shards).
    pub fn list_collections_except(
        &self,
        shards: &[String],
        after: Option<StreamId>,
        limit: usize,
    ) -> Result<Vec<CollectionInfo>> {
        self.backend()?.list_collections_except(shards, after, limit)
    }

    /// Returns the stored size of each collection's unpurged records, in bytes.
    ///
    /// Empty collections and those on unavailable shards are omitted. A directory reads all its indexes, and
    /// counts the records that a fork shares under its source. PostgreSQL also counts purged records until
    /// it has deleted their rows.
    pub fn collection_sizes(&self) -> Result<BTreeMap<StreamId, u64>> {
        self.backend()?.collection_sizes()
    }

    /// Returns the names of the log's shards. A log that is not sharded has at most one.
    #[must_use]
    pub fn shards(&self) -> &[String] {
        &self.0.backend.info().shards
    }

    /// Registers a name for listings and returns its ID, [`StreamId::named(name)`](StreamId::named).
    ///
    /// This does not create the collection, and deleting the collection removes its name. A name that
    /// is a UUID is not stored.
    /// The handle caches the names that it has registered, so this is cheap to call before each submit.
    ///
    /// # Errors
    /// Returns [`LogError::OutOfRange`] if the name is empty, and [`LogError::Limit`] if it exceeds 255
    /// bytes.
    pub fn name_collection(&self, name: &str) -> Result<StreamId> {
        let backend = self.backend()?;
        check_stream_name(name)?;
        let id = StreamId::named(name);
        if let Some(log) = self.log() {
            log.name_stream(name)?;
        } else if name.parse::<StreamId>().is_err() && !self.0.named.lock().contains(&id) {
            backend.name_collection(name)?;
            let mut named = self.0.named.lock();
            if named.len() == MAX_CACHED_NAMES {
                named.clear();
            }
            named.insert(id);
        }
        Ok(id)
    }

    /// Durably stores a small value with a collection. See [`Log::set_attribute`] for its limits.
    ///
    /// The collection does not need to have records. Attributes never block a purge, are not inherited by
    /// forks, and are deleted with their collection.
    pub fn set_attribute(&self, collection: StreamId, key: &str, value: impl AsRef<[u8]>) -> Result<()> {
        self.set_attribute_of_all(&[collection], key, Some(value.as_ref()))
    }

    /// Durably removes an attribute, if it exists.
    pub fn remove_attribute(&self, collection: StreamId, key: &str) -> Result<()> {
        self.set_attribute_of_all(&[collection], key, None)
    }

    /// Returns the value of an [attribute](Self::set_attribute), if it exists.
    pub fn attribute(&self, collection: StreamId, key: &str) -> Result<Option<Vec<u8>>> {
        Ok(self.attributes(collection)?.remove(key))
    }

    /// Returns the [attributes](Self::set_attribute) of a collection by key.
    pub fn attributes(&self, collection: StreamId) -> Result<BTreeMap<String, Vec<u8>>> {
        self.backend()?.attributes(collection)
    }

    /// Sets the same attribute of many collections, or removes it if `value` is `None`, at a far lower cost
    /// per collection. After an error, only some of them may have changed.
    pub fn set_attribute_of_all(&self, ids: &[StreamId], key: &str, value: Option<&[u8]>) -> Result<()> {
        let backend = self.backend()?;
        check_attribute(key, value)?;
        backend.set_attribute(ids, key, value)
    }

    /// Like [`attributes`](Self::attributes), but faster, because it does not wait for replication. A
    /// failover may undo a change that this has returned.
    pub fn peek_attributes(&self, collection: StreamId) -> Result<Attributes> {
        self.backend()?.peek_attributes(collection)
    }

    /// Returns the attributes whose keys start with `prefix`, for every collection on an available shard.
    ///
    /// # Errors
    /// The log service does not support this method.
    pub fn find_attributes(&self, prefix: &str) -> Result<BTreeMap<StreamId, Attributes>> {
        self.backend()?.find_attributes(prefix)
    }

    /// Returns the sequence number of a producer's last batch, or `None` if it is unknown or has expired.
    pub fn last_sequence(&self, producer: ProducerId) -> Result<Option<u64>> {
        self.backend()?.last_sequence(producer)
    }

    /// Returns the log offset of the first unpurged record submitted at or after a time, or the next offset
    /// if there is none. The time is in microseconds since the Unix epoch.
    pub fn first_log_offset_since(&self, collection: StreamId, unix_micros: i64) -> Result<LogOffset> {
        self.backend()?.first_log_offset_since(collection, unix_micros)
    }

    /// Returns the log offsets of a collection's committed, unpurged records.
    pub fn log_offsets(&self, collection: StreamId) -> Result<Range<LogOffset>> {
        Ok(self.collection(collection)?.log_offsets)
    }

    /// Returns the log offset of the last record at or before `seq_id`, or 0 if there is none.
    ///
    /// The result is never before the purge point.
    ///
    /// # Errors
    /// Returns [`LogError::NotCommitted`] if `seq_id` is after the newest SeqId.
    pub fn log_offset_at(&self, collection: StreamId, seq_id: SeqId) -> Result<LogOffset> {
        self.backend()?.log_offset_at(collection, seq_id)
    }

    /// Returns the SeqId at `log_offset`, the purge point if it was purged, or `None` if it is not committed.
    ///
    /// A record that was lost to corruption maps to the last readable record before it.
    pub fn seq_id_at(&self, collection: StreamId, log_offset: LogOffset) -> Result<Option<SeqId>> {
        self.backend()?.seq_id_at(collection, log_offset)
    }

    /// Returns the position from which a consumer must resume. A missing cursor is created at the purge point.
    ///
    /// Call this before reading with [`read_log`](Self::read_log), so that
    /// [`advance_cursor`](Self::advance_cursor) detects any later rollback. Subscriptions and pull consumers
    /// that [start from a cursor](crate::Start::Cursor) do so themselves.
    pub fn open_cursor(&self, collection: StreamId, name: &str) -> Result<Cursor> {
        Ok(self.claim_cursor(collection, name)?.open()?.0)
    }

    /// Durably moves a cursor forward, creating it if necessary. Purges never pass a cursor.
    ///
    /// # Errors
    /// Returns [`LogError::NotCommitted`] if `seq_id` is after the newest SeqId, and
    /// [`LogError::CursorDirection`] if it is before the cursor.
    ///
    /// Returns [`LogError::CursorReset`] if the cursor was rolled back or removed since this handle
    /// [opened](Self::open_cursor) or first advanced it. The handle's own rollback counts only if it has
    /// opened the cursor, and its own removal only while a subscription or pull consumer is using the cursor.
    /// To continue, end those consumers and open the cursor again.
    pub fn advance_cursor(&self, collection: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
        let cursor = self.claim_cursor(collection, name)?.advance(seq_id)?;
        self.purge_after_advance(collection);
        Ok(cursor)
    }

    /// Like [`advance_cursor`](Self::advance_cursor), but does not block the executor. Requires the `async`
    /// feature. Cancellation behaves as in [`Log::advance_cursor_async`].
    ///
    /// # Errors
    /// Returns the same errors as [`advance_cursor`](Self::advance_cursor).
    #[cfg(feature = "async")]
    pub async fn advance_cursor_async(
        &self,
        collection: StreamId,
        name: &str,
        seq_id: SeqId,
    ) -> Result<Cursor> {
        use crate::log::metadata::claims::advance_async;

        self.0.backend.check_open()?;
        let cursor = match &self.0.source {
            Source::Local(log) => advance_async(log.clone(), collection, name, seq_id).await,
            Source::Remote(feed) => advance_async(feed.clone(), collection, name, seq_id).await,
        }?;
        if self.0.options.purge_on_advance {
            let ingest = self.clone();
            blocking::unblock(move || ingest.purge_after_advance(collection)).await;
        }
        Ok(cursor)
    }

    /// Durably moves a cursor back.
    ///
    /// A consumer that is already running fails with [`LogError::CursorReset`] at its next advance.
    ///
    /// # Errors
    /// Returns [`LogError::CursorNotFound`] if it does not exist, [`LogError::Purged`] if `seq_id` is before
    /// the purge point, and [`LogError::CursorDirection`] if `seq_id` is after the cursor.
    pub fn rollback_cursor(&self, collection: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
        Ok(self.claim_cursor(collection, name)?.rollback(seq_id)?)
    }

    /// Removes a cursor and returns whether it existed.
    pub fn drop_cursor(&self, collection: StreamId, name: &str) -> Result<bool> {
        Ok(self.claim_cursor(collection, name)?.remove()?)
    }

    /// Returns a cursor and its generation, for [`update_cursor`](Self::update_cursor).
    pub fn cursor_state(&self, collection: StreamId, name: &str) -> Result<CursorState> {
        self.backend()?.cursor_state(collection, name)
    }

    /// Durably changes a cursor, provided that it still has `generation`. Returns its new state, except that
    /// a removal returns the removed cursor.
    ///
    /// The other cursor methods track generations for their handle. This one is for a server, which acts for
    /// many consumers that each have their own.
    ///
    /// # Errors
    /// Returns [`LogError::CursorReset`] if the generation differs, and otherwise the errors of
    /// [`advance_cursor`](Self::advance_cursor) or [`rollback_cursor`](Self::rollback_cursor).
    pub fn update_cursor(
        &self,
        collection: StreamId,
        name: &str,
        update: CursorUpdate,
        generation: u64,
    ) -> Result<CursorState> {
        let state = self.backend()?.update_cursor(collection, name, update, generation)?;
        if matches!(update, CursorUpdate::Advance(_)) {
            self.purge_after_advance(collection);
        }
        Ok(state)
    }

    /// Returns the cursors of a collection.
    pub fn cursors(&self, collection: StreamId) -> Result<Vec<Cursor>> {
        self.backend()?.cursors(collection)
    }

    /// Returns the names of a collection's cursors.
    ///
    /// Unlike [`cursors`](Self::cursors), this does not wait for replication, so it is cheap enough to call
    /// before each submit.
    pub fn cursor_names(&self, collection: StreamId) -> Result<Vec<String>> {
        self.backend()?.cursor_names(collection)
    }

    /// Counts the records after a cursor, or all unpurged records if the cursor does not exist.
    pub fn backlog(&self, collection: StreamId, name: &str) -> Result<u64> {
        self.backend()?.backlog(collection, name)
    }

    /// Lists the collections whose [backlog](Self::backlog) is nonzero and at least `min_records`.
    ///
    /// Collections on [unavailable shards](IngestStatus::unavailable_shards) are omitted.
    pub fn backlogs(&self, name: &str, min_records: u64) -> Result<Vec<Backlog>> {
        self.backend()?.backlogs(name, min_records)
    }

    /// Purges the records up to and including `seq_id`, and returns the purge point.
    ///
    /// # Errors
    /// Returns [`LogError::BlockedByCursor`] and purges nothing if a cursor is before `seq_id`.
    pub fn purge_upto(&self, collection: StreamId, seq_id: SeqId) -> Result<PurgePoint> {
        let point = self.backend()?.purge(collection, Some(seq_id))?;
        Ok(point.unwrap_or(PurgePoint::new(seq_id, LogOffset(0))))
    }

    /// Applies a retention policy once to one collection or all, and returns the number of records purged.
    /// It never purges past a cursor.
    ///
    /// # Errors
    /// See [`Log::apply_retention`].
    pub fn apply_retention(&self, retention: &Retention, collection: Option<StreamId>) -> Result<u64> {
        retention.validate()?;
        self.backend()?.apply_retention(retention, collection)
    }

    /// Erases purged and deleted records from storage. See [`Log::compact`].
    ///
    /// A database deletes their rows and returns an empty report.
    ///
    /// # Errors
    /// Returns [`LogError::Invalid`] if the log is stored in a database and `options` is not the default.
    pub fn compact(&self, options: &CompactOptions) -> Result<CompactReport> {
        self.backend()?.compact(options)
    }

    /// Deletes the rows of purged records now, on backends that otherwise do so in the background.
    ///
    /// # Errors
    /// Fails if a shard is unavailable, after deleting the rows of the other shards.
    pub fn reclaim(&self) -> Result<()> {
        self.backend()?.reclaim()
    }

    /// Creates `target` from the records of `source` starting at `from`, with the same log offsets and
    /// cursors.
    ///
    /// The collections are independent afterwards. Returns the last log offset they share.
    ///
    /// # Errors
    /// Returns [`LogError::StreamExists`] if `target` is `source`, has a cursor or has ever had a record, and
    /// [`LogError::OutOfRange`] if `from` is past the end of `source`.
    pub fn fork_log(&self, source: StreamId, target: StreamId, from: LogOffset) -> Result<LogOffset> {
        self.backend()?.fork(source, target, from)
    }

    /// Sets the next log offset of an empty collection that is being migrated from another system.
    ///
    /// Does nothing if `next` is already the next offset.
    ///
    /// # Errors
    /// Returns [`LogError::OutOfRange`] if `next` was already assigned or exceeds [`LogOffset::MAX_START`]
    /// (2^48 + 1 through the log service), and [`LogError::Invalid`] if the collection holds records.
    pub fn continue_log(&self, collection: StreamId, next: LogOffset) -> Result<()> {
        self.backend()?.continue_at(collection, next)
    }

    /// Like [`continue_log`](Self::continue_log) for many collections, at a far lower cost per collection.
    ///
    /// An empty collection that is already past its start keeps its next offset. Collections that hold
    /// records are left unchanged, and their sorted IDs are returned. Each collection changes atomically, so
    /// an interrupted call can be repeated.
    ///
    /// # Errors
    /// Fails without changing anything if an offset is 0 or exceeds [`LogOffset::MAX_START`], or if a cursor
    /// name is invalid. The log service does not support this method.
    pub fn continue_logs(&self, starts: BTreeMap<StreamId, CollectionStart>) -> Result<Vec<StreamId>> {
        let backend = self.backend()?;
        for CollectionStart { next, cursor } in starts.values() {
            let max = LogOffset::MAX_START;
            if !(LogOffset(1)..=max).contains(next) {
                return Err(LogError::out_of_range("log_offset", format_args!("1 to {max}"), next).into());
            }
            cursor.as_deref().map_or(Ok(()), check_cursor_name)?;
        }
        let (mut starts, mut nonempty) = (starts.into_iter().peekable(), Vec::new());
        while starts.peek().is_some() {
            nonempty.extend(backend.continue_all(&starts.by_ref().take(CONTINUE_CHUNK).collect())?);
        }
        nonempty.sort_unstable();
        Ok(nonempty)
    }

    /// Returns the last batch of every producer, sorted by producer and sequence number.
    ///
    /// A sharded log lists a producer once for each shard that it has written to.
    ///
    /// # Errors
    /// The log service does not support this method.
    pub fn producers(&self) -> Result<Vec<ProducerState>> {
        let mut producers = self.backend()?.producers()?;
        producers.sort_unstable_by_key(|state| (state.producer, state.sequence));
        Ok(producers)
    }

    /// Durably adds the [`producers`](Self::producers) of another log, so that their retries are recognized.
    ///
    /// A producer that already has the same or a higher sequence number is left unchanged.
    ///
    /// # Errors
    /// Returns [`LogError::Invalid`] if a collection ends before its producer's batch, so copy the records
    /// first. The log service does not support this method.
    pub fn restore_producers(&self, producers: &[ProducerState]) -> Result<()> {
        let backend = self.backend()?;
        let mut ends = BTreeMap::new();
        for state in producers {
            let end = match ends.entry(state.collection) {
                Entry::Occupied(entry) => *entry.get(),
                Entry::Vacant(entry) => *entry.insert(self.log_offsets(state.collection)?.end),
            };
            state.check_before(end)?;
        }
        if producers.is_empty() { Ok(()) } else { backend.restore_producers(producers) }
    }

    /// Checks, without writing a record, that the backend, or at least one of its shards, can commit.
    ///
    /// # Errors
    /// Returns the reason why it cannot, such as a full volume or an unreachable server.
    pub fn check_ready(&self) -> Result<()> {
        self.0.backend.check_ready()
    }

    /// Returns the status of the log and of this handle's subscriptions.
    pub fn status(&self) -> Result<IngestStatus> {
        let backend = self.backend()?;
        // Subscriptions are read first, so that none of them is ahead of the newest SeqId.
        let subscriptions = self.0.subscriptions.statuses();
        let evicted_subscriptions = self.0.subscriptions.evicted_statuses();
        Ok(IngestStatus { subscriptions, evicted_subscriptions, ..backend.status()? })
    }

    /// Writes a consistent copy of the log to the directory `target`. See [`Log::snapshot`].
    ///
    /// # Errors
    /// Returns [`LogError::Invalid`] if the log is stored in a database.
    pub fn snapshot(&self, target: &Path) -> Result<SnapshotReport> {
        self.backend()?.snapshot(target)
    }

    /// Ends this handle's subscriptions and deletes all collections and cursors.
    ///
    /// SeqIds and log offsets are not reused. Records submitted concurrently may survive.
    ///
    /// # Errors
    /// The log service rejects resets unless configured to allow them. After any other error, some
    /// collections may already be deleted; call this again to delete the rest.
    pub fn reset(&self) -> Result<()> {
        self.backend()?.reset(&|| {
            event!(INFO, "deleting all collections");
            for status in self.0.subscriptions.statuses() {
                self.0.subscriptions.unsubscribe(&status.id);
            }
        })?;
        self.feed().claims().release_all();
        self.0.named.lock().clear();
        Ok(())
    }

    /// Ends all subscriptions, waits for batches in flight and closes the backend.
    ///
    /// This is idempotent.
    ///
    /// # Errors
    /// Returns the error that prevented a clean shutdown, or that of a failed batch whose future has not
    /// returned it. The backend is closed regardless.
    pub fn close(&self) -> Result<()> {
        crate::log::deferred::check_not_in_waker()?;
        self.0.subscriptions.close();
        let result = self.0.backend.close();
        if let Source::Remote(feed) = &self.0.source {
            feed.cache.close();
        }
        result
    }

    /// Returns the backend if it is still open.
    fn backend(&self) -> Result<&dyn Backend> {
        self.0.backend.check_open()?;
        Ok(&*self.0.backend)
    }

    fn claim_cursor<'a>(&'a self, collection: StreamId, name: &'a str) -> Result<ClaimedCursor<'a>> {
        self.0.backend.check_open()?;
        Ok(ClaimedCursor::new(self.feed(), collection, name))
    }

    fn purge_after_advance(&self, collection: StreamId) {
        if self.0.options.purge_on_advance {
            // The advance itself succeeded, and the next one retries the purge.
            let _ = self.feed().purge_consumed(collection);
        }
    }

    fn feed(&self) -> &dyn Feed {
        match &self.0.source {
            Source::Local(log) => log,
            Source::Remote(feed) => feed,
        }
    }

    /// Refreshes the status of a remote collection and keeps it cached until the returned guard is dropped.
    fn watch(&self, collection: StreamId) -> Result<Option<impl Sized>> {
        let backend = self.backend()?;
        let Source::Remote(feed) = &self.0.source else { return Ok(None) };
        let guard = feed.cache.pin(collection);
        backend.watch(collection)?;
        Ok(Some(guard))
    }

    fn encode(&self, records: &[OperationRecord]) -> Result<Batch> {
        let encode =
            || {
                self.check_count(records.len())?;
                let mut batch = Batch::new();
                for (index, record) in records.iter().enumerate() {
                    batch.try_push_with(|buffer| record.encode_into(buffer)).map_err(|error| {
                        Error::Record { index, id: record.id.chars().take(64).collect(), error }
                    })?;
                }
                Ok(batch)
            };
        // `Closed` takes precedence over errors in the batch.
        encode().or_else(|error| self.0.backend.check_open().and(Err(error)))
    }

    fn check_count(&self, count: usize) -> Result<()> {
        let (size, limit) = (count as u64, self.max_batch_size() as u64);
        if size > limit { Err(Error::BatchSize { size, limit }) } else { Ok(()) }
    }

    fn check_limits(&self, batch: &Batch) -> Result<()> {
        self.check_count(batch.len())?;
        let (size, limit) = (batch.frame_bytes() as u64, self.max_batch_bytes());
        if size > limit {
            return Err(LogError::Limit { resource: Resource::BatchBytes, size, limit }.into());
        }
        Ok(())
    }
}

/// Rejects a retry whose length differs from the original batch, since the original SeqIds cannot apply to
/// it.
fn check_retry(appended: Appended, count: usize) -> Result<Appended> {
    if appended.count as usize == count {
        return Ok(appended);
    }
    let message = format!(
        "the retry differs from the original batch: expected {} records, found {count}; nothing was written",
        appended.count
    );
    Err(LogError::Invalid(message).into())
}

impl Producer for Ingest {
    fn submit_embeddings(&self, collection: StreamId, records: &[OperationRecord]) -> Result<Vec<SeqId>> {
        Ok(self.submit_with(collection, records, &SubmitOptions::new())?.seq_ids().collect())
    }

    fn submit_embedding(&self, collection: StreamId, record: &OperationRecord) -> Result<SeqId> {
        Ok(self.submit_with(collection, slice::from_ref(record), &SubmitOptions::new())?.first_seq_id)
    }

    fn max_batch_size(&self) -> usize {
        self.0.backend.info().max_batch_records
    }

    fn purge_log(&self, collection: StreamId) -> Result<Option<PurgePoint>> {
        self.backend()?.purge(collection, None)
    }

    fn delete_log(&self, collection: StreamId) -> Result<()> {
        let result = self.backend()?.delete(collection);
        self.0.named.lock().remove(&collection);
        result?;
        // A local log does this itself.
        if self.log().is_none() {
            self.feed().claims().release(collection);
            event!(INFO, "deleted a collection", log = self.address(), id = collection);
        }
        Ok(())
    }
}

impl Consumer for Ingest {
    fn subscribe(
        &self,
        collection: StreamId,
        mut options: SubscribeOptions,
        mut consume: Consume,
    ) -> Result<SubscriptionId> {
        if options.get_delivery().is_none() {
            options = options.delivery(self.0.options.delivery);
        }
        if options.get_advance_cursor() && self.0.options.purge_on_advance {
            options = options.purge(true);
        }
        let mut buffer = Vec::new();
        let callback = move |records: &[Record]| {
            decode_prefix(records.iter().cloned(), &mut buffer).map_err(PermanentError::new)?;
            let result = consume(&buffer).map(|()| buffer.len());
            // An idle subscription must not keep segments mapped.
            buffer.clear();
            result
        };
        let _guard = self.watch(collection)?;
        Ok(self.0.subscriptions.subscribe_partial(collection, &options, Box::new(callback))?)
    }

    fn unsubscribe(&self, id: &SubscriptionId) -> Result<()> {
        self.0.backend.check_open()?;
        self.0.subscriptions.unsubscribe(id);
        Ok(())
    }
}

impl fmt::Debug for Ingest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Ingest").field(&self.feed()).finish()
    }
}
