//! What `cat` and `tail` share: which records, and how they are printed.

use stratalog::{Error, Log, Reader, Record, SeqId, StreamId, WithForks};

use crate::collection::{self, Names};
use crate::error::CliError;
use crate::instant;
use crate::log_directory::DirectoryArg;
use crate::output::{self, Output};
use crate::record_lines::{RecordLines, TIME};

/// The fields of a line.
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

#[derive(Debug, clap::Args)]
pub(crate) struct Source {
    #[command(flatten)]
    pub(crate) dir: DirectoryArg,
    /// Only this collection, by name or by UUID
    #[arg(long, value_name = "NAME|UUID", value_parser = collection::name)]
    pub(crate) collection: Option<String>,
    /// Begin with the first record of this time or later: so long ago, such as 2h, or a time, such as
    /// 2026-11-30T12:00:00Z
    #[arg(long, value_name = "TIME", value_parser = instant::parse, allow_hyphen_values = true)]
    pub(super) since: Option<i64>,
    /// End before the first record of this time or later
    #[arg(long, value_name = "TIME", value_parser = instant::parse, allow_hyphen_values = true)]
    pub(super) until: Option<i64>,
    /// Print payloads in hexadecimal and do not decode them
    #[arg(long)]
    pub(super) raw: bool,
    /// Print only these fields, in this order
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', conflicts_with = "raw",
        value_parser = clap::builder::PossibleValuesParser::new(FIELDS))]
    fields: Vec<String>,
    /// Print no embedding, and a time that a person can read
    #[arg(long, conflicts_with_all = ["raw", "fields"])]
    no_embedding: bool,
    /// Accepted for uniformity: the output is JSON Lines in any case
    #[arg(long)]
    json: bool,
}

impl Source {
    fn lines(&self, log: &Log) -> RecordLines {
        let fields = match self.no_embedding {
            true => {
                let shown = FIELDS.iter().filter(|field| !["embedding", "unix_micros"].contains(field));
                shown.map(ToString::to_string).collect()
            }
            false => self.fields.clone(),
        };
        RecordLines::new(self.raw, Names::of(log, self.collection.as_deref())).only(fields)
    }

    pub(super) fn stream(&self) -> Option<StreamId> {
        self.collection.as_deref().map(StreamId::named)
    }

    /// The first SeqId since the time that was named.
    pub(super) fn first_seq_id(&self, log: &Log) -> stratalog::Result<Option<SeqId>> {
        self.since.map(|since| log.first_seq_id_since(since)).transpose()
    }
}

/// Prints the records of a reader.
pub(super) struct RecordPrinter<'a> {
    source: &'a Source,
    pub(super) reader: WithForks,
    lines: RecordLines,
    printed: u64,
    /// The number of leading records to omit.
    pub(super) omit: u64,
    /// A record came that is too late to be printed.
    is_over: bool,
    /// The user named the first record, so it is an error if that one is purged.
    pub(super) explicit_start: bool,
    pub(super) skip_damaged: bool,
    pub(super) found_damage: bool,
    /// The last error that was skipped.
    last_error: String,
}

impl<'a> RecordPrinter<'a> {
    pub(super) fn new(source: &'a Source, log: &Log, reader: Reader) -> Self {
        RecordPrinter {
            source,
            reader: reader.with_forks(),
            lines: source.lines(log),
            printed: 0,
            omit: 0,
            is_over: false,
            explicit_start: false,
            skip_damaged: false,
            found_damage: false,
            last_error: String::new(),
        }
    }

    /// Nothing more comes, however long one waits.
    pub(super) fn is_finished(&self) -> bool {
        self.is_over || self.reader.is_finished()
    }

    /// What is appended from now on is too late to be printed.
    pub(super) fn is_late(&self) -> bool {
        self.source.until.is_some_and(|until| instant::now() >= until)
    }

    /// Prints the next record; false if there is none yet.
    pub(super) fn next(&mut self, out: &mut Output) -> Result<bool, CliError> {
        loop {
            match self.reader.next_record() {
                Ok(Some(record)) => return self.print(out, &record).map(|()| !self.is_over),
                Ok(None) => return Ok(false),
                Err(error) => self.skip(out, error)?,
            }
        }
    }

    /// Continues after records that are purged or gone, and after damaged ones with `skip_damaged`.
    pub(super) fn skip(&mut self, out: &mut Output, error: Error) -> Result<(), CliError> {
        if let Error::Purged { seq_id, log_offset, .. } = &error {
            if self.printed > 0 {
                output::note(&error);
            } else if self.explicit_start {
                let (seq_id, log_offset) = (seq_id.next(), log_offset.0 + 1);
                return Err(CliError::from(error).help(format!(
                    "use `--from {seq_id}` or `--offset {log_offset}`, or neither of them to print all that is left"
                )));
            }
            return Ok(());
        }
        let gone = matches!(error, Error::Gone { .. });
        let damaged = error.is_corruption();
        let text = error.to_string();
        // The same error twice: the reader can't get past it.
        let stuck = std::mem::replace(&mut self.last_error, text.clone()) == text;
        if stuck || !(gone || damaged && self.skip_damaged) {
            let failed = CliError::from(error);
            return Err(match damaged && !self.skip_damaged {
                true => failed.help("`cat --skip-damaged` prints the records after the damage"),
                false => failed,
            });
        }
        out.flush()?;
        self.found_damage |= damaged;
        output::note(text);
        Ok(())
    }

    pub(super) fn print(&mut self, out: &mut Output, record: &Record) -> Result<(), CliError> {
        self.is_over |= self.source.until.is_some_and(|until| record.unix_micros >= until);
        if self.is_over {
            return Ok(());
        }
        if self.omit > 0 {
            self.omit -= 1;
            return Ok(());
        }
        self.printed += 1;
        out.bytes(self.lines.line(record)?)
    }

    /// Notes why nothing was printed, if the reason is not the requested range. A collection that is not there is
    /// an error, unless the command `waits` for it.
    pub(super) fn explain_empty(&self, log: &Log, waits: bool) -> Result<(), CliError> {
        let (Some(name), Some(stream), 0) = (&self.source.collection, self.source.stream(), self.printed)
        else {
            return Ok(());
        };
        match waits {
            true => drop(collection::note_if_unknown(log, name, &self.source.dir)?),
            false => collection::check_exists(log, name)?,
        }
        let asked = self.explicit_start || self.source.since.or(self.source.until).is_some();
        if let Some(point) = log.purge_point(stream).filter(|_| !asked) {
            output::note(format_args!("collection {name} was purged up to SeqId {}", point.seq_id));
        }
        Ok(())
    }
}
