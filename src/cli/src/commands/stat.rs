//! The `stat` command.

use std::fmt;
use std::io::ErrorKind;
use std::time::SystemTime;

use serde::{Serialize, Serializer};
use serde_json::json;
use stratalog::stats::{CheckpointStats, DirectoryStats, SegmentStats, StreamStats, Watermarks};
use stratalog::{Error, Log, PurgePoint, StreamId};

use crate::collection::{self, Names};
use crate::error::{CliError, Exit};
use crate::formatting::{bytes, count, escape_control, list, quantity, table, utc};
use crate::log_directory::{self, LogArgs};
use crate::output::Output;

/// Limits the retries when a concurrent purge removes a file while stats are being collected.
const MAX_ATTEMPTS: u32 = 5;

/// Show a log's streams, segments, disk usage and checkpoint.
///
/// A batch counts as live until all its records are purged. This command is read-only and can run alongside
/// a writer.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: LogArgs,
    /// List each stream
    #[arg(long)]
    streams: bool,
    /// List each segment, with its live and dead bytes and the collection that pins it
    #[arg(long)]
    segments: bool,
}

/// Clock skew below this threshold is normal and is not reported.
const MAX_CLOCK_SKEW_SECS: u64 = 60;

/// The stats collected in one attempt.
struct Stats {
    directory: DirectoryStats,
    streams: Vec<StreamStats>,
    names: Names,
}

struct Report<'a> {
    args: &'a Args,
    log: &'a Log,
    stats: &'a Stats,
    segments: Vec<Segment<'a>>,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let mut attempts = 1;
    let (log, stats) = loop {
        let log = log_directory::open_read_only(&args.log.dir)?;
        match Stats::read(&log) {
            Err(Error::Io { source, .. })
                if source.kind() == ErrorKind::NotFound && attempts < MAX_ATTEMPTS =>
            {
                attempts += 1;
            }
            result => break (log, result?),
        }
    };
    out.result(
        args.log.json,
        &Report { args, log: &log, segments: list_segments(&log, &stats), stats: &stats },
    )?;
    Ok(Exit::Success)
}

impl Stats {
    fn read(log: &Log) -> stratalog::Result<Self> {
        let names = Names::load(log, None);
        Ok(Stats { directory: log.directory_stats()?, streams: log.streams()?, names })
    }
}

impl Report<'_> {
    /// Returns the number of complete records that the writer has not yet confirmed as durable.
    fn unconfirmed_records(&self) -> u64 {
        let watermarks = self.stats.directory.watermarks;
        watermarks.appended.0.saturating_sub(watermarks.committed.0)
    }

    fn reserve_bytes(&self) -> u64 {
        self.stats.directory.reserve.as_ref().map_or(0, |file| file.bytes)
    }

    fn spare_bytes(&self) -> u64 {
        let directory = &self.stats.directory;
        directory.spare.iter().chain(&directory.recycled).map(|file| file.bytes).sum()
    }

    fn index_bytes(&self) -> u64 {
        self.stats.directory.indexes.iter().map(|file| file.bytes).sum()
    }

    /// Returns the total file, live and dead bytes of all segments.
    fn segment_bytes(&self) -> [u64; 3] {
        let sum = |bytes: fn(&Segment<'_>) -> u64| self.segments.iter().map(bytes).sum();
        [
            sum(|segment| segment.stats.file_bytes),
            sum(|segment| segment.stats.live_bytes),
            sum(|segment| segment.stats.dead_bytes),
        ]
    }

    fn purge_points(&self) -> Vec<(StreamId, PurgePoint)> {
        let streams = self.stats.streams.iter();
        streams.filter_map(|stream| Some((stream.stream, self.log.purge_point(stream.stream)?))).collect()
    }

    /// Returns the total and live record counts of a stream.
    fn records(&self, stream: &StreamStats) -> [u64; 2] {
        let records = stream.last_log_offset.0;
        [records, records.saturating_sub(collection::purged_log_offset(self.log, stream.stream))]
    }

    /// Returns how far the newest timestamp is ahead of the system clock. Timestamps never decrease.
    fn ahead_seconds(&self) -> u64 {
        let newest = self.log.stats().newest_unix_micros / 1_000_000;
        u64::try_from(newest - jiff::Timestamp::now().as_second()).unwrap_or(0)
    }

    /// Returns the time since the checkpoint file was modified.
    fn age_seconds(&self, checkpoint: &CheckpointStats) -> Option<f64> {
        let modified =
            std::fs::metadata(self.args.log.dir.join(&checkpoint.file.name)).ok()?.modified().ok()?;
        Some(SystemTime::now().duration_since(modified).unwrap_or_default().as_secs_f64())
    }
}

