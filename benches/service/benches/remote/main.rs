//! Measures a consumer of many tenants across a network, beside Redis Streams, and many tenants on PostgreSQL.
//!
//! Under `src/postgres/cluster --one`, this measures PostgreSQL. Otherwise it compares with Redis, and needs `redis-server`.
#![allow(clippy::unwrap_used)]

mod outbox;
mod postgres;
mod proxy;
mod queue;
#[path = "../service/redis.rs"]
mod redis;
#[allow(dead_code, reason = "other benchmarks share the module")]
#[path = "../service/server.rs"]
mod server;
#[allow(dead_code, reason = "other benchmarks share the module")]
#[path = "../support/mod.rs"]
mod support;
mod sustained;
mod workload;

use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Parser;
use stratalog_bench::{Metric, Sample, write_csv};

use crate::queue::{LogQueue, PRODUCERS, Queue, RECORD_BYTES, RedisQueue, Sink, produce};
use crate::support::median;

/// The number of tenants and the round trip in milliseconds.
const NETWORK_CASES: [(usize, u64); 3] = [(10_000, 2), (1_000, 20), (1, 20)];
/// The length of a load across the network.
const DURATION: Duration = Duration::from_secs(3);
/// The interval between the records whose delay is measured.
const PERIOD: Duration = Duration::from_millis(1);
/// The time that a consumer gets to save the cursors of its start.
const PAUSE: Duration = Duration::from_millis(500);

/// Measure a remote consumer of many tenants.
#[derive(Parser)]
struct Args {
    /// Number of rounds
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Directory for the temporary data of the comparison with Redis, on the disk to measure
    #[arg(long, default_value = env!("CARGO_TARGET_TMPDIR"))]
    dir: PathBuf,
    /// Write the rounds to this file
    #[arg(long)]
    csv: Option<PathBuf>,
    #[command(flatten)]
    postgres: postgres::Options,
    /// Passed by `cargo bench`. Without it, nothing is measured
    #[arg(long, hide = true)]
    bench: bool,
}

/// Returns the seconds until a new consumer has one record of each tenant, and then its median delay in milliseconds.
fn start_and_delay(queue: &mut dyn Queue, tenants: usize, round_trip: Duration) -> Result<[f64; 2]> {
    produce(PRODUCERS, |producer, tenant| queue.append(producer, tenant), |number| number < tenants)?;
    let sink = Sink::default();
    let start = Instant::now();
    queue.consume(round_trip, sink.clone())?;
    sink.take(tenants)?;
    let seconds = start.elapsed().as_secs_f64();

    let start = Instant::now() + PAUSE;
    let append = |producer, number| queue.append(producer, number % tenants);
    let count = produce(PRODUCERS, append, |number| {
        let due = PERIOD * number as u32;
        thread::sleep((start + due).saturating_duration_since(Instant::now()));
        due < DURATION
    })?;
    Ok([seconds, median(sink.take(count)?)])
}

fn compare_with_redis(args: &Args) -> Result<Vec<Sample>> {
    println!(
        "| Tenants | Round trip, ms | Start, s | Redis | Delay, ms | Redis |\n|--:|--:|--:|--:|--:|--:|"
    );
    let mut samples = Vec::new();
    for (tenants, millis) in NETWORK_CASES {
        let name = format!("{tenants}-at-{millis}-ms");
        let mut measure = |engine, round, queue: &mut dyn Queue| {
            let [start, delay] = start_and_delay(queue, tenants, Duration::from_millis(millis))?;
            let metrics = [(Metric::Seconds, start), (Metric::DeliveryP50Micros, delay * 1e3)];
            samples.extend(Sample::of_round(&name, RECORD_BYTES, engine, round, metrics));
            anyhow::Ok([start, delay])
        };
        let mut rounds = Vec::new();
        for round in 0..args.rounds.into() {
            let dir = tempfile::tempdir_in(&args.dir)?;
            let log = dir.path().join("log");
            let [start, delay] =
                measure("stratalog", round, &mut LogQueue::behind_service(&log.to_string_lossy())?)?;
            let [redis_start, redis_delay] = measure("redis", round, &mut RedisQueue::start(dir.path())?)?;
            rounds.push([start, redis_start, delay, redis_delay]);
        }
        let [start, redis_start, delay, redis_delay] =
            std::array::from_fn(|index| median(rounds.iter().map(|round| round[index]).collect()));
        println!("| {tenants} | {millis} | {start:.2} | {redis_start:.2} | {delay:.1} | {redis_delay:.1} |");
    }
    Ok(samples)
}

fn main() -> Result<()> {
    support::serve_if_replica();
    let args = Args::parse();
    if !args.bench {
        return Ok(());
    }
    if let Some(workload) = args.postgres.round_of {
        return args.postgres.print_round(workload);
    }
    if let Some(rate) = args.postgres.sustain {
        return args.postgres.record_sizes(rate);
    }
    let samples = if args.postgres.only.is_empty() && support::postgres_log("").is_none() {
        compare_with_redis(&args)?
    } else {
        args.postgres.compare(args.rounds)?
    };
    args.csv.map_or(Ok(()), |path| write_csv(&path, &samples))
}
