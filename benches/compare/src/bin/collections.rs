//! Prints how ingest through `subscribe_all` depends on the number of collections, as a Markdown table. Linux only.

use std::hint::black_box;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};
use std::{env, fs, thread};

use anyhow::{Context, Result, anyhow, ensure};
use clap::{Parser, value_parser};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use stratalog::ingest::{Ingest, OperationRecord, Subscriptions};
use stratalog::{Start, SubscribeOptions};
use stratalog_bench::ingest::RECORD_BYTES;
use stratalog_bench::{Metric, Sample, write_csv};
use stratalog_compare::{quantile, sample};

const BATCH_RECORDS: usize = 10;
const CHECKPOINTS: usize = 9;
/// The time for which the producers run after each checkpoint, so that its effects have ended before the next.
const CHECKPOINT_PAUSE: Duration = Duration::from_millis(50);

/// Measure producers that submit batches of 10 real records to random collections.
#[derive(Debug, Parser)]
struct Args {
    /// Directory for temporary data, on the disk to measure
    dir: PathBuf,
    /// Numbers of collections
    #[arg(long, value_delimiter = ',', default_value = "1,1000,10000,100000", value_parser = value_parser!(u32).range(1..))]
    collections: Vec<u32>,
    /// Number of threads that submit batches
    #[arg(long, default_value_t = 16, value_parser = value_parser!(u16).range(1..))]
    producers: u16,
    /// Number of interleaved rounds
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u16).range(1..))]
    rounds: u16,
    /// Duration of one measurement
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
    /// Records to submit before the measurement. After the default, even a log with 100,000 collections recycles its files.
    #[arg(long, default_value_t = 500_000)]
    warm_up_records: usize,
    /// Time for which each callback sleeps
    #[arg(long, default_value_t = 0)]
    sink_millis: u64,
    /// Write the rounds to this file
    #[arg(long)]
    csv: Option<PathBuf>,
    /// Make one measurement with this number of collections, and print it as JSON
    #[arg(long, hide = true)]
    child: Option<u32>,
}

/// The result of one run. The delays are from the append of a batch to its delivery.
#[derive(Serialize, Deserialize)]
struct Measurement {
    records_per_second: f64,
    median_millis: f64,
    p99_millis: f64,
    memory_mebibytes: f64,
    /// The log's threads, without those of this program.
    threads: f64,
    /// The longest append beside a checkpoint, as the median of several checkpoints.
    stall_millis: f64,
}

/// Subscribes with a cursor, and adds the delay of each batch to `delays`.
fn subscribe(ingest: &Ingest, sink_time: Duration, delays: Arc<Mutex<Vec<f64>>>) -> Result<Subscriptions> {
    let options = SubscribeOptions::new().start(Start::cursor("indexer")).purge(true);
    Ok(ingest.subscribe_all(options, move |_, entries| {
        let now = SystemTime::UNIX_EPOCH.elapsed()?.as_micros() as i64;
        // A collection starts with a single record, so this finds the last record of each batch.
        let batches = entries.iter().filter(|entry| entry.log_offset.0 % BATCH_RECORDS as u64 == 1);
        delays.lock().extend(batches.map(|entry| (now - entry.unix_micros) as f64 / 1e3));
        entries.iter().for_each(|entry| _ = black_box(entry.record.to_record()));
        thread::sleep(sink_time);
        Ok(())
    })?)
}

/// The threads that submit batches, and what they have observed.
struct Producers<'a> {
    count: u16,
    ingest: &'a Ingest,
    names: &'a [String],
    records: &'a [OperationRecord],
    batches: AtomicUsize,
    longest_micros: AtomicU64,
    is_stopped: AtomicBool,
}

impl<'a> Producers<'a> {
    fn new(count: u16, ingest: &'a Ingest, names: &'a [String], records: &'a [OperationRecord]) -> Self {
        let (batches, longest_micros, is_stopped) = Default::default();
        Producers { count, ingest, names, records, batches, longest_micros, is_stopped }
    }

