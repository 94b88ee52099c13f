//! The `stat` command.

mod directory;

use std::collections::BTreeMap;
use std::fmt;

use serde::{Serialize, Serializer};
use serde_json::json;
use stratalog::ingest::{CollectionInfo, Ingest, IngestStatus};
use stratalog::{Cursor, ErrorKind, StreamId};

use super::cursors::{Deletions, LogWideCursor, OldestBacklog};
use crate::collection::{self, Names};
use crate::error::{CliError, Exit};
use crate::formatting::{bytes, count, escape_control, quantity, table};
use crate::output::{self, Output};
use crate::reader::{RecordReader, Start};
use crate::target::ReportArgs;
use crate::{parse, progress};
use directory::DirectoryReport;

/// Show a log's collections, segments, disk usage and checkpoint.
///
/// A batch counts as live until all its records are purged. This command is read-only and can run alongside
/// a writer. Details of files are shown only for a directory.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: ReportArgs,
    /// List each collection, with the size of its unpurged records. In a repaired or restored log, this reads
    /// every record
    #[arg(long)]
    collections: bool,
    /// List each segment, with its live and dead bytes and the collection that pins it
    #[arg(long)]
    segments: bool,
    /// Show whether a directory exceeds this limit, which the log does not store. A service reports its own
    #[arg(long, value_name = "BYTES", value_parser = parse::size, allow_hyphen_values = true)]
    max_disk_bytes: Option<u64>,
}

struct Report<'a> {
    args: &'a Args,
    location: String,
    status: IngestStatus,
    oldest_backlog: Option<OldestBacklog>,
    log_wide_cursors: Vec<LogWideCursor>,
    collections: Vec<CollectionInfo>,
    names: Names,
    directory: Option<DirectoryReport<'a>>,
    /// The SeqId of each collection's first record, which only a local log reports.
    first_seq_ids: BTreeMap<StreamId, u64>,
    sizes: BTreeMap<StreamId, u64>,
    /// The number of readable records in each collection, if a repair may have removed some.
    readable: BTreeMap<StreamId, u64>,
    /// By how much the files exceed the limit on disk space, if that is known.
    bytes_over_limit: Option<u64>,
}

/// A cursor whose unconsumed records were purged by retention.
#[derive(Serialize)]
struct OverrunCursor {
    collection: String,
    stream: String,
    cursor: String,
    seq_id: u64,
    purged_to_seq_id: u64,
    lost_records: u64,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    if args.segments {
        args.log.target().require_directory("--segments")?;
    }
    if args.max_disk_bytes.is_some() {
        args.log.target().require_directory("--max-disk-bytes")?;
    }
    let report = Report::read(args, &args.log.target().open_confirmed()?)?;
    out.result(args.log.json, &report)?;
    Ok(Exit::Success)
}

impl<'a> Report<'a> {
    fn read(args: &'a Args, log: &Ingest) -> Result<Self, CliError> {
        let target = args.log.target();
        let directory = log.log().map(|local| DirectoryReport::read(local, target.location)).transpose()?;
        let collections = log.collections()?;
        let streams = log.log().filter(|_| args.collections).map(stratalog::Log::streams);
        // Cursors are read after purge points, so that one that has just advanced does not look overrun.
        let status = log.status()?;
        let may_have_gaps = args.collections && status.copy_of.is_some();
        let names = Names::of(&collections);
        let lags = log.admin().lags(&status.cursors, &collections)?;
        let deletions = Deletions::find(log, &status.cursors, &collections)?;
        let mut log_wide_cursors = LogWideCursor::list(log, &status.cursors, &lags, &deletions, &names)?;
        LogWideCursor::add_leases(&mut log_wide_cursors, log, false)?;
        let bytes_over_limit = match log.log().zip(args.max_disk_bytes) {
            Some((local, limit)) => Some(local.admin().disk_usage()?.log_bytes.saturating_sub(limit)),
            None => status.bytes_over_limit,
        };
        Ok(Report {
            args,
            bytes_over_limit,
            readable: if may_have_gaps { count_readable(log, &collections)? } else { BTreeMap::new() },
            location: target.describe(log),
            oldest_backlog: OldestBacklog::of(&lags, &names),
            log_wide_cursors,
            status,
            names,
            collections,
            directory,
            sizes: if args.collections { log.collection_sizes()? } else { BTreeMap::new() },
            first_seq_ids: streams
                .iter()
                .flatten()
                .map(|stats| (stats.stream, stats.first_seq_id.0))
                .collect(),
        })
    }

    fn overrun_cursors(&self) -> Vec<OverrunCursor> {
        let overrun = |cursor: &Cursor| {
            let index = self.collections.binary_search_by_key(&cursor.stream, |entry| entry.id).ok()?;
            let status = &self.collections[index].status;
            let lost_records = status.lost_records(cursor.log_offset);
            let purged = status.purged.filter(|_| lost_records > 0)?;
            Some(OverrunCursor {
                collection: self.names.get(cursor.stream),
                stream: cursor.stream.to_string(),
                cursor: cursor.name.clone(),
                seq_id: cursor.seq_id.0,
                purged_to_seq_id: purged.seq_id.0,
                lost_records,
            })
        };
        self.status.cursors.iter().filter_map(overrun).collect()
    }

    fn size(&self, id: StreamId) -> u64 {
        self.sizes.get(&id).copied().unwrap_or(0)
    }

    /// Returns a collection's total and live record counts, and its first and last SeqId.
    fn numbers(&self, CollectionInfo { id, status, .. }: &CollectionInfo) -> [Option<u64>; 4] {
        let total = status.log_offsets.end.previous().0;
        let live = collection::live_records(status);
        let live = self.readable.get(id).map_or(live, |readable| live.min(*readable));
        [Some(total), Some(live), self.first_seq_ids.get(id).copied(), Some(status.last_seq_id.0)]
    }
}

