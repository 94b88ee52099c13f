//! Prepares each engine for a workload and measures the engines in interleaved rounds.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::iter::once;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use tempfile::TempDir;

use crate::engine::{Config, Engine, EngineInfo};
use crate::log::STRATALOG;
use crate::measurement::{Measurement, TimedLoop};
use crate::workload::{BATCH_RECORDS, STREAMS};
use crate::{Dataset, Sample, Workload};

/// Engines may adapt to the size of recent syncs, so the warm-up avoids needlessly large batches.
const WARM_UP_BATCH_BYTES: usize = 64 << 10;
/// Approximate per-record overhead of an engine. Smaller records count as this size, to bound disk use.
const MIN_RECORD_BYTES: usize = 128;
/// A bulk load should end at the size limit, so its time limit is this many times that of other measurements.
const BULK_LOAD_TIME_FACTOR: u32 = 6;

/// Controls the length and size of a run.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// Number of rounds per workload.
    pub rounds: usize,
    /// Time limit for one measurement.
    pub measurement_time: Duration,
    /// Time limit for the warm-up before a measurement.
    pub warm_up_time: Duration,
    /// Limit on the payload bytes appended by one measurement or warm-up. A cold replay and a buffered recovery
    /// start from this much data, and a cold read of one stream from half of it.
    pub append_bytes: u64,
    /// Payload bytes stored for the other read, open and recovery workloads.
    pub read_bytes: u64,
    /// Whether to sync the whole file system before each measurement, so that no engine pays for
    /// another's writeback. This can disturb other applications.
    pub sync_file_system: bool,
}

/// Runs workloads.
pub struct Runner<'a> {
    /// A directory reserved for this run. The runner creates and removes subdirectories in it.
    pub dir: &'a Path,
    /// The records to append.
    pub data: Dataset,
    /// The length and size of the run.
    pub settings: Settings,
}

/// Takes one measurement, given the round number.
type Benchmark<'a> = Box<dyn FnMut(usize) -> Result<Measurement> + 'a>;

