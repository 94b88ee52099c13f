//! Prints how ingest through `subscribe_all` depends on the number of collections, as a Markdown table. Linux only.

use std::hint::black_box;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use std::{env, fs, thread};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Parser;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use stratalog::ingest::{Ingest, OperationRecord, Subscriptions};
use stratalog::{Start, SubscribeOptions};
use stratalog_compare::{quantile, sample};

const PRODUCERS: u64 = 16;
const BATCH_RECORDS: usize = 10;

/// Measure 16 producers that submit batches of 10 real records to random collections.
#[derive(Debug, Parser)]
struct Args {
    /// Directory for temporary data, on the disk to measure
    dir: PathBuf,
    /// Numbers of collections
    #[arg(long, value_delimiter = ',', default_value = "1,1000,10000,100000", value_parser = clap::value_parser!(u32).range(1..))]
    collections: Vec<u32>,
    /// Number of interleaved rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Duration of one measurement
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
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
}

/// Subscribes with a cursor, and adds the delay of each batch to `delays`.
fn subscribe(ingest: &Ingest, delays: Arc<Mutex<Vec<f64>>>) -> Result<Subscriptions> {
    let options = SubscribeOptions::new().start(Start::cursor("indexer")).purge(true);
    Ok(ingest.subscribe_all(options, move |_, entries| {
        let now = SystemTime::UNIX_EPOCH.elapsed()?.as_micros() as i64;
        // A collection starts with a single record, so this finds the last record of each batch.
        let batches = entries.iter().filter(|entry| entry.log_offset.0 % BATCH_RECORDS as u64 == 1);
        delays.lock().extend(batches.map(|entry| (now - entry.unix_micros) as f64 / 1e3));
        entries.iter().for_each(|entry| _ = black_box(entry.record.to_record()));
        Ok(())
    })?)
}

/// Submits batches until `end`, and returns the number of records.
fn produce(
    ingest: &Ingest,
    names: &[String],
    records: &[OperationRecord],
    seed: u64,
    end: Instant,
) -> Result<usize> {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut count = 0;
    while Instant::now() < end {
        let batch = &records[random.usize(..records.len() - BATCH_RECORDS)..][..BATCH_RECORDS];
        ingest.submit_embeddings(names[random.usize(..names.len())].as_str(), batch)?;
        count += BATCH_RECORDS;
    }
    Ok(count)
}

/// Blocks until the consumer has received `batches` batches.
fn drain(delays: &Mutex<Vec<f64>>, batches: usize) {
    while delays.lock().len() < batches {
        thread::sleep(Duration::from_millis(1));
    }
}

/// Returns the anonymous resident memory of this process, which excludes the log's mapped files.
fn memory_mebibytes() -> Result<f64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let field = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB"));
    Ok(field.context("the process status lacks RssAnon")?.trim().parse::<f64>()? / 1024.0)
}

fn measure(args: &Args, records: &[OperationRecord], collections: u32) -> Result<Measurement> {
    let dir = tempfile::tempdir_in(&args.dir)?;
    let ingest = Ingest::open(dir.path())?;
    let names: Vec<_> = (0..collections).map(|n| format!("tenant-{n}")).collect();
    let delays = Arc::new(Mutex::new(Vec::new()));
    let consumer = subscribe(&ingest, Arc::clone(&delays))?;
    for name in &names {
        drop(ingest.collection(name).submit(&[OperationRecord::delete("first")])?);
    }
    ingest.sync()?;
    drain(&delays, names.len());
    delays.lock().clear();

    let start = Instant::now();
    let end = start + Duration::from_secs(args.seconds);
    let count = thread::scope(|scope| {
        let (ingest, names) = (&ingest, &names);
        let spawn = |seed| scope.spawn(move || produce(ingest, names, records, seed, end));
        let threads: Vec<_> = (0..PRODUCERS).map(spawn).collect();
        let counts =
            threads.into_iter().map(|thread| thread.join().map_err(|_| anyhow!("a producer panicked"))?);
        counts.sum::<Result<usize>>()
    })?;
    drain(&delays, count / BATCH_RECORDS);
    let records_per_second = count as f64 / start.elapsed().as_secs_f64();
    let memory_mebibytes = memory_mebibytes()?;

    // This waits for the last advances of the cursors, and for their purges.
    drop(consumer);
    let is_purged = ingest.collections()?.iter().all(|info| info.status.log_offsets.is_empty());
    ensure!(is_purged, "the consumer has left records in the log");
    ingest.close()?;
    let delays = std::mem::take(&mut *delays.lock());
    let median_millis = quantile(delays.clone(), 0.5);
    Ok(Measurement {
        records_per_second,
        median_millis,
        p99_millis: quantile(delays, 0.99),
        memory_mebibytes,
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

fn main() -> Result<()> {
    let args = Args::parse();
    if let Some(collections) = args.child {
        println!("{}", serde_json::to_string(&measure(&args, &sample::records()?, collections)?)?);
        return Ok(());
    }
    let round = |_| args.collections.iter().copied().map(measure_in_child).collect();
    let rounds: Vec<Vec<_>> = (0..args.rounds).map(round).collect::<Result<_>>()?;
    let median = |value: &dyn Fn(&Vec<Measurement>) -> f64| quantile(rounds.iter().map(value).collect(), 0.5);
    println!("| Collections | Records/s | Ratio to the first row | Delay, ms | p99 | Memory, MiB |");
    println!("|--:|--:|--:|--:|--:|--:|");
    for (row, collections) in args.collections.iter().enumerate() {
        let rate = median(&|round| round[row].records_per_second);
        let ratio = median(&|round| round[row].records_per_second / round[0].records_per_second);
        let delay = median(&|round| round[row].median_millis);
        let p99 = median(&|round| round[row].p99_millis);
        let memory = median(&|round| round[row].memory_mebibytes);
        println!("| {collections} | {rate:.0} | {ratio:.2} | {delay:.1} | {p99:.1} | {memory:.0} |");
    }
    Ok(())
}
