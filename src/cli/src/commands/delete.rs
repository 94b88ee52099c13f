//! The `delete` command.

use std::fmt;

use serde::Serialize;
use stratalog::StreamId;
use stratalog::ingest::{Ingest, Producer as _};

use crate::error::{CliError, Exit};
use crate::formatting::{count, escape_control, list, quantity};
use crate::log_directory::FreedSpace;
use crate::output::Output;
use crate::target::ReportArgs;
use crate::{collection, parse};

/// The attributes in which the log service records that a Chroma cluster uses a collection, and has deleted it.
const CHROMA_OWNER: &str = "stratalog.chroma.owner";
const CHROMA_DELETED: &str = "stratalog.chroma.deleted";

/// Delete a collection, including its records, cursors, attributes and name.
///
/// Only a tombstone remains, so that log offsets are not reused if the collection is written to again.
/// Without --yes, this is a dry run. With --yes, it takes the write lock of a directory. Run `compact`
/// afterwards to erase the records from disk, with --drop-tombstones to remove the tombstone too.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: ReportArgs,
    /// The collection, by name or UUID
    #[arg(long, value_name = "NAME|UUID", value_parser = parse::name)]
    pub(crate) collection: String,
    /// Delete the collection instead of doing a dry run
    #[arg(long)]
    yes: bool,
    /// Delete it even if a Chroma cluster may still use it
    #[arg(long)]
    force: bool,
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
    let summarize = |log: &Ingest| {
        let status = collection::check_exists(log, name)?;
        let attributes = log.collection(stream).attributes()?;
        if !args.force && attributes.contains_key(CHROMA_OWNER) && !attributes.contains_key(CHROMA_DELETED) {
            let name = escape_control(name);
            let message = format!(
                "collection {name} belongs to a Chroma cluster, which has not reported it as deleted"
            );
            return Err(CliError::failed(message)
                .help("delete it in Chroma first, or Chroma may lose its records and later writes")
                .help("if it is no longer in Chroma's system database, pass --force"));
        }
        Ok::<_, CliError>(Summary {
            done: args.yes,
            collection: name,
            records: collection::live_records(&status),
            cursors: log.collection(stream).cursors()?.into_iter().map(|cursor| cursor.name).collect(),
            last_seq_id: status.newest_seq_id.0,
            freed: None,
        })
    };
    let summary = if args.yes {
        let (summary, freed) = args.log.target().remove_records(|log| {
            let summary = summarize(log)?;
            log.delete_log(stream)?;
            Ok(summary)
        })?;
        Summary { freed, ..summary }
    } else {
        summarize(&args.log.target().open_read_only()?)?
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
            None if self.done => Ok(()),
            None => writeln!(f, "nothing was changed; pass --yes to delete the collection"),
        }
    }
}
