//! Prints what purging costs the ingest of many collections, each with a subscription, as a Markdown table.

use std::hint::black_box;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, anyhow, ensure};
use clap::Parser;
use parking_lot::Mutex;
use stratalog::ingest::{Ingest, OperationRecord};
use stratalog::{Start, SubscribeOptions, Subscription};
use stratalog_compare::{compare, interleave, quantile, sample};

const PRODUCERS: u64 = 16;
const BATCH_RECORDS: usize = 10;

/// Measure 16 producers that submit batches of 10 real records to random collections.
#[derive(Debug, Parser)]
struct Args {
    /// Directory for temporary data, on the disk to measure
    dir: PathBuf,
    /// Numbers of collections
    #[arg(long, value_delimiter = ',', default_value = "1,1000,10000", value_parser = clap::value_parser!(u32).range(1..))]
    collections: Vec<u32>,
    /// Number of interleaved rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Duration of one measurement
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
}

/// The result of one run. The delays are from the append of a batch to its delivery.
struct Measurement {
    records_per_second: f64,
    median_millis: f64,
    p99_millis: f64,
}

/// Subscribes with a cursor, and adds the delay of each batch to `delays`.
fn subscribe(ingest: &Ingest, name: &str, purge: bool, delays: Arc<Mutex<Vec<f64>>>) -> Result<Subscription> {
    let options = SubscribeOptions::new().start(Start::cursor("indexer")).purge(purge);
    Ok(ingest.subscribe(name, options, move |entries| {
        let now = SystemTime::UNIX_EPOCH.elapsed()?.as_micros() as i64;
        let batches = entries.iter().step_by(BATCH_RECORDS);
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

fn measure(args: &Args, records: &[OperationRecord], collections: u32, purge: bool) -> Result<Measurement> {
    let dir = tempfile::tempdir_in(&args.dir)?;
    let ingest = Ingest::open(dir.path())?;
    let names: Vec<_> = (0..collections).map(|n| format!("tenant-{n}")).collect();
    let delays = Arc::new(Mutex::new(Vec::new()));
    let subscriptions = names.iter().map(|name| subscribe(&ingest, name, purge, Arc::clone(&delays)));
    let subscriptions = subscriptions.collect::<Result<Vec<_>>>()?;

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
    while subscriptions.iter().any(|subscription| subscription.status().lag_records > 0) {
        thread::sleep(Duration::from_millis(1));
    }
    let records_per_second = count as f64 / start.elapsed().as_secs_f64();

    for (name, subscription) in names.iter().zip(&subscriptions) {
        let collection = ingest.collection(name.as_str());
        subscription.wait_for(collection.stats()?.newest_seq_id, None)?;
        ensure!(
            !purge || collection.log_offsets()?.is_empty(),
            "{name} has consumed records that are not purged"
        );
    }
    ingest.close()?;
    let delays = std::mem::take(&mut *delays.lock());
    let median_millis = quantile(delays.clone(), 0.5);
    Ok(Measurement { records_per_second, median_millis, p99_millis: quantile(delays, 0.99) })
}

fn main() -> Result<()> {
    let args = Args::parse();
    let records = sample::records()?;
    println!(
        "| Collections | Records per second | Purging | Ratio | Delay, ms | Purging | Ratio | p99 | Purging | Ratio |"
    );
    println!("|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|");
    for &collections in &args.collections {
        let rounds = interleave(args.rounds, |purge| measure(&args, &records, collections, purge))?;
        let rate = compare(&rounds, 0, |run| run.records_per_second);
        let delay = compare(&rounds, 1, |run| run.median_millis);
        let p99 = compare(&rounds, 1, |run| run.p99_millis);
        println!("| {collections} | {rate} | {delay} | {p99} |");
    }
    Ok(())
}
