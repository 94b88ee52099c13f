//! `snapshot`: a copy of a log as it is at one moment.

use std::fmt;
use std::path::{Path, PathBuf};

use serde::{Serialize, Serializer};
use serde_json::json;
use stratalog::{Log, SnapshotOptions, SnapshotReport};

use super::ingest::ingest_state;
use crate::error::{CliError, Exit};
use crate::formatting::{bytes, count, counted};
use crate::log_directory;
use crate::output::Output;

/// Copy a log to a directory, as it is at one moment, also while a process writes to it.
///
/// The copy is a log: every command works on it, and `restore` makes a log for writing from it. On the same file
/// system it shares the files that never change again, so it takes little space. If the directory
/// holds an earlier snapshot of the log, only what is new is written, and the new one takes its place as a whole.
/// The copy is verified first: if it is damaged, the command fails and keeps the earlier snapshot.
/// An interrupted run leaves TARGET.partial, which is not a log; the next run continues it.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The directory of the log
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// The directory of the copy: a new or empty one, or an earlier snapshot of the log
    #[arg(value_name = "TARGET")]
    target: PathBuf,
    /// Print one JSON object instead of text
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let log = log_directory::open_to_read(&args.dir)?;
    let report = copy(&log, &args.target, SnapshotOptions::new())?;
    out.result(args.json, &Copied { directory: &args.target, report })?;
    Ok(Exit::Success)
}

/// Copies a log with what `ingest --resume` needs.
pub(super) fn copy(log: &Log, target: &Path, options: SnapshotOptions) -> Result<SnapshotReport, CliError> {
    Ok(log.snapshot_with(target, &options.file(ingest_state::FILE))?)
}

/// What a copy holds.
pub(super) struct Copied<'a> {
    pub(super) directory: &'a Path,
    pub(super) report: SnapshotReport,
}

impl Serialize for Copied<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let report = &self.report;
        let object = json!({
            "directory": self.directory, "seq_id": report.seq_id.0, "segments": report.segments,
            "bytes": report.bytes, "written_bytes": report.written_bytes,
        });
        object.serialize(serializer)
    }
}

impl fmt::Display for Copied<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let report = &self.report;
        let (seq_id, segments) = (count(report.seq_id.0), counted(report.segments, "segment"));
        writeln!(f, "copied   everything up to SeqId {seq_id} to {}", self.directory.display())?;
        let (all, written) = (bytes(report.bytes), bytes(report.written_bytes));
        writeln!(f, "bytes    {all} in {segments}; {written} were written, the rest is shared")
    }
}
