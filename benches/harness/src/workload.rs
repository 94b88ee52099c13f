//! Workload definitions.

use std::fmt;
use std::path::Path;

use anyhow::Result;
use stratalog::ingest::OperationRecord;

use crate::engine::{Config, EngineInfo};
use crate::ingest::QueueConfig;

pub(crate) const BATCH_RECORDS: usize = 100;
/// Number of streams in [`Workload::ColdStreamRead`].
pub(crate) const STREAMS: usize = 400;

/// The sizes of the logs in the chart of recovery times.
pub const RECOVERY_MEBIBYTES: [u64; 3] = [128, 1024, 4096];

/// [Fills](crate::Dataset::fill) an engine with [`Config::capacity_bytes`] more in a child process, then kills the child.
pub type CrashFn = fn(&EngineInfo, &Path, Config) -> Result<()>;

/// The state of the page cache when an engine is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cache {
    /// The files are cached, as after a crash of the process.
    Warm,
    /// The files are not cached, as after a reboot.
    Cold,
}

impl Cache {
    /// Returns the end of a workload's name in reports.
    pub(crate) fn suffix(self) -> &'static str {
        if self == Self::Cold { "-cold" } else { "" }
    }
}

/// Returns the name under which a recovery is reported.
pub(crate) fn recovery_name(mebibytes: u64, cache: Cache) -> String {
    format!("recovery-{mebibytes}-mib{}", cache.suffix())
}

/// Calls [`fill_queue`](crate::fill_queue) with the given number of batches in a child process, then kills the child.
pub type CrashQueueFn = fn(&EngineInfo, &Path, usize) -> Result<()>;

/// An access pattern to measure. `Display` gives the name used in reports.
#[derive(Debug, Clone, Copy)]
pub enum Workload {
    /// Producers submit durable batches to random collections, whose consumer decodes the records, saves its cursor and
    /// purges. A measurement lasts until the consumer has finished.
    Ingest {
        /// The records to submit, over and over.
        records: &'static [OperationRecord],
        /// Number of concurrent threads.
        producers: usize,
        /// Number of records per batch.
        batch_records: usize,
        /// The number of collections, and the speed of the disk and the sink.
        queue: QueueConfig,
    },
    /// Each producer appends one record at a time and waits for it to be synced.
    Durable {
        /// Number of concurrent threads.
        producers: usize,
    },
    /// One producer appends batches of 100 records and waits for each to be synced. A measurement spans several segments.
    DurableBatches,
    /// One producer appends durable batches of 100 records on a fixed schedule. Latency is measured from the
    /// scheduled time, so it includes any delay caused by earlier batches.
    OpenLoop {
        /// The offered rate, as a percentage of stratalog's rate in [`DurableBatches`](Self::DurableBatches).
        load_percent: u32,
    },
    /// One producer keeps 256 durable appends in flight. Baselines write them as one batch.
    Pipelined,
    /// One producer loads the maximum amount of data, with 32 durable batches of 100 records in flight. Engines
    /// that can only block write them as one batch.
    BulkLoad,
    /// One producer appends one record at a time without syncing.
    Buffered,
    /// One producer appends batches of 100 records without syncing.
    BufferedBatches,
    /// One producer appends to 32 streams in turn without syncing, reads each batch back, and purges behind it.
    Queue {
        /// Number of records per batch.
        batch_records: usize,
        /// Number of batches that a stream receives between purges.
        purge_interval: usize,
    },
    /// Reads all records in order from the page cache.
    SequentialRead,
    /// Reads uniformly random records from the page cache.
    RandomRead,
    /// Reads all records in order, after their files were evicted from the page cache.
    ColdReplay,
    /// Reads one of 400 streams that took turns to append a record, after their files were evicted from the page
    /// cache.
    ColdStreamRead {
        /// Whether the time includes opening the engine, which may read what the other form has to read later.
        includes_open: bool,
    },
    /// Opens the engine after a clean shutdown.
    Open,
    /// Opens the engine and makes one durable append, after it crashed at a random point between its checkpoints. This is
    /// measured both with its files in the page cache and without.
    Recovery {
        /// The least size of the stored records.
        mebibytes: u64,
        /// Crashes the engine.
        crash: CrashFn,
    },
    /// Opens the engine and makes one append, after the given function has filled it with a random amount of buffered appends
    /// and crashed it.
    BufferedRecovery(CrashFn),
    /// Like [`Recovery`](Self::Recovery), but the given function crashes an ingest queue whose consumer purges. The active
    /// segment is then a recycled file with stale records, unless the engine turns recycling off.
    RecycledRecovery(CrashQueueFn),
}

