//! Finds the frames of an open segment by SeqId, or by stream and log offset, starting from its index.

use std::ops::Range;

use super::index::INDEX_INTERVAL;
use super::view::Frame;
use super::{OpenSegment, StreamFrames, View, names};
use crate::error::{Error, Result};
use crate::format::frame::FrameHeader;
use crate::format::index::{IndexEntry, Run};
use crate::format::{ALIGNMENT, DATA_START, FRAME_HEADER_BYTES, FormatError};
use crate::ids::{SeqId, StreamId};
use crate::storage::paging;

/// The maximum length of [`StreamFrames`].
const MAX_STREAM_FRAMES: usize = 512;

/// Limits the readahead of a seek, because the distance to the next batch may consist of control frames.
const MAX_SEEK_READAHEAD_BYTES: u64 = 1 << 20;

/// A seek walks this many bytes of control frames instead of searching them.
const MAX_WALKED_BYTES: u64 = 1 << 10;

/// A search of control frames ignores larger ones, so that bytes that merely resemble a header are cheap to rule out.
const MAX_PROBED_FRAME_BYTES: u64 = 8 << 10;

impl OpenSegment {
    /// Returns the frame containing `seq`, which must be in `base..end_seq`.
    ///
    /// # Errors
    /// Returns a corruption error if the frame is invalid or missing, or `Gone` if a rewrite removed it.
    pub(crate) fn find_frame(&self, view: &mut View, seq: u64) -> Result<Frame> {
        let frame = self.seek_frame(view, seq)?;
        if frame.header.first_seq > seq {
            return Err(self.missing_seq_error(seq, frame.position, None, Some(&frame)));
        }
        Ok(frame)
    }

    /// Like [`find_frame`](Self::find_frame), but returns the next frame if compaction removed `seq`.
    pub(crate) fn seek_frame(&self, view: &mut View, seq: u64) -> Result<Frame> {
        let delta = seq.saturating_sub(self.base());
        self.fill_header(view, DATA_START)?;
        let entries = self.with_index(|index| {
            let entries = index.entries();
            if let Some((first, last)) = entries.get(0).zip(entries.last()) {
                view.prefetch_estimate(first, last, delta);
            }
            entries.search(delta)
        })?;
        let position = entries.map_or(DATA_START, |(entry, _)| entry.position());
        if paging::is_cold(1, 0) {
            let next = entries.and_then(|(_, next)| next);
            let end = next.map_or_else(|| self.data_end(), |next| Ok(next.position()))?;
            self.request(position, Some(end.min(position + MAX_SEEK_READAHEAD_BYTES)));
        }
        self.fill_header(view, position)?;
        if let Some((entry, Some(next))) = entries {
            let bytes = next.position().saturating_sub(entry.position());
            let records = next.delta.saturating_sub(entry.delta);
            view.prefetch_record(position, bytes, records, delta.saturating_sub(entry.delta));
        }
        match self.skip_to(view, position, seq) {
            Some(frame) => Ok(frame),
            None => self.scan_to(view, position, seq),
        }
    }

    /// Skips from `position` to a nearby frame containing `seq`, verifying only that frame.
    ///
    /// Following unverified headers is safe because a frame's checksum is only valid at its own position.
    fn skip_to(&self, view: &View, mut position: u64, seq: u64) -> Option<Frame> {
        let end = position + MAX_WALKED_BYTES;
        while position < end
            && let Some((next_seq, bytes)) = view.stride(position)
        {
            if next_seq > seq {
                let mut frame = Frame::NONE;
                let is_match = view.load(position, &mut frame) && frame.header.first_seq <= seq;
                return is_match.then_some(frame);
            }
            position += bytes;
        }
        None
    }

    /// The slow path of [`seek_frame`](Self::seek_frame), which verifies each frame that it visits. `position` is that of
    /// an index entry, or the start of the segment.
    #[cold]
    fn scan_to(&self, view: &mut View, mut position: u64, seq: u64) -> Result<Frame> {
        let mut expected_seq = self.base();
        // A batch that started this far from `position` would have an index entry of its own.
        let mut controls_start = Some(position + INDEX_INTERVAL);
        loop {
            if controls_start.take_if(|start| position >= *start).is_some() {
                position = self.search_controls(position, seq)?;
            }
            let (frame, corruption) = match self.frame_at(view, position)? {
                Ok(frame) => (Some(frame), None),
                Err(error) => (self.next_valid_frame(view, position + ALIGNMENT, expected_seq)?, Some(error)),
            };
            match frame {
                Some(frame) if frame.header.next_seq() <= seq => {
                    position = frame.position + frame.header.frame_bytes();
                    expected_seq = frame.header.next_seq();
                }
                Some(frame) if frame.header.first_seq <= seq => return Ok(frame),
                Some(frame) if corruption.is_none() && self.is_compacted_gap(seq, &frame) => {
                    return Ok(frame);
                }
                next_frame => {
                    return Err(self.missing_seq_error(seq, position, corruption, next_frame.as_ref()));
                }
            }
        }
    }

