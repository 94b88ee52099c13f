//! The handle to one collection.

use std::collections::{BTreeMap, VecDeque};
use std::future;
use std::ops::{Bound, Range, RangeBounds};

use super::Ingest;
use crate::ingest::backend::{AppendOptions, Backend, ConditionSupport, ReadFrom};
use crate::ingest::condition;
use crate::ingest::operations::Operations;
use crate::ingest::pending::PendingAppend;
use crate::ingest::record::{LogRecord, decode_located, decode_prefix, take_decoded};
use crate::ingest::status::CollectionStatus;
use crate::log::metadata::attributes::{check_attribute, check_stream_name};
use crate::log::read::reader::bounds;
use crate::log::write::staging::check_sequence;
use crate::{
    Appended, Batch, Condition, ConsumeError, Cursor, Error, LogOffset, PermanentError, Pull, PullOptions,
    PurgePoint, Record, Result, Retention, SeqId, Stream, StreamId, StreamName, SubscribeOptions,
    Subscription,
};

/// A handle to one collection of an [`Ingest`], created by [`Ingest::collection`].
///
/// This is the counterpart of a [`Stream`] for operation records, on any backend. It keeps the
/// backend open, and stores its [name](crate::Stream#names) with the first write. Methods list only the
/// errors that are not [common to all](Ingest#errors).
///
/// # Examples
///
/// ```
/// use stratalog::ingest::{Ingest, OperationRecord};
/// use stratalog::{PullOptions, Start};
///
/// let packages = Ingest::ephemeral()?.collection("packages");
/// packages.append([OperationRecord::add("libc6").embedding([0.5])])?;
///
/// let options = PullOptions::from(Start::cursor("indexer")).end(packages.stats()?.last_seq_id);
/// let mut pull = packages.pull(options)?;
/// while !pull.is_finished() {
///     for entry in pull.next_batch(None)? {
///         println!("{}", entry.record.id());
///     }
///     pull.acknowledge()?;
/// }
/// packages.purge_consumed()?;
/// # Ok::<(), stratalog::Error>(())
/// ```
#[derive(Debug, Clone)]
pub struct Collection {
    pub(in crate::ingest) ingest: Ingest,
    id: StreamId,
    pub(in crate::ingest) name: StreamName,
    /// The stream of a named collection in a local log, which can tell cheaply whether the name is stored.
    local: Option<Stream>,
}

#[allow(clippy::missing_errors_doc, reason = "common errors are documented on `Ingest`")]
impl Collection {
    pub(super) fn new(ingest: Ingest, name: StreamName) -> Self {
        let local = name.name().and(ingest.log()).map(|log| log.stream(&name));
        Collection { ingest, id: name.id(), name, local }
    }

    /// Returns the backend, unless it is closed or the collection's name is refused.
    pub(in crate::ingest) fn backend(&self) -> Result<&dyn Backend> {
        self.name.check()?;
        self.ingest.backend()
    }

    /// Returns the ID of the collection.
    #[must_use]
    pub fn id(&self) -> StreamId {
        self.id
    }

    /// Atomically appends a batch, and blocks until it is committed. An empty batch writes nothing.
    ///
    /// # Errors
    /// Returns the errors of [`submit_embeddings`](crate::ingest::Producer::submit_embeddings), and those of the batch's
    /// [`producer`](Batch::producer), [`condition`](Batch::condition) and [`fail_if_full`](Batch::fail_if_full).
    ///
    /// # Examples
    ///
    /// ```
    /// use stratalog::ingest::{Ingest, OperationRecord};
    /// use stratalog::{Batch, Condition, LogOffset};
    ///
    /// let packages = Ingest::ephemeral()?.collection("packages");
    /// packages.append([OperationRecord::add("libc6")])?;
    ///
    /// let batch = Batch::encode(&[OperationRecord::add("bash")])?;
    /// packages.append(batch.condition(Condition::NextOffset(LogOffset(2))))?;
    /// # Ok::<(), stratalog::Error>(())
    /// ```
    pub fn append(&self, records: impl Operations) -> Result<Appended> {
        let batch = self.ingest.encode(&records)?;
        self.append_batch(&batch, records.options().unwrap_or(&batch.options))
    }

