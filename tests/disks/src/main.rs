//! Tests the log on real file systems under power cuts, I/O errors, full disks and process kills.
//!
//! See `README.md` in this crate for a description of each test.

mod bad_blocks;
mod blocks;
mod checker;
mod child;
mod cloned_files;
mod device;
mod eio;
mod full_disk;
mod history;
mod image;
mod kill9;
mod late_sync;
mod payload;
mod power_cuts;
mod recording;
mod reserve;
mod supervisor;
mod syscalls;
mod system;
mod unsynced;
mod workload;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::builder::RangedU64ValueParser;
use clap::{Parser, Subcommand};
use fastrand::Rng;

use system::Requirement;

#[derive(Debug, Parser)]
#[command(about = "Tests the log's durability on real file systems")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    /// Fail instead of skipping if a prerequisite is missing
    #[arg(long, global = true)]
    require: bool,
    /// Parent of the temporary work directory [default: /dev/shm]
    #[arg(long, global = true)]
    work: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Simulate power cuts at many points in a workload
    PowerCuts(power_cuts::PowerCuts),
    /// Fail one disk write or flush, continue without rebooting, then cut the power
    Eio(eio::Eio),
    /// Fail a journal write, then sync another file in the same transaction
    LateSync(late_sync::LateSync),
    /// Repeatedly kill and resume `stratalog ingest`
    Kill9(kill9::Kill9),
    /// Fill small file systems during a workload
    FullDisk(full_disk::FullDisk),
    /// Make one block of each kind of file unreadable on btrfs
    BadBlocks,
    /// Clone the files of an open log on XFS, then fill the volume
    ClonedFiles,
    /// Purge, delete and move cursors on full file systems, as an unprivileged user
    Reserve(reserve::Reserve),
    /// Fail each system call in turn
    Syscalls(syscalls::Syscalls),
    /// Run a workload (used internally by the other commands)
    #[command(hide = true)]
    Workload { options_json: String },
    /// Check a log against a saved history (this recovers the log and appends to it)
    Check {
        /// Log directory
        #[arg(long)]
        dir: PathBuf,
        /// History file written by --save
        #[arg(long)]
        history: PathBuf,
    },
}

/// Returns an independent generator for each `key`, so that one task's choices do not affect another's.
fn derive_rng(seed: u64, key: u64) -> Rng {
    Rng::with_seed(seed ^ Rng::with_seed(key).u64(..)).fork()
}

/// Parses a count of at least 1.
fn positive<T: TryFrom<u64>>() -> RangedU64ValueParser<T> {
    RangedU64ValueParser::new().range(1..)
}

/// Parses a duration in milliseconds, up to one hour.
fn millis() -> RangedU64ValueParser<u64> {
    RangedU64ValueParser::new().range(1..=3_600_000)
}

impl Command {
    fn requirements(&self) -> Vec<Requirement> {
        use Requirement::{Fuse, LoopDevice, Program, Root};
        let recorded_disk = |fs: system::FileSystem| {
            let programs = fs.commands().iter().copied().map(Program);
            [Root, Fuse, Program("losetup"), LoopDevice].into_iter().chain(programs).collect()
        };
        match self {
            Command::PowerCuts(options) => recorded_disk(options.fs),
            Command::Eio(options) => recorded_disk(options.fs),
            Command::LateSync(options) => recorded_disk(options.fs),
            Command::FullDisk(_) | Command::Reserve(_) => {
                vec![Root, Program("losetup"), LoopDevice, Program("mkfs.ext4")]
            }
            Command::BadBlocks => vec![Root, Program("losetup"), LoopDevice, Program("mkfs.btrfs")],
            Command::ClonedFiles => vec![Root, Program("losetup"), LoopDevice, Program("mkfs.xfs")],
            Command::Syscalls(_) => vec![Program("strace")],
            Command::Kill9(_) | Command::Workload { .. } | Command::Check { .. } => Vec::new(),
        }
    }

    /// Returns whether the test passed.
    fn run(&self, work: &Path) -> Result<bool> {
        match self {
            Command::PowerCuts(options) => power_cuts::run(options, work),
            Command::Eio(options) => eio::run(options, work),
            Command::LateSync(options) => late_sync::run(options, work),
            Command::Kill9(options) => kill9::run_rounds(options, work),
            Command::FullDisk(options) => full_disk::run(options, work),
            Command::BadBlocks => bad_blocks::run(work),
            Command::ClonedFiles => cloned_files::run(work),
            Command::Reserve(options) => reserve::run(options, work),
            Command::Syscalls(options) => syscalls::run(options, work),
            Command::Workload { options_json } => {
                workload::run(serde_json::from_str(options_json)?).map(|()| true)
            }
            Command::Check { dir, history } => {
                let report = checker::check_log(dir, &history::Expected::new(&history::read(history)?))?;
                println!("{report:#?}");
                Ok(report.passed())
            }
        }
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let result = match supervisor::child_work_dir() {
        Some(work) => {
            supervisor::watch_parent(&workload::STOP_REQUESTED);
            arguments.command.run(&work).map(exit_code)
        }
        None => {
            let missing = system::missing(&arguments.command.requirements());
            if missing.is_empty() {
                supervisor::supervise(&arguments.work.clone().unwrap_or_else(supervisor::default_base))
            } else {
                println!("SKIPPED: {}", missing.join(", "));
                Ok(exit_code(!arguments.require))
            }
        }
    };
    result.unwrap_or_else(|error| {
        eprintln!("{error:#}");
        ExitCode::FAILURE
    })
}

fn exit_code(passed: bool) -> ExitCode {
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
