//! `subscribe`: a collection's records from the first on, then new ones as they are committed.

mod consumer_file;
mod source;
mod start;

use std::ops::Bound;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use stratalog::{Error, Log, Reader, Record, SeqId, StreamId};

use super::cursors;
use crate::collection::Names;
use crate::error::{CliError, Exit};
use crate::log_directory::{DirectoryArg, ReplacementCheck};
use crate::output::{self, Output};
use crate::record_lines::RecordLines;
use crate::stop_signal::StopSignal;
use crate::{collection, duration, instant, log_directory, number};
use consumer_file::ConsumerFile;

/// The time between two checks for a stop signal.
const STOP_CHECK: Duration = Duration::from_millis(50);

/// Print a collection's records as JSON Lines: the backlog, then new records, until stopped.
///
/// Without --cursor it reads while a writer works, and changes nothing in the log.
///
/// With --cursor it starts after that cursor, which is created if it does not exist, and advances it
/// after each batch. A new start continues where the last one stopped. A record may then be printed
/// twice, but none is left out. The command holds the log's write lock, so nothing can be appended
/// meanwhile. It ends at the end of the backlog.
///
/// With --output each record is in the file exactly once, however often the command is killed and
/// started again, with a cursor or without: the file itself records the progress. A small file beside it,
/// FILE.source, names the log that it came from: the output of another log is never continued.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) dir: DirectoryArg,
    /// The collection, by name or by UUID
    #[arg(long, value_name = "NAME|UUID", value_parser = collection::name)]
    pub(crate) collection: String,
    /// Start after this durable cursor, and advance it
    #[arg(long, value_name = "NAME", conflicts_with = "from", value_parser = cursors::name)]
    cursor: Option<String>,
    /// The first SeqId; by default the first one in the collection
    #[arg(long, value_name = "SEQ", value_parser = number::parse_positive, allow_negative_numbers = true)]
    from: Option<u64>,
    /// Start with the first record of this time or later: so long ago, such as 2h, or a time, such as
    /// 2026-11-30T12:00:00Z
    #[arg(long, value_name = "TIME", conflicts_with_all = ["from", "cursor"], value_parser = instant::parse, allow_hyphen_values = true)]
    since: Option<i64>,
    /// The last SeqId: the command ends there
    #[arg(long, value_name = "SEQ", value_parser = number::parse, allow_negative_numbers = true)]
    to: Option<u64>,
    /// Append to this file instead of standard output, and continue after the records in it; an
    /// unfinished line at its end is cut. Each subscriber needs a file of its own
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// The most records in a batch: they are written and flushed, and only then the cursor advances
    #[arg(long, value_name = "N", default_value_t = 1024, value_parser = number::within(1..=1_048_576), allow_negative_numbers = true)]
    batch: u32,
    /// End when no record came for this time, such as 500ms
    #[arg(long, value_name = "TIME", value_parser = duration::parse, allow_hyphen_values = true)]
    until_idle: Option<Duration>,
    /// Continue after records that were purged, or deleted with the collection, before they were
    /// delivered; without it the command stops there
    #[arg(long)]
    skip_purged: bool,
    /// Print payloads in hexadecimal and do not decode them
    #[arg(long)]
    raw: bool,
    /// Accepted for uniformity: the output is JSON Lines in any case
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    if let (Some(from), Some(to)) = (args.from, args.to)
        && from > to
    {
        return Err(CliError::new(Exit::Usage, format!("expected --to {from} or higher, found {to}"))
            .help("--from is the first SeqId, --to the last one"));
    }
    let stop = StopSignal::install()?;
    if args.cursor.is_none() {
        let log = log_directory::open_to_read(&args.dir)?;
        subscribe(args, &log, &stop, out)?;
        log_directory::note_unwitnessed(&log, &args.dir)?;
    } else {
        let log = log_directory::open_to_write(&args.dir)?;
        let subscribed = subscribe(args, &log, &stop, out);
        let closed = log.close();
        subscribed?;
        closed?;
    }
    Ok(Exit::Success)
}