    fn append_batch(&self, batch: &Batch, options: &AppendOptions) -> Result<Appended> {
        let backend = self.backend()?;
        let id = self.id;
        check_sequence(batch, options.producer)?;
        if batch.is_empty() {
            return Ok(Appended::default());
        }
        self.ingest.check_limits(batch)?;
        // A batch with `after` has precedence, so the async appends would be waiting for it.
        if options.after.is_none() {
            self.ingest.await_async_appends()?;
            self.ingest.0.precedence.give_way(id);
        }
        self.check_writable()?;
        let hub = &self.ingest.0.hub;
        condition::enforce(backend, id, options, |options| {
            hub.check_open()?;
            hub.append(id, || match &self.local {
                Some(stream) => Ok(stream.append_as(batch, options)?),
                None => backend.append(&self.name, batch, options),
            })
        })
        .map_err(|error| error.named(&self.name))
    }

    /// Appends a batch from async code, on any backend and executor. Requires the `async` feature.
    ///
    /// Like [`Stream::append_async`], this never blocks, waits for room in the queue, and commits a
    /// collection's batches in the order of the calls. Dropping the future withdraws the batch only if it has
    /// not been passed to the backend.
    ///
    /// # Errors
    /// Returns the errors of [`append`](Self::append). Until the future has returned one, [`Ingest::sync`] reports it.
    #[cfg(feature = "async")]
    pub fn append_async(&self, records: impl Operations) -> PendingAppend {
        let pending = self.ingest.encode(&records).and_then(|batch| {
            let options = records.options().unwrap_or(&batch.options).clone();
            self.start_append(batch, options)
        });
        let pending = pending.unwrap_or_else(|error| self.refuse(error));
        let ingest = self.ingest.clone();
        let id = self.id;
        PendingAppend::new(async move {
            let appended = pending.await?;
            if let Some(last) = appended.last_seq_id().filter(|_| ingest.0.hub.delivers_inline()) {
                let hub = ingest.0.hub.clone();
                let deliver = move || hub.deliver_committed(id, last);
                match ingest.pool().run(deliver.clone()) {
                    Ok(delivered) => delivered.await,
                    // The batch is stored, so an error would invite a retry that duplicates it.
                    Err(_) => deliver(),
                }
            }
            Ok(appended)
        })
    }

    /// Fixes the order of a batch without blocking.
    #[cfg(feature = "async")]
    fn start_append(
        &self,
        batch: std::borrow::Cow<'_, Batch>,
        options: AppendOptions,
    ) -> Result<PendingAppend> {
        self.ingest.any_log().check_process()?;
        self.backend()?;
        self.ingest.check_limits(&batch)?;
        self.check_writable()?;
        let queue = &self.ingest.0.async_appends;
        let reads_log = matches!(options.condition, Some(Condition::NoneWritten { .. }));
        let must_wait = reads_log || !queue.is_idle() || self.ingest.0.precedence.is_held(self.id);
        if let Some(log) = self.ingest.log().filter(|_| !must_wait) {
            let stream = if let Some(stream) = &self.local { stream } else { &log.stream(self.id) };
            let pending = stream.append_async_as(&batch, &options);
            return Ok(PendingAppend::new(pending));
        }
        let collection = self.clone();
        let batch = batch.into_owned();
        let token = crate::log::cancellation::Cancellation::current();
        let bytes = batch.frame_bytes() as u64;
        let enqueue = move || {
            token.scope(|| {
                collection.enqueue(&batch, &options).unwrap_or_else(|error| collection.refuse(error))
            })
        };
        let enqueued = queue.run(Box::new(enqueue), bytes)?;
        Ok(PendingAppend::new(async move { enqueued.await.await }))
    }

    /// Returns the future of a batch that has not reached the backend. Until that is polled, a `sync` reports the error.
    #[cfg(feature = "async")]
    fn refuse(&self, error: Error) -> PendingAppend {
        let error = self.ingest.any_log().check_process().err().unwrap_or(error);
        let refusal = self.ingest.0.backend.unreported().add_refusal(error);
        PendingAppend::new(async move { Err(refusal.receive()) })
    }

