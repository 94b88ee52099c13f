//! `verify`: reads every byte of every file of a log and lists all damage.

use std::fmt;

use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use stratalog::check::{self, Finding, Severity, VerifyReport};
use stratalog::storage::DiskStorage;

use super::ingest::ingest_state;
use crate::error::{CliError, Exit};
use crate::formatting::{bytes, count, counted, printable};
use crate::log_directory::{self, PlainLogArgs};
use crate::output::Output;
use crate::progress::Progress;

/// Read every byte of every file and list all damage, with positions.
///
/// Writes nothing, takes no lock, and may run while a writer works. A torn last commit is not
/// damage. The exit code is 4 if anything is damaged.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: PlainLogArgs,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    log_directory::check_present(&args.log.dir)?;
    log_directory::check_readable(&args.log.dir)?;
    let storage = DiskStorage::existing(&args.log.dir)?;
    let bar = Progress::new("{bar:10} {bytes}/{total_bytes} read, {eta} left", Some(0));
    let verified = check::verify(&storage, &mut |progress| {
        bar.set_total(progress.total);
        bar.set_position(progress.done);
    });
    drop(bar);
    let mut report = verified?;
    // A file of this program, not of the log.
    report.findings.retain(|finding| finding.file != ingest_state::FILE);
    out.result(args.log.json, &Verified(&report))?;
    if report.is_clean() {
        return Ok(Exit::Success);
    }
    let found = |severity| report.findings.iter().filter(|finding| finding.severity == severity).count();
    let message = match (found(Severity::Damage), found(Severity::Rebuilt)) {
        (0, files) => format!("{files} files are damaged; no record is lost, a repair rebuilds them"),
        (damage, files) if damage + files == 1 => "one place is damaged".to_owned(),
        (damage, files) => format!("{} places are damaged", damage + files),
    };
    Err(CliError::new(Exit::Damaged, message).help_run("repair", "shows what a repair would do"))
}

struct Verified<'a>(&'a VerifyReport);

impl Serialize for Verified<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let report = self.0;
        let object = json!({
            "clean": report.is_clean(), "files": report.files, "bytes": report.bytes,
            "segments": report.segments, "frames": report.frames, "records": report.records,
            "last_seq_id": report.last_seq_id.0, "durable": report.durable.0,
            "findings": findings(&report.findings),
        });
        object.serialize(serializer)
    }
}

impl fmt::Display for Verified<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let report = self.0;
        let files = counted(report.files, "file");
        let segments = counted(report.segments, "segment");
        let (frames, records) = (counted(report.frames, "frame"), counted(report.records, "record"));
        let (read, last, durable) =
            (bytes(report.bytes), count(report.last_seq_id.0), count(report.durable.0));
        writeln!(f, "{read} in {files}: {segments} with {frames} and {records}")?;
        writeln!(f, "newest SeqId {last}, durable up to SeqId {durable}")?;
        report.findings.iter().try_for_each(|finding| writeln!(f, "{}", printable(&finding.to_string())))?;
        if report.is_clean() { writeln!(f, "no damage") } else { Ok(()) }
    }
}

/// The findings as JSON.
pub(super) fn findings(findings: &[Finding]) -> Vec<Value> {
    let object = |finding: &Finding| {
        let ids = finding.seq_ids.as_ref();
        json!({
            "severity": finding.severity.as_str(), "file": finding.file, "position": finding.position,
            "expected": finding.expected, "found": finding.found,
            "first_seq_id": ids.map(|ids| ids.start().0), "last_seq_id": ids.map(|ids| ids.end().0),
            "remedy": finding.remedy,
        })
    };
    findings.iter().map(object).collect()
}