impl Workload {
    /// Returns whether this workload measures synced appends.
    pub fn is_durable(self) -> bool {
        matches!(
            self,
            Self::Durable { .. }
                | Self::DurableBatches
                | Self::OpenLoop { .. }
                | Self::Pipelined
                | Self::BulkLoad
        )
    }

    /// Returns whether this workload measures unsynced appends.
    pub fn is_buffered(self) -> bool {
        matches!(self, Self::Buffered | Self::BufferedBatches | Self::Queue { .. })
    }

    pub(crate) fn is_append(self) -> bool {
        self.is_durable() || self.is_buffered()
    }

    pub(crate) fn producers(self) -> usize {
        if let Self::Durable { producers } = self { producers.max(1) } else { 1 }
    }

    pub(crate) fn batch_records(self) -> usize {
        match self {
            Self::DurableBatches | Self::OpenLoop { .. } | Self::BulkLoad | Self::BufferedBatches => {
                BATCH_RECORDS
            }
            Self::Queue { batch_records, .. } => batch_records,
            _ => 1,
        }
    }

    pub(crate) fn batches_in_flight(self) -> usize {
        match self {
            Self::Pipelined => 256,
            Self::BulkLoad => 32,
            _ => 1,
        }
    }

    /// Returns the number of operations per latency sample. Reading the clock around every operation
    /// would distort those that take less than a microsecond.
    pub(crate) fn sampling_interval(self) -> usize {
        if matches!(self, Self::Buffered | Self::RandomRead | Self::Queue { batch_records: 1, .. }) {
            64
        } else {
            1
        }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ingest { queue, .. } if queue.collections > 1 => {
                return write!(f, "ingest-{}-collections", queue.collections);
            }
            Self::Ingest { queue, .. } if !queue.sink_delay.is_zero() => "ingest-slow-disk-and-sink",
            Self::Ingest { queue, .. } if !queue.sync_delay.is_zero() => "ingest-slow-disk",
            Self::Ingest { producers, batch_records, .. } => {
                return write!(f, "ingest-{producers}-by-{batch_records}");
            }
            Self::Durable { producers: 1 } => "durable-1-producer",
            Self::Durable { producers } => return write!(f, "durable-{producers}-producers"),
            Self::DurableBatches => "durable-batches",
            Self::OpenLoop { load_percent } => return write!(f, "open-loop-{load_percent}-percent"),
            Self::Pipelined => "durable-pipelined",
            Self::BulkLoad => "bulk-load",
            Self::Buffered => "buffered",
            Self::BufferedBatches => "buffered-batches",
            Self::Queue { batch_records, purge_interval } => {
                return write!(f, "queue-{batch_records}-purge-{purge_interval}");
            }
            Self::SequentialRead => "sequential-read",
            Self::RandomRead => "random-read",
            Self::ColdReplay => "cold-replay",
            Self::ColdStreamRead { includes_open: false } => "cold-stream-read",
            Self::ColdStreamRead { includes_open: true } => "cold-open-and-stream-read",
            Self::Open => "open",
            Self::Recovery { mebibytes, .. } => return f.write_str(&recovery_name(*mebibytes, Cache::Warm)),
            Self::BufferedRecovery(_) => "recovery-buffered",
            Self::RecycledRecovery(_) => "recovery-recycled",
        })
    }
}