    /// Enqueues a batch and returns a future for its result.
    ///
    /// This blocks only while the queue is full, or while another handle is writing a batch to the collection
    /// whose future was dropped. It also blocks to evaluate [`Condition::NoneWritten`], which on some backends
    /// takes until the batch is committed. On PostgreSQL, it waits for the producer's batches to another collection.
    ///
    /// # Errors
    /// The errors of [`append`](Self::append) are returned either here or by the future.
    pub fn submit(&self, records: impl Operations) -> Result<PendingAppend> {
        let batch = self.ingest.encode(&records)?;
        self.submit_batch(&batch, records.options().unwrap_or(&batch.options))
    }

    fn submit_batch(&self, batch: &Batch, options: &AppendOptions) -> Result<PendingAppend> {
        #[cfg(feature = "async")]
        if options.fail_if_full
            && let Some(async_bytes) = self.ingest.async_append_bytes()?
        {
            let (queued_bytes, limit) = self.backend()?.queue_usage();
            return Err(Error::QueueFull { queued_bytes: queued_bytes + async_bytes, limit });
        }
        if !options.fail_if_full {
            self.ingest.await_async_appends()?;
        }
        Ok(self.ingest.deliver_on_commit(self.id, self.enqueue(batch, options)?))
    }

    /// Adds a batch to the backend's queue.
    fn enqueue(&self, batch: &Batch, options: &AppendOptions) -> Result<PendingAppend> {
        let backend = self.backend()?;
        let id = self.id;
        check_sequence(batch, options.producer)?;
        if batch.is_empty() {
            return Ok(PendingAppend::new(future::ready(Ok(Appended::default()))));
        }
        self.ingest.check_limits(batch)?;
        self.check_writable()?;
        if !options.fail_if_full {
            self.ingest.0.precedence.give_way(id);
        }
        // A conflict must be detected and retried before returning, or later batches could overtake this one.
        let must_wait = backend.info().conditions == ConditionSupport::OffsetOnCommit
            && matches!(options.condition, Some(Condition::NoneWritten { .. }));
        condition::enforce(backend, id, options, |options| {
            if must_wait {
                Ok(PendingAppend::new(future::ready(Ok(backend.append(&self.name, batch, options)?))))
            } else if let Some(stream) = &self.local {
                let pending = stream.submit_as(batch, options)?;
                Ok(PendingAppend::new(pending))
            } else if options.condition.is_some() {
                let pending = backend.submit(&self.name, batch, options)?;
                let name = self.name.clone();
                Ok(PendingAppend::new(async move { pending.await.map_err(|error| error.named(&name)) }))
            } else {
                backend.submit(&self.name, batch, options)
            }
        })
        .map_err(|error| error.named(&self.name))
    }

    /// Returns an iterator over the records in a range of [`SeqId`]s, in order.
    ///
    /// Use `..` to read the records that have not been purged.
    ///
    /// # Errors
    /// Returns [`Purged`](Error::Purged) if the start was purged, and
    /// [`Diverged`](Error::Diverged) if it is not in the log's history.
    ///
    /// Returns [`Deleted`](Error::Deleted) if the collection has been deleted since the position before the start. The position 0
    /// is exempt, so `SeqId(1)..` reads what has been appended since the last deletion.
    ///
    /// # Examples
    ///
    /// ```
    /// use stratalog::ingest::{Ingest, OperationRecord};
    ///
    /// let packages = Ingest::ephemeral()?.collection("packages");
    /// let appended = packages.append([OperationRecord::add("libc6"), OperationRecord::add("bash")])?;
    ///
    /// for entry in packages.read(appended.first_seq_id.next()..)? {
    ///     assert_eq!(entry?.record.id(), "bash");
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn read(&self, range: impl RangeBounds<SeqId>) -> Result<LogRecords> {
        let (first, end) = bounds(&range, |seq_id| seq_id.0);
        let from = match (range.start_bound(), first - 1) {
            (Bound::Unbounded, _) => None,
            (_, 0) => Some(ReadFrom::Offset(self.stats()?.last_deleted.next())),
            (_, position) => Some(ReadFrom::After(SeqId(position))),
        };
        LogRecords::new(self, from, (SeqId(end), LogOffset(u64::MAX)))
    }

