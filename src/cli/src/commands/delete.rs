//! The `delete` command.

use std::collections::BTreeSet;
use std::fmt;

use serde::Serialize;
use stratalog::ingest::Ingest;
use stratalog::internal::{CHROMA_CURSORS, CHROMA_OWNER, CHROMA_RETENTION_CURSOR, check_deletable};
use stratalog::{StreamId, StreamName};

use crate::error::{CliError, Exit};
use crate::formatting::{escape_control, list, quantity};
use crate::log_directory::{DiskLimit, FreedSpace};
use crate::output::Output;
use crate::target::ReportArgs;
use crate::{collection, parse};

/// Delete a collection, including its records, attributes and name.
///
/// Only a tombstone remains, so that log offsets are not reused if the collection is written to again.
/// Without --yes, this is a dry run. With --yes, it takes the write lock of a directory. Run `compact`
/// afterwards to erase the records from disk.
///
/// Each consumer keeps its cursor until it has learned of the deletion. If one is gone for good, remove its cursor with
/// `cursors --remove NAME --skip-deletion`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: ReportArgs,
    /// The collection, by name or UUID
    #[arg(long, value_name = "NAME", value_parser = parse::collection)]
    collection: StreamName,
    /// Delete the collection instead of doing a dry run
    #[arg(long)]
    yes: bool,
    /// Delete a collection of a Chroma cluster that is no longer in Chroma's system database
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    limit: DiskLimit,
}

#[derive(Debug, Serialize)]
struct Summary<'a> {
    /// Whether the deletion was carried out, which it is not in a dry run.
    done: bool,
    collection: &'a str,
    records: u64,
    cursors: Vec<String>,
    /// The cursors of the consumers that have yet to learn of the deletion.
    waiting_consumers: Vec<String>,
    last_seq_id: u64,
    #[serde(flatten)]
    freed: Option<FreedSpace>,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let name = &collection::spell(&args.collection);
    let stream = args.collection.id();
    let summarize = |log: &Ingest| {
        let status = collection::check_exists(log, &args.collection)?;
        if !args.force {
            check_deletable(stream, &log.collection(stream).attributes()?).map_err(|_| {
                CliError::failed(format!(
                    "a Chroma cluster may still use collection {}",
                    escape_control(name)
                ))
                .help("delete it in Chroma first, or Chroma may lose its records and later writes")
                .help("if it is no longer in Chroma's system database, pass --force")
            })?;
        }
        let cursors = cursor_names(log, stream)?;
        let is_chromas = cursors.iter().any(|name| name == CHROMA_RETENTION_CURSOR);
        let own = cursors.iter().filter(|name| !(is_chromas && CHROMA_CURSORS.contains(&name.as_str())));
        let consumers = BTreeSet::from_iter(own.cloned().chain(cursor_names(log, StreamId::ALL)?));
        Ok::<_, CliError>(Summary {
            done: args.yes,
            collection: name,
            records: collection::live_records(&status),
            cursors,
            waiting_consumers: Vec::from_iter(consumers),
            last_seq_id: status.last_seq_id.0,
            freed: None,
        })
    };
    let summary = if args.yes {
        let (summary, freed) = args.log.target().remove_records(args.limit, |log| {
            let summary = summarize(log)?;
            if args.force {
                log.collection(stream).remove_attribute(CHROMA_OWNER)?;
            }
            log.delete_log(stream)?;
            // A consumer that is running may have been quick. The deletion has succeeded even if this request fails.
            let waiting_consumers = cursor_names(log, stream).unwrap_or(summary.waiting_consumers);
            Ok(Summary { waiting_consumers, ..summary })
        })?;
        Summary { freed, ..summary }
    } else {
        summarize(&args.log.target().open_confirmed()?)?
    };
    out.result(args.log.json, &summary)?;
    Ok(Exit::Success)
}

fn cursor_names(log: &Ingest, stream: StreamId) -> stratalog::Result<Vec<String>> {
    Ok(log.collection(stream).cursors()?.into_iter().map(|cursor| cursor.name).collect())
}

impl fmt::Display for Summary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = if self.done { "deleted " } else { "would delete" };
        let records = quantity(self.records, "record");
        let name = escape_control(self.collection);
        let last = self.last_seq_id;
        writeln!(f, "{verb} {records} from {name}, up to SeqId {last} (cursors: {})", list(&self.cursors))?;
        if !self.waiting_consumers.is_empty() {
            let verb = if self.done { "have yet to" } else { "would" };
            writeln!(f, "consumers that {verb} learn of the deletion: {}", list(&self.waiting_consumers))?;
        }
        match &self.freed {
            Some(freed) => write!(f, "{freed}"),
            None if self.done => Ok(()),
            None => writeln!(f, "nothing was changed; pass --yes to delete the collection"),
        }
    }
}
