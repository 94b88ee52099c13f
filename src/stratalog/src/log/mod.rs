//! The log engine. It treats record payloads as opaque bytes.
//!
//! This file contains the public API. The implementation is divided into parts, each of which depends only on
//! those above it in this table:
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`files`] | the segment list, segment allocation, reserved space and unsynced files |
//! | [`metadata`] | the state of streams, producers, cursors, attributes, purge points and forks |
//! | [`recovery`] | scanning the files, and crash recovery |
//! | [`mod@write`] | staging, group commit and writing frames |
//! | [`read`] | lookups, sequential readers and read-only followers |
//! | [`maintenance`] | checkpoints, retention, space reclamation and compaction |
//! | [`control`] | operations that commit control records, such as purges and cursor updates |
//! | [`snapshot`] | consistent copies of a running log |
//! | [`engine`], [`open`] | assembling the parts, and shutdown |
//!
//! A part that needs work from a later one raises a [signal](notify::Signals) instead of calling it.

pub(crate) mod cancellation;
mod control;
pub(crate) mod deferred;
mod engine;
pub(crate) mod files;
mod lock_order;
mod maintenance;
pub(crate) mod metadata;
mod notify;
pub(crate) mod observers;
mod open;
mod read;
pub(crate) mod recovery;
pub(crate) mod snapshot;
pub mod stats;
mod write;

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Deref, RangeBounds};
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};

use crate::error::{Error, Result};
use crate::ids::{LogId, LogOffset, ProducerId, SeqId, StreamId};
use crate::log::control::{attributes, fork, producers};
use crate::log::engine::Engine;
use crate::log::maintenance::retention;
use crate::log::metadata::claims::{ClaimedCursor, Claims, CursorStore};
use crate::log::metadata::control_state::ControlState;
use crate::log::read::{backlog, lookup, start};
use crate::log::snapshot::SnapshotSource;
use crate::options::{CompactOptions, Options, Retention};
use crate::position::ReadRange;
use crate::storage::{DiskStorage, Storage};

pub use control::gap::CollectionStart;
pub use metadata::PurgePoint;
pub use metadata::cursors::{Cursor, CursorState, CursorUpdate};
pub use observers::CommitObserver;
pub(crate) use observers::Observers;
pub use read::backlog::Backlog;
pub use read::reader::{Reader, WithForks};
pub use read::reverse::ReverseReader;
pub use read::{Record, RecordRef};
pub(crate) use stats::{
    CompactReport, DirectoryStats, LogStats, OverrunCursor, RecoveryReport, SnapshotOrigin, SnapshotReport,
    StreamStats,
};
pub(crate) use write::Append;
pub use write::{AppendOptions, Appended, AsyncAppend, PendingAppend};

/// A handle to an open write-ahead log.
///
/// A log stores records in streams, which are appended to and read through [`stream`](Log::stream). Any
/// number of threads can do so concurrently, but only one process at a time can open a directory for writing.
/// See the [crate documentation](crate) for a tutorial.
///
/// Cloning a `Log` is cheap and returns another handle to the same log. The log closes when the last handle
/// is dropped, including those of its streams, cursors and subscriptions. Call [`close`](Log::close) instead
/// to find out whether the shutdown succeeded.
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
/// use stratalog::Log;
/// # let dir = tempfile::tempdir()?;
/// let log = Log::open(dir.path())?;
/// let appended = log.stream("greetings").append(["hello"])?;
/// assert_eq!(log.record(appended.first_seq_id)?.unwrap().payload, "hello");
/// log.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Log {
    /// The log's hub, which a higher layer creates on first use. It is dropped before `engine`.
    hub: Arc<OnceLock<Box<dyn LogHub>>>,
    engine: Arc<Engine>,
}

/// What a log knows of its hub.
pub(crate) trait LogHub: Any + Send + Sync {
    /// Ends all subscriptions, and waits for running callbacks unless called from one.
    fn close(&self);
}