    /// Like [`read`](Self::read), for whichever records now have these log offsets.
    ///
    /// This cannot detect a restore, so do not use it to resume from a saved position.
    ///
    /// # Errors
    /// Returns [`Purged`](Error::Purged) if the start was purged, and
    /// [`OutOfRange`](Error::OutOfRange) if it is after the next log offset.
    pub fn read_offsets(&self, range: impl RangeBounds<LogOffset>) -> Result<LogRecords> {
        let (first, end) = bounds(&range, |offset| offset.0);
        let from = (range.start_bound() != Bound::Unbounded).then_some(ReadFrom::Offset(LogOffset(first)));
        LogRecords::new(self, from, (SeqId(u64::MAX), LogOffset(end)))
    }

    /// Reads up to `max_records` committed records with up to `max_bytes` of payload, starting at `from`.
    ///
    /// The first record is returned even if it exceeds `max_bytes`. The result is empty at the end of the
    /// collection, and stops before a record that cannot be read or decoded.
    ///
    /// # Errors
    /// Returns the errors of [`read`](Self::read), and [`Error::NotARecord`] if the first record cannot be
    /// decoded.
    #[doc(hidden)]
    pub fn read_page(
        &self,
        from: impl Into<ReadFrom>,
        max_records: usize,
        max_bytes: u64,
    ) -> Result<Vec<LogRecord>> {
        let records = self
            .backend()?
            .read(self.id, from.into(), max_records, max_bytes)
            .map_err(|error| error.named(&self.name))?;
        decode_prefix(&self.name, records.into_iter())
    }

    /// Returns the record at a log offset, or `None` if the collection has committed no such record.
    ///
    /// # Errors
    /// Returns [`Purged`](Error::Purged) if the record was purged, and [`Error::NotARecord`] if it cannot
    /// be decoded.
    pub fn record(&self, log_offset: LogOffset) -> Result<Option<LogRecord>> {
        if log_offset == LogOffset(0) || log_offset >= self.next_log_offset()? {
            return Ok(None);
        }
        Ok(self.read_page(log_offset, 1, 1)?.pop())
    }

    /// Returns the last committed record, or `None` if the collection is empty or fully purged.
    ///
    /// The cost does not depend on the length of the collection.
    ///
    /// # Errors
    /// Returns [`Error::NotARecord`] if that record cannot be decoded.
    pub fn last_record(&self) -> Result<Option<LogRecord>> {
        self.ingest.log().map_or(Ok(()), |log| log.admin().check_complete())?;
        loop {
            let offsets = self.log_offsets()?;
            if offsets.is_empty() {
                return Ok(None);
            }
            match self.read_page(offsets.end.previous(), 1, 1) {
                // The record may have been purged because a newer one was appended.
                Err(Error::Purged { .. }) if self.log_offsets()? != offsets => {}
                page => return Ok(page?.pop()),
            }
        }
    }

    /// Calls `consume` with the collection's records for as long as the returned [`Subscription`] is alive.
    ///
    /// This behaves like [`Stream::subscribe`](crate::Stream::subscribe), and also stops at a record that
    /// cannot be decoded.
    ///
    /// # Errors
    /// See [`Consumer::subscribe`](crate::ingest::Consumer::subscribe).
    pub fn subscribe<F>(&self, options: impl Into<SubscribeOptions>, mut consume: F) -> Result<Subscription>
    where
        F: FnMut(&[LogRecord]) -> Result<(), ConsumeError> + Send + 'static,
    {
        self.name.check()?;
        let mut options = options.into();
        if options.delivery.is_none() {
            options = options.delivery(self.ingest.0.delivery);
        }
        let _guard = self.ingest.watch(self.id).map_err(|error| error.named(&self.name))?;
        self.subscribe_watched(&options, move |entries| consume(entries).map(|()| entries.len()))
    }