    /// Returns the position of a frame shortly before `seq`, among the control frames that start at `first`.
    ///
    /// The index lists only batches, and the cursors of many streams can fill a segment. This is therefore a binary
    /// search of the file itself, which recognizes a frame by its checksum.
    fn search_controls(&self, first: u64, seq: u64) -> Result<u64> {
        let mut view = View::random_access();
        let mut low = first;
        let end = self.with_index(|index| index.position_after(first - 1).unwrap_or(index.data_end()))?;
        // A damaged index can point far beyond the file.
        let mut high = end.min(self.size());
        while low + MAX_WALKED_BYTES < high {
            let middle = low.midpoint(high).next_multiple_of(ALIGNMENT);
            match self.first_small_frame(&mut view, middle..high) {
                Ok(Some(frame)) if frame.header.next_seq() <= seq => low = frame.position,
                // If an unreadable block precedes `seq`, the caller reaches it and reports the error.
                Ok(_) | Err(_) => high = middle,
            }
        }
        Ok(low)
    }

    /// Returns the first valid frame of up to [`MAX_PROBED_FRAME_BYTES`] that starts at one of `positions`.
    fn first_small_frame(&self, view: &mut View, positions: Range<u64>) -> Result<Option<Frame>> {
        for position in positions.step_by(ALIGNMENT as usize) {
            let bytes = self.read_into(view, position, FRAME_HEADER_BYTES)?;
            if FrameHeader::find(bytes, MAX_PROBED_FRAME_BYTES).is_some()
                && let Ok(header) = self.header_at(view, position)?
            {
                return Ok(Some(Frame { header, position }));
            }
        }
        Ok(None)
    }

    /// Returns `true` if the SeqIds between `expected_seq` and `frame` were removed by compaction rather than
    /// lost.
    pub(crate) fn is_compacted_gap(&self, expected_seq: u64, frame: &Frame) -> bool {
        self.header.compacted && frame.header.lost_from().max(expected_seq) >= frame.header.first_seq
    }

    /// Builds the error for a SeqId that was not found at `position`.
    pub(crate) fn missing_seq_error(
        &self,
        seq: u64,
        position: u64,
        corruption: Option<FormatError>,
        next_frame: Option<&Frame>,
    ) -> Error {
        let next = next_frame.map_or(self.end_seq(), |frame| frame.header.first_seq);
        match corruption {
            Some(error) => error.in_file(self.name(), position),
            None if self.header.rewritten => Error::Gone { first: SeqId(seq), next: SeqId(next) },
            None => Error::corrupt(self.name(), position, format!("SeqId {seq}"), format!("SeqId {next}")),
        }
    }

    /// Builds the error for an index entry of `stream` that points to an unrelated frame.
    #[cold]
    pub(crate) fn index_mismatch_error(&self, position: u64, stream: &StreamId) -> Error {
        let expected = format!("a frame of stream {stream}");
        let found = format!(
            "a different frame at position {position}; remove the index, which the log does not need"
        );
        Error::corrupt(names::index(self.base()), 0, expected, found)
    }

    /// Returns the position of the stream's last batch that starts at or before `log_offset`, if there is one.
    /// The outer `None` means that the segment has no batch of the stream.
    #[inline]
    pub(crate) fn batch_position(&self, stream: &StreamId, log_offset: u64) -> Result<Option<Option<u64>>> {
        let found = self.with_index(|index| {
            index.run(stream).map(|run| run.frames.search(log_offset.checked_sub(run.first_log_offset)?))
        })?;
        Ok(found.map(|entries| entries.map(|(entry, _)| entry.position())))
    }

    /// Returns the next page of frames of `stream` that start after file position `after` and may contain
    /// `log_offsets`. The first one is included even if it lies beyond them.
    pub(crate) fn stream_frames(
        &self,
        stream: &StreamId,
        log_offsets: Range<u64>,
        after: u64,
    ) -> Result<StreamFrames> {
        self.with_index(|index| {
            let Some(Run { first_log_offset, frames, .. }) = index.run(stream) else {
                return StreamFrames::new();
            };
            let delta = log_offsets.start.saturating_sub(first_log_offset);
            let first = frames.partition_point(|entry| entry.delta <= delta).saturating_sub(1);
            let first = first.max(frames.partition_point(|entry| entry.position() <= after));
            page(frames.iter_from(first), log_offsets.end.saturating_sub(first_log_offset))
        })
    }
}

/// Returns the positions of the first entry, and of those after it whose delta is below `end`.
fn page(entries: impl Iterator<Item = IndexEntry> + Clone, end: u64) -> StreamFrames {
    let entries = entries.take(MAX_STREAM_FRAMES);
    let len = entries.clone().take_while(|entry| entry.delta < end).count();
    entries.take(len.max(1)).map(IndexEntry::position).collect()
}
