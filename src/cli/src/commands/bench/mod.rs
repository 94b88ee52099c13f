//! `bench`: measures the log on a disk, beside the least that the same work can cost there.

mod floor;
mod html_report;
mod limits;
mod log_under_test;
mod machine;
mod plots;
mod random;
mod report;
mod rounds;
mod tables;
mod text_report;
mod timed_run;
mod work_directory;
mod workload;

use std::path::{Path, PathBuf};
use std::time::Instant;

use crate::error::{CliError, Exit};
use crate::output::{self, Output};
use crate::parse;
use crate::stop_signal::StopSignal;
use floor::Floor;
use html_report::HtmlFile;
use log_under_test::LogUnderTest;
use machine::Machine;
use report::Report;
use rounds::{Schedule, WorkloadRounds};
use work_directory::WorkDirectory;
use workload::Workload;

/// Measure the log on a disk, and what limits it there.
///
/// Each workload is measured beside its floor: a hand-written loop of the system calls that the work
/// needs at least, such as a write into a file of zeros and an fdatasync, a copy into a map, or a
/// checksum over mapped bytes. Floor and log take turns. Ratios are taken within a round; the report
/// shows medians. The command works in a new subdirectory of DIR, which it removes at the end and
/// when it is interrupted. It needs 1 GiB there.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A directory on the disk to measure; it may hold anything but a log
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// The approximate duration; below 20 the results are rough
    #[arg(long, value_name = "N", default_value_t = 60, value_parser = parse::number_in(1..=3600), allow_negative_numbers = true)]
    seconds: u32,
    /// Bytes of each record
    #[arg(long, value_name = "N", default_value_t = 2048, value_parser = parse::number_in(1..=262_144), allow_negative_numbers = true)]
    record_bytes: u32,
    /// How many threads append at the same time, 2 to 256; several numbers with commas, each
    /// measured on its own
    #[arg(long, value_name = "N,…", default_value = "4,16,64", value_delimiter = ',',
          value_parser = parse::number_in(2..=256), allow_negative_numbers = true)]
    producers: Vec<u32>,
    /// Do not remove the files
    #[arg(long)]
    keep: bool,
    /// Also write a report to this file: one self-contained page of HTML
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Print one JSON object instead of text
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let mut producers = args.producers.clone();
    producers.sort_unstable();
    producers.dedup();

    let stop = StopSignal::install()?;
    work_directory::check(&args.dir)?;
    let machine = Machine::of(&args.dir);
    let html = args.html.clone().map(HtmlFile::open).transpose()?;
    let work_directory = WorkDirectory::create(&args.dir, args.keep)?;
    if machine.memory {
        let (dir, kind) = (args.dir.display(), &machine.file_system);
        output::note(format_args!("{dir} is in memory ({kind}): the results say nothing about a disk"));
    }

    let schedule = Schedule { seconds: args.seconds, started: Instant::now() };
    let workloads = Workload::all(&producers);
    let measured = measure(&workloads, &schedule, work_directory.path(), args.record_bytes, &stop)?;
    if args.keep {
        output::note(format_args!("the files are in {}", work_directory.path().display()));
    }
    drop(work_directory);

    let report = Report::new(machine, args.record_bytes, &schedule, &measured);
    if let Some(html) = html {
        html.write(&html_report::page(&report))?;
    }
    out.result(args.json, &report)?;
    Ok(Exit::Success)
}

/// Runs all workloads. The logs are closed when it returns.
fn measure(
    workloads: &[Workload],
    schedule: &Schedule,
    dir: &Path,
    record_bytes: u32,
    stop: &StopSignal,
) -> Result<Vec<WorkloadRounds>, CliError> {
    let steps = u64::from(schedule.rounds()) * workloads.len() as u64;
    let progress = crate::progress::start("{bar:10} {percent}% {elapsed}, {wide_msg}", Some(steps));
    progress.set_message("preparing files".to_owned());
    let mut log = LogUnderTest::prepare(dir, record_bytes, stop)?;
    let mut floor = Floor::prepare(dir, record_bytes, log.mapped_records()?, stop)?;
    rounds::run(workloads, schedule, &mut floor, &mut log, &progress)
}

/// The error of a run that a signal stopped.
fn interrupted() -> CliError {
    CliError::new(Exit::Failed, "interrupted before all was measured").help("run it again to the end")
}
