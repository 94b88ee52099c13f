//! The `purge` command.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::Serialize;
use stratalog::ingest::Ingest;
use stratalog::internal::{CHROMA_RETENTION_CURSOR, Save, Saved};
use stratalog::{Cursor, Retention, SeqId, StreamId, StreamName};

use crate::error::{CliError, Exit};
use crate::formatting::{count, escape_control, quantity};
use crate::log_directory::{DiskLimit, FreedSpace};
use crate::output::{self, Output};
use crate::target::ReportArgs;
use crate::{collection, parse};

/// Remove old records and free empty segments.
///
/// Without --collection, applies to all collections. A purge never passes a cursor, and leaves the collections
/// of a Chroma cluster to the service's own retention.
/// A segment is freed once it has no live records; `stat --segments` shows what pins each one.
/// After a large purge, `compact` reclaims the rest of the space.
///
/// --older-than trusts the system clock of the machine that has the log. If that clock is ahead, it purges
/// newer records too.
///
/// On a directory, this command takes the write lock.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("upto").required(true))]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: ReportArgs,
    /// The collection, by name or UUID
    #[arg(long, value_name = "NAME", value_parser = parse::collection)]
    collection: Option<StreamName>,
    /// Purge records up to and including this SeqId
    #[arg(long, value_name = "SEQ", group = "upto", requires = "collection")]
    #[arg(value_parser = parse::number, allow_negative_numbers = true)]
    to: Option<u64>,
    /// Purge records that every cursor has passed; skips collections without cursors
    #[arg(long, group = "upto")]
    consumed: bool,
    /// Purge records older than this, such as 30d
    #[arg(long, value_name = "TIME", group = "upto")]
    #[arg(value_parser = parse::duration, allow_hyphen_values = true)]
    older_than: Option<Duration>,
    /// Purge the oldest records until this much data remains, such as 10GB
    #[arg(long, value_name = "BYTES", value_parser = parse::size, allow_hyphen_values = true, group = "upto")]
    keep_bytes: Option<u64>,
    #[command(flatten)]
    limit: DiskLimit,
}

/// The result of purging across all collections.
#[derive(Debug, Serialize)]
struct LogSummary {
    purged_records: u64,
    #[serde(flatten)]
    freed: Option<FreedSpace>,
}

/// The result of purging one collection.
#[derive(Debug, Serialize)]
struct CollectionSummary<'a> {
    collection: &'a str,
    /// The collection's purge point, or `None` if it has never been purged.
    purged_to_seq_id: Option<u64>,
    purged_to_log_offset: Option<u64>,
    /// The number of records purged by this command.
    purged_records: u64,
    #[serde(flatten)]
    freed: Option<FreedSpace>,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let retention = Retention::new().max_age(args.older_than);
    let Some(name) = args.collection.as_ref() else {
        let retention = retention.max_log_bytes(args.keep_bytes);
        let purge = |log: &Ingest| match args.consumed {
            true => purge_all_consumed(log),
            false => apply_retention(log, &retention, None),
        };
        let (purged_records, freed) = args.log.target().remove_records(args.limit, purge)?;
        out.result(args.log.json, &LogSummary { purged_records, freed })?;
        return Ok(Exit::Success);
    };
    let stream = name.id();
    let ((before, point), freed) = args.log.target().remove_records(args.limit, |log| {
        let before = collection::check_exists(log, name)?.log_offsets.start.previous().0;
        let cursors = log.admin().holding_cursors(stream)?;
        note_chromas(&cursors);
        if args.consumed && cursors.is_empty() {
            output::note(format_args!("collection {name} has no cursor, so --consumed purges nothing"));
        }
        match args.to {
            Some(to) => log.collection(name).purge(SeqId(to)).map(|_| ())?,
            None if args.consumed => log.purge_log(stream).map(|_| ())?,
            None => apply_retention(log, &retention.max_stream_bytes(args.keep_bytes), Some(stream))
                .map(|_| ())?,
        }
        Ok((before, log.collection(stream).stats()?.purged))
    })?;
    let summary = CollectionSummary {
        collection: &collection::spell(name),
        purged_to_seq_id: point.map(|point| point.seq_id.0),
        purged_to_log_offset: point.map(|point| point.log_offset.0),
        purged_records: point.map_or(0, |point| point.log_offset.0).saturating_sub(before),
        freed,
    };
    out.result(args.log.json, &summary)?;
    Ok(Exit::Success)
}

