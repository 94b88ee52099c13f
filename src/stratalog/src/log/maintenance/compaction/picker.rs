//! Which segments are rewritten, and which of them together.
//!
//! Which small neighbours become one segment. Each session leaves a segment, however little it appended.
//!
//! Segments have levels by their size. Eight of a level make one, which sooner or later is one of the next level. So
//! a byte is copied a few times in all, a thousand sessions leave a few files, and most of them copy nothing.

use std::collections::HashMap;
use std::ops::Range;

use crate::error::Result;
use crate::format::frame::Kind;
use crate::format::{DATA_START, MAX_SEGMENT_SEQS};
use crate::ids::StreamId;
use crate::log::maintenance::compaction::copy::SegmentRange;
use crate::options::CompactOptions;
use crate::segment::scan::Scanner;
use crate::segment::{LiveRanges, Segment};
use crate::storage::{Storage, file_ops};

/// So many bytes are cheap to copy: such a segment is joined with a neighbour that is rewritten.
const SMALL_SEGMENT_BYTES: u64 = 1 << 20;

/// Where nothing was purged, so much of what the log wrote about itself is worth a rewrite.
const CONTROL_GARBAGE_THRESHOLD: CompactOptions =
    CompactOptions { min_garbage_ratio: 0.3, min_garbage_bytes: 0, remove_quarantined: false };

/// So many of a level are joined, and each level is so many times as large as the one before.
pub(crate) const MERGE_FANOUT: usize = 8;

/// The largest segments of the first level. To copy that much is cheap.
const FIRST_LEVEL_BYTES: u64 = 1 << 20;

/// What is in the file of a segment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidate {
    pub(crate) range: SegmentRange,
    /// Something of a dead record is in the file.
    pub(crate) has_purged: bool,
    pub(crate) live_bytes: u64,
    dead_bytes: u64,
    /// Of the live ones, those that the next purges of their streams free.
    draining_bytes: u64,
    /// After the last frame. Of no use, once nothing is appended any more.
    unused_bytes: u64,
}

impl Candidate {
    pub(crate) fn analyze(
        storage: &dyn Storage,
        segment: &Segment,
        wanted: &HashMap<StreamId, LiveRanges>,
    ) -> Result<Candidate> {
        let open = segment.open_uncached()?;
        let usage = open.usage(|stream| wanted.get(stream).cloned().unwrap_or_default())?;
        let live_bytes = usage.live_bytes.saturating_sub(usage.control_bytes);
        let file = file_ops::open(storage, segment.name())?;
        let remains = if open.header.compacted {
            // It may go on with what was purged in the next ones since.
            open.header.end != segment.end_seq()
        } else {
            let scanner = Scanner::new(file.as_ref(), segment.name(), open.salt())?;
            has_trailing_data(scanner, open.data_end()?)?
        };
        let used_bytes = open.data_end()?;
        Ok(Candidate {
            range: SegmentRange { base: segment.base(), end: segment.end_seq() },
            has_purged: usage.any_dead || remains,
            live_bytes,
            draining_bytes: usage.draining_bytes,
            dead_bytes: used_bytes.saturating_sub(DATA_START + live_bytes),
            unused_bytes: file_ops::size(file.as_ref(), segment.name())?.saturating_sub(used_bytes),
        })
    }

    /// Whether the segment, to which frames are appended, is to be rewritten.
    pub(crate) fn should_seal(&self, options: &CompactOptions) -> bool {
        self.has_purged && exceeds_threshold(options, self.dead_bytes, self.live_bytes)
    }

    pub(crate) fn should_rewrite(&self, options: &CompactOptions) -> bool {
        let dead_bytes = self.wasted_bytes();
        let is_more =
            self.has_purged || exceeds_threshold(&CONTROL_GARBAGE_THRESHOLD, dead_bytes, self.live_bytes);
        is_more && exceeds_threshold(options, dead_bytes, self.live_bytes)
    }

    /// Purges pass through the segment: most of what is left in it goes next.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining_bytes > self.live_bytes / 2
    }

    /// Bytes that a rewrite gives back.
    pub(crate) fn wasted_bytes(&self) -> u64 {
        self.dead_bytes + self.unused_bytes
    }

    pub(crate) fn file_bytes(&self) -> u64 {
        DATA_START + self.live_bytes + self.wasted_bytes()
    }
}

fn exceeds_threshold(options: &CompactOptions, dead_bytes: u64, live_bytes: u64) -> bool {
    let share = dead_bytes as f64 / (dead_bytes + live_bytes).max(1) as f64;
    share >= options.min_garbage_ratio && dead_bytes >= options.min_garbage_bytes
}

/// Groups of neighbours, each to be written as one segment of at most `most` bytes.
pub(crate) fn pick_groups(
    segments: &[Candidate],
    options: &CompactOptions,
    most: u64,
) -> Vec<Vec<Candidate>> {
    let mut groups: Vec<Vec<Candidate>> = Vec::new();
    let mut bytes = 0;
    for next in segments {
        let wanted = next.should_rewrite(options);
        if !wanted && next.live_bytes > SMALL_SEGMENT_BYTES {
            bytes = u64::MAX;
            continue;
        }
        let fits = groups.last().and_then(|group| Some((group.first()?, group.last()?))).is_some_and(
            |(first, last)| {
                last.range.end == next.range.base
                    && next.range.end - first.range.base < MAX_SEGMENT_SEQS
                    && bytes.saturating_add(next.live_bytes) <= most
            },
        );
        match groups.last_mut().filter(|_| fits) {
            Some(group) => group.push(*next),
            None => {
                bytes = 0;
                groups.push(vec![*next]);
            }
        }
        bytes += next.live_bytes;
    }
    groups.retain(|group| group.iter().any(|segment| segment.should_rewrite(options)));
    groups
}

