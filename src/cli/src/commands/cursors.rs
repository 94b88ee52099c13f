//! `cursors`: the durable positions of the consumers of a log.

use std::fmt;

use serde::Serialize;
use serde_json::json;
use stratalog::{Cursor, Error, Log, SeqId, StreamId};

use crate::collection::Names;
use crate::error::{CliError, Exit};
use crate::formatting::{Table, count, counted, printable};
use crate::log_directory::{self, PlainLogArgs};
use crate::output::Output;
use crate::{collection, number};

const MAX_NAME_BYTES: usize = 255;

/// List the durable cursors of consumers, or move one.
///
/// A cursor at a SeqId says that its consumer has applied all records up to there. `purge --passed`
/// drops the records that all cursors of a collection have passed. The list reads while a writer
/// works and changes nothing. To move or drop a cursor takes the log's write lock.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: PlainLogArgs,
    /// Only this collection, by name or by UUID
    #[arg(long, value_name = "NAME|UUID", value_parser = collection::name)]
    pub(crate) collection: Option<String>,
    /// Move a cursor forward, or create it
    #[arg(long, value_name = "NAME", group = "moved", value_parser = name, requires_all = ["to", "collection"])]
    advance: Option<String>,
    /// Move a cursor back
    #[arg(long, value_name = "NAME", group = "moved", value_parser = name, requires_all = ["to", "collection"])]
    rollback: Option<String>,
    /// Drop a cursor, which then no longer limits purges
    #[arg(long, value_name = "NAME", value_parser = name, requires = "collection", conflicts_with = "moved")]
    drop: Option<String>,
    /// The cursor's new SeqId: all records up to here are applied; 0 is before the first record
    #[arg(long, value_name = "SEQ", value_parser = number::parse, allow_negative_numbers = true, requires = "moved")]
    to: Option<u64>,
}

/// The name of a cursor.
pub(crate) fn name(text: &str) -> Result<String, String> {
    match text.len() {
        1..=MAX_NAME_BYTES => Ok(text.to_owned()),
        found => Err(format!("expected a name of 1 to {MAX_NAME_BYTES} bytes, found {found}")),
    }
}

#[derive(Debug, Serialize)]
struct CursorList {
    cursors: Vec<CursorState>,
}

#[derive(Debug, Serialize)]
struct CursorState {
    collection: String,
    cursor: String,
    seq_id: u64,
    log_offset: u64,
    /// The records of the collection after the cursor.
    lag_records: u64,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let stream = args.collection.as_deref().map(StreamId::named);
    let to = SeqId(args.to.unwrap_or_default());
    match (stream, &args.advance, &args.rollback, &args.drop) {
        (Some(stream), Some(name), _, _) => moved(args, out, |log| log.advance_cursor(stream, name, to)),
        (Some(stream), _, Some(name), _) => moved(args, out, |log| log.rollback_cursor(stream, name, to)),
        (Some(stream), _, _, Some(name)) => dropped(args, out, stream, name),
        (stream, ..) => list(args, out, stream),
    }?;
    Ok(Exit::Success)
}

fn list(args: &Args, out: &mut Output, stream: Option<StreamId>) -> Result<(), CliError> {
    let log = log_directory::open_to_read(&args.log.dir)?;
    let found = stream.map_or_else(|| log.cursors(), |stream| log.cursors_of(stream));
    let mut cursors: Vec<CursorState> = Vec::new();
    let mut newest = (None, 0);
    let names = Names::of(&log, args.collection.as_deref());
    for cursor in found {
        // They are sorted by stream, so each stream is looked up once.
        if newest.0 != Some(cursor.stream) {
            newest = (Some(cursor.stream), collection::last_log_offset(&log, cursor.stream)?);
        }
        cursors.push(CursorState::new(cursor, newest.1, &names));
    }
    if let Some(name) = args.collection.as_ref().filter(|_| cursors.is_empty()) {
        collection::check_exists(&log, name)?;
    }
    out.result(args.log.json, &CursorList { cursors })?;
    out.flush()?;
    log_directory::note_unwitnessed(&log, &args.log.dir)
}

fn moved(
    args: &Args,
    out: &mut Output,
    change: impl FnOnce(&Log) -> stratalog::Result<Cursor>,
) -> Result<(), CliError> {
    let log = log_directory::open_to_write(&args.log.dir)?;
    let cursor = change(&log).map_err(|error| match &error {
        // It stands at what was applied, not at what comes next.
        Error::Purged { seq_id, .. } => {
            CliError::new(Exit::Failed, error.to_string()).help(format!("move it to SeqId {seq_id} or later"))
        }
        _ => error.into(),
    })?;
    let newest = collection::last_log_offset(&log, cursor.stream)?;
    let names = Names::of(&log, args.collection.as_deref());
    log.close()?;
    out.result(args.log.json, &CursorState::new(cursor, newest, &names))
}

fn dropped(args: &Args, out: &mut Output, stream: StreamId, name: &str) -> Result<(), CliError> {
    let log = log_directory::open_to_write(&args.log.dir)?;
    let existed = log.drop_cursor(stream, name)?;
    log.close()?;
    if !existed {
        let message = format!("stream {stream} has no cursor {name:?}");
        return Err(CliError::new(Exit::Failed, message).help_run("cursors", "lists the cursors of the log"));
    }
    match args.log.json {
        true => out.json(&json!({ "collection": args.collection, "cursor": name, "dropped": true })),
        false => writeln!(out, "dropped cursor {}", printable(name)),
    }
}

impl CursorState {
    fn new(cursor: Cursor, newest: u64, names: &Names) -> Self {
        CursorState {
            collection: names.shown(cursor.stream),
            cursor: cursor.name,
            seq_id: cursor.seq_id.0,
            log_offset: cursor.log_offset.0,
            lag_records: newest.saturating_sub(cursor.log_offset.0),
        }
    }
}

impl fmt::Display for CursorState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [seq_id, log_offset] = [self.seq_id, self.log_offset].map(count);
        let (name, lag) = (printable(&self.cursor), counted(self.lag_records, "record"));
        writeln!(f, "cursor {name} is at SeqId {seq_id} (log_offset {log_offset}); its backlog is {lag}")
    }
}

impl fmt::Display for CursorList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.cursors.is_empty() {
            return writeln!(f, "there is no cursor");
        }
        let head = vec!["collection", "cursor", "SeqId", "log_offset", "lag in records"];
        let rows = self.cursors.iter().map(|cursor| {
            let numbers = [cursor.seq_id, cursor.log_offset, cursor.lag_records].map(count);
            [cursor.collection.clone(), cursor.cursor.clone()].into_iter().chain(numbers).collect()
        });
        write!(f, "{}", Table { head, text: &[0, 1], rows: rows.collect() })
    }
}
