//! The log engine. It treats record payloads as opaque bytes.
//!
//! This file contains the public API. The implementation is divided as follows:
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`files`] | the segment list, segment allocation, reserved space and unsynced files |
//! | [`metadata`] | streams, producers, cursors, purge points and forks |
//! | [`mod@write`] | staging, group commit and writing frames |
//! | [`read`] | lookups, sequential readers and read-only followers |
//! | [`recovery`] | opening a log and crash recovery |
//! | [`snapshot`] | consistent copies of a running log |
//! | [`maintenance`] | checkpoints, retention, space reclamation and compaction |

pub(crate) mod attributes;
pub(crate) mod cancellation;
pub(crate) mod deferred;
pub(crate) mod files;
mod inner;
mod lock_order;
mod maintenance;
pub(crate) mod metadata;
mod notify;
pub(crate) mod observers;
mod read;
pub(crate) mod recovery;
pub(crate) mod snapshot;
pub mod stats;
mod write;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeBounds;
use std::sync::{Arc, Weak};

use crate::batch::Batch;
use crate::error::{Error, Result};
use crate::ids::{LogId, LogOffset, ProducerId, SeqId, StreamId};
use crate::log::inner::{LogInner, LogOwner};
use crate::log::maintenance::{compaction, retention};
use crate::log::metadata::claims::ClaimedCursor;
use crate::log::metadata::{cursors, purge};
use crate::log::read::start;
use crate::log::write::{fork, gap};
use crate::options::{CompactOptions, Options, Retention};

pub use metadata::cursors::{Backlog, Cursor, CursorState, CursorUpdate};
pub use metadata::purge::PurgePoint;
pub use observers::CommitObserver;
pub(crate) use observers::Observers;
pub use read::reader::{Reader, WithForks};
pub use read::{Record, RecordRef};
pub use snapshot::SnapshotOptions;
pub(crate) use stats::{
    CompactReport, DirectoryStats, LogStats, OverrunCursor, RecoveryReport, SnapshotOrigin, SnapshotReport,
    StreamStats,
};
pub use write::gap::CollectionStart;
pub use write::{AppendOptions, Appended, PendingAppend};

/// A handle to an open write-ahead log.
///
/// A log stores records in streams. Any number of threads can append and read concurrently, but only one
/// process at a time can open a directory for writing. See the [crate documentation](crate) for a tutorial.
///
/// Cloning a `Log` is cheap and returns another handle to the same log. The log closes when the last handle
/// is dropped. Call [`close`](Log::close) instead to find out whether the shutdown succeeded.
///
/// # Committed and durable records
///
/// A record is *committed* once it is visible to readers, and *durable* once it would survive a power loss.
/// By default, records are made durable before they are committed. See [`Durability`](crate::Durability).
///
/// # Poisoning
///
/// After a failed sync the contents of the disk are unknown, so the log is *poisoned*: it can still be read,
/// but all further writes fail with [`Error::Poisoned`]. Close and reopen the log to recover it.
///
/// # Examples
///
/// ```
/// use stratalog::{Batch, Log, SeqId, StreamId};
/// # let dir = tempfile::tempdir()?;
/// let log = Log::open(dir.path())?;
/// let stream = StreamId::from_u128(1);
/// let appended = log.append(stream, &Batch::one(b"hello"))?;
/// assert_eq!(appended.first_seq_id, SeqId(1));
/// assert_eq!(log.record(SeqId(1))?.unwrap().payload, &b"hello"[..]);
/// log.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Log {
    owner: Arc<LogOwner>,
}

