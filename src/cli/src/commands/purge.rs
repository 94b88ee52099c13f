//! `purge`: drops records that are no longer needed, and frees their segments.

use std::fmt;
use std::time::Duration;

use serde::Serialize;
use stratalog::{Log, Retention, SeqId, StreamId};

use crate::error::{CliError, Exit};
use crate::formatting::{count, counted, printable};
use crate::log_directory::{FreedSpace, PlainLogArgs};
use crate::output::{self, Output};
use crate::{collection, duration, number, size};

/// Drop old records, and free the segments in which nothing is left.
///
/// Without --collection, those of all collections: the oldest of them go. A purge never passes a cursor. A segment is freed when no collection has a
/// record left in it; `stat --segments` shows what holds each one. Takes the log's write lock.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("upto").required(true))]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: PlainLogArgs,
    /// The collection, by name or by UUID
    #[arg(long, value_name = "NAME|UUID", value_parser = collection::name, required_unless_present_any = ["older_than", "keep_bytes"])]
    pub(crate) collection: Option<String>,
    /// The last SeqId to drop
    #[arg(long, value_name = "SEQ", value_parser = number::parse, allow_negative_numbers = true, group = "upto")]
    to: Option<u64>,
    /// Drop what every cursor of the collection has passed; nothing if it has no cursor
    #[arg(long, group = "upto")]
    passed: bool,
    /// Drop what was appended longer ago than this, such as 30d
    #[arg(long, value_name = "TIME", value_parser = duration::parse, allow_hyphen_values = true, group = "upto")]
    older_than: Option<Duration>,
    /// Drop the oldest records until so much is left, such as 10GB
    #[arg(long, value_name = "BYTES", value_parser = size::parse, allow_hyphen_values = true, group = "upto")]
    keep_bytes: Option<u64>,
}

/// Of all collections.
#[derive(Debug, Serialize)]
struct PurgedOfAll {
    purged_records: u64,
    #[serde(flatten)]
    freed: FreedSpace,
}

#[derive(Debug, Serialize)]
struct Purged<'a> {
    collection: &'a str,
    /// All records up to here are purged; `null` if none ever was.
    purged_to_seq_id: Option<u64>,
    purged_to_log_offset: Option<u64>,
    /// By this run.
    purged_records: u64,
    #[serde(flatten)]
    freed: FreedSpace,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let retention = Retention::new().max_age(args.older_than);
    let Some(name) = args.collection.as_deref() else {
        let retention = retention.max_log_bytes(args.keep_bytes);
        let purge = |log: &Log| Ok(log.purge_beyond(&retention, None)?);
        let (purged_records, freed) = FreedSpace::by(&args.log.dir, purge)?;
        out.result(args.log.json, &PurgedOfAll { purged_records, freed })?;
        return Ok(Exit::Success);
    };
    let stream = StreamId::named(name);
    let ((before, point), freed) = FreedSpace::by(&args.log.dir, |log| {
        collection::check_exists(log, name)?;
        let before = collection::purged_log_offset(log, stream);
        if args.passed && log.cursors_of(stream).is_empty() {
            output::note(format_args!("collection {name} has no cursor, so --passed purges nothing"));
        }
        match args.to {
            Some(to) => log.purge(stream, SeqId(to)).map(|_| ())?,
            None if args.passed => log.purge_passed(stream).map(|_| ())?,
            None => {
                log.purge_beyond(&retention.max_stream_bytes(args.keep_bytes), Some(stream)).map(|_| ())?
            }
        }
        Ok((before, log.purge_point(stream)))
    })?;
    let purged = Purged {
        collection: name,
        purged_to_seq_id: point.map(|point| point.seq_id.0),
        purged_to_log_offset: point.map(|point| point.log_offset.0),
        purged_records: point.map_or(0, |point| point.log_offset.0).saturating_sub(before),
        freed,
    };
    out.result(args.log.json, &purged)?;
    Ok(Exit::Success)
}

impl fmt::Display for PurgedOfAll {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "purged   {}", counted(self.purged_records, "record"))?;
        write!(f, "{}", self.freed)
    }
}

impl fmt::Display for Purged<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = printable(self.collection);
        match self.purged_to_seq_id.map(count) {
            None => writeln!(f, "purged   nothing of {name}")?,
            Some(seq_id) => {
                let more = match self.purged_records {
                    1 => "1 more record".to_owned(),
                    records => format!("{} more records", count(records)),
                };
                let all = count(self.purged_to_log_offset.unwrap_or_default());
                writeln!(f, "purged   {name} up to SeqId {seq_id}: {more}, {all} in all")?;
            }
        }
        write!(f, "{}", self.freed)
    }
}
