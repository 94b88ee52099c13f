//! Measures how fast the space of purged records returns, and what that costs appends.
//!
//! Space is measured as `df` does, which includes deleted files that are still open. Nothing else may write to the
//! volume.

mod appends;
mod full;
mod job;
mod limits;
mod queue;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use clap::Parser;
use stratalog::{Batch, Durability, Log, Options};

const MIB: u64 = 1 << 20;

#[derive(Debug, Parser)]
struct Args {
    #[command(flatten)]
    log: LogArgs,
    #[command(subcommand)]
    workload: Workload,
}

#[derive(Debug, clap::Args)]
struct LogArgs {
    /// A new directory for the log, on a volume that nothing else writes to
    dir: PathBuf,
    /// Do not sync each append
    #[arg(long)]
    buffered: bool,
    /// Size of a record
    #[arg(long, default_value_t = 2048)]
    record_bytes: usize,
    /// Records per append
    #[arg(long, default_value_t = 100)]
    batch: usize,
}

#[derive(Debug, clap::Subcommand)]
enum Workload {
    Queue(queue::Args),
    Job(job::Args),
    Appends(appends::Args),
    Limits(limits::Args),
    Full(full::Args),
    #[command(hide = true)]
    Follow,
}

impl LogArgs {
    fn open(&self) -> Result<Log> {
        Ok(self.options().open(&self.dir)?)
    }

    fn options(&self) -> Options {
        let durability = if self.buffered { Durability::Buffered(None) } else { Durability::Sync };
        Options::new().durability(durability)
    }

    /// Fails if the directory exists, because the workloads purge records.
    fn check_new(&self) -> Result<()> {
        ensure!(!self.dir.exists(), "{} exists; name a new directory", self.dir.display());
        Ok(std::fs::create_dir_all(&self.dir)?)
    }

    fn records(&self) -> Batch {
        let mut batch = Batch::new();
        (0..self.batch).for_each(|_| batch.push(vec![7; self.record_bytes]));
        batch
    }

    fn batch_bytes(&self) -> u64 {
        (self.batch * self.record_bytes) as u64
    }
}

/// Returns the used space of the volume that holds `dir`.
fn used_bytes(dir: &Path) -> Result<u64> {
    let volume = rustix::fs::statvfs(dir)?;
    Ok((volume.f_blocks - volume.f_bfree) * volume.f_frsize)
}

fn this_program() -> Result<Command> {
    Ok(Command::new(std::env::current_exe()?))
}

fn main() -> Result<()> {
    let Args { log, workload } = Args::parse();
    match workload {
        Workload::Queue(args) => queue::run(&log, &args),
        Workload::Job(args) => job::run(&log, &args),
        Workload::Appends(args) => appends::run(&log, &args),
        Workload::Limits(args) => limits::run(&log, &args),
        Workload::Full(args) => full::run(&log, &args),
        Workload::Follow => queue::follow(&log.dir),
    }
}
