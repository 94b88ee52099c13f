//! The `delete` command.

use std::fmt;

use serde::Serialize;
use stratalog::{Log, StreamId};

use crate::error::{CliError, Exit};
use crate::formatting::{count, escape_control, list, quantity};
use crate::log_directory::{self, FreedSpace, LogArgs};
use crate::output::Output;
use crate::{collection, parse};

/// Delete a collection, including its records and cursors.
///
/// SeqIds and log offsets are not reused if the collection is written to again. Without --yes, this is a
/// dry run. With --yes, it takes the write lock.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: LogArgs,
    /// The collection, by name or UUID
    #[arg(long, value_name = "NAME|UUID", value_parser = parse::name)]
    pub(crate) collection: String,
    /// Delete the collection instead of doing a dry run
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, Serialize)]
struct Summary<'a> {
    /// `false` for a dry run.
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
    let summarize = |log: &Log| {
        collection::check_exists(log, name)?;
        let last = collection::last_log_offset(log, stream)?;
        Ok::<_, CliError>(Summary {
            done: args.yes,
            collection: name,
            records: last.saturating_sub(collection::purged_log_offset(log, stream)),
            cursors: log.stream_cursors(stream).into_iter().map(|cursor| cursor.name).collect(),
            last_seq_id: log.stream(stream)?.map_or(0, |stats| stats.last_seq_id.0),
            freed: None,
        })
    };
    let summary = if args.yes {
        let (summary, freed) = FreedSpace::measure(&args.log.dir, |log| {
            let summary = summarize(log)?;
            log.delete_stream(stream)?;
            Ok(summary)
        })?;
        Summary { freed: Some(freed), ..summary }
    } else {
        summarize(&log_directory::open_read_only(&args.log.dir)?)?
    };
    out.result(args.log.json, &summary)?;
    Ok(Exit::Success)
}

impl fmt::Display for Summary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = if self.done { "deleted " } else { "would delete" };
        let (records, name) = (quantity(self.records, "record"), escape_control(self.collection));
        let last = count(self.last_seq_id);
        writeln!(f, "{verb} {records} from {name}, up to SeqId {last} (cursors: {})", list(&self.cursors))?;
        match &self.freed {
            Some(freed) => write!(f, "{freed}"),
            None => writeln!(f, "nothing was changed; pass --yes to delete the collection"),
        }
    }
}
