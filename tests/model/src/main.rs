//! The model checker's command line.

use std::ops::Range;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, value_parser};
use stratalog_model::{Observer, Program, Stats, Violation, check, passthrough, run, shrink};

const SHRINK_TIME_LIMIT: Duration = Duration::from_secs(30);

/// A program normally finishes in a few milliseconds.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(30);

/// Checks the log against a model by running random programs on a simulated disk
#[derive(Parser)]
enum Command {
    /// Run programs until one violates a guarantee
    Check {
        /// Range of seeds to run [default: all, starting at 0]
        #[arg(long, value_name = "START..END", value_parser = parse_seeds)]
        seeds: Option<Range<u64>>,
        /// Time limit [default: 60, or unlimited with --seeds]
        #[arg(long, value_parser = value_parser!(u64).range(1..))]
        seconds: Option<u64>,
        /// Number of worker threads [default: one per core]
        #[arg(long, value_parser = value_parser!(u16).range(1..=1024))]
        threads: Option<u16>,
    },
    /// Run one program and shrink it if it fails
    Replay {
        /// Seed of the program
        #[arg(long)]
        seed: u64,
    },
}

fn main() -> ExitCode {
    match Command::parse() {
        Command::Check { seeds, seconds, threads } => {
            let time_limit = seconds.or(seeds.is_none().then_some(60)).map(Duration::from_secs);
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            let threads = threads.map_or(cores, usize::from);
            let observer = Observer {
                on_progress: &print_stats,
                timeout: PROGRAM_TIMEOUT,
                on_timeout: &exit_on_timeout,
            };
            let report = check(seeds.unwrap_or(0..u64::MAX), time_limit, threads, &passthrough, observer);
            print_stats(&report.stats, report.elapsed);
            report.failure.map_or(ExitCode::SUCCESS, |(seed, violation)| report_failure(seed, violation))
        }
        Command::Replay { seed } => match run(&Program::from_seed(seed), &passthrough) {
            (stats, Ok(())) => {
                println!("seed {seed}: passed ({} operations, {} crashes)", stats.operations, stats.crashes);
                ExitCode::SUCCESS
            }
            (_, Err(violation)) => report_failure(seed, violation),
        },
    }
}

fn parse_seeds(text: &str) -> Result<Range<u64>, &'static str> {
    text.split_once("..")
        .and_then(|(start, end)| Some(start.parse().ok()?..end.parse().ok()?))
        .filter(|range| !range.is_empty())
        .ok_or("must be a non-empty range such as 0..1000")
}

fn print_stats(stats: &Stats, elapsed: Duration) {
    let minutes = elapsed.as_secs_f64() / 60.0;
    println!(
        "{:.0} s: {} crashes, {} programs, {} operations, {} storage calls, \
         {} faults injected; {:.0} crashes per minute",
        elapsed.as_secs_f64(),
        stats.crashes,
        stats.programs,
        stats.operations,
        stats.calls,
        stats.faults,
        stats.crashes as f64 / minutes
    );
}

fn exit_on_timeout(seed: u64) {
    println!("seed {seed}: P10\n  the program timed out after {} s", PROGRAM_TIMEOUT.as_secs());
    println!("to reproduce: cargo run --release -p stratalog-model -- replay --seed {seed}");
    std::process::exit(1);
}

fn report_failure(seed: u64, violation: Violation) -> ExitCode {
    println!("seed {seed}: {violation}\nshrinking for up to {} s", SHRINK_TIME_LIMIT.as_secs());
    let (program, violation) = shrink(Program::from_seed(seed), violation, &passthrough, SHRINK_TIME_LIMIT);
    println!("smallest failing program:\n{program:#?}\n{violation}");
    println!("to reproduce: cargo run --release -p stratalog-model -- replay --seed {seed}");
    ExitCode::FAILURE
}
