//! The `fork` command.

use std::fmt;

use serde::Serialize;
use stratalog::{Error, LogOffset, StreamName};

use crate::error::{CliError, Exit};
use crate::formatting::{count, escape_control, list, quantity};
use crate::log_directory::DiskLimit;
use crate::output::Output;
use crate::target::ReportArgs;
use crate::{collection, parse};

/// Fork a collection. Unless the service stores the log in PostgreSQL, no records are copied.
///
/// The new collection inherits the source's records, SeqIds and log offsets. After that, the two are independent:
/// purging or deleting one does not affect the other. The source's consumers receive it from its first record.
///
/// On a directory, this command takes the write lock.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: ReportArgs,
    /// Source collection, by name or UUID
    #[arg(long, value_name = "NAME", value_parser = parse::collection)]
    collection: StreamName,
    /// New collection, which must never have had a record
    #[arg(long, value_name = "NAME", value_parser = parse::collection)]
    to: StreamName,
    /// First log offset to inherit
    #[arg(long, value_name = "N", default_value_t = 1)]
    offset: u64,
    #[command(flatten)]
    limit: DiskLimit,
}

#[derive(Debug, Serialize)]
struct Summary<'a> {
    collection: &'a str,
    to: &'a str,
    /// The number of shared records.
    records: u64,
    last_log_offset: u64,
    cursors: Vec<String>,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let name = &args.collection;
    let to = &args.to;
    let log = args.log.target().open_writable(args.limit)?;
    collection::check_exists(&log, name)?;
    let stream = to.id();
    let last = match log.collection(name).fork(stream, LogOffset(args.offset)) {
        Err(Error::StreamExists { .. }) => {
            let message = format!("collection {to} already exists, or was deleted");
            return Err(CliError::failed(message).help("a fork needs a name that has never had a record"));
        }
        last => last?,
    };
    if let Some(to) = to.name() {
        log.admin().name_collection(to)?;
    }
    let summary = Summary {
        collection: &collection::spell(name),
        to: &collection::spell(to),
        records: last.0.saturating_sub(log.collection(stream).log_offsets()?.start.previous().0),
        last_log_offset: last.0,
        cursors: log.collection(stream).cursors()?.into_iter().map(|cursor| cursor.name).collect(),
    };
    log.close()?;
    out.result(args.log.json, &summary)?;
    Ok(Exit::Success)
}

impl fmt::Display for Summary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cursors = list(&self.cursors);
        let records = quantity(self.records, "record");
        let last = count(self.last_log_offset);
        let name = escape_control(self.collection);
        let to = escape_control(self.to);
        writeln!(f, "forked {name} into {to}: {records}, up to log offset {last} (cursors: {cursors})")
    }
}
