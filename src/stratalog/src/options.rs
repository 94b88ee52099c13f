//! How a log is opened.

use std::time::Duration;

use crate::error::{Error, Result};
use crate::format::{MAX_BATCH_RECORDS, MAX_BODY_BYTES, MAX_SEGMENT_BYTES, MIN_SEGMENT_BYTES};

/// What "committed" means: when an append returns, and when readers see its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Durability {
    /// Committed means synced: it survives a power cut. Appends that wait at the same time
    /// share one sync.
    #[default]
    Sync,
    /// Committed means handed to the operating system: it survives a crash of the process.
    /// What was committed is synced within about this interval.
    SyncEvery(Duration),
    /// Committed means handed to the operating system: it survives a crash of the process. The log syncs
    /// at each checkpoint and when it is closed, and after a pause of
    /// [`idle_sync_delay`](Options::idle_sync_delay) without an append.
    Buffered,
}

/// How readers read the bytes of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum ReadMode {
    /// Through a memory map, without a copy. A disk that fails under a mapped page ends the
    /// process with SIGBUS; that is the operating system's only way to report it.
    #[default]
    Mapped,
    /// With positioned reads into memory of the process: a failing disk is an error value.
    Positioned,
}

/// Which thread does the work that must not hold up a commit: it makes the next segment ready, writes
/// checkpoints and indexes, syncs in intervals, and commits batches that no call waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Maintenance {
    /// Two threads of the log, and a third one while it [compacts](Options::compact_in_background).
    #[default]
    Threads,
    /// The caller of [`Log::run_maintenance`](crate::Log::run_maintenance). The log starts no thread, and
    /// the same calls make the same accesses to its storage, in the same order. The next append commits
    /// what was submitted; so does a wait for it, `run_maintenance` and `close`.
    Caller,
}

/// Options of a log. Defaults suit a server with some tens of GiB of log.
///
/// ```
/// use stratalog::{Durability, Options};
/// # let dir = tempfile::tempdir()?;
/// let log = Options::new()
///     .durability(Durability::Buffered)
///     .segment_bytes(16 << 20)
///     .open(dir.path())?;
/// # log.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
pub struct Options {
    pub(crate) durability: Durability,
    pub(crate) read_mode: ReadMode,
    pub(crate) segment_bytes: u64,
    pub(crate) checkpoint_bytes: u64,
    pub(crate) max_record_bytes: u64,
    pub(crate) max_batch_bytes: u64,
    pub(crate) max_batch_records: u64,
    pub(crate) queue_bytes: u64,
    pub(crate) idle_sync_delay: Duration,
    pub(crate) maintenance: Maintenance,
    pub(crate) recycle: bool,
    pub(crate) retention_up_to_cursors: Retention,
    pub(crate) retention_past_cursors: Retention,
    pub(crate) compaction: Option<CompactOptions>,
    pub(crate) max_producers: u64,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            durability: Durability::Sync,
            read_mode: ReadMode::Mapped,
            segment_bytes: 64 << 20,
            checkpoint_bytes: 32 << 20,
            max_record_bytes: 16 << 20,
            max_batch_bytes: 64 << 20,
            max_batch_records: MAX_BATCH_RECORDS as u64,
            queue_bytes: 64 << 20,
            idle_sync_delay: Duration::from_millis(50),
            maintenance: Maintenance::Threads,
            recycle: false,
            retention_up_to_cursors: Retention::default(),
            retention_past_cursors: Retention::default(),
            compaction: Some(CompactOptions::new().min_garbage_ratio(0.5).min_garbage_bytes(1 << 20)),
            max_producers: 1 << 20,
        }
    }
}

impl Options {
    /// The defaults; each method names its own.
    #[must_use]
    pub fn new() -> Self {
        Options::default()
    }

    /// The crash that an acknowledged append survives. Default: [`Durability::Sync`].
    #[must_use]
    pub fn durability(mut self, durability: Durability) -> Self {
        self.durability = durability;
        self
    }

    /// How readers read the bytes. Default: [`ReadMode::Mapped`].
    #[must_use]
    pub fn read_mode(mut self, mode: ReadMode) -> Self {
        self.read_mode = mode;
        self
    }

