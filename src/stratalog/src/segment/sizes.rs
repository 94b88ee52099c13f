//! Sizes of batches, derived from the segment index so that few frames have to be read.

use super::{Frame, OpenSegment, SegmentIndex, View, Wanted};
use crate::error::Result;
use crate::format::RECORD_ENTRY_BYTES;
use crate::format::control::Point;
use crate::format::index::{Place, Run};

/// The batches of a segment.
#[derive(Debug)]
pub(crate) struct BatchSizes {
    /// By stream.
    pub(crate) runs: Vec<Run>,
    /// The index by SeqId, which lists every batch except some that follow a very small one.
    places: Vec<Place>,
}

impl BatchSizes {
    /// Returns the size of a batch of `records` records if the index alone determines it.
    ///
    /// The distance to the next index entry may include other batches and control records. Those use SeqIds, so the
    /// distance is the batch's size only if the SeqIds differ by exactly its number of records.
    fn indexed_bytes(&self, place: Place, records: u32) -> Option<u64> {
        let k = self.places.binary_search_by_key(&place.position(), |place| place.position()).ok()?;
        let (this, next) = (self.places.get(k)?, self.places.get(k + 1)?);
        next.position()
            .checked_sub(this.position())
            .filter(|_| next.delta.checked_sub(this.delta) == Some(records))
    }
}

/// A batch with at least one record that a stream or one of its forks can still read.
#[derive(Debug)]
pub(crate) struct LiveBatch {
    pub(crate) stream: [u8; 16],
    pub(crate) place: Place,
    /// Size on disk, excluding purged records.
    pub(crate) bytes: u64,
}

impl OpenSegment {
    pub(crate) fn batch_sizes(&self) -> Result<BatchSizes> {
        let runs = self.all_runs()?;
        let places = self.with_index(|index| match index {
            SegmentIndex::Unread => Vec::new(),
            SegmentIndex::Stored(index) => (0..index.place_count()).filter_map(|k| index.place(k)).collect(),
            SegmentIndex::Built(index) => index.places().to_vec(),
        })?;
        Ok(BatchSizes { runs, places })
    }

    /// Where a batch of a stream ends; `None` if it is damaged, or another frame than the index says.
    pub(crate) fn end_of_batch(&self, stream: &[u8; 16], place: Place) -> Result<Option<Point>> {
        let frame = self.frame_at(&mut View::scattered(), place.position())?.ok();
        let header = frame.map(|frame| frame.header).filter(|header| header.is_batch_of(stream));
        Ok(header.map(|header| Point::last_of(&header)))
    }

    /// The last record of each stream before SeqId `end`, as far as it can be read.
    pub(crate) fn last_before(&self, end: u64, mut each: impl FnMut([u8; 16], Point)) -> Result<()> {
        // This position only shortens the search. There may be no frame for `end` after a compaction or a repair.
        let upto = match end < self.end_seq() {
            true => self.frame_from(&mut View::scattered(), end).map_or(u64::MAX, |frame| frame.position),
            false => u64::MAX,
        };
        for run in self.all_runs()? {
            let before = run.frames.partition_point(|place| place.position() < upto);
            for place in run.frames.iter().take(before).rev() {
                // More may have been committed since.
                if let Some(last) = self.end_of_batch(&run.stream, *place)?.filter(|last| last.seq < end) {
                    each(run.stream, last);
                    break;
                }
            }
        }
        Ok(())
    }

    /// Returns the size on disk of the batch at `place`, given the `next` batch of the same stream in this segment.
    /// A damaged batch may count as empty.
    pub(crate) fn batch_bytes(&self, sizes: &BatchSizes, place: Place, next: Option<&Place>) -> Result<u64> {
        if let Some(bytes) =
            next.and_then(|next| sizes.indexed_bytes(place, next.delta.checked_sub(place.delta)?))
        {
            return Ok(bytes);
        }
        let frame = self.frame_at(&mut View::scattered(), place.position())?;
        Ok(frame.map_or(0, |frame| frame.header.frame_bytes()))
    }

    /// Returns the size of the batch that contains SeqId `seq`, from `log_offset` on.
    pub(crate) fn batch_tail_bytes(&self, seq: u64, log_offset: u64) -> Result<u64> {
        let mut view = View::scattered();
        let frame = self.frame_of(&mut view, seq)?;
        Ok(tail_bytes(&view, &frame, log_offset))
    }

    /// Returns the live batches in the order they were appended.
    pub(crate) fn live_batches(&self, wanted: impl Fn(&[u8; 16]) -> Wanted) -> Result<Vec<LiveBatch>> {
        let sizes = self.batch_sizes()?;
        let mut batches = Vec::new();
        for run in &sizes.runs {
            let wanted = wanted(&run.stream);
            let offset = |place: &Place| run.first_log_offset.saturating_add(place.delta.into());
            for (k, place) in run.frames.iter().enumerate() {
                let next = run.frames.get(k + 1);
                // Forks end at batch boundaries, so the live records are always a suffix of the batch.
                let first_live = wanted.first_live(offset(place));
                let bytes = if first_live == offset(place) {
                    self.batch_bytes(&sizes, *place, next)?
                } else if next.is_some_and(|next| offset(next) <= first_live) {
                    0
                } else {
                    let mut view = View::scattered();
                    let frame = self.frame_at(&mut view, place.position())?;
                    frame.map_or(0, |frame| tail_bytes(&view, &frame, first_live))
                };
                if bytes > 0 {
                    batches.push(LiveBatch { stream: run.stream, place: *place, bytes });
                }
            }
        }
        batches.sort_unstable_by_key(|batch| batch.place.position());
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
