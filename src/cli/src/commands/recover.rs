//! The `recover` command.

use std::fmt;

use serde::Serialize;
use stratalog::stats::RecoveryReport;

use crate::error::{CliError, Exit};
use crate::formatting::{bytes, quantity};
use crate::log_directory::{self, DiskLimit, LogArgs};
use crate::output::Output;

/// Recover a log after a crash and report the result.
///
/// Every command that writes recovers the log automatically. Until then, read-only commands may not show
/// the most recent records.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: LogArgs,
    /// Use the system clock for new records again, after `stat` reports timestamps in the future
    #[arg(long)]
    reset_time: bool,
    #[command(flatten)]
    limit: DiskLimit,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let log = log_directory::open_writable(&args.log.dir, args.limit)?;
    if args.reset_time {
        log.admin().reset_time()?;
    }
    out.result(args.log.json, &RecoverySummary(log.recovery()))?;
    log.close()?;
    Ok(Exit::Success)
}

/// Formats a recovery report as text or JSON.
#[derive(Serialize)]
pub(crate) struct RecoverySummary<'a>(pub(crate) &'a RecoveryReport);

impl fmt::Display for RecoverySummary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let report = self.0;
        let last = report.last_seq_id;
        if report.clean {
            writeln!(f, "the log was closed cleanly; its last SeqId is {last}")?;
        } else {
            let records = quantity(report.scanned_records, "record");
            let scanned = bytes(report.scanned_bytes);
            writeln!(
                f,
                "recovered up to SeqId {last} after an unclean shutdown (scanned {records}, {scanned})"
            )?;
        }
        if report.rewritten_records > 0 {
            let records = quantity(report.rewritten_records, "record");
            writeln!(f, "synced {records} at the end of the log")?;
        }
        if let Some(torn) = &report.torn_tail {
            let file = &torn.file;
            let position = torn.position;
            let size = bytes(torn.bytes);
            let copy = &torn.copied_to;
            writeln!(
                f,
                "truncated an incomplete write ({size}) from {file} at byte {position}; saved as {copy}"
            )?;
        }
        for error in &report.corrupt_checkpoints {
            writeln!(f, "ignored a corrupt checkpoint (no data was lost): {error}")?;
        }
        if !report.removed_files.is_empty() {
            writeln!(f, "removed incomplete files: {}", report.removed_files.join(", "))?;
        }
        Ok(())
    }
}
