//! Prints the rate of durable producers beside a consumer that saves its cursor and purges, as a Markdown table.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use clap::Parser;
use parking_lot::Mutex;
use stratalog::storage::DiskStorage;
use stratalog::{Batch, Log, Options, Record, Start, Stream, SubscribeOptions};
use stratalog_bench::{Metric, Sample, write_csv};
use stratalog_compare::{compare, interleave, quantile};
use testkit::wrapped::{SlowSyncs, WrappedStorage};

const RECORD_BYTES: usize = 2048;
const DURATION: Duration = Duration::from_secs(2);

/// A workload, which runs with and without its consumer.
#[derive(Clone, Copy)]
struct Case {
    producers: usize,
    batch_records: usize,
    /// The time that is added to each sync, as on a network volume.
    sync_millis: u64,
    /// The time that the callback waits for its sink.
    callback_millis: u64,
}

const LONE_PRODUCER: Case = Case { producers: 1, batch_records: 1, sync_millis: 0, callback_millis: 0 };

const CASES: [Case; 5] = [
    LONE_PRODUCER,
    Case { sync_millis: 4, ..LONE_PRODUCER },
    Case { sync_millis: 4, callback_millis: 2, ..LONE_PRODUCER },
    Case { batch_records: 100, ..LONE_PRODUCER },
    Case { producers: 16, ..LONE_PRODUCER },
];

/// The result of one run. The delays are from the start of an append to the delivery of its records.
struct Measurement {
    records_per_second: f64,
    median_millis: f64,
    p99_millis: f64,
}

/// Measure producers with and without a consumer.
#[derive(Debug, Parser)]
struct Args {
    /// Directory for temporary data, on the disk to measure
    dir: PathBuf,
    /// Number of interleaved rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Write the rounds to this file
    #[arg(long)]
    csv: Option<PathBuf>,
}

/// Appends batches that start with the time of the call, and returns the number of records.
fn produce(stream: &Stream, records: usize, start: Instant) -> stratalog::Result<usize> {
    let mut payload = [7; RECORD_BYTES];
    let mut count = 0;
    while start.elapsed() < DURATION {
        payload[..8].copy_from_slice(&start.elapsed().as_secs_f64().to_le_bytes());
        stream.append(Batch::from_iter(std::iter::repeat_n(&payload, records)))?;
        count += records;
    }
    Ok(count)
}

fn open(dir: &Path, case: Case) -> stratalog::Result<Log> {
    if case.sync_millis == 0 {
        return Log::open(dir);
    }
    let syncs = SlowSyncs(Duration::from_millis(case.sync_millis));
    Options::new().open_storage(Arc::new(WrappedStorage::new(Arc::new(DiskStorage::existing(dir)?), syncs)))
}

fn measure(args: &Args, case: Case, has_consumer: bool) -> Result<Measurement> {
    let dir = tempfile::tempdir_in(&args.dir)?;
    let stream = open(dir.path(), case)?.stream("queue");
    let start = Instant::now();
    let delays = Arc::new(Mutex::new(Vec::new()));
    let subscribe = || {
        let options = SubscribeOptions::new().start(Start::cursor("consumer")).purge(true);
        let delays = Arc::clone(&delays);
        stream.subscribe(options, move |records: &[Record]| {
            let now = start.elapsed().as_secs_f64();
            let times = records.iter().filter_map(|record| record.payload.first_chunk());
            delays.lock().extend(times.map(|time| (now - f64::from_le_bytes(*time)) * 1e3));
            thread::sleep(Duration::from_millis(case.callback_millis));
            Ok(())
        })
    };
    let subscription = has_consumer.then(subscribe).transpose()?;
    let count = thread::scope(|scope| {
        let threads: Vec<_> = (0..case.producers)
            .map(|_| scope.spawn(|| produce(&stream, case.batch_records, start)))
            .collect();
        let counts =
            threads.into_iter().map(|thread| thread.join().map_err(|_| anyhow!("a producer panicked")));
        counts.map(|count| Ok(count??)).sum::<Result<usize>>()
    })?;
    let records_per_second = count as f64 / start.elapsed().as_secs_f64();
    if let Some((subscription, last)) = subscription.zip(stream.stats()) {
        subscription.wait_for(last.last_seq_id, None)?;
    }
    let delays = std::mem::take(&mut *delays.lock());
    let median_millis = quantile(delays.clone(), 0.5);
    Ok(Measurement { records_per_second, median_millis, p99_millis: quantile(delays, 0.99) })
}

fn main() -> Result<()> {
    let args = Args::parse();
    println!(
        "| Producers | Batch | Added to a sync, ms | Callback, ms | Records/s alone | With the consumer | Ratio | Delay, ms | p99 |"
    );
    println!("|--:|--:|--:|--:|--:|--:|--:|--:|--:|");
    let mut samples = Vec::new();
    for case @ Case { producers, batch_records, sync_millis, callback_millis } in CASES {
        let rounds = interleave(args.rounds, |has_consumer| measure(&args, case, has_consumer))?;
        let name = format!("{producers}-by-{batch_records}-sync-{sync_millis}-sink-{callback_millis}");
        for (round, runs) in rounds.iter().enumerate() {
            for (engine, run) in ["alone", "stratalog"].into_iter().zip(runs) {
                let rate = (Metric::Rate, run.records_per_second);
                samples.extend(Sample::of_round(&name, RECORD_BYTES, engine, round, [rate]));
            }
        }
        let rates = compare(&rounds, 0, |run| run.records_per_second);
        let delay = quantile(rounds.iter().map(|[_, run]| run.median_millis).collect(), 0.5);
        let p99 = quantile(rounds.iter().map(|[_, run]| run.p99_millis).collect(), 0.5);
        println!(
            "| {producers} | {batch_records} | {sync_millis} | {callback_millis} | {rates} | {delay:.2} | {p99:.1} |"
        );
    }
    args.csv.map_or(Ok(()), |path| write_csv(&path, &samples))
}
