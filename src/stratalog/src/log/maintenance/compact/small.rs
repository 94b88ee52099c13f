//! Which small neighbours become one segment. Each session leaves a segment, however little it appended.
//!
//! Segments have levels by their size. Eight of a level make one, which sooner or later is one of the next level. So
//! a byte is copied a few times in all, a thousand sessions leave a few files, and most of them copy nothing.

use std::ops::Range;

use crate::format::MAX_SEGMENT_SEQS;
use crate::log::maintenance::compact::copy::Source;

/// So many of a level are joined, and each level is so many times as large as the one before.
pub(crate) const TOGETHER: usize = 8;
/// The largest segments of the first level. To copy that much is cheap.
const FIRST_LEVEL: u64 = 1 << 20;

/// Which of the newest of `segments`, oldest first, are worth joining. `size` says how many bytes a file has, and is
/// asked from the newest on, no more often than needed. No new segment is larger than `most` bytes.
pub(crate) fn worth_joining<E>(
    segments: &[Source],
    most: u64,
    mut size: impl FnMut(usize) -> Result<u64, E>,
) -> Result<Option<Range<usize>>, E> {
    let (mut level, mut below) = (FIRST_LEVEL.min(most), 0);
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
            if of_level >= TOGETHER {
                return Ok(Some(first..segments.len()));
            }
            if level >= most {
                return Ok(None);
            }
            (below, level, of_level) = (level, level.saturating_mul(TOGETHER as u64).min(most), 0);
        }
        if bytes + own > most {
            break;
        }
        (bytes, first) = (bytes + own, next);
        of_level += usize::from(own > below);
    }
    Ok((of_level >= TOGETHER).then_some(first..segments.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOST: u64 = 64 << 20;

    /// Sessions that each leave a segment of so many bytes. Returns how many are left, and the bytes copied.
    fn after(sessions: u64, bytes: u64) -> (usize, u64) {
        let (mut held, mut copied) = (Vec::<(Source, u64)>::new(), 0);
        for session in 1..=sessions {
            held.push((Source { base: session, end: session + 1 }, bytes));
            let sources: Vec<Source> = held.iter().map(|(source, _)| *source).collect();
            let joined = worth_joining(&sources, MOST, |k| Ok::<_, ()>(held[k].1)).unwrap();
            if let Some(joined) = joined {
                let run: Vec<_> = held.drain(joined).collect();
                let size = run.iter().map(|(_, size)| size).sum();
                assert!(size <= MOST);
                copied += size;
                held.push((Source { base: run[0].0.base, end: session + 1 }, size));
            }
        }
        assert!(held.iter().zip(&held[1..]).all(|(a, b)| a.0.end == b.0.base));
        (held.len(), copied)
    }

    #[test]
    fn a_thousand_small_sessions_leave_a_few_segments() {
        for (sessions, bytes) in [(1_000, 4_400), (1_000, 40_000), (20_000, 4_400)] {
            let (left, copied) = after(sessions, bytes);
            assert!(left <= 3 * TOGETHER, "{left} of {sessions} with {bytes} bytes");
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
        let sources: Vec<Source> = (1..100).map(|base| Source { base, end: base + 1 }).collect();
        let mut asked = 0;
        let found = worth_joining(&sources, MOST, |_| {
            asked += 1;
            Ok::<_, ()>(MOST + 1)
        });
        assert_eq!((found, asked), (Ok(None), 1));
    }

    #[test]
    fn what_does_not_touch_is_not_joined() {
        let source = |k: u64| Source { base: k * 10, end: k * 10 + if k == 92 { 9 } else { 10 } };
        let sources: Vec<Source> = (1..100).map(source).collect();
        let joined = |few: usize| worth_joining(&sources[..few], MOST, |_| Ok::<_, ()>(5_000)).unwrap();
        assert_eq!(joined(99), None, "seven after a gap");
        assert_eq!(joined(92), Some(0..92));
    }
}
