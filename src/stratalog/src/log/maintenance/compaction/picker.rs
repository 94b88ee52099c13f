//! Policies that select segments for compaction.
//!
//! [`pick_groups`] selects segments by their amount of garbage. [`pick_small_segments`] limits the number of
//! files, which would otherwise grow with every session because each one starts a new segment.

use std::ops::Range;

use crate::error::Result;
use crate::format::DATA_START;
use crate::format::frame::Kind;
use crate::log::maintenance::compaction::copy::SegmentRange;
use crate::log::metadata::Metadata;
use crate::options::CompactOptions;
use crate::segment::Segment;
use crate::segment::scan::Scanner;
use crate::storage::{Storage, file_ops};

/// A segment with at most this many live bytes is cheap to merge into a neighbor that is being rewritten.
const SMALL_SEGMENT_BYTES: u64 = 1 << 20;

/// The threshold for rewriting a segment that has no purged records, only overhead such as control records.
const CONTROL_GARBAGE_THRESHOLD: CompactOptions =
    CompactOptions { min_garbage_ratio: 0.3, min_garbage_bytes: 0, remove_quarantined: false };

/// The number of segments in a level that triggers a merge, and the size ratio between levels.
pub(crate) const MERGE_FANOUT: usize = 8;

/// The maximum size of a segment in the first level.
const FIRST_LEVEL_BYTES: u64 = 1 << 20;

/// The space usage of a segment that is being considered for compaction.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidate {
    pub(crate) range: SegmentRange,
    /// The base of the next segment. It is after the end of `range` if the SeqIds between were freed.
    pub(crate) next_base: u64,
    /// Whether the file may contain data from purged records.
    pub(crate) has_purged: bool,
    pub(crate) live_bytes: u64,
    pub(crate) dead_bytes: u64,
    /// The part of `live_bytes` that upcoming purges are expected to free.
    draining_bytes: u64,
    /// The space after the last frame, which is wasted once the segment is sealed.
    unused_bytes: u64,
}

impl Candidate {
    pub(crate) fn analyze(
        storage: &dyn Storage,
        segment: &Segment,
        metadata: &Metadata,
    ) -> Result<Candidate> {
        let open = segment.open_uncached()?;
        let usage = open.usage(|stream| metadata.read().live_ranges(stream))?;
        let live_bytes = usage.live_bytes.saturating_sub(usage.control_bytes);
        let file = file_ops::open(storage, segment.name())?;
        let has_purged = if usage.any_dead {
            true
        } else if open.header.compacted {
            // After an interrupted merge, the file also has records of later segments, which may be purged.
            open.header.end != segment.end_seq()
        } else {
            let scanner = Scanner::new(file.as_ref(), segment.name(), open.salt())?;
            has_trailing_data(scanner, open.data_end()?)?
        };
        let used_bytes = open.data_end()?;
        Ok(Candidate {
            range: SegmentRange { base: segment.base(), end: segment.end_seq() },
            next_base: segment.end_seq(),
            has_purged,
            live_bytes,
            draining_bytes: usage.draining_bytes,
            dead_bytes: used_bytes.saturating_sub(DATA_START + live_bytes),
            unused_bytes: file_ops::size(file.as_ref(), segment.name())?.saturating_sub(used_bytes),
        })
    }

    /// Returns `true` if this active segment should be sealed so that it can be rewritten.
    pub(crate) fn should_seal(&self, options: &CompactOptions) -> bool {
        self.has_purged && exceeds_threshold(options, self.dead_bytes, self.live_bytes)
    }

    pub(crate) fn should_rewrite(&self, options: &CompactOptions) -> bool {
        self.has_garbage() && exceeds_threshold(options, self.wasted_bytes(), self.live_bytes)
    }

    fn has_garbage(&self) -> bool {
        self.has_purged || exceeds_threshold(&CONTROL_GARBAGE_THRESHOLD, self.wasted_bytes(), self.live_bytes)
    }

    /// Returns `true` if upcoming purges are expected to free most of the remaining records.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining_bytes > self.live_bytes / 2
    }

    /// Returns the number of bytes that a rewrite would reclaim.
    pub(crate) fn wasted_bytes(&self) -> u64 {
        self.dead_bytes + self.unused_bytes
    }

    pub(crate) fn file_bytes(&self) -> u64 {
        DATA_START + self.live_bytes + self.wasted_bytes()
    }
}

fn exceeds_threshold(options: &CompactOptions, dead_bytes: u64, live_bytes: u64) -> bool {
    let ratio = dead_bytes as f64 / (dead_bytes + live_bytes).max(1) as f64;
    ratio >= options.min_garbage_ratio && dead_bytes >= options.min_garbage_bytes
}