impl Log {
    fn new(engine: Arc<Engine>) -> Log {
        Log { hub: Arc::default(), engine }
    }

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
    /// # use stratalog::Log;
    /// # let dir = tempfile::tempdir()?;
    /// let log = Log::open(dir.path())?;
    /// log.stream("orders").append(["created"])?;
    /// log.close()?;
    ///
    /// let log = Log::open(dir.path())?;
    /// assert_eq!(log.reader(..)?.count(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn open(directory: impl AsRef<Path>) -> Result<Log> {
        Options::default().open(directory)
    }

    /// Rejects a log that a migration has not finished filling.
    fn unless_incomplete(self) -> Result<Log> {
        let (stream, key) = metadata::attributes::INCOMPLETE;
        let message = self.engine.metadata.read().attributes().get(stream, key).map(<[u8]>::to_vec);
        message
            .map_or(Ok(self), |message| Err(Error::Invalid(String::from_utf8_lossy(&message).into_owned())))
    }

    /// Opens the log in `directory` read-only. Another process may be writing to it.
    ///
    /// This takes no lock, modifies no files and performs no recovery. Call [`refresh`](Log::refresh) to see
    /// later commits.
    ///
    /// Only records that are known to be committed are visible. If the writer uses `Durability::Sync`, its
    /// last commit becomes visible once another commit follows, or after [`Options::idle_sync_delay`]. In the
    /// buffered modes, reads see a commit at once, and consumers see it that long after it has been synced.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`open`](Log::open), except for [`Error::Locked`].
    pub fn open_read_only(directory: impl AsRef<Path>) -> Result<Log> {
        Options::default().open_read_only(directory)
    }

    /// Commits and syncs all submitted batches, writes a final checkpoint and unlocks the directory.
    ///
    /// Subscriptions end first. Unless it is called from a callback, this waits until running callbacks have
    /// returned and their cursors are stored, so a callback must not be waiting for the closing thread.
    ///
    /// Later operations on any handle fail with [`Error::Closed`], but closing again repeats the first
    /// result. Existing records stay valid, and existing readers can still read the records that were visible
    /// to them.
    ///
    /// # Errors
    ///
    /// Reports failed batches as [`sync`](Log::sync) does, and any error that prevented a clean shutdown. The
    /// log is closed regardless, and the next open recovers it if necessary.
    pub fn close(&self) -> Result<()> {
        if let Some(hub) = self.hub.get() {
            deferred::check_not_in_waker()?;
            hub.close();
        }
        self.engine.close()
    }

    /// Like [`close`](Log::close), but waits on a thread pool. Requires the `async` feature.
    ///
    /// Async code should always call this, because dropping the last handle of an open log blocks until it is
    /// closed. If the future is dropped, the log either stays open or closes in the background.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`close`](Log::close).
    #[cfg(feature = "async")]
    pub async fn close_async(&self) -> Result<()> {
        self.unblock(Log::close).await
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.check_open().is_err()
    }

    /// Returns the unique ID of the log, or `None` for a read-only log that has never been written.
    ///
    /// A [snapshot](Log::snapshot) is assigned its own ID when it is first opened for writing.
    #[must_use]
    pub fn id(&self) -> Option<LogId> {
        match &self.engine.origin {
            Some(origin) => origin.log_id(),
            None => self.engine.store.context.known_log_id(),
        }
    }

    pub(crate) fn origin(&self) -> Option<SnapshotOrigin> {
        self.engine.origin.as_ref().map(SnapshotOrigin::from_file)
    }

    /// Returns the absolute path of the log's directory when it was opened, or `None` for other
    /// [storage](crate::storage).
    #[must_use]
    pub fn path(&self) -> Option<&Path> {
        self.engine.store.storage().path()
    }

    /// Returns the report of the recovery that ran when the log was opened.
    #[must_use]
    pub fn recovery(&self) -> &RecoveryReport {
        &self.engine.recovery_report
    }

    #[cfg(test)]
    pub(crate) fn append(&self, stream: StreamId, batch: &crate::Batch) -> Result<Appended> {
        self.append_with(&Append { stream, name: None, batch, options: &AppendOptions::default() })
    }

    pub(crate) fn append_with(&self, append: &Append<'_>) -> Result<Appended> {
        self.engine.appender.append(append)
    }

    pub(crate) fn submit_with(&self, append: &Append<'_>) -> Result<PendingAppend> {
        PendingAppend::submit(&self.engine.appender, append)
    }

    pub(crate) fn append_async(&self, append: &Append<'_>) -> AsyncAppend {
        AsyncAppend::new(&self.engine.appender, append)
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
    /// # use stratalog::Log;
    /// # let dir = tempfile::tempdir()?;
    /// # let log = Log::open(dir.path())?;
    /// let orders = log.stream("orders");
    /// for event in ["created", "paid"] {
    ///     let _ = orders.submit([event])?;
    /// }
    /// log.sync()?;
    /// assert_eq!(log.durable(), log.committed());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn sync(&self) -> Result<()> {
        self.engine.appender.barrier(|| self.engine.appender.sync_all())
    }

    /// Like [`sync`](Log::sync), but waits on a thread pool. Requires the `async` feature.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`sync`](Log::sync).
    #[cfg(feature = "async")]
    pub async fn sync_async(&self) -> Result<()> {
        self.unblock(Log::sync).await
    }

    /// Runs a blocking call on a thread pool.
    #[cfg(feature = "async")]
    pub(crate) async fn unblock<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Log) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.check_process()?;
        let log = self.clone();
        crate::pool::unblock(move || call(&log)).await
    }

    /// Returns the last committed SeqId, or 0 if nothing has been committed.
    #[must_use]
    pub fn committed(&self) -> SeqId {
        SeqId(self.engine.store.last_visible_seq())
    }

    /// Returns the SeqId up to which all records would survive a power loss.
    #[must_use]
    pub fn durable(&self) -> SeqId {
        SeqId(self.engine.store.watermarks.durable())
    }

    /// Returns whether a power loss would leave the records up to `seq_id` as a reader has seen them.
    pub(crate) fn is_durable(&self, seq_id: SeqId) -> bool {
        let watermarks = &self.engine.store.watermarks;
        watermarks.depends_on(seq_id.0) <= watermarks.durable()
    }

    /// Makes the committed records up to `seq_id` durable. Does nothing on a read-only log.
    pub(crate) fn sync_through(&self, seq_id: SeqId) -> Result<()> {
        if self.is_durable(seq_id) || self.is_read_only() {
            Ok(())
        } else {
            self.engine.appender.sync_through(seq_id.0)
        }
    }

    /// Returns the sequence number of a producer's last batch, or `None` if the producer is unknown.
    ///
    /// A restarted producer can use this to resume. Batches that are in flight or already purged are
    /// included.
    #[must_use]
    pub fn last_sequence(&self, producer: ProducerId) -> Option<u64> {
        self.engine.appender.last_sequence(producer)
    }

    pub(crate) fn forget_producers(&self, upto: SeqId) -> Result<u64> {
        self.engine.source.check_committed(upto)?;
        self.forget_producers_by(|_| upto)
    }

    pub(crate) fn forget_producers_by(&self, upto: impl Fn(ProducerId) -> SeqId) -> Result<u64> {
        producers::forget(&self.engine.appender, &self.engine.checkpointer, self.committed().0, &upto)
    }

    pub(crate) fn continue_at(&self, next: SeqId) -> Result<()> {
        self.engine.gap_writer().continue_at(next)
    }

    pub(crate) fn continue_stream_at(&self, stream: StreamId, next: LogOffset) -> Result<()> {
        self.engine.gap_writer().continue_stream_at(stream, next)
    }

    pub(crate) fn reset_time(&self) -> Result<()> {
        self.engine.appender.lock_running()?.sequencer.last_micros =
            self.engine.store.storage().unix_micros();
        self.engine.retention.reset_ages()?;
        self.engine.checkpointer.write(false)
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
        self.check_open()?;
        lookup::read_record(&self.engine.source, seq_id)
    }

    pub(crate) fn record_at(&self, stream: StreamId, log_offset: LogOffset) -> Result<Option<Record>> {
        self.check_open()?;
        Reader::for_stream(Arc::clone(&self.engine.source), stream, &(log_offset..=log_offset)).next_record()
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
        start::check_seq_ids(&self.engine.source, &range)?;
        Ok(Reader::for_log(Arc::clone(&self.engine.source), &range))
    }

    pub(crate) fn stream_reader(
        &self,
        stream: StreamId,
        range: impl RangeBounds<LogOffset>,
    ) -> Result<Reader> {
        start::check_offsets(&self.engine.source, stream, &range)?;
        Ok(Reader::for_stream(Arc::clone(&self.engine.source), stream, &range))
    }

    pub(crate) fn stream_reader_by_seq_id(
        &self,
        stream: StreamId,
        range: impl RangeBounds<SeqId>,
    ) -> Result<Reader> {
        start::check_seq_ids(&self.engine.source, &range)?;
        Ok(Reader::for_stream_by_seq(Arc::clone(&self.engine.source), stream, &range))
    }

    pub(crate) fn reverse_reader(&self, stream: StreamId, range: ReadRange) -> Result<ReverseReader> {
        ReverseReader::new(&self.engine.source, stream, range)
    }

    /// Returns the SeqId of the first record appended at or after a time, or the next SeqId if there is none.
    ///
    /// The time is in microseconds since the Unix epoch. Only records that a stream or one of its forks can
    /// still read are considered. This searches the index of one segment, then skips purged batches one by
    /// one.
    ///
    /// The search assumes that timestamps never decrease, so it may miss records that were appended before a
    /// call to [`reset_time`](crate::Admin::reset_time).
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if reading fails, or [`Error::Closed`]. Corrupt records are skipped.
    ///
    /// # Examples
    ///
    /// ```
    /// # use stratalog::{Log, StreamId};
    /// # let dir = tempfile::tempdir()?;
    /// # let log = Log::open(dir.path())?;
    /// # log.stream(StreamId::from_u128(1)).append(["hello"])?;
    /// let an_hour_ago = std::time::SystemTime::now() - std::time::Duration::from_secs(3600);
    /// let unix_micros = an_hour_ago.duration_since(std::time::UNIX_EPOCH)?.as_micros() as i64;
    /// let last_hour = log.reader(log.first_seq_id_since(unix_micros)?..)?.skip_purged();
    /// assert_eq!(last_hour.count(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn first_seq_id_since(&self, unix_micros: i64) -> Result<SeqId> {
        lookup::first_seq_id_since(&self.engine.source, unix_micros)
    }

    pub(crate) fn first_log_offset_since(&self, stream: StreamId, unix_micros: i64) -> Result<LogOffset> {
        lookup::first_log_offset_since(&self.engine.source, stream, unix_micros)
    }

    /// Updates a read-only log with the writer's latest commits, and returns whether there were any.
    ///
    /// A writable log is always up to date and returns `false`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`open_read_only`](Log::open_read_only).
    pub fn refresh(&self) -> Result<bool> {
        self.check_open()?;
        Ok(self.engine.source.refresh()?.has_new_records)
    }

    pub(crate) fn unconfirmed_records(&self) -> Result<u64> {
        self.check_open()?;
        Ok(self.engine.source.refresh()?.unconfirmed)
    }

    pub(crate) fn existing_stream_stats(&self, stream: StreamId) -> Option<StreamStats> {
        self.engine.source.existing_stream_stats(stream)
    }

    /// Returns the statistics of a stream, even if it is deleted.
    pub(crate) fn stream_stats(&self, stream: StreamId) -> Option<StreamStats> {
        self.engine.source.stream_stats(stream)
    }

    /// Returns statistics for every stream that has had a record and is not deleted, sorted by ID.
    #[must_use]
    pub fn streams(&self) -> Vec<StreamStats> {
        self.engine.source.all_stream_stats()
    }

    pub(crate) fn name_stream(&self, name: &str) -> Result<StreamId> {
        let Engine { metadata, appender, reclaimer, .. } = &*self.engine;
        attributes::name_stream(metadata, appender, reclaimer, name)
    }

    pub(crate) fn has_name(&self, stream: StreamId) -> bool {
        self.engine.metadata.read().attributes().get(stream, metadata::attributes::NAME_KEY).is_some()
    }

    /// Returns the [names](crate::Stream#names) of the streams by ID.
    #[must_use]
    pub fn stream_names(&self) -> BTreeMap<StreamId, String> {
        self.engine.metadata.read().attributes().names()
    }

    pub(crate) fn set_attribute(&self, stream: StreamId, key: &str, value: impl AsRef<[u8]>) -> Result<()> {
        self.update_attribute(&[stream], key, Some(value.as_ref()))
    }

    pub(crate) fn remove_attribute(&self, stream: StreamId, key: &str) -> Result<()> {
        self.update_attribute(&[stream], key, None)
    }

    pub(crate) fn attribute(&self, stream: StreamId, key: &str) -> Option<Vec<u8>> {
        let state = self.engine.metadata.read();
        state.attributes().of(stream).find(|(stored, _)| *stored == key).map(|(_, value)| value.to_vec())
    }

    pub(crate) fn attributes(&self, stream: StreamId) -> BTreeMap<String, Vec<u8>> {
        let state = self.engine.metadata.read();
        state.attributes().of(stream).map(|(key, value)| (key.to_owned(), value.to_vec())).collect()
    }

    pub(crate) fn fork(&self, source: StreamId, target: StreamId, from: LogOffset) -> Result<LogOffset> {
        let Engine { metadata, appender, source: records, .. } = &*self.engine;
        fork::fork(metadata, appender, records, source, target, from)
    }

    pub(crate) fn delete_stream(&self, stream: StreamId) -> Result<()> {
        self.engine.purger.delete_stream(stream, true).map(drop)
    }

    /// Returns the next log offset of each deleted stream.
    pub(crate) fn tombstones(&self) -> BTreeMap<StreamId, LogOffset> {
        let tombstones: Vec<_> = self.engine.metadata.read().purged.tombstones().collect();
        let next_offsets = tombstones.into_iter().map(|(id, upto)| (id, LogOffset(upto.log_offset).next()));
        next_offsets.filter(|(id, _)| self.existing_stream_stats(*id).is_none()).collect()
    }

    /// Deletes a stream unless it has unpurged records, and returns whether it did.
    pub(crate) fn delete_stream_if_empty(&self, stream: StreamId) -> Result<bool> {
        self.engine.purger.delete_stream(stream, false)
    }

    pub(crate) fn advance_cursor(&self, stream: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
        self.claim_cursor(stream, name)?.advance(seq_id)
    }

    pub(crate) fn rollback_cursor(&self, stream: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
        self.claim_cursor(stream, name)?.rollback(seq_id)
    }

    pub(crate) fn drop_cursor(&self, stream: StreamId, name: &str) -> Result<bool> {
        self.claim_cursor(stream, name)?.remove()
    }

    pub(crate) fn claim_cursor<'a>(&'a self, stream: StreamId, name: &'a str) -> Result<ClaimedCursor<'a>> {
        self.engine.appender.check_running()?;
        Ok(ClaimedCursor::new(self, stream, name))
    }

    pub(crate) fn cursor(&self, stream: StreamId, name: &str) -> Option<Cursor> {
        self.engine.metadata.cursor(stream, name).map(|point| Cursor::from_point(stream, name, point))
    }

    pub(crate) fn stream_cursors(&self, stream: StreamId) -> Vec<Cursor> {
        let state = self.engine.metadata.read();
        state.stream_cursors(&stream).map(|(name, point)| Cursor::from_point(stream, name, point)).collect()
    }

    /// Returns all cursors, sorted by stream and name.
    #[must_use]
    pub fn cursors(&self) -> Vec<Cursor> {
        let state = self.engine.metadata.read();
        state.cursors().map(|(stream, name, point)| Cursor::from_point(stream, name, point)).collect()
    }

    pub(crate) fn overrun_cursors(&self) -> Vec<OverrunCursor> {
        retention::overrun_cursors(&self.engine.metadata.read())
    }

    pub(crate) fn backlog(&self, stream: StreamId, name: &str) -> u64 {
        let last_offset = self.engine.source.stream_stats(stream).map_or(0, |stats| stats.last_log_offset.0);
        last_offset.saturating_sub(self.engine.metadata.consumed_point(stream, name).log_offset)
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
        backlog::backlogs(&self.engine.source, name, min_records)
    }

    pub(crate) fn purge(&self, stream: StreamId, upto: SeqId) -> Result<PurgePoint> {
        self.engine.purger.purge(stream, upto)
    }

    pub(crate) fn purge_consumed(&self, stream: StreamId) -> Result<Option<PurgePoint>> {
        self.engine.purger.purge_consumed(stream)
    }

    /// Applies a retention policy once, and returns the number of records purged.
    ///
    /// The policy applies to `stream`, or to all streams if that is `None`. It never purges past a cursor. To
    /// apply a policy continuously, use [`set_retention_up_to_cursors`](Log::set_retention_up_to_cursors).
    ///
    /// # Errors
    ///
    /// * [`Error::OutOfRange`] if a limit is zero.
    /// * [`Error::Invalid`] if [`Retention::max_log_bytes`] is combined with a single stream.
    /// * Any error of [`purge`](crate::Stream::purge), except for [`Error::BlockedByCursor`].
    pub fn apply_retention(&self, retention: &Retention, stream: Option<StreamId>) -> Result<u64> {
        self.engine.retention.apply(retention, stream)
    }

    /// Replaces the policy from [`Options::retention_up_to_cursors`] until the log is closed.
    ///
    /// Once this returns, the old policy purges nothing more. Pass [`Retention::new`] to remove all limits.
    ///
    /// # Errors
    ///
    /// Returns [`Error::OutOfRange`] if a limit is zero, and [`Error::Closed`], [`Error::ReadOnly`] or
    /// [`Error::Poisoned`] if the log does not accept writes.
    pub fn set_retention_up_to_cursors(&self, retention: Retention) -> Result<()> {
        self.engine.retention.update_policies(|policies| policies.up_to_cursors = retention)
    }

    /// Replaces the policy from [`Options::retention_past_cursors`] until the log is closed.
    ///
    /// # Errors
    ///
    /// See [`set_retention_up_to_cursors`](Log::set_retention_up_to_cursors).
    pub fn set_retention_past_cursors(&self, retention: Retention) -> Result<()> {
        self.engine.retention.update_policies(|policies| policies.past_cursors = retention)
    }

    pub(crate) fn purge_point(&self, stream: StreamId) -> Option<PurgePoint> {
        self.engine.metadata.read().purge_point(&stream).map(PurgePoint::from_point)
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
    /// [`purge`](crate::Stream::purge). If a rewrite fails, the log remains usable and completed rewrites are
    /// kept.
    pub fn compact(&self, options: &CompactOptions) -> Result<CompactReport> {
        self.engine.compactor.compact(options)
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
        self.engine.appender.barrier(|| self.engine.checkpointer.write(false))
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
        self.engine.scheduler.run_once()
    }

    /// Returns the current statistics of the log without performing any I/O.
    ///
    /// A read-only log reports the checkpoint that it loaded when it was opened. For more detail at a higher
    /// cost, see [`directory_stats`](crate::Admin::directory_stats) and [`streams`](Log::streams).
    #[must_use]
    pub fn stats(&self) -> LogStats {
        self.engine.stats()
    }

    pub(crate) fn directory_stats(&self) -> Result<DirectoryStats> {
        self.check_open()?;
        let Engine { store, metadata, source, .. } = &*self.engine;
        recovery::retry_conflicts(store.storage(), || {
            stats::directory_stats(store, metadata, source, &self.stats())
        })
    }

    pub(crate) fn disk_usage(&self) -> Result<stats::DiskUsage> {
        self.check_open()?;
        stats::disk_usage(&self.engine.store)
    }

    pub(crate) fn check_writable(&self) -> Result<()> {
        self.engine.appender.check_writable()
    }

    pub(crate) fn is_volume_low(&self) -> bool {
        self.engine.reclaimer.is_urgent()
    }

    #[cfg(feature = "metrics")]
    pub(crate) fn record_metrics(&self) -> Result<()> {
        let set = |name: &'static str, help: &'static str, value: u64| {
            metrics::gauge!(description: help, name).set(value as f64);
        };
        let is_full = self.check_writable().is_err_and(|error| error.is_volume_full());
        let (stats, usage) = (self.stats(), self.disk_usage()?);
        set("stratalog_log_bytes", "Size of the log", usage.log_bytes);
        set("stratalog_segments", "Segments that contain records", stats.segments as u64);
        set("stratalog_producers", "Producers tracked for deduplication", stats.producers);
        set("stratalog_queued_bytes", "Size of the batches waiting to be committed", stats.queued_bytes);
        set("stratalog_volume_full", "Whether the volume has no space for another segment", is_full.into());
        if let Some(volume) = usage.volume {
            set("stratalog_volume_bytes", "Size of the volume", volume.total_bytes);
            set("stratalog_volume_available_bytes", "Free space on the volume", volume.available_bytes);
        }
        Ok(())
    }

    #[cfg(feature = "metrics")]
    pub(crate) fn record_cursor_metrics(&self) {
        let mut lags = BTreeMap::<String, u64>::new();
        for cursor in self.cursors() {
            let lag = self.backlog(cursor.stream, &cursor.name);
            *lags.entry(cursor.name).or_default() += lag;
        }
        metrics::describe_gauge!("stratalog_cursor_lag_records", "Unconsumed records, by cursor name");
        for (name, lag) in lags {
            metrics::gauge!("stratalog_cursor_lag_records", "name" => name).set(lag as f64);
        }
    }

    pub(crate) fn hub_slot(&self) -> &OnceLock<Box<dyn LogHub>> {
        &self.hub
    }

    /// Returns a handle that does not own the hub, so that the hub can hold it without forming a cycle.
    pub(crate) fn without_hub(&self) -> Log {
        Log::new(Arc::clone(&self.engine))
    }

    /// Returns a counter that changes whenever a stream is purged or deleted.
    pub(crate) fn purge_epoch(&self) -> u64 {
        self.engine.metadata.purge_epoch()
    }

    pub(crate) fn may_start_threads(&self) -> bool {
        self.engine.options.maintenance == crate::Maintenance::Threads
    }

    /// Fails if the log is closed. A poisoned log passes this check, because it can still be read.
    pub(crate) fn check_open(&self) -> Result<()> {
        self.engine.appender.check_open()
    }

    pub(crate) fn snapshot_source(&self) -> Result<SnapshotSource<'_>> {
        self.check_open()?;
        let Engine { store, appender, source, origin, .. } = &*self.engine;
        Ok(SnapshotSource { store, appender, records: source, origin: *origin })
    }

    /// Returns a reader that may start after records that are still in flight.
    pub(crate) fn reader_ahead(&self, stream: StreamId, first: LogOffset) -> Reader {
        Reader::for_stream(Arc::clone(&self.engine.source), stream, &(first..))
    }

    /// Locks the cursors, purge points, forks and attributes for reading.
    pub(crate) fn control_state(&self) -> impl Deref<Target = ControlState> {
        self.engine.metadata.read()
    }

    /// Durably sets an attribute of each of `streams`, or removes it if `value` is `None`.
    pub(crate) fn update_attribute(
        &self,
        streams: &[StreamId],
        key: &str,
        value: Option<&[u8]>,
    ) -> Result<()> {
        let Engine { metadata, appender, reclaimer, .. } = &*self.engine;
        attributes::set(metadata, appender, reclaimer, streams, key, value)
    }

    pub(crate) fn stream_sizes(&self) -> Result<BTreeMap<StreamId, u64>> {
        stats::stream_sizes(&self.engine.store, &self.engine.metadata, &self.engine.source)
    }

    pub(crate) fn options(&self) -> &Options {
        &self.engine.options
    }

    /// Returns an unpredictable number that is suitable for generating IDs.
    pub(crate) fn random(&self) -> u64 {
        self.engine.store.storage().random()
    }

    /// Notifies `observer` of every commit until it is dropped. A read-only log never commits, so it must be
    /// polled with [`refresh`](Log::refresh) instead.
    pub(crate) fn observe(&self, observer: Weak<dyn CommitObserver>) {
        self.engine.appender.observers.add(observer);
    }

    /// Fails in a forked child of the process that opened the log for writing.
    pub(crate) fn check_process(&self) -> Result<()> {
        self.engine.appender.check_process()
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.engine.source.is_read_only()
    }

    /// Returns the log offset of the stream's last record at or before `seq_id`, or 0 if there is none.
    pub(crate) fn log_offset_at(&self, stream: StreamId, seq_id: SeqId) -> Result<LogOffset> {
        self.engine.source.check_committed(seq_id)?;
        lookup::log_offset_at(&self.engine.source, stream, seq_id).map(LogOffset)
    }

    /// Atomically sets the next log offset of each empty stream in `starts`, and returns the non-empty ones.
    /// The caller must have validated the offsets and cursor names.
    pub(crate) fn continue_streams(
        &self,
        starts: &BTreeMap<StreamId, CollectionStart>,
    ) -> Result<Vec<StreamId>> {
        self.engine.gap_writer().continue_streams(starts)
    }

    /// Returns the SeqId of a committed record, or the SeqId of the purge point if the record was purged.
    /// A record that was lost to corruption maps to the last readable record before it.
    pub(crate) fn seq_id_at(&self, stream: StreamId, log_offset: LogOffset) -> Result<Option<SeqId>> {
        lookup::seq_id_at(&self.engine.source, stream, log_offset)
    }

    /// Fails if `seq_id` is before the stream's purge point.
    pub(crate) fn check_not_purged(&self, stream: StreamId, seq_id: SeqId) -> Result<()> {
        self.engine.metadata.check_not_purged(stream, seq_id)
    }

    /// Returns whether `upto` is in a later segment than the purge point, so that a purge might free a
    /// segment.
    pub(crate) fn purge_crosses_segment(&self, stream: StreamId, upto: SeqId) -> bool {
        let segments = self.engine.store.segments();
        let segment_index = |seq: u64| segments.partition_point(|segment| segment.base() <= seq);
        segment_index(self.engine.metadata.purge_point(stream).seq) < segment_index(upto.0)
    }

    /// Returns whether the stream has inherited records from another stream.
    pub(crate) fn is_fork(&self, stream: StreamId) -> bool {
        self.engine.metadata.inherited(stream).is_some()
    }
}

