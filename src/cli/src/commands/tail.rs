//! `tail`: the last records, and new ones as they are committed.

use std::time::Duration;

use stratalog::{Error, Log, LogOffset, SeqId};

use super::record_printer::{RecordPrinter, Source};
use crate::error::{CliError, Exit};
use crate::log_directory::ReplacementCheck;
use crate::output::{self, Output};
use crate::stop_signal::StopSignal;
use crate::{collection, log_directory, number};

/// The time between two checks for a stop signal.
const STOP_CHECK: Duration = Duration::from_millis(50);

/// Print the last records as JSON Lines, and with --follow new ones as they are committed.
///
/// Under durability `sync` a record is printed as soon as a witness declares it durable: with the
/// next commit, or once the writer has been idle for a moment.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) source: Source,
    /// How many of the last records to print
    #[arg(short = 'n', long = "lines", value_name = "N", default_value_t = 10, value_parser = number::parse, allow_negative_numbers = true, conflicts_with = "since")]
    lines: u64,
    /// Wait for new records until interrupted
    #[arg(short, long)]
    follow: bool,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let stop = if args.follow { Some(StopSignal::install()?) } else { None };
    let log = log_directory::open_to_read(&args.source.dir)?;
    let mut omit = 0;
    let reader = match (args.source.stream(), args.source.first_seq_id(&log)?) {
        (None, Some(first)) => log.reader(first..)?,
        (Some(stream), Some(first)) => log.stream_reader_by_seq_id(stream, first..)?,
        (None, None) => {
            let (first, records) = last_records(&log, args.lines)?;
            omit = records.saturating_sub(args.lines);
            log.reader(first..)?
        }
        (Some(stream), None) => {
            let last = collection::last_log_offset(&log, stream)?;
            log.stream_reader(stream, LogOffset(last.saturating_sub(args.lines).saturating_add(1))..)?
        }
    };
    let mut printer = RecordPrinter::new(&args.source, &log, reader);
    printer.omit = omit;
    let mut replaced = ReplacementCheck::new();
    let mut explain = args.lines > 0;
    loop {
        while printer.next(out)? {}
        out.flush()?;
        if std::mem::take(&mut explain) {
            printer.explain_empty(&log, args.follow)?;
        }
        if printer.is_finished() || stop.as_ref().is_none_or(StopSignal::received) {
            break;
        }
        match printer.reader.wait_record(Some(STOP_CHECK)) {
            Ok(Some(record)) => printer.print(out, &record)?,
            Ok(None) if output::is_closed() => return Err(CliError::OutputClosed),
            Ok(None) if printer.is_late() && !log_directory::wait_for_witness(&log)? => break,
            Ok(None) => replaced.check(&log, &args.source.dir)?,
            Err(error) => {
                let explain = |error| ReplacementCheck::explain(error, &log, &args.source.dir);
                printer.skip(out, error).map_err(explain)?;
            }
        }
    }
    log_directory::note_unwitnessed(&log, &args.source.dir)?;
    Ok(Exit::Success)
}

/// Finds a suffix of the log with at least `lines` records, or the whole log, and returns its first SeqId and its
/// number of records. Records have to be counted, because control records use SeqIds and forks share them.
fn last_records(log: &Log, lines: u64) -> Result<(SeqId, u64), CliError> {
    let newest = log.committed();
    let mut window = lines;
    loop {
        let first = SeqId(newest.0.saturating_sub(window) + 1);
        let found = count(log, first, newest)?;
        if found >= lines || first == SeqId(1) {
            return Ok((first, found));
        }
        window = window.saturating_mul(2).max(1024);
    }
}

/// Counts the records from `first` to `last`.
fn count(log: &Log, first: SeqId, last: SeqId) -> Result<u64, CliError> {
    let mut found = 0;
    for record in log.reader(first..=last)?.with_forks() {
        match record {
            Ok(_) => found += 1,
            // Reported when the records are printed.
            Err(error) if error.is_corruption() => break,
            Err(Error::Gone { .. } | Error::Purged { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(found)
}
