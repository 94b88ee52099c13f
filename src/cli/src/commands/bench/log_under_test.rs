//! The log at each workload.

use std::collections::VecDeque;
use std::hint::black_box;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use stratalog::{Batch, Durability, Log, Options, PendingAppend, SeqId, StreamId};

use super::floor::READ_STEP;
use super::random::Random;
use super::timed_run::{Measurement, TimedRun};
use super::workload::{BATCH, IN_FLIGHT, Workload};
use crate::error::{CliError, Exit};
use crate::latency_histogram::LatencyHistogram;
use crate::stop_signal::StopSignal;

const STREAM: StreamId = StreamId::from_u128(1);
/// The size of the logs that are read and opened.
const READ_BYTES: u64 = 32 << 20;
const READ_RECORDS: u64 = 250_000;
/// The first segments of a log are small. After this many bytes they have their full size.
const SMALL_SEGMENTS_BYTES: usize = 22 << 20;
const FILLER_BYTES: usize = 1 << 20;
/// The longest wait for the next segment.
const SPARE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct LogUnderTest<'a> {
    durable: WritableLog,
    unsynced: WritableLog,
    read: Log,
    /// The log that the workload `open` opens and closes.
    closed_dir: PathBuf,
    record: Vec<u8>,
    random: Random,
    stop: &'a StopSignal,
}

/// A log for appends.
struct WritableLog {
    log: Log,
    dir: PathBuf,
}

impl<'a> LogUnderTest<'a> {
    pub(super) fn prepare(dir: &Path, record_bytes: u32, stop: &'a StopSignal) -> Result<Self, CliError> {
        let record = vec![7; record_bytes as usize];
        let (read_dir, closed_dir) = (dir.join("read"), dir.join("closed"));
        fill(&closed_dir, &record, stop)?;
        fill(&read_dir, &record, stop)?;
        let read = Log::open(&read_dir)?;
        let durable = WritableLog::prepare(dir.join("durable"), Durability::Sync, stop)?;
        let unsynced = WritableLog::prepare(dir.join("unsynced"), Durability::Buffered, stop)?;
        Ok(LogUnderTest { durable, unsynced, read, closed_dir, record, random: Random::new(), stop })
    }

    /// Every record of the log that is read, as a part of its map: the same bytes for the floor.
    pub(super) fn mapped_records(&self) -> Result<Vec<Bytes>, CliError> {
        self.read.reader(..)?.map(|record| Ok(record?.payload)).collect()
    }

    pub(super) fn run(&mut self, workload: Workload, duration: Duration) -> Result<Measurement, CliError> {
        let timed_of = workload.timed_of();
        let run = TimedRun { duration, max_steps: u64::MAX, timed_of, stop: self.stop };
        match workload {
            Workload::Durable => self.append(&self.durable, run, 1),
            Workload::DurableBatches => self.append(&self.durable, run, BATCH),
            Workload::Producers(producers) => self.producers(run, producers),
            Workload::InFlight => self.in_flight(TimedRun { timed_of: None, ..run }),
            Workload::Unsynced => self.append(&self.unsynced, run, 1),
            Workload::UnsyncedBatches => self.append(&self.unsynced, run, BATCH),
            Workload::SequentialRead => self.sequential_read(run),
            Workload::PointRead => self.point_read(run),
            Workload::Open => self.open(TimedRun { timed_of: None, ..run }),
        }
    }

    fn append(&self, to: &WritableLog, run: TimedRun<'_>, records: u64) -> Result<Measurement, CliError> {
        let mut batch = Batch::new();
        let run = run.step_bytes(records * self.record.len() as u64);
        let step = || {
            batch.clear();
            (0..records).for_each(|_| batch.push(&self.record));
            to.log.append(STREAM, &batch)?;
            Ok(records)
        };
        to.count_syncs(|| run.run(step))
    }

    fn producers(&self, run: TimedRun<'_>, producers: u32) -> Result<Measurement, CliError> {
        let producer = |_| {
            let mut batch = Batch::new();
            move || {
                batch.clear();
                batch.push(&self.record);
                self.durable.log.append(STREAM, &batch)?;
                Ok(1)
            }
        };
        let run = run.step_bytes(self.record.len() as u64);
        self.durable.count_syncs(|| run.run_threads((0..producers).map(producer).collect()))
    }

