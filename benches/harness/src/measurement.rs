//! The timed loops: one measurement of one workload on one engine.

use std::collections::VecDeque;
use std::hint::black_box;
use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use hdrhistogram::Histogram;
use parking_lot::RwLock;
use rustix::time::{ClockId, clock_gettime};
use stratalog::{Batch, Log, PendingAppend};

use crate::engine::Engine;
use crate::server::ServerUsage;
use crate::{Dataset, Metric, log};

/// A paced loop spins for this long before each operation, because a sleep can overshoot.
const SPIN_TIME: Duration = Duration::from_micros(150);
/// A scan of up to this many records is short enough to be reported as a latency.
const MAX_PAGE_RECORDS: usize = 1_000;

/// The result of a timed loop.
pub(crate) struct Measurement {
    start: Instant,
    start_cpu_seconds: f64,
    elapsed: Duration,
    cpu_seconds: f64,
    /// Number of records appended or read, or number of opens.
    count: usize,
    latency_nanos: Histogram<u64>,
    delivery_nanos: Histogram<u64>,
    /// The number of records that a queue had delivered when its producers stopped.
    pub(crate) consumed: Option<usize>,
    /// The server's usage before and after the loop.
    server: Option<(ServerUsage, ServerUsage)>,
    /// The dataset indexes that each producer appended.
    pub(crate) appended: Vec<Range<usize>>,
}

impl Measurement {
    fn start() -> Result<Self> {
        Ok(Self {
            latency_nanos: Histogram::new(2)?,
            delivery_nanos: Histogram::new(2)?,
            start_cpu_seconds: cpu_seconds(),
            start: Instant::now(),
            elapsed: Duration::ZERO,
            cpu_seconds: 0.0,
            count: 0,
            consumed: None,
            server: None,
            appended: Vec::new(),
        })
    }

    fn record_latency(&mut self, latency: Duration) -> Result<()> {
        Ok(self.latency_nanos.record(latency.as_nanos() as u64)?)
    }

    pub(crate) fn record_delivery_delay(&mut self, delay: Duration) -> Result<()> {
        Ok(self.delivery_nanos.record(delay.as_nanos() as u64)?)
    }

    fn finish(mut self) -> Self {
        self.elapsed = self.start.elapsed();
        self.cpu_seconds = cpu_seconds() - self.start_cpu_seconds;
        self
    }

    /// Returns the number of records or opens per second.
    pub(crate) fn rate(&self) -> f64 {
        self.count as f64 / self.elapsed.as_secs_f64()
    }

    pub(crate) fn metrics(&self) -> Vec<(Metric, f64)> {
        let mut metrics = vec![(Metric::Rate, self.rate())];
        if !self.latency_nanos.is_empty() {
            let micros = |quantile| self.latency_nanos.value_at_quantile(quantile) as f64 / 1e3;
            metrics.extend(Metric::LATENCIES.map(|(metric, _, quantile)| (metric, micros(quantile))));
        }
        if !self.delivery_nanos.is_empty() {
            let micros = |quantile| self.delivery_nanos.value_at_quantile(quantile) as f64 / 1e3;
            metrics.push((Metric::DeliveryP50Micros, micros(0.5)));
            metrics.push((Metric::DeliveryP99Micros, micros(0.99)));
        }
        if let Some(consumed) = self.consumed {
            metrics.push((Metric::ConsumedPercent, 100.0 * consumed as f64 / self.count as f64));
        }
        if let Some((before, after)) = self.server {
            metrics.push((Metric::ClientCpuMicros, self.cpu_seconds * 1e6 / self.count as f64));
            metrics.extend(after.metrics(before, self.count));
        }
        metrics
    }

    /// Runs `measure`, and adds the resource usage of the server with the given process ID, if any.
    pub(crate) fn with_server(pid: Option<u32>, measure: impl FnOnce() -> Result<Self>) -> Result<Self> {
        let before = pid.and_then(ServerUsage::read);
        let measurement = measure()?;
        Ok(Self { server: before.zip(pid.and_then(ServerUsage::read)), ..measurement })
    }
}

/// Returns the CPU time used by all threads of this process.
fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

fn wait_until(time: Instant) {
    thread::sleep(time.saturating_duration_since(Instant::now() + SPIN_TIME));
    while Instant::now() < time {
        std::hint::spin_loop();
    }
}

