//! [`Ingest`], which implements the ingest API once for every backend, and the handles that it returns.

pub(crate) mod admin;
mod collection;
mod cursor;
mod options;
mod precedence;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, slice};

use admin::IngestAdmin;
pub use collection::{Collection, LogRecords};
pub use cursor::CollectionCursor;
pub use options::IngestOptions;
use precedence::Precedence;

use super::backend::{Backend, LocalBackend, RemoteLog, StatusCache};
use super::board::Board;
use super::lease::remove_lease;
use super::notes::Note;
use super::operations::Operations;
use super::pending::PendingAppend;
use super::record::{LogRecord, OperationRecord};
use super::status::{CollectionInfo, IngestStatus};
use super::traits::{Consume, Consumer, Producer};
use crate::hub::{AnyLog, SharedHub};
use crate::log::SnapshotReport;
use crate::log::stats::CompactReport;
use crate::options::{DEFAULT_CALLBACK_THREADS, check_callback_threads};
use crate::telemetry::event;
use crate::{
    Backlog, Batch, CompactOptions, ConsumeError, Delivery, Error, Log, ProducerId, PurgePoint, Resource,
    Result, Retention, SeqId, StreamId, StreamName, SubscribeOptions, Subscription, SubscriptionId,
    SubscriptionStatus,
};

/// A handle to a log of operation records, stored locally, in the log service or in PostgreSQL.
///
/// It is Chroma's [`Producer`] and [`Consumer`]: write with [`submit_embeddings`](Self::submit_embeddings), and
/// receive the records with [`subscribe`](Self::subscribe). Both take a [name or a UUID](StreamName). For reads,
/// cursors and pipelined appends, use the handle of a [`collection`](Self::collection).
///
/// Methods block unless documented otherwise, and may be called from any thread.
///
/// Clones share one backend, which closes on [`close`](Self::close) or when the last handle is dropped,
/// including those of its collections, cursors and subscriptions.
///
/// # Errors
///
/// Any fallible method can return a storage error, or [`Error::Closed`] after `close`. Remote backends
/// retry until their deadline, then return [`Error::Unreachable`] if nothing was written and
/// [`Error::OutcomeUnknown`] otherwise. Such a write never takes effect after a later, successful write that
/// this process makes to the same log. Methods list only their additional errors.
///
/// # Examples
///
/// ```
/// use stratalog::ingest::{Ingest, OperationRecord};
///
/// let ingest = Ingest::ephemeral()?;
/// let packages = ingest.collection("packages");
/// packages.append([OperationRecord::add("libc6").embedding([0.5])])?;
/// for entry in packages.read(..)? {
///     assert_eq!(entry?.record.id(), "libc6");
/// }
/// ingest.close()?;
/// # Ok::<(), stratalog::Error>(())
/// ```
#[derive(Clone)]
pub struct Ingest(pub(super) Arc<Inner>);

pub(super) struct Inner {
    pub(super) hub: SharedHub,
    pub(super) backend: Arc<dyn Backend>,
    source: Source,
    /// The default for subscriptions.
    delivery: Delivery,
    pub(super) precedence: Precedence,
    /// The async appends that need a thread to reach the backend's queue. A local log waits for them when it syncs.
    #[cfg(feature = "async")]
    async_appends: Arc<crate::log::in_order::InOrder>,
}

/// The source of records for subscriptions.
enum Source {
    Local(Log),
    Remote(Arc<StatusCache>),
}

#[allow(clippy::missing_errors_doc, reason = "common errors are documented on the type")]
impl Ingest {
    /// Opens or creates a log in `directory`. Use [`IngestOptions`] to configure it.
    ///
    /// # Errors
    /// See [`Log::open`].
    pub fn open(directory: impl AsRef<Path>) -> Result<Self> {
        IngestOptions::new().open(directory)
    }

    /// Creates an in-memory log, whose contents are lost when it is closed.
    ///
    /// # Errors
    /// Fails if memory or a background thread cannot be allocated.
    pub fn ephemeral() -> Result<Self> {
        IngestOptions::new().ephemeral()
    }

