//! A reader's position within one segment.

use std::sync::Arc;

use super::StreamScope;
use super::frame::CurrentFrame;
use crate::error::Result;
use crate::format::DATA_START;
use crate::log::metadata::Metadata;
use crate::segment::{FrameWindow, OpenSegment, Segment, StreamFrames, View};

/// The number of frames that a stream reader prefetches. A stream's frames are scattered across the segment,
/// so the hardware prefetcher cannot predict them.
const PREFETCH_FRAMES: usize = 3;

/// A reader's position within a segment.
pub(super) struct SegmentPosition {
    pub(super) segment: Arc<Segment>,
    /// The file that all positions refer to. It stays open even if the segment is compacted or freed.
    pub(super) open: Option<Arc<OpenSegment>>,
    pub(super) view: View,
    /// The position of a log reader's next frame, or `None` if it has to seek to `next_seq`.
    pub(super) position: Option<u64>,
    /// The positions of a stream reader's upcoming frames.
    pub(super) frames: StreamFrames,
    window: FrameWindow,
    /// A stream reader has visited all of its frames up to this position.
    pub(super) visited_upto: u64,
    /// Whether the file is missing or is not a valid segment of this log.
    pub(super) unreadable: bool,
    /// Whether a frame has been read from the file.
    pub(super) started: bool,
    pub(super) current: CurrentFrame,
}

impl SegmentPosition {
    pub(super) fn new(segment: Arc<Segment>, view: View) -> Self {
        SegmentPosition {
            segment,
            open: None,
            view,
            position: Some(DATA_START),
            frames: StreamFrames::new(),
            window: FrameWindow::default(),
            visited_upto: 0,
            unreadable: false,
            started: false,
            current: CurrentFrame::NONE,
        }
    }

    /// Returns `true` if reading has started and the segment may have more frames.
    pub(super) fn is_in_progress(&self) -> bool {
        self.started && (self.position.is_some() || !self.frames.is_empty())
    }

    /// Loads the next valid frame that has unread records of `stream`. Returns `false` if there is none.
    #[inline]
    pub(super) fn load_stream_frame(
        &mut self,
        stream: &mut StreamScope,
        metadata: &Metadata,
    ) -> Result<bool> {
        let Some(open) = &self.open else { return Ok(false) };
        let StreamScope { id, part, next_log_offset, end_log_offset, evidence, .. } = stream;
        loop {
            let mut prefetched = PREFETCH_FRAMES - 1;
            if *next_log_offset > part.upto.log_offset {
                *part = metadata.part(*id, *next_log_offset);
                self.frames.clear();
            }
            if self.frames.is_empty() {
                self.frames =
                    open.stream_frames(&part.stream, *next_log_offset..*end_log_offset, self.visited_upto)?;
                evidence.saw_unindexed |= open.has_unindexed_frames()?;
                prefetched = 0;
            }
            let Some(position) = self.frames.front().copied() else {
                if part.upto.seq >= open.end_seq() {
                    return Ok(false);
                }
                *part = metadata.part(*id, part.upto.log_offset + 1);
                continue;
            };
            if !self.window.contains(position) {
                let frame_bytes = self.current.frame.header.frame_bytes();
                open.request_frames(self.window.advance(self.frames.as_slices().0, frame_bytes));
            }
            let previous = self.visited_upto;
            self.current.clear();
            let loaded = open.load_frame(&mut self.view, position, &mut self.current.frame)?;
            self.frames.pop_front();
            self.visited_upto = position;
            let header = &self.current.frame.header;
            for ahead in (prefetched..PREFETCH_FRAMES).filter_map(|i| self.frames.get(i)) {
                self.view.prefetch_frame(*ahead, header.frame_bytes());
            }
            if let Err(error) = loaded {
                evidence.corruption.get_or_insert_with(|| error.in_file(self.segment.name(), position));
            } else if !header.is_batch_of(&part.stream) {
                evidence.corruption.get_or_insert_with(|| open.index_mismatch_error(position, &part.stream));
            } else if header.first_log_offset > part.upto.log_offset {
                // The ancestor appended this frame after the fork.
                *part = metadata.part(*id, part.upto.log_offset + 1);
                (self.visited_upto, self.frames) = (previous, StreamFrames::new());
            } else if header.first_log_offset + u64::from(header.count) > *next_log_offset {
                return Ok(true);
            }
        }
    }

    /// Makes [`load_stream_frame`](Self::load_stream_frame) load its last frame again. Returns its position.
    pub(super) fn unload_stream_frame(&mut self) -> u64 {
        let position = self.visited_upto;
        self.frames.push_front(position);
        self.visited_upto = position - 1;
        position
    }
}
