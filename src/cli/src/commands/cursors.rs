//! The `cursors` command.

use std::fmt;

use serde::Serialize;
use serde_json::json;
use stratalog::ingest::{self, Ingest};
use stratalog::{Cursor, Error, SeqId, StreamName};

use crate::collection::Names;
use crate::error::{CliError, Exit};
use crate::formatting::{count, escape_control, quantity, table};
use crate::log_directory;
use crate::output::Output;
use crate::target::ReportArgs;
use crate::{collection, parse};

/// List, move or drop consumer cursors.
///
/// A cursor records the last SeqId that a consumer has applied. `purge --consumed` removes the records that
/// all consumers of a collection have applied. Listing is read-only and can run alongside a writer. On a
/// directory, moving or dropping a cursor takes the write lock. A consumer whose cursor is rolled back or
/// dropped stops with an error, and resumes from the new position when it is restarted.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: ReportArgs,
    /// Only this collection, by name or UUID
    #[arg(long, value_name = "NAME", value_parser = parse::collection)]
    collection: Option<StreamName>,
    /// Move a cursor forward, or create it
    #[arg(long, value_name = "NAME", group = "move", value_parser = parse::name)]
    #[arg(requires_all = ["to", "collection"])]
    advance: Option<String>,
    /// Move a cursor backward
    #[arg(long, value_name = "NAME", group = "move", value_parser = parse::name)]
    #[arg(requires_all = ["to", "collection"])]
    rollback: Option<String>,
    /// Drop a cursor so that it no longer blocks purges
    #[arg(long, value_name = "NAME", value_parser = parse::name)]
    #[arg(requires = "collection", conflicts_with = "move")]
    drop: Option<String>,
    /// SeqId of the last applied record, or 0 for the start of the collection
    #[arg(long, value_name = "SEQ", requires = "move")]
    #[arg(value_parser = parse::number, allow_negative_numbers = true)]
    to: Option<u64>,
}

#[derive(Debug, Serialize)]
struct CursorList {
    cursors: Vec<CursorInfo>,
}

#[derive(Debug, Serialize)]
struct CursorInfo {
    collection: String,
    cursor: String,
    seq_id: u64,
    log_offset: u64,
    /// The number of records in the collection after the cursor.
    lag_records: u64,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let stream = args.collection.as_ref();
    let to = SeqId(args.to.unwrap_or_default());
    match (stream, &args.advance, &args.rollback, &args.drop) {
        (Some(stream), Some(name), _, _) => {
            move_cursor(args, out, stream, |log| {
                collection::check_not_chromas(log, stream, name)?;
                let cursor = log.collection(stream).cursor(name);
                // The operator's position takes precedence over an earlier rollback.
                if cursor.get()?.is_some() {
                    cursor.open()?;
                }
                cursor.advance(to)
            })
        }
        (Some(stream), _, Some(name), _) => {
            move_cursor(args, out, stream, |log| log.collection(stream).cursor(name).rollback(to))
        }
        (Some(stream), _, _, Some(name)) => drop_cursor(args, out, stream, name),
        (stream, ..) => list(args, out, stream),
    }?;
    Ok(Exit::Success)
}

fn list(args: &Args, out: &mut Output, stream: Option<&StreamName>) -> Result<(), CliError> {
    let log = args.log.target().open_read_only()?;
    let mut selected = match stream {
        Some(stream) => log.collection(stream).cursors()?,
        None => log.status()?.cursors,
    };
    selected.sort_by(|a, b| (a.stream, &a.name).cmp(&(b.stream, &b.name)));
    let names = Names::load(&log, args.collection.as_ref())?;
    let mut cursors = Vec::new();
    for group in selected.chunk_by(|a, b| a.stream == b.stream) {
        let stream_end = log.collection(group[0].stream).log_offsets()?.end.previous().0;
        cursors.extend(group.iter().map(|cursor| CursorInfo::new(cursor.clone(), stream_end, &names)));
    }
    if let Some(name) = args.collection.as_ref().filter(|_| cursors.is_empty()) {
        collection::check_exists(&log, name)?;
    }
    out.result(args.log.json, &CursorList { cursors })?;
    out.flush()?;
    log_directory::note_unconfirmed(&log, args.log.target().location)
}

fn move_cursor(
    args: &Args,
    out: &mut Output,
    stream: &StreamName,
    change: impl FnOnce(&Ingest) -> ingest::Result<Cursor>,
) -> Result<(), CliError> {
    let log = args.log.target().open_writable()?;
    collection::check_spelling(&log, stream)?;
    let cursor = change(&log).map_err(|error| match &error {
        // A cursor points at the last applied record, so the purge point itself is a valid target.
        ingest::Error::Log(Error::Purged { seq_id, .. }) => {
            CliError::failed(error.to_string()).help(format!("move it to SeqId {seq_id} or later"))
        }
        _ => error.into(),
    })?;
    let stream_end = log.collection(cursor.stream).log_offsets()?.end.previous().0;
    let names = Names::load(&log, args.collection.as_ref())?;
    log.close()?;
    out.result(args.log.json, &CursorInfo::new(cursor, stream_end, &names))
}

fn drop_cursor(args: &Args, out: &mut Output, stream: &StreamName, name: &str) -> Result<(), CliError> {
    let log = args.log.target().open_writable()?;
    collection::check_spelling(&log, stream)?;
    collection::check_not_chromas(&log, stream, name)?;
    let existed = log.collection(stream).cursor(name).remove()?;
    log.close()?;
    if !existed {
        let message = format!("stream {stream} has no cursor {name:?}");
        return Err(CliError::failed(message).suggest("cursors", "lists the cursors of the log"));
    }
    match args.log.json {
        true => {
            out.json(&json!({ "collection": collection::spell(stream), "cursor": name, "dropped": true }))
        }
        false => writeln!(out, "dropped cursor {}", escape_control(name)),
    }
}

impl CursorInfo {
    fn new(cursor: Cursor, stream_end: u64, names: &Names) -> Self {
        CursorInfo {
            collection: names.get(cursor.stream),
            cursor: cursor.name,
            seq_id: cursor.seq_id.0,
            log_offset: cursor.log_offset.0,
            lag_records: stream_end.saturating_sub(cursor.log_offset.0),
        }
    }
}

impl fmt::Display for CursorInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [seq_id, log_offset] = [self.seq_id, self.log_offset].map(count);
        let name = escape_control(&self.cursor);
        let lag = quantity(self.lag_records, "record");
        writeln!(f, "cursor {name} is at SeqId {seq_id} (log offset {log_offset}), {lag} behind")
    }
}

impl fmt::Display for CursorList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.cursors.is_empty() {
            return writeln!(f, "no cursors");
        }
        let header = ["collection", "cursor", "SeqId", "log offset", "lag in records"];
        let rows = self.cursors.iter().map(|cursor| {
            let numbers = [cursor.seq_id, cursor.log_offset, cursor.lag_records].map(count);
            [cursor.collection.clone(), cursor.cursor.clone()].into_iter().chain(numbers).collect()
        });
        writeln!(f, "{}", table(&header, &[0, 1], rows))
    }
}