    /// Bytes preallocated for a full-sized segment; a larger batch gets a segment of its own size. The
    /// first segments after an open are smaller, and the size is limited to 1/32 of the volume so that a full
    /// volume can still be compacted. Default: 64 MiB; from 64 KiB to 16 GiB.
    #[must_use]
    pub fn segment_bytes(mut self, bytes: u64) -> Self {
        self.segment_bytes = bytes;
        self
    }

    /// A checkpoint is written after about this many bytes: the most that recovery has to scan. With so many
    /// streams and producers that the checkpoint itself is large, it is eight times its size.
    /// Default: 32 MiB; at least 64 KiB.
    #[must_use]
    pub fn checkpoint_bytes(mut self, bytes: u64) -> Self {
        self.checkpoint_bytes = bytes;
        self
    }

    /// The largest record, in bytes. Default: 16 MiB; at most 256 MiB.
    #[must_use]
    pub fn max_record_bytes(mut self, bytes: u64) -> Self {
        self.max_record_bytes = bytes;
        self
    }

    /// The largest batch as stored, in bytes. Default: 64 MiB; at most 256 MiB.
    #[must_use]
    pub fn max_batch_bytes(mut self, bytes: u64) -> Self {
        self.max_batch_bytes = bytes;
        self
    }

    /// The most records in a batch. Default, and the most: 1,048,576.
    #[must_use]
    pub fn max_batch_records(mut self, records: u64) -> Self {
        self.max_batch_records = records;
        self
    }

    /// Bytes of batches that may wait for their commit. When the queue is full, `append` and `submit` wait,
    /// and with [`AppendOptions::fail_if_full`](crate::AppendOptions::fail_if_full) they fail. A larger
    /// batch passes when nothing else waits. Default: 64 MiB; from 4 KiB to 16 GiB.
    #[must_use]
    pub fn queue_bytes(mut self, bytes: u64) -> Self {
        self.queue_bytes = bytes;
        self
    }

    /// After this long without an append, the log writes a witness that all of it is durable. Damage to
    /// its last records is then reported, and not taken for a torn tail. Default: 50 ms; at least 1 ms.
    #[must_use]
    pub fn idle_sync_delay(mut self, pause: Duration) -> Self {
        self.idle_sync_delay = pause;
        self
    }

    /// Which thread does the work that no call waits for. Default: [`Maintenance::Threads`].
    #[must_use]
    pub fn maintenance(mut self, maintenance: Maintenance) -> Self {
        self.maintenance = maintenance;
        self
    }

    /// Makes the next segments from the files of freed ones. Otherwise those are removed, and small commits write zeros
    /// into a new file now and then, which makes them late. With it each byte is written to the disk once. Takes effect
    /// under [`Durability::Sync`]; elsewhere no zeros are written anyway. Default: no.
    ///
    /// At most four files are kept, and no more than there are segments after the first: a log that is
    /// always purged to its newest segment keeps none. Purged or deleted records stay in these files, and
    /// after the end of the segments made from them, until they are written over. Leave this off where they
    /// must leave the disk.
    ///
    /// A file is used again only if it has one name and no process has it open through this library. A copy
    /// made by other means while its segment is being freed may contain parts of both its uses; it is then
    /// found damaged. Needs ext4, xfs, f2fs or tmpfs, and no reader of the directory over a network or in a
    /// virtual machine.
    #[must_use]
    pub fn recycle(mut self, recycle: bool) -> Self {
        self.recycle = recycle;
        self
    }

    /// Drops what every cursor of its stream has passed, once it is beyond these limits. A stream without a cursor has
    /// nothing that holds its records. Default: everything stays.
    #[must_use]
    pub fn retention_up_to_cursors(mut self, retention: Retention) -> Self {
        self.retention_up_to_cursors = retention;
        self
    }

    /// Drops what is beyond these limits whatever cursors say: a consumer that is too slow loses records. Its cursor
    /// stays where it is, and reading from there is [`Error::Purged`] with `past_cursor`. To go on without them,
    /// advance the cursor to the purge point. Until then it holds up every other purge of the stream. Default:
    /// everything stays.
    #[must_use]
    pub fn retention_past_cursors(mut self, retention: Retention) -> Self {
        self.retention_past_cursors = retention;
        self
    }