    /// Subscribes to a collection whose status the backend is already keeping up to date. `consume` returns how many
    /// records it has consumed.
    pub(in crate::ingest) fn subscribe_watched<F>(
        &self,
        options: &SubscribeOptions,
        mut consume: F,
    ) -> Result<Subscription>
    where
        F: FnMut(&[LogRecord]) -> Result<usize, ConsumeError> + Send + 'static,
    {
        let name = self.name.clone();
        let callback = move |records: &[Record]| {
            let entries = decode_prefix(&name, records.iter().cloned()).map_err(PermanentError::new)?;
            consume(&entries)
        };
        Subscription::new(self.ingest.0.hub.clone(), &self.name, options, Box::new(callback))
    }

    /// Creates a consumer that fetches batches on demand. If it starts from a cursor, it advances the cursor past the
    /// batches that you [acknowledge](Pull::acknowledge).
    ///
    /// # Errors
    /// Rejects the same starts as [`subscribe`](Self::subscribe).
    ///
    /// # Examples
    ///
    /// ```
    /// use stratalog::Start;
    /// use stratalog::ingest::{Ingest, OperationRecord};
    ///
    /// let packages = Ingest::ephemeral()?.collection("packages");
    /// packages.append([OperationRecord::add("libc6")])?;
    ///
    /// let mut pull = packages.pull(Start::cursor("indexer"))?;
    /// # let is_running = || packages.cursor("indexer").backlog().is_ok_and(|records| records > 0);
    /// while is_running() {
    ///     for entry in pull.next_batch(std::time::Duration::from_secs(1))? {
    ///         println!("{}", entry.record.id());
    ///     }
    ///     pull.acknowledge()?;
    /// }
    /// pull.save()?;
    /// # Ok::<(), stratalog::Error>(())
    /// ```
    pub fn pull(&self, options: impl Into<PullOptions>) -> Result<Pull<LogRecord>> {
        self.name.check()?;
        let _guard = self.ingest.watch(self.id).map_err(|error| error.named(&self.name))?;
        Pull::new(self.ingest.0.hub.clone(), &self.name, &options.into(), take_decoded)
    }

    /// Returns the positions of the collection's cursors.
    pub fn cursors(&self) -> Result<Vec<Cursor>> {
        self.backend()?.cursors(self.id)
    }

    /// Durably stores a small value with the collection. See [`Stream::set_attribute`] for its limits.
    ///
    /// The collection does not need to have records. Your attributes never block a purge, are not inherited by
    /// forks, and are deleted with their collection.
    pub fn set_attribute(&self, key: &str, value: impl AsRef<[u8]>) -> Result<()> {
        self.store_name()?;
        self.write_attribute(key, Some(value.as_ref()))
    }

    /// Durably removes an attribute, if it exists.
    pub fn remove_attribute(&self, key: &str) -> Result<()> {
        self.write_attribute(key, None)
    }

    fn write_attribute(&self, key: &str, value: Option<&[u8]>) -> Result<()> {
        let backend = self.backend()?;
        check_attribute(key, value)?;
        self.ingest.await_async_appends()?;
        backend.set_attribute(self.id, key, value)
    }

    /// Returns the value of an [attribute](Self::set_attribute), if it exists.
    pub fn attribute(&self, key: &str) -> Result<Option<Vec<u8>>> {
        Ok(self.attributes()?.remove(key))
    }

    /// Returns the collection's [attributes](Self::set_attribute) by key.
    pub fn attributes(&self) -> Result<BTreeMap<String, Vec<u8>>> {
        self.backend()?.attributes(self.id)
    }

    /// Returns the status of the collection, which reflects every write that has completed.
    pub fn stats(&self) -> Result<CollectionStatus> {
        self.backend()?.collection(self.id)
    }

    /// Returns the log offsets of the committed, unpurged records.
    pub fn log_offsets(&self) -> Result<Range<LogOffset>> {
        Ok(self.stats()?.log_offsets)
    }

    /// Returns the log offset after the last committed record, even if that was purged.
    pub fn next_log_offset(&self) -> Result<LogOffset> {
        Ok(self.log_offsets()?.end)
    }

    /// Returns the position through which the collection has been purged, if any.
    pub fn purge_point(&self) -> Result<Option<PurgePoint>> {
        Ok(self.stats()?.purged)
    }

