//! `delete`: drops a collection.

use std::fmt;

use serde::Serialize;
use stratalog::{Log, StreamId};

use crate::collection;
use crate::error::{CliError, Exit};
use crate::formatting::{count, counted, printable};
use crate::log_directory::{self, FreedSpace, PlainLogArgs};
use crate::output::Output;

/// Drop a collection: all its records and cursors.
///
/// Its SeqIds and log_offsets are not reused: they continue if the collection is written to later.
/// Without --yes the command shows what it would drop and changes nothing. With --yes it takes the
/// log's write lock.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: PlainLogArgs,
    /// The collection, by name or by UUID
    #[arg(long, value_name = "NAME|UUID", value_parser = collection::name)]
    pub(crate) collection: String,
    /// Do it
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, Serialize)]
struct Deleted<'a> {
    /// False: this is what would be dropped.
    done: bool,
    collection: &'a str,
    records: u64,
    cursors: Vec<String>,
    last_seq_id: u64,
    #[serde(flatten)]
    freed: Option<FreedSpace>,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let name = args.collection.as_str();
    let stream = StreamId::named(name);
    let inspect = |log: &Log| {
        collection::check_exists(log, name)?;
        let last = collection::last_log_offset(log, stream)?;
        Ok::<_, CliError>(Deleted {
            done: args.yes,
            collection: name,
            records: last.saturating_sub(collection::purged_log_offset(log, stream)),
            cursors: log.cursors_of(stream).into_iter().map(|cursor| cursor.name).collect(),
            last_seq_id: log.stream(stream)?.map_or(0, |known| known.last_seq_id.0),
            freed: None,
        })
    };
    let deleted = if args.yes {
        let (deleted, freed) = FreedSpace::by(&args.log.dir, |log| {
            let deleted = inspect(log)?;
            log.delete_stream(stream)?;
            Ok(deleted)
        })?;
        Deleted { freed: Some(freed), ..deleted }
    } else {
        inspect(&log_directory::open_to_read(&args.log.dir)?)?
    };
    out.result(args.log.json, &deleted)?;
    Ok(Exit::Success)
}

impl fmt::Display for Deleted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = if self.done { "dropped" } else { "would drop" };
        let cursors = match self.cursors.as_slice() {
            [] => "no cursor".to_owned(),
            cursors => format!("the cursors {}", printable(&cursors.join(", "))),
        };
        let (records, name) = (counted(self.records, "record"), printable(self.collection));
        let last = count(self.last_seq_id);
        writeln!(f, "{verb}  {records} of {name}, up to SeqId {last}, and {cursors}")?;
        match &self.freed {
            Some(freed) => write!(f, "{freed}"),
            None => writeln!(f, "nothing was changed: --yes does it"),
        }
    }
}
