//! The `tail` command.

use stratalog::{Error, Log, LogOffset, SeqId};

use crate::error::{CliError, Exit};
use crate::log_directory::ReplacementCheck;
use crate::output::{self, Output};
use crate::records::{ReadArgs, RecordPrinter};
use crate::stop_signal::{POLL_INTERVAL, StopSignal};
use crate::{collection, log_directory, parse};

/// Print the last records as JSON Lines, and optionally follow new ones.
///
/// With `sync` durability, a record appears once the writer has confirmed that it is durable. This happens
/// on the next commit, or after the writer has been idle briefly.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) read: ReadArgs,
    /// Number of records to print
    #[arg(short = 'n', long = "lines", value_name = "N", default_value_t = 10, conflicts_with = "since")]
    #[arg(value_parser = parse::number, allow_negative_numbers = true)]
    lines: u64,
    /// Wait for new records until interrupted
    #[arg(short, long)]
    follow: bool,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let stop = if args.follow { Some(StopSignal::install()?) } else { None };
    let log = log_directory::open_read_only(&args.read.dir)?;
    let mut omit = 0;
    let reader = match (args.read.stream(), args.read.first_seq_id(&log)?) {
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
    let mut printer = RecordPrinter::new(&args.read, &log, reader);
    printer.omit = omit;
    let mut replacement = ReplacementCheck::new();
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
        match printer.reader.wait_record(Some(POLL_INTERVAL)) {
            Ok(Some(record)) => printer.print(out, &record)?,
            Ok(None) if output::is_closed() => return Err(CliError::OutputClosed),
            Ok(None) if printer.deadline_passed() && !log_directory::wait_for_witness(&log)? => break,
            Ok(None) => replacement.check(&log, &args.read.dir)?,
            Err(error) => {
                let explain = |error| ReplacementCheck::explain(error, &log, &args.read.dir);
                printer.skip(out, error).map_err(explain)?;
            }
        }
    }
    log_directory::note_unconfirmed(&log, &args.read.dir)?;
    Ok(Exit::Success)
}

/// Finds a suffix of the log with at least `lines` records, or the whole log, and returns its first SeqId
/// and length. Records must be counted, because control records consume SeqIds and forks share them.
fn last_records(log: &Log, lines: u64) -> Result<(SeqId, u64), CliError> {
    let newest = log.committed();
    let mut window = lines;
    loop {
        let first = SeqId(newest.0.saturating_sub(window) + 1);
        let records = count(log, first, newest)?;
        if records >= lines || first == SeqId(1) {
            return Ok((first, records));
        }
        window = window.saturating_mul(2).max(1024);
    }
}

/// Counts the records from `first` to `last`.
fn count(log: &Log, first: SeqId, last: SeqId) -> Result<u64, CliError> {
    let mut records = 0;
    for record in log.reader(first..=last)?.with_forks() {
        match record {
            Ok(_) => records += 1,
            // The corruption is reported later, when the records are printed.
            Err(error) if error.is_corruption() => break,
            Err(Error::Gone { .. } | Error::Purged { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(records)
}
