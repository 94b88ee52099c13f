//! The `repair` command.

use std::fmt;
use std::sync::Arc;

use serde::{Serialize, Serializer};
use serde_json::json;
use stratalog::Error;
use stratalog::check::{self, RepairReport, Severity};
use stratalog::storage::DiskStorage;

use super::verify;
use crate::error::{CliError, Exit};
use crate::formatting::{escape_control, quantity};
use crate::log_directory::{self, LogArgs};
use crate::output::Output;

/// Repair a corrupt log by removing the records that cannot be read.
///
/// All other records keep their SeqIds and log offsets. Replaced or truncated data is saved in .aside
/// files. Without --yes, this is a dry run that exits with code 4 if a repair is needed.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: LogArgs,
    /// Repair the log instead of doing a dry run
    #[arg(long)]
    yes: bool,
    /// Repair even if that could undo a recent deletion or purge, which you must then repeat
    #[arg(long)]
    force: bool,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    log_directory::check_exists(&args.log.dir)?;
    let storage = Arc::new(DiskStorage::existing(&args.log.dir)?);
    let report = match (args.yes, args.force) {
        (false, _) => check::plan_repair(storage)?,
        (true, true) => check::force_repair(storage)?,
        (true, false) => check::repair(storage).map_err(|error| match error {
            Error::Invalid(message) => CliError::new(Exit::Corrupt, message).help("pass --force to proceed"),
            error => error.into(),
        })?,
    };
    out.result(args.log.json, &Summary { report: &report, done: args.yes })?;
    Ok(if args.yes || report.actions.is_empty() { Exit::Success } else { Exit::Corrupt })
}

struct Summary<'a> {
    report: &'a RepairReport,
    /// `false` for a dry run.
    done: bool,
}

impl Serialize for Summary<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let report = self.report;
        let actions =
            report.actions.iter().map(|action| json!({ "file": action.file, "action": action.description }));
        let lost = report.lost.iter().map(|ids| [ids.start().0, ids.end().0]);
        let object = json!({
            "done": self.done, "actions": actions.collect::<Vec<_>>(), "quarantined": report.quarantined,
            "lost": lost.collect::<Vec<_>>(), "lost_records": report.lost_records,
            "needs_force": report.needs_force, "last_seq_id": report.last_seq_id.0,
            "findings": verify::findings(&report.findings),
        });
        object.serialize(serializer)
    }
}

impl fmt::Display for Summary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let report = self.report;
        for finding in report.findings.iter().filter(|finding| finding.severity > Severity::Note) {
            writeln!(f, "{}", escape_control(&finding.to_string()))?;
        }
        if report.actions.is_empty() {
            return writeln!(f, "nothing to repair; nothing was changed");
        }
        let (heading, lost) =
            if self.done { ("completed actions:", "lost") } else { ("planned actions:", "would be lost") };
        writeln!(f, "{heading}")?;
        for action in &report.actions {
            writeln!(f, "  {}: {}", action.file, action.description)?;
        }
        for ids in &report.lost {
            writeln!(f, "{lost}: SeqIds {} to {}", ids.start(), ids.end())?;
        }
        let (records, last) = (quantity(report.lost_records, "record"), report.last_seq_id);
        match self.done {
            true => {
                writeln!(f, "lost {records}; the last SeqId is {last}, and lost SeqIds will not be reused")
            }
            false => {
                let flags = if report.needs_force { "--yes --force" } else { "--yes" };
                writeln!(f, "{records} would be lost; nothing was changed; pass {flags} to repair the log")
            }
        }
    }
}
