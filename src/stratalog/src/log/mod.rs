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
#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::ids::{LogId, LogOffset, ProducerId, SeqId, StreamId};
use crate::log::inner::{LogInner, LogOwner};
use crate::log::maintenance::{compaction, retention};
use crate::log::metadata::{cursors, purge};
use crate::log::recovery::rule::ScanMode;
use crate::log::write::{fork, gap};
use crate::options::{CompactOptions, Options, Retention};

pub use metadata::cursors::{Backlog, Cursor};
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
pub use write::{AppendOptions, Appended, PendingAppend};

/// A log: appended to by many threads, read by many, each in its own time.
///
/// Clones are handles on the same log; it is closed when [`close`](Log::close) is called or the
/// last handle goes.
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
    /// Opens the log in `directory` with default options: for writing, made if it isn't there,
    /// recovered if it was not closed. See [`Options`].
    ///
    /// # Errors
    /// [`Error::Locked`] if a process has it open for writing, [`Error::NotALog`] if something
    /// else lives there, [`Error::UnsupportedVersion`] if it is newer than this build, [`Error::Corrupt`] if
    /// committed bytes after the checkpoint are damaged, [`Error::Io`]. Nothing is changed then.
    pub fn open(directory: impl AsRef<std::path::Path>) -> Result<Log> {
        Options::default().open(directory)
    }

    /// Opens the log in `directory` for reading only, also while another process writes: takes no
    /// lock, changes nothing, recovers nothing. It shows what is known to be committed, and under
    /// `Durability::Sync` that is what is known to be durable: the last commit shows once another
    /// follows or the writer has been idle for a moment. [`refresh`](Log::refresh) shows more.
    ///
    /// # Errors
    /// As [`open`](Log::open), but for the lock.
    pub fn open_read_only(directory: impl AsRef<std::path::Path>) -> Result<Log> {
        Options::default().open_read_only(directory)
    }

    /// Commits what was submitted, makes all of it durable, leaves a clean checkpoint and gives
    /// the directory free. Every later call on any handle fails with [`Error::Closed`]. Records
    /// and readers that are held stay good for what they can already see.
    ///
    /// # Errors
    /// What kept the log from being closed cleanly; it is closed all the same, and the next open
    /// recovers it. Closing twice is no error.
    pub fn close(&self) -> Result<()> {
        self.owner.close()
    }

    /// True after [`close`](Log::close), on every handle.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.inner().check_open().is_err()
    }

    /// The id of the log; `None` in a log opened for reading only in which nothing was written yet. A
    /// [snapshot](Log::snapshot) has one of its own once it was opened for writing.
    #[must_use]
    pub fn id(&self) -> Option<LogId> {
        match &self.inner().origin {
            Some(copy) => copy.log_id(),
            None => self.inner().context.known_log_id(),
        }
    }

    /// What the log is a copy of, if [`snapshot`](Log::snapshot) made it.
    #[must_use]
    pub fn origin(&self) -> Option<SnapshotOrigin> {
        self.inner().origin.as_ref().map(SnapshotOrigin::from_file)
    }

    /// What opening found and did.
    #[must_use]
    pub fn recovery(&self) -> &RecoveryReport {
        &self.inner().recovery_report
    }

    /// Appends a batch to a stream and blocks until it is committed. All of it is in the log
    /// after any crash, or nothing. An empty batch writes nothing.
    ///
    /// # Errors
    /// [`Error::Limit`], [`Error::Exhausted`], [`Error::Closed`]: nothing was written.
    /// [`Error::Io`]: it is not in the log as long as this log stays open; a crash soon after may
    /// still bring it back, whole. [`Error::Poisoned`]: only opening the log again can tell.
    pub fn append(&self, stream: StreamId, batch: &Batch) -> Result<Appended> {
        self.inner().appender.append(self.inner(), stream, batch, &AppendOptions::default())
    }

    /// As [`append`](Log::append), under conditions: see [`AppendOptions`].
    ///
    /// # Errors
    /// [`Error::SeqIdMismatch`], [`Error::Conflict`], [`Error::StaleSequence`], [`Error::SequenceGap`],
    /// [`Error::Limit`], with nothing written, and as [`append`](Log::append).
    pub fn append_with(&self, stream: StreamId, batch: &Batch, options: &AppendOptions) -> Result<Appended> {
        self.inner().appender.append(self.inner(), stream, batch, options)
    }

    /// As [`append`](Log::append) without the wait: the outcome is waited for, or awaited, later.
    /// Blocks only while the queue is full. Where no sync is waited for (not `Durability::Sync`) the
    /// batch may be committed when this returns.
    ///
    /// # Errors
    /// As [`append`](Log::append): before anything is written, or instead of the commit at once.
    pub fn submit(&self, stream: StreamId, batch: &Batch) -> Result<PendingAppend> {
        self.inner().appender.submit(self.inner(), stream, batch, &AppendOptions::default())
    }

    /// As [`submit`](Log::submit), under conditions: see [`AppendOptions`]. Batches that were
    /// submitted before and are not committed yet count.
    ///
    /// # Errors
    /// As [`append_with`](Log::append_with) and [`submit`](Log::submit); [`Error::QueueFull`] with
    /// [`AppendOptions::fail_if_full`].
    pub fn submit_with(
        &self,
        stream: StreamId,
        batch: &Batch,
        options: &AppendOptions,
    ) -> Result<PendingAppend> {
        self.inner().appender.submit(self.inner(), stream, batch, options)
    }

    /// Makes everything committed so far durable, whatever the durability.
    ///
    /// # Errors
    /// The failed sync; the log is then poisoned.
    pub fn sync(&self) -> Result<()> {
        self.inner().appender.check_running()?;
        self.inner().sync_all()
    }

    /// The newest committed SeqId; 0 if there is none.
    #[must_use]
    pub fn committed(&self) -> SeqId {
        SeqId(self.inner().last_visible_seq())
    }

    /// Every SeqId up to this one survives a power cut.
    #[must_use]
    pub fn durable(&self) -> SeqId {
        SeqId(self.inner().watermarks.durable())
    }

    /// The sequence number of the newest batch of a producer, batches on their way included; `None` if the
    /// log knows none. It tells a producer that starts again how far it came, also after its records were
    /// purged. In a log opened for reading only, it is what the checkpoint says.
    #[must_use]
    pub fn last_sequence(&self, producer: ProducerId) -> Option<u64> {
        self.inner().appender.last_sequence(producer)
    }

    /// Forgets the producers that appended nothing after `upto`, and returns how many they were. A retry of one of
    /// them would be written again: forget only those that retry no more. This makes room for new ones, see
    /// [`Options::max_producers`].
    ///
    /// # Errors
    /// [`Error::NotCommitted`], and as [`checkpoint`](Log::checkpoint): they may be known again after a crash then.
    pub fn forget_producers(&self, upto: SeqId) -> Result<u64> {
        self.inner().forget_producers(upto)
    }

    /// Lets SeqIds go on at `next`: for a log that continues another one. The next record gets that SeqId, or a
    /// later one if the log writes a control record first. Those in between are never given out. If `next` is due
    /// already, nothing happens.
    ///
    /// # Errors
    /// [`Error::OutOfRange`] if `next` was given out already or skips past [`LogOffset::MAX_START`]; and as
    /// [`append`](Log::append).
    pub fn continue_at(&self, next: SeqId) -> Result<()> {
        gap::continue_at(self, next)
    }

    /// Lets the log_offsets of a stream go on at `next`: for a collection that moves here from another system. The
    /// stream's next record gets exactly that log_offset. The stream must hold no record: a new one, or one of which
    /// all is purged. Its cursors then stand before `next`. If `next` is due already, nothing happens.
    ///
    /// No log_offset is above its SeqId, so SeqIds go on at `next` too if they were lower. A subscription that waits
    /// for the stream's next record meanwhile stops with [`Error::Purged`]; subscribe again.
    ///
    /// # Errors
    /// [`Error::OutOfRange`] if `next` was given out already in this stream or skips past
    /// [`LogOffset::MAX_START`]; [`Error::Invalid`] if the stream holds
    /// records; [`Error::Limit`] if it has over 65,536 cursors; and as [`append`](Log::append).
    pub fn continue_stream_at(&self, stream: StreamId, next: LogOffset) -> Result<()> {
        gap::continue_stream_at(self, stream, next)
    }

    /// Lets records have the time of the clock again. Times never decrease, so a clock that was once years ahead
    /// pins all later records to its time: see [`LogStats::newest_unix_micros`]. After this call times decrease
    /// once.
    ///
    /// # Errors
    /// As [`checkpoint`](Log::checkpoint).
    pub fn reset_time(&self) -> Result<()> {
        self.inner().reset_time()
    }

    /// One record; `None` if its SeqId is not committed yet.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if it is damaged, [`Error::Purged`] if its stream was purged,
    /// [`Error::Gone`] if its segment was freed, or a repair cut it out.
    pub fn record(&self, seq_id: SeqId) -> Result<Option<Record>> {
        self.inner().check_open()?;
        read::read_record(self.inner(), seq_id)
    }

    /// One record of a stream; `None` if its log_offset is not committed yet.
    ///
    /// # Errors
    /// As [`record`](Log::record).
    pub fn record_at(&self, stream: StreamId, log_offset: LogOffset) -> Result<Option<Record>> {
        let mut reader = self.stream_reader(stream, log_offset..=log_offset)?;
        reader.next_record()
    }

    /// Reads the whole log, or a range of it, in order.
    ///
    /// Each record is returned once, in the stream it was appended to. Use [`Reader::with_forks`] to include the
    /// records that forks have inherited.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub fn reader(&self, range: impl RangeBounds<SeqId>) -> Result<Reader> {
        self.inner().check_open()?;
        Ok(Reader::for_log(Arc::clone(self.inner()), &range))
    }

    /// Reads one stream, or a range of its log_offsets, in order.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub fn stream_reader(&self, stream: StreamId, range: impl RangeBounds<LogOffset>) -> Result<Reader> {
        self.inner().check_open()?;
        Ok(Reader::for_stream(Arc::clone(self.inner()), stream, &range))
    }

    /// Reads what one stream has in a range of SeqIds, in order.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub fn stream_reader_by_seq_id(
        &self,
        stream: StreamId,
        range: impl RangeBounds<SeqId>,
    ) -> Result<Reader> {
        self.inner().check_open()?;
        Ok(Reader::for_stream_by_seq(Arc::clone(self.inner()), stream, &range))
    }

    /// Returns the SeqId of the first record appended at or after `unix_micros` (microseconds since 1970) that a
    /// stream or one of its forks can still read, or the next SeqId if there is none.
    ///
    /// This searches the index of one segment, then skips purged batches one by one.
    ///
    /// Times never decrease, but where [`reset_time`](Log::reset_time) was called: records before that may be passed
    /// though they are dated later.
    ///
    /// ```
    /// # use stratalog::{Batch, Log, StreamId};
    /// # let dir = tempfile::tempdir()?;
    /// # let log = Log::open(dir.path())?;
    /// # log.append(StreamId::from_u128(1), &Batch::one(b"hello"))?;
    /// let an_hour_ago = std::time::SystemTime::now() - std::time::Duration::from_secs(3600);
    /// let unix_micros = an_hour_ago.duration_since(std::time::UNIX_EPOCH)?.as_micros() as i64;
    /// let last_hour = log.reader(log.first_seq_id_since(unix_micros)?..)?;
    /// assert_eq!(last_hour.count(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// As reading, but for damage: what can't be read is passed.
    pub fn first_seq_id_since(&self, unix_micros: i64) -> Result<SeqId> {
        read::first_seq_id_since(self, unix_micros)
    }

    /// As [`first_seq_id_since`](Log::first_seq_id_since), the log_offset of a stream's first record. Costs a look
    /// into the index of each segment from that instant on, up to the one that has it. In a log opened for reading
    /// only, if there is none, as [`stream`](Log::stream).
    ///
    /// # Errors
    /// As [`first_seq_id_since`](Log::first_seq_id_since).
    pub fn first_log_offset_since(&self, stream: StreamId, unix_micros: i64) -> Result<LogOffset> {
        read::first_log_offset_since(self, stream, unix_micros)
    }

    /// In a log opened for reading only, looks for what was committed since; true if anything was.
    ///
    /// # Errors
    /// As [`open_read_only`](Log::open_read_only).
    pub fn refresh(&self) -> Result<bool> {
        self.inner().check_open()?;
        self.inner().refresh(ScanMode::Poll)
    }

    /// In a log opened for reading only, the number of records after the committed ones that are whole in
    /// the files, but that nothing witnesses to be durable yet. A writer at work does so a moment later. After
    /// a crash of the writer, they come back when the log is opened for writing. 0 in any other log.
    ///
    /// # Errors
    /// As [`refresh`](Log::refresh).
    pub fn unconfirmed_records(&self) -> Result<u64> {
        stats::unconfirmed_records(self)
    }

    /// Figures of one stream; `None` if it never got a record.
    ///
    /// They count what is committed. In a log that is open for writing, they come from memory. In a log opened for
    /// reading only, the call reads what the stream got since the newest checkpoint.
    ///
    /// # Errors
    /// In a log opened for reading only, as reading.
    pub fn stream(&self, stream: StreamId) -> Result<Option<StreamStats>> {
        stats::stream_stats(self, stream)
    }

    /// Figures of every stream, sorted by id, as [`stream`](Log::stream). Takes memory for each stream; in a
    /// log opened for reading only, reads everything that was committed since the newest checkpoint.
    ///
    /// # Errors
    /// In a log opened for reading only, as reading.
    pub fn streams(&self) -> Result<Vec<StreamStats>> {
        stats::all_stream_stats(self)
    }

    /// The stream of a name, as [`StreamId::named`] has it. The log stores the name, so that
    /// [`stream_names`](Log::stream_names) lists it. It is durable with the next checkpoint, which follows soon. A
    /// UUID is no name, and is not stored.
    ///
    /// # Errors
    /// [`Error::OutOfRange`] for an empty name, [`Error::Limit`] for one over 255 bytes, and as
    /// [`append`](Log::append).
    pub fn name_stream(&self, name: &str) -> Result<StreamId> {
        metadata::name_stream(self, name)
    }

    /// The names that streams were given, by their ids. In a log opened for reading only, those of the newest
    /// checkpoint.
    #[must_use]
    pub fn stream_names(&self) -> BTreeMap<StreamId, String> {
        let state = self.inner().metadata.read();
        let names = state.stream_cursors(&StreamId::NAMES);
        names.map(|(name, _)| (StreamId::named(name), name.to_owned())).collect()
    }

    /// Begins the stream `target` with the records of `source` from a log_offset on. They have the same log_offsets,
    /// SeqIds, times and bytes, and none is copied: this costs as much as moving a cursor. From then on each of the two
    /// goes its own way. What one purges or deletes, the other still has.
    ///
    /// Returns the last log_offset that both have. The next record of `target` gets the one after it. What the source
    /// was purged of, the target does not have either: it then begins later than at `from`. If the source never got a
    /// record, neither did the target, and it can be forked to again.
    ///
    /// **Cursors** of the source are copied, all of them: the new stream has the same consumers, each of which has
    /// applied as much of it. One that is missing could cost records, as purges would not wait for it. One too many
    /// only holds space, until it is dropped. A cursor before `from` stands right before `from`.
    ///
    /// **Subscriptions** to `target` that wait for its first record get all of them. One that began before what the
    /// target is purged of stops with [`Error::Purged`]; subscribe again.
    ///
    /// [`reader`](Log::reader) and [`record`](Log::record) find a record in the stream to which it was appended, and
    /// only until that is purged. [`Reader::with_forks`](crate::Reader::with_forks) returns it for each fork as well.
    ///
    /// ```
    /// # use stratalog::{Batch, Log, LogOffset, StreamId};
    /// # let dir = tempfile::tempdir()?;
    /// # let log = Log::open(dir.path())?;
    /// let (draft, published) = (StreamId::named("draft"), StreamId::named("published"));
    /// log.append(draft, &Batch::one(b"hello"))?;
    /// log.fork(draft, published, LogOffset(1))?;
    /// log.append(draft, &Batch::one(b"an afterthought"))?;
    /// assert_eq!(log.stream_reader(published, ..)?.count(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::StreamExists`] if `target` ever had a record or has a cursor, `source` itself included;
    /// [`Error::OutOfRange`] if `from` comes after the log_offset that is due in the source; [`Error::Limit`] if the
    /// source has over 65,536 cursors; and as [`append`](Log::append).
    pub fn fork(&self, source: StreamId, target: StreamId, from: LogOffset) -> Result<LogOffset> {
        fork::fork(self, source, target, from)
    }

    /// Drops a stream: every record of it, and its cursors. Its numbers go on where they were if it is
    /// appended to again.
    ///
    /// # Errors
    /// As [`purge`](Log::purge), but for `Held`.
    pub fn delete_stream(&self, stream: StreamId) -> Result<()> {
        purge::delete_stream(self, stream)
    }

    /// Says that the consumer `name` has applied everything of a stream up to `seq_id`; makes the
    /// cursor if it is new. Returns when that is as durable as an append would be, so many calls
    /// share one sync. Nothing is written if it stands there already.
    ///
    /// # Errors
    /// [`Error::NotCommitted`] if `seq_id` is not committed yet; [`Error::CursorDirection`] if it is before
    /// the cursor (see [`rollback_cursor`](Log::rollback_cursor)); [`Error::OutOfRange`] for an empty name;
    /// [`Error::Limit`] for a name
    /// over 255 bytes; [`Error::Purged`] for a place below the purge point, for a new cursor or one that retention
    /// passed; and as [`append`](Log::append).
    pub fn advance_cursor(&self, stream: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
        cursors::advance_cursor(self, stream, name, seq_id)
    }

    /// Sets a cursor back, so that its consumer gets the records after `seq_id` again.
    ///
    /// # Errors
    /// [`Error::CursorNotFound`], [`Error::Purged`] below the purge point, [`Error::CursorDirection`] if `seq_id` is
    /// after the cursor; and as [`append`](Log::append).
    pub fn rollback_cursor(&self, stream: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
        cursors::rollback_cursor(self, stream, name, seq_id)
    }

    /// Drops a cursor, which then holds up no purge any more; false if there was none.
    ///
    /// # Errors
    /// As [`append`](Log::append).
    pub fn drop_cursor(&self, stream: StreamId, name: &str) -> Result<bool> {
        cursors::drop_cursor(self, stream, name)
    }

    /// A cursor, if it exists.
    #[must_use]
    pub fn cursor(&self, stream: StreamId, name: &str) -> Option<Cursor> {
        self.inner().metadata.cursor(stream, name).map(|point| Cursor::from_point(stream, name, point))
    }

    /// The cursors of a stream, by name.
    #[must_use]
    pub fn stream_cursors(&self, stream: StreamId) -> Vec<Cursor> {
        let state = self.inner().metadata.read();
        state.stream_cursors(&stream).map(|(name, point)| Cursor::from_point(stream, name, point)).collect()
    }

    /// Every cursor, by stream and name.
    #[must_use]
    pub fn cursors(&self) -> Vec<Cursor> {
        let state = self.inner().metadata.read();
        let all = state.cursors().filter(|(stream, ..)| *stream != StreamId::NAMES);
        all.map(|(stream, name, point)| Cursor::from_point(stream, name, point)).collect()
    }

    /// The cursors that [`Options::retention_past_cursors`] passed: their consumers lost records. Each is here until its
    /// consumer has advanced it to the purge point of its stream or further. Costs a look at every cursor.
    #[must_use]
    pub fn overrun_cursors(&self) -> Vec<OverrunCursor> {
        retention::overrun_cursors(self)
    }

    /// How many records of a stream the cursor `name` has not passed; without such a cursor, how
    /// many there are. Costs two look-ups. In a log opened for reading only, as of the newest
    /// checkpoint.
    #[must_use]
    pub fn backlog(&self, stream: StreamId, name: &str) -> u64 {
        let newest = self.cached_stream_stats(stream).map_or(0, |stats| stats.last_log_offset.0);
        newest.saturating_sub(self.inner().metadata.consumed_point(stream, name).log_offset)
    }

    /// The streams in which the cursor `name` has at least `at_least` records after it, sorted by
    /// id, each with the first of them. A stream without such a cursor counts with all it has. A first record that can't
    /// be read has time 0.
    ///
    /// Costs a read for each stream that is named. The first call for a name looks at every stream; so does each one in
    /// a log opened for reading only, and for more than 16 names.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub fn backlogs(&self, name: &str, at_least: u64) -> Result<Vec<Backlog>> {
        cursors::backlogs(self, name, at_least)
    }

    /// Purges a stream's records up to a SeqId: they can't be read any more, and a segment in which
    /// no stream has anything left gives its space back at once. Returns how far the stream is
    /// purged, which may be further by an earlier call.
    ///
    /// # Errors
    /// [`Error::BlockedByCursor`] if a cursor of the stream stands before `upto`; [`Error::NotCommitted`] if `upto` is
    /// not committed yet; and as [`append`](Log::append). An error of the system while space is
    /// given back leaves the purge as it is; the next one tries again.
    pub fn purge(&self, stream: StreamId, upto: SeqId) -> Result<PurgePoint> {
        purge::purge(self, stream, upto)
    }

    /// Purges what every cursor of the stream has passed; `None` if it has no cursor: then nothing
    /// is purged.
    ///
    /// # Errors
    /// As [`purge`](Log::purge), but for `Held`.
    pub fn purge_consumed(&self, stream: StreamId) -> Result<Option<PurgePoint>> {
        purge::purge_consumed(self, stream)
    }

    /// Purges once what `retention` does not keep, of one stream or of all. Never passes a cursor. Returns how many
    /// records went. To have it done all the time, see [`Options::retention_up_to_cursors`].
    ///
    /// # Errors
    /// [`Error::OutOfRange`] for a limit of 0, [`Error::Invalid`] for a limit of the whole log on one stream; and as
    /// [`purge`](Log::purge), but for `Held`.
    pub fn apply_retention(&self, retention: &Retention, stream: Option<StreamId>) -> Result<u64> {
        retention::apply_retention(self, retention, stream)
    }

    /// How far a stream was purged; `None` if it never was.
    #[must_use]
    pub fn purge_point(&self, stream: StreamId) -> Option<PurgePoint> {
        self.inner().metadata.read().purge_point(&stream).map(PurgePoint::from_point)
    }

    /// Rewrites segments without their dead records, and gives the space back: purged records, those of deleted
    /// streams, and what the log wrote about itself. All others stay as they are, with their numbers and times.
    /// Neighbours of which little is left become one segment.
    ///
    /// With the default options, nothing of a record that was purged before the call is left in any file of the log,
    /// unless the report names one. The log can be appended to, read and purged meanwhile. A reader keeps an old file
    /// on the disk, without a name, for as long as it stands in it.
    ///
    /// # Errors
    /// [`Error::OutOfRange`] for an option, and as [`purge`](Log::purge). After an error of the system the log goes
    /// on; what was rewritten by then stays so.
    pub fn compact(&self, options: &CompactOptions) -> Result<CompactReport> {
        compaction::compact(self, options)
    }

    /// Writes a checkpoint now: recovery after a crash begins after what is committed here.
    ///
    /// # Errors
    /// The I/O error reported by the operating system; an earlier checkpoint then stays in force.
    pub fn checkpoint(&self) -> Result<()> {
        self.inner().appender.check_running()?;
        self.inner().checkpoint(false)
    }

    /// Does now what the log's own threads would do, for a log opened with
    /// [`Maintenance::Caller`](crate::Maintenance::Caller): commits what was submitted, readies the next segment,
    /// writes the checkpoint and the indexes that are due, syncs under
    /// [`Durability::SyncEvery`](crate::Durability::SyncEvery), gives back the space of what was purged, compacts,
    /// and leaves the witness of an idle moment. Harmless beside threads.
    ///
    /// # Errors
    /// [`Error::Closed`], [`Error::Poisoned`], and the system's; what could not be done stays due.
    pub fn run_maintenance(&self) -> Result<()> {
        maintenance::run_maintenance(self)
    }

    /// Figures of the log now. Cheap: from memory, without a call of the operating system. In a log opened
    /// for reading only, the checkpoint is the one that was there when it was opened.
    /// [`directory_stats`](Log::directory_stats) and [`streams`](Log::streams) cost more and tell more.
    #[must_use]
    pub fn stats(&self) -> LogStats {
        stats::log_stats(self)
    }

    /// What lies in the directory of the log. Costs a listing, a look at each file, and a look at each frame
    /// in the index of its segment; without an index, the headers of all frames are read. In a log opened
    /// for reading only, also a scan of everything after the newest checkpoint.
    ///
    /// # Errors
    /// [`Error::Closed`]; [`Error::Corrupt`] if a segment's header is damaged, or what is scanned;
    /// [`Error::Io`].
    pub fn directory_stats(&self) -> Result<DirectoryStats> {
        stats::directory_stats(self)
    }

    /// The options it was opened with.
    pub(crate) fn options(&self) -> &Options {
        &self.inner().options
    }

    pub(crate) fn inner(&self) -> &Arc<LogInner> {
        &self.owner.inner
    }

    /// A number that cannot be predicted, and so names what it is used for.
    pub(crate) fn random(&self) -> u64 {
        self.inner().storage().random()
    }

    /// Tells `observer` of every commit from now on, for as long as it lives. A log opened for reading
    /// only commits nothing: there, [`refresh`](Log::refresh) finds what is new.
    pub(crate) fn observe(&self, observer: Weak<dyn CommitObserver>) {
        self.inner().observers.add(observer);
    }

    /// Refuses a forked child of the process that has the log open for writing.
    pub(crate) fn check_process(&self) -> Result<()> {
        self.inner().appender.check_process()
    }

    /// True for a log that was opened for reading only.
    pub(crate) fn is_read_only(&self) -> bool {
        self.inner().follower.is_some()
    }

    /// The log_offset of the last record up to a SeqId; 0 if there is none.
    pub(crate) fn log_offset_at(&self, stream: StreamId, seq_id: SeqId) -> Result<LogOffset> {
        stats::committed_offset_at(self, stream, seq_id)
    }

    /// Figures of one stream, from memory. In a log opened for reading only, as old as its newest checkpoint.
    pub(crate) fn cached_stream_stats(&self, stream: StreamId) -> Option<StreamStats> {
        let state = self.inner().committed_stream(stream)?;
        (state.next_log_offset > 1).then(|| StreamStats::from_state(stream, state))
    }

    /// The SeqId of a committed record; of the purge point, if it was purged. `None` if it is not committed.
    pub(crate) fn seq_id_at(&self, stream: StreamId, log_offset: LogOffset) -> Option<SeqId> {
        stats::seq_id_at(self, stream, log_offset)
    }

    /// Refuses a place in a stream before its purge point.
    pub(crate) fn check_not_purged(&self, stream: StreamId, seq_id: SeqId) -> Result<()> {
        self.inner().metadata.check_not_purged(stream, seq_id)
    }

    /// Whether a purge up to `upto` would free a segment or come close to it: the purge point and
    /// `upto` stand in different segments.
    pub(crate) fn purge_crosses_segment(&self, stream: StreamId, upto: SeqId) -> bool {
        let log = self.inner();
        let segments = log.segments();
        let place = |seq: u64| segments.partition_point(|segment| segment.base() <= seq);
        place(log.metadata.purge_point(stream).seq) < place(upto.0)
    }

    /// Whether a stream has records in frames of others.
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
