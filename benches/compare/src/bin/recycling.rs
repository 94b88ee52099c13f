//! Prints what recycling gains an ingest queue, as a Markdown table. Linux only.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Parser;
use stratalog::ingest::OperationRecord;
use stratalog_bench::ingest::{Pipeline, QueueConfig};
use stratalog_bench::log::{NO_RECYCLING, STRATALOG};
use stratalog_compare::device::Counters;
use stratalog_compare::{compare, interleave, sample};

const BATCH_RECORDS: usize = 100;

/// Measure the ingest of batches of 100 real records, with default options and without recycling.
#[derive(Debug, Parser)]
struct Args {
    /// Directory on a block device that nothing else writes to
    dir: PathBuf,
    /// Number of interleaved rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Duration of one measurement, which includes the time before the first file is reused
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
}

struct Measurement {
    records_per_second: f64,
    device_bytes_per_record: f64,
}

fn measure(args: &Args, records: &'static [OperationRecord], recycles: bool) -> Result<Measurement> {
    let dir = tempfile::tempdir_in(&args.dir)?;
    let engine = if recycles { STRATALOG } else { NO_RECYCLING };
    let pipeline = Pipeline::open(&engine, dir.path(), records, QueueConfig::default())?;

    let before = Counters::read(&args.dir)?;
    let start = Instant::now();
    let mut batches = 0;
    while start.elapsed() < Duration::from_secs(args.seconds) {
        pipeline.submit(0, batches, BATCH_RECORDS)?;
        batches += 1;
    }
    pipeline.drain()?;
    let elapsed = start.elapsed();
    let after = Counters::read(&args.dir)?;
    pipeline.close()?;

    let count = (batches * BATCH_RECORDS) as f64;
    Ok(Measurement {
        records_per_second: count / elapsed.as_secs_f64(),
        device_bytes_per_record: (after.written_bytes - before.written_bytes) as f64 / count,
    })
}

fn main() -> Result<()> {
    let args = Args::parse();
    let records = &*sample::records()?.leak();
    let rounds = interleave(args.rounds, |recycles| measure(&args, records, recycles))?;
    println!("| | `recycle(false)` | Default | Ratio |");
    println!("|---|--:|--:|--:|");
    println!("| Records per second | {} |", compare(&rounds, 0, |run| run.records_per_second));
    println!("| Device bytes per record | {} |", compare(&rounds, 0, |run| run.device_bytes_per_record));
    Ok(())
}
