//! `restore`: a log from a snapshot.

use std::path::PathBuf;

use stratalog::SnapshotOptions;

use super::snapshot::{Copied, copy};
use crate::error::{CliError, Exit};
use crate::log_directory;
use crate::output::Output;

/// Make a log from a snapshot, which stays as it is.
///
/// The directory must be a new or an empty one: nothing is ever restored over a log. The log has the records, numbers,
/// cursors and purges of the snapshot, and gets an id of its own when it is first written to. An interrupted run leaves
/// a directory that is not a log; the next run continues it. A damaged or incomplete snapshot is refused.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The directory of the snapshot
    #[arg(value_name = "SNAPSHOT")]
    snapshot: PathBuf,
    /// The directory of the log
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// Print one JSON object instead of text
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let snapshot = log_directory::open_to_read(&args.snapshot).map_err(|e| e.in_directory(&args.snapshot))?;
    let report = copy(&snapshot, &args.dir, SnapshotOptions::new().only_new())
        .map_err(|e| e.in_directory(&args.snapshot))?;
    out.result(args.json, &Copied { directory: &args.dir, report })?;
    Ok(Exit::Success)
}
