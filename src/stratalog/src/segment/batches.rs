//! Measures the batches of a segment from its index, for compaction, retention and statistics.
//!
//! The index gives the position and the first log offset of every batch. That also determines the number of its
//! records, except for the last batch of each stream. With thousands of streams, most batches are the last of theirs, so
//! a frame is read only if the answer depends on it.

use super::usage::{LiveBatch, LiveRanges, SegmentUsage, end_of_run};
use super::view::Frame;
use super::{OpenSegment, SegmentIndex, View};
use crate::error::Result;
use crate::format::control::Point;
use crate::format::index::{Entries, IndexEntry, Run};
use crate::format::{DATA_START, RECORD_ENTRY_BYTES};
use crate::ids::StreamId;

/// A batch as the index describes it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IndexedBatch {
    pub(crate) stream: StreamId,
    pub(crate) position: u64,
    pub(crate) first_log_offset: u64,
    /// The number of records, unless this is the stream's last batch in the segment.
    records: Option<u64>,
}

/// The contribution of one batch to a [`SegmentUsage`].
struct BatchUsage {
    batch: IndexedBatch,
    is_live: bool,
    is_draining: bool,
    /// The size of the dead records at the start of a live batch.
    purged_bytes: u64,
}

/// A copy of a segment's index from some position on, which later appends do not change.
pub(crate) struct Batches<'a> {
    segment: &'a OpenSegment,
    /// The batches of each stream. None of the runs is empty.
    runs: Vec<Run>,
    /// The index by SeqId, which lists every batch except some that follow a very small one.
    entries: Vec<IndexEntry>,
    /// The SeqId and the position after the last frame.
    end_seq: u64,
    pub(crate) end_position: u64,
}

impl<'a> Batches<'a> {
    /// Lists all batches of `segment`.
    pub(crate) fn of(segment: &'a OpenSegment) -> Result<Self> {
        Self::starting_at(segment, DATA_START)
    }

    /// Lists the batches that have SeqIds from `seq` on, and possibly a few earlier ones.
    pub(crate) fn since(segment: &'a OpenSegment, seq: u64) -> Result<Self> {
        let delta = seq.saturating_sub(segment.base());
        let entry = segment.with_index(|index| index.entries().search(delta))?;
        Self::starting_at(segment, entry.map_or(DATA_START, |(entry, _)| entry.position()))
    }

