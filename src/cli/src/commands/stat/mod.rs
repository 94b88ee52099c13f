//! `stat`: the state of a log and its files.

mod segments;

use std::fmt;
use std::io::ErrorKind;
use std::time::SystemTime;

use serde::{Serialize, Serializer};
use serde_json::json;
use stratalog::{CheckpointStats, DirectoryStats, Error, Log, PurgePoint, StreamId, StreamStats, Watermarks};

use crate::collection::{self, Names};
use crate::error::{CliError, Exit};
use crate::formatting::{Table, bytes, count, counted, printable, utc};
use crate::log_directory::{self, PlainLogArgs};
use crate::output::Output;
use segments::Segment;

/// A purge may remove a file while the statistics are read.
const MAX_TRIES: u32 = 5;

/// Show streams, segments, watermarks, bytes, the checkpoint, and what holds the segments.
///
/// Live bytes are those of batches with a record that is not purged. Reads while a writer works, and
/// changes nothing.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: PlainLogArgs,
    /// Also show a line for each stream
    #[arg(long)]
    streams: bool,
    /// Also show a line for each segment: its live and dead bytes, and what holds it
    #[arg(long)]
    segments: bool,
}

/// Clocks of machines differ by some seconds.
const CLOCK_TOLERANCE: u64 = 60;

/// What one try read.
struct Statistics {
    directory: DirectoryStats,
    streams: Vec<StreamStats>,
    names: Names,
}

struct Report<'a> {
    args: &'a Args,
    log: &'a Log,
    statistics: &'a Statistics,
    segments: Vec<Segment<'a>>,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let mut tries = 1;
    let (log, statistics) = loop {
        let log = log_directory::open_to_read(&args.log.dir)?;
        match Statistics::read(&log) {
            Err(Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound && tries < MAX_TRIES => {
                tries += 1;
            }
            read => break (log, read?),
        }
    };
    out.result(
        args.log.json,
        &Report { args, log: &log, segments: segments::list(&log, &statistics), statistics: &statistics },
    )?;
    Ok(Exit::Success)
}

impl Statistics {
    fn read(log: &Log) -> stratalog::Result<Self> {
        let names = Names::of(log, None);
        Ok(Statistics { directory: log.directory_stats()?, streams: log.streams()?, names })
    }
}

impl Report<'_> {
    /// Records after `committed` that are whole in the files, but that no witness declares durable.
    fn unwitnessed_records(&self) -> u64 {
        let watermarks = self.statistics.directory.watermarks;
        watermarks.appended.0.saturating_sub(watermarks.committed.0)
    }

    fn reserve_bytes(&self) -> u64 {
        self.statistics.directory.reserve.as_ref().map_or(0, |file| file.bytes)
    }

    fn spare_bytes(&self) -> u64 {
        let directory = &self.statistics.directory;
        directory.spare.iter().chain(&directory.free).map(|file| file.bytes).sum()
    }

    fn index_bytes(&self) -> u64 {
        self.statistics.directory.indexes.iter().map(|file| file.bytes).sum()
    }

    /// Bytes of the segment files, live bytes and dead bytes.
    fn segment_bytes(&self) -> [u64; 3] {
        let sum = |bytes: fn(&Segment<'_>) -> u64| self.segments.iter().map(bytes).sum();
        [
            sum(|segment| segment.stats.file_bytes),
            sum(|segment| segment.stats.live_bytes),
            sum(|segment| segment.stats.dead_bytes),
        ]
    }

    fn purge_points(&self) -> Vec<(StreamId, PurgePoint)> {
        let streams = self.statistics.streams.iter();
        streams.filter_map(|stream| Some((stream.stream, self.log.purge_point(stream.stream)?))).collect()
    }

    /// The records that a stream ever got, and those that are not purged.
    fn records(&self, stream: &StreamStats) -> [u64; 2] {
        let records = stream.last_log_offset.0;
        [records, records.saturating_sub(collection::purged_log_offset(self.log, stream.stream))]
    }

    /// How far the newest record is ahead of the clock, in seconds: no later one gets an earlier time.
    fn ahead_seconds(&self) -> u64 {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let newest = self.log.stats().newest_unix_micros / 1_000_000;
        u64::try_from(newest).unwrap_or_default().saturating_sub(now)
    }

    /// The time since the file was modified.
    fn age_seconds(&self, checkpoint: &CheckpointStats) -> Option<f64> {
        let modified =
            std::fs::metadata(self.args.log.dir.join(&checkpoint.file.name)).ok()?.modified().ok()?;
        Some(SystemTime::now().duration_since(modified).unwrap_or_default().as_secs_f64())
    }
}

