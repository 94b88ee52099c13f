//! Produces the files of a crashed engine for the recovery workloads.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, ExitStatus};

use anyhow::{Result, ensure};
use rustix::process::{Signal, getpid, kill_process};
use stratalog_bench::engine::{Config, EngineInfo};
use stratalog_bench::ingest::{Pipeline, QueueConfig};
use stratalog_bench::{Dataset, fill_queue};
use stratalog_compare::sample;

/// Runs [`fill_and_crash`] in a child process.
pub(crate) fn run_child(info: &EngineInfo, dir: &Path, config: Config) -> Result<()> {
    let status = Command::new(std::env::current_exe()?)
        .args(["fill-and-crash", info.name])
        .arg(dir)
        .args([config.record_bytes.to_string(), config.capacity_bytes.to_string()])
        .args(config.durable.then_some("--durable"))
        .status()?;
    check_killed(status)
}

/// Runs [`ingest_and_crash`] in a child process.
pub(crate) fn run_queue_child(info: &EngineInfo, dir: &Path, batches: usize) -> Result<()> {
    let status = Command::new(std::env::current_exe()?)
        .args(["ingest-and-crash", info.name])
        .arg(dir)
        .arg(batches.to_string())
        .status()?;
    check_killed(status)
}

fn check_killed(status: ExitStatus) -> Result<()> {
    ensure!(status.signal() == Some(Signal::KILL.as_raw()), "failed to fill the engine: {status}");
    Ok(())
}

/// Fills a queue with real records, then kills this process with the consumer still running.
pub(crate) fn ingest_and_crash(info: &EngineInfo, dir: &Path, batches: usize) -> Result<()> {
    let pipeline = Pipeline::open(info, dir, sample::records()?.leak(), QueueConfig::default())?;
    fill_queue(&pipeline, batches)?;
    Ok(kill_process(getpid(), Signal::KILL)?)
}

/// Appends `total_bytes` of records, then kills this process with the engine still open.
pub(crate) fn fill_and_crash(
    info: &EngineInfo,
    dir: &Path,
    record_bytes: usize,
    total_bytes: u64,
    durable: bool,
) -> Result<()> {
    let config =
        Config { durable, record_bytes, producers: 1, capacity_bytes: total_bytes, random_reads: false };
    let engine = (info.open)(dir, config)?;
    Dataset::new(record_bytes).fill(&*engine, total_bytes as usize / record_bytes)?;
    Ok(kill_process(getpid(), Signal::KILL)?)
}
