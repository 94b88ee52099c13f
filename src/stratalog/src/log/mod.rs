//! Many segments, commits, streams, checkpoints: the log itself. It knows nothing of what the
//! records mean.

pub(crate) mod append;
pub(crate) mod calls;
pub(crate) mod cancellation;
mod close;
pub(crate) mod core;
mod follower;
#[cfg(test)]
mod last_numbers;
mod lock_order;
pub(crate) mod maintenance;
pub(crate) mod metadata;
mod notifiers;
mod observers;
mod reader;
pub(crate) mod recovery;
mod segment_list;
pub(crate) mod snapshot;
pub(crate) mod state;
mod stats;
mod watermarks;

use std::fmt;
use std::ops::RangeBounds;
use std::sync::Arc;

pub use append::{AppendOptions, Appended, PendingAppend};
pub use maintenance::compact::report::{CompactReport, CompactionStats};
pub use maintenance::retention::{PassedCursor, RetentionStats};
pub use metadata::{Backlog, Cursor, PurgePoint};
pub use observers::{CommitObserver, Observers};
pub use reader::{Reader, Record, RecordRef, WithForks};
pub use recovery::{RecoveryReport, TornTail};
pub use snapshot::{Origin, SnapshotOptions, SnapshotReport};
pub use stats::{
    CheckpointStats, CommitStats, DirectoryStats, FileStats, Holder, LogStats, SegmentStats, StreamStats,
    Watermarks,
};

use crate::batch::Batch;
#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::ids::{LogId, LogOffset, ProducerId, SeqId, StreamId};
use crate::options::Options;
use crate::sync::Mutex;
use crate::sync::thread::JoinHandle;
use recovery::scan::ScanMode;
use state::LogState;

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
    shared: Arc<Shared>,
}

/// Owned by the handles alone, so that the last one to go closes the log.
struct Shared {
    state: Arc<LogState>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl Log {
    /// Opens the log in `directory` with default options: for writing, made if it isn't there,
    /// recovered if it was not closed. See [`Options`].
    ///
    /// # Errors
    /// [`Error::Locked`] if a process has it open for writing, [`Error::NotALog`] if something
    /// else lives there, [`Error::Version`] if it is newer than this build, [`Error::Corrupt`] if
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

    /// Appends a batch to a stream and blocks until it is committed. All of it is in the log
    /// after any crash, or nothing. An empty batch writes nothing.
    ///
    /// # Errors
    /// [`Error::Limit`], [`Error::Exhausted`], [`Error::Closed`]: nothing was written.
    /// [`Error::Io`]: it is not in the log as long as this log stays open; a crash soon after may
    /// still bring it back, whole. [`Error::Poisoned`]: only opening the log again can tell.
    pub fn append(&self, stream: StreamId, batch: &Batch) -> Result<Appended> {
        self.state().append(stream, batch, &AppendOptions::default())
    }

    /// As [`append`](Log::append), under conditions: see [`AppendOptions`].
    ///
    /// # Errors
    /// [`Error::OutOfTurn`], [`Error::Conflict`], [`Error::OldSequence`], [`Error::SequenceGap`],
    /// [`Error::TooManyProducers`], with nothing written, and as [`append`](Log::append).
    pub fn append_with(&self, stream: StreamId, batch: &Batch, options: &AppendOptions) -> Result<Appended> {
        self.state().append(stream, batch, options)
    }

    /// As [`append`](Log::append) without the wait: the outcome is waited for, or awaited, later.
    /// Blocks only while the queue is full. Where no sync is waited for (not `Durability::Sync`) the
    /// batch may be committed when this returns.
    ///
    /// # Errors
    /// As [`append`](Log::append): before anything is written, or instead of the commit at once.
    pub fn submit(&self, stream: StreamId, batch: &Batch) -> Result<PendingAppend> {
        self.state().submit(stream, batch, &AppendOptions::default())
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
        self.state().submit(stream, batch, options)
    }

    /// Makes everything committed so far durable, whatever the durability.
    ///
    /// # Errors
    /// The failed sync; the log is then poisoned.
    pub fn sync(&self) -> Result<()> {
        self.state().appender.check_running()?;
        self.state().sync_all()
    }

    /// The newest committed SeqId; 0 if there is none.
    #[must_use]
    pub fn committed(&self) -> SeqId {
        SeqId(self.state().core.newest())
    }

    /// Every SeqId up to this one survives a power cut.
    #[must_use]
    pub fn durable(&self) -> SeqId {
        SeqId(self.state().core.watermarks.durable())
    }

    /// One record; `None` if its SeqId is not committed yet.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if it is damaged, [`Error::Purged`] if its stream was purged,
    /// [`Error::Gone`] if its segment was freed, or a repair cut it out.
    pub fn record(&self, seq_id: SeqId) -> Result<Option<Record>> {
        self.state().core.check_open()?;
        reader::record(self.state(), seq_id)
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
        self.state().core.check_open()?;
        Ok(Reader::of_log(Arc::clone(self.state()), &range))
    }

    /// Reads one stream, or a range of its log_offsets, in order.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub fn stream_reader(&self, stream: StreamId, range: impl RangeBounds<LogOffset>) -> Result<Reader> {
        self.state().core.check_open()?;
        Ok(Reader::of_stream(Arc::clone(self.state()), stream, &range))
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
        self.state().core.check_open()?;
        Ok(Reader::of_stream_by_seq(Arc::clone(self.state()), stream, &range))
    }

