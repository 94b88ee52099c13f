//! The part of `stat` that describes the files of a local log.

use std::fmt;
use std::path::Path;
use std::time::SystemTime;

use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use stratalog::Log;
use stratalog::internal::{CheckpointStats, DirectoryStats, SegmentStats};
use stratalog::stats::Watermarks;

use super::row;
use crate::collection::Names;
use crate::formatting::{bytes, list, quantity, table, utc};

/// Clock skew below this threshold is normal and is not reported.
const MAX_CLOCK_SKEW_SECS: u64 = 60;

pub(super) struct DirectoryReport<'a> {
    log: Log,
    path: &'a Path,
    stats: DirectoryStats,
    /// The number of complete records that the writer has not yet confirmed as durable.
    unconfirmed_records: u64,
}

impl<'a> DirectoryReport<'a> {
    pub(super) fn read(log: &Log, path: &'a Path) -> stratalog::Result<Self> {
        let unconfirmed_records = log.admin().unconfirmed_records()?;
        Ok(DirectoryReport {
            log: log.clone(),
            path,
            stats: log.admin().directory_stats()?,
            unconfirmed_records,
        })
    }

    fn reserve_bytes(&self) -> u64 {
        self.stats.reserve.as_ref().map_or(0, |file| file.bytes)
    }

    fn spare_bytes(&self) -> u64 {
        let directory = &self.stats;
        directory.spare.iter().chain(&directory.recycled).map(|file| file.bytes).sum()
    }

    fn index_bytes(&self) -> u64 {
        self.stats.indexes.iter().map(|file| file.bytes).sum()
    }

    /// Returns the total file, live and dead bytes of all segments.
    fn segment_bytes(&self) -> [u64; 3] {
        let sum = |bytes: fn(&SegmentStats) -> u64| self.stats.segments.iter().map(bytes).sum();
        [
            sum(|segment| segment.file_bytes),
            sum(|segment| segment.live_bytes),
            sum(|segment| segment.dead_bytes),
        ]
    }

    /// Returns how far the newest timestamp is ahead of the system clock. Timestamps never decrease.
    fn ahead_seconds(&self) -> u64 {
        let newest = self.log.stats().newest_unix_micros / 1_000_000;
        u64::try_from(newest - jiff::Timestamp::now().as_second()).unwrap_or(0)
    }

    /// Returns the time since the checkpoint file was modified.
    fn age_seconds(&self, checkpoint: &CheckpointStats) -> Option<f64> {
        let modified = std::fs::metadata(self.path.join(&checkpoint.file.name)).ok()?.modified().ok()?;
        Some(SystemTime::now().duration_since(modified).unwrap_or_default().as_secs_f64())
    }

    pub(super) fn to_json(&self, names: &Names) -> Value {
        let directory = &self.stats;
        let [segment_bytes, live_bytes, dead_bytes] = self.segment_bytes();
        let checkpoint = directory.checkpoint.as_ref().map(|checkpoint| {
            json!({
                "file": checkpoint.file.name, "generation": checkpoint.generation,
                "last_seq_id": checkpoint.last_seq_id.0, "clean": checkpoint.clean,
                "age_seconds": self.age_seconds(checkpoint),
            })
        });
        let quarantined =
            directory.quarantined.iter().map(|file| json!({ "file": file.name, "bytes": file.bytes }));
        json!({
            "durable": directory.watermarks.durable.0, "unconfirmed_records": self.unconfirmed_records,
            "segments": list_segments(&self.log, directory, names), "segment_bytes": segment_bytes,
            "live_bytes": live_bytes, "dead_bytes": dead_bytes, "checkpoint": checkpoint,
            "corrupt_checkpoints": directory.corrupt_checkpoints,
            "newest_unix_micros": self.log.stats().newest_unix_micros,
            "clock_ahead_seconds": self.ahead_seconds(), "producers": self.log.stats().producers,
            "bytes_since_checkpoint": directory.bytes_since_checkpoint,
            "spare_bytes": self.spare_bytes(), "reserve_bytes": self.reserve_bytes(),
            "index_files": directory.indexes.len(), "index_bytes": self.index_bytes(),
            "quarantined": quarantined.collect::<Vec<_>>(), "other_files": directory.foreign,
        })
    }

