//! The interface between the harness and a storage engine.

use std::path::Path;

use anyhow::{Result, bail};
use stratalog::Log;

use crate::ingest::{self, OpenQueueFn};
use crate::{RECOVERY_MEBIBYTES, Workload};

/// Describes an engine and how to open it.
#[derive(Debug, Clone, Copy)]
pub struct EngineInfo {
    /// The name used in reports, directory names and command-line arguments.
    pub name: &'static str,
    /// Whether the engine finds its records again after it was closed. Most [baselines](crate::baseline) do not.
    pub can_reopen: bool,
    /// Whether the engine overwrites its old files. It then needs a longer warm-up to reach its steady state.
    pub recycles: bool,
    /// Whether the engine recovers without reading all its records. A large log would take the others too long.
    pub recovers_large_logs: bool,
    /// Returns whether the engine has the operations that a workload needs.
    pub supports: fn(Workload) -> bool,
    /// Opens or creates the engine in an existing directory.
    pub open: OpenFn,
    /// Creates the engine as a queue for [`Workload::Ingest`], if it can be one.
    pub open_queue: Option<OpenQueueFn>,
    /// The payload bytes after which the queue has reached its steady state.
    pub queue_warm_up_bytes: u64,
}

/// The type of [`EngineInfo::open`].
pub type OpenFn = fn(&Path, Config) -> Result<Box<dyn Engine>>;

impl EngineInfo {
    /// Describes an engine that supports the blocking, closed-loop workloads that do not need separate streams.
    pub const fn new(name: &'static str, open: OpenFn) -> Self {
        let supports = |workload| {
            !matches!(
                workload,
                Workload::Pipelined
                    | Workload::OpenLoop { .. }
                    | Workload::ColdStreamRead { .. }
                    | Workload::Queue { .. }
                    | Workload::RecycledRecovery(_)
            )
        };
        Self {
            name,
            can_reopen: true,
            recycles: false,
            recovers_large_logs: false,
            supports,
            open,
            open_queue: None,
            queue_warm_up_bytes: ingest::WARM_UP_BYTES,
        }
    }

    /// Returns whether a comparison of `workload` includes this engine.
    pub fn can_run(&self, workload: Workload) -> bool {
        let is_eligible = match workload {
            Workload::Ingest { .. } | Workload::RecycledRecovery(_) => self.open_queue.is_some(),
            Workload::Recovery { mebibytes, .. } => {
                self.recovers_large_logs || mebibytes <= RECOVERY_MEBIBYTES[0]
            }
            _ => true,
        };
        is_eligible && (self.supports)(workload)
    }
}

/// The parameters that an engine is opened with.
#[derive(Debug, Clone, Copy)]
pub struct Config {
    /// Whether acknowledged appends must survive a power loss, rather than only a process crash.
    pub durable: bool,
    /// Size of every record in bytes.
    pub record_bytes: usize,
    /// Number of threads that append concurrently.
    pub producers: usize,
    /// Upper bound on the payload bytes that will be appended.
    pub capacity_bytes: u64,
    /// Whether the engine must be able to find a record by its index.
    pub random_reads: bool,
}

/// Appends one batch and blocks until it is acknowledged.
pub type Producer<'a> = Box<dyn FnMut(&[&[u8]]) -> Result<()> + 'a>;

/// Appends a batch to the stream with the given index, reads it back, and purges the stream if the flag is set.
/// Returns the number of records read.
pub type Queue<'a> = Box<dyn FnMut(usize, &[&[u8]], bool) -> Result<usize> + 'a>;

/// Receives the payload of each record that is read.
pub type Visitor<'a> = &'a mut dyn FnMut(&[u8]);

/// Reads the record with the given zero-based index. The records must come from a single producer.
pub type Lookup<'a> = Box<dyn FnMut(u64, Visitor<'_>) -> Result<()> + 'a>;

/// An open log or database. Fallible methods pass on the underlying engine's errors.
pub trait Engine: Sync {
    /// Creates a producer for the calling thread. Concurrent producers have distinct IDs.
    fn producer(&self, id: usize) -> Result<Producer<'_>>;

    /// Completes any work that the appends so far have left behind. This is part of each measurement of appends.
    fn finish_appends(&self) -> Result<()> {
        Ok(())
    }

    /// Reads all retained records, verifying their checksums if the engine can.
    fn scan(&mut self, visit: Visitor<'_>) -> Result<()>;

    /// Reads the records of the producer with the given ID.
    fn scan_stream(&mut self, _id: usize, _visit: Visitor<'_>) -> Result<()> {
        bail!("this engine does not keep the records of each producer apart")
    }

    /// Prepares this many streams for [`Workload::Queue`].
    fn queue(&mut self, _streams: usize) -> Result<Queue<'_>> {
        bail!("this engine cannot purge a stream")
    }

    /// Prepares for random reads.
    fn lookup(&self) -> Result<Lookup<'_>> {
        bail!("this engine does not support random reads")
    }

    /// Returns whether [`scan`](Self::scan) may omit old records because their files were recycled.
    fn discards_records(&self) -> bool {
        false
    }

    /// Returns the underlying log if this is stratalog, the only engine with non-blocking appends.
    fn as_log(&self) -> Option<&Log> {
        None
    }

    /// Returns the process ID of the server, if this engine is a client. Its resource usage is then reported.
    fn server_pid(&self) -> Option<u32> {
        None
    }

    /// Shuts the engine down cleanly.
    fn close(self: Box<Self>) -> Result<()> {
        Ok(())
    }
}
