//! Prints records as JSON Lines for `cat`, `tail` and `subscribe`, in the format that `ingest` reads.

use std::collections::HashMap;

use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};
use stratalog::ingest::{Embedding, Envelope, Ingest, OperationRecord, RecordView, write_line};
use stratalog::{Error, Record, SeqId, StreamId, StreamName};

use crate::collection::{self, Names};
use crate::error::{CliError, Exit};
use crate::formatting::{hex, utc};
use crate::output::{self, Output};
use crate::parse;
use crate::reader::{self, Coverage, RecordReader, Start};
use crate::target::LogOperand;

/// The human-readable form of the `unix_micros` field. `ingest` does not read it.
const TIME: &str = "time";

/// The fields accepted by `--fields`.
const FIELDS: [&str; 12] = [
    "collection",
    "seq_id",
    "log_offset",
    "unix_micros",
    TIME,
    "id",
    "operation",
    "encoding",
    "embedding",
    "document",
    "uri",
    "metadata",
];

/// The form in which a record's payload is printed.
#[derive(Debug)]
pub(crate) enum Format {
    /// Decodes an operation record, and prints all its fields.
    Decoded,
    /// Decodes an operation record, and prints these fields in this order.
    Fields(Vec<String>),
    /// Prints the payload in hexadecimal.
    Hex,
    /// Prints the payload as a string if it is valid UTF-8, and otherwise in hexadecimal.
    Text,
}

/// Formats records as JSON, reusing one line buffer.
#[derive(Debug)]
pub(crate) struct RecordFormatter {
    format: Format,
    names: Names,
    /// The most recent stream, whose name is cached to avoid a lookup per record.
    stream: StreamId,
    stream_name: String,
    line: Vec<u8>,
}

impl RecordFormatter {
    pub(crate) fn new(format: Format, names: Names) -> Self {
        let stream = StreamId::default();
        RecordFormatter { format, stream, stream_name: names.get(stream), names, line: Vec::new() }
    }

    /// Returns a record as a newline-terminated line. Fails if the payload cannot be decoded.
    pub(crate) fn line(&mut self, record: &Record) -> Result<&[u8], CliError> {
        self.start_line(record.stream);
        match self.format {
            Format::Decoded | Format::Fields(_) => self.write_decoded(record).map_err(|error| {
                CliError::failed(format!("SeqId {}: {error}", record.seq_id))
                    .help("--raw, or `cat --text`, prints payloads that are not operation records")
            })?,
            Format::Hex | Format::Text => self.write_raw(record),
        }
        Ok(&self.line)
    }

    /// Returns a current row as a newline-terminated line. It has no log offset and no time.
    pub(crate) fn row(
        &mut self,
        stream: StreamId,
        seq_id: SeqId,
        row: OperationRecord,
    ) -> Result<&[u8], CliError> {
        self.start_line(stream);
        self.write_operation(Envelope::new().seq_id(seq_id), row, None)
            .map_err(|error| CliError::failed(format!("SeqId {seq_id}: {error}")))?;
        Ok(&self.line)
    }

    fn start_line(&mut self, stream: StreamId) {
        if self.stream != stream {
            self.stream = stream;
            self.stream_name = self.names.get(stream);
        }
        self.line.clear();
    }

    fn write_decoded(&mut self, record: &Record) -> Result<(), Box<dyn std::error::Error>> {
        let view = RecordView::decode(record.payload.clone())?;
        let envelope = Envelope::new().seq_id(record.seq_id).log_offset(record.log_offset);
        self.write_operation(envelope, view.to_record(), Some(record.unix_micros))
    }