    pub(super) fn write_watermarks(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Watermarks { committed, durable, .. } = self.stats.watermarks;
        row(f, "watermarks", format!("committed {committed}, durable {durable}"))?;
        if self.unconfirmed_records > 0 {
            let hidden = quantity(self.unconfirmed_records, "more record");
            row(f, "", format!("{hidden} not yet confirmed; run `recover` if the writer crashed"))?;
        }
        Ok(())
    }

    pub(super) fn write_files(
        &self,
        f: &mut fmt::Formatter<'_>,
        names: &Names,
        each_segment: bool,
    ) -> fmt::Result {
        let directory = &self.stats;
        let segments = list_segments(&self.log, directory, names);
        let mut row = |name: &str, value: String| row(f, name, value);
        let ahead = self.ahead_seconds();
        if ahead >= MAX_CLOCK_SKEW_SECS {
            let time = utc(self.log.stats().newest_unix_micros);
            let days = quantity(ahead / 86_400, "day");
            row(
                "clock",
                format!(
                    "the newest record is dated {time}, {days} in the future; new records get the same \
                     timestamp until you run `recover --reset-time`"
                ),
            )?;
        }
        let [files, live, dead] = self.segment_bytes().map(bytes);
        let compacted = match segments.iter().filter(|segment| segment.stats.compacted).count() {
            0 => String::new(),
            compacted => format!(", {compacted} of them compacted"),
        };
        row("segments", format!("{}, {files}{compacted}", segments.len()))?;
        let any_purged = segments.iter().any(|segment| segment.stats.any_purged);
        let advice = if any_purged { "; run `compact` to reclaim space" } else { "" };
        row("bytes", format!("live {live}, dead {dead}{advice}"))?;
        if let Some(oldest) = segments.iter().find(|segment| segment.is_pinned()) {
            row("pinned", format!("{} by {}", oldest.stats.name, oldest.pinned_by()))?;
        }
        let checkpoint = directory.checkpoint.as_ref().map(|checkpoint| {
            let age = self.age_seconds(checkpoint);
            let age = age.map_or("at an unknown time".to_owned(), |age| format!("{age:.0} s ago"));
            let clean = if checkpoint.clean { " (clean shutdown)" } else { "" };
            let generation = checkpoint.generation;
            let last = checkpoint.last_seq_id;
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
        if each_segment {
            let rows = segments.iter().map(|segment| {
                let stats = segment.stats;
                let [file, live, dead] = [stats.file_bytes, stats.live_bytes, stats.dead_bytes].map(bytes);
                vec![stats.name.clone(), file, live, dead, segment.pinned_by()]
            });
            writeln!(f, "\n{}", table(&["segment", "size", "live", "dead", "pinned by"], &[0, 4], rows))?;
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

fn list_segments<'a>(log: &Log, directory: &'a DirectoryStats, names: &'a Names) -> Vec<Segment<'a>> {
    let segment = |stats: &'a SegmentStats| {
        let index = stats.name.strip_suffix(".segment").map(|base| format!("{base}.index"));
        let pin = stats.pinned_by.as_ref();
        let cursor = pin.and_then(|pin| log.stream(pin.stream).cursor(pin.cursor.as_ref()?).get());
        Segment {
            stats,
            names,
            index: index.filter(|index| directory.indexes.iter().any(|file| file.name == *index)),
            cursor_seq_id: cursor.map(|cursor| cursor.seq_id.0),
        }
    };
    directory.segments.iter().map(segment).collect()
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
            (Some(cursor), Some(seq_id)) => format!("cursor {cursor} at SeqId {seq_id}"),
            (Some(cursor), None) => format!("log-wide cursor {cursor}"),
            (None, _) => "without a cursor".to_owned(),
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
            "dead_bytes": stats.dead_bytes, "compacted": stats.compacted, "live_collections": stats.live_streams,
            "pinned_by": pin, "index": self.index,
        });
        object.serialize(serializer)
    }
}
