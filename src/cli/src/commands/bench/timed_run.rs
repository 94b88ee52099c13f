//! One timed run of a workload.

use std::sync::{PoisonError, RwLock};
use std::thread;
use std::time::{Duration, Instant};

use super::workload::PASS_BYTES;
use crate::error::{CliError, Exit};
use crate::latency_histogram::LatencyHistogram;
use crate::stop_signal::StopSignal;

/// The result of a run.
#[derive(Debug, Default)]
pub(super) struct Measurement {
    pub(super) records: u64,
    pub(super) taken: Duration,
    /// Processor time of all threads of the process.
    pub(super) cpu: Duration,
    pub(super) latencies: LatencyHistogram,
    /// Of the floor only.
    pub(super) calls: CallTimes,
    /// The syncs that the log or the floor counted.
    pub(super) syncs: u64,
}

/// The time inside system calls.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct CallTimes {
    pub(super) write: Duration,
    pub(super) sync: Duration,
    pub(super) syncs: u64,
}

impl Measurement {
    pub(super) fn add(&mut self, more: &Measurement) {
        self.records += more.records;
        self.taken += more.taken;
        self.cpu += more.cpu;
        self.latencies.merge(&more.latencies);
        self.calls.add(more.calls);
        self.syncs += more.syncs;
    }

    pub(super) fn per_second(&self) -> f64 {
        self.records as f64 / self.taken.as_secs_f64().max(1e-9)
    }
}

impl CallTimes {
    pub(super) fn add(&mut self, more: CallTimes) {
        self.write += more.write;
        self.sync += more.sync;
        self.syncs += more.syncs;
    }
}

/// How long a workload runs, and how it is timed.
#[derive(Debug, Clone, Copy)]
pub(super) struct TimedRun<'a> {
    pub(super) duration: Duration,
    /// The most steps, of all threads together.
    pub(super) max_steps: u64,
    /// One step in this many is timed on its own; `None`: no step is.
    pub(super) timed_of: Option<u64>,
    pub(super) stop: &'a StopSignal,
}

impl TimedRun<'_> {
    /// Limits the run to one pass over the floor's file, with steps of this size.
    pub(super) fn step_bytes(self, bytes: u64) -> Self {
        TimedRun { max_steps: PASS_BYTES / bytes.max(1), ..self }
    }

    /// Runs steps on one thread, at least one. Each step returns its number of records.
    pub(super) fn run(&self, step: impl FnMut() -> Result<u64, CliError>) -> Result<Measurement, CliError> {
        let cpu = cpu_time();
        let started = Instant::now();
        let mut measured = self.steps(started + self.duration, self.max_steps.max(1), step)?;
        measured.taken = started.elapsed();
        measured.cpu = cpu_time().saturating_sub(cpu);
        Ok(measured)
    }

    /// Runs each of `steps` on a thread of its own. The threads start together.
    pub(super) fn run_threads(
        &self,
        steps: Vec<impl FnMut() -> Result<u64, CliError> + Send>,
    ) -> Result<Measurement, CliError> {
        let gate = RwLock::new(());
        let each = (self.max_steps / steps.len().max(1) as u64).max(1);
        thread::scope(|scope| {
            let closed = gate.write().unwrap_or_else(PoisonError::into_inner);
            let mut threads = Vec::with_capacity(steps.len());
            for step in steps {
                let gate = &gate;
                let work = move || {
                    drop(gate.read().unwrap_or_else(PoisonError::into_inner));
                    self.steps(Instant::now() + self.duration, each, step)
                };
                let spawned = thread::Builder::new().spawn_scoped(scope, work).map_err(|error| {
                    CliError::new(Exit::Failed, format!("start a producer: {error}"))
                        .help("use fewer --producers")
                });
                threads.push(spawned?);
            }
            let (cpu, started) = (cpu_time(), Instant::now());
            drop(closed);
            let mut measured = Measurement::default();
            for thread in threads {
                let stopped = |_| CliError::new(Exit::Failed, "a producer stopped unexpectedly");
                measured.add(&thread.join().map_err(stopped)??);
            }
            measured.taken = started.elapsed();
            measured.cpu = cpu_time().saturating_sub(cpu);
            Ok(measured)
        })
    }

    /// Runs steps until `end`. A step that was started before is completed.
    fn steps(
        &self,
        end: Instant,
        max_steps: u64,
        mut step: impl FnMut() -> Result<u64, CliError>,
    ) -> Result<Measurement, CliError> {
        let mut measured = Measurement::default();
        let mut taken = 0;
        loop {
            let started = Instant::now();
            measured.records += step()?;
            let ended = Instant::now();
            taken += 1;
            if self.timed_of.is_some() {
                measured.latencies.add(ended - started);
            }
            for _ in 1..self.timed_of.unwrap_or(1).min(max_steps - taken + 1) {
                measured.records += step()?;
                taken += 1;
            }
            if self.stop.received() {
                return Err(super::interrupted());
            }
            if taken >= max_steps || ended >= end {
                return Ok(measured);
            }
        }
    }
}

/// The processor time of all threads of this process.
fn cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}