impl Serialize for Report<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Report { status, collections, names, .. } = self;
        let purge_points = collections.iter().filter_map(|entry| {
            let point = entry.status.purged?;
            Some(json!({
                "collection": names.get(entry.id), "stream": entry.id.to_string(), "seq_id": point.seq_id.0,
                "log_offset": point.log_offset.0,
            }))
        });
        let mut object = self.directory.as_ref().map_or(json!({}), |directory| directory.to_json(names));
        object["committed"] = status.committed.0.into();
        object["collections"] = collections.len().into();
        object["cursors"] = status.cursors.len().into();
        if let Some(version) = &status.service_version {
            object["service_version"] = version.as_str().into();
        }
        if let Some(bytes) = self.bytes_over_limit {
            object["bytes_over_limit"] = bytes.into();
        }
        object["oldest_backlog"] = json!(self.oldest_backlog);
        object["log_wide_cursors"] = json!(self.log_wide_cursors);
        object["overrun_cursors"] = json!(self.overrun_cursors());
        object["purge_points"] = purge_points.collect();
        object["copy_of"] =
            status.copy_of.as_ref().map(|(log, last)| json!({ "log": log, "seq_id": last.0 })).into();
        if self.args.collections {
            let list = collections.iter().map(|entry| {
                let [records, live, first, last] = self.numbers(entry);
                json!({
                    "collection": names.get(entry.id), "stream": entry.id.to_string(), "records": records,
                    "live_records": live, "live_bytes": self.size(entry.id),
                    "first_seq_id": first, "last_seq_id": last,
                })
            });
            object["collection_list"] = list.collect();
        }
        object.serialize(serializer)
    }
}

impl fmt::Display for Report<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report { status, collections, names, .. } = self;
        row(f, "log", &self.location)?;
        if let Some(oldest) = &self.oldest_backlog {
            row(f, "oldest lag", oldest.to_string())?;
        }
        if let Some(version) = &status.service_version {
            row(f, "service", format!("stratalogd {version}"))?;
        }
        if let Some((log, last)) = &status.copy_of {
            row(f, "copy of", format!("log {log} up to SeqId {last}"))?;
        }
        match &self.directory {
            Some(directory) => directory.write_watermarks(f)?,
            None => row(f, "committed", status.committed.to_string())?,
        }
        let purged = match collections.iter().filter(|entry| entry.status.purged.is_some()).count() {
            0 => String::new(),
            purged => format!(", {} of them purged", count(purged as u64)),
        };
        row(f, "collections", format!("{}{purged}", count(collections.len() as u64)))?;
        row(f, "cursors", count(status.cursors.len() as u64))?;
        for cursor in &self.log_wide_cursors {
            row(f, "log-wide", cursor.to_string())?;
            if let Some(lease) = cursor.describe_lease() {
                row(f, "lease", lease)?;
            }
        }
        match self.bytes_over_limit {
            None => {}
            Some(0) => row(f, "disk limit", "not exceeded")?,
            Some(excess) => row(f, "disk limit", format!("exceeded by {}", bytes(excess)))?,
        }
        let overrun = self.overrun_cursors();
        if let Some(first) = overrun.first() {
            let others = match overrun.len() - 1 {
                0 => String::new(),
                others => format!("; {} also affected", quantity(others as u64, "other cursor")),
            };
            let name = &first.cursor;
            let collection = &first.collection;
            let upto = first.purged_to_seq_id;
            let lost = quantity(first.lost_records, "record");
            row(
                f,
                "LOST",
                format!(
                    "retention dropped {lost} from collection {collection} before cursor {name} consumed \
                     them; the consumer can resume once the cursor is advanced to SeqId {upto}{others}"
                ),
            )?;
        }
        if let Some(directory) = &self.directory {
            directory.write_files(f, names, self.args.segments)?;
        }
        if self.args.collections {
            let rows = collections.iter().map(|entry| {
                let numbers = self.numbers(entry).map(|number| number.map_or("-".to_owned(), count));
                std::iter::once(names.get(entry.id))
                    .chain(numbers)
                    .chain([bytes(self.size(entry.id))])
                    .collect()
            });
            let header = ["collection", "records", "live", "first SeqId", "last SeqId", "size"];
            writeln!(f, "\n{}", table(&header, &[0], rows))?;
        }
        Ok(())
    }
}

/// Reads the collections to count their records, since the log does not store how many it has lost.
fn count_readable(log: &Ingest, collections: &[CollectionInfo]) -> Result<BTreeMap<StreamId, u64>, CliError> {
    let total = collections.iter().map(|entry| collection::live_records(&entry.status)).sum();
    let bar = progress::start("{bar:10} counting records, {eta} left", Some(total));
    let mut counts = BTreeMap::new();
    for entry in collections {
        let mut reader = RecordReader::open(log, Some(&entry.id.into()), Start::Oldest, None)?;
        let count = counts.entry(entry.id).or_default();
        while let Some(result) = reader.next_record().transpose() {
            match result {
                Ok(_) => *count += 1,
                Err(error) if error.kind() == ErrorKind::Skip => {}
                // The rest of the report is most needed when the log is damaged.
                Err(error) if error.is_corruption() => {
                    output::note(format_args!("the count of live records includes unreadable ones: {error}"));
                    counts.remove(&entry.id);
                    break;
                }
                Err(error) => return Err(error.into()),
            }
            bar.inc(1);
        }
    }
    Ok(counts)
}

fn row(f: &mut fmt::Formatter<'_>, name: &str, value: impl AsRef<str>) -> fmt::Result {
    writeln!(f, "{name:<13}{}", escape_control(value.as_ref()))
}