    /// Submits batches for as long as `observe` runs.
    fn run_during<T>(&self, observe: impl FnOnce() -> Result<T>) -> Result<T> {
        self.is_stopped.store(false, Ordering::Relaxed);
        thread::scope(|scope| {
            let threads: Vec<_> = (0..self.count).map(|_| scope.spawn(|| self.produce())).collect();
            let result = observe();
            self.is_stopped.store(true, Ordering::Relaxed);
            for thread in threads {
                thread.join().map_err(|_| anyhow!("a producer panicked"))??;
            }
            result
        })
    }

    fn produce(&self) -> Result<()> {
        while !self.is_stopped.load(Ordering::Relaxed) {
            let batch =
                &self.records[fastrand::usize(..self.records.len() - BATCH_RECORDS)..][..BATCH_RECORDS];
            let name = self.names[fastrand::usize(..self.names.len())].as_str();
            let start = Instant::now();
            let result = self.ingest.submit_embeddings(name, batch);
            result.inspect_err(|_| self.is_stopped.store(true, Ordering::Relaxed))?;
            self.longest_micros.fetch_max(start.elapsed().as_micros() as u64, Ordering::Relaxed);
            self.batches.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Blocks until `count` batches have been submitted, or a producer has failed.
    fn wait_for_batches(&self, count: usize) {
        while self.batches.load(Ordering::Relaxed) < count && !self.is_stopped.load(Ordering::Relaxed) {
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns the number of batches that have been submitted since the last call.
    fn take_batches(&self) -> usize {
        self.batches.swap(0, Ordering::Relaxed)
    }

    /// Writes a checkpoint, and returns the duration in milliseconds of the longest append beside it.
    fn measure_stall(&self) -> Result<f64> {
        self.longest_micros.store(0, Ordering::Relaxed);
        self.ingest.log().context("the log is not local")?.checkpoint()?;
        thread::sleep(CHECKPOINT_PAUSE);
        Ok(self.longest_micros.load(Ordering::Relaxed) as f64 / 1e3)
    }
}

/// Blocks until the consumer has received `batches` batches, and returns their delays.
fn drain(delays: &Mutex<Vec<f64>>, batches: usize) -> Vec<f64> {
    while delays.lock().len() < batches {
        thread::sleep(Duration::from_millis(1));
    }
    std::mem::take(&mut *delays.lock())
}

/// Returns a number from the status of this process.
fn process_status(field: &str) -> Result<f64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let value = status.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next());
    Ok(value.with_context(|| format!("the process status lacks {field}"))?.parse()?)
}

fn measure(args: &Args, records: &[OperationRecord], collections: u32) -> Result<Measurement> {
    let dir = tempfile::tempdir_in(&args.dir)?;
    let ingest = Ingest::open(dir.path())?;
    let names: Vec<_> = (0..collections).map(|n| format!("tenant-{n}")).collect();
    let delays = Arc::new(Mutex::new(Vec::new()));
    let consumer = subscribe(&ingest, Duration::from_millis(args.sink_millis), Arc::clone(&delays))?;
    for name in &names {
        drop(ingest.collection(name).submit(&[OperationRecord::delete("first")])?);
    }
    ingest.sync()?;
    drain(&delays, names.len());

    let producers = Producers::new(args.producers, &ingest, &names, records);
    producers.run_during(|| {
        producers.wait_for_batches(args.warm_up_records / BATCH_RECORDS);
        Ok(())
    })?;
    drain(&delays, producers.take_batches());

    let start = Instant::now();
    let threads = producers.run_during(|| {
        thread::sleep(Duration::from_secs(args.seconds));
        process_status("Threads:")
    })?;
    let batches = producers.take_batches();
    let measured_delays = drain(&delays, batches);
    let records_per_second = (batches * BATCH_RECORDS) as f64 / start.elapsed().as_secs_f64();
    // Anonymous memory excludes the log's mapped files.
    let memory_mebibytes = process_status("RssAnon:")? / 1024.0;

    let stalls = producers.run_during(|| (0..CHECKPOINTS).map(|_| producers.measure_stall()).collect())?;
    drain(&delays, producers.take_batches());

    // This waits for the last advances of the cursors, and for their purges.
    drop(consumer);
    let is_purged = ingest.collections()?.iter().all(|info| info.status.log_offsets.is_empty());
    ensure!(is_purged, "the consumer has left records in the log");
    ingest.close()?;
    Ok(Measurement {
        records_per_second,
        median_millis: quantile(measured_delays.clone(), 0.5),
        p99_millis: quantile(measured_delays, 0.99),
        memory_mebibytes,
        threads: threads - f64::from(args.producers) - 1.0,
        stall_millis: quantile(stalls, 0.5),
    })
}

/// Measures in a new process, which has none of the memory of earlier measurements.
fn measure_in_child(collections: u32) -> Result<Measurement> {
    eprintln!("measuring {collections} collections");
    let mut command = Command::new(env::current_exe()?);
    command.arg(format!("--child={collections}")).args(env::args_os().skip(1));
    let output = command.stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "the measurement ended with {}", output.status);
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// Returns the samples of `rounds`, each of which has a measurement for every number of collections.
fn samples(args: &Args, rounds: &[Vec<Measurement>]) -> Vec<Sample> {
    let sink = if args.sink_millis > 0 { "-slow-sink" } else { "" };
    let producers = if args.producers == 1 { "-one-producer" } else { "" };
    let mut samples = Vec::new();
    for (round, runs) in rounds.iter().enumerate() {
        for (collections, run) in args.collections.iter().zip(runs) {
            let metrics = [
                (Metric::Rate, run.records_per_second),
                (Metric::DeliveryP50Micros, run.median_millis * 1e3),
                (Metric::DeliveryP99Micros, run.p99_millis * 1e3),
                (Metric::StallMicros, run.stall_millis * 1e3),
                (Metric::MemoryMib, run.memory_mebibytes),
                (Metric::Threads, run.threads),
            ];
            let name = format!("collections-{collections}{sink}{producers}");
            samples.extend(Sample::of_round(&name, RECORD_BYTES, "stratalog", round, metrics));
        }
    }
    samples
}

fn main() -> Result<()> {
    let args = Args::parse();
    if let Some(collections) = args.child {
        println!("{}", serde_json::to_string(&measure(&args, &sample::records()?, collections)?)?);
        return Ok(());
    }
    let round = |_| args.collections.iter().copied().map(measure_in_child).collect();
    let rounds: Vec<Vec<_>> = (0..args.rounds).map(round).collect::<Result<_>>()?;
    let median = |value: &dyn Fn(&Vec<Measurement>) -> f64| quantile(rounds.iter().map(value).collect(), 0.5);
    println!(
        "| Collections | Records/s | Ratio to the first row | Delay, ms | p99 | Memory, MiB | Threads | Stall, ms |"
    );
    println!("|--:|--:|--:|--:|--:|--:|--:|--:|");
    for (row, collections) in args.collections.iter().enumerate() {
        let rate = median(&|round| round[row].records_per_second);
        let ratio = median(&|round| round[row].records_per_second / round[0].records_per_second);
        let delay = median(&|round| round[row].median_millis);
        let p99 = median(&|round| round[row].p99_millis);
        let memory = median(&|round| round[row].memory_mebibytes);
        let threads = median(&|round| round[row].threads);
        let stall = median(&|round| round[row].stall_millis);
        println!(
            "| {collections} | {rate:.0} | {ratio:.2} | {delay:.1} | {p99:.1} | {memory:.0} | {threads} | {stall:.1} |"
        );
    }
    args.csv.as_ref().map_or(Ok(()), |path| write_csv(path, &samples(&args, &rounds)))
}
