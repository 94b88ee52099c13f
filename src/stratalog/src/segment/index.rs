//! The index of an open segment, either loaded from its index file or built in memory.

use std::collections::HashMap;

use crate::error::Result;
use crate::format::DATA_START;
use crate::format::frame::{FrameHeader, Kind};
use crate::format::index::{Entries, Index, IndexEntry, RawEntry, Run};
use crate::ids::StreamId;

/// The minimum distance in bytes between entries of the sparse SeqId index.
pub(super) const INDEX_INTERVAL: u64 = 256;

/// The index of an open segment.
#[derive(Debug)]
pub(crate) enum SegmentIndex {
    /// The index has not been loaded yet.
    Unloaded,
    /// The index was loaded from its file and validated.
    Stored(Index),
    /// Built incrementally by scanning frames.
    Built(MemoryIndex),
}

impl SegmentIndex {
    /// Returns the SeqId index.
    #[inline]
    pub(super) fn entries(&self) -> Entries<'_> {
        match self {
            SegmentIndex::Unloaded => Entries::default(),
            SegmentIndex::Stored(index) => index.entries(),
            SegmentIndex::Built(index) => index.entries(),
        }
    }

    /// Returns the position after the last indexed frame.
    pub(super) fn data_end(&self) -> u64 {
        match self {
            SegmentIndex::Unloaded => DATA_START,
            SegmentIndex::Stored(index) => index.identity.data_end,
            SegmentIndex::Built(built) => built.next_position,
        }
    }

    /// Returns the frames of `stream`.
    #[inline]
    pub(super) fn run(&self, stream: &StreamId) -> Option<Run<Entries<'_>>> {
        match self {
            SegmentIndex::Unloaded => None,
            SegmentIndex::Stored(index) => index.run(stream),
            SegmentIndex::Built(index) => index.runs.get(stream).map(borrow_run),
        }
    }

    /// Returns a page of `page_len` runs, sorted by stream, starting at index `first`. An index in memory has a
    /// single page, because its runs have to be sorted for each.
    pub(super) fn runs(&self, first: usize, page_len: usize) -> Vec<Run<Entries<'_>>> {
        match self {
            SegmentIndex::Unloaded => Vec::new(),
            SegmentIndex::Stored(index) => index.runs_from(first).take(page_len).collect(),
            SegmentIndex::Built(index) => index.sorted_runs().into_iter().skip(first).collect(),
        }
    }

    /// Returns the position of the first entry of the SeqId index after `position`.
    pub(super) fn position_after(&self, position: u64) -> Option<u64> {
        let entries = self.entries();
        entries.get(entries.partition_point(|entry| entry.position() <= position)).map(IndexEntry::position)
    }
}

/// One page of a stream's frame positions, in ascending order.
pub(crate) type StreamFrames = std::collections::VecDeque<u64>;

/// The index of a segment that has no index file yet.
///
/// Appends do not update it. Readers and maintenance extend it on demand, so each frame is indexed once.
#[derive(Debug)]
pub(crate) struct MemoryIndex {
    base: u64,
    /// The position of the next frame to index.
    pub(crate) next_position: u64,
    pub(crate) next_seq: u64,
    /// Whether corrupt frames were skipped, in which case the index is incomplete.
    pub(crate) corrupt: bool,
    entries: Vec<RawEntry>,
    runs: HashMap<StreamId, Run<Vec<RawEntry>>, foldhash::fast::RandomState>,
}

impl MemoryIndex {
    pub(crate) fn new(base: u64) -> Self {
        MemoryIndex {
            base,
            next_position: DATA_START,
            next_seq: base,
            corrupt: false,
            entries: Vec::new(),
            runs: HashMap::default(),
        }
    }

    /// Indexes the frame at `position`. Frames must be added in order.
    pub(crate) fn add(&mut self, position: u64, header: &FrameHeader) {
        self.next_position = position + header.frame_bytes();
        self.next_seq = header.next_seq();
        if header.kind != Kind::Batch {
            return;
        }
        if self.entries().last().is_none_or(|last| position >= last.position() + INDEX_INTERVAL) {
            self.entries.push(IndexEntry::new(header.first_seq - self.base, position).encode());
        }
        let first = header.first_log_offset;
        let run = self.runs.entry(header.stream).or_insert_with(|| Run {
            stream: header.stream,
            first_log_offset: first,
            frames: Vec::with_capacity(1),
        });
        run.frames.push(IndexEntry::new(first.saturating_sub(run.first_log_offset), position).encode());
    }

    pub(crate) fn entries(&self) -> Entries<'_> {
        Entries(&self.entries)
    }

    pub(crate) fn sorted_runs(&self) -> Vec<Run<Entries<'_>>> {
        let mut runs: Vec<_> = self.runs.values().map(borrow_run).collect();
        runs.sort_unstable_by_key(|run| run.stream);
        runs
    }
}

fn borrow_run(run: &Run<Vec<RawEntry>>) -> Run<Entries<'_>> {
    run.with_frames(Entries(&run.frames))
}

/// Binary searches `0..len` for the first index at which `predicate` becomes true.
///
/// The predicate returns `None` for unreadable elements, which may end up on either side of the result.
pub(crate) fn search_first(
    len: usize,
    mut predicate: impl FnMut(usize) -> Result<Option<bool>>,
) -> Result<usize> {
    let mut low = 0;
    let mut high = len;
    while low < high {
        let middle = low.midpoint(high);
        let mut next = middle;
        let mut result = None;
        while result.is_none() && next < high {
            result = predicate(next)?;
            next += 1;
        }
        match result {
            Some(false) => low = next,
            Some(true) | None => high = middle,
        }
    }
    Ok(low)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_skips_unreadable_elements() {
        // Covers every boundary and every set of unreadable elements, for up to 7 elements.
        for len in 0..8usize {
            for boundary in 0..=len {
                for mask in 0..1u32 << len {
                    let probe = |i: usize| (mask >> i & 1 == 0).then_some(i >= boundary);
                    let index = search_first(len, |i| Ok(probe(i))).unwrap();
                    assert!((0..index).all(|i| probe(i) != Some(true)), "{len} {boundary} {mask:b}");
                    assert!((index..len).all(|i| probe(i) != Some(false)), "{len} {boundary} {mask:b}");
                }
            }
        }
    }
}