/// Repeats an operation, at least once, until a time limit or a record limit is reached.
#[derive(Clone, Copy)]
pub(crate) struct TimedLoop<'a> {
    pub(crate) data: &'a Dataset,
    pub(crate) duration: Duration,
    pub(crate) max_records: usize,
    pub(crate) sampling_interval: usize,
    /// The time between the scheduled starts of operations. `None` runs them back to back.
    pub(crate) period: Option<Duration>,
}

impl TimedLoop<'_> {
    fn is_finished(&self, measurement: &Measurement, now: Instant) -> bool {
        measurement.count >= self.max_records || now - measurement.start >= self.duration
    }

    /// Runs `operation`, which handles `records` records per call.
    fn run(&self, records: usize, mut operation: impl FnMut() -> Result<()>) -> Result<Measurement> {
        let mut measurement = Measurement::start()?;
        let mut scheduled = measurement.start;
        loop {
            (1..self.sampling_interval).try_for_each(|_| operation())?;
            let start = self.period.map_or_else(Instant::now, |period| {
                scheduled += period;
                wait_until(scheduled);
                scheduled
            });
            operation()?;
            let end = Instant::now();
            measurement.record_latency(end - start)?;
            measurement.count += records * self.sampling_interval;
            if self.is_finished(&measurement, end) {
                return Ok(measurement.finish());
            }
        }
    }

    /// Measures blocking appends, with one thread per producer.
    pub(crate) fn append(
        &self,
        engine: &dyn Engine,
        producers: usize,
        batch_records: usize,
    ) -> Result<Measurement> {
        let producer = |id| {
            let mut append = engine.producer(id)?;
            let mut batch = Vec::with_capacity(batch_records);
            Ok(move |first: usize| {
                batch.clear();
                batch.extend((first..).take(batch_records).map(|index| self.data.record(index)));
                append(&batch)
            })
        };
        self.produce(producers, batch_records, producer, || engine.finish_appends())
    }

    /// Measures one thread per producer, and then `finish`.
    ///
    /// Each thread passes its ID to `producer`, and gets a function that appends the batch that starts at a given index.
    pub(crate) fn produce<P: FnMut(usize) -> Result<()>>(
        &self,
        producers: usize,
        batch_records: usize,
        producer: impl Fn(usize) -> Result<P> + Sync,
        finish: impl FnOnce() -> Result<()>,
    ) -> Result<Measurement> {
        // Unlike a barrier, a lock also releases the waiting threads if a later one fails to spawn.
        let start_gate = RwLock::new(());
        let produce = |id: usize| {
            let mut append = producer(id)?;
            // A prime stride makes each producer start at a different batch.
            let first = id * 7_919 * batch_records;
            let mut indexes = first..first;
            drop(start_gate.read());
            let timed_loop = TimedLoop { max_records: self.max_records / producers, ..*self };
            let measurement = timed_loop.run(batch_records, || {
                append(indexes.end)?;
                indexes.end += batch_records;
                Ok(())
            })?;
            anyhow::Ok((measurement, indexes))
        };
        thread::scope(|scope| {
            let guard = start_gate.write();
            let threads: Vec<_> = (0..producers)
                .map(|id| thread::Builder::new().spawn_scoped(scope, move || produce(id)))
                .collect::<Result<_, _>>()
                .context("failed to start a producer thread")?;
            let mut total = Measurement::start()?;
            drop(guard);
            let results: Vec<_> = threads.into_iter().map(|thread| thread.join()).collect();
            finish()?;
            total = total.finish();
            for result in results {
                let (measurement, indexes) = result.map_err(|_| anyhow!("a producer panicked"))??;
                total.count += measurement.count;
                total.latency_nanos.add(measurement.latency_nanos)?;
                total.appended.push(indexes);
            }
            Ok(total)
        })
    }

    /// Measures [`Workload::Queue`](crate::Workload::Queue).
    pub(crate) fn queue(
        &self,
        engine: &mut dyn Engine,
        records: usize,
        purge_interval: usize,
    ) -> Result<Measurement> {
        const STREAMS: usize = 32;
        let mut queue = engine.queue(STREAMS)?;
        let mut batch = Vec::new();
        let mut turn = 0;
        self.run(records, || {
            batch.clear();
            batch.extend((turn * records..).take(records).map(|index| self.data.record(index)));
            let read = queue(turn % STREAMS, &batch, (turn / STREAMS + 1).is_multiple_of(purge_interval))?;
            turn += 1;
            ensure!(read == records, "read back {read} of {records} records");
            Ok(())
        })
    }

    /// Measures non-blocking appends. Latency runs from submission until the result is collected.
    pub(crate) fn append_pipelined(
        &self,
        log: &Log,
        batch_records: usize,
        max_in_flight: usize,
    ) -> Result<Measurement> {
        let mut in_flight: VecDeque<(PendingAppend, Instant)> = VecDeque::with_capacity(max_in_flight);
        let mut batch = Batch::new();
        let mut measurement = Measurement::start()?;
        let mut draining = false;
        loop {
            while !draining && in_flight.len() < max_in_flight {
                batch.clear();
                (measurement.count..)
                    .take(batch_records)
                    .for_each(|index| batch.push(self.data.record(index)));
                let now = Instant::now();
                in_flight.push_back((log.stream(log::stream(0)).submit(&batch)?, now));
                measurement.count += batch_records;
                draining = self.is_finished(&measurement, now);
            }
            let Some((pending, start)) = in_flight.pop_front() else { break };
            pending.wait()?;
            measurement.record_latency(start.elapsed())?;
        }
        measurement.appended.push(0..measurement.count);
        Ok(measurement.finish())
    }

    /// Measures reads of all records, or of those of one stream. Each read must find `records` records.
    pub(crate) fn sequential_read(
        &self,
        engine: &mut dyn Engine,
        stream: Option<usize>,
        records: usize,
    ) -> Result<Measurement> {
        let pid = engine.server_pid();
        let scan = || {
            let mut count = 0;
            let mut visit = |record: &[u8]| {
                black_box(record.first().copied());
                count += 1;
            };
            match stream {
                Some(id) => engine.scan_stream(id, &mut visit)?,
                None => engine.scan(&mut visit)?,
            }
            ensure!(count == records, "expected {records} records, found {count}");
            Ok(())
        };
        let mut measurement = Measurement::with_server(pid, || self.run(records, scan))?;
        if records > MAX_PAGE_RECORDS {
            measurement.latency_nanos.reset();
        }
        Ok(measurement)
    }

    pub(crate) fn random_read(&self, engine: &dyn Engine, records: usize, seed: u64) -> Result<Measurement> {
        let mut lookup = engine.lookup()?;
        let mut rng = fastrand::Rng::with_seed(seed);
        let expected = self.data.record_bytes;
        self.run(1, || {
            let mut len = 0;
            lookup(rng.u64(..records as u64), &mut |record| {
                black_box(record.first().copied());
                len = record.len();
            })?;
            ensure!(len == expected, "expected a record of {expected} bytes, found {len}");
            Ok(())
        })
    }

    /// Measures `open` and the append of the dataset's first record.
    pub(crate) fn recover(&self, open: &dyn Fn() -> Result<Box<dyn Engine>>) -> Result<Measurement> {
        self.open(&|| {
            let engine = open()?;
            engine.producer(0)?(&[self.data.record(0)])?;
            Ok(engine)
        })
    }

    /// Measures `open`, excluding the time needed to close the engine again.
    pub(crate) fn open(&self, open: &dyn Fn() -> Result<Box<dyn Engine>>) -> Result<Measurement> {
        let mut measurement = Measurement::start()?;
        let mut elapsed = Duration::ZERO;
        loop {
            let start = Instant::now();
            let engine = open()?;
            let latency = start.elapsed();
            engine.close()?;
            elapsed += latency;
            measurement.record_latency(latency)?;
            measurement.count += 1;
            if self.is_finished(&measurement, Instant::now()) {
                return Ok(Measurement { elapsed, ..measurement.finish() });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paced_latency_includes_the_delay_caused_by_earlier_operations() {
        let timed_loop = TimedLoop {
            data: &Dataset::new(1),
            duration: Duration::MAX,
            max_records: 3,
            sampling_interval: 1,
            period: Some(Duration::from_millis(1)),
        };
        let mut stall = Duration::from_millis(20);
        let operation = || {
            thread::sleep(std::mem::take(&mut stall));
            Ok(())
        };
        let fastest = timed_loop.run(1, operation).unwrap().latency_nanos.min();
        assert!(Duration::from_nanos(fastest) > Duration::from_millis(17));
    }
}