    /// Creates a handle for a remote backend, which must publish commits to `cache`.
    ///
    /// # Errors
    /// Returns [`Error::OutOfRange`] if [`max_callback_threads`](crate::Options::max_callback_threads) is
    /// invalid. `None` selects its default.
    #[doc(hidden)]
    pub fn new(
        backend: Arc<dyn Backend>,
        cache: Arc<StatusCache>,
        max_callback_threads: Option<usize>,
    ) -> Result<Self> {
        let threads = max_callback_threads.unwrap_or(DEFAULT_CALLBACK_THREADS);
        check_callback_threads(threads)?;
        let log = RemoteLog::new(Arc::clone(&backend), Arc::clone(&cache));
        let hub = SharedHub::new(Arc::new(log), threads);
        Ok(Ingest::assemble(hub, backend, Source::Remote(cache), Delivery::default()))
    }

    fn local(log: Log, delivery: Delivery) -> Result<Self> {
        let backend = Arc::new(LocalBackend::new(log.clone()));
        Ok(Ingest::assemble(log.hub()?, backend, Source::Local(log), delivery))
    }

    fn assemble(hub: SharedHub, backend: Arc<dyn Backend>, source: Source, delivery: Delivery) -> Self {
        Ingest(Arc::new(Inner {
            #[cfg(feature = "async")]
            async_appends: match &source {
                Source::Local(log) => Arc::clone(&log.async_appends),
                Source::Remote(_) => Arc::default(),
            },
            hub,
            backend,
            source,
            delivery,
            precedence: Precedence::default(),
        }))
    }

    /// Returns a handle to a collection, given its name or its ID. This is cheap and does no I/O.
    #[must_use]
    pub fn collection(&self, collection: impl Into<StreamName>) -> Collection {
        Collection::new(self.clone(), collection.into())
    }

    /// Atomically appends a batch and returns one SeqId per record, in order, once it is committed.
    ///
    /// # Errors
    /// See [`Producer::submit_embeddings`].
    pub fn submit_embeddings(
        &self,
        collection: impl Into<StreamName>,
        records: &[OperationRecord],
    ) -> Result<Vec<SeqId>> {
        Ok(self.collection(collection).append(records)?.seq_ids().collect())
    }

    /// Appends a single record and returns its SeqId.
    ///
    /// # Errors
    /// See [`Producer::submit_embeddings`].
    pub fn submit_embedding(
        &self,
        collection: impl Into<StreamName>,
        record: &OperationRecord,
    ) -> Result<SeqId> {
        Ok(self.collection(collection).append(slice::from_ref(record))?.first_seq_id)
    }

    /// Calls `consume` with a collection's records for as long as the returned [`Subscription`] is alive.
    ///
    /// `options` is a [`Start`](crate::Start), the [`SeqId`] after which to start, or [`SubscribeOptions`].
    /// [`Consumer::subscribe`] describes the guarantees and the errors.
    pub fn subscribe<F>(
        &self,
        collection: impl Into<StreamName>,
        options: impl Into<SubscribeOptions>,
        consume: F,
    ) -> Result<Subscription>
    where
        F: FnMut(&[LogRecord]) -> Result<(), ConsumeError> + Send + 'static,
    {
        self.collection(collection).subscribe(options, consume)
    }

    /// Removes the cursor `name` from the log and from every collection, so that it no longer holds back any purge.
    /// Returns whether it existed.
    ///
    /// End its consumers first. Those in other processes stop with [`Error::CursorReset`], unless a new consumer
    /// has created the cursor again. After an error, call this again to remove the rest.
    ///
    /// # Errors
    /// Returns [`Error::SubscriptionConflict`] if [`subscribe_all`](Self::subscribe_all) on this handle is using
    /// the cursor. It can also fail if a consumer starts during the call.
    pub fn retire_cursor(&self, name: &str) -> Result<bool> {
        let backend = self.backend()?;
        self.0.hub.check_cursor_unused(StreamId::ALL, name)?;
        // The log-wide cursor goes first, because a consumer creates others for as long as that exists.
        let mut existed = self.collection(StreamId::ALL).cursor(name).remove()?;
        for cursor in backend.status()?.cursors.iter().filter(|cursor| cursor.name == name) {
            existed |= self.collection(cursor.stream).cursor(name).remove()?;
        }
        remove_lease(backend, name)?;
        Board::new(backend, name).clear()?;
        Ok(existed)
    }

    /// Ends a subscription by its ID. See [`Consumer::unsubscribe`].
    pub fn unsubscribe(&self, id: &SubscriptionId) -> Result<()> {
        self.0.backend.check_open()?;
        self.0.hub.unsubscribe(id);
        Ok(())
    }

