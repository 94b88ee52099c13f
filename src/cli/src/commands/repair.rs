//! `repair`: removes the damage from a log, on explicit request only.

use std::fmt;
use std::sync::Arc;

use serde::{Serialize, Serializer};
use serde_json::json;
use stratalog::check::{self, RepairReport, Severity};
use stratalog::storage::DiskStorage;

use super::verify;
use crate::error::{CliError, Exit};
use crate::formatting::{count, counted, printable};
use crate::log_directory::{self, PlainLogArgs};
use crate::output::Output;

/// Repair a damaged log, without the records that the damage destroyed.
///
/// All other records keep their SeqIds and log_offsets. Everything that is replaced or cut is kept
/// in files that end in `.aside`. Without --yes the command shows what it would do and changes
/// nothing; the exit code is then 4 if there is anything to do.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: PlainLogArgs,
    /// Do it
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    log_directory::check_present(&args.log.dir)?;
    let storage = Arc::new(DiskStorage::existing(&args.log.dir)?);
    let report = if args.yes { check::repair(storage) } else { check::plan_repair(storage) }?;
    out.result(args.log.json, &Repaired { report: &report, done: args.yes })?;
    Ok(if args.yes || report.actions.is_empty() { Exit::Success } else { Exit::Damaged })
}

struct Repaired<'a> {
    report: &'a RepairReport,
    /// False: the report is a plan.
    done: bool,
}

impl Serialize for Repaired<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let report = self.report;
        let actions = report.actions.iter().map(|action| json!({ "file": action.file, "what": action.what }));
        let lost = report.lost.iter().map(|ids| [ids.start().0, ids.end().0]);
        let object = json!({
            "done": self.done, "actions": actions.collect::<Vec<_>>(), "kept_aside": report.copied_aside,
            "lost": lost.collect::<Vec<_>>(), "lost_records": report.lost_records,
            "last_seq_id": report.last_seq_id.0, "findings": verify::findings(&report.findings),
        });
        object.serialize(serializer)
    }
}

impl fmt::Display for Repaired<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let report = self.report;
        for finding in report.findings.iter().filter(|finding| finding.severity > Severity::Note) {
            writeln!(f, "{}", printable(&finding.to_string()))?;
        }
        if report.actions.is_empty() {
            return writeln!(f, "nothing to repair; nothing was changed");
        }
        let (head, lost) = if self.done { ("done:", "lost") } else { ("would be done:", "would be lost") };
        writeln!(f, "{head}")?;
        for action in &report.actions {
            writeln!(f, "  {}: {}", action.file, action.what)?;
        }
        for ids in &report.lost {
            writeln!(f, "{lost}: SeqIds {} to {}", ids.start(), ids.end())?;
        }
        let (records, last) = (counted(report.lost_records, "record"), count(report.last_seq_id.0));
        match self.done {
            true => writeln!(f, "lost {records}; the newest SeqId is {last}, and no SeqId is reused"),
            false => writeln!(f, "{records} would be lost; nothing was changed: --yes does it"),
        }
    }
}
