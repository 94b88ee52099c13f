//! Prints the rate of durable producers beside a consumer that saves its cursor and purges, as a Markdown table.

use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use clap::Parser;
use parking_lot::Mutex;
use stratalog::{Batch, Log, Record, Start, Stream, SubscribeOptions};
use stratalog_compare::quantile;

const RECORD_BYTES: usize = 2048;
const DURATION: Duration = Duration::from_secs(1);

/// The consumer's `linger`, or `None` for no consumer.
const CONSUMERS: [Option<Duration>; 4] =
    [None, Some(Duration::ZERO), Some(Duration::from_millis(2)), Some(Duration::from_millis(20))];

/// Measure producers with and without a consumer.
#[derive(Debug, Parser)]
struct Args {
    /// Directory for temporary data, on the disk to measure
    dir: PathBuf,
    /// Number of interleaved rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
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

/// Returns the records per second, and the median and p99 of the milliseconds from append to delivery.
fn measure(args: &Args, producers: usize, records: usize, linger: Option<Duration>) -> Result<[f64; 3]> {
    let dir = tempfile::tempdir_in(&args.dir)?;
    let stream = Log::open(&dir)?.stream("queue");
    let start = Instant::now();
    let delays = Arc::new(Mutex::new(Vec::new()));
    let subscribe = |linger| {
        let options = SubscribeOptions::new().start(Start::cursor("consumer")).purge(true);
        let delays = Arc::clone(&delays);
        stream.subscribe(options.linger(linger), move |records: &[Record]| {
            let now = start.elapsed().as_secs_f64();
            let times = records.iter().filter_map(|record| record.payload.first_chunk());
            delays.lock().extend(times.map(|time| (now - f64::from_le_bytes(*time)) * 1e3));
            Ok(())
        })
    };
    let subscription = linger.map(subscribe).transpose()?;
    let count = thread::scope(|scope| {
        let threads: Vec<_> =
            (0..producers).map(|_| scope.spawn(|| produce(&stream, records, start))).collect();
        let counts =
            threads.into_iter().map(|thread| thread.join().map_err(|_| anyhow!("a producer panicked")));
        counts.map(|count| Ok(count??)).sum::<Result<usize>>()
    })?;
    let rate = count as f64 / start.elapsed().as_secs_f64();
    if let Some((subscription, last)) = subscription.zip(stream.stats()) {
        subscription.wait_for(last.last_seq_id, None)?;
    }
    let delays = std::mem::take(&mut *delays.lock());
    Ok([rate, quantile(delays.clone(), 0.5), quantile(delays, 0.99)])
}

fn main() -> Result<()> {
    let args = Args::parse();
    println!(
        "| Producers | Batch | `linger` | Records per second | Ratio | Delay, ms | p99 |\n|--:|--:|---|--:|--:|--:|--:|"
    );
    for (producers, records) in [(1, 1), (16, 1), (1, 100)] {
        let round = |_| CONSUMERS.iter().map(|linger| measure(&args, producers, records, *linger)).collect();
        let rounds = (0..args.rounds).map(round).collect::<Result<Vec<Vec<_>>>>()?;
        for (index, linger) in CONSUMERS.iter().enumerate().skip(1) {
            let median =
                |value: &dyn Fn(&Vec<[f64; 3]>) -> f64| quantile(rounds.iter().map(value).collect(), 0.5);
            let [rate, delay, p99] = [0, 1, 2].map(|k| median(&|round| round[index][k]));
            let ratio = median(&|round| round[index][0] / round[0][0]);
            let linger = linger.unwrap_or_default();
            println!(
                "| {producers} | {records} | {linger:?} | {rate:.0} | {ratio:.2} | {delay:.2} | {p99:.1} |"
            );
        }
    }
    Ok(())
}