    /// Which sealed segments the log writes again without their dead records, by itself and slowly, so that appends
    /// don't feel it. `None`: none; [`Log::compact`](crate::Log::compact) does it when asked. Purged records stay on the
    /// disk until their segment is due, and those of the newest segment for longer. Begins a second after the log was
    /// opened. Default: those of which half is dead, and at least 1 MiB. One through which the purges of a stream pass
    /// is left until they have stood still for a minute: as a rule they free it first, without a copy.
    ///
    /// When the volume is nearly full, segments that are at least one tenth dead are compacted at once, unless this
    /// is `None`.
    ///
    /// It takes room for what is kept of a segment, before that segment is given back. What goes wrong is in
    /// [`LogStats::background_error`](crate::stats::LogStats::background_error), and is tried again a minute later.
    #[must_use]
    pub fn compact_in_background(mut self, what: impl Into<Option<CompactOptions>>) -> Self {
        self.compaction = what.into();
        self
    }

    /// The most [producers](crate::AppendOptions::producer) of which the log remembers the last batch. A new one
    /// beyond it is refused: its retries could not be recognized. Each takes 64 bytes of every checkpoint, and
    /// checkpoints are further apart where they are large. In memory stand those that appended since the last
    /// one, with about 100 bytes each. Default: 1,048,576; from 1 to 16,777,216.
    #[must_use]
    pub fn max_producers(mut self, producers: u64) -> Self {
        self.max_producers = producers;
        self
    }

    pub(crate) fn recycles(&self) -> bool {
        self.recycle && self.durability == Durability::Sync
    }

    pub(crate) fn validate(&self) -> Result<()> {
        let ranges = [
            ("segment_bytes", self.segment_bytes, MIN_SEGMENT_BYTES, MAX_SEGMENT_BYTES),
            ("checkpoint_bytes", self.checkpoint_bytes, 64 << 10, u64::MAX),
            ("max_record_bytes", self.max_record_bytes, 1, MAX_BODY_BYTES as u64),
            ("max_batch_bytes", self.max_batch_bytes, 4096, MAX_BODY_BYTES as u64),
            ("max_batch_records", self.max_batch_records, 1, MAX_BATCH_RECORDS as u64),
            ("queue_bytes", self.queue_bytes, 4096, 16 << 30),
            ("max_producers", self.max_producers, 1, 16 << 20),
        ];
        for (name, value, least, most) in ranges {
            if !(least..=most).contains(&value) {
                return Err(Error::out_of_range(name, format_args!("{least} to {most}"), value));
            }
        }
        self.retention_up_to_cursors.validate()?;
        self.retention_past_cursors.validate()?;
        self.compaction.iter().try_for_each(CompactOptions::validate_in_background)?;
        if self.idle_sync_delay < Duration::from_millis(1) {
            let found = format!("{:?}", self.idle_sync_delay);
            return Err(Error::out_of_range("idle_sync_delay", "at least 1 ms", found));
        }
        if self.durability == Durability::SyncEvery(Duration::ZERO) {
            return Err(Error::out_of_range("SyncEvery", "an interval above 0 (or Durability::Sync)", 0));
        }
        Ok(())
    }
}

/// What [`Log::compact`](crate::Log::compact) rewrites, or the log
/// [by itself](crate::Options::compact_in_background).
///
/// ```
/// use stratalog::{Batch, CompactOptions, Log, StreamId};
/// # let dir = tempfile::tempdir()?;
/// let log = Log::open(dir.path())?;
/// let stream = StreamId::from_u128(1);
/// log.append(stream, &Batch::one(b"to be forgotten"))?;
/// log.append(StreamId::from_u128(2), &Batch::one(b"to be kept"))?;
/// log.delete_stream(stream)?;
/// let report = log.compact(&CompactOptions::new())?;
/// assert_eq!(report.rewritten, 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct CompactOptions {
    pub(crate) min_garbage_ratio: f64,
    pub(crate) min_garbage_bytes: u64,
    pub(crate) remove_quarantined: bool,
}

impl Default for CompactOptions {
    fn default() -> Self {
        CompactOptions { min_garbage_ratio: 0.0, min_garbage_bytes: 0, remove_quarantined: false }
    }
}

impl CompactOptions {
    /// The defaults; each method names its own.
    #[must_use]
    pub fn new() -> Self {
        CompactOptions::default()
    }