    fn write_operation(
        &mut self,
        envelope: Envelope<'_>,
        mut record: OperationRecord,
        unix_micros: Option<i64>,
    ) -> Result<(), Box<dyn std::error::Error>> {
        // Formatting the numbers takes most of the time. The embedding itself stays, because `encoding` depends on it.
        if matches!(&self.format, Format::Fields(fields) if !fields.iter().any(|field| field == "embedding"))
        {
            match &mut record.embedding {
                Some(Embedding::F32(values)) => values.clear(),
                Some(Embedding::I32(values)) => values.clear(),
                _ => {}
            }
        }
        write_line(
            &mut self.line,
            envelope.collection(self.stream_name.as_str()).unix_micros(unix_micros),
            &record,
        )?;
        if let Format::Fields(fields) = &self.format {
            self.line = select_fields(&self.line, fields, unix_micros)?;
        }
        Ok(())
    }

    fn write_raw(&mut self, record: &Record) {
        let Record { seq_id, log_offset, unix_micros, payload, .. } = record;
        let payload = match (&self.format, str::from_utf8(payload)) {
            (Format::Text, Ok(text)) => format!("\"payload\":{}", Value::from(text)),
            _ => format!("\"payload_hex\":\"{}\"", hex(payload)),
        };
        let collection = Value::from(self.stream_name.as_str());
        let line = format!(
            "{{\"collection\":{collection},\"seq_id\":{seq_id},\"log_offset\":{log_offset},\
             \"unix_micros\":{unix_micros},{payload}}}\n"
        );
        self.line.extend_from_slice(line.as_bytes());
    }
}

/// Reduces a line of JSON to those of `fields` that it has, in their order.
fn select_fields(line: &[u8], fields: &[String], unix_micros: Option<i64>) -> serde_json::Result<Vec<u8>> {
    let mut values: HashMap<&str, &RawValue> = serde_json::from_slice(line)?;
    let unix_micros = unix_micros.filter(|_| fields.iter().any(|field| field == TIME));
    let time = unix_micros.map(|micros| to_raw_value(&utc(micros))).transpose()?;
    values.extend(time.as_deref().map(|time| (TIME, time)));
    let members: Vec<_> =
        fields.iter().filter_map(|name| Some(format!("\"{name}\":{}", values.get(name.as_str())?))).collect();
    Ok(format!("{{{}}}\n", members.join(",")).into_bytes())
}

/// Arguments shared by `cat` and `tail`.
#[derive(Debug, clap::Args)]
pub(crate) struct ReadArgs {
    #[command(flatten)]
    pub(crate) log: LogOperand,
    /// Only this collection, by name or UUID
    #[arg(long, value_name = "NAME", value_parser = parse::collection)]
    pub(crate) collection: Option<StreamName>,
    /// Start at this time: an age such as 2h, or a timestamp such as 2026-11-30T12:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse::timestamp, allow_hyphen_values = true)]
    pub(crate) since: Option<i64>,
    /// Stop before the first record appended at or after this time
    #[arg(long, value_name = "TIME", value_parser = parse::timestamp, allow_hyphen_values = true)]
    pub(crate) until: Option<i64>,
    /// Print payloads in hexadecimal instead of decoding them
    #[arg(long)]
    pub(crate) raw: bool,
    /// Like --raw, but print payloads that are valid UTF-8 as strings
    #[arg(long, conflicts_with_all = ["raw", "fields", "no_embedding"])]
    text: bool,
    /// Print only these fields, in this order
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', conflicts_with = "raw",
        value_parser = clap::builder::PossibleValuesParser::new(FIELDS))]
    fields: Vec<String>,
    /// Omit embeddings and print human-readable timestamps
    #[arg(long, conflicts_with_all = ["raw", "fields"])]
    no_embedding: bool,
    /// Print errors as JSON; records are always JSON
    #[arg(long)]
    json: bool,
}

impl ReadArgs {
    pub(crate) fn format(&self) -> Format {
        if self.raw {
            Format::Hex
        } else if self.text {
            Format::Text
        } else if self.no_embedding {
            let visible = FIELDS.iter().filter(|field| !["embedding", "unix_micros"].contains(field));
            Format::Fields(visible.map(ToString::to_string).collect())
        } else if self.fields.is_empty() {
            Format::Decoded
        } else {
            Format::Fields(self.fields.clone())
        }
    }
}

