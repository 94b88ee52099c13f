//! Size accounting for [`Retention::max_log_bytes`](crate::Retention::max_log_bytes).

use std::collections::HashMap;
use std::sync::Arc;

use crate::error::Result;
use crate::ids::StreamId;
use crate::log::maintenance::retention::round::{Marks, SkippedSegments};
use crate::log::metadata::Metadata;
use crate::log::read::source::RecordSource;
use crate::segment::{Batches, LiveBatch, LiveRanges, Segment};

/// Finds the oldest batch that fits within the limit.
///
/// A scan adds up live batches from newest to oldest until it reaches the limit. In this direction, data that
/// is deleted or unreadable during the scan can only make retention keep more, never less.
#[derive(Debug, Default)]
pub(super) struct LogSize {
    /// The sizes of the segments in which nothing has been purged since they were measured, by [`Segment::id`].
    segments: HashMap<u64, SegmentSize>,
    /// The SeqId up to which each stream was purged or marked when those sizes were last validated.
    purged: HashMap<StreamId, u64, foldhash::fast::RandomState>,
    /// Records before this SeqId exceed the limit.
    cutoff: u64,
}

/// The live data in a segment, up to some position.
#[derive(Debug, Default)]
struct SegmentSize {
    /// The SeqId and the position up to which the segment has been measured.
    end_seq: u64,
    end_position: u64,
    live_bytes: u64,
    /// The live batches, which are kept only for the segment that contains the cutoff.
    batches: Vec<LiveBatch>,
    /// Whether some of the live batches have been discarded.
    is_summary: bool,
}

impl SegmentSize {
    /// Adds the batches that have not been measured yet.
    fn extend(&mut self, segment: &Segment, live_ranges: impl Fn(&StreamId) -> LiveRanges) -> Result<()> {
        let end_seq = segment.end_seq();
        if self.end_seq < end_seq {
            let open = segment.open_uncached()?;
            let batches = Batches::starting_at(&open, self.end_position)?;
            let live = batches.live(live_ranges)?;
            self.end_seq = end_seq;
            self.end_position = batches.end_position;
            self.live_bytes += live.iter().map(|batch| batch.bytes).sum::<u64>();
            self.batches.extend(live);
        }
        Ok(())
    }

    fn summarize(&mut self) {
        self.batches = Vec::new();
        self.is_summary = true;
    }

    /// Drops the oldest batches until the rest fit into `limit` bytes together with `newer_bytes`. The newest batch of
    /// the log is always kept. Returns the SeqId after the last one that was dropped.
    fn truncate(&mut self, segment: &Segment, newer_bytes: u64, limit: u64) -> Result<Option<u64>> {
        let open = segment.open_uncached()?;
        let mut kept_bytes = 0;
        for (index, batch) in self.batches.iter().enumerate().rev() {
            let total = newer_bytes + kept_bytes;
            if total > 0
                && total + batch.bytes > limit
                && let Some(last) = open.end_of_batch(&batch.stream, batch.position)?
            {
                self.batches.drain(..=index);
                self.live_bytes = kept_bytes;
                return Ok(Some(last.seq + 1));
            }
            kept_bytes += batch.bytes;
        }
        Ok(None)
    }
}

impl LogSize {
    /// Returns the SeqId from which on the log has at most `limit` live bytes, or a single batch. It never decreases.
    ///
    /// The records up to the `marks` are waiting to be purged, and do not count.
    pub(super) fn cutoff(
        &mut self,
        source: &RecordSource,
        limit: u64,
        marks: &Marks,
        skipped: &mut SkippedSegments,
    ) -> Result<u64> {
        // Measuring takes a read for each stream in each segment, which a log that is clearly within its limit is spared.
        if source.store.segments.used_bytes()? <= limit {
            return Ok(self.cutoff);
        }
        let segments = source.store.segments();
        self.invalidate(&segments, &source.metadata, marks);
        let live_ranges = |stream: &StreamId| {
            let marked = |stream: &StreamId| marks.get(stream).copied().unwrap_or_default();
            source.metadata.read().live_ranges_after(stream, marked)
        };
        let mut total = 0;
        for segment in segments.iter().rev().filter(|segment| !segment.is_empty()) {
            if segment.end_seq() <= self.cutoff {
                break;
            }
            if let Some(size) = self.segments.get(&segment.id())
                && size.end_seq == segment.end_seq()
                && total + size.live_bytes <= limit
            {
                total += size.live_bytes;
                continue;
            }
            let mut size = self.segments.remove(&segment.id()).unwrap_or_default();
            let result = size.extend(segment, live_ranges).and_then(|()| {
                if total + size.live_bytes <= limit {
                    return Ok(None);
                }
                if size.is_summary {
                    size = SegmentSize::default();
                    size.extend(segment, live_ranges)?;
                }
                size.truncate(segment, total, limit)
            });
            // After a compaction, the file may also hold batches that have already been counted.
            if source.is_replaced(segment)? {
                continue;
            }
            let Some(cutoff) = skipped.check(source, segment, result)? else { continue };
            self.cutoff = self.cutoff.max(cutoff.unwrap_or(0));
            if self.cutoff <= segment.base() {
                size.summarize();
            }
            total += size.live_bytes;
            self.segments.insert(segment.id(), size);
            if cutoff.is_some() {
                break;
            }
        }
        Ok(self.cutoff)
    }

    /// Evicts the segments that are gone, or in which records after the cutoff were purged or marked since the last call.
    fn invalidate(&mut self, segments: &[Arc<Segment>], metadata: &Metadata, marks: &Marks) {
        let current = segments.iter().filter(|segment| segment.end_seq() > self.cutoff);
        self.segments = current.filter_map(|segment| self.segments.remove_entry(&segment.id())).collect();
        let state = metadata.read();
        let points = state.purge_points().chain(marks.iter().map(|(stream, point)| (*stream, *point)));
        for (stream, point) in points.filter(|(_, point)| point.seq >= self.cutoff) {
            let previous = self.purged.entry(stream).or_default();
            if point.seq > *previous {
                // Inherited records keep their SeqIds, so this range also covers them.
                let first = segments.partition_point(|segment| segment.end_seq() <= *previous + 1);
                for segment in segments.iter().skip(first).take_while(|segment| segment.base() <= point.seq) {
                    self.segments.remove(&segment.id());
                }
                *previous = point.seq;
            }
        }
        self.purged.retain(|_, seq| *seq >= self.cutoff);
    }
}
