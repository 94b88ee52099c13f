//! A job that runs repeatedly. Each run queues records, keeps a few, and purges the rest.

use std::time::Instant;

use anyhow::{Result, ensure};

use crate::{LogArgs, MIB, this_program, used_bytes};

/// The number of records of 64 bytes that each run keeps. They are spread evenly over its segments.
const KEPT_RECORDS: u64 = 16;

/// Run a job repeatedly, and report the space and the files after each run
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Size of the records that each run queues
    #[arg(long, default_value_t = 100)]
    mebibytes: u64,
    #[arg(long, default_value_t = 12)]
    runs: u32,
    /// End each run right after its purge, without closing the log
    #[arg(long)]
    killed: bool,
    #[arg(long, hide = true)]
    child: bool,
}

pub(crate) fn run(target: &LogArgs, args: &Args) -> Result<()> {
    if args.child {
        return run_once(target, args);
    }
    target.check_new()?;
    let baseline = used_bytes(&target.dir)?;
    println!("| Run | Used space, MiB | Files | Close, ms |\n|--:|--:|--:|--:|");
    for run in 1..=args.runs {
        let output = this_program()?.args(std::env::args_os().skip(1)).arg("--child").output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let used = used_bytes(&target.dir)?.saturating_sub(baseline) / MIB;
        let files = target.dir.read_dir()?.count();
        println!("| {run} | {used} | {files} | {} |", String::from_utf8(output.stdout)?.trim());
    }
    Ok(())
}

fn run_once(target: &LogArgs, args: &Args) -> Result<()> {
    let log = target.open()?;
    let records = target.records();
    let batches = (args.mebibytes * MIB / KEPT_RECORDS).div_ceil(target.batch_bytes());
    for _ in 0..KEPT_RECORDS {
        log.stream("kept").append([[1; 64]])?;
        (0..batches).try_for_each(|_| log.stream("queue").append(&records).map(drop))?;
    }
    log.stream("queue").purge(log.committed())?;
    if args.killed {
        std::process::exit(0);
    }
    let start = Instant::now();
    log.close()?;
    println!("{}", start.elapsed().as_millis());
    Ok(())
}
