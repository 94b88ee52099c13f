//! The `verify` command.

use std::fmt;

use serde::Serialize;
use stratalog::Error;
use stratalog::check::{self, Severity, VerifyReport};
use stratalog::storage::DiskStorage;

use crate::error::{CliError, Exit};
use crate::formatting::{bytes, escape_control, quantity};
use crate::log_directory::{self, LogArgs};
use crate::output::Output;
use crate::progress;

/// Check every file in a log for corruption.
///
/// This command is read-only and can run alongside a writer. An incomplete final write left by a crash is
/// not corruption. Exits with code 4 if corruption is found.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: LogArgs,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    log_directory::check_exists(&args.log.dir)?;
    log_directory::check_readable(&args.log.dir)?;
    let storage = DiskStorage::existing(&*args.log.dir)?;
    let bar = progress::start("{bar:10} {bytes}/{total_bytes} read, {eta} left", Some(0));
    let result = check::verify_storage(&storage, &mut |progress| {
        bar.set_length(progress.total);
        bar.set_position(progress.done);
    });
    drop(bar);
    let report = result?;
    // The target of an unfinished migration has intact files, but refuses to open.
    if report.is_clean()
        && let Err(Error::Invalid(reason)) = log_directory::options().open_read_only(&*args.log.dir)
    {
        return Err(CliError::failed(reason).help("no file is corrupt, but the log cannot be opened"));
    }
    out.result(args.log.json, &Summary { clean: report.is_clean(), report: &report })?;
    if report.is_clean() {
        return Ok(Exit::Success);
    }
    let count_findings =
        |severity| report.findings.iter().filter(|finding| finding.severity == severity).count();
    let message = match (count_findings(Severity::Corruption), count_findings(Severity::Rebuildable)) {
        (0, files) => format!("found {}; no records were lost", quantity(files as u64, "corrupt file")),
        (regions, files) => format!("found corruption in {}", quantity((regions + files) as u64, "location")),
    };
    Err(CliError::new(Exit::Corrupt, message).suggest("repair --to NEW", "copies what is intact to NEW"))
}

#[derive(Serialize)]
struct Summary<'a> {
    clean: bool,
    #[serde(flatten)]
    report: &'a VerifyReport,
}

impl fmt::Display for Summary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let report = self.report;
        let files = quantity(report.files, "file");
        let segments = quantity(report.segments, "segment");
        let frames = quantity(report.frames, "frame");
        let records = quantity(report.records, "record");
        let size = bytes(report.bytes);
        let last = report.last_seq_id;
        let durable = report.durable;
        writeln!(f, "{size} in {files}: {segments} with {frames} and {records}")?;
        writeln!(f, "last SeqId {last}, durable up to SeqId {durable}")?;
        report
            .findings
            .iter()
            .try_for_each(|finding| writeln!(f, "{}", escape_control(&finding.to_string())))?;
        if self.clean { writeln!(f, "no corruption found") } else { Ok(()) }
    }
}
