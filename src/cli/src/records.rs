//! Prints records as JSON Lines for `cat`, `tail` and `subscribe`, in the format that `ingest` reads.

use std::collections::HashMap;

use serde_json::value::{RawValue, to_raw_value};
use stratalog::ingest::{Envelope, Ingest, RecordView, write_line};
use stratalog::{Error, Record, SeqId, StreamId, StreamName};

use crate::collection::{self, Names};
use crate::error::CliError;
use crate::formatting::{hex, utc};
use crate::output::{self, Output};
use crate::parse;
use crate::reader::{self, RecordReader, Start};
use crate::target::LogOperand;

/// The human-readable form of the `unix_micros` field. `ingest` does not read it.
const TIME: &str = "time";

/// Formats records as JSON, reusing one line buffer.
#[derive(Debug)]
pub(crate) struct RecordFormatter {
    raw: bool,
    /// Whether raw payloads are printed as strings, if they are valid UTF-8.
    text: bool,
    /// The fields to print, in order. An empty list selects all fields.
    fields: Vec<String>,
    names: Names,
    /// The most recent stream and its name, cached to avoid a lookup per record.
    stream: (StreamId, String),
    line: Vec<u8>,
}

impl RecordFormatter {
    /// Creates a formatter. If `raw` is set, payloads are printed as hexadecimal instead of decoded.
    pub(crate) fn new(raw: bool, names: Names) -> Self {
        let nil = StreamId::default();
        let stream = (nil, names.get(nil));
        RecordFormatter { raw, text: false, fields: Vec::new(), stream, names, line: Vec::new() }
    }

    fn select_fields(&mut self, unix_micros: i64) -> serde_json::Result<()> {
        let mut values: HashMap<String, Box<RawValue>> = serde_json::from_slice(&self.line)?;
        values.insert(TIME.to_owned(), to_raw_value(&utc(unix_micros))?);
        let mut line = Vec::with_capacity(self.line.len());
        for (name, value) in self.fields.iter().filter_map(|name| Some((name, values.get(name)?))) {
            line.extend_from_slice(if line.is_empty() { b"{\"" } else { b",\"" });
            line.extend_from_slice(format!("{name}\":{}", value.get()).as_bytes());
        }
        line.extend_from_slice(if line.is_empty() { b"{}\n" } else { b"}\n" });
        self.line = line;
        Ok(())
    }

    /// Returns a record as a newline-terminated line. Fails if the payload cannot be decoded.
    pub(crate) fn line(&mut self, record: &Record) -> Result<&[u8], CliError> {
        if self.stream.0 != record.stream {
            self.stream = (record.stream, self.names.get(record.stream));
        }
        let collection = &self.stream.1;
        let (seq_id, log_offset) = (record.seq_id.0, record.log_offset.0);
        let decode_error = |reason: String| {
            CliError::failed(format!("SeqId {seq_id}: {reason}"))
                .help("--raw, or `cat --text`, prints payloads that are not operation records")
        };
        self.line.clear();
        if self.raw {
            let unix_micros = record.unix_micros;
            let payload = match str::from_utf8(&record.payload) {
                Ok(text) if self.text => format!("\"payload\":{}", serde_json::Value::from(text)),
                _ => format!("\"payload_hex\":\"{}\"", hex(&record.payload)),
            };
            let collection = serde_json::Value::from(collection.as_str());
            self.line.extend_from_slice(
                format!(
                    "{{\"collection\":{collection},\"seq_id\":{seq_id},\"log_offset\":{log_offset},\
                     \"unix_micros\":{unix_micros},{payload}}}\n"
                )
                .as_bytes(),
            );
        } else {
            let view = RecordView::decode(record.payload.clone())
                .map_err(|error| decode_error(error.to_string()))?;
            let (seq_id, log_offset) = (Some(seq_id), Some(log_offset));
            let unix_micros = Some(record.unix_micros);
            let envelope = Envelope { collection: Some(collection), seq_id, log_offset, unix_micros };
            write_line(&mut self.line, envelope, &view.to_record())
                .map_err(|error| decode_error(error.to_string()))?;
            if !self.fields.is_empty() {
                self.select_fields(record.unix_micros).map_err(|error| decode_error(error.to_string()))?;
            }
        }
        Ok(&self.line)
    }
}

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

