//! Finding batches by the time of their append. Times never decrease over the log, so they are searched for as
//! numbers are. A frame that is damaged says nothing: then the next good one decides.

use super::{Frame, OpenSegment, SegmentIndex, View};
use crate::error::Result;
use crate::format::DATA_START;
use crate::format::frame::{FrameHeader, Kind};
use crate::format::index::Place;

/// The first of `len` in order that `is_late`. What can't say whether it is (`None`) may be among those before it.
pub(crate) fn first_late(
    len: usize,
    mut is_late: impl FnMut(usize) -> Result<Option<bool>>,
) -> Result<usize> {
    let (mut low, mut high) = (0, len);
    while low < high {
        let middle = low.midpoint(high);
        let mut at = middle;
        let mut late = None;
        while late.is_none() && at < high {
            late = is_late(at)?;
            at += 1;
        }
        match late {
            Some(false) => low = at,
            Some(true) | None => high = middle,
        }
    }
    Ok(low)
}

impl SegmentIndex {
    /// How many frames it has a place for, and the place of one of them.
    fn place(&self, k: usize) -> (usize, Option<Place>) {
        match self {
            SegmentIndex::Unread => (0, None),
            SegmentIndex::Stored(index) => (index.place_count(), index.place(k)),
            SegmentIndex::Built(index) => (index.places().len(), index.places().get(k).copied()),
        }
    }

    /// As [`place`](Self::place), of the batches of one stream.
    fn place_of(&self, stream: &[u8; 16], k: usize) -> (usize, Option<Place>) {
        match self {
            SegmentIndex::Unread => (0, None),
            SegmentIndex::Stored(index) => {
                index.run(stream).map_or((0, None), |run| (run.len(), run.frame(k)))
            }
            SegmentIndex::Built(index) => {
                index.run(stream).map_or((0, None), |(_, frames)| (frames.len(), frames.get(k).copied()))
            }
        }
    }
}

impl OpenSegment {
    /// When its first frame was appended. `None` if that is damaged, or none is there but a witness.
    pub(super) fn read_first_time(&self) -> Result<Option<i64>> {
        let first = self.frame_at(&mut View::scattered(), DATA_START)?.ok();
        Ok(first.filter(|frame| frame.header.kind != Kind::Witness).map(|frame| frame.header.unix_micros))
    }

    /// The first batch that was appended at `unix_micros` or later, and that `is_wanted`.
    pub(crate) fn batch_since(
        &self,
        unix_micros: i64,
        mut is_wanted: impl FnMut(&FrameHeader) -> bool,
    ) -> Result<Option<Frame>> {
        let mut view = View::scattered();
        let place = |k| self.with_index(|index| index.place(k));
        let late = first_late(place(0)?.0, |k| match place(k)?.1 {
            Some(place) => self.is_late(&mut view, place, unix_micros),
            None => Ok(None),
        })?;
        let before = late.checked_sub(1).map(place).transpose()?.and_then(|(_, place)| place);
        let (mut position, mut due) = (before.map_or(DATA_START, Place::position), self.base());
        while due < self.end_seq() {
            let frame = match self.frame_at(&mut view, position)? {
                Ok(frame) => Some(frame),
                Err(_) => self.frame_after_damage(&mut view, position + 8, due)?,
            };
            let Some(frame) = frame else { break };
            let header = &frame.header;
            if header.kind == Kind::Batch && header.unix_micros >= unix_micros && is_wanted(header) {
                return Ok(Some(frame));
            }
            (position, due) = (frame.position + header.frame_bytes(), header.next_seq());
        }
        Ok(None)
    }

    /// The first log_offset after `after` of a stream in here that was appended at `unix_micros` or later.
    pub(crate) fn log_offset_since(
        &self,
        stream: &[u8; 16],
        unix_micros: i64,
        after: u64,
    ) -> Result<Option<u64>> {
        let mut view = View::scattered();
        let place = |k| self.with_index(|index| index.place_of(stream, k));
        let late = first_late(place(0)?.0, |k| match place(k)?.1 {
            Some(place) => self.is_late(&mut view, place, unix_micros),
            None => Ok(None),
        })?;
        let before = late.checked_sub(1).map(place).transpose()?.and_then(|(_, place)| place);
        let mut before = before.map_or(0, Place::position);
        loop {
            let positions = self.stream_frames(stream, after + 1, before)?;
            if positions.is_empty() {
                return Ok(None);
            }
            for position in positions {
                before = position;
                let Ok(frame) = self.frame_at(&mut view, position)? else { continue };
                let FrameHeader { first_log_offset: first, count, .. } = frame.header;
                if frame.header.is_batch_of(stream) && first + u64::from(count) > after + 1 {
                    return Ok(Some(first.max(after + 1)));
                }
            }
        }
    }

    fn is_late(&self, view: &mut View, place: Place, unix_micros: i64) -> Result<Option<bool>> {
        let frame = self.frame_at(view, place.position())?.ok();
        Ok(frame.map(|frame| frame.header.unix_micros >= unix_micros))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn what_says_nothing_is_passed_and_never_stands_for_what_is_late() {
        // Every list of up to 7 that are early, then late, with some that can't say.
        for len in 0..8usize {
            for late in 0..=len {
                for silent in 0..1u32 << len {
                    let says = |k: usize| (silent >> k & 1 == 0).then_some(k >= late);
                    let found = first_late(len, |k| Ok(says(k))).unwrap();
                    assert!((0..found).all(|k| says(k) != Some(true)), "{len} {late} {silent:b}: {found}");
                    assert!((found..len).all(|k| says(k) != Some(false)), "{len} {late} {silent:b}: {found}");
                }
            }
        }
    }
}