fn subscribe(args: &Args, log: &Log, stop: &StopSignal, out: &mut Output) -> Result<(), CliError> {
    let stream = StreamId::named(&args.collection);
    match args.cursor {
        // It holds the write lock, so the collection cannot come meanwhile.
        Some(_) => collection::check_exists(log, &args.collection)?,
        None => drop(collection::note_if_unknown(log, &args.collection, &args.dir)?),
    }
    let cursor = args.cursor.as_deref().map(|name| start::cursor(log, stream, name));
    let (sink, last) = match &args.output {
        None => (Sink::Stdout(out), None),
        Some(path) => {
            let synced = cursor.as_ref().map(|cursor| cursor.seq_id);
            let (file, last) = ConsumerFile::open(path, stream, synced)?;
            (Sink::File(file), last)
        }
    };
    if let (Some(last), Some(path)) = (&last, &args.output) {
        source::check(log, stream, path, last)?;
    }
    let start = start::place(args, log, cursor.as_ref(), last.as_ref())?;
    let end = args.to.map_or(Bound::Unbounded, |to| Bound::Included(SeqId(to)));
    let reader = log.stream_reader_by_seq_id(stream, (start, end))?;
    // Only now: a cursor of a refused consumer would hold up purges.
    if let Some(cursor) = &cursor {
        start::hold(log, cursor, last.as_ref())?;
    }
    let lines = RecordLines::new(args.raw, Names::of(log, Some(&args.collection)));
    let is_new = last.is_none();
    Subscriber { args, log, stream, stop, reader, lines, sink, is_new, last_written: None, in_batch: 0 }.run()
}

enum Sink<'a> {
    Stdout(&'a mut Output),
    File(ConsumerFile),
}

struct Subscriber<'a> {
    args: &'a Args,
    log: &'a Log,
    stream: StreamId,
    stop: &'a StopSignal,
    reader: Reader,
    lines: RecordLines,
    sink: Sink<'a>,
    /// The output file holds no record yet.
    is_new: bool,
    last_written: Option<SeqId>,
    in_batch: u32,
}

impl Subscriber<'_> {
    fn run(mut self) -> Result<(), CliError> {
        let mut last_record = Instant::now();
        let mut replaced = ReplacementCheck::new();
        while !self.stop.received() {
            // Taken before the read, so the read has seen all that was committed by now.
            let committed = self.log.committed().0;
            let read = self.read_batch();
            let any = self.in_batch > 0;
            // Even if the read failed: the records before the failure are delivered.
            self.deliver()?;
            read?;
            if any {
                last_record = Instant::now();
                continue;
            }
            let ended = self.reader.is_finished() || self.args.to.is_some_and(|to| committed >= to);
            if ended || self.args.cursor.is_some() {
                break;
            }
            if matches!(self.sink, Sink::Stdout(_)) && output::is_closed() {
                return Err(CliError::OutputClosed);
            }
            if self.args.until_idle.is_some_and(|time| last_record.elapsed() >= time) {
                break;
            }
            match self.reader.wait_record(Some(STOP_CHECK)) {
                Ok(Some(record)) => self.write(&record)?,
                Ok(None) => replaced.check(self.log, &self.args.dir)?,
                Err(error) => {
                    let explain = |error| ReplacementCheck::explain(error, self.log, &self.args.dir);
                    self.skip_gone(error).map_err(explain)?;
                }
            }
        }
        self.deliver()
    }

    /// Writes the records that are committed, at most a batch.
    fn read_batch(&mut self) -> Result<(), CliError> {
        while self.in_batch < self.args.batch && !self.stop.received() {
            match self.reader.next_record() {
                Ok(Some(record)) => self.write(&record)?,
                Ok(None) => break,
                Err(error) => self.skip_gone(error)?,
            }
        }
        Ok(())
    }

    fn write(&mut self, record: &Record) -> Result<(), CliError> {
        let line = self.lines.line(record)?;
        match &mut self.sink {
            Sink::Stdout(out) => out.bytes(line)?,
            Sink::File(file) => {
                if std::mem::take(&mut self.is_new) {
                    source::write(self.log, self.stream, file.path())?;
                }
                file.write(line)?;
            }
        }
        self.last_written = Some(record.seq_id);
        self.in_batch += 1;
        Ok(())
    }

    /// Flushes the batch first, then advances the cursor. After a crash between the two the batch
    /// comes again.
    fn deliver(&mut self) -> Result<(), CliError> {
        if std::mem::take(&mut self.in_batch) == 0 {
            return Ok(());
        }
        match &mut self.sink {
            Sink::Stdout(out) => out.flush()?,
            Sink::File(file) => file.commit()?,
        }
        if let (Some(name), Some(last)) = (&self.args.cursor, self.last_written) {
            self.log.advance_cursor(self.stream, name, last)?;
        }
        Ok(())
    }

    /// Continues after records that a repair removed, or that were purged if the caller allows it. Any other
    /// error would be a silent gap.
    fn skip_gone(&self, error: Error) -> Result<(), CliError> {
        match &error {
            Error::Gone { .. } => output::note(error),
            Error::Purged { .. } if self.args.skip_purged => output::note(error),
            Error::Purged { seq_id, .. } => {
                let help = format!(
                    "--skip-purged continues after the purged records, --from {} starts there; \
                     a cursor keeps a purge from passing its consumer",
                    seq_id.next()
                );
                return Err(CliError::from(error).help(help));
            }
            _ => return Err(error.into()),
        }
        Ok(())
    }
}
