//! Figures of a log: those in memory, and, in files of their own, those of its directory and its streams.

mod directory;
mod streams;

pub use directory::{CheckpointStats, DirectoryStats, FileStats, Holder, SegmentStats};
pub use streams::StreamStats;

use crate::ids::SeqId;
use crate::log::Log;
use crate::log::maintenance::compact::report::CompactionStats;
use crate::log::maintenance::retention::RetentionStats;
use crate::sync::atomic::Ordering;

/// Figures of a log at one moment, all from memory. See [`Log::stats`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct LogStats {
    /// How far the log has come.
    pub watermarks: Watermarks,
    /// Bytes of batches that wait for their commit.
    pub queued_bytes: u64,
    /// The work of all commits since the log was opened.
    pub commits: CommitStats,
    /// Segments that hold records.
    pub segments: usize,
    /// Segments whose file is open or mapped: at most 1,024, and those in which a reader stands.
    pub open_segments: usize,
    /// Generation of the newest checkpoint; 0 before the first.
    pub checkpoint_generation: u64,
    /// Bytes committed since the newest checkpoint: what recovery would scan.
    pub bytes_since_checkpoint: u64,
    /// What retention dropped.
    pub retention: RetentionStats,
    /// What it compacted by itself.
    pub compaction: CompactionStats,
    /// Producers of which the last batch is remembered: at most
    /// [`Options::max_producers`](crate::Options::max_producers).
    pub producers: u64,
    /// The time of the newest frame, in microseconds since 1970: no later one gets an earlier time, wherever the
    /// clock is. See [`Log::reset_time`].
    pub newest_unix_micros: i64,
    /// The last failure of background work that will be tried again.
    pub background_error: Option<String>,
}

/// How far a log has come: `committed <= appended`, and `durable <= appended`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Watermarks {
    /// The newest committed SeqId.
    pub committed: SeqId,
    /// Every SeqId up to here survives a power cut. In a log opened for reading only, as far as the files
    /// witness it.
    pub durable: SeqId,
    /// The newest SeqId that a batch has. The commit of those after `committed` is under way.
    pub appended: SeqId,
}

/// The work of all commits since the log was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct CommitStats {
    /// Groups written.
    pub groups: u64,
    /// Records in them.
    pub records: u64,
    /// Bytes of frames in them.
    pub bytes: u64,
    /// Syncs of segments and of the directory.
    pub syncs: u64,
}

impl Log {
    /// Figures of the log now. Cheap: from memory, without a call of the operating system. In a log opened
    /// for reading only, the checkpoint is the one that was there when it was opened.
    /// [`directory_stats`](Log::directory_stats) and [`streams`](Log::streams) cost more and tell more.
    #[must_use]
    pub fn stats(&self) -> LogStats {
        let log = self.state();
        let (appended, queued_bytes, producers, newest_unix_micros) = {
            let state = log.appender.lock();
            let numbers = &state.numbers;
            let appended = SeqId(numbers.next_seq).previous();
            (appended, state.queued_bytes, numbers.producers.count(), numbers.last_micros)
        };
        let (counters, segments) = (&log.core.counters, log.core.snapshot());
        let background_error = log.background_error.lock().clone();
        let background_error = background_error.or_else(|| log.compactor.schedule.error());
        LogStats {
            watermarks: Watermarks { committed: self.committed(), durable: self.durable(), appended },
            queued_bytes,
            commits: CommitStats {
                groups: counters.groups.load(Ordering::Relaxed),
                records: counters.records.load(Ordering::Relaxed),
                bytes: counters.bytes.load(Ordering::Relaxed),
                syncs: counters.syncs.load(Ordering::Relaxed),
            },
            segments: segments.iter().filter(|segment| !segment.is_empty()).count(),
            open_segments: segments.iter().filter(|segment| segment.is_open()).count(),
            checkpoint_generation: log.checkpointer.generation(),
            bytes_since_checkpoint: log.core.checkpoint_trigger.bytes(),
            retention: log.retainer.stats(),
            compaction: log.compactor.schedule.stats(),
            producers,
            newest_unix_micros,
            background_error: background_error.as_ref().map(ToString::to_string),
        }
    }

    /// True after [`close`](Log::close), on every handle.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.state().core.check_open().is_err()
    }
}