    /// Lists the batches at or after `position`.
    pub(crate) fn starting_at(segment: &'a OpenSegment, position: u64) -> Result<Self> {
        let rest = |entries: Entries<'_>| -> Vec<_> {
            entries.iter_from(entries.partition_point(|entry| entry.position() < position)).collect()
        };
        segment.with_index(|index| {
            let runs = index.runs(0, usize::MAX).into_iter().map(|run| run.with_frames(rest(run.frames)));
            let end_seq =
                if let SegmentIndex::Built(built) = index { built.next_seq } else { segment.end_seq() };
            Batches {
                segment,
                runs: runs.filter(|run| !run.frames.is_empty()).collect(),
                entries: rest(index.entries()),
                end_seq,
                end_position: index.data_end(),
            }
        })
    }

    /// Keeps only the batches of the streams that satisfy `is_wanted`.
    pub(crate) fn only(mut self, is_wanted: impl Fn(&StreamId) -> bool) -> Self {
        self.runs.retain(|run| is_wanted(&run.stream));
        self
    }

    /// Returns each stream, with its batches in order.
    pub(crate) fn by_stream(
        &self,
    ) -> impl Iterator<Item = (StreamId, impl DoubleEndedIterator<Item = IndexedBatch> + '_)> {
        self.runs.iter().map(|run| {
            let batches = run.frames.iter().enumerate().map(|(i, entry)| IndexedBatch {
                stream: run.stream,
                position: entry.position(),
                first_log_offset: run.first_log_offset.saturating_add(entry.delta),
                records: run.frames.get(i + 1).map(|next| next.delta.saturating_sub(entry.delta)),
            });
            (run.stream, batches)
        })
    }

    /// Returns the SeqId and the position of the entry at `index`, or else the end of the segment.
    fn entry_or_end(&self, index: usize) -> (u64, u64) {
        let start = |entry: &IndexEntry| (self.segment.base().saturating_add(entry.delta), entry.position());
        self.entries.get(index).map_or((self.end_seq, self.end_position), start)
    }

    /// Returns a SeqId that all records of `batch` precede.
    fn seq_limit(&self, batch: IndexedBatch) -> u64 {
        self.entry_or_end(self.entries.partition_point(|entry| entry.position() <= batch.position)).0
    }

    /// Returns whether the index shows that `batch` has no live records.
    pub(crate) fn is_known_dead(&self, batch: IndexedBatch, live: &LiveRanges) -> bool {
        let first = batch.first_log_offset;
        match batch.records {
            Some(records) => !live.overlaps_offsets(first, first.saturating_add(records).saturating_sub(1)),
            None if live.overlaps_offsets(first, first) => false,
            None => {
                !live.overlaps(first, Point { seq: self.seq_limit(batch).saturating_sub(1), ..Point::MAX })
            }
        }
    }

    /// Returns whether `batch` has a live record. One that cannot be measured because it is corrupt does.
    fn is_live(&self, batch: IndexedBatch, live: &LiveRanges) -> Result<bool> {
        let first = batch.first_log_offset;
        if self.is_known_dead(batch, live) {
            return Ok(false);
        }
        // Live records form a suffix of the batch.
        if batch.records.is_some() || live.overlaps_offsets(first, first) {
            return Ok(true);
        }
        Ok(live.overlaps(first, end_of_run(self.segment, &batch.stream, batch.position, live)?))
    }

    /// Returns the last record of `batch`, or `None` if the frame is corrupt or does not match the index.
    pub(crate) fn last_record(&self, batch: IndexedBatch) -> Result<Option<Point>> {
        self.segment.end_of_batch(&batch.stream, batch.position)
    }

    /// Returns the size of `batch` on disk. A corrupt batch may count as empty.
    pub(crate) fn bytes(&self, batch: IndexedBatch) -> Result<u64> {
        if let Some(bytes) = self.indexed_bytes(batch) {
            return Ok(bytes);
        }
        let header = self.segment.header_at(&mut View::random_access(), batch.position)?;
        Ok(header.map_or(0, |header| header.frame_bytes()))
    }

    /// Returns the size of `batch` if the index alone determines it.
    ///
    /// The distance to the next entry may include other batches and control records. Those consume SeqIds, so
    /// the distance is the batch's size only if the SeqIds differ by exactly its number of records.
    fn indexed_bytes(&self, batch: IndexedBatch) -> Option<u64> {
        let index = self.entries.binary_search_by_key(&batch.position, |entry| entry.position()).ok()?;
        let current = self.entries.get(index)?;
        let next = self.entries.get(index + 1)?;
        let is_alone = next.delta.checked_sub(current.delta)? == batch.records?;
        next.position().checked_sub(current.position()).filter(|_| is_alone)
    }

    /// Returns the sizes of the records before `log_offset` in `batch` and of the others. A corrupt batch has neither.
    fn split_bytes(&self, batch: IndexedBatch, log_offset: u64) -> Result<(u64, u64)> {
        let mut view = View::random_access();
        let Ok(header) = self.segment.header_at(&mut view, batch.position)? else { return Ok((0, 0)) };
        let frame = Frame { header, position: batch.position };
        let tail = tail_bytes(&view, &frame, log_offset);
        Ok((tail_bytes(&view, &frame, 0) - tail, tail))
    }

    /// Returns the live batches in the order they were appended.
    pub(crate) fn live(&self, live_ranges: impl Fn(&StreamId) -> LiveRanges) -> Result<Vec<LiveBatch>> {
        let mut live_batches = Vec::new();
        for (stream, batches) in self.by_stream() {
            let live = live_ranges(&stream);
            for batch in batches.filter(|batch| !self.is_known_dead(*batch, &live)) {
                // Forks end at batch boundaries, so the live records are always a suffix of the batch.
                let first_live = live.first_live(batch.first_log_offset);
                let bytes = if first_live == batch.first_log_offset {
                    self.bytes(batch)?
                } else {
                    self.split_bytes(batch, first_live)?.1
                };
                if bytes > 0 {
                    live_batches.push(LiveBatch { stream, position: batch.position, first_live, bytes });
                }
            }
        }
        live_batches.sort_unstable_by_key(|batch| batch.position);
        Ok(live_batches)
    }

    /// Calls `visit` with the last readable record of each stream before SeqId `end`, unless that is known to be dead.
    pub(crate) fn last_before(
        &self,
        end: u64,
        live_ranges: impl Fn(&StreamId) -> LiveRanges,
        mut visit: impl FnMut(StreamId, Point),
    ) -> Result<()> {
        let delta = end.saturating_sub(self.segment.base());
        let (_, upto) = self.entry_or_end(self.entries.partition_point(|entry| entry.delta < delta));
        for (stream, batches) in self.by_stream() {
            let live = live_ranges(&stream);
            let candidates = batches.rev().skip_while(|batch| batch.position >= upto);
            for batch in candidates.filter(|batch| !self.is_known_dead(*batch, &live)) {
                if let Some(last) = self.last_record(batch)?.filter(|last| last.seq < end) {
                    visit(stream, last);
                    break;
                }
            }
        }
        Ok(())
    }

    /// Measures the live and dead data.
    pub(crate) fn usage(&self, live_ranges: impl Fn(&StreamId) -> LiveRanges) -> Result<SegmentUsage> {
        let mut usage = SegmentUsage::default();
        let mut measured = Vec::new();
        for (stream, batches) in self.by_stream() {
            let live = live_ranges(&stream);
            let mut is_draining = None;
            let mut last_live = None;
            for batch in batches {
                let first = batch.first_log_offset;
                let has_dead = !live.overlaps_offsets(first, first);
                let is_live = self.is_live(batch, &live)?;
                let purged_bytes =
                    if is_live && has_dead { self.split_bytes(batch, live.first_live(first))?.0 } else { 0 };
                let is_draining = *is_draining.get_or_insert(has_dead);
                measured.push(BatchUsage { batch, is_live, is_draining, purged_bytes });
                usage.any_dead |= has_dead;
                last_live = is_live.then_some(first).or(last_live);
            }
            if let Some(first) = last_live {
                usage.live_streams += 1;
                let offset = live.first_live(first);
                let fork = live.overlapping_fork(offset, offset).filter(|_| offset <= live.purged.log_offset);
                usage.pinned_by.get_or_insert(fork.unwrap_or(stream));
            }
        }
        // Each run is in order already, which the stable sort exploits.
        measured.sort_by_key(|measured| measured.batch.position);
        let position_of =
            |index: usize| measured.get(index).map_or(self.end_position, |next| next.batch.position);
        usage.dead_bytes = position_of(0).saturating_sub(DATA_START);
        let may_have_controls = self.may_precede_controls(&measured);
        let mut view = View::random_access();
        for (index, BatchUsage { batch, is_live, is_draining, purged_bytes }) in measured.iter().enumerate() {
            // This includes the frames that follow the batch.
            let bytes = position_of(index + 1).saturating_sub(batch.position);
            let mut live_bytes = 0;
            if *is_live {
                // Whatever follows a corrupt or unreadable batch counts as live.
                let own = may_have_controls[index].then(|| self.frame_bytes(&mut view, *batch)).flatten();
                live_bytes = own.map_or(bytes, |own| own.min(bytes)).saturating_sub(*purged_bytes);
                usage.add_live_extent(batch.position..batch.position + bytes);
            }
            usage.live_bytes += live_bytes;
            usage.dead_bytes += bytes - live_bytes;
            usage.draining_bytes += if *is_draining { live_bytes } else { 0 };
        }
        Ok(usage)
    }

    /// Reads the size of `batch`. Small neighbors share a read of `view`.
    fn frame_bytes(&self, view: &mut View, batch: IndexedBatch) -> Option<u64> {
        let header = self.segment.header_at(view, batch.position).ok()?.ok()?;
        view.skip_records_of(&header);
        Some(header.frame_bytes())
    }

    /// Returns whether control frames may follow each of `measured`, which is in order of position.
    ///
    /// Control records use SeqIds, so there are none between two entries of the index whose batches use all of them.
    fn may_precede_controls(&self, measured: &[BatchUsage]) -> Vec<bool> {
        let mut found = Vec::with_capacity(measured.len());
        for index in 0..self.entries.len() {
            let (first_seq, _) = self.entry_or_end(index);
            let (end_seq, end) = self.entry_or_end(index + 1);
            let rest = measured.get(found.len()..).unwrap_or_default();
            let batches = rest.iter().take_while(|next| next.batch.position < end);
            let min_records = batches.clone().map(|usage| usage.batch.records.unwrap_or(1));
            let other_seqs = min_records.fold(end_seq.saturating_sub(first_seq), u64::saturating_sub);
            found.extend(batches.map(|_| other_seqs > 0));
        }
        found.resize(measured.len(), true);
        found
    }
}

/// Returns the size of the batch that contains SeqId `seq`, from `log_offset` on.
pub(crate) fn batch_tail_bytes(segment: &OpenSegment, seq: u64, log_offset: u64) -> Result<u64> {
    let mut view = View::random_access();
    let frame = segment.find_frame(&mut view, seq)?;
    Ok(tail_bytes(&view, &frame, log_offset))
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
