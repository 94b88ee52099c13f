//! Space accounting for segments, used by reclamation, compaction, retention and statistics.
//!
//! A record is *live* until its stream and every fork that inherited it have been purged past it, and *dead*
//! afterwards. [`LiveRanges`] is the only implementation of this rule.

use super::{Frame, OpenSegment, Segment, SegmentIndex, View};
use crate::error::Result;
use crate::format::control::Point;
use crate::format::frame::FrameHeader;
use crate::format::index::{IndexEntry, Run};
use crate::format::{DATA_START, FormatError, RECORD_ENTRY_BYTES};
use crate::ids::StreamId;

/// The typical minimum size of a frame with one control record and a short name.
const CONTROL_FRAME_BYTES: u64 = 112;

/// The number of runs fetched per index lookup.
const RUNS_PER_PAGE: usize = 64;

/// The live records among those stored in one stream's frames.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LiveRanges {
    /// The stream's purge point. All later records are live.
    pub(crate) purged: Point,
    /// The purged ranges that forks still need, [normalized](InheritedRange::normalize).
    pub(crate) forks: Vec<InheritedRange>,
}

impl LiveRanges {
    /// Returns `true` if any record in the inclusive range is live, comparing the purge point by SeqId.
    pub(crate) fn overlaps(&self, first_log_offset: u64, last: Point) -> bool {
        last.seq > self.purged.seq || self.fork_with(first_log_offset, last.log_offset).is_some()
    }

    /// Like [`overlaps`](Self::overlaps), but compares only log offsets.
    pub(crate) fn overlaps_offsets(&self, first_log_offset: u64, last_log_offset: u64) -> bool {
        last_log_offset > self.purged.log_offset
            || self.fork_with(first_log_offset, last_log_offset).is_some()
    }

    /// Returns `true` if `record` is live.
    pub(crate) fn contains(&self, record: Point) -> bool {
        self.overlaps(record.log_offset, record)
            || self.overlaps_offsets(record.log_offset, record.log_offset)
    }

    /// Returns a fork that needs any of the log offsets `first..=last`.
    pub(crate) fn fork_with(&self, first: u64, last: u64) -> Option<StreamId> {
        let i = self.forks.partition_point(|range| range.last < first);
        self.forks.get(i).filter(|range| range.first <= last).map(|range| range.fork)
    }

