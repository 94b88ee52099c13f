//! Prepares each engine for a workload and measures the engines in interleaved rounds.

use std::fs;
use std::iter::once;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tempfile::TempDir;

use crate::engine::{Config, Engine, EngineInfo};
use crate::log::STRATALOG;
use crate::measurement::{Measurement, TimedLoop};
use crate::workload::BATCH_RECORDS;
use crate::{CrashFn, Dataset, Sample, Workload};

/// Engines may adapt to the size of recent syncs, so the warm-up avoids needlessly large batches.
const WARM_UP_BATCH_BYTES: usize = 64 << 10;
/// Approximate per-record overhead of an engine. Smaller records count as this size, to bound disk use.
const MIN_RECORD_BYTES: usize = 128;

/// Controls the length and size of a run.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// Minimum number of rounds per workload.
    pub min_rounds: usize,
    /// Further rounds are added while they fit into this time per workload.
    pub workload_time: Duration,
    /// Time limit for one measurement.
    pub measurement_time: Duration,
    /// Time limit for the warm-up before a measurement.
    pub warm_up_time: Duration,
    /// Limit on the payload bytes appended by one measurement or warm-up.
    pub append_bytes: u64,
    /// Payload bytes stored for the read, open and recovery workloads.
    pub read_bytes: u64,
    /// Whether to sync the whole file system before each measurement, so that no engine pays for
    /// another's writeback. This can disturb other applications.
    pub sync_file_system: bool,
    /// Whether to keep each engine's most recent files for inspection.
    pub keep_files: bool,
}

/// Runs workloads.
pub struct Runner<'a> {
    /// A directory reserved for this run. The runner creates and removes subdirectories in it.
    pub dir: &'a Path,
    /// The records to append.
    pub data: Dataset,
    /// The length and size of the run.
    pub settings: Settings,
    /// Polled during measurements. Returning `true` aborts the run.
    pub is_cancelled: &'a (dyn Fn() -> bool + Sync),
}

/// Takes one measurement, given the round number.
type Benchmark<'a> = Box<dyn FnMut(usize) -> Result<Measurement> + 'a>;