/// Returns groups of adjacent segments to rewrite. Segments are merged up to `max_bytes` of live data.
pub(crate) fn pick_groups(
    segments: &[Candidate],
    options: &CompactOptions,
    max_bytes: u64,
) -> Vec<Vec<Candidate>> {
    let mut groups: Vec<Vec<Candidate>> = Vec::new();
    let mut bytes = 0;
    for next in segments {
        if !next.should_rewrite(options) && next.live_bytes > SMALL_SEGMENT_BYTES {
            bytes = u64::MAX;
            continue;
        }
        let fits = groups.last().and_then(|group| group.last()).is_some_and(|last| {
            last.next_base == next.range.base && bytes.saturating_add(next.live_bytes) <= max_bytes
        });
        match groups.last_mut().filter(|_| fits) {
            Some(group) => group.push(*next),
            None => {
                bytes = 0;
                groups.push(vec![*next]);
            }
        }
        bytes += next.live_bytes;
    }
    groups.retain(|group| {
        // Segments that are each too small to reach the threshold could otherwise accumulate forever.
        if group.len() >= MERGE_FANOUT {
            return true;
        }
        let garbage = group.iter().filter(|segment| segment.has_garbage()).map(Candidate::wasted_bytes).sum();
        let live_bytes = group.iter().map(|segment| segment.live_bytes).sum();
        group.iter().any(|segment| segment.should_rewrite(options))
            || garbage > 0 && exceeds_threshold(options, garbage, live_bytes)
    });
    groups
}

/// Returns `true` if there is data after the last frame. It can come from a failed write, from frames that
/// recovery copied to another segment, or from the previous use of a recycled file.
fn has_trailing_data(mut scanner: Scanner<'_>, mut end: u64) -> Result<bool> {
    while let Some(witness) = scanner.header_at(end)?.ok().filter(|header| header.kind == Kind::Witness) {
        end += witness.frame_bytes();
    }
    Ok(scanner.written_bytes(end)? > 0)
}

/// Returns the indexes of the newest of `count` segments that should be merged into one of at most `max_bytes`.
///
/// The policy is size-tiered: segments are assigned to levels by size, and a level is merged once it has
/// [`MERGE_FANOUT`] segments. Each byte is therefore copied only a few times, and most sessions copy nothing.
///
/// `size` returns the file size for an index. It is called lazily, starting with the newest segment.
pub(crate) fn pick_small_segments<E>(
    count: usize,
    max_bytes: u64,
    mut size: impl FnMut(usize) -> Result<u64, E>,
) -> Result<Option<Range<usize>>, E> {
    let (mut level_max, mut level_min) = (FIRST_LEVEL_BYTES.min(max_bytes), 0);
    let (mut bytes, mut level_count) = (0u64, 0);
    let mut first = count;
    while let Some(next) = first.checked_sub(1) {
        let file_bytes = size(next)?;
        while file_bytes > level_max {
            if level_count >= MERGE_FANOUT {
                return Ok(Some(first..count));
            }
            if level_max >= max_bytes {
                return Ok(None);
            }
            (level_min, level_max, level_count) =
                (level_max, level_max.saturating_mul(MERGE_FANOUT as u64).min(max_bytes), 0);
        }
        if bytes + file_bytes > max_bytes {
            break;
        }
        (bytes, first) = (bytes + file_bytes, next);
        level_count += usize::from(file_bytes > level_min);
    }
    Ok((level_count >= MERGE_FANOUT).then_some(first..count))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_BYTES: u64 = 64 << 20;

    /// Simulates sessions that each write `bytes`. Returns the final segment count and the bytes copied.
    fn simulate(sessions: u64, bytes: u64) -> (usize, u64) {
        let (mut sizes, mut copied) = (Vec::new(), 0);
        for _ in 0..sessions {
            sizes.push(bytes);
            if let Some(range) =
                pick_small_segments(sizes.len(), MAX_BYTES, |i| Ok::<_, ()>(sizes[i])).unwrap()
            {
                assert_eq!(range.end, sizes.len());
                let size = sizes.drain(range).sum();
                assert!(size <= MAX_BYTES);
                copied += size;
                sizes.push(size);
            }
        }
        (sizes.len(), copied)
    }

    #[test]
    fn many_small_sessions_leave_few_segments() {
        for (sessions, bytes) in [(1_000, 4_400), (1_000, 40_000), (20_000, 4_400)] {
            let (remaining, copied) = simulate(sessions, bytes);
            assert!(
                remaining <= 3 * MERGE_FANOUT,
                "{remaining} segments after {sessions} sessions of {bytes} bytes"
            );
            assert!(copied / sessions < 200 << 10, "{} bytes copied per session", copied / sessions);
        }
    }

    #[test]
    fn large_segments_are_not_merged() {
        assert_eq!(simulate(100, MAX_BYTES), (100, 0));
        assert_eq!(simulate(100, MAX_BYTES / 2 + 1), (100, 0));
    }

    #[test]
    fn search_stops_at_first_large_segment() {
        let mut calls = 0;
        let result = pick_small_segments(99, MAX_BYTES, |_| {
            calls += 1;
            Ok::<_, ()>(MAX_BYTES + 1)
        });
        assert_eq!((result, calls), (Ok(None), 1));
    }
}
