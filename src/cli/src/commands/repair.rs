//! The `repair` command.

use std::fmt;
use std::path::PathBuf;

use serde::Serialize;
use stratalog::check::{self, RepairReport, Severity, StreamLoss};
use stratalog::internal::Cancellation;
use stratalog::{Error, StreamName};

use super::ingest::is_load;
use crate::error::{CliError, Exit};
use crate::formatting::{escape_control, quantity};
use crate::log_directory::{self, LogArgs};
use crate::output::{self, Output};
use crate::stop_signal::StopSignal;
use crate::{collection, progress};

/// Copy everything that is intact in a corrupt log to a new directory, and report what was lost.
///
/// The corrupt log is never changed, but its writer must be stopped. Records keep their SeqIds and log
/// offsets. On the same file system, most intact segments need no space. The repair warns if deleted or
/// purged records may have become readable again. If it is killed, empty the destination and start again.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: LogArgs,
    /// Destination directory, which must be new or empty
    #[arg(long, value_name = "NEW")]
    to: PathBuf,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    log_directory::check_exists(&args.log.dir)?;
    log_directory::check_is_path(&args.to)?;
    let stop = StopSignal::install()?;
    let cancellation = Cancellation::default();
    let bar = progress::start("{bar:10} {percent}% repaired, {eta} left", Some(0));
    let result = cancellation.scope(|| {
        check::repair(&*args.log.dir, &args.to, &mut |progress| {
            bar.set_length(progress.total);
            bar.set_position(progress.done);
            if stop.received() {
                cancellation.cancel();
            }
        })
    });
    drop(bar);
    let report = result.map_err(explain)?;
    let directory = args.to.display().to_string();
    let warning = report.warning();
    let summary = Summary { directory, lost_records: report.lost_records(), warning, report };
    // The warning comes last, and is printed even if nobody reads the report.
    let printed = out.result(args.log.json, &summary).and_then(|()| out.flush());
    warning.into_iter().for_each(output::warning);
    printed.map(|()| Exit::Success)
}

/// Replaces the usual hints, which would have the user change the corrupt log or use it through a service.
fn explain(error: Error) -> CliError {
    let (exit, help) = match error {
        Error::Cancelled => (Exit::Interrupted, "run the command again to start over"),
        Error::Locked { .. } => {
            (Exit::Locked, "stop the process that is using it, and run the command again")
        }
        Error::Io { .. } => {
            (Exit::Failed, "the log was not changed; fix the cause and run the command again")
        }
        error => return error.into(),
    };
    CliError::new(exit, error.to_string()).help(help)
}

#[derive(Serialize)]
struct Summary {
    directory: String,
    lost_records: u64,
    warning: Option<&'static str>,
    #[serde(flatten)]
    report: RepairReport,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let report = &self.report;
        for finding in report.findings.iter().filter(|finding| finding.severity > Severity::Note) {
            let position = finding.position.map(|position| format!(" at position {position}"));
            writeln!(f, "damaged: {}{}", finding.file, position.unwrap_or_default())?;
        }
        report.streams.iter().try_for_each(|stream| write_stream(f, stream))?;
        for producer in &report.incomplete_producers {
            // A load's producer is a hash of its ID, which the log does not store.
            let kind = if is_load(*producer) { " (an `ingest` load)" } else { "" };
            writeln!(f, "producer {producer}{kind} may have lost a batch, and cannot resume")?;
        }
        let directory = &self.directory;
        let last = report.last_seq_id;
        writeln!(f, "wrote {directory}, which has the log's history up to SeqId {last}")?;
        match (self.lost_records, report.has_unknown_loss) {
            (0, false) => writeln!(f, "no records were lost"),
            (lost, false) => writeln!(f, "lost {}", quantity(lost, "record")),
            (0, true) => writeln!(f, "an unknown number of records, or whole collections, may be lost"),
            (lost, true) => {
                writeln!(
                    f,
                    "lost {}; others, or whole collections, may be lost too",
                    quantity(lost, "record")
                )
            }
        }
    }
}

fn write_stream(f: &mut fmt::Formatter<'_>, stream: &StreamLoss) -> fmt::Result {
    let name = StreamName::stored(stream.id, stream.name.clone());
    writeln!(f, "collection {}:", escape_control(&collection::spell(&name)))?;
    for (verb, ranges) in
        [("had already lost", &stream.previously_lost_offsets), ("lost", &stream.lost_offsets)]
    {
        for lost in ranges {
            match (lost.start(), lost.end()) {
                (first, last) if first == last => writeln!(f, "  {verb} offset {first}")?,
                (first, last) => writeln!(f, "  {verb} offsets {first} to {last}")?,
            }
        }
    }
    if let Some(offset) = stream.possibly_lost_from {
        writeln!(f, "  may have lost offsets from {offset} on, which will be assigned again")?;
    }
    for cursor in &stream.reset_cursors {
        let name = &cursor.name;
        let from = cursor.from;
        let to = cursor.to;
        writeln!(f, "  reset cursor {name:?} from SeqId {from} to {to}, in case a rollback was lost")?;
    }
    let notes = [
        (stream.change_lost, "lost a deletion, purge, fork, name, attribute or cursor update"),
        (stream.name_lost, "may have lost its name, under which it can still be read"),
        (stream.fork_lost, "may have been a fork, and lost the records that it inherited"),
    ];
    notes.iter().filter(|(applies, _)| *applies).try_for_each(|(_, note)| writeln!(f, "  {note}"))
}
