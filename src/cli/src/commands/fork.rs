//! `fork`: a collection that begins with the records of another one.

use std::fmt;

use serde::Serialize;
use stratalog::{Error, LogOffset, StreamId};

use crate::collection;
use crate::error::{CliError, Exit};
use crate::formatting::{count, counted, printable};
use crate::log_directory::{self, PlainLogArgs};
use crate::output::Output;

/// Begin a collection with the records of another one, without a copy of them.
///
/// They have the same SeqIds and log_offsets in both, and the new collection gets the other one's
/// cursors. From then on each goes its own way: what one purges or deletes, the other still has.
/// Takes the log's write lock.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: PlainLogArgs,
    /// The collection that has the records, by name or by UUID
    #[arg(long, value_name = "NAME|UUID", value_parser = collection::name)]
    pub(crate) collection: String,
    /// The new one. It must never have had a record
    #[arg(long, value_name = "NAME|UUID", value_parser = collection::name)]
    to: String,
    /// Begin with this log_offset
    #[arg(long, value_name = "N", default_value_t = 1)]
    offset: u64,
}

#[derive(Debug, Serialize)]
struct Forked<'a> {
    collection: &'a str,
    to: &'a str,
    /// How many records both have.
    records: u64,
    last_log_offset: u64,
    cursors: Vec<String>,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let (name, to) = (args.collection.as_str(), args.to.as_str());
    log_directory::check_present(&args.log.dir)?;
    let log = log_directory::open_to_write(&args.log.dir)?;
    collection::check_exists(&log, name)?;
    let stream = StreamId::named(to);
    let last = match log.fork(StreamId::named(name), stream, LogOffset(args.offset)) {
        Err(Error::StreamExists { .. }) => {
            let message = format!("expected a collection that never had a record, found {to:?}");
            return Err(
                CliError::new(Exit::Failed, message).help_run("stat --streams", "lists the collections")
            );
        }
        last => last?,
    };
    log.name_stream(to)?;
    let forked = Forked {
        collection: name,
        to,
        records: last.0.saturating_sub(collection::purged_log_offset(&log, stream)),
        last_log_offset: last.0,
        cursors: log.cursors_of(stream).into_iter().map(|cursor| cursor.name).collect(),
    };
    log.close()?;
    out.result(args.log.json, &forked)?;
    Ok(Exit::Success)
}

impl fmt::Display for Forked<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cursors = match self.cursors.as_slice() {
            [] => "no cursor".to_owned(),
            cursors => format!("the cursors {}", printable(&cursors.join(", "))),
        };
        let (records, last) = (counted(self.records, "record"), count(self.last_log_offset));
        let (name, to) = (printable(self.collection), printable(self.to));
        writeln!(f, "forked  {records} of {name} are in {to} too, up to log_offset {last}, with {cursors}")
    }
}
