//! Many streams that are written at a steady rate, under a limit on their size or age.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use stratalog::{Log, Retention, StreamId};

use crate::{LogArgs, MIB, used_bytes};

const PRODUCERS: u64 = 8;

/// The run is reported in this many parts, to show whether the space grows.
const PARTS: u32 = 3;

/// Append to random streams under a retention limit, and report the peak of the used space in each third of the time
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    streams: u64,
    /// MiB appended per second
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
    rate: u64,
    /// Limit the age of the records to this many seconds, instead of the size of the log to 256 MiB
    #[arg(long, value_name = "SECONDS")]
    max_age: Option<u64>,
    #[arg(long, default_value_t = 180)]
    seconds: u64,
}

pub(crate) fn run(target: &LogArgs, args: &Args) -> Result<()> {
    target.check_new()?;
    let baseline = used_bytes(&target.dir)?;
    let retention = match args.max_age {
        Some(seconds) => Retention::new().max_age(Duration::from_secs(seconds)),
        None => Retention::new().max_log_bytes(256 * MIB),
    };
    let log = target.options().retention_up_to_cursors(retention).open(&target.dir)?;
    println!(
        "| Seconds | MiB per second | Peak of unpurged records, MiB | Peak of used space | p99 of appends, ms |"
    );
    println!("|--:|--:|--:|--:|--:|");
    let length = Duration::from_secs(args.seconds) / PARTS;
    for part in 1..=PARTS {
        let mut peak_unpurged = 0;
        let mut peak_used = 0;
        let start = Instant::now();
        let mut latencies = thread::scope(|scope| {
            let spawn = |_| scope.spawn(|| produce(&log, target, args, start + length));
            let producers: Vec<_> = (0..PRODUCERS).map(spawn).collect();
            while !producers.iter().all(|producer| producer.is_finished()) {
                let stats = log.stats();
                let unpurged = stats.commits.records.saturating_sub(stats.retention.purged_records);
                peak_unpurged = peak_unpurged.max(unpurged * target.record_bytes as u64);
                peak_used = peak_used.max(used_bytes(&target.dir)?.saturating_sub(baseline));
                thread::sleep(Duration::from_millis(20));
            }
            let results = producers
                .into_iter()
                .map(|producer| producer.join().map_err(|_| anyhow!("a producer panicked"))?);
            results.collect::<Result<Vec<_>>>()
        })?
        .concat();
        latencies.sort_unstable();
        let rate =
            (latencies.len() as u64 * target.batch_bytes() / MIB) as f64 / start.elapsed().as_secs_f64();
        let p99 = latencies.get(latencies.len() * 99 / 100).map_or(0.0, Duration::as_secs_f64) * 1e3;
        let seconds = (length * part).as_secs();
        println!("| {seconds} | {rate:.0} | {} | {} | {p99:.2} |", peak_unpurged / MIB, peak_used / MIB);
    }
    let error = log.stats().background_error;
    ensure!(error.is_none(), "maintenance has failed: {}", error.unwrap_or_default());
    Ok(())
}

/// Appends one producer's share of the rate until `end`, and returns the latencies.
fn produce(log: &Log, target: &LogArgs, args: &Args, end: Instant) -> Result<Vec<Duration>> {
    let records = target.records();
    let interval =
        Duration::from_secs_f64((PRODUCERS * target.batch_bytes()) as f64 / (args.rate * MIB) as f64);
    let mut latencies = Vec::new();
    let mut next = Instant::now() + interval.mul_f64(fastrand::f64());
    while next.max(Instant::now()) < end {
        thread::sleep(next.saturating_duration_since(Instant::now()));
        let stream = log.stream(StreamId::from_u128(fastrand::u64(1..=args.streams).into()));
        let start = Instant::now();
        stream.append(&records)?;
        latencies.push(start.elapsed());
        next += interval;
    }
    Ok(latencies)
}