impl Serialize for Report<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Stats { directory, streams, names } = self.stats;
        let [segment_bytes, live_bytes, dead_bytes] = self.segment_bytes();
        let purge_points = self.purge_points();
        let purge_points = purge_points.iter().map(|(stream, point)| {
            json!({
                "collection": names.get(*stream), "stream": stream.to_string(), "seq_id": point.seq_id.0,
                "log_offset": point.log_offset.0,
            })
        });
        let checkpoint = directory.checkpoint.as_ref().map(|checkpoint| {
            json!({
                "file": checkpoint.file.name, "generation": checkpoint.generation,
                "last_seq_id": checkpoint.last_seq_id.0, "clean": checkpoint.clean,
                "age_seconds": self.age_seconds(checkpoint),
            })
        });
        let quarantined =
            directory.quarantined.iter().map(|file| json!({ "file": file.name, "bytes": file.bytes }));
        let mut object = json!({
            "committed": directory.watermarks.committed.0, "durable": directory.watermarks.durable.0,
            "unconfirmed_records": self.unconfirmed_records(), "streams": streams.len(),
            "segments": self.segments, "segment_bytes": segment_bytes, "live_bytes": live_bytes,
            "dead_bytes": dead_bytes, "cursors": self.log.cursors().len(),
            "overrun_cursors": self.log.overrun_cursors().iter().map(|overrun| json!({
                "collection": names.get(overrun.cursor.stream), "stream": overrun.cursor.stream.to_string(),
                "cursor": overrun.cursor.name, "seq_id": overrun.cursor.seq_id.0,
                "purged_to_seq_id": overrun.purged.seq_id.0, "lost_records": overrun.lost_records,
            })).collect::<Vec<_>>(),
            "purge_points": purge_points.collect::<Vec<_>>(), "checkpoint": checkpoint,
            "corrupt_checkpoints": directory.corrupt_checkpoints,
            "newest_unix_micros": self.log.stats().newest_unix_micros,
            "clock_ahead_seconds": self.ahead_seconds(), "producers": self.log.stats().producers,
            "bytes_since_checkpoint": directory.bytes_since_checkpoint,
            "spare_bytes": self.spare_bytes(), "reserve_bytes": self.reserve_bytes(),
            "index_files": directory.indexes.len(), "index_bytes": self.index_bytes(),
            "quarantined": quarantined.collect::<Vec<_>>(), "other_files": directory.foreign,
            "copy_of": self.log.origin().map(|origin| {
                json!({ "log": origin.log_id.to_string(), "seq_id": origin.seq_id.0 })
            }),
        });
        if let (true, Some(fields)) = (self.args.streams, object.as_object_mut()) {
            let list = streams.iter().map(|stream| {
                let [records, live_records] = self.records(stream);
                json!({
                    "collection": names.get(stream.stream), "stream": stream.stream.to_string(),
                    "records": records, "live_records": live_records,
                    "first_seq_id": stream.first_seq_id.0, "last_seq_id": stream.last_seq_id.0,
                })
            });
            fields.insert("stream_list".to_owned(), list.collect());
        }
        object.serialize(serializer)
    }
}