/// Applies `retention` and returns the number of records purged. Explains why any expired ones remain.
fn apply_retention(log: &Ingest, retention: &Retention, stream: Option<StreamId>) -> Result<u64, CliError> {
    let records = match stream {
        Some(id) => log.collection(id).apply_retention(retention)?,
        None => log.apply_retention(retention)?,
    };
    if let (Some(local), Some(age)) = (log.log(), retention.max_age) {
        let cutoff = jiff::Timestamp::now().as_microsecond().saturating_sub_unsigned(age.as_micros() as u64);
        let mut reader = stream.map_or_else(|| local.read(..), |stream| local.stream(stream).read(..))?;
        if matches!(reader.next_record(), Ok(Some(oldest)) if oldest.unix_micros < cutoff) {
            output::note(
                "older records remain, because a cursor needs them; `stratalog cursors` lists the cursors",
            );
        }
    }
    Ok(records)
}

/// Explains why the records of a Chroma cluster remain, if `cursors` show that there are any.
fn note_chromas(cursors: &[Cursor]) {
    if cursors.iter().any(|cursor| cursor.name == CHROMA_RETENTION_CURSOR) {
        output::note(
            "Chroma's records are kept, because a restored system database would need them; to free them sooner, \
             lower the service's retention.compacted_seconds",
        );
    }
}

/// Purges every collection up to its slowest cursor, and returns the number of records.
fn purge_all_consumed(log: &Ingest) -> Result<u64, CliError> {
    let mut slowest = BTreeMap::new();
    let cursors = log.status()?.cursors;
    note_chromas(&cursors);
    for cursor in cursors {
        let offset = slowest.entry(cursor.stream).or_insert(cursor.log_offset);
        *offset = cursor.log_offset.min(*offset);
    }
    let mut consumed = log.collections()?;
    consumed.retain(|entry| {
        slowest.get(&entry.id).is_some_and(|offset| *offset >= entry.status.log_offsets.start)
    });
    let saves: Vec<_> =
        consumed.iter().map(|entry| Save { stream: entry.id, advance: None, purge: true }).collect();
    let mut records = 0;
    for (entry, saved) in consumed.iter().zip(log.admin().save_many(&saves, false)?) {
        let purged = match saved {
            Saved::Done(report) => report.purged?,
            Saved::Refused(error) => return Err(error.into()),
            Saved::Locked => log.purge_log(entry.id)?.map(|point| point.log_offset).unwrap_or_default(),
        };
        records += purged.next().0.saturating_sub(entry.status.log_offsets.start.0);
    }
    Ok(records)
}

impl fmt::Display for LogSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "purged   {}", quantity(self.purged_records, "record"))?;
        self.freed.iter().try_for_each(|freed| write!(f, "{freed}"))
    }
}

impl fmt::Display for CollectionSummary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = escape_control(self.collection);
        match self.purged_to_seq_id.map(count) {
            None => writeln!(f, "purged   no records from {name}")?,
            Some(seq_id) => {
                let records = quantity(self.purged_records, "record");
                let total = count(self.purged_to_log_offset.unwrap_or_default());
                writeln!(f, "purged   {name} up to SeqId {seq_id}: {records} ({total} in total)")?;
            }
        }
        self.freed.iter().try_for_each(|freed| write!(f, "{freed}"))
    }
}