    /// Returns the log offset of the first unpurged record submitted at or after a time, or the next offset
    /// if there is none. The time is in microseconds since the Unix epoch.
    pub fn first_log_offset_since(&self, unix_micros: i64) -> Result<LogOffset> {
        self.backend()?.first_log_offset_since(self.id, unix_micros).map_err(|error| error.named(&self.name))
    }

    /// Returns the log offset of the last record at or before `seq_id`, or 0 if there is none.
    ///
    /// The result is never before the purge point.
    ///
    /// # Errors
    /// Returns [`Diverged`](Error::Diverged) if `seq_id` is not in the log's history.
    pub fn log_offset_at(&self, seq_id: SeqId) -> Result<LogOffset> {
        self.backend()?.log_offset_at(self.id, seq_id).map_err(|error| error.named(&self.name))
    }

    /// Returns the SeqId at `log_offset`, the purge point if it was purged, or `None` if it is not committed.
    ///
    /// A record that was lost to corruption maps to the last readable record before it.
    pub fn seq_id_at(&self, log_offset: LogOffset) -> Result<Option<SeqId>> {
        self.backend()?.seq_id_at(self.id, log_offset).map_err(|error| error.named(&self.name))
    }

    /// Purges the records up to and including a SeqId, and returns the purge point.
    ///
    /// # Errors
    /// Returns [`BlockedByCursor`](Error::BlockedByCursor) and purges nothing if a cursor is before
    /// `upto`.
    pub fn purge(&self, upto: SeqId) -> Result<PurgePoint> {
        Ok(self
            .backend()?
            .purge(self.id, Some(upto))
            .map_err(|error| error.named(&self.name))?
            .unwrap_or(PurgePoint::new(upto, LogOffset(0))))
    }

    /// Like [`purge`](Self::purge), but waits on a thread pool. Requires the `async` feature.
    #[cfg(feature = "async")]
    pub async fn purge_async(&self, upto: SeqId) -> Result<PurgePoint> {
        self.ingest.any_log().check_process()?;
        let collection = self.clone();
        self.ingest.pool().run(move || collection.purge(upto))?.await
    }

    /// Purges the records that every cursor has passed, and returns the purge point.
    ///
    /// If the collection has no cursor, this purges nothing and returns `None`.
    pub fn purge_consumed(&self) -> Result<Option<PurgePoint>> {
        self.ingest.purge_log(&self.name)
    }

    /// Like [`purge_consumed`](Self::purge_consumed), but waits on a thread pool. Requires the `async` feature.
    #[cfg(feature = "async")]
    pub async fn purge_consumed_async(&self) -> Result<Option<PurgePoint>> {
        self.ingest.any_log().check_process()?;
        let collection = self.clone();
        self.ingest.pool().run(move || collection.purge_consumed())?.await
    }

    /// Applies a retention policy once, and returns the number of records purged. It never purges past a cursor.
    ///
    /// # Errors
    /// See [`Stream::apply_retention`].
    pub fn apply_retention(&self, retention: &Retention) -> Result<u64> {
        retention.validate()?;
        self.backend()?.apply_retention(retention, Some(self.id))
    }

    /// Creates `target` from the records starting at `from`, with the same log offsets.
    ///
    /// The collections are independent afterwards. Returns the last log offset they share. The fork gets a copy of each cursor,
    /// which starts at its first record. See [`Stream::fork`] for the exceptions.
    ///
    /// # Errors
    /// Returns [`StreamExists`](Error::StreamExists) if `target` is this collection, has a cursor or
    /// has ever had a record, and [`OutOfRange`](Error::OutOfRange) if `from` is past the end.
    pub fn fork(&self, target: impl Into<StreamName>, from: LogOffset) -> Result<LogOffset> {
        self.name.check()?;
        let target = self.ingest.collection(target);
        self.ingest.await_async_appends()?;
        target.store_name()?;
        self.backend()?
            .fork(self.id, target.id, from)
            .map_err(|error| error.named(&self.name).named(&target.name))
    }