impl fmt::Display for Report<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Stats { directory, streams, names } = self.stats;
        let mut row = |name: &str, value: String| writeln!(f, "{name:<13}{}", escape_control(&value));
        row("log", self.args.log.dir.display().to_string())?;
        if let Some(origin) = self.log.origin() {
            row("copy of", format!("log {} up to SeqId {}", origin.log_id, count(origin.seq_id.0)))?;
        }
        let Watermarks { committed, durable, .. } = directory.watermarks;
        let (committed, durable) = (count(committed.0), count(durable.0));
        row("watermarks", format!("committed {committed}, durable {durable}"))?;
        if self.unconfirmed_records() > 0 {
            let hidden = quantity(self.unconfirmed_records(), "more record");
            row("", format!("{hidden} not yet confirmed; run `recover` if the writer crashed"))?;
        }
        let purged = match self.purge_points().len() {
            0 => String::new(),
            purged => format!(", {} of them purged", count(purged as u64)),
        };
        row("streams", format!("{}{purged}", count(streams.len() as u64)))?;
        row("cursors", count(self.log.cursors().len() as u64))?;
        let overrun = self.log.overrun_cursors();
        if let Some(first) = overrun.first() {
            let others = match overrun.len() - 1 {
                0 => String::new(),
                others => format!("; {} also affected", quantity(others as u64, "other cursor")),
            };
            let (name, collection, upto) =
                (&first.cursor.name, names.get(first.cursor.stream), first.purged.seq_id);
            let lost = quantity(first.lost_records, "record");
            row(
                "LOST",
                format!(
                    "retention dropped {lost} from collection {collection} before cursor {name} consumed \
                     them; the consumer can resume once the cursor is advanced to SeqId {upto}{others}"
                ),
            )?;
        }
        let ahead = self.ahead_seconds();
        if ahead >= MAX_CLOCK_SKEW_SECS {
            let (time, days) = (utc(self.log.stats().newest_unix_micros), quantity(ahead / 86_400, "day"));
            row(
                "clock",
                format!(
                    "the newest record is dated {time}, {days} in the future; new records get the same \
                     timestamp until you run `recover --reset-time`"
                ),
            )?;
        }
        let [files, live, dead] = self.segment_bytes().map(bytes);
        let compacted = match self.segments.iter().filter(|segment| segment.stats.compacted).count() {
            0 => String::new(),
            compacted => format!(", {compacted} of them compacted"),
        };
        row("segments", format!("{}, {files}{compacted}", self.segments.len()))?;
        let any_purged = self.segments.iter().any(|segment| segment.stats.any_purged);
        let advice = if any_purged { "; run `compact` to reclaim space" } else { "" };
        row("bytes", format!("live {live}, dead {dead}{advice}"))?;
        if let Some(oldest) = self.segments.iter().find(|segment| segment.is_pinned()) {
            row("pinned", format!("{} by {}", oldest.stats.name, oldest.pinned_by()))?;
        }
        let checkpoint = directory.checkpoint.as_ref().map(|checkpoint| {
            let age = self.age_seconds(checkpoint);
            let age = age.map_or("at an unknown time".to_owned(), |age| format!("{age:.0} s ago"));
            let clean = if checkpoint.clean { " (clean shutdown)" } else { "" };
            let (generation, last) = (checkpoint.generation, count(checkpoint.last_seq_id.0));
            format!("generation {generation}, up to SeqId {last}, written {age}{clean}")
        });
        row("checkpoint", checkpoint.unwrap_or("none yet".into()))?;
        for error in &directory.corrupt_checkpoints {
            row("", format!("corrupt: {error}"))?;
        }
        row(
            "recovery",
            format!("would scan {} after the checkpoint", bytes(directory.bytes_since_checkpoint)),
        )?;
        row("indexes", format!("{}, {}", directory.indexes.len(), bytes(self.index_bytes())))?;
        row("spare", if self.spare_bytes() > 0 { bytes(self.spare_bytes()) } else { "none".into() })?;
        row("reserve", if self.reserve_bytes() > 0 { bytes(self.reserve_bytes()) } else { "none".into() })?;
        let quarantined =
            directory.quarantined.iter().map(|file| format!("{} ({})", file.name, bytes(file.bytes)));
        row("quarantined", list(&quarantined.collect::<Vec<_>>()))?;
        if !directory.foreign.is_empty() {
            row("other files", directory.foreign.join(", "))?;
        }
        if self.args.segments {
            let rows = self.segments.iter().map(|segment| {
                let stats = segment.stats;
                let [file, live, dead] = [stats.file_bytes, stats.live_bytes, stats.dead_bytes].map(bytes);
                vec![stats.name.clone(), file, live, dead, segment.pinned_by()]
            });
            writeln!(f, "\n{}", table(&["segment", "size", "live", "dead", "pinned by"], &[0, 4], rows))?;
        }
        if self.args.streams {
            let rows = streams.iter().map(|stream| {
                let [records, live] = self.records(stream);
                let numbers = [records, live, stream.first_seq_id.0, stream.last_seq_id.0].map(count);
                std::iter::once(names.get(stream.stream)).chain(numbers).collect()
            });
            let header = ["collection", "records", "live", "first SeqId", "last SeqId"];
            writeln!(f, "\n{}", table(&header, &[0], rows))?;
        }
        Ok(())
    }
}