/// Selects the unreadable records that are skipped instead of ending the command.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Skip {
    /// Skips records that were purged or lost.
    pub(crate) missing: bool,
    /// Continues with the present collection after its deletion.
    pub(crate) deletion: bool,
    pub(crate) corrupt: bool,
}

/// Prints the records of a reader.
pub(crate) struct RecordPrinter<'a> {
    args: &'a ReadArgs,
    log: &'a Ingest,
    start: Start,
    skip: Skip,
    reader: RecordReader,
    formatter: RecordFormatter,
    /// In a log directory, the formatter has the names that were stored up to this SeqId.
    names_upto: Option<SeqId>,
    printed: u64,
    /// Whether a record at or after `--until` has been read.
    reached_until: bool,
    last_skipped: Option<Error>,
    exit: Exit,
    /// Set if the output has to be a complete copy.
    coverage: Option<Coverage>,
}

impl<'a> RecordPrinter<'a> {
    pub(crate) fn new(
        args: &'a ReadArgs,
        log: &'a Ingest,
        start: Start,
        end: Option<SeqId>,
        skip: Skip,
    ) -> Result<Self, CliError> {
        let name = args.collection.as_ref();
        Ok(RecordPrinter {
            args,
            log,
            start,
            skip,
            reader: RecordReader::open(log, name, start, end)?,
            names_upto: log.log().map(stratalog::Log::committed),
            formatter: RecordFormatter::new(args.format(), Names::load(log, name)?),
            printed: 0,
            reached_until: false,
            last_skipped: None,
            exit: Exit::Success,
            coverage: None,
        })
    }

    /// Sets whether the caller waits at the end, and so receives what a recovery reveals later.
    pub(crate) fn following(mut self, follows: bool) -> Self {
        self.reader.follows = follows;
        self
    }

    /// Leaves out this many more records at the start.
    pub(crate) fn omitting(mut self, records: u64) -> Self {
        self.reader.omit += records;
        self
    }

    /// Sets the records that [`check_complete`](Self::check_complete) requires.
    pub(crate) fn expecting(self, coverage: Option<Coverage>) -> Self {
        RecordPrinter { coverage, ..self }
    }

    /// Fails if expected records were purged before they could be printed.
    pub(crate) fn check_complete(&self) -> Result<(), CliError> {
        let Some(coverage) = &self.coverage else { return Ok(()) };
        if coverage.is_complete() || !coverage.is_overtaken(self.log)? {
            return Ok(());
        }
        Err(CliError::failed(
            "the output is incomplete, because records were purged before they were printed",
        )
        .help("for a complete copy of a busy log, take a snapshot; `--skip-purged` accepts the gaps"))
    }

    /// Returns the command's exit code, which reports any corruption that was skipped.
    pub(crate) fn exit(&self) -> Exit {
        self.exit
    }

    /// Returns whether the end of the requested range has been reached.
    pub(crate) fn is_finished(&self) -> bool {
        self.reached_until || self.reader.is_finished()
    }

    /// Returns whether the `--until` time has passed.
    pub(crate) fn deadline_passed(&self) -> bool {
        self.args.until.is_some_and(|until| jiff::Timestamp::now().as_microsecond() >= until)
    }

    /// Prints the next record. Returns `false` if none is available.
    pub(crate) fn next(&mut self, out: &mut Output) -> Result<bool, CliError> {
        loop {
            match self.reader.next_record() {
                Ok(Some(record)) => return self.print(out, &record).map(|()| !self.reached_until),
                Ok(None) => return Ok(false),
                Err(error) => self.skip_or_fail(out, error)?,
            }
        }
    }

    /// Waits briefly for a new record, and prints or skips it. Returns `false` if none has arrived.
    pub(crate) fn wait(&mut self, out: &mut Output) -> Result<bool, CliError> {
        match self.reader.wait_record() {
            Ok(Some(record)) => self.print(out, &record)?,
            Ok(None) => return Ok(false),
            Err(error) => self.skip_or_fail(out, error)?,
        }
        Ok(true)
    }

