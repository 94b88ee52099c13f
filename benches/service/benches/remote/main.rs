//! Measures a consumer of many tenants across a network, beside Redis Streams, and its cost to producers on PostgreSQL.
//!
//! The first table needs `redis-server`, and the second one needs `src/postgres/cluster --one`.
#![allow(clippy::unwrap_used)]

mod outbox;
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

use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Parser;

use crate::queue::{LogQueue, PRODUCERS, Queue, RedisQueue, Sink};
use crate::support::median;

/// The number of tenants and the round trip in milliseconds.
const NETWORK_CASES: [(usize, u64); 3] = [(10_000, 2), (1_000, 20), (1, 20)];
const POSTGRES_TENANTS: usize = 1_000;
/// A client of PostgreSQL polls up to a second apart, so a short load would understate its share.
const POSTGRES_DURATION: Duration = Duration::from_secs(10);
/// The length of a load across the network.
const DURATION: Duration = Duration::from_secs(3);
/// The interval between the records whose delay is measured.
const PERIOD: Duration = Duration::from_millis(1);
/// The time that a consumer gets to save the cursors of its start.
const PAUSE: Duration = Duration::from_millis(500);

/// Measure a remote consumer of many tenants.
#[derive(Parser)]
struct Args {
    /// Number of interleaved rounds
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Passed by `cargo bench`. Without it, nothing is measured
    #[arg(long, hide = true)]
    bench: bool,
}

/// Appends the records 0, 1, 2 and so on while `admit` accepts their number. Returns how many it has appended.
fn produce(queue: &dyn Queue, tenants: usize, admit: impl Fn(usize) -> bool + Sync) -> Result<usize> {
    let run = |producer: usize| -> Result<usize> {
        let numbers = (producer..).step_by(PRODUCERS).take_while(|number| admit(*number));
        numbers.map(|number| queue.append(producer, number % tenants).map(|()| 1)).sum()
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..PRODUCERS).map(|producer| scope.spawn(move || run(producer))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    })
}

/// Returns the seconds until a new consumer has one record of each tenant, and then its median delay in milliseconds.
fn start_and_delay(queue: &mut dyn Queue, tenants: usize, round_trip: Duration) -> Result<[f64; 2]> {
    produce(queue, tenants, |number| number < tenants)?;
    let sink = Sink::default();
    let start = Instant::now();
    queue.consume(round_trip, sink.clone())?;
    sink.take(tenants)?;
    let seconds = start.elapsed().as_secs_f64();

    let start = Instant::now() + PAUSE;
    let count = produce(queue, tenants, |number| {
        let due = PERIOD * number as u32;
        thread::sleep((start + due).saturating_duration_since(Instant::now()));
        due < DURATION
    })?;
    Ok([seconds, median(sink.take(count)?)])
}

/// Returns the producers' records per second alone and beside a consumer, the ratio of the two, the share that the
/// consumer has received when they stop, and its median delay in milliseconds.
fn cost_to_producers(queue: &mut dyn Queue) -> Result<[f64; 5]> {
    let load = |queue: &dyn Queue| {
        let start = Instant::now();
        let count = produce(queue, POSTGRES_TENANTS, |_| start.elapsed() < POSTGRES_DURATION)?;
        anyhow::Ok((count, count as f64 / start.elapsed().as_secs_f64()))
    };
    produce(queue, POSTGRES_TENANTS, |number| number < POSTGRES_TENANTS)?;
    let (count, alone) = load(queue)?;
    let sink = Sink::default();
    queue.consume(Duration::ZERO, sink.clone())?;
    sink.take(POSTGRES_TENANTS + count)?;
    thread::sleep(PAUSE);
    let (count, beside) = load(queue)?;
    let share = sink.len() as f64 / count as f64;
    Ok([alone, beside, beside / alone, share, median(sink.take(count)?)])
}

/// Returns the median of each value over all rounds.
fn medians<const N: usize>(rounds: u16, measure: impl Fn(u16) -> Result<[f64; N]>) -> Result<[f64; N]> {
    let rounds: Vec<_> = (0..rounds).map(measure).collect::<Result<_>>()?;
    Ok(std::array::from_fn(|index| median(rounds.iter().map(|round| round[index]).collect())))
}

fn compare_with_redis(rounds: u16) -> Result<()> {
    println!(
        "| Tenants | Round trip, ms | Start, s | Redis | Delay, ms | Redis |\n|--:|--:|--:|--:|--:|--:|"
    );
    for (tenants, millis) in NETWORK_CASES {
        let measure = |queue: &mut dyn Queue| start_and_delay(queue, tenants, Duration::from_millis(millis));
        let [start, redis_start, delay, redis_delay] = medians(rounds, |_| {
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

fn measure_postgres(rounds: u16) -> Result<()> {
    println!(
        "\n| PostgreSQL | Records/s alone | With the consumer | Ratio | Share consumed | Delay, ms | Outbox |"
    );
    println!("|---|--:|--:|--:|--:|--:|--:|");
    for (label, is_direct) in [("Directly", true), ("Behind the service", false)] {
        let [alone, beside, ratio, share, delay, outbox] = medians(rounds, |round| {
            let outbox = outbox::rate(POSTGRES_TENANTS, POSTGRES_DURATION)?;
            let location =
                support::postgres_log(&format!("remote_{}_{is_direct}_{round}", std::process::id())).unwrap();
            let mut queue = if is_direct {
                LogQueue::on_postgres(&location)
            } else {
                LogQueue::behind_service(&location)?
            };
            let [alone, beside, ratio, share, delay] = cost_to_producers(&mut queue)?;
            Ok([alone, beside, ratio, share, delay, outbox])
        })?;
        println!(
            "| {label} | {alone:.0} | {beside:.0} | {ratio:.2} | {share:.2} | {delay:.0} | {outbox:.0} |"
        );
    }
    Ok(())
}

fn main() -> Result<()> {
    support::serve_if_replica();
    let args = Args::parse();
    if !args.bench {
        return Ok(());
    }
    compare_with_redis(args.rounds)?;
    if support::postgres_log("").is_some() {
        measure_postgres(args.rounds)?;
    }
    Ok(())
}
