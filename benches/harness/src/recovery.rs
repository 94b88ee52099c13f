//! Crashes a log repeatedly, for [`Workload::Recovery`](crate::Workload::Recovery).

use std::ops::Range;

use anyhow::Result;
use tempfile::TempDir;

use crate::Dataset;
use crate::engine::{Config, Engine, EngineInfo};
use crate::measurement::{Measurement, TimedLoop};
use crate::page_cache::evict;
use crate::workload::{Cache, CrashFn};

/// The most that a process appends before it crashes. It spans two of stratalog's checkpoints, and many of SQLite's.
const MAX_SESSION_BYTES: u64 = 64 << 20;

/// Returns a random amount to append before the crash of a log of `capacity_bytes`. All engines get the same in a round.
pub(crate) fn session_bytes(round: usize, capacity_bytes: u64) -> u64 {
    fastrand::Rng::with_seed(round as u64).u64(..MAX_SESSION_BYTES.min(capacity_bytes / 2))
}

/// A log of about a given size.
///
/// Filling a large log takes far longer than recovering it, so it is reused while it is at most a fifth too large. Its records are
/// verified before it is discarded, which finds a loss in any of its recoveries.
pub(crate) struct CrashedLog<'a> {
    info: &'a EngineInfo,
    data: &'a Dataset,
    crash: CrashFn,
    /// The capacity is the intended size.
    config: Config,
    dir: TempDir,
    /// The dataset indexes that the log has.
    appended: Vec<Range<usize>>,
    /// The number of measurements that are still to come.
    remaining: usize,
}

impl<'a> CrashedLog<'a> {
    pub(crate) fn new(
        info: &'a EngineInfo,
        data: &'a Dataset,
        crash: CrashFn,
        config: Config,
        dir: TempDir,
        measurements: usize,
    ) -> Self {
        Self { info, data, crash, config, dir, appended: Vec::new(), remaining: measurements }
    }

    /// Crashes the log, and measures its recovery.
    pub(crate) fn measure(
        &mut self,
        timed_loop: TimedLoop<'_>,
        round: usize,
        cache: Cache,
    ) -> Result<Measurement> {
        self.append_and_crash(round)?;
        if cache == Cache::Cold {
            evict(self.dir.path())?;
        }
        let measurement = timed_loop.recover(&|| self.open())?;
        self.appended.push(0..1);
        self.remaining -= 1;
        if self.remaining == 0 {
            self.verify_and_discard()?;
        }
        Ok(measurement)
    }

    fn open(&self) -> Result<Box<dyn Engine>> {
        (self.info.open)(self.dir.path(), self.config)
    }

    fn append_and_crash(&mut self, round: usize) -> Result<()> {
        let Config { capacity_bytes, record_bytes, .. } = self.config;
        let records = capacity_bytes as usize / record_bytes;
        let session_bytes = session_bytes(round, capacity_bytes);
        let session_records = session_bytes as usize / record_bytes;
        let stored: usize = self.appended.iter().map(Range::len).sum();
        if stored + session_records > records + records / 5 {
            self.verify_and_discard()?;
        }
        if self.appended.is_empty() {
            self.fill(records - session_records)?;
        }
        (self.crash)(self.info, self.dir.path(), Config { capacity_bytes: session_bytes, ..self.config })?;
        self.appended.push(0..session_records);
        Ok(())
    }

    fn fill(&mut self, records: usize) -> Result<()> {
        let engine = self.open()?;
        self.data.fill(&*engine, records)?;
        self.appended.push(0..records);
        engine.close()
    }

    fn verify_and_discard(&mut self) -> Result<()> {
        let mut engine = self.open()?;
        self.data.verify(&mut *engine, self.appended.drain(..))?;
        engine.close()?;
        std::fs::remove_dir_all(&self.dir)?;
        Ok(std::fs::create_dir(&self.dir)?)
    }
}