    /// Purges the records that every cursor of a collection has passed. See [`Producer::purge_log`].
    pub fn purge_log(&self, collection: impl Into<StreamName>) -> Result<Option<PurgePoint>> {
        let name = collection.into();
        name.check()?;
        self.backend()?.purge(name.id(), None)
    }

    /// Deletes a collection with its attributes and name. See [`Collection::delete`].
    pub fn delete_log(&self, collection: impl Into<StreamName>) -> Result<()> {
        let name = collection.into();
        name.check()?;
        let id = name.id();
        self.await_async_appends()?;
        self.collection(id).check_writable()?;
        let backend = self.backend()?;
        let status = backend.stores_collections().then(|| backend.collection(id)).transpose()?;
        backend.delete(id).map_err(|error| error.named(&name))?;
        if let Some(status) = status.filter(|status| !status.exists()) {
            Note::empty_deletion(backend, id).set(&[status.last_deleted])?;
        }
        // A local log does this itself.
        if let Source::Remote(cache) = &self.0.source {
            self.any_log().claims().release(id);
            cache.notify(id);
            event!(INFO, "deleted a collection", log = self.address(), id = id);
        }
        Ok(())
    }

    /// Waits for the batches in flight, and makes everything that was written through this handle durable, even
    /// if the log or the service is buffered.
    ///
    /// # Errors
    /// Returns [`SubmitFailed`](Error::SubmitFailed) if a batch has failed, and neither its future nor an earlier call has
    /// reported that. See [`Log::sync`].
    pub fn sync(&self) -> Result<()> {
        self.await_async_appends()?;
        self.backend()?.sync()
    }

    /// Like [`sync`](Self::sync), but waits on a thread pool. Requires the `async` feature.
    #[cfg(feature = "async")]
    pub async fn sync_async(&self) -> Result<()> {
        self.any_log().check_process()?;
        let ingest = self.clone();
        self.pool().run(move || ingest.sync())?.await
    }

