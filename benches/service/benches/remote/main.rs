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

use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Parser;

use crate::queue::{LogQueue, PRODUCERS, Queue, RedisQueue, Sink, produce};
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

/// Returns the median of each value over all rounds.
fn medians<const N: usize>(rounds: u16, measure: impl Fn() -> Result<[f64; N]>) -> Result<[f64; N]> {
    let rounds: Vec<_> = (0..rounds).map(|_| measure()).collect::<Result<_>>()?;
    Ok(std::array::from_fn(|index| median(rounds.iter().map(|round| round[index]).collect())))
}

fn compare_with_redis(rounds: u16) -> Result<()> {
    println!(
        "| Tenants | Round trip, ms | Start, s | Redis | Delay, ms | Redis |\n|--:|--:|--:|--:|--:|--:|"
    );
    for (tenants, millis) in NETWORK_CASES {
        let measure = |queue: &mut dyn Queue| start_and_delay(queue, tenants, Duration::from_millis(millis));
        let [start, redis_start, delay, redis_delay] = medians(rounds, || {
            let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
            let [start, delay] =
                measure(&mut LogQueue::behind_service(&dir.path().join("log").to_string_lossy())?)?;
            let [redis_start, redis_delay] = measure(&mut RedisQueue::start(dir.path())?)?;
            Ok([start, redis_start, delay, redis_delay])
        })?;
        println!("| {tenants} | {millis} | {start:.2} | {redis_start:.2} | {delay:.1} | {redis_delay:.1} |");
    }
    Ok(())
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
    if args.postgres.only.is_empty() && support::postgres_log("").is_none() {
        return compare_with_redis(args.rounds);
    }
    args.postgres.compare(args.rounds)
}
