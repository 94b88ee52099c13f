//! `cat`: committed records as JSON Lines that `ingest` reads back.

use std::ops::Bound;

use stratalog::{Log, LogOffset, Reader, SeqId};

use super::record_printer::{RecordPrinter, Source};
use crate::error::{CliError, Exit};
use crate::output::Output;
use crate::{log_directory, number};

/// Print records as JSON Lines. `ingest` makes the same log of them again.
///
/// A record shared by forks is printed once for each collection that contains it.
///
/// Reads while a writer works, and changes nothing. After a crash, records that no witness declares
/// durable are not printed until a writer, or `recover`, has opened the log; a note says so.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) source: Source,
    /// The first SeqId
    #[arg(long, value_name = "SEQ", value_parser = number::parse, allow_negative_numbers = true, conflicts_with = "since")]
    from: Option<u64>,
    /// The last SeqId
    #[arg(long, value_name = "SEQ", value_parser = number::parse, allow_negative_numbers = true)]
    to: Option<u64>,
    /// The first log_offset of the collection
    #[arg(long, value_name = "N", value_parser = number::parse, allow_negative_numbers = true, requires = "collection", conflicts_with_all = ["from", "to", "since"])]
    offset: Option<u64>,
    /// The most records to print
    #[arg(long, value_name = "N", value_parser = number::parse, allow_negative_numbers = true)]
    limit: Option<u64>,
    /// Report damaged records and continue after them; the exit code is still 4
    #[arg(long)]
    skip_damaged: bool,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let log = log_directory::open_to_read(&args.source.dir)?;
    let mut printer = RecordPrinter::new(&args.source, &log, reader(&log, args)?);
    printer.explicit_start = args.from.is_some_and(|n| n > 0) || args.offset.is_some_and(|n| n > 0);
    printer.skip_damaged = args.skip_damaged;
    let mut left = args.limit.unwrap_or(u64::MAX);
    let mut waited = false;
    while left > 0 {
        if printer.next(out)? {
            left -= 1;
        } else if printer.is_finished() || waited || !log_directory::wait_for_witness(&log)? {
            break;
        } else {
            waited = true;
        }
    }
    out.flush()?;
    if left > 0 && !waited && !printer.is_finished() {
        log_directory::note_unwitnessed(&log, &args.source.dir)?;
    }
    if args.limit != Some(0) {
        printer.explain_empty(&log, false)?;
    }
    Ok(if printer.found_damage { Exit::Damaged } else { Exit::Success })
}

fn reader(log: &Log, args: &Args) -> stratalog::Result<Reader> {
    let from = args.from.map(SeqId).or(args.source.first_seq_id(log)?);
    let bound = |seq_id: Option<SeqId>| seq_id.map_or(Bound::Unbounded, Bound::Included);
    let seq_ids = (bound(from), bound(args.to.map(SeqId)));
    match (args.source.stream(), args.offset) {
        (None, _) => log.reader(seq_ids),
        (Some(stream), Some(offset)) => log.stream_reader(stream, LogOffset(offset)..),
        (Some(stream), None) if from.is_none() && args.to.is_none() => log.stream_reader(stream, ..),
        (Some(stream), None) => log.stream_reader_by_seq_id(stream, seq_ids),
    }
}