/// Whether anything stands after the last frame: what a failed write left, what a recovery wrote again elsewhere, or
/// what the file held before it was recycled.
fn has_trailing_data(mut scanner: Scanner<'_>, mut end: u64) -> Result<bool> {
    while let Some(witness) = scanner.head_at(end)?.ok().filter(|head| head.kind == Kind::Witness) {
        end += witness.frame_bytes();
    }
    Ok(scanner.written_bytes(end)? > 0)
}

/// Which of the newest of `segments`, oldest first, are worth joining. `size` says how many bytes a file has, and is
/// asked from the newest on, no more often than needed. No new segment is larger than `most` bytes.
pub(crate) fn pick_small_segments<E>(
    segments: &[SegmentRange],
    most: u64,
    mut size: impl FnMut(usize) -> Result<u64, E>,
) -> Result<Option<Range<usize>>, E> {
    let (mut level, mut below) = (FIRST_LEVEL_BYTES.min(most), 0);
    let (mut bytes, mut of_level) = (0u64, 0);
    let mut first = segments.len();
    while let Some(next) = first.checked_sub(1) {
        let (Some(source), Some(last)) = (segments.get(next), segments.last()) else { break };
        let touches = segments.get(first).is_none_or(|newer| source.end == newer.base);
        if !touches || last.end - source.base >= MAX_SEGMENT_SEQS {
            break;
        }
        let own = size(next)?;
        while own > level {
            if of_level >= MERGE_FANOUT {
                return Ok(Some(first..segments.len()));
            }
            if level >= most {
                return Ok(None);
            }
            (below, level, of_level) = (level, level.saturating_mul(MERGE_FANOUT as u64).min(most), 0);
        }
        if bytes + own > most {
            break;
        }
        (bytes, first) = (bytes + own, next);
        of_level += usize::from(own > below);
    }
    Ok((of_level >= MERGE_FANOUT).then_some(first..segments.len()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const MOST: u64 = 64 << 20;

    /// Sessions that each leave a segment of so many bytes. Returns how many are left, and the bytes copied.
    fn after(sessions: u64, bytes: u64) -> (usize, u64) {
        let (mut held, mut copied) = (Vec::<(SegmentRange, u64)>::new(), 0);
        for session in 1..=sessions {
            held.push((SegmentRange { base: session, end: session + 1 }, bytes));
            let sources: Vec<SegmentRange> = held.iter().map(|(source, _)| *source).collect();
            let joined = pick_small_segments(&sources, MOST, |k| Ok::<_, ()>(held[k].1)).unwrap();
            if let Some(joined) = joined {
                let run: Vec<_> = held.drain(joined).collect();
                let size = run.iter().map(|(_, size)| size).sum();
                assert!(size <= MOST);
                copied += size;
                held.push((SegmentRange { base: run[0].0.base, end: session + 1 }, size));
            }
        }
        assert!(held.iter().zip(&held[1..]).all(|(a, b)| a.0.end == b.0.base));
        (held.len(), copied)
    }

    #[test]
    fn a_thousand_small_sessions_leave_a_few_segments() {
        for (sessions, bytes) in [(1_000, 4_400), (1_000, 40_000), (20_000, 4_400)] {
            let (left, copied) = after(sessions, bytes);
            assert!(left <= 3 * MERGE_FANOUT, "{left} of {sessions} with {bytes} bytes");
            // No session costs more than a small file on average.
            assert!(copied / sessions < 200 << 10, "{} bytes copied in each", copied / sessions);
        }
    }

    #[test]
    fn segments_of_full_size_are_left_alone() {
        assert_eq!(after(100, MOST), (100, 0));
        assert_eq!(after(100, MOST / 2 + 1), (100, 0));
    }

    #[test]
    fn no_other_size_is_asked_for_once_a_large_one_is_found() {
        let sources: Vec<SegmentRange> = (1..100).map(|base| SegmentRange { base, end: base + 1 }).collect();
        let mut asked = 0;
        let found = pick_small_segments(&sources, MOST, |_| {
            asked += 1;
            Ok::<_, ()>(MOST + 1)
        });
        assert_eq!((found, asked), (Ok(None), 1));
    }

    #[test]
    fn what_does_not_touch_is_not_joined() {
        let source = |k: u64| SegmentRange { base: k * 10, end: k * 10 + if k == 92 { 9 } else { 10 } };
        let sources: Vec<SegmentRange> = (1..100).map(source).collect();
        let joined = |few: usize| pick_small_segments(&sources[..few], MOST, |_| Ok::<_, ()>(5_000)).unwrap();
        assert_eq!(joined(99), None, "seven after a gap");
        assert_eq!(joined(92), Some(0..92));
    }
}
