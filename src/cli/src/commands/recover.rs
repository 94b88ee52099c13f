//! `recover`: opens a log for writing, which recovers it, and reports what was found.

use std::fmt;

use serde::{Serialize, Serializer};
use serde_json::json;
use stratalog::RecoveryReport;

use crate::error::{CliError, Exit};
use crate::formatting::{bytes, count};
use crate::log_directory::{self, PlainLogArgs};
use crate::output::Output;

/// Recover a log after a crash, report what was found, and close the log.
///
/// Every command that writes recovers the log first. After a crash, records that no witness
/// declares durable are hidden from commands that read until a writer has opened the log.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: PlainLogArgs,
    /// Give new records the time of this machine again, where an earlier clock was ahead: `stat` says so
    #[arg(long)]
    reset_time: bool,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let log = log_directory::open_to_write(&args.log.dir)?;
    if args.reset_time {
        log.reset_time()?;
    }
    out.result(args.log.json, &Recovered(log.recovery()))?;
    log.close()?;
    Ok(Exit::Success)
}

/// What opening a log found and did.
pub(crate) struct Recovered<'a>(pub(crate) &'a RecoveryReport);

impl Serialize for Recovered<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let report = self.0;
        let torn = report.torn.as_ref().map(|torn| {
            json!({
                "file": torn.file, "position": torn.position, "bytes": torn.bytes, "kept_as": torn.copied_to,
            })
        });
        let object = json!({
            "clean": report.clean, "last_seq_id": report.last_seq_id.0, "scanned_bytes": report.scanned_bytes,
            "scanned_records": report.scanned_records, "rewritten_records": report.rewritten_records,
            "torn": torn, "damaged_checkpoints": report.damaged_checkpoints, "debris": report.debris,
        });
        object.serialize(serializer)
    }
}

impl fmt::Display for Recovered<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let report = self.0;
        let last = count(report.last_seq_id.0);
        if report.clean {
            writeln!(f, "the log was closed cleanly; its newest SeqId is {last}")?;
        } else {
            let (records, scanned) = (count(report.scanned_records), bytes(report.scanned_bytes));
            writeln!(
                f,
                "the log was not closed; recovered up to SeqId {last} by a scan of {records} records ({scanned}) after the checkpoint"
            )?;
        }
        if report.rewritten_records > 0 {
            let records = count(report.rewritten_records);
            writeln!(
                f,
                "no witness declared the last {records} records durable, so they were rewritten and synced"
            )?;
        }
        match &report.torn {
            Some(torn) => {
                let (file, position, cut) = (&torn.file, torn.position, bytes(torn.bytes));
                writeln!(
                    f,
                    "a torn commit was truncated from {file} at position {position}: {cut}, kept as {}",
                    torn.copied_to
                )?;
            }
            None if report.clean => {}
            None => writeln!(f, "no commit was torn")?,
        }
        for damaged in &report.damaged_checkpoints {
            writeln!(f, "a damaged checkpoint was not used, which only made the scan longer: {damaged}")?;
        }
        if !report.debris.is_empty() {
            writeln!(f, "unfinished files were removed: {}", report.debris.join(", "))?;
        }
        Ok(())
    }
}
