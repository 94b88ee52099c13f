//! The live bytes of each segment, and what holds it.

use serde::{Serialize, Serializer};
use serde_json::json;
use stratalog::{Log, SegmentStats};

use super::Statistics;
use crate::collection::Names;
use crate::formatting::{Table, bytes, count};

pub(super) struct Segment<'a> {
    pub(super) stats: &'a SegmentStats,
    names: &'a Names,
    /// The file of its index, once it has one.
    index: Option<String>,
    /// The SeqId of the cursor that holds it.
    cursor_seq_id: Option<u64>,
}

pub(super) fn list<'a>(log: &Log, statistics: &'a Statistics) -> Vec<Segment<'a>> {
    let segment = |stats: &'a SegmentStats| {
        let index = stats.name.strip_suffix(".segment").map(|base| format!("{base}.index"));
        let holder = stats.holder.as_ref();
        let cursor = holder.and_then(|holder| log.cursor(holder.stream, holder.cursor.as_ref()?));
        Segment {
            stats,
            names: &statistics.names,
            index: index.filter(|index| statistics.directory.indexes.iter().any(|file| file.name == *index)),
            cursor_seq_id: cursor.map(|cursor| cursor.seq_id.0),
        }
    };
    statistics.directory.segments.iter().map(segment).collect()
}

impl Segment<'_> {
    /// A part of it is dead, and a stream keeps it.
    pub(super) fn is_held(&self) -> bool {
        self.stats.dead_bytes > 0 && self.stats.holder.is_some()
    }

    /// What holds it, in words.
    pub(super) fn held_by(&self) -> String {
        let Some(holder) = &self.stats.holder else {
            return "nothing; a later purge frees it, once it is not the newest".to_owned();
        };
        let others = match self.stats.live_streams.saturating_sub(1) {
            0 => String::new(),
            1 => " and another one".to_owned(),
            others => format!(" and {} others", count(others)),
        };
        let cursor = match (&holder.cursor, self.cursor_seq_id) {
            (Some(cursor), Some(at)) => format!("cursor {cursor} at SeqId {}", count(at)),
            _ => "without a cursor".to_owned(),
        };
        format!("collection {} ({cursor}){others}", self.names.shown(holder.stream))
    }
}

impl Serialize for Segment<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let stats = self.stats;
        let holder = stats.holder.as_ref().map(|holder| {
            json!({
                "collection": self.names.shown(holder.stream), "stream": holder.stream.to_string(),
                "cursor": holder.cursor,
                "cursor_seq_id": self.cursor_seq_id,
            })
        });
        let object = json!({
            "file": stats.name, "first_seq_id": stats.first_seq_id.0, "end_seq_id": stats.end_seq_id.0,
            "file_bytes": stats.file_bytes, "used_bytes": stats.used_bytes, "live_bytes": stats.live_bytes,
            "dead_bytes": stats.dead_bytes, "compacted": stats.compacted, "live_streams": stats.live_streams,
            "holder": holder, "index": self.index,
        });
        object.serialize(serializer)
    }
}

pub(super) fn table(segments: &[Segment<'_>]) -> Table {
    let rows = segments.iter().map(|segment| {
        let sizes = [segment.stats.file_bytes, segment.stats.live_bytes, segment.stats.dead_bytes].map(bytes);
        std::iter::once(segment.stats.name.clone()).chain(sizes).chain([segment.held_by()]).collect()
    });
    Table { head: vec!["segment", "file", "live", "dead", "held by"], text: &[0, 4], rows: rows.collect() }
}
