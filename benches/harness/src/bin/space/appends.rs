//! Appends while a backlog of half-live segments is compacted.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::{LogArgs, MIB};

/// Append before and after half of the log is deleted, and report the rate and the latency
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Size of the log before the measurement
    #[arg(long, default_value_t = 1024)]
    mebibytes: u64,
    /// Duration of each of the two measurements
    #[arg(long, default_value_t = 5)]
    seconds: u64,
}

pub(crate) fn run(target: &LogArgs, args: &Args) -> Result<()> {
    target.check_new()?;
    let log = target.open()?;
    // Slightly more than half is deleted, so that every segment reaches the default threshold.
    let half = |records| vec![[7; 2048]; records];
    for _ in 0..args.mebibytes {
        log.stream("kept").append(half(250))?;
        log.stream("deleted").append(half(262))?;
    }
    let records = target.records();
    let stream = log.stream("measured");
    let measure = |name: &str| {
        let end = Instant::now() + Duration::from_secs(args.seconds);
        let mut latencies = Vec::new();
        while let start = Instant::now()
            && start < end
        {
            stream.append(&records)?;
            latencies.push(start.elapsed());
        }
        latencies.sort_unstable();
        let rate = latencies.len() as u64 / args.seconds.max(1);
        let p99 = latencies.get(latencies.len() * 99 / 100).map_or(0, Duration::as_micros);
        println!("| {name} | {rate} | {p99} | {} |", log.stats().compaction.freed_bytes / MIB);
        anyhow::Ok(())
    };
    println!("| | Appends per second | p99, µs | MiB freed |\n|---|--:|--:|--:|");
    measure("Before")?;
    log.stream("deleted").delete()?;
    measure("Compacting")
}