impl CursorStore for Log {
    fn claims(&self) -> &Claims {
        &self.engine.metadata.claims
    }

    fn cursor_state(&self, stream: StreamId, name: &str) -> Result<CursorState> {
        Ok(self.engine.cursors.state(stream, name))
    }

    fn update_cursor(
        &self,
        stream: StreamId,
        name: &str,
        update: CursorUpdate,
        generation: u64,
    ) -> Result<CursorState> {
        self.engine.cursors.update(stream, name, update, generation)
    }

    fn purge_point(&self, stream: StreamId) -> Result<Option<PurgePoint>> {
        Ok(Log::purge_point(self, stream))
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Log")
            .field("storage", &self.engine.store.storage().name())
            .field("committed", &self.committed())
            .finish_non_exhaustive()
    }
}

impl Options {
    /// Opens the log in `directory` for writing, creating or recovering it if necessary.
    ///
    /// # Errors
    /// Returns [`Error::OutOfRange`] if an option is invalid. See [`Log::open`] for other errors.
    pub fn open(&self, directory: impl AsRef<Path>) -> Result<Log> {
        self.validate()?;
        self.open_storage(Arc::new(DiskStorage::create(directory.as_ref())?))
    }

    /// Opens the log in `directory` in read-only mode.
    ///
    /// This takes no lock and modifies no files, so another process can write to the log concurrently.
    ///
    /// # Errors
    /// See [`Log::open_read_only`].
    pub fn open_read_only(&self, directory: impl AsRef<Path>) -> Result<Log> {
        self.validate()?;
        self.open_storage_read_only(Arc::new(DiskStorage::existing(directory.as_ref())?))
    }

    /// Opens the log in a custom [`Storage`] for writing.
    ///
    /// # Errors
    /// See [`Log::open`].
    pub fn open_storage(&self, storage: Arc<dyn Storage>) -> Result<Log> {
        self.validate()?;
        if storage.path().is_some() {
            self.validate_for_directory()?;
        }
        let result = open::open_writable(self.clone(), Arc::clone(&storage)).map(Arc::new).map(Log::new);
        result.map_err(|error| error.in_directory(|| storage.name()))?.unless_incomplete()
    }

    /// Opens the log in a custom [`Storage`] in read-only mode.
    ///
    /// # Errors
    /// See [`Log::open_read_only`].
    pub fn open_storage_read_only(&self, storage: Arc<dyn Storage>) -> Result<Log> {
        self.validate()?;
        let attempt = || open::try_open_follower(self.clone(), Arc::clone(&storage)).map(Some);
        let result = recovery::retry_conflicts(storage.as_ref(), attempt).map(Arc::new).map(Log::new);
        result.map_err(|error| error.in_directory(|| storage.name()))?.unless_incomplete()
    }
}