impl Runner<'_> {
    /// Measures `workload` on the `engines` that support it.
    ///
    /// # Errors
    /// Fails if the run is cancelled, or if an engine reports an error or loses records.
    pub fn run(&self, workload: Workload, engines: &[EngineInfo]) -> Result<Vec<Sample>> {
        let deadline = Instant::now() + self.settings.workload_time;
        let context = |name| format!("failed to run {workload} on {name} in {}", self.dir.display());
        let period = self.period(workload).with_context(|| context(STRATALOG.name))?;
        let timed_loop = TimedLoop { period, ..self.timed_loop(workload) };
        let mut benchmarks = Vec::new();
        for info in engines.iter().filter(|info| (info.supports)(workload)) {
            let benchmark = self.prepare(workload, info, timed_loop).with_context(|| context(info.name))?;
            benchmarks.push((info.name, benchmark));
        }
        if benchmarks.is_empty() {
            return Ok(Vec::new());
        }
        let mut samples = Vec::new();
        for round in 0.. {
            let start = Instant::now();
            for (name, benchmark) in &mut benchmarks {
                if self.settings.sync_file_system {
                    rustix::fs::sync();
                }
                let measurement = benchmark(round).with_context(|| context(name))?;
                samples.extend(measurement.metrics().into_iter().map(|(metric, value)| Sample {
                    workload: workload.to_string(),
                    record_bytes: self.data.record_bytes,
                    engine: (*name).to_owned(),
                    round,
                    metric,
                    value,
                }));
            }
            if round + 1 >= self.settings.min_rounds && Instant::now() + start.elapsed() > deadline {
                break;
            }
            // Rotate the order so that no engine always runs first.
            benchmarks.rotate_left(1);
        }
        Ok(samples)
    }

    /// Returns the time between the batches of an open-loop workload. All engines get the same schedule.
    fn period(&self, workload: Workload) -> Result<Option<Duration>> {
        let Workload::OpenLoop { load_percent } = workload else { return Ok(None) };
        let saturated = Workload::DurableBatches;
        let capacity = self.measure_appends(saturated, &STRATALOG, self.timed_loop(saturated), false)?.rate();
        let rate = capacity * f64::from(load_percent) / 100.0;
        Ok(Some(Duration::try_from_secs_f64(BATCH_RECORDS as f64 / rate)?))
    }

    fn prepare<'a>(
        &'a self,
        workload: Workload,
        info: &'a EngineInfo,
        timed_loop: TimedLoop<'a>,
    ) -> Result<Benchmark<'a>> {
        let records = self.records_in(self.settings.read_bytes);
        Ok(match workload {
            Workload::SequentialRead => {
                let mut fixture = self.populate(info, "read")?;
                if !info.is_baseline {
                    // Reopen, so that records are not served from the engine's write buffers.
                    fixture.engine.close()?;
                    fixture.engine = (info.open)(fixture.dir.path(), self.read_config())?;
                    self.data.verify(fixture.engine(), once(0..records))?;
                }
                Box::new(move |_| timed_loop.sequential_read(fixture.engine(), records))
            }
            Workload::RandomRead => {
                // Do not reopen: some engines only learn a record's position when appending it.
                let mut fixture = self.populate(info, "read")?;
                Box::new(move |round| timed_loop.random_read(fixture.engine(), records, round as u64))
            }
            Workload::Open => {
                let Fixture { engine, dir } = self.populate(info, "open")?;
                engine.close()?;
                Box::new(move |_| timed_loop.open(&|| (info.open)(dir.path(), self.read_config())))
            }
            Workload::Recovery(crash) => Box::new(move |_| self.measure_recovery(info, crash)),
            _ => Box::new(move |round| self.measure_appends(workload, info, timed_loop, round == 0)),
        })
    }

    /// Measures appends to a new, warmed-up engine, and optionally verifies the stored records.
    fn measure_appends(
        &self,
        workload: Workload,
        info: &EngineInfo,
        timed_loop: TimedLoop<'_>,
        verify: bool,
    ) -> Result<Measurement> {
        let Settings { append_bytes, warm_up_time, measurement_time, .. } = self.settings;
        let (durable, producers, batch) =
            (workload.is_durable(), workload.producers(), workload.batch_records());
        let record_bytes = self.data.record_bytes;
        let timed_loop = TimedLoop { max_records: self.records_in(append_bytes), ..timed_loop };
        let warm_up = TimedLoop {
            duration: warm_up_time,
            max_records: self.records_in(info.warm_up_bytes.min(append_bytes)),
            sampling_interval: 1,
            period: None,
            ..timed_loop
        };
        let warm_up_batch = batch.min(BATCH_RECORDS).max(self.records_in(WARM_UP_BATCH_BYTES as u64));
        // Each loop checks its limit only after appending.
        let overshoot = warm_up_batch + producers * batch * timed_loop.sampling_interval;
        let capacity_bytes =
            ((warm_up.max_records + timed_loop.max_records + overshoot) * record_bytes) as u64;
        let config = Config { durable, record_bytes, producers, capacity_bytes, retain_all: false };

        let dir = self.create_dir(info, if durable { "durable" } else { "buffered" })?;
        let engine = (info.open)(dir.path(), config)?;
        let mut appended = warm_up.append(&*engine, 1, warm_up_batch)?.appended;
        // Let background work caused by the warm-up finish.
        std::thread::sleep(measurement_time.min(Duration::from_secs(1)) / 3);

        let io_before = engine.io_stats();
        let mut measurement = match (workload, engine.as_log()) {
            (Workload::Pipelined, Some(log)) => timed_loop.append_pipelined(log)?,
            _ => Measurement::with_server(engine.server_pid(), || {
                timed_loop.append(&*engine, producers, batch)
            })?,
        };
        if durable {
            measurement.set_io_stats(io_before, engine.io_stats());
        }
        engine.close()?;

        if verify && !info.is_baseline {
            appended.append(&mut measurement.appended);
            let mut engine = (info.open)(dir.path(), config)?;
            self.data.verify(&mut *engine, appended)?;
            engine.close()?;
        }
        Ok(measurement)
    }

    /// Times a single open. Recovery modifies the files, so every round needs a new crash.
    fn measure_recovery(&self, info: &EngineInfo, crash: CrashFn) -> Result<Measurement> {
        let dir = self.create_dir(info, "recovery")?;
        let config = Config { durable: true, ..self.read_config() };
        crash(info, dir.path(), config)?;
        let open = || (info.open)(dir.path(), config);
        let measurement =
            TimedLoop { duration: Duration::ZERO, ..self.timed_loop(Workload::Open) }.open(&open)?;
        let mut engine = open()?;
        self.data.verify(&mut *engine, once(0..self.records_in(self.settings.read_bytes)))?;
        engine.close()?;
        Ok(measurement)
    }

    /// Fills a new engine and reads it back, which also warms the page cache.
    fn populate(&self, info: &EngineInfo, label: &str) -> Result<Fixture> {
        let records = self.records_in(self.settings.read_bytes);
        let dir = self.create_dir(info, label)?;
        let mut engine = (info.open)(dir.path(), self.read_config())?;
        self.data.fill(&*engine, records)?;
        self.data.verify(&mut *engine, once(0..records))?;
        Ok(Fixture { engine, dir })
    }

    fn read_config(&self) -> Config {
        let record_bytes = self.data.record_bytes;
        let capacity_bytes = (self.records_in(self.settings.read_bytes) * record_bytes) as u64;
        Config { durable: false, record_bytes, producers: 1, capacity_bytes, retain_all: true }
    }

    fn records_in(&self, bytes: u64) -> usize {
        (bytes as usize / self.data.record_bytes.max(MIN_RECORD_BYTES)).max(1)
    }

    fn timed_loop(&self, workload: Workload) -> TimedLoop<'_> {
        TimedLoop {
            data: &self.data,
            duration: self.settings.measurement_time,
            max_records: usize::MAX,
            sampling_interval: workload.sampling_interval(),
            period: None,
            is_cancelled: self.is_cancelled,
        }
    }

    /// Creates an empty directory for an engine, replacing any that an earlier measurement kept.
    fn create_dir(&self, info: &EngineInfo, label: &str) -> Result<TempDir> {
        let name = format!("{}-{label}", info.name);
        if self.dir.join(&name).exists() {
            fs::remove_dir_all(self.dir.join(&name))?;
        }
        let keep = self.settings.keep_files && !info.is_baseline;
        Ok(tempfile::Builder::new().prefix(&name).rand_bytes(0).disable_cleanup(keep).tempdir_in(self.dir)?)
    }
}

/// A populated engine. The field order drops the engine before its directory is removed.
struct Fixture {
    engine: Box<dyn Engine>,
    dir: TempDir,
}

impl Fixture {
    /// Returns the engine. A closure that calls this captures the directory too, keeping it alive.
    fn engine(&mut self) -> &mut dyn Engine {
        &mut *self.engine
    }
}