    /// Sets the next log offset of an empty collection that is being migrated from another system.
    ///
    /// Does nothing if `next` is already the next offset.
    ///
    /// # Errors
    /// Returns [`OutOfRange`](Error::OutOfRange) if `next` was already assigned or exceeds
    /// [`LogOffset::MAX_START`] (2^48 + 1 through the log service), and [`Invalid`](Error::Invalid) if
    /// the collection holds records, or a consumer has yet to learn of its deletion.
    pub fn continue_at(&self, next: LogOffset) -> Result<()> {
        self.ingest.await_async_appends()?;
        self.store_name()?;
        self.backend()?.continue_at(self.id, next).map_err(|error| error.named(&self.name))
    }

    /// Deletes the collection's records, attributes and name. Its SeqIds and log offsets are not reused.
    ///
    /// Its subscriptions stop with [`Deleted`](Error::Deleted), and receive no record that is appended
    /// afterwards. If it has had no record, only those that lose a cursor stop. Resuming from an earlier SeqId fails with the
    /// same error.
    ///
    /// The collection keeps each [cursor](Self::cursors), which passes the deletion only through the hook
    /// [`on_delete`](SubscribeOptions::on_delete) or a call to [`skip_deletion`](super::CollectionCursor::skip_deletion).
    ///
    /// # Errors
    /// Returns [`Invalid`](Error::Invalid) if a Chroma cluster writes to the collection through the
    /// log service, which deletes it once Chroma has.
    pub fn delete(&self) -> Result<()> {
        self.ingest.delete_log(&self.name)
    }

    /// Stores the handle's name, if it has one. Must precede each write that can create the collection, except
    /// for an append, which carries the name.
    pub(super) fn store_name(&self) -> Result<()> {
        self.check_writable()?;
        match (&self.local, self.name.name()) {
            (Some(stream), _) => Ok(stream.store_name()?),
            (None, Some(name)) => self.backend()?.name_collection(name),
            (None, None) => Ok(()),
        }
    }

    /// Fails unless the handle's name or ID can be that of a collection.
    pub(super) fn check_writable(&self) -> Result<()> {
        self.name.check()?;
        if self.id == StreamId::ALL {
            let message = format!("the ID {} is reserved for log-wide cursors; use another one", self.id);
            return Err(Error::Invalid(message));
        }
        self.name.name().map_or(Ok(()), check_stream_name)
    }
}

/// An iterator over the records of a collection, created by [`Collection::read`].
///
/// It fetches a page at a time, and ends at the end of its range or of the committed records. It continues
/// after [`Error::NotARecord`], and ends after any other error.
#[derive(Debug)]
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct LogRecords {
    collection: Collection,
    /// The exclusive end of the range.
    end: (SeqId, LogOffset),
    /// The start of the next page, or `None` if there is none.
    next: Option<ReadFrom>,
    page: VecDeque<Record>,
}

impl LogRecords {
    /// Fetches the first page, which starts with the oldest record if `from` is `None`.
    fn new(collection: &Collection, from: Option<ReadFrom>, end: (SeqId, LogOffset)) -> Result<Self> {
        let next =
            if from.is_some() { from } else { Some(ReadFrom::Offset(collection.log_offsets()?.start)) };
        let mut records = LogRecords { collection: collection.clone(), end, next, page: VecDeque::new() };
        records.fetch().map(|()| records)
    }

    fn fetch(&mut self) -> Result<()> {
        let Some(from) = self.next.take() else { return Ok(()) };
        let Collection { id, name, .. } = &self.collection;
        self.page = match self.collection.backend()?.read_page(*id, from) {
            Err(Error::Unconfirmed { after, .. }) if self.end.0 <= after.next() => VecDeque::new(),
            page => page.map_err(|error| error.named(name))?.into(),
        };
        let is_before_end = |seq_id, log_offset| seq_id < self.end.0 && log_offset < self.end.1;
        let last = self.page.back().filter(|last| is_before_end(last.seq_id.next(), last.log_offset.next()));
        self.next = last.map(|last| ReadFrom::After(last.seq_id));
        self.page.retain(|record| is_before_end(record.seq_id, record.log_offset));
        Ok(())
    }
}

impl Iterator for LogRecords {
    type Item = Result<LogRecord>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.page.is_empty()
            && let Err(error) = self.fetch()
        {
            return Some(Err(error));
        }
        Some(decode_located(&self.collection.name, self.page.pop_front()?))
    }
}
