//! Chooses between the kernel's readahead and exact reads for the frames of a segment.
//!
//! Readahead is several times as efficient per byte, so it is better whenever reads are close together.

use std::ops::Range;

use crate::sync::atomic::{AtomicU64, Ordering};

/// Reading this many unwanted bytes costs about as much as a separate request.
const MAX_GAP_BYTES: u64 = 32 << 10;

/// The most frames and bytes that a stream reader requests at a time.
const MAX_FRAMES: usize = 64;
const MAX_BYTES: u64 = 1 << 20;

/// Returns whether frames of about `frame_bytes` are close together if one starts every `stride` bytes.
pub(super) fn is_close(stride: u64, frame_bytes: u64) -> bool {
    stride <= MAX_GAP_BYTES.max(3 * frame_bytes)
}

/// The frames that a stream reader has prepared for. Their number grows, since it may stop at any time.
#[derive(Debug, Default)]
pub(crate) struct FrameWindow {
    /// The position of the last frame in the window.
    last: u64,
    len: usize,
}

impl FrameWindow {
    #[inline]
    pub(crate) fn contains(&self, position: u64) -> bool {
        position <= self.last
    }

    /// Moves to the first few of the `upcoming` positions, assuming frames of about `frame_bytes`. Returns
    /// those that should be requested.
    pub(crate) fn advance<'a>(&mut self, upcoming: &'a [u64], frame_bytes: u64) -> &'a [u64] {
        let max_len = ((MAX_BYTES / frame_bytes.max(1)) as usize).clamp(2, MAX_FRAMES);
        self.len = (self.len * 8).clamp(1, max_len);
        let frames = upcoming.get(..self.len).unwrap_or(upcoming);
        let (Some(first), Some(last)) = (frames.first(), frames.last()) else { return &[] };
        self.last = *last;
        let is_dense = frames.len() == max_len
            && is_close(last.saturating_sub(*first) / (max_len as u64 - 1), frame_bytes);
        if is_dense { &[] } else { frames }
    }
}

/// Splits ascending frame positions into groups that are best read with one request each.
pub(super) fn groups(positions: &[u64]) -> impl Iterator<Item = (u64, u64)> {
    let groups = positions.chunk_by(|a, b| is_close(b.saturating_sub(*a), 0));
    groups.filter_map(|group| Some((*group.first()?, *group.last()?)))
}

/// The latest run of nearby requests to a file. It reveals a scan that consists of many short reads.
///
/// This is only a hint, so races are harmless.
#[derive(Debug, Default)]
pub(super) struct RecentRequests {
    start: AtomicU64,
    end: AtomicU64,
}

impl RecentRequests {
    /// Records a request, and returns whether to make it instead of relying on readahead.
    pub(super) fn admit(&self, range: &Range<u64>) -> bool {
        let len = range.end.saturating_sub(range.start);
        if !is_close(self.end.swap(range.end, Ordering::Relaxed).abs_diff(range.end), len) {
            self.start.store(range.start, Ordering::Relaxed);
        }
        let run_bytes = self.start.load(Ordering::Relaxed).abs_diff(range.start);
        len <= MAX_BYTES && run_bytes <= 4 * MAX_GAP_BYTES + len
    }
}
