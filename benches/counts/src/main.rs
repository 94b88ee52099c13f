//! Detects performance regressions by counting instructions, system calls, page faults, allocations and
//! bytes written. Unlike timings, these counts are reproducible on a busy machine.
//!
//! Exits with an error if a count exceeds `recorded.csv` by more than 10%, if one of the fixed [`rules`]
//! is violated, or if valgrind or strace is unavailable.
//!
//! The recorded values apply only to a build with `--profile dist`.

mod append;
mod deliver;
mod heap;
mod payload;
mod read;
mod recorded;
mod region;
mod rules;
mod run;
mod table;
mod workload;
mod write_amplification;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand};

use run::Tools;
use workload::{Params, Workload};

#[derive(Debug, Parser)]
#[command(about = "Count the cost of appends, reads and deliveries, and compare it with recorded values")]
#[command(args_conflicts_with_subcommands = true)]
struct Args {
    #[command(subcommand)]
    command: Option<InternalCommand>,
    /// Replace the recorded values with the current counts
    #[arg(long, conflicts_with = "only")]
    record: bool,
    /// Run only workloads whose names contain this text
    #[arg(long)]
    only: Option<String>,
    /// Print a workload's instruction counts by function
    #[arg(long, value_name = "WORKLOAD")]
    profile: Option<String>,
    /// List the workloads
    #[arg(long)]
    list: bool,
    /// Directory for temporary logs [default: $STRATALOG_BENCH_DIR, or next to this executable]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// File that holds the recorded values
    #[arg(long, default_value = concat!(env!("CARGO_MANIFEST_DIR"), "/recorded.csv"))]
    file: PathBuf,
}

#[derive(Debug, Subcommand)]
enum InternalCommand {
    /// Run one workload and print its in-process counts
    #[command(hide = true)]
    Workload {
        name: String,
        #[arg(long = "in")]
        directory: PathBuf,
    },
}

fn main() -> Result<ExitCode> {
    Ok(if run(Args::parse())? { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns whether all checks passed.
fn run(args: Args) -> Result<bool> {
    if let Some(InternalCommand::Workload { name, directory }) = &args.command {
        let workload = workload::find(name)?;
        let outcome = (workload.run)(&Params {
            directory,
            iterations: workload.iterations,
            records: workload.records,
        })?;
        outcome.totals.iter().for_each(|(metric, total)| println!("{metric}\t{total}"));
        return Ok(true);
    }
    let is_selected =
        |workload: &&Workload| args.only.as_ref().is_none_or(|pattern| workload.name.contains(pattern));
    let workloads: Vec<&Workload> = workload::all().filter(is_selected).collect();
    ensure!(!workloads.is_empty(), "no workload matches --only; see --list");
    if args.list {
        workloads.iter().for_each(|workload| println!("{}", workload.name));
        return Ok(true);
    }
    let root = match args.dir.or_else(|| std::env::var_os("STRATALOG_BENCH_DIR").map(PathBuf::from)) {
        Some(dir) => dir,
        None => std::env::current_exe()?.with_file_name("bench-data"),
    };
    std::fs::create_dir_all(&root).with_context(|| format!("failed to create {}", root.display()))?;
    match args.profile {
        Some(name) => profile(workload::find(&name)?, &root),
        None => table::run(&workloads, &root, &Tools::find(), &args.file, args.record),
    }
}

fn profile(workload: &Workload, root: &Path) -> Result<bool> {
    let output_dir = tempfile::tempdir_in(root)?;
    let profile = output_dir.path().join("callgrind");
    let total = run::callgrind(workload, root, &profile)?;
    let records = workload.iterations * workload.records;
    println!("{}: {total} instructions for {records} records", workload.name);
    let status = Command::new("callgrind_annotate").arg("--threshold=98").arg(&profile).status()?;
    Ok(status.success())
}
