//! The `snapshot` command.

use std::fmt;
use std::path::{Path, PathBuf};

use serde::Serialize;
use stratalog::stats::SnapshotReport;

use crate::error::{CliError, Exit};
use crate::formatting::{bytes, quantity};
use crate::log_directory;
use crate::output::Output;
use crate::target::LogFlag;

/// Take a consistent snapshot of a log, even while it is being written.
///
/// Every command works on a snapshot, and `restore` creates a new log from it. On the same file system,
/// immutable files are shared to save space. The snapshot is verified before it is marked complete.
///
/// TARGET must be new or empty. If a run is killed, remove TARGET and start again.
///
/// A service sends the whole log each time. For a log in PostgreSQL, use the database's backup tools.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: LogFlag,
    /// Destination: a new or empty directory
    #[arg(value_name = "TARGET")]
    target: PathBuf,
    /// Print one JSON object instead of text
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    log_directory::check_is_path(&args.target)?;
    let log = args.log.target().open_read_only()?;
    let report = log.snapshot(&args.target)?;
    out.result(args.json, &CopySummary { directory: &args.target, report })?;
    Ok(Exit::Success)
}

/// The result of a snapshot or restore.
#[derive(Serialize)]
pub(super) struct CopySummary<'a> {
    pub(super) directory: &'a Path,
    #[serde(flatten)]
    pub(super) report: SnapshotReport,
}

impl fmt::Display for CopySummary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let report = &self.report;
        let seq_id = report.seq_id;
        let segments = quantity(report.segments, "segment");
        writeln!(f, "copied   everything up to SeqId {seq_id} to {}", self.directory.display())?;
        let total = bytes(report.bytes);
        let written = bytes(report.written_bytes);
        let is_shared = report.written_bytes < report.bytes;
        let rest = if is_shared { ", the rest shared with the source" } else { "" };
        writeln!(f, "size     {total} in {segments} ({written} written{rest})")
    }
}
