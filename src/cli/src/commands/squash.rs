//! The `squash` command.

use std::collections::HashSet;
use std::fmt;
use std::time::Duration;

use indicatif::ProgressBar;
use serde::Serialize;
use stratalog::ingest::Ingest;
use stratalog::internal::SquashWatcher;
use stratalog::{Error, ErrorKind, StreamName};

use crate::error::{CliError, Exit};
use crate::formatting::{bytes, count, escape_control, quantity};
use crate::log_directory::{DiskLimit, FreedSpace};
use crate::output::Output;
use crate::target::ReportArgs;
use crate::{collection, parse, progress};

/// Keep the current rows, and purge their history.
///
/// Appends each row again as an add, which consumers that have the row ignore, and then purges what precedes the copies, once
/// all cursors have passed that. A new store can still be filled from the log. Producers can keep writing, and an interruption
/// loses nothing. Run `compact` afterwards to erase the purged records from the disk.
///
/// Without --collection, applies to all collections, and leaves alone those that have no outdated records. A collection is skipped
/// if a cursor is behind, or if an earlier purge has removed records that its rows depend on. The command lists those, and its exit
/// code is then 1. For one whose cursor was behind, the next run completes the purge.
///
/// On a directory, this command takes the write lock, so no consumer can catch up while it runs.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: ReportArgs,
    /// The collection, by name or UUID
    #[arg(long, value_name = "NAME", value_parser = parse::collection)]
    collection: Option<StreamName>,
    /// How long to wait for a cursor that is behind; it is not waited for again in other collections
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = parse::duration, allow_hyphen_values = true)]
    wait: Duration,
    #[command(flatten)]
    limit: DiskLimit,
}

#[derive(Debug, Default, Serialize)]
struct Summary {
    /// The number of collections that had outdated records, and have none now.
    squashed_collections: u64,
    unchanged_collections: u64,
    copied_rows: u64,
    purged_records: u64,
    /// The size of the unpurged records of the chosen collections.
    live_bytes_before: u64,
    live_bytes_after: u64,
    skipped: Vec<Skipped>,
    #[serde(flatten)]
    freed: Option<FreedSpace>,
}

#[derive(Debug, Serialize)]
struct Skipped {
    collection: String,
    reason: String,
}

/// Shows the progress of each collection, and remembers the cursors that have not caught up.
struct Watcher {
    progress: ProgressBar,
    wait: Duration,
    late_cursors: HashSet<String>,
}

impl SquashWatcher for Watcher {
    fn progress(&mut self, done: usize, total: usize) {
        self.progress.set_message(format!("{} of {} rows", count(done as u64), count(total as u64)));
    }

    fn timeout(&mut self, cursor: &str) -> Option<Duration> {
        self.progress.set_message(format!("waiting for cursor {cursor:?}"));
        Some(if self.late_cursors.contains(cursor) { Duration::ZERO } else { self.wait })
    }
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let (summary, freed) = args.log.target().remove_records(args.limit, |log| squash(args, log))?;
    let summary = Summary { freed, ..summary };
    out.result(args.log.json, &summary)?;
    Ok(if summary.skipped.is_empty() { Exit::Success } else { Exit::Failed })
}

fn squash(args: &Args, log: &Ingest) -> Result<Summary, CliError> {
    let names = collection::select(log, args.collection.as_ref())?;
    let live_bytes = || {
        let sizes = log.collection_sizes()?;
        Ok::<u64, Error>(names.iter().filter_map(|name| sizes.get(&name.id())).sum())
    };
    let mut summary = Summary { live_bytes_before: live_bytes()?, ..Summary::default() };
    let mut watcher = Watcher {
        progress: progress::start(
            "{bar:10} {human_pos}/{human_len} collections, {wide_msg}",
            Some(names.len() as u64),
        ),
        wait: if log.log().is_some() { Duration::ZERO } else { args.wait },
        late_cursors: HashSet::new(),
    };
    for name in &names {
        match log.collection(name).squash_watched(&mut watcher) {
            Ok(report) if report.purged_records > 0 => {
                summary.squashed_collections += 1;
                summary.copied_rows += report.copied_rows;
                summary.purged_records += report.purged_records;
            }
            Ok(_) => summary.unchanged_collections += 1,
            Err(error) if concerns_one_collection(&error) => {
                let reason = match error {
                    Error::BlockedByCursor { cursor, .. } => {
                        let reason = format!(
                            "cursor {cursor:?} is behind; squash again once its consumer has caught up"
                        );
                        watcher.late_cursors.insert(cursor);
                        reason
                    }
                    Error::Deleted { .. } | Error::Purged { .. } => {
                        "it was purged or deleted meanwhile; squash again".to_owned()
                    }
                    error => error.to_string(),
                };
                summary.skipped.push(Skipped { collection: collection::spell(name), reason });
            }
            Err(error) => {
                return Err(CliError::from(error).context(format!("cannot squash collection {name}")));
            }
        }
        watcher.progress.set_message("");
        watcher.progress.inc(1);
    }
    summary.live_bytes_after = live_bytes()?;
    Ok(summary)
}

fn concerns_one_collection(error: &Error) -> bool {
    let is_refusal = matches!(
        error,
        Error::Invalid(_) | Error::NotARecord(_) | Error::Limit { .. } | Error::Record { .. }
    );
    let is_contention = matches!(
        error,
        Error::BlockedByCursor { .. }
            | Error::Deleted { .. }
            | Error::IdConflict { .. }
            | Error::Conflict { .. }
    );
    is_refusal || is_contention || error.kind() == ErrorKind::Skip
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (squashed, unchanged) =
            (quantity(self.squashed_collections, "collection"), count(self.unchanged_collections));
        writeln!(f, "squashed {squashed}; {unchanged} had no outdated records")?;
        writeln!(f, "copied   {}", quantity(self.copied_rows, "row"))?;
        let (before, after) = (bytes(self.live_bytes_before), bytes(self.live_bytes_after));
        writeln!(
            f,
            "purged   {}; the live records went from {before} to {after}",
            quantity(self.purged_records, "record")
        )?;
        self.freed.iter().try_for_each(|freed| write!(f, "{freed}"))?;
        for Skipped { collection, reason } in &self.skipped {
            writeln!(f, "skipped  {}: {}", escape_control(collection), escape_control(reason))?;
        }
        Ok(())
    }
}