    /// Returns the operations that the service and the other programs of this project need.
    #[doc(hidden)]
    #[must_use]
    pub fn admin(&self) -> IngestAdmin<'_> {
        IngestAdmin(self)
    }

    /// Returns the underlying log if it is local. It shares its subscriptions with this handle.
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

    /// Returns the maximum number of records in a batch, which is at least 100,000 by default.
    #[must_use]
    pub fn max_batch_size(&self) -> usize {
        self.0.backend.info().max_batch_records
    }

    /// Returns the maximum encoded size of a batch, in bytes.
    #[must_use]
    pub fn max_batch_bytes(&self) -> u64 {
        self.0.backend.info().max_batch_bytes
    }

    fn deliver_on_commit(&self, collection: StreamId, pending: PendingAppend) -> PendingAppend {
        let ingest = self.clone();
        PendingAppend::new(async move {
            let appended = pending.await?;
            if let Some(last) = appended.last_seq_id() {
                ingest.0.hub.deliver_committed(collection, last);
            }
            Ok(appended)
        })
    }

    /// Blocks until a subscription has consumed its records through `seq_id`.
    ///
    /// # Errors
    /// See [`Subscription::wait_for`](crate::Subscription::wait_for).
    pub fn wait_for(
        &self,
        id: &SubscriptionId,
        seq_id: SeqId,
        timeout: impl Into<Option<Duration>>,
    ) -> Result<()> {
        self.0.backend.check_open()?;
        self.0.hub.wait_for(id, seq_id, timeout.into())
    }

    /// Like [`wait_for`](Self::wait_for), but holds no thread while it waits. Requires the `async` feature.
    ///
    /// [`Subscription::wait_for_async`](crate::Subscription::wait_for_async) says when the task is woken.
    ///
    /// # Errors
    /// See [`wait_for`](Self::wait_for).
    #[cfg(feature = "async")]
    pub async fn wait_for_async(
        &self,
        id: &SubscriptionId,
        seq_id: SeqId,
        timeout: impl Into<Option<Duration>>,
    ) -> Result<()> {
        self.0.backend.check_open()?;
        let subscription = self.0.hub.find_awaited(id, seq_id)?;
        self.0.hub.until_consumed(&subscription, seq_id, timeout.into()).await
    }

    /// Returns the status of a subscription, or `None` if the ID is unknown.
    pub fn subscription(&self, id: &SubscriptionId) -> Result<Option<SubscriptionStatus>> {
        self.0.backend.check_open()?;
        Ok(self.0.hub.status(id))
    }

    /// Lists the collections that have held a record and are not deleted, in order of ID.
    pub fn collections(&self) -> Result<Vec<CollectionInfo>> {
        self.admin().list_collections(None, u32::MAX as usize)
    }

    /// Returns the stored size of each collection's unpurged records, in bytes.
    ///
    /// Empty collections are omitted. A directory reads all its indexes, and counts the records that a fork
    /// shares only once: under its source until that purges them. PostgreSQL also counts purged records until
    /// it has deleted their rows.
    pub fn collection_sizes(&self) -> Result<BTreeMap<StreamId, u64>> {
        self.backend()?.collection_sizes()
    }

    /// Returns the sequence number of a producer's last batch, or `None` if it is unknown or has expired.
    ///
    /// On a remote backend, a batch whose outcome is unknown may still commit after this call. Send such a batch again
    /// only with the same producer and sequence number.
    ///
    /// Fails with [`SequenceGap`](crate::Error::SequenceGap) if a repair may have lost some of its batches.
    pub fn last_sequence(&self, producer: ProducerId) -> Result<Option<u64>> {
        Ok(self.admin().last_batch(producer)?.map(|(sequence, _)| sequence))
    }

    /// Lists the collections whose [backlog](CollectionCursor::backlog) is nonzero and at least
    /// `min_records`.
    pub fn backlogs(&self, name: &str, min_records: u64) -> Result<Vec<Backlog>> {
        self.backend()?.backlogs(name, min_records)
    }

    /// Applies a retention policy once to all collections, and returns the number of records purged.
    /// It never purges past a cursor.
    ///
    /// # Errors
    /// See [`Log::apply_retention`].
    pub fn apply_retention(&self, retention: &Retention) -> Result<u64> {
        retention.validate()?;
        self.backend()?.apply_retention(retention, None)
    }

    /// Erases purged and deleted records from storage. See [`Log::compact`].
    ///
    /// A database deletes their rows and returns an empty report.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the log is stored in a database and `options` is not the default.
    pub fn compact(&self, options: &CompactOptions) -> Result<CompactReport> {
        self.backend()?.compact(options)
    }

    /// Returns the status of the log and of this handle's subscriptions.
    pub fn status(&self) -> Result<IngestStatus> {
        let backend = self.backend()?;
        // Subscriptions are read first, so that none of them is ahead of the newest SeqId.
        let subscriptions = self.0.hub.statuses();
        Ok(IngestStatus { subscriptions, ..backend.status()? })
    }

    /// Writes a consistent copy of the log to a new or empty directory. See [`Log::snapshot`].
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the log is stored in a database.
    pub fn snapshot(&self, target: impl AsRef<Path>) -> Result<SnapshotReport> {
        self.backend()?.snapshot(target.as_ref())
    }

    /// Ends the subscriptions of this handle or its local log, and deletes all collections and cursors.
    ///
    /// SeqIds and log offsets are not reused. Records submitted concurrently may survive. As the log-wide cursors go too,
    /// no [`on_delete`](SubscribeOptions::on_delete) hook runs, and a consumer has to start again with an empty store.
    ///
    /// # Errors
    /// The log service rejects resets unless configured to allow them. After any other error, some
    /// collections may already be deleted; call this again to delete the rest.
    pub fn reset(&self) -> Result<()> {
        self.await_async_appends()?;
        self.backend()?.reset(&|| {
            event!(INFO, "deleting all collections");
            for status in self.0.hub.statuses() {
                self.0.hub.unsubscribe(&status.id);
            }
        })?;
        self.any_log().claims().release_all();
        Ok(())
    }

    /// Ends all subscriptions, waits for batches in flight and closes the backend.
    ///
    /// This is idempotent.
    ///
    /// # Errors
    /// Returns the error that prevented a clean shutdown, or that of a failed batch whose future has not
    /// returned it. The backend is closed in both cases.
    pub fn close(&self) -> Result<()> {
        crate::log::deferred::check_not_in_waker()?;
        self.await_async_appends()?;
        self.0.hub.close();
        let result = self.0.backend.close();
        if let Source::Remote(cache) = &self.0.source {
            cache.close();
        }
        result
    }

    /// Like [`close`](Self::close), but waits on a thread pool. Requires the `async` feature.
    ///
    /// Async code should always call this, because dropping the last handle blocks until the backend is closed.
    #[cfg(feature = "async")]
    pub async fn close_async(&self) -> Result<()> {
        self.any_log().check_process()?;
        let ingest = self.clone();
        self.pool().run(move || ingest.close())?.await
    }

    /// Returns the size of the async appends that have yet to reach the backend, or `None` if there is none.
    #[cfg(feature = "async")]
    fn async_append_bytes(&self) -> Result<Option<u64>> {
        self.any_log().check_process()?;
        Ok(self.0.async_appends.bytes())
    }

    /// Blocks until earlier async appends have reached the backend, so that the next write cannot overtake them.
    pub(super) fn await_async_appends(&self) -> Result<()> {
        self.any_log().check_process()?;
        #[cfg(feature = "async")]
        self.0.async_appends.wait()?;
        Ok(())
    }

    /// Returns the backend if it is still open.
    pub(super) fn backend(&self) -> Result<&dyn Backend> {
        self.0.backend.check_open()?;
        Ok(&*self.0.backend)
    }

    pub(super) fn any_log(&self) -> &dyn AnyLog {
        &*self.0.hub.log
    }

    #[cfg(feature = "async")]
    fn pool(&self) -> &crate::pool::BlockingPool {
        &self.0.async_appends.pool
    }

    /// Refreshes the status of a remote collection and keeps it cached until the returned guard is dropped.
    fn watch(&self, collection: StreamId) -> Result<Option<impl Sized>> {
        let backend = self.backend()?;
        let Some(guard) = self.pin(collection) else { return Ok(None) };
        backend.watch(&[collection])?.into_iter().collect::<Result<()>>()?;
        // The updates may lag behind writes that other clients have just completed.
        backend.collection(collection)?;
        Ok(Some(guard))
    }

    /// Keeps the status of a remote collection cached until the returned guard is dropped.
    pub(super) fn pin(&self, collection: StreamId) -> Option<impl Sized> {
        match &self.0.source {
            Source::Local(_) => None,
            Source::Remote(cache) => Some(cache.pin(collection)),
        }
    }

    fn encode<'a>(&self, records: &'a impl Operations) -> Result<Cow<'a, Batch>> {
        let batch = self.check_count(records.count()).and_then(|()| records.to_batch());
        // `Closed` takes precedence over errors in the batch.
        batch.or_else(|error| self.0.backend.check_open().and(Err(error)))
    }

    fn check_count(&self, count: usize) -> Result<()> {
        let size = count as u64;
        let limit = self.max_batch_size() as u64;
        if size > limit { Err(Error::BatchSize { size, limit }) } else { Ok(()) }
    }

    fn check_limits(&self, batch: &Batch) -> Result<()> {
        self.check_count(batch.len())?;
        let size = batch.frame_bytes() as u64;
        let limit = self.max_batch_bytes();
        if size > limit {
            return Err(Error::Limit { resource: Resource::BatchBytes, size, limit });
        }
        Ok(())
    }
}

impl Producer for Ingest {
    fn submit_embeddings(&self, collection: StreamName, records: &[OperationRecord]) -> Result<Vec<SeqId>> {
        Ingest::submit_embeddings(self, collection, records)
    }

    fn submit_embedding(&self, collection: StreamName, record: &OperationRecord) -> Result<SeqId> {
        Ingest::submit_embedding(self, collection, record)
    }

    fn max_batch_size(&self) -> usize {
        Ingest::max_batch_size(self)
    }

    fn purge_log(&self, collection: StreamName) -> Result<Option<PurgePoint>> {
        Ingest::purge_log(self, collection)
    }

    fn delete_log(&self, collection: StreamName) -> Result<()> {
        Ingest::delete_log(self, collection)
    }
}

impl Consumer for Ingest {
    fn subscribe(
        &self,
        collection: StreamName,
        options: SubscribeOptions,
        consume: Consume,
    ) -> Result<Subscription> {
        Ingest::subscribe(self, collection, options, consume)
    }

    fn unsubscribe(&self, id: &SubscriptionId) -> Result<()> {
        Ingest::unsubscribe(self, id)
    }
}

impl fmt::Debug for Ingest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Ingest").field(&self.any_log()).finish()
    }
}
