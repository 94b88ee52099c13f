//! A queue at full speed, beside a stream that is kept and a follower of that stream in another process.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use stratalog::Log;

use crate::{LogArgs, MIB, this_program, used_bytes};

/// Each round appends this much to the queue and purges it, and keeps one small record. Every segment is therefore pinned.
const ROUND_BYTES: u64 = 4 * MIB;
const KEPT_BYTES: usize = 200;

/// The run is reported in this many parts, to show whether the space grows.
const PARTS: u32 = 5;

/// Append and purge at full speed, and report the peak of the used space in each fifth of the time
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[arg(long, default_value_t = 300)]
    seconds: u64,
    /// Write through the service at this address, which must serve the directory
    #[cfg(feature = "service")]
    #[arg(long, value_name = "URL")]
    service: Option<String>,
}

pub(crate) fn run(target: &LogArgs, args: &Args) -> Result<()> {
    let batches = ROUND_BYTES.div_ceil(target.batch_bytes());
    #[cfg(feature = "service")]
    if let Some(address) = &args.service {
        use stratalog::ingest::OperationRecord;

        ensure!(!target.buffered, "--buffered has no effect with --service; configure the service instead");
        let ingest = stratalog_client::connect(address)?;
        ensure!(ingest.collections()?.is_empty(), "the service has records; start it on a new directory");
        let record = |bytes: usize| OperationRecord::upsert("id").embedding(vec![0.5_f32; bytes / 4]);
        let records = vec![record(target.record_bytes); target.batch];
        let queue = ingest.collection("queue");
        return measure(target, args, || {
            (0..batches).try_for_each(|_| queue.append(&records).map(drop))?;
            queue.purge(queue.stats()?.last_seq_id)?;
            ingest.collection("kept").append(&[record(KEPT_BYTES)])?;
            Ok(batches * target.batch_bytes())
        });
    }
    target.check_new()?;
    let log = target.open()?;
    let records = target.records();
    let queue = log.stream("queue");
    measure(target, args, || {
        (0..batches).try_for_each(|_| queue.append(&records).map(drop))?;
        queue.purge(log.committed())?;
        log.stream("kept").append([[1; KEPT_BYTES]])?;
        Ok(batches * target.batch_bytes())
    })
}

/// Repeats `round`, which returns the number of bytes that it has queued.
fn measure(target: &LogArgs, args: &Args, round: impl Fn() -> Result<u64>) -> Result<()> {
    let baseline = used_bytes(&target.dir)?;
    let mut follower = this_program()?.arg(&target.dir).arg("follow").stdin(Stdio::piped()).spawn()?;
    println!("| Seconds | MiB per second | Peak of used space, MiB | Files |\n|--:|--:|--:|--:|");
    let length = Duration::from_secs(args.seconds) / PARTS;
    for part in 1..=PARTS {
        let start = Instant::now();
        let mut bytes = 0;
        let mut peak = 0;
        while start.elapsed() < length {
            bytes += round()?;
            peak = peak.max(used_bytes(&target.dir)?.saturating_sub(baseline));
        }
        let rate = (bytes / MIB) as f64 / start.elapsed().as_secs_f64();
        let files = target.dir.read_dir()?.count();
        println!("| {} | {rate:.0} | {} | {files} |", (length * part).as_secs(), peak / MIB);
    }
    // This closes its standard input first.
    ensure!(follower.wait()?.success(), "the follower has failed");
    Ok(())
}

/// Reads the kept stream until standard input is closed, and checks that no record is missing.
pub(crate) fn follow(dir: &Path) -> Result<()> {
    let input = std::thread::spawn(|| std::io::stdin().lines().count());
    let log = Log::open_read_only(dir)?;
    let mut reader = log.stream("kept").read(..)?;
    let mut count = 0;
    while !input.is_finished() {
        if let Some(record) = reader.wait_record(Some(Duration::from_millis(100)))? {
            count += 1;
            ensure!(record.log_offset.0 == count, "record {count} has log offset {}", record.log_offset);
        }
    }
    println!("\nThe follower has read {count} records.");
    Ok(())
}
