//! Finds a stream's frames in one segment through its index.

use super::StreamPosition;
use crate::error::Result;
use crate::log::metadata::Metadata;
use crate::log::read::reader::walk::{Frames, SegmentPosition};
use crate::segment::{FrameWindow, StreamFrames, View};

/// The number of frames to prefetch. A stream's frames are scattered across the segment, so the hardware prefetcher
/// cannot predict them.
const PREFETCH_FRAMES: usize = 3;

/// A stream's upcoming frames in a segment.
#[derive(Default)]
pub(in crate::log::read::reader) struct FrameQueue {
    positions: StreamFrames,
    window: FrameWindow,
    /// All of the stream's frames up to this position have been visited.
    pub(super) visited_upto: u64,
}

impl Frames for FrameQueue {
    fn new_view() -> View {
        View::random_access()
    }
}

impl SegmentPosition<FrameQueue> {
    /// Loads the next valid frame that has unread records of `stream`. Returns `false` if there is none.
    #[inline]
    pub(super) fn load_frame(&mut self, stream: &mut StreamPosition, metadata: &Metadata) -> Result<bool> {
        let Some(open) = &self.open else { return Ok(false) };
        let FrameQueue { positions, window, visited_upto } = &mut self.frames;
        let StreamPosition { id, part, next_log_offset, end_log_offset, evidence, .. } = stream;
        loop {
            let mut prefetched = PREFETCH_FRAMES - 1;
            if *next_log_offset > part.upto.log_offset {
                *part = metadata.part(*id, *next_log_offset);
                positions.clear();
            }
            if positions.is_empty() {
                *positions =
                    open.stream_frames(&part.stream, *next_log_offset..*end_log_offset, *visited_upto)?;
                evidence.saw_unindexed |= open.has_unindexed_frames()?;
                prefetched = 0;
            }
            let Some(position) = positions.front().copied() else {
                if part.upto.seq >= open.end_seq() {
                    return Ok(false);
                }
                *part = metadata.part(*id, part.upto.log_offset + 1);
                continue;
            };
            if !window.contains(position) {
                let frame_bytes = self.current.frame.header.frame_bytes();
                open.request_frames(window.advance(positions.as_slices().0, frame_bytes));
            }
            let previous = *visited_upto;
            self.current.clear();
            let loaded = open.load_frame(&mut self.view, position, &mut self.current.frame)?;
            positions.pop_front();
            *visited_upto = position;
            let header = &self.current.frame.header;
            for ahead in (prefetched..PREFETCH_FRAMES).filter_map(|i| positions.get(i)) {
                self.view.prefetch_frame(*ahead, header.frame_bytes());
            }
            if let Err(error) = loaded {
                evidence.corruption.get_or_insert_with(|| error.in_file(self.segment.name(), position));
            } else if !header.is_batch_of(&part.stream) {
                evidence.corruption.get_or_insert_with(|| open.index_mismatch_error(position, &part.stream));
            } else if header.first_log_offset > part.upto.log_offset {
                // The ancestor appended this frame after the fork.
                *part = metadata.part(*id, part.upto.log_offset + 1);
                *visited_upto = previous;
                positions.clear();
            } else if header.first_log_offset + u64::from(header.count) > *next_log_offset {
                return Ok(true);
            }
        }
    }

    /// Makes [`load_frame`](Self::load_frame) load its last frame again. Returns its position.
    pub(super) fn unload_frame(&mut self) -> u64 {
        let position = self.frames.visited_upto;
        self.frames.positions.push_front(position);
        self.frames.visited_upto = position - 1;
        position
    }
}