    /// Each append is timed from its submission until its outcome is known here.
    fn in_flight(&self, run: TimedRun<'_>) -> Result<Measurement, CliError> {
        let to = &self.durable;
        let mut batch = Batch::new();
        let mut latencies = LatencyHistogram::default();
        let mut in_flight: VecDeque<(PendingAppend, Instant)> = VecDeque::new();
        let mut wait = |(pending, submitted): (PendingAppend, Instant)| {
            pending.wait()?;
            latencies.add(submitted.elapsed());
            Ok::<(), CliError>(())
        };
        let run = run.step_bytes(self.record.len() as u64);
        let started = Instant::now();
        let mut measured = to.count_syncs(|| {
            let measured = run.run(|| {
                if in_flight.len() as u64 >= IN_FLIGHT {
                    in_flight.pop_front().map_or(Ok(()), &mut wait)?;
                }
                batch.clear();
                batch.push(&self.record);
                let submitted = Instant::now();
                in_flight.push_back((to.log.submit(STREAM, &batch)?, submitted));
                Ok(1)
            });
            in_flight.drain(..).try_for_each(&mut wait)?;
            measured.map(|measured| Measurement { taken: started.elapsed(), ..measured })
        })?;
        measured.latencies = latencies;
        Ok(measured)
    }

    fn sequential_read(&self, run: TimedRun<'_>) -> Result<Measurement, CliError> {
        let mut reader = self.read.reader(..)?;
        run.run(|| {
            let mut read = 0;
            for record in reader.by_ref().take(READ_STEP) {
                black_box(record?);
                read += 1;
            }
            if read == 0 {
                reader = self.read.reader(..)?;
            }
            Ok(read)
        })
    }

    fn point_read(&mut self, run: TimedRun<'_>) -> Result<Measurement, CliError> {
        let (log, random) = (&self.read, &mut self.random);
        let records = log.committed().0;
        run.run(|| {
            let seq_id = SeqId(random.below(records) + 1);
            let Some(record) = log.record(seq_id)? else {
                let message = format!("expected a record at SeqId {seq_id}, found none");
                return Err(CliError::new(Exit::Failed, message));
            };
            black_box(record);
            Ok(1)
        })
    }

    /// The closes between the opens are not timed.
    fn open(&self, run: TimedRun<'_>) -> Result<Measurement, CliError> {
        let mut latencies = LatencyHistogram::default();
        let mut taken = Duration::ZERO;
        let measured = run.run(|| {
            let started = Instant::now();
            let log = Log::open(&self.closed_dir)?;
            let time = started.elapsed();
            latencies.add(time);
            taken += time;
            log.close()?;
            Ok(1)
        })?;
        Ok(Measurement { latencies, taken, ..measured })
    }
}

impl WritableLog {
    /// A log whose next segment is ready, and of full size.
    fn prepare(dir: PathBuf, durability: Durability, stop: &StopSignal) -> Result<WritableLog, CliError> {
        let log = Options::new().durability(durability).open(&dir)?;
        let prepared = WritableLog { log, dir };
        let filler = Batch::one(&vec![1; FILLER_BYTES]);
        for _ in 0..=SMALL_SEGMENTS_BYTES / FILLER_BYTES {
            if stop.received() {
                return Err(super::interrupted());
            }
            prepared.log.append(STREAM, &filler)?;
            prepared.wait_for_spare();
        }
        prepared.finish()?;
        Ok(prepared)
    }

    /// Adds the syncs that the log counted. Then finishes all work that the run left, so the next run
    /// does not pay for it.
    fn count_syncs(
        &self,
        run: impl FnOnce() -> Result<Measurement, CliError>,
    ) -> Result<Measurement, CliError> {
        let before = self.log.stats().commits;
        let mut measured = run()?;
        measured.syncs = self.log.stats().commits.syncs - before.syncs;
        self.finish()?;
        Ok(measured)
    }

    fn finish(&self) -> Result<(), CliError> {
        self.log.sync()?;
        self.log.purge(STREAM, self.log.committed())?;
        self.wait_for_spare();
        Ok(())
    }

    /// The next segment is created in the background.
    fn wait_for_spare(&self) {
        let started = Instant::now();
        while !self.dir.join("spare").exists() && started.elapsed() < SPARE_TIMEOUT {
            thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Creates a log of `READ_BYTES`, and closes it.
fn fill(dir: &Path, record: &[u8], stop: &StopSignal) -> Result<(), CliError> {
    let log = Options::new().durability(Durability::Buffered).open(dir)?;
    let mut batch = Batch::new();
    (0..BATCH).for_each(|_| batch.push(record));
    let batches = (READ_BYTES / batch.frame_bytes() as u64).clamp(1, READ_RECORDS / BATCH);
    for _ in 0..batches {
        if stop.received() {
            return Err(super::interrupted());
        }
        log.append(STREAM, &batch)?;
    }
    Ok(log.close()?)
}