impl Serialize for Report<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Statistics { directory, streams, names } = self.statistics;
        let [segment_bytes, live_bytes, dead_bytes] = self.segment_bytes();
        let purge_points = self.purge_points();
        let purge_points = purge_points.iter().map(|(stream, point)| {
            json!({
                "collection": names.shown(*stream), "stream": stream.to_string(), "seq_id": point.seq_id.0,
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
        let aside = directory.aside.iter().map(|file| json!({ "file": file.name, "bytes": file.bytes }));
        let mut object = json!({
            "committed": directory.watermarks.committed.0, "durable": directory.watermarks.durable.0,
            "unwitnessed_records": self.unwitnessed_records(), "streams": streams.len(),
            "segments": self.segments, "segment_bytes": segment_bytes, "live_bytes": live_bytes,
            "dead_bytes": dead_bytes, "cursors": self.log.cursors().len(),
            "passed_cursors": self.log.passed_cursors().iter().map(|passed| json!({
                "collection": names.shown(passed.cursor.stream), "stream": passed.cursor.stream.to_string(),
                "cursor": passed.cursor.name, "seq_id": passed.cursor.seq_id.0,
                "purged_to_seq_id": passed.purged.seq_id.0, "lost_records": passed.lost_records,
            })).collect::<Vec<_>>(),
            "purge_points": purge_points.collect::<Vec<_>>(), "checkpoint": checkpoint,
            "damaged_checkpoints": directory.damaged_checkpoints,
            "newest_unix_micros": self.log.stats().newest_unix_micros, "clock_ahead_seconds": self.ahead_seconds(),
            "producers": self.log.stats().producers, "bytes_since_checkpoint": directory.bytes_since_checkpoint, "spare_bytes": self.spare_bytes(),
            "reserve_bytes": self.reserve_bytes(),
            "index_files": directory.indexes.len(), "index_bytes": self.index_bytes(),
            "aside": aside.collect::<Vec<_>>(), "other_files": directory.foreign,
            "copy_of": self.log.origin().map(|origin| {
                json!({ "log": origin.log_id.to_string(), "seq_id": origin.seq_id.0 })
            }),
        });
        if let (true, Some(fields)) = (self.args.streams, object.as_object_mut()) {
            let list = streams.iter().map(|stream| {
                let [records, live_records] = self.records(stream);
                json!({
                    "collection": names.shown(stream.stream), "stream": stream.stream.to_string(),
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
        let Statistics { directory, streams, names } = self.statistics;
        let mut row = |name: &str, value: String| writeln!(f, "{name:<13}{}", printable(&value));
        row("log", self.args.log.dir.display().to_string())?;
        if let Some(origin) = self.log.origin() {
            row("copy of", format!("log {} up to SeqId {}", origin.log_id, count(origin.seq_id.0)))?;
        }
        let Watermarks { committed, durable, .. } = directory.watermarks;
        let (committed, durable) = (count(committed.0), count(durable.0));
        row("watermarks", format!("committed {committed}, durable {durable}"))?;
        if self.unwitnessed_records() > 0 {
            let hidden = count(self.unwitnessed_records());
            row("", format!("{hidden} later records wait for a witness, or for `recover`"))?;
        }
        let purged = match self.purge_points().len() {
            0 => String::new(),
            purged => format!(", {} of them purged", count(purged as u64)),
        };
        row("streams", format!("{}{purged}", count(streams.len() as u64)))?;
        row("cursors", count(self.log.cursors().len() as u64))?;
        let passed = self.log.passed_cursors();
        if let Some(first) = passed.first() {
            let others = match passed.len() - 1 {
                0 => String::new(),
                others => format!("; and passed {}", counted(others as u64, "other cursor")),
            };
            let (name, of, upto) =
                (&first.cursor.name, names.shown(first.cursor.stream), first.purged.seq_id);
            let lost = counted(first.lost_records, "record");
            row(
                "LOST",
                format!(
                    "retention dropped {lost} of collection {of} that the consumer of cursor {name} had not applied; \
                     it goes on once the cursor is advanced to SeqId {upto}{others}"
                ),
            )?;
        }
        let ahead = self.ahead_seconds();
        if ahead >= CLOCK_TOLERANCE {
            let (time, days) = (utc(self.log.stats().newest_unix_micros), counted(ahead / 86_400, "day"));
            row(
                "clock",
                format!(
                    "the newest record is of {time}, {days} ahead of this machine, and later ones get the same \
                     time; `recover --reset-time` ends that"
                ),
            )?;
        }
        let sums = self.segment_bytes();
        let [files, live, dead] = sums.map(bytes);
        let compacted = match self.segments.iter().filter(|segment| segment.stats.compacted).count() {
            0 => String::new(),
            compacted => format!(", {compacted} of them compacted"),
        };
        row("segments", format!("{}, {files}{compacted}", self.segments.len()))?;
        let any_purged = self.segments.iter().any(|segment| segment.stats.any_purged);
        let advice = if any_purged { "; `compact` gives the space of what is dead back" } else { "" };
        row("bytes", format!("live {live}, dead {dead}{advice}"))?;
        if let Some(oldest) = self.segments.iter().find(|segment| segment.is_held()) {
            row("held", format!("{}: {}", oldest.stats.name, oldest.held_by()))?;
        }
        let checkpoint = directory.checkpoint.as_ref().map(|checkpoint| {
            let age = self.age_seconds(checkpoint);
            let age = age.map_or("at an unknown time".to_owned(), |age| format!("{age:.0} s ago"));
            let clean = if checkpoint.clean { ", at a clean close" } else { "" };
            let (generation, last) = (checkpoint.generation, count(checkpoint.last_seq_id.0));
            format!("generation {generation}, up to SeqId {last}, written {age}{clean}")
        });
        row("checkpoint", checkpoint.unwrap_or("none yet".into()))?;
        for damaged in &directory.damaged_checkpoints {
            row("", format!("damaged: {damaged}"))?;
        }
        row(
            "recovery",
            format!("would scan {} after the checkpoint", bytes(directory.bytes_since_checkpoint)),
        )?;
        row("indexes", format!("{}, {}", directory.indexes.len(), bytes(self.index_bytes())))?;
        row("spare", if self.spare_bytes() > 0 { bytes(self.spare_bytes()) } else { "none".into() })?;
        row("reserve", if self.reserve_bytes() > 0 { bytes(self.reserve_bytes()) } else { "none".into() })?;
        let aside = directory.aside.iter().map(|file| format!("{} ({})", file.name, bytes(file.bytes)));
        let aside = aside.collect::<Vec<_>>().join(", ");
        row("kept aside", if aside.is_empty() { "nothing".into() } else { aside })?;
        if !directory.foreign.is_empty() {
            row("other files", directory.foreign.join(", "))?;
        }
        if self.args.segments {
            write!(f, "\n{}", segments::table(&self.segments))?;
        }
        if self.args.streams {
            let rows = streams.iter().map(|stream| {
                let [records, live] = self.records(stream);
                let numbers = [records, live, stream.first_seq_id.0, stream.last_seq_id.0].map(count);
                std::iter::once(names.shown(stream.stream)).chain(numbers).collect()
            });
            let head = vec!["collection", "records", "not purged", "first SeqId", "last SeqId"];
            write!(f, "\n{}", Table { head, text: &[0], rows: rows.collect() })?;
        }
        Ok(())
    }
}
