//! The `restore` command.

use std::path::PathBuf;

use stratalog::Log;

use super::snapshot::CopySummary;
use crate::error::{CliError, Exit};
use crate::log_directory;
use crate::output::Output;

/// Restore a log from a snapshot.
///
/// The destination must be new or empty, and the snapshot is not modified. The restored log has the same
/// records, SeqIds, cursors and purge points, and is assigned a new ID when first written to. If the
/// restore is killed, empty the destination and start again. Corrupt or incomplete snapshots are rejected.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Snapshot directory
    #[arg(value_name = "SNAPSHOT")]
    snapshot: PathBuf,
    /// Destination directory
    #[arg(long, alias = "log", value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// Print one JSON object instead of text
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    log_directory::check_is_path(&args.dir)?;
    let report = log_directory::check_exists(&args.snapshot)
        .and_then(|()| Ok(Log::restore(&args.snapshot, &args.dir)?))
        .map_err(|error| error.in_log(&args.snapshot))?;
    out.result(args.json, &CopySummary { directory: &args.dir, report })?;
    Ok(Exit::Success)
}