    /// Returns the first log offset from `from` on that the stream or one of its forks can still read.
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
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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

/// Index data from which most batch sizes can be derived without reading frames.
#[derive(Debug)]
pub(crate) struct BatchSizes {
    /// The batches of each stream.
    pub(crate) runs: Vec<Run>,
    /// The index by SeqId, which lists every batch except some that follow a very small one.
    entries: Vec<IndexEntry>,
}

impl BatchSizes {
    /// Returns the size of a batch of `records` records if the index alone determines it.
    ///
    /// The distance to the next entry may include other batches and control records. Those consume SeqIds, so
    /// the distance is the batch's size only if the SeqIds differ by exactly its number of records.
    fn indexed_bytes(&self, entry: IndexEntry, records: u32) -> Option<u64> {
        let i = self.entries.binary_search_by_key(&entry.position(), |entry| entry.position()).ok()?;
        let (current, next) = (self.entries.get(i)?, self.entries.get(i + 1)?);
        next.position()
            .checked_sub(current.position())
            .filter(|_| next.delta.checked_sub(current.delta) == Some(records))
    }
}

/// A batch with at least one record that a stream or one of its forks can still read.
#[derive(Debug)]
pub(crate) struct LiveBatch {
    pub(crate) stream: StreamId,
    pub(crate) entry: IndexEntry,
    /// Size on disk, excluding purged records.
    pub(crate) bytes: u64,
}

/// The amount of live and dead data in a segment.
#[derive(Debug, Default)]
pub(crate) struct SegmentUsage {
    /// Bytes of frames with at least one live record.
    pub(crate) live_bytes: u64,
    /// Bytes of all other frames.
    pub(crate) dead_bytes: u64,
    pub(crate) live_streams: u64,
    /// The first stream with live records in the segment, or its fork if only the fork still needs them.
    pub(crate) holder: Option<StreamId>,
    /// Whether the segment contains any dead records.
    pub(crate) any_dead: bool,
    /// Live bytes of streams whose purge point is inside this segment. Upcoming purges will free them.
    pub(crate) draining_bytes: u64,
    /// A lower estimate of the size of control frames. Those that follow a live batch also count as live.
    pub(crate) control_bytes: u64,
}

/// The progress of [`Segment::is_dead`], saved between calls.
#[derive(Debug, Default)]
pub(super) struct LivenessCheck {
    /// The salt of the file that this progress applies to.
    salt: u32,
    /// The number of leading runs in the index that are known to be dead.
    dead_runs: usize,
    /// The first run that was still live at the last check.
    holder: Option<RunExtent>,
}

impl LivenessCheck {
    /// Resumes the search for a live run. Dead runs stay dead, so each is examined only once.
    pub(super) fn is_dead(
        &mut self,
        segment: &Segment,
        live_ranges: impl Fn(&StreamId) -> LiveRanges,
    ) -> Result<bool> {
        if self.holder.as_ref().is_some_and(|run| run.is_live(&live_ranges)) {
            return Ok(false);
        }
        let open = segment.open_uncached()?;
        if self.salt != open.salt() {
            *self = LivenessCheck { salt: open.salt(), ..LivenessCheck::default() };
        }
        loop {
            let runs = open.run_extents(self.dead_runs)?;
            if runs.is_empty() {
                return open
                    .with_index(|index| !matches!(index, SegmentIndex::Built(built) if built.corrupt));
            }
            for mut run in runs {
                run.last = last_record(open.frame_at(&mut View::random_access(), run.position)?, &run.stream);
                if run.is_live(&live_ranges) {
                    self.holder = Some(run);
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
    position: u64,
    last: Point,
}

impl RunExtent {
    fn new(stream: StreamId, first_log_offset: u64, position: u64) -> Self {
        RunExtent { stream, first_log_offset, position, last: Point::default() }
    }

    fn is_live(&self, live_ranges: &impl Fn(&StreamId) -> LiveRanges) -> bool {
        live_ranges(&self.stream).overlaps(self.first_log_offset, self.last)
    }
}

/// Returns the last record of a batch. Returns [`Point::MAX`], which keeps the batch live, if the frame is
/// corrupt or does not belong to `stream`.
fn last_record(frame: Result<Frame, FormatError>, stream: &StreamId) -> Point {
    let batch = frame.ok().filter(|frame| frame.header.is_batch_of(stream));
    batch.map_or(Point::MAX, |frame| Point::end_of(&frame.header))
}

impl OpenSegment {
    /// Returns the extents of one page of runs, starting at index `skip`.
    fn run_extents(&self, skip: usize) -> Result<Vec<RunExtent>> {
        self.with_index(|index| match index {
            SegmentIndex::Unloaded => Vec::new(),
            SegmentIndex::Stored(index) => index
                .runs_from(skip)
                .take(RUNS_PER_PAGE)
                .filter_map(|(stream, run)| {
                    let last = run.frame(run.len().checked_sub(1)?)?;
                    Some(RunExtent::new(stream, run.first_log_offset, last.position()))
                })
                .collect(),
            SegmentIndex::Built(index) => index
                .sorted_runs()
                .into_iter()
                .skip(skip)
                .take(RUNS_PER_PAGE)
                .filter_map(|run| {
                    let last = run.frames.last()?;
                    Some(RunExtent::new(run.stream, run.first_log_offset, last.position()))
                })
                .collect(),
        })
    }

    /// Measures the live and dead data. This reads the entire index and the last frame of each stream.
    pub(crate) fn usage(&self, live_ranges: impl Fn(&StreamId) -> LiveRanges) -> Result<SegmentUsage> {
        let mut batches = Vec::new();
        let mut usage = SegmentUsage::default();
        // SeqIds not used by any stream belong to control records, unless compaction may have removed them.
        let mut controls = if self.header.compacted { 0 } else { self.end_seq() - self.base() };
        for run in self.all_runs()? {
            let ranges = live_ranges(&run.stream);
            let (mut any_live, mut last) = (false, 0);
            let is_draining = !ranges.overlaps_offsets(run.first_log_offset, run.first_log_offset);
            for (i, entry) in run.frames.iter().enumerate() {
                let first = run.first_log_offset.saturating_add(entry.delta.into());
                // Live records form a suffix of the batch, so checking the first record is enough.
                usage.any_dead |= !ranges.overlaps_offsets(first, first);
                let is_live = if let Some(next) = run.frames.get(i + 1) {
                    last = run.first_log_offset.saturating_add(next.delta.into()).saturating_sub(1);
                    ranges.overlaps_offsets(first, last)
                } else {
                    let frame = self.frame_at(&mut View::random_access(), entry.position())?;
                    let record = last_record(frame, &run.stream);
                    last = record.log_offset;
                    let records = last.saturating_add(1).saturating_sub(run.first_log_offset);
                    controls = controls.saturating_sub(records);
                    ranges.overlaps(first, record)
                };
                batches.push((entry.position(), is_live, is_draining));
                any_live |= is_live;
            }
            usage.live_streams += u64::from(any_live);
            if any_live && usage.holder.is_none() {
                let fork = ranges.fork_with(run.first_log_offset, last);
                usage.holder = fork.filter(|_| last <= ranges.purged.log_offset).or(Some(run.stream));
            }
        }
        usage.control_bytes = controls * CONTROL_FRAME_BYTES;
        batches.sort_unstable();
        let end = self.data_end()?;
        usage.dead_bytes = batches.first().map_or(end, |(first, ..)| *first).saturating_sub(DATA_START);
        for (i, (position, is_live, is_draining)) in batches.iter().enumerate() {
            // Control frames are attributed to the preceding batch.
            let bytes = batches.get(i + 1).map_or(end, |(next, ..)| *next).saturating_sub(*position);
            *(if *is_live { &mut usage.live_bytes } else { &mut usage.dead_bytes }) += bytes;
            usage.draining_bytes += if *is_live && *is_draining { bytes } else { 0 };
        }
        Ok(usage)
    }

    fn all_runs(&self) -> Result<Vec<Run>> {
        self.with_index(|index| match index {
            SegmentIndex::Unloaded => Vec::new(),
            SegmentIndex::Stored(index) => index.runs().map(|(stream, run)| run.to_run(stream)).collect(),
            SegmentIndex::Built(index) => index.sorted_runs(),
        })
    }

    pub(crate) fn batch_sizes(&self) -> Result<BatchSizes> {
        let runs = self.all_runs()?;
        let entries = self.with_index(|index| match index {
            SegmentIndex::Unloaded => Vec::new(),
            SegmentIndex::Stored(index) => (0..index.entry_count()).filter_map(|i| index.entry(i)).collect(),
            SegmentIndex::Built(index) => index.entries().to_vec(),
        })?;
        Ok(BatchSizes { runs, entries })
    }

    /// Returns the last record of a batch, or `None` if the frame is corrupt or does not match the index.
    pub(crate) fn end_of_batch(&self, stream: &StreamId, entry: IndexEntry) -> Result<Option<Point>> {
        let frame = self.frame_at(&mut View::random_access(), entry.position())?.ok();
        let header = frame.map(|frame| frame.header).filter(|header| header.is_batch_of(stream));
        Ok(header.map(|header| Point::end_of(&header)))
    }

    /// Calls `visit` with the last readable record of each stream before SeqId `end`.
    pub(crate) fn last_before(&self, end: u64, mut visit: impl FnMut(StreamId, Point)) -> Result<()> {
        // This only narrows the search. There may be no frame for `end` after a compaction or repair.
        let upto = match end < self.end_seq() {
            true => self.seek_frame(&mut View::random_access(), end).map_or(u64::MAX, |frame| frame.position),
            false => u64::MAX,
        };
        for run in self.all_runs()? {
            let count = run.frames.partition_point(|entry| entry.position() < upto);
            for entry in run.frames.iter().take(count).rev() {
                // More batches may have been committed since `upto` was computed.
                if let Some(last) = self.end_of_batch(&run.stream, *entry)?.filter(|last| last.seq < end) {
                    visit(run.stream, last);
                    break;
                }
            }
        }
        Ok(())
    }

    /// Returns the size on disk of a batch, given the `next` batch of the same stream in this segment. A
    /// corrupt batch may count as empty.
    pub(crate) fn batch_bytes(
        &self,
        sizes: &BatchSizes,
        entry: IndexEntry,
        next: Option<&IndexEntry>,
    ) -> Result<u64> {
        if let Some(bytes) =
            next.and_then(|next| sizes.indexed_bytes(entry, next.delta.checked_sub(entry.delta)?))
        {
            return Ok(bytes);
        }
        let frame = self.frame_at(&mut View::random_access(), entry.position())?;
        Ok(frame.map_or(0, |frame| frame.header.frame_bytes()))
    }

    /// Returns the size of the batch that contains SeqId `seq`, from `log_offset` on.
    pub(crate) fn batch_tail_bytes(&self, seq: u64, log_offset: u64) -> Result<u64> {
        let mut view = View::random_access();
        let frame = self.find_frame(&mut view, seq)?;
        Ok(tail_bytes(&view, &frame, log_offset))
    }

    /// Returns the live batches in the order they were appended.
    pub(crate) fn live_batches(
        &self,
        live_ranges: impl Fn(&StreamId) -> LiveRanges,
    ) -> Result<Vec<LiveBatch>> {
        let sizes = self.batch_sizes()?;
        let mut batches = Vec::new();
        for run in &sizes.runs {
            let live_ranges = live_ranges(&run.stream);
            let offset = |entry: &IndexEntry| run.first_log_offset.saturating_add(entry.delta.into());
            for (i, entry) in run.frames.iter().enumerate() {
                let next = run.frames.get(i + 1);
                // Forks end at batch boundaries, so the live records are always a suffix of the batch.
                let first_live = live_ranges.first_live(offset(entry));
                let bytes = if first_live == offset(entry) {
                    self.batch_bytes(&sizes, *entry, next)?
                } else if next.is_some_and(|next| offset(next) <= first_live) {
                    0
                } else {
                    let mut view = View::random_access();
                    let frame = self.frame_at(&mut view, entry.position())?;
                    frame.map_or(0, |frame| tail_bytes(&view, &frame, first_live))
                };
                if bytes > 0 {
                    batches.push(LiveBatch { stream: run.stream, entry: *entry, bytes });
                }
            }
        }
        batches.sort_unstable_by_key(|batch| batch.entry.position());
        Ok(batches)
    }
}

/// Returns the size of the records of `frame` from `log_offset` on, including their table entries.
fn tail_bytes(view: &View, frame: &Frame, log_offset: u64) -> u64 {
    let skipped = log_offset.saturating_sub(frame.header.first_log_offset);
    let records = u64::from(frame.header.count).saturating_sub(skipped);
    if records == 0 {
        return 0;
    }
    let start = view.record_start(frame, skipped as usize) as u64;
    frame.header.frame_bytes().saturating_sub(start) + records * RECORD_ENTRY_BYTES as u64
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
        assert_eq!(live_ranges.fork_with(6, 9), Some(StreamId([2; 16])));
        assert!(LiveRanges::default().contains(point(1)));
    }
}