impl Log {
    /// Opens the log in `directory` for reading and writing, with the default [`Options`].
    ///
    /// Creates the log if it does not exist, and recovers it if it was not closed cleanly.
    ///
    /// # Errors
    ///
    /// * [`Error::Locked`] if the log is already open for writing.
    /// * [`Error::NotALog`] if the directory contains something other than a log.
    /// * [`Error::UnsupportedVersion`] if the log uses a newer format.
    /// * [`Error::Corrupt`] if committed data after the last checkpoint is corrupt.
    /// * [`Error::Io`] if a file operation fails.
    ///
    /// A failed open leaves the log's contents unchanged.
    ///
    /// # Examples
    ///
    /// ```
    /// # use stratalog::{Batch, Log, StreamId};
    /// # let dir = tempfile::tempdir()?;
    /// let log = Log::open(dir.path())?;
    /// log.append(StreamId::named("orders"), &Batch::one(b"created"))?;
    /// log.close()?;
    ///
    /// let log = Log::open(dir.path())?;
    /// assert_eq!(log.reader(..)?.count(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn open(directory: impl AsRef<std::path::Path>) -> Result<Log> {
        Options::default().open(directory)
    }

    /// Opens the log in `directory` read-only. Another process may be writing to it.
    ///
    /// This takes no lock, modifies no files and performs no recovery. Call [`refresh`](Log::refresh) to see
    /// later commits.
    ///
    /// Only records that are known to be committed are visible. If the writer uses `Durability::Sync`, its
    /// last commit becomes visible once another commit follows, or after [`Options::idle_sync_delay`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`open`](Log::open), except for [`Error::Locked`].
    pub fn open_read_only(directory: impl AsRef<std::path::Path>) -> Result<Log> {
        Options::default().open_read_only(directory)
    }

    /// Commits and syncs all submitted batches, writes a final checkpoint and unlocks the directory.
    ///
    /// Later operations on any handle fail with [`Error::Closed`], but closing again repeats the first result.
    /// Existing records stay valid, and existing readers can still read the records that were visible to them.
    ///
    /// # Errors
    ///
    /// Reports failed batches as [`sync`](Log::sync) does, and any error that prevented a clean shutdown. The
    /// log is closed regardless, and the next open recovers it if necessary.
    pub fn close(&self) -> Result<()> {
        self.owner.close()
    }

    /// Returns whether the log was closed through any of its handles.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.inner().check_open().is_err()
    }

    /// Returns the unique ID of the log, or `None` for a read-only log that has never been written.
    ///
    /// A [snapshot](Log::snapshot) is assigned its own ID when it is first opened for writing.
    #[must_use]
    pub fn id(&self) -> Option<LogId> {
        match &self.inner().origin {
            Some(origin) => origin.log_id(),
            None => self.inner().context.known_log_id(),
        }
    }

    /// Returns the source of this log if it was created by [`snapshot`](Log::snapshot).
    #[must_use]
    pub fn origin(&self) -> Option<SnapshotOrigin> {
        self.inner().origin.as_ref().map(SnapshotOrigin::from_file)
    }

    /// Returns the report of the recovery that ran when the log was opened.
    #[must_use]
    pub fn recovery(&self) -> &RecoveryReport {
        &self.inner().recovery_report
    }

    /// Appends a batch to `stream` and blocks until it is committed.
    ///
    /// The batch is atomic: after a crash, the log contains either all of its records or none. Batches from
    /// concurrent calls are written together and share one sync. Appending an empty batch does nothing.
    ///
    /// # Errors
    ///
    /// * [`Error::Limit`] if the batch or a record is too large, [`Error::Exhausted`] if no SeqIds are left,
    ///   or [`Error::Closed`] if the log is closed. Nothing was written.
    /// * [`Error::Io`] if a file operation fails. The batch does not become visible while the log stays open,
    ///   but recovery may still find the complete batch.
    /// * [`Error::Poisoned`] if the log is [poisoned](Log#poisoning). Reopen it to find out whether the batch
    ///   was stored.
    ///
    /// # Examples
    ///
    /// ```
    /// # use stratalog::{Batch, Log, LogOffset, StreamId};
    /// # let dir = tempfile::tempdir()?;
    /// # let log = Log::open(dir.path())?;
    /// let mut batch = Batch::new();
    /// batch.push(b"debit");
    /// batch.push(b"credit");
    /// let appended = log.append(StreamId::named("ledger"), &batch)?;
    /// assert!(appended.log_offsets().eq([LogOffset(1), LogOffset(2)]));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn append(&self, stream: StreamId, batch: &Batch) -> Result<Appended> {
        self.inner().appender.append(stream, batch, &AppendOptions::default())
    }

    /// Appends a batch conditionally or idempotently. See [`AppendOptions`] for an example.
    ///
    /// # Errors
    ///
    /// In addition to the errors of [`append`](Log::append), the following reject the batch before it is
    /// written:
    ///
    /// * [`Error::SeqIdMismatch`], [`Error::Conflict`] or [`Error::SequenceGap`] if a condition is not met.
    /// * [`Error::StaleSequence`] if the producer has already appended a later batch.
    /// * [`Error::Limit`] if a new producer would exceed [`Options::max_producers`].
    /// * [`Error::QueueFull`] if the queue is full and [`AppendOptions::fail_if_full`] is set.
    pub fn append_with(&self, stream: StreamId, batch: &Batch, options: &AppendOptions) -> Result<Appended> {
        self.inner().appender.append(stream, batch, options)
    }

    /// Queues a batch for `stream` without waiting for it to be committed.
    ///
    /// Call [`PendingAppend::wait`] or `.await` the returned value to get the result. Batches are committed
    /// in the order of submission. This method blocks while the [queue](Options::queue_bytes) is full. Unless
    /// the log uses `Durability::Sync`, it may commit the batch immediately.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`append`](Log::append) if the batch is rejected or an immediate commit
    /// fails. The [`PendingAppend`] reports any later error.
    ///
    /// # Examples
    ///
    /// ```
    /// # use stratalog::{Batch, Log, StreamId};
    /// # let dir = tempfile::tempdir()?;
    /// # let log = Log::open(dir.path())?;
    /// # let orders = StreamId::named("orders");
    /// // Both batches are in flight together, so they can share a sync.
    /// let first = log.submit(orders, &Batch::one(b"created"))?;
    /// let second = log.submit(orders, &Batch::one(b"paid"))?;
    /// assert!(first.wait()?.first_seq_id < second.wait()?.first_seq_id);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn submit(&self, stream: StreamId, batch: &Batch) -> Result<PendingAppend> {
        self.inner().appender.submit(stream, batch, &AppendOptions::default())
    }

    /// Queues a batch like [`submit`](Log::submit), with the given options.
    ///
    /// Conditions are evaluated as if all batches in flight were already committed.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`append_with`](Log::append_with).
    pub fn submit_with(
        &self,
        stream: StreamId,
        batch: &Batch,
        options: &AppendOptions,
    ) -> Result<PendingAppend> {
        self.inner().appender.submit(stream, batch, options)
    }

    /// Makes everything that was appended or submitted before the call durable, in every durability mode.
    ///
    /// This waits for the batches that are in flight, so there is no need to wait for each
    /// [`PendingAppend`]. A failed batch makes `sync` fail too, unless its own `append` or `PendingAppend`
    /// has already returned the error. The other batches become durable regardless.
    ///
    /// # Errors
    ///
    /// * The error of a batch that fails during the call.
    /// * [`Error::SubmitFailed`] if a batch failed earlier. Every call fails this way until that batch's
    ///   `PendingAppend` returns its error or the log is reopened.
    /// * [`Error::Io`] if the sync itself fails, which [poisons](Log#poisoning) the log.
    /// * [`Error::Closed`], [`Error::ReadOnly`] or [`Error::Poisoned`] if the log does not accept writes.
    ///
    /// # Examples
    ///
    /// ```
    /// # use stratalog::{Batch, Log, SeqId, StreamId};
    /// # let dir = tempfile::tempdir()?;
    /// # let log = Log::open(dir.path())?;
    /// for event in ["created", "paid"] {
    ///     let _ = log.submit(StreamId::named("orders"), &Batch::one(event.as_bytes()))?;
    /// }
    /// log.sync()?;
    /// assert_eq!(log.durable(), SeqId(2));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn sync(&self) -> Result<()> {
        self.inner().appender.barrier(|| self.inner().appender.sync_all())
    }

    /// Returns the last committed SeqId, or 0 if nothing has been committed.
    #[must_use]
    pub fn committed(&self) -> SeqId {
        SeqId(self.inner().last_visible_seq())
    }

    /// Returns the SeqId up to which all records would survive a power loss.
    #[must_use]
    pub fn durable(&self) -> SeqId {
        SeqId(self.inner().watermarks.durable())
    }

    /// Returns the sequence number of a producer's last batch, or `None` if the producer is unknown.
    ///
    /// A restarted producer can use this to resume. Batches that are in flight or already purged are
    /// included.
    #[must_use]
    pub fn last_sequence(&self, producer: ProducerId) -> Option<u64> {
        self.inner().appender.last_sequence(producer)
    }

    /// Forgets the producers that have not appended after `upto`, and returns how many were removed.
    ///
    /// Use this to stay below [`Options::max_producers`]. Only forget producers that will not retry, because
    /// their retries would be appended as new batches.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NotCommitted`] if `upto` is not committed. Also fails if the
    /// [checkpoint](Log::checkpoint) cannot be written, in which case the producers may reappear after a
    /// crash.
    pub fn forget_producers(&self, upto: SeqId) -> Result<u64> {
        let committed = SeqId(self.inner().last_visible_seq());
        if upto > committed {
            return Err(Error::NotCommitted { seq_id: upto, committed });
        }
        self.forget_producers_by(|_| upto)
    }

    /// Like [`forget_producers`](Log::forget_producers), with a separate SeqId for each producer.
    ///
    /// `upto` must return the same SeqId each time it is called for a producer, and must not use the log.
    ///
    /// # Errors
    ///
    /// Fails if the [checkpoint](Log::checkpoint) cannot be written.
    pub fn forget_producers_by(&self, upto: impl Fn(ProducerId) -> SeqId) -> Result<u64> {
        self.inner().forget_producers(&upto)
    }

    /// Skips ahead to the SeqId `next`, so that this log can continue the numbering of another log.
    ///
    /// The next record is assigned `next`, or a later SeqId if the log first writes a control record. Skipped
    /// SeqIds are never assigned. Does nothing if `next` is already the next SeqId.
    ///
    /// # Errors
    ///
    /// Returns [`Error::OutOfRange`] if `next` was already assigned or would skip past
    /// [`LogOffset::MAX_START`], in addition to the errors of [`append`](Log::append).
    pub fn continue_at(&self, next: SeqId) -> Result<()> {
        gap::continue_at(self, next)
    }

    /// Skips ahead to the log offset `next` in `stream`, typically to migrate a stream from another system.
    ///
    /// The stream must be new or fully purged. Its next record is assigned exactly `next`, and its cursors
    /// move to just before that offset. Does nothing if `next` is already the stream's next log offset.
    ///
    /// A log offset never exceeds its record's SeqId, so SeqIds skip ahead too if necessary. A subscription
    /// that is waiting for the stream's next record stops with [`Error::Purged`] and must be recreated.
    ///
    /// # Errors
    ///
    /// * [`Error::OutOfRange`] if `next` was already assigned or would skip past [`LogOffset::MAX_START`].
    /// * [`Error::Invalid`] if the stream contains records.
    /// * [`Error::Limit`] if the stream has more than 65,536 cursors.
    /// * Any error of [`append`](Log::append).
    pub fn continue_stream_at(&self, stream: StreamId, next: LogOffset) -> Result<()> {
        gap::continue_stream_at(self, stream, next)
    }

    /// Resets the timestamp of future records to the system clock.
    ///
    /// Timestamps normally never decrease, so a clock that was once far ahead pins all later records to that
    /// time (see [`LogStats::newest_unix_micros`]). This method lets timestamps step back once.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`checkpoint`](Log::checkpoint).
    pub fn reset_time(&self) -> Result<()> {
        self.inner().reset_time()
    }

    /// Returns the record with the given SeqId, or `None` if no such record has been committed.
    ///
    /// # Errors
    ///
    /// * [`Error::Corrupt`] if the record is corrupt.
    /// * [`Error::Purged`] if the record was purged.
    /// * [`Error::Gone`] if its segment was freed or a repair removed the record.
    /// * [`Error::Io`] if reading fails, or [`Error::Closed`] if the log is closed.
    pub fn record(&self, seq_id: SeqId) -> Result<Option<Record>> {
        self.inner().check_open()?;
        read::read_record(self.inner(), seq_id)
    }

    /// Returns the record at `log_offset` in `stream`, or `None` if it has not been committed.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`record`](Log::record).
    pub fn record_at(&self, stream: StreamId, log_offset: LogOffset) -> Result<Option<Record>> {
        self.inner().check_open()?;
        Reader::for_stream(Arc::clone(self.inner()), stream, &(log_offset..=log_offset)).next_record()
    }

    /// Returns a reader over the records of all streams in a range of SeqIds, in order.
    ///
    /// Each record is returned once, in the stream it was appended to. Use [`Reader::with_forks`] to include
    /// the records that forks have inherited.
    ///
    /// If the range has a start, the reader returns every record from there or
    /// [reports](Reader#missing-records) that some are missing. Use `..` to read the records that remain.
    ///
    /// # Errors
    ///
    /// * [`Error::NotCommitted`] if the range starts after the next SeqId. A read-only log first
    ///   [refreshes](Log::refresh), and waits up to a second for the writer to confirm its last commit.
    /// * [`Error::Closed`] if the log is closed.
    pub fn reader(&self, range: impl RangeBounds<SeqId>) -> Result<Reader> {
        start::check_seq_ids(self, &range)?;
        Ok(Reader::for_log(Arc::clone(self.inner()), &range))
    }

    /// Returns a reader over the records of `stream` in a range of log offsets, in order.
    ///
    /// The start of the range is treated as in [`reader`](Log::reader).
    ///
    /// # Errors
    ///
    /// Returns [`Error::OutOfRange`] if the range starts after the stream's next log offset, and
    /// [`Error::Closed`] if the log is closed.
    ///
    /// # Examples
    ///
    /// ```
    /// # use stratalog::{Batch, Log, LogOffset, StreamId};
    /// # let dir = tempfile::tempdir()?;
    /// # let log = Log::open(dir.path())?;
    /// # let orders = StreamId::named("orders");
    /// log.append(orders, &Batch::one(b"created"))?;
    /// log.append(orders, &Batch::one(b"paid"))?;
    ///
    /// let mut reader = log.stream_reader(orders, LogOffset(2)..)?;
    /// assert_eq!(reader.next_record()?.unwrap().payload, "paid");
    /// assert!(reader.next_record()?.is_none());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn stream_reader(&self, stream: StreamId, range: impl RangeBounds<LogOffset>) -> Result<Reader> {
        start::check_offsets(self, stream, &range)?;
        Ok(Reader::for_stream(Arc::clone(self.inner()), stream, &range))
    }

    /// Returns a reader over the records of `stream` in a range of SeqIds, in order.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`reader`](Log::reader).
    pub fn stream_reader_by_seq_id(
        &self,
        stream: StreamId,
        range: impl RangeBounds<SeqId>,
    ) -> Result<Reader> {
        start::check_seq_ids(self, &range)?;
        Ok(Reader::for_stream_by_seq(Arc::clone(self.inner()), stream, &range))
    }

    /// Returns the SeqId of the first record appended at or after a time, or the next SeqId if there is none.
    ///
    /// The time is in microseconds since the Unix epoch. Only records that a stream or one of its forks can
    /// still read are considered. This searches the index of one segment, then skips purged batches one by
    /// one.
    ///
    /// The search assumes that timestamps never decrease, so it may miss records that were appended before a
    /// call to [`reset_time`](Log::reset_time).
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if reading fails, or [`Error::Closed`]. Corrupt records are skipped.
    ///
    /// # Examples
    ///
    /// ```
    /// # use stratalog::{Batch, Log, StreamId};
    /// # let dir = tempfile::tempdir()?;
    /// # let log = Log::open(dir.path())?;
    /// # log.append(StreamId::from_u128(1), &Batch::one(b"hello"))?;
    /// let an_hour_ago = std::time::SystemTime::now() - std::time::Duration::from_secs(3600);
    /// let unix_micros = an_hour_ago.duration_since(std::time::UNIX_EPOCH)?.as_micros() as i64;
    /// let last_hour = log.reader(log.first_seq_id_since(unix_micros)?..)?.skip_purged();
    /// assert_eq!(last_hour.count(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn first_seq_id_since(&self, unix_micros: i64) -> Result<SeqId> {
        read::first_seq_id_since(self, unix_micros)
    }

    /// Returns the log offset of the first record appended to `stream` at or after a time, or the next log
    /// offset if there is none.
    ///
    /// The time is in microseconds since the Unix epoch. This checks the index of each segment from that time
    /// onwards until it finds a record.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`first_seq_id_since`](Log::first_seq_id_since).
    pub fn first_log_offset_since(&self, stream: StreamId, unix_micros: i64) -> Result<LogOffset> {
        read::first_log_offset_since(self, stream, unix_micros)
    }

    /// Updates a read-only log with the writer's latest commits, and returns whether there were any.
    ///
    /// A writable log is always up to date and returns `false`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`open_read_only`](Log::open_read_only).
    pub fn refresh(&self) -> Result<bool> {
        self.inner().check_open()?;
        Ok(self.inner().refresh()?.has_new_records)
    }

    /// [Refreshes](Log::refresh) a read-only log, and returns the number of complete records that it still
    /// hides because they may not be durable.
    ///
    /// A running writer confirms such records shortly. If the writer has crashed, they are recovered when the
    /// log is next opened for writing. A writable log always returns 0.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`refresh`](Log::refresh).
    pub fn unconfirmed_records(&self) -> Result<u64> {
        self.inner().check_open()?;
        Ok(self.inner().refresh()?.unconfirmed)
    }

    /// Returns statistics about the committed records of `stream`, or `None` if it has never had a record.
    ///
    /// # Errors
    ///
    /// Never fails, because the statistics are kept in memory.
    pub fn stream(&self, stream: StreamId) -> Result<Option<StreamStats>> {
        Ok(self.cached_stream_stats(stream))
    }

    /// Returns statistics for every stream, sorted by ID.
    ///
    /// # Errors
    ///
    /// Never fails, because the statistics are kept in memory.
    pub fn streams(&self) -> Result<Vec<StreamStats>> {
        Ok(stats::all_stream_stats(self))
    }

    /// Registers a stream name and returns its ID, which equals [`StreamId::named(name)`](StreamId::named).
    ///
    /// Registration is only needed for [`stream_names`](Log::stream_names) to list the name. A new name is
    /// committed like an append, and is removed when its stream is deleted. Names that parse as UUIDs are not
    /// stored.
    ///
    /// # Errors
    ///
    /// Returns [`Error::OutOfRange`] if the name is empty and [`Error::Limit`] if it exceeds 255 bytes. Also
    /// returns any error of [`append`](Log::append).
    pub fn name_stream(&self, name: &str) -> Result<StreamId> {
        attributes::name_stream(self.inner(), name)
    }

    /// Returns the registered stream names by ID.
    #[must_use]
    pub fn stream_names(&self) -> BTreeMap<StreamId, String> {
        self.inner().metadata.read().attributes().names()
    }

    /// Stores a small value with `stream`, such as a Raft vote or the position of a snapshot.
    ///
    /// The attribute is durable when this returns, whatever the log's [`Durability`](crate::Durability), and
    /// so is every record committed before it. The stream does not need to have records. Attributes never
    /// block a purge, are not inherited by forks, and are deleted with their stream.
    ///
    /// # Errors
    ///
    /// * [`Error::OutOfRange`] if the key is empty.
    /// * [`Error::Limit`] if the key exceeds 255 bytes, the value exceeds 4,096 bytes, the stream would have
    ///   more than 256 attributes, or all attributes and names in the log would exceed 256 MiB.
    /// * Any error of [`append`](Log::append) or [`sync`](Log::sync).
    ///
    /// # Examples
    ///
    /// ```
    /// # use stratalog::{Log, StreamId};
    /// # let dir = tempfile::tempdir()?;
    /// # let log = Log::open(dir.path())?;
    /// # let raft = StreamId::named("raft");
    /// log.set_attribute(raft, "vote", "term 7, node 2")?;
    /// assert_eq!(log.attribute(raft, "vote").unwrap(), b"term 7, node 2");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn set_attribute(&self, stream: StreamId, key: &str, value: impl AsRef<[u8]>) -> Result<()> {
        attributes::set(self.inner(), &[stream], key, Some(value.as_ref()))
    }

    /// Durably removes an attribute, if it exists.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`set_attribute`](Log::set_attribute).
    pub fn remove_attribute(&self, stream: StreamId, key: &str) -> Result<()> {
        attributes::set(self.inner(), &[stream], key, None)
    }

    /// Returns the value of an [attribute](Log::set_attribute), if it exists.
    #[must_use]
    pub fn attribute(&self, stream: StreamId, key: &str) -> Option<Vec<u8>> {
        let state = self.inner().metadata.read();
        state.attributes().of(stream).find(|(stored, _)| *stored == key).map(|(_, value)| value.to_vec())
    }

    /// Returns the [attributes](Log::set_attribute) of `stream` by key.
    #[must_use]
    pub fn attributes(&self, stream: StreamId) -> BTreeMap<String, Vec<u8>> {
        let state = self.inner().metadata.read();
        state.attributes().of(stream).map(|(key, value)| (key.to_owned(), value.to_vec())).collect()
    }

    /// Creates the stream `target` as a fork of `source`, and returns the last log offset that they share.
    ///
    /// The fork inherits the unpurged records of `source` starting at `from`, with the same log offsets,
    /// SeqIds, timestamps and payloads. No data is copied, so forking costs about as much as moving a cursor.
    /// Afterwards the streams are independent: appending to, purging or deleting one does not affect the
    /// other. If `source` has never had a record, `target` stays empty and can be the target of another fork.
    ///
    /// All cursors of `source` are copied, so that purging the fork cannot remove records that a consumer
    /// still needs. Drop any that are unnecessary. A cursor that is behind `from` is moved to just before
    /// `from`.
    ///
    /// Subscriptions that are waiting for the first record of `target` receive the inherited records. A
    /// subscription that starts before the fork's purge point stops with [`Error::Purged`] and must be
    /// recreated.
    ///
    /// [`reader`](Log::reader) and [`record`](Log::record) return a record only for the stream it was
    /// appended to, and only until that stream purges it. [`Reader::with_forks`] also returns it for each
    /// fork.
    ///
    /// # Errors
    ///
    /// * [`Error::StreamExists`] if `target` equals `source`, has a cursor or has ever had a record.
    /// * [`Error::OutOfRange`] if `from` is beyond the next log offset of `source`.
    /// * [`Error::Limit`] if `source` has more than 65,536 cursors, or forks would nest more than 1,000 deep.
    /// * Any error of [`append`](Log::append).
    ///
    /// # Examples
    ///
    /// ```
    /// # use stratalog::{Batch, Log, LogOffset, StreamId};
    /// # let dir = tempfile::tempdir()?;
    /// # let log = Log::open(dir.path())?;
    /// let (draft, published) = (StreamId::named("draft"), StreamId::named("published"));
    /// log.append(draft, &Batch::one(b"hello"))?;
    /// log.fork(draft, published, LogOffset(1))?;
    /// log.append(draft, &Batch::one(b"world"))?;
    /// assert_eq!(log.stream_reader(published, ..)?.count(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn fork(&self, source: StreamId, target: StreamId, from: LogOffset) -> Result<LogOffset> {
        fork::fork(self, source, target, from)
    }

    /// Deletes the records, cursors, attributes and name of `stream`.
    ///
    /// Log offsets are not reused: a later append continues after the last deleted record.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`purge`](Log::purge), except that cursors never block a deletion.
    pub fn delete_stream(&self, stream: StreamId) -> Result<()> {
        purge::delete_stream(self, stream)
    }

    /// Returns the position from which a consumer must resume. A missing cursor is created at the purge point.
    ///
    /// Call this before creating the consumer's [`Reader`], so that [`advance_cursor`](Log::advance_cursor)
    /// detects any later rollback. Subscriptions and pull consumers do so themselves.
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid, and returns any error of [`append`](Log::append).
    pub fn open_cursor(&self, stream: StreamId, name: &str) -> Result<Cursor> {
        Ok(self.claim_cursor(stream, name)?.open()?.0)
    }

    /// Records that the consumer `name` has processed `stream` up to and including `seq_id`.
    ///
    /// Creates the cursor if it does not exist, and does nothing if it is already at `seq_id`. The update is
    /// committed like an append: it has the same durability, and concurrent calls share one sync.
    ///
    /// # Errors
    ///
    /// * [`Error::NotCommitted`] if `seq_id` is not committed.
    /// * [`Error::CursorDirection`] if the cursor is past `seq_id`. See
    ///   [`rollback_cursor`](Log::rollback_cursor).
    /// * [`Error::CursorReset`] if the cursor was rolled back since it was [opened](Log::open_cursor), or
    ///   removed under a subscription or pull consumer. End its consumers, and open it again.
    /// * [`Error::Purged`] if `seq_id` is before the purge point.
    /// * [`Error::OutOfRange`] if the name is empty, or [`Error::Limit`] if it exceeds 255 bytes.
    /// * Any error of [`append`](Log::append).
    ///
    /// # Examples
    ///
    /// ```
    /// # use stratalog::{Batch, Log, StreamId};
    /// # let dir = tempfile::tempdir()?;
    /// # let log = Log::open(dir.path())?;
    /// # let orders = StreamId::named("orders");
    /// let appended = log.append(orders, &Batch::one(b"created"))?;
    /// assert_eq!(log.backlog(orders, "billing"), 1);
    ///
    /// log.advance_cursor(orders, "billing", appended.first_seq_id)?;
    /// assert_eq!(log.backlog(orders, "billing"), 0);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn advance_cursor(&self, stream: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
        self.claim_cursor(stream, name)?.advance(seq_id)
    }

    /// Like [`advance_cursor`](Log::advance_cursor), but waits for the commit on a thread pool instead of
    /// blocking the executor. Requires the `async` feature.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`advance_cursor`](Log::advance_cursor).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped after its first poll, the cursor may still advance, now or shortly afterwards.
    /// That never undoes a later advance, rollback or removal.
    #[cfg(feature = "async")]
    pub async fn advance_cursor_async(&self, stream: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
        self.check_process()?;
        metadata::claims::advance_async(self.clone(), stream, name, seq_id).await
    }

    /// Moves a cursor back, so that its consumer receives the records after `seq_id` again.
    ///
    /// A consumer that has already [opened](Log::open_cursor) the cursor fails with [`Error::CursorReset`]
    /// when it next advances it.
    ///
    /// # Errors
    ///
    /// * [`Error::CursorNotFound`] if the cursor does not exist.
    /// * [`Error::CursorDirection`] if `seq_id` is ahead of the cursor.
    /// * [`Error::Purged`] if `seq_id` is before the purge point.
    /// * Any error of [`append`](Log::append).
    pub fn rollback_cursor(&self, stream: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
        self.claim_cursor(stream, name)?.rollback(seq_id)
    }

    /// Removes a cursor, so that it no longer blocks purges. Returns whether the cursor existed.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`append`](Log::append).
    pub fn drop_cursor(&self, stream: StreamId, name: &str) -> Result<bool> {
        self.claim_cursor(stream, name)?.remove()
    }

    fn claim_cursor<'a>(&'a self, stream: StreamId, name: &'a str) -> Result<ClaimedCursor<'a>> {
        self.inner().appender.check_running()?;
        Ok(ClaimedCursor::new(self, stream, name))
    }

    /// Returns the cursor `name` of `stream`, if it exists.
    #[must_use]
    pub fn cursor(&self, stream: StreamId, name: &str) -> Option<Cursor> {
        self.inner().metadata.cursor(stream, name).map(|point| Cursor::from_point(stream, name, point))
    }

    /// Returns the cursors of `stream`, sorted by name.
    #[must_use]
    pub fn stream_cursors(&self, stream: StreamId) -> Vec<Cursor> {
        let state = self.inner().metadata.read();
        state.stream_cursors(&stream).map(|(name, point)| Cursor::from_point(stream, name, point)).collect()
    }

    /// Returns all cursors, sorted by stream and name.
    #[must_use]
    pub fn cursors(&self) -> Vec<Cursor> {
        let state = self.inner().metadata.read();
        state.cursors().map(|(stream, name, point)| Cursor::from_point(stream, name, point)).collect()
    }

    /// Returns the cursors whose consumers lost records to [`Options::retention_past_cursors`].
    ///
    /// A cursor is listed until it is advanced to at least its stream's purge point. This scans all cursors.
    #[must_use]
    pub fn overrun_cursors(&self) -> Vec<OverrunCursor> {
        retention::overrun_cursors(self)
    }

    /// Returns the number of records in `stream` after the cursor `name`, without reading them.
    ///
    /// If the cursor does not exist, all unpurged records are counted.
    #[must_use]
    pub fn backlog(&self, stream: StreamId, name: &str) -> u64 {
        let last_offset = self.cached_stream_stats(stream).map_or(0, |stats| stats.last_log_offset.0);
        last_offset.saturating_sub(self.inner().metadata.consumed_point(stream, name).log_offset)
    }

    /// Returns the backlog of each stream that has at least `min_records` records after the cursor `name`.
    ///
    /// The result is sorted by stream ID. If a stream has no such cursor, all its unpurged records are
    /// counted.
    ///
    /// This reads one record per returned stream. The first call for a name also scans all streams to build
    /// an index. At most 16 names are indexed; other names need a scan on every call.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Closed`] if the log is closed.
    pub fn backlogs(&self, name: &str, min_records: u64) -> Result<Vec<Backlog>> {
        cursors::backlogs(self, name, min_records)
    }

    /// Purges the records of `stream` up to and including `upto`, and returns the stream's purge point.
    ///
    /// Purged records can no longer be read. Segments without live records are freed immediately, and
    /// [compaction](Log::compact) reclaims the remaining space. The purge point never moves back, so it may
    /// be beyond `upto` after an earlier purge.
    ///
    /// # Errors
    ///
    /// * [`Error::BlockedByCursor`] if a cursor of the stream has not reached `upto`.
    /// * [`Error::NotCommitted`] if `upto` is not committed.
    /// * [`Error::Io`] if freeing segments fails. The records stay purged, and the next purge tries again.
    /// * Any error of [`append`](Log::append).
    ///
    /// # Examples
    ///
    /// ```
    /// # use stratalog::{Batch, Log, StreamId};
    /// # let dir = tempfile::tempdir()?;
    /// # let log = Log::open(dir.path())?;
    /// # let orders = StreamId::named("orders");
    /// let first = log.append(orders, &Batch::one(b"created"))?;
    /// log.append(orders, &Batch::one(b"paid"))?;
    ///
    /// log.purge(orders, first.first_seq_id)?;
    /// assert_eq!(log.stream_reader(orders, ..)?.count(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn purge(&self, stream: StreamId, upto: SeqId) -> Result<PurgePoint> {
        purge::purge(self, stream, upto)
    }

    /// Purges `stream` up to its slowest cursor, and returns the purge point.
    ///
    /// If the stream has no cursors, this purges nothing and returns `None`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`purge`](Log::purge), except for [`Error::BlockedByCursor`].
    pub fn purge_consumed(&self, stream: StreamId) -> Result<Option<PurgePoint>> {
        purge::purge_consumed(self, stream)
    }

    /// Applies a retention policy once, and returns the number of records purged.
    ///
    /// The policy applies to `stream`, or to all streams if that is `None`. It never purges past a cursor. To
    /// apply a policy continuously, use [`Options::retention_up_to_cursors`].
    ///
    /// # Errors
    ///
    /// * [`Error::OutOfRange`] if a limit is zero.
    /// * [`Error::Invalid`] if [`Retention::max_log_bytes`] is combined with a single stream.
    /// * Any error of [`purge`](Log::purge), except for [`Error::BlockedByCursor`].
    pub fn apply_retention(&self, retention: &Retention, stream: Option<StreamId>) -> Result<u64> {
        retention::apply_retention(self, retention, stream)
    }

    /// Returns the position up to which `stream` is purged, or `None` if it has never been purged.
    #[must_use]
    pub fn purge_point(&self, stream: StreamId) -> Option<PurgePoint> {
        self.inner().metadata.read().purge_point(&stream).map(PurgePoint::from_point)
    }

    /// Rewrites segments to reclaim the space of purged, deleted and obsolete control records.
    ///
    /// Live records keep their SeqIds, log offsets and timestamps. Small adjacent segments are merged.
    /// Appends, reads and purges can run concurrently, but a replaced file occupies disk space until its
    /// readers have moved on.
    ///
    /// With the default options, records purged before the call no longer exist in any file of the log,
    /// except for files listed in the report. See [`CompactOptions`] for an example.
    ///
    /// # Errors
    ///
    /// Returns [`Error::OutOfRange`] if an option is invalid, in addition to the errors of
    /// [`purge`](Log::purge). If a rewrite fails, the log remains usable and completed rewrites are kept.
    pub fn compact(&self, options: &CompactOptions) -> Result<CompactReport> {
        compaction::compact(self, options)
    }

    /// Writes a checkpoint, so that crash recovery only has to scan the records committed after this call.
    ///
    /// The log also writes checkpoints automatically. See [`Options::checkpoint_bytes`].
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if writing fails, in which case the previous checkpoint remains valid. A
    /// checkpoint includes a [`sync`](Log::sync), and also returns its errors.
    pub fn checkpoint(&self) -> Result<()> {
        self.inner().appender.barrier(|| self.inner().checkpoint(false))
    }

    /// Runs pending background work on the calling thread.
    ///
    /// Call this periodically if the log uses [`Maintenance::Caller`](crate::Maintenance::Caller). It commits
    /// submitted batches, preallocates the next segment, writes checkpoints and indexes, applies retention,
    /// reclaims space, compacts and syncs. It is also safe to call while background threads are running.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Closed`], [`Error::Poisoned`] or [`Error::Io`]. The next call retries unfinished
    /// work.
    pub fn run_maintenance(&self) -> Result<()> {
        maintenance::run_maintenance(self)
    }

    /// Returns the current statistics of the log without performing any I/O.
    ///
    /// A read-only log reports the checkpoint that it loaded when it was opened. For more detail at a higher
    /// cost, see [`directory_stats`](Log::directory_stats) and [`streams`](Log::streams).
    #[must_use]
    pub fn stats(&self) -> LogStats {
        stats::log_stats(self)
    }

    /// Returns statistics about the files in the log's directory.
    ///
    /// This opens every file and reads each segment's index, or its frame headers if it has no index. A
    /// read-only log also scans all data after the last checkpoint.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Corrupt`] if a segment header or the scanned data is corrupt, [`Error::Io`] if
    /// reading fails, and [`Error::Closed`] if the log is closed.
    pub fn directory_stats(&self) -> Result<DirectoryStats> {
        self.inner().check_open()?;
        recovery::retry_conflicts(self.inner().storage(), || stats::directory_stats(self))
    }

    /// Returns the size of the log's files and the free space on its volume, without reading any file.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the directory cannot be listed, and [`Error::Closed`] if the log is closed.
    pub fn disk_usage(&self) -> Result<stats::DiskUsage> {
        stats::disk_usage(self.inner())
    }

    /// Checks that the log accepts appends and has space for another segment. Use it as a readiness probe.
    ///
    /// # Errors
    ///
    /// Fails if the log is closed, read-only or poisoned, or if the [volume is full](Error::is_volume_full).
    pub fn check_writable(&self) -> Result<()> {
        self.inner().appender.check_writable()
    }

    /// Returns whether the volume is full or within a few segments of it, so that it is time to purge.
    ///
    /// This costs one system call, so it can precede each append.
    #[must_use]
    pub fn is_volume_low(&self) -> bool {
        self.inner().appender.is_volume_full() || self.inner().reserve.is_low()
    }

    /// Sets the [gauges](crate::telemetry#gauges) of this log. Requires the `metrics` feature.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`disk_usage`](Log::disk_usage).
    #[cfg(feature = "metrics")]
    pub fn record_metrics(&self) -> Result<()> {
        stats::record_metrics(self)
    }

    /// Sets the gauge `stratalog_cursor_lag_records` for each cursor name. Requires the `metrics` feature.
    ///
    /// The gauge of a dropped cursor keeps its last value, unless the exporter has an idle timeout.
    #[cfg(feature = "metrics")]
    pub fn record_cursor_metrics(&self) {
        stats::record_cursor_metrics(self);
    }

    pub(crate) fn options(&self) -> &Options {
        &self.inner().options
    }

    pub(crate) fn inner(&self) -> &Arc<LogInner> {
        &self.owner.inner
    }

    /// Returns an unpredictable number that is suitable for generating IDs.
    pub(crate) fn random(&self) -> u64 {
        self.inner().storage().random()
    }

    /// Notifies `observer` of every commit until it is dropped. A read-only log never commits, so it must be
    /// polled with [`refresh`](Log::refresh) instead.
    pub(crate) fn observe(&self, observer: Weak<dyn CommitObserver>) {
        self.inner().appender.observers.add(observer);
    }

    /// Fails in a forked child of the process that opened the log for writing.
    pub(crate) fn check_process(&self) -> Result<()> {
        self.inner().appender.check_process()
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.inner().follower.is_some()
    }

    /// Returns the log offset of the stream's last record at or before `seq_id`, or 0 if there is none.
    pub(crate) fn log_offset_at(&self, stream: StreamId, seq_id: SeqId) -> Result<LogOffset> {
        read::log_offset_at(self, stream, seq_id)
    }

    /// Returns a stream's statistics from memory.
    pub(crate) fn cached_stream_stats(&self, stream: StreamId) -> Option<StreamStats> {
        let state = self.inner().committed_stream(stream)?;
        (state.next_log_offset > 1).then(|| StreamStats::from_state(stream, state))
    }

    /// Atomically sets the next log offset of each empty stream in `starts`, and returns the non-empty ones.
    /// The caller must have validated the offsets and cursor names.
    pub(crate) fn continue_streams(
        &self,
        starts: &BTreeMap<StreamId, CollectionStart>,
    ) -> Result<Vec<StreamId>> {
        gap::continue_streams(self, starts)
    }

    /// Returns the SeqId of a committed record, or the SeqId of the purge point if the record was purged.
    /// A record that was lost to corruption maps to the last readable record before it.
    pub(crate) fn seq_id_at(&self, stream: StreamId, log_offset: LogOffset) -> Result<Option<SeqId>> {
        read::seq_id_at(self, stream, log_offset)
    }

    /// Fails if `seq_id` is before the stream's purge point.
    pub(crate) fn check_not_purged(&self, stream: StreamId, seq_id: SeqId) -> Result<()> {
        self.inner().metadata.check_not_purged(stream, seq_id)
    }

    /// Returns whether `upto` is in a later segment than the purge point, so that a purge might free a
    /// segment.
    pub(crate) fn purge_crosses_segment(&self, stream: StreamId, upto: SeqId) -> bool {
        let log = self.inner();
        let segments = log.segments();
        let segment_index = |seq: u64| segments.partition_point(|segment| segment.base() <= seq);
        segment_index(log.metadata.purge_point(stream).seq) < segment_index(upto.0)
    }

    /// Returns whether the stream has inherited records from another stream.
    pub(crate) fn is_fork(&self, stream: StreamId) -> bool {
        self.inner().metadata.inherited(stream).is_some()
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Log")
            .field("storage", &self.inner().storage().name())
            .field("committed", &self.committed())
            .finish_non_exhaustive()
    }
}
