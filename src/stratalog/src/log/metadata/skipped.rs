//! The rule that a SeqId is never reused, even by a copy of the log.
//!
//! A copy cannot know that it is one, or which SeqIds its original went on to assign. Every writer therefore
//! starts from the current time in microseconds, and the log remembers the ranges that it has skipped. A
//! position inside such a range belongs to another history.

use std::collections::VecDeque;
use std::ops::Range;

use crate::error::{Error, Result};
use crate::format::control::Control;
use crate::ids::SeqId;
use crate::storage::Storage;

/// The number of ranges that a log remembers, which bounds the size of its checkpoints.
const MAX_RANGES: usize = 4096;

/// The times, from 2005 to 2184, at which a clock may be right. A later one would use up the SeqIds below 2^53,
/// which JSON can represent.
const PLAUSIBLE_MICROS: Range<u64> = 1 << 50..3 << 51;

/// How far a writer jumps if the clock is of no use.
const RANDOM_JUMP: Range<u64> = 1 << 24..1 << 28;

/// Returns the first SeqId of a writer that has just opened a log.
///
/// No earlier writer of these files can have assigned `unused` or a later SeqId. `last_micros` is the timestamp
/// of the last frame.
pub(crate) fn first_seq(storage: &dyn Storage, unused: u64, last_micros: i64) -> u64 {
    let now = storage.unix_micros().unsigned_abs();
    if unused == 1 && now < PLAUSIBLE_MICROS.end {
        return now;
    }
    // At least one SeqId is skipped, and the frame that records the jump takes another.
    let lowest = unused + 2;
    let last = last_micros.unsigned_abs();
    let random_jump = || RANDOM_JUMP.start + storage.random() % (RANDOM_JUMP.end - RANDOM_JUMP.start);
    if !PLAUSIBLE_MICROS.contains(&now) {
        lowest + random_jump()
    } else if now > last && now >= lowest {
        now
    } else if (PLAUSIBLE_MICROS.start..now).contains(&last) {
        // The SeqIds are ahead of a working clock. A copy that is opened later still starts higher.
        lowest + (now - last)
    } else {
        // The clock has gone back, so another writer may have seen the same time.
        lowest.max(now) + random_jump()
    }
}

/// The ranges of SeqIds that a log has skipped, in ascending order.
#[derive(Debug, Default)]
pub(crate) struct SkippedRanges(VecDeque<Range<u64>>);

impl SkippedRanges {
    /// Adds a range, unless it overlaps another because it is being replayed.
    pub(crate) fn add(&mut self, range: Range<u64>) {
        let index = self.index(range.start);
        if self.0.get(index).is_none_or(|next| range.end <= next.start) {
            self.0.insert(index, range);
        }
        if self.0.len() > MAX_RANGES {
            // The first range stays, because it rejects the positions of every older log.
            self.0.remove(1);
        }
    }

    /// Returns the number of SeqIds in the ranges.
    pub(crate) fn seq_count(&self) -> u64 {
        self.0.iter().map(|range| range.end.saturating_sub(range.start)).sum()
    }

    /// Returns the records that store the ranges in a checkpoint.
    pub(crate) fn controls(&self) -> impl Iterator<Item = Control> {
        self.0.iter().map(|range| Control::Skipped { first: range.start, end: range.end })
    }

    /// Fails with [`Error::Diverged`] if `seq_id` was skipped.
    pub(crate) fn check(&self, seq_id: SeqId) -> Result<()> {
        match self.0.get(self.index(seq_id.0)).filter(|range| range.contains(&seq_id.0)) {
            Some(range) => Err(Error::Diverged { seq_id, previous: SeqId(range.start).previous() }),
            None => Ok(()),
        }
    }

    /// Returns the index of the first range that ends after `seq`.
    fn index(&self, seq: u64) -> usize {
        self.0.partition_point(|range| range.end <= seq)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_and_newest_ranges_are_remembered() {
        let mut skipped = SkippedRanges::default();
        for n in (0..5_000).chain(800..5_000) {
            skipped.add(10 * n + 1..10 * n + 5);
        }
        let rejected = (0..5_000).filter(|n| skipped.check(SeqId(10 * n + 4)).is_err());
        assert!(rejected.eq([0].into_iter().chain(905..5_000)));
        assert!((0..10_000).all(|n| skipped.check(SeqId(5 * n)).is_ok()));
    }
}