    /// Leaves a segment as it is while a smaller share of its bytes is dead: purged records and the log's own.
    /// Default: 0, so that nothing of a purged record is left in the directory; at most 1.
    #[must_use]
    pub fn min_garbage_ratio(mut self, share: f64) -> Self {
        self.min_garbage_ratio = share;
        self
    }

    /// Leaves a segment as it is while fewer of its bytes are dead. Default: 0.
    #[must_use]
    pub fn min_garbage_bytes(mut self, bytes: u64) -> Self {
        self.min_garbage_bytes = bytes;
        self
    }

    /// Removes the files in which recoveries and repairs kept what they cut out or replaced. They may hold purged
    /// records too. Default: no.
    #[must_use]
    pub fn remove_quarantined(mut self, remove: bool) -> Self {
        self.remove_quarantined = remove;
        self
    }

    pub(crate) fn validate(&self) -> Result<()> {
        if (0.0..=1.0).contains(&self.min_garbage_ratio) {
            return Ok(());
        }
        Err(Error::out_of_range("min_garbage_ratio", "0 to 1", self.min_garbage_ratio))
    }

    /// As [`validate`](Self::validate), of what nobody asks for each time.
    pub(crate) fn validate_in_background(&self) -> Result<()> {
        if self.remove_quarantined {
            let found = "remove_quarantined: expected no, in the background; Log::compact removes such files when asked";
            return Err(Error::Invalid(found.to_owned()));
        }
        self.validate()
    }
}

/// How much of a log stays: what is older than an age, or beyond a number of bytes, is purged, the oldest records
/// first. Without a limit everything stays.
///
/// ```
/// use std::time::Duration;
/// use stratalog::{Options, Retention};
///
/// let month = Retention::new().max_age(Duration::from_secs(30 * 24 * 3600));
/// let options = Options::new()
///     .retention_up_to_cursors(month) // ... of what every cursor has passed
///     .retention_past_cursors(Retention::new().max_log_bytes(100 << 30)); // whatever cursors say
/// # drop(options);
/// ```
///
/// Sizes are those of batches on disk, excluding purged and deleted records. Records shared with forks count
/// towards each stream's limit, but only once towards the limit of the log. A size limit never removes the newest
/// batch it covers, and the limit per stream is accurate to about 1/32.
///
/// Sizes are checked about once a second, and ages 64 times per `max_age`. Files are removed after a sync, so a log
/// that is written faster than the disk can keep up may exceed its limits by ten seconds' worth of data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Retention {
    pub(crate) max_age: Option<Duration>,
    pub(crate) max_stream_bytes: Option<u64>,
    pub(crate) max_log_bytes: Option<u64>,
}

impl Retention {
    /// Everything stays.
    #[must_use]
    pub fn new() -> Self {
        Retention::default()
    }

    /// Drops records that were appended longer ago than this.
    #[must_use]
    pub fn max_age(mut self, age: impl Into<Option<Duration>>) -> Self {
        self.max_age = age.into();
        self
    }

    /// The most bytes of each stream.
    #[must_use]
    pub fn max_stream_bytes(mut self, bytes: impl Into<Option<u64>>) -> Self {
        self.max_stream_bytes = bytes.into();
        self
    }

    /// The most bytes of all streams together: the newest ones of the log stay, of whatever stream.
    #[must_use]
    pub fn max_log_bytes(mut self, bytes: impl Into<Option<u64>>) -> Self {
        self.max_log_bytes = bytes.into();
        self
    }

    /// The smaller one of its limits in bytes.
    pub(crate) fn max_bytes(&self) -> Option<u64> {
        self.max_stream_bytes.into_iter().chain(self.max_log_bytes).min()
    }

    pub(crate) fn validate(&self) -> Result<()> {
        if self.max_age == Some(Duration::ZERO) {
            return Err(Error::out_of_range("max_age", "an age above 0", 0));
        }
        for (what, bytes) in
            [("max_stream_bytes", self.max_stream_bytes), ("max_log_bytes", self.max_log_bytes)]
        {
            if bytes == Some(0) {
                return Err(Error::out_of_range(what, "1 byte or more", 0));
            }
        }
        Ok(())
    }
}