    /// Writes a checkpoint now: recovery after a crash begins after what is committed here.
    ///
    /// # Errors
    /// The I/O error reported by the operating system; an earlier checkpoint then stays in force.
    pub fn checkpoint(&self) -> Result<()> {
        self.state().appender.check_running()?;
        self.state().checkpoint(false)
    }

    /// In a log opened for reading only, looks for what was committed since; true if anything was.
    ///
    /// # Errors
    /// As [`open_read_only`](Log::open_read_only).
    pub fn refresh(&self) -> Result<bool> {
        self.state().core.check_open()?;
        self.state().refresh(ScanMode::Poll)
    }

    /// The id of the log; `None` in a log opened for reading only in which nothing was written yet. A
    /// [snapshot](Log::snapshot) has one of its own once it was opened for writing.
    #[must_use]
    pub fn id(&self) -> Option<LogId> {
        match &self.state().origin {
            Some(copy) => copy.log_id(),
            None => self.state().core.context.known_log_id(),
        }
    }

    /// The sequence number of the newest batch of a producer, batches on their way included; `None` if the
    /// log knows none. It tells a producer that starts again how far it came, also after its records were
    /// purged. In a log opened for reading only, it is what the checkpoint says.
    #[must_use]
    pub fn last_sequence(&self, producer: ProducerId) -> Option<u64> {
        self.state().appender.last_sequence(producer)
    }

    /// Forgets the producers that appended nothing after `upto`, and returns how many they were. A retry of one of
    /// them would be written again: forget only those that retry no more. This makes room for new ones, see
    /// [`Options::max_producers`].
    ///
    /// # Errors
    /// [`Error::NotCommitted`], and as [`checkpoint`](Log::checkpoint): they may be known again after a crash then.
    pub fn forget_producers(&self, upto: SeqId) -> Result<u64> {
        self.state().forget_producers(upto)
    }

    /// Lets records have the time of the clock again. Times never decrease, so a clock that was once years ahead
    /// pins all later records to its time: see [`LogStats::newest_unix_micros`]. After this call times decrease
    /// once.
    ///
    /// # Errors
    /// As [`checkpoint`](Log::checkpoint).
    pub fn reset_time(&self) -> Result<()> {
        self.state().reset_time()
    }

    /// What opening found and did.
    #[must_use]
    pub fn recovery(&self) -> &RecoveryReport {
        &self.state().report
    }

    /// The options it was opened with.
    #[must_use]
    pub fn options(&self) -> &Options {
        &self.state().core.options
    }

    /// Commits what was submitted, makes all of it durable, leaves a clean checkpoint and gives
    /// the directory free. Every later call on any handle fails with [`Error::Closed`]. Records
    /// and readers that are held stay good for what they can already see.
    ///
    /// # Errors
    /// What kept the log from being closed cleanly; it is closed all the same, and the next open
    /// recovers it. Closing twice is no error.
    pub fn close(&self) -> Result<()> {
        self.shared.close()
    }

    pub(crate) fn state(&self) -> &Arc<LogState> {
        &self.shared.state
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Log")
            .field("storage", &self.state().core.storage().name())
            .field("committed", &self.committed())
            .finish_non_exhaustive()
    }
}