/// A segment's stats, with details of the collection that prevents it from being freed.
struct Segment<'a> {
    stats: &'a SegmentStats,
    names: &'a Names,
    /// The name of the index file, if one has been written.
    index: Option<String>,
    /// The position of the cursor that pins the segment.
    cursor_seq_id: Option<u64>,
}

fn list_segments<'a>(log: &Log, log_stats: &'a Stats) -> Vec<Segment<'a>> {
    let segment = |stats: &'a SegmentStats| {
        let index = stats.name.strip_suffix(".segment").map(|base| format!("{base}.index"));
        let pin = stats.pinned_by.as_ref();
        let cursor = pin.and_then(|pin| log.cursor(pin.stream, pin.cursor.as_ref()?));
        Segment {
            stats,
            names: &log_stats.names,
            index: index.filter(|index| log_stats.directory.indexes.iter().any(|file| file.name == *index)),
            cursor_seq_id: cursor.map(|cursor| cursor.seq_id.0),
        }
    };
    log_stats.directory.segments.iter().map(segment).collect()
}

impl Segment<'_> {
    /// Returns whether live records prevent the segment's dead bytes from being freed.
    fn is_pinned(&self) -> bool {
        self.stats.dead_bytes > 0 && self.stats.pinned_by.is_some()
    }

    /// Describes the collection and cursor that retain the segment.
    fn pinned_by(&self) -> String {
        let Some(pin) = &self.stats.pinned_by else {
            return "nothing".to_owned();
        };
        let others = match self.stats.live_streams.saturating_sub(1) {
            0 => String::new(),
            others => format!(" and {}", quantity(others, "other")),
        };
        let cursor = match (&pin.cursor, self.cursor_seq_id) {
            (Some(cursor), Some(seq_id)) => format!("cursor {cursor} at SeqId {}", count(seq_id)),
            _ => "without a cursor".to_owned(),
        };
        format!("collection {} ({cursor}){others}", self.names.get(pin.stream))
    }
}

impl Serialize for Segment<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let stats = self.stats;
        let pin = stats.pinned_by.as_ref().map(|pin| {
            json!({
                "collection": self.names.get(pin.stream), "stream": pin.stream.to_string(),
                "cursor": pin.cursor,
                "cursor_seq_id": self.cursor_seq_id,
            })
        });
        let object = json!({
            "file": stats.name, "first_seq_id": stats.first_seq_id.0, "end_seq_id": stats.end_seq_id.0,
            "file_bytes": stats.file_bytes, "used_bytes": stats.used_bytes, "live_bytes": stats.live_bytes,
            "dead_bytes": stats.dead_bytes, "compacted": stats.compacted, "live_streams": stats.live_streams,
            "pinned_by": pin, "index": self.index,
        });
        object.serialize(serializer)
    }
}