    fn skip_or_fail(&mut self, out: &mut Output, error: Error) -> Result<(), CliError> {
        match error {
            Error::Deleted { .. } if !self.skip.deletion => Err(self.add_advice(error)),
            Error::Purged { .. } | Error::Deleted { .. } if self.skip.missing => {
                // A purge before the first record leaves no gap in the output.
                if self.printed > 0 {
                    output::note(&error);
                }
                Ok(())
            }
            Error::Gone { .. } if self.skip.missing => self.report_gap(out, error),
            Error::Corrupt(_) if self.skip.corrupt => {
                self.exit = Exit::Corrupt;
                self.report_gap(out, error)
            }
            _ => Err(self.add_advice(error)),
        }
    }

    /// Reports skipped records. Fails if the reader cannot get past them.
    fn report_gap(&mut self, out: &mut Output, error: Error) -> Result<(), CliError> {
        if self.last_skipped.as_ref().is_some_and(|last| reader::is_same_gap(last, &error)) {
            return Err(error.into());
        }
        out.flush()?;
        output::note(&error);
        self.last_skipped = Some(error);
        Ok(())
    }

    /// Names the options that would get past `error`.
    fn add_advice(&self, error: Error) -> CliError {
        match error {
            // Starting after the purge point would also skip the records of the other collections.
            Error::Purged { .. } if self.args.collection.is_none() => CliError::failed(error.to_string())
                .help("add `--skip-purged` to print all remaining records, or choose a --collection"),
            Error::Purged { seq_id, log_offset, .. } => CliError::from(error).help(format!(
                "use `--from {}` or `--offset {}`, or add `--skip-purged` to print all remaining records",
                seq_id.next(),
                log_offset.next()
            )),
            Error::Deleted { stream } => {
                let help = match self.args.collection {
                    Some(_) => {
                        "erase what was built from its old records, and print the present ones with `--from 0`"
                    }
                    None => "add `--skip-purged` to print all remaining records, or choose a --collection",
                };
                CliError::failed(format!("collection {stream} was deleted after that position")).help(help)
            }
            Error::Gone { .. } => CliError::from(error).help("`--skip-purged` prints the remaining records"),
            Error::Corrupt(_) => {
                CliError::from(error).help("`cat --skip-corrupt` prints the remaining records")
            }
            _ => error.into(),
        }
    }

    fn print(&mut self, out: &mut Output, record: &Record) -> Result<(), CliError> {
        self.reached_until |= self.args.until.is_some_and(|until| record.unix_micros >= until);
        if self.reached_until || self.coverage.as_mut().is_some_and(|coverage| !coverage.admit(record)) {
            return Ok(());
        }
        // A remote listing includes unnamed collections, so one that is missing was created since. In a
        // directory it may just be unnamed, so only a newer record justifies loading the names again.
        let may_be_new = self.names_upto.is_none_or(|upto| record.seq_id > upto);
        if may_be_new && !self.formatter.names.contains(record.stream) {
            self.names_upto = self.log.log().map(stratalog::Log::committed);
            self.formatter.names = Names::load(self.log, None)?;
        }
        self.printed += 1;
        out.bytes(self.formatter.line(record)?)
    }

    /// Explains empty output caused by a purged or missing collection. A missing collection is an error
    /// unless `follow` is set.
    pub(crate) fn explain_empty(&self, follow: bool) -> Result<(), CliError> {
        let (Some(name), 0) = (&self.args.collection, self.printed) else { return Ok(()) };
        let status = match follow {
            true => collection::note_if_unknown(self.log, name, self.args.log.target().location)?,
            false => collection::check_exists(self.log, name)?,
        };
        let has_range = self.start.is_exact() || self.args.since.or(self.args.until).is_some();
        if let Some(point) = status.purged.filter(|_| !has_range) {
            let name = collection::spell(name);
            output::note(format_args!("collection {name} was purged up to SeqId {}", point.seq_id));
        }
        Ok(())
    }
}
