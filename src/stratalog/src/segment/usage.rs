//! Space accounting for segments, used by reclamation, compaction, retention and statistics.
//!
//! A record is *live* until its stream and every fork that inherited it have been purged past it, and *dead*
//! afterwards. [`LiveRanges`] is the only implementation of this rule.

use std::ops::Range;

use super::{OpenSegment, Segment};
use crate::error::Result;
use crate::format::control::Point;
use crate::format::frame::FrameHeader;
use crate::format::index::{Entries, Run};
use crate::ids::StreamId;

/// The number of runs fetched per index lookup.
const RUNS_PER_PAGE: usize = 64;

/// The live records among those stored in one stream's frames.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct LiveRanges {
    /// The stream's purge point. All later records are live.
    pub(crate) purged: Point,
    /// The purged ranges that forks still need, [normalized](InheritedRange::normalize).
    pub(crate) forks: Vec<InheritedRange>,
}

impl LiveRanges {
    /// Returns `true` if any record in the inclusive range is live, comparing the purge point by SeqId.
    pub(crate) fn overlaps(&self, first_log_offset: u64, last: Point) -> bool {
        last.seq > self.purged.seq || self.overlapping_fork(first_log_offset, last.log_offset).is_some()
    }

    /// Like [`overlaps`](Self::overlaps), but compares only log offsets.
    pub(crate) fn overlaps_offsets(&self, first_log_offset: u64, last_log_offset: u64) -> bool {
        last_log_offset > self.purged.log_offset
            || self.overlapping_fork(first_log_offset, last_log_offset).is_some()
    }

    /// Returns `true` if `record` is live.
    pub(crate) fn contains(&self, record: Point) -> bool {
        self.overlaps(record.log_offset, record)
            || self.overlaps_offsets(record.log_offset, record.log_offset)
    }

    /// Returns a fork that needs any of the log offsets `first..=last`.
    pub(crate) fn overlapping_fork(&self, first: u64, last: u64) -> Option<StreamId> {
        let i = self.forks.partition_point(|range| range.last < first);
        self.forks.get(i).filter(|range| range.first <= last).map(|range| range.fork)
    }

    /// Returns the first log offset at or after `from` that the stream or one of its forks can still read.
    pub(crate) fn first_live(&self, from: u64) -> u64 {
        let i = self.forks.partition_point(|range| range.last < from);
        let inherited = self.forks.get(i).map_or(u64::MAX, |range| range.first);
        inherited.min(self.purged.log_offset.saturating_add(1)).max(from)
    }

    /// Returns the SeqId of the first live record in a batch of the stream.
    pub(crate) fn first_live_in(&self, batch: &FrameHeader) -> Option<u64> {
        let dead = self.first_live(batch.first_log_offset) - batch.first_log_offset;
        (dead < u64::from(batch.count)).then(|| batch.first_seq + dead)
    }
}

/// An inclusive range of log offsets that a fork has inherited and not yet purged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct InheritedRange {
    pub(crate) fork: StreamId,
    pub(crate) first: u64,
    pub(crate) last: u64,
}

impl InheritedRange {
    /// Sorts the ranges and removes those contained in another, so that both bounds are ascending.
    pub(crate) fn normalize(mut ranges: Vec<InheritedRange>) -> Vec<InheritedRange> {
        ranges.sort_unstable_by_key(|range| (range.first, u64::MAX - range.last));
        let mut last = 0;
        ranges.retain(|range| {
            let is_new = range.last > last;
            last = range.last.max(last);
            is_new
        });
        ranges
    }
}

/// A batch with at least one record that a stream or one of its forks can still read.
#[derive(Debug)]
pub(crate) struct LiveBatch {
    pub(crate) stream: StreamId,
    /// The log offset of the first record that the stream or one of its forks can read.
    pub(crate) first_live: u64,
    pub(crate) position: u64,
    /// Size on disk, excluding purged records.
    pub(crate) bytes: u64,
}

/// The amount of live and dead data in a segment.
#[derive(Debug, Default)]
pub(crate) struct SegmentUsage {
    /// Bytes of the frames with at least one live record, without the dead records that they start with. The witness of
    /// a batch may count as part of it.
    pub(crate) live_bytes: u64,
    /// The file positions of those frames and of the control frames that follow them, in ascending order.
    pub(crate) live_extents: Vec<Range<u64>>,
    /// Bytes of those dead records, and of all other frames.
    pub(crate) dead_bytes: u64,
    pub(crate) live_streams: u64,
    /// The first stream with live records in the segment, or its fork if only the fork still needs them.
    pub(crate) pinned_by: Option<StreamId>,
    /// Whether the segment contains any dead records.
    pub(crate) any_dead: bool,
    /// Live bytes of streams whose purge point is inside this segment. Upcoming purges will free them.
    pub(crate) draining_bytes: u64,
}