impl Runner<'_> {
    /// Measures `workload` on the `engines` that support it.
    ///
    /// # Errors
    /// Fails if an engine reports an error or loses records.
    pub fn run(&self, workload: Workload, engines: &[EngineInfo]) -> Result<Vec<Sample>> {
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
        for round in 0..self.settings.rounds {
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
        let config = self.fill_config(workload);
        let records = config.capacity_bytes as usize / config.record_bytes;
        let open = move |dir: &TempDir| (info.open)(dir.path(), config);
        Ok(match workload {
            Workload::SequentialRead => {
                let mut fixture = self.populate(workload, info)?;
                if info.can_reopen {
                    // Reopen, so that records are not served from the engine's write buffers.
                    fixture.engine.close()?;
                    fixture.engine = open(&fixture.dir)?;
                    self.data.verify(fixture.engine(), once(0..records))?;
                }
                Box::new(move |_| timed_loop.sequential_read(fixture.engine(), None, records))
            }
            Workload::RandomRead => {
                // Do not reopen: some engines only learn a record's position when appending it.
                let mut fixture = self.populate(workload, info)?;
                Box::new(move |round| timed_loop.random_read(fixture.engine(), records, round as u64))
            }
            Workload::ColdReplay | Workload::ColdStreamRead => {
                let dir = self.populate(workload, info)?.close()?;
                Box::new(move |round| {
                    // Reopening empties the engine's own caches, and releases its mapped pages for eviction.
                    let mut engine = open(&dir)?;
                    evict(dir.path())?;
                    let stream = matches!(workload, Workload::ColdStreamRead).then_some(round * 97 % STREAMS);
                    let records = stream.map_or(records, |id| (id..records).step_by(STREAMS).len());
                    let measurement = timed_loop.sequential_read(&mut *engine, stream, records)?;
                    engine.close().map(|()| measurement)
                })
            }
            Workload::Queue { batch_records, purge_interval } => Box::new(move |_| {
                let dir = self.create_dir(info)?;
                let mut engine = open(&dir)?;
                let measurement = timed_loop.queue(&mut *engine, batch_records, purge_interval)?;
                engine.close().map(|()| measurement)
            }),
            Workload::Open => {
                let dir = self.populate(workload, info)?.close()?;
                Box::new(move |_| timed_loop.open(&|| open(&dir)))
            }
            Workload::Recovery(crash) | Workload::BufferedRecovery(crash) => Box::new(move |_| {
                // Recovery modifies the files, so every round needs a new crash.
                let dir = self.create_dir(info)?;
                crash(info, dir.path(), config)?;
                let measurement = timed_loop.open(&|| open(&dir))?;
                let mut engine = open(&dir)?;
                self.data.verify(&mut *engine, once(0..records))?;
                engine.close().map(|()| measurement)
            }),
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
        let durable = workload.is_durable();
        let producers = workload.producers();
        let batch = workload.batch_records();
        let record_bytes = self.data.record_bytes;
        let in_flight = workload.batches_in_flight();
        let timed_loop = TimedLoop { max_records: self.records_in(append_bytes), ..timed_loop };
        let warm_up = TimedLoop {
            duration: warm_up_time,
            max_records: self.records_in(info.warm_up_bytes.min(append_bytes)),
            sampling_interval: 1,
            period: None,
            ..timed_loop
        };
        let warm_up_batch =
            (batch * in_flight).min(BATCH_RECORDS).max(self.records_in(WARM_UP_BATCH_BYTES as u64));
        // Each loop checks its limit only after appending.
        let overshoot = warm_up_batch + producers * batch * in_flight * timed_loop.sampling_interval;
        let capacity_bytes =
            ((warm_up.max_records + timed_loop.max_records + overshoot) * record_bytes) as u64;
        let config = Config { durable, record_bytes, producers, capacity_bytes, random_reads: false };

        let dir = self.create_dir(info)?;
        let engine = (info.open)(dir.path(), config)?;
        let mut appended = warm_up.append(&*engine, 1, warm_up_batch)?.appended;
        // Let background work caused by the warm-up finish.
        std::thread::sleep(measurement_time.min(Duration::from_secs(1)) / 3);

        let mut measurement = match engine.as_log() {
            Some(log) if in_flight > 1 => timed_loop.append_pipelined(log, batch, in_flight)?,
            _ => Measurement::with_server(engine.server_pid(), || {
                timed_loop.append(&*engine, producers, batch * in_flight)
            })?,
        };
        engine.close()?;

        if verify && info.can_reopen {
            appended.append(&mut measurement.appended);
            let mut engine = (info.open)(dir.path(), config)?;
            self.data.verify(&mut *engine, appended)?;
            engine.close()?;
        }
        Ok(measurement)
    }

    /// Fills a new engine and reads it back, which also warms the page cache.
    fn populate(&self, workload: Workload, info: &EngineInfo) -> Result<Fixture> {
        let config = self.fill_config(workload);
        let records = config.capacity_bytes as usize / config.record_bytes;
        let dir = self.create_dir(info)?;
        let mut engine = (info.open)(dir.path(), config)?;
        match workload {
            Workload::ColdStreamRead => self.data.interleave(&*engine, records, STREAMS)?,
            _ => self.data.fill(&*engine, records)?,
        }
        self.data.verify(&mut *engine, once(0..records))?;
        Ok(Fixture { engine, dir })
    }

    /// Returns the parameters of an engine that is filled to its capacity before `workload` is measured.
    fn fill_config(&self, workload: Workload) -> Config {
        let bytes = match workload {
            Workload::ColdReplay | Workload::BufferedRecovery(_) => self.settings.append_bytes,
            Workload::ColdStreamRead => self.settings.append_bytes / 2,
            _ => self.settings.read_bytes,
        };
        Config {
            durable: matches!(workload, Workload::Recovery(_)),
            record_bytes: self.data.record_bytes,
            producers: 1,
            capacity_bytes: (self.records_in(bytes) * self.data.record_bytes) as u64,
            random_reads: matches!(workload, Workload::RandomRead),
        }
    }

    fn records_in(&self, bytes: u64) -> usize {
        (bytes as usize / self.data.record_bytes.max(MIN_RECORD_BYTES)).max(1)
    }

    fn timed_loop(&self, workload: Workload) -> TimedLoop<'_> {
        let duration = match workload {
            // Only the first operation finds the engine cold or crashed.
            Workload::ColdReplay
            | Workload::ColdStreamRead
            | Workload::Recovery(_)
            | Workload::BufferedRecovery(_) => Duration::ZERO,
            Workload::BulkLoad => BULK_LOAD_TIME_FACTOR * self.settings.measurement_time,
            _ => self.settings.measurement_time,
        };
        TimedLoop {
            data: &self.data,
            duration,
            max_records: usize::MAX,
            sampling_interval: workload.sampling_interval(),
            period: None,
        }
    }

    fn create_dir(&self, info: &EngineInfo) -> Result<TempDir> {
        Ok(TempDir::with_prefix_in(info.name, self.dir)?)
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

    fn close(self) -> Result<TempDir> {
        self.engine.close().map(|()| self.dir)
    }
}

/// Removes the files under `path` from the page cache, except for pages that are mapped.
fn evict(path: &Path) -> Result<()> {
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| evict(&entry?.path()));
    }
    let file = match File::open(path) {
        // The engine is open, and may remove files in the background.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        file => file?,
    };
    // Dirty pages cannot be evicted.
    file.sync_data()?;
    cfg_select! {
        target_os = "linux" => Ok(rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?),
        _ => anyhow::bail!("cold reads can only be measured on Linux"),
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::{Metric, baseline, log};

    /// The runner itself fails if an engine returns too few or too many records.
    #[test]
    fn workloads_run_on_the_engines_that_support_them() {
        let dir = tempfile::tempdir().unwrap();
        let settings = Settings {
            rounds: 2,
            measurement_time: Duration::from_millis(1),
            warm_up_time: Duration::ZERO,
            append_bytes: 1 << 20,
            read_bytes: 1 << 20,
            sync_file_system: false,
        };
        let runner = Runner { dir: dir.path(), data: Dataset::new(300), settings };
        let engines =
            [STRATALOG, log::POSITIONED, log::SUBSCRIBED, baseline::PLAIN_FILE, baseline::OVERWRITE];
        for (workload, expected) in [
            (Workload::BulkLoad, &["stratalog", "plain-file"][..]),
            (Workload::ColdReplay, &["stratalog", "stratalog-positioned", "plain-file"]),
            (Workload::ColdStreamRead, &["stratalog", "stratalog-positioned"]),
            (Workload::DurableBatches, &["stratalog", "stratalog-subscribed", "baseline"]),
            (Workload::Queue { batch_records: 100, purge_interval: 8 }, &["stratalog"]),
        ] {
            let samples = runner.run(workload, &engines).unwrap();
            let rates = samples.iter().filter(|sample| sample.round == 0 && sample.metric == Metric::Rate);
            assert_eq!(rates.map(|sample| &sample.engine).collect::<Vec<_>>(), expected, "{workload}");
        }
    }
}