/// Arguments shared by `cat` and `tail`.
#[derive(Debug, clap::Args)]
pub(crate) struct ReadArgs {
    #[command(flatten)]
    pub(crate) log: LogOperand,
    /// Only this collection, by name or as id:UUID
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
    fn formatter(&self, names: Names) -> RecordFormatter {
        let fields = match self.no_embedding {
            true => {
                let visible = FIELDS.iter().filter(|field| !["embedding", "unix_micros"].contains(field));
                visible.map(ToString::to_string).collect()
            }
            false => self.fields.clone(),
        };
        RecordFormatter { fields, text: self.text, ..RecordFormatter::new(self.raw || self.text, names) }
    }
}

/// Prints the records of a reader.
pub(crate) struct RecordPrinter<'a> {
    args: &'a ReadArgs,
    log: &'a Ingest,
    pub(crate) reader: RecordReader,
    formatter: RecordFormatter,
    printed: u64,
    /// Whether a record at or after `--until` has been read.
    reached_until: bool,
    /// Whether the user chose the first record.
    pub(crate) explicit_start: bool,
    /// Whether to continue after records that were purged or lost.
    pub(crate) skip_purged: bool,
    pub(crate) skip_corrupt: bool,
    pub(crate) found_corruption: bool,
    /// The last error that was skipped.
    last_error: String,
}

impl<'a> RecordPrinter<'a> {
    pub(crate) fn new(
        args: &'a ReadArgs,
        log: &'a Ingest,
        start: Start,
        end: Option<SeqId>,
    ) -> Result<Self, CliError> {
        let name = args.collection.as_ref();
        Ok(RecordPrinter {
            args,
            log,
            reader: RecordReader::open(log, name, start, end)?,
            formatter: args.formatter(Names::load(log, name)?),
            printed: 0,
            reached_until: false,
            explicit_start: false,
            skip_purged: true,
            skip_corrupt: false,
            found_corruption: false,
            last_error: String::new(),
        })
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
                Err(error) => self.skip(out, error)?,
            }
        }
    }

    /// Skips purged or lost records, and corrupt ones if requested. Returns any other error.
    pub(crate) fn skip(&mut self, out: &mut Output, error: Error) -> Result<(), CliError> {
        if let Error::Purged { seq_id, log_offset, .. } = &error {
            if !self.skip_purged && self.args.collection.is_none() {
                // Starting after the purge point would also skip the records of the other collections.
                let help = "add `--skip-purged` to print all remaining records, or choose a --collection";
                return Err(CliError::failed(error.to_string()).help(help));
            } else if !self.skip_purged {
                let (seq_id, log_offset) = (seq_id.next(), log_offset.0 + 1);
                return Err(CliError::from(error).help(format!(
                    "use `--from {seq_id}` or `--offset {log_offset}`, or add `--skip-purged` to print all \
                     remaining records"
                )));
            } else if self.printed > 0 {
                output::note(&error);
            }
            return Ok(());
        }
        let is_lost = reader::is_lost(&error);
        let is_corrupt = error.is_corruption();
        let text = error.to_string();
        if is_lost && !self.skip_purged {
            return Err(CliError::from(error).help("`--skip-purged` prints the remaining records"));
        }
        // A repeated error means that the reader cannot advance.
        let stuck = std::mem::replace(&mut self.last_error, text.clone()) == text;
        if stuck || !(is_lost || is_corrupt && self.skip_corrupt) {
            let error = CliError::from(error);
            return Err(match is_corrupt && !self.skip_corrupt {
                true => error.help("`cat --skip-corrupt` prints the remaining records"),
                false => error,
            });
        }
        out.flush()?;
        self.found_corruption |= is_corrupt;
        output::note(text);
        Ok(())
    }

    pub(crate) fn print(&mut self, out: &mut Output, record: &Record) -> Result<(), CliError> {
        self.reached_until |= self.args.until.is_some_and(|until| record.unix_micros >= until);
        if self.reached_until {
            return Ok(());
        }
        // A remote listing includes unnamed collections, so one that is missing was created since.
        if self.log.log().is_none() && !self.formatter.names.contains(record.stream) {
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
        let has_range = self.explicit_start || self.args.since.or(self.args.until).is_some();
        if let Some(point) = status.purged.filter(|_| !has_range) {
            let name = collection::spell(name);
            output::note(format_args!("collection {name} was purged up to SeqId {}", point.seq_id));
        }
        Ok(())
    }
}