impl SegmentUsage {
    /// Adds to the [`live_extents`](Self::live_extents), which must all precede `extent`.
    pub(super) fn add_live_extent(&mut self, extent: Range<u64>) {
        match self.live_extents.last_mut().filter(|last| last.end == extent.start) {
            Some(last) => last.end = extent.end,
            None => self.live_extents.push(extent),
        }
    }
}

/// The progress of [`Segment::is_dead`], saved between calls.
#[derive(Debug, Default)]
pub(super) struct LivenessCheck {
    /// The salt of the file that this progress applies to.
    salt: u32,
    /// The number of leading runs in the index that are known to be dead.
    dead_runs: usize,
    /// The first run that was still live at the last check.
    pinned_by: Option<RunExtent>,
}

impl LivenessCheck {
    /// Resumes the search for a live run. Dead runs stay dead, so each is examined only once.
    pub(super) fn is_dead(
        &mut self,
        segment: &Segment,
        live_ranges: impl Fn(&StreamId) -> LiveRanges,
    ) -> Result<bool> {
        if self.pinned_by.as_ref().is_some_and(|run| run.is_live(&live_ranges)) {
            return Ok(false);
        }
        let open = segment.open_uncached()?;
        if self.salt != open.salt() {
            *self = LivenessCheck { salt: open.salt(), ..LivenessCheck::default() };
        }
        loop {
            let runs = RunExtent::page(&open, self.dead_runs)?;
            if runs.is_empty() {
                return Ok(!open.has_unindexed_frames()?);
            }
            for mut run in runs {
                run.last = end_of_run(&open, &run.stream, run.last_batch, &live_ranges(&run.stream))?;
                if run.is_live(&live_ranges) {
                    self.pinned_by = Some(run);
                    return Ok(false);
                }
                self.dead_runs += 1;
            }
        }
    }
}

/// The range of records that a stream has in a segment, and the position of its last frame.
#[derive(Debug)]
struct RunExtent {
    stream: StreamId,
    first_log_offset: u64,
    last_batch: u64,
    last: Point,
}

impl RunExtent {
    /// Returns the extents of one page of the runs in `segment`, starting at index `skip`.
    fn page(segment: &OpenSegment, skip: usize) -> Result<Vec<RunExtent>> {
        let extent = |Run { stream, first_log_offset, frames }: Run<Entries<'_>>| {
            Some(RunExtent {
                stream,
                first_log_offset,
                last_batch: frames.last()?.position(),
                last: Point::default(),
            })
        };
        segment.with_index(|index| index.runs(skip, RUNS_PER_PAGE).into_iter().filter_map(extent).collect())
    }

    fn is_live(&self, live_ranges: &impl Fn(&StreamId) -> LiveRanges) -> bool {
        live_ranges(&self.stream).overlaps(self.first_log_offset, self.last)
    }
}

/// Returns the last record of a stream in `segment`, or an upper bound. The index has only the position of its
/// `last` batch. A corrupt batch yields [`Point::MAX`], which keeps it live.
pub(super) fn end_of_run(
    segment: &OpenSegment,
    stream: &StreamId,
    last: u64,
    live: &LiveRanges,
) -> Result<Point> {
    match segment.end_of_batch(stream, last) {
        // A bad block must not pin a segment once the stream is purged beyond it.
        Err(error) if error.is_unreadable() && live.purged.seq >= segment.end_seq() => Ok(live.purged),
        end => Ok(end?.unwrap_or(Point::MAX)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(n: u64) -> Point {
        Point { seq: n * 10, log_offset: n }
    }

    #[test]
    fn record_is_live_while_any_fork_needs_it() {
        let range = |fork, first, last| InheritedRange { fork: StreamId([fork; 16]), first, last };
        let ranges =
            vec![range(3, 10, 12), range(2, 9, 12), range(1, 3, 5), range(4, 3, 4), range(5, 11, 11)];
        let live_ranges = LiveRanges { purged: point(20), forks: InheritedRange::normalize(ranges) };
        let live: Vec<u64> = (1..=22).filter(|n| live_ranges.contains(point(*n))).collect();
        assert_eq!(live, [3, 4, 5, 9, 10, 11, 12, 21, 22]);
        for first in 1..=22 {
            for last in first..=22 {
                let expected = (first..=last).any(|n| live.contains(&n));
                assert_eq!(
                    (live_ranges.overlaps(first, point(last)), live_ranges.overlaps_offsets(first, last)),
                    (expected, expected),
                    "{first} {last}"
                );
            }
        }
        assert_eq!([1, 4, 6, 13, 22].map(|from| live_ranges.first_live(from)), [3, 4, 9, 21, 22]);
        assert_eq!(live_ranges.overlapping_fork(6, 9), Some(StreamId([2; 16])));
        assert!(LiveRanges::default().contains(point(1)));
    }
}
