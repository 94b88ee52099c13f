//! The rule that a SeqId is never reused, even by a copy of the log.
//!
//! A copy cannot know that it is one, or which SeqIds its original went on to assign. Every writer therefore
//! starts from the current time in microseconds, and the log remembers the ranges that it has skipped. A
//! position inside such a range belongs to another history.
//!
//! A history runs ahead of the clock after quick crashes, or if the clock is wrong. Its positions can then lie beyond
//! the jump at which it parted from this one, so they are attributed to the first recent restore.

use std::collections::VecDeque;
use std::ops::Range;

use crate::error::{Error, Result};
use crate::format::control::Control;
use crate::format::frame::SkipCause;
use crate::ids::SeqId;
use crate::storage::Storage;

/// The number of ranges that a log remembers, which bounds the size of its checkpoints.
const MAX_RANGES: usize = 4096;

/// The times, from 2005 to 2184, at which a clock may be right. A later one would use up the SeqIds below 2^53,
/// which JSON can represent.
const PLAUSIBLE_MICROS: Range<u64> = 1 << 50..3 << 51;

/// How far a writer jumps if the clock is of no use.
const RANDOM_JUMP: Range<u64> = 1 << 24..1 << 28;

/// Every writer skips at least this many SeqIds. After a clean shutdown, no history can therefore have used them.
const MIN_JUMP: u64 = 10_000;

/// How far a lost history is assumed to have been ahead of this one, at most. This is a day.
const MAX_LEAD: u64 = 86_400_000_000;

/// Returns the first SeqId of a writer that has just opened a log.
///
/// No earlier writer of these files can have assigned `unused` or a later SeqId. `last_micros` is the timestamp
/// of the last frame.
pub(crate) fn first_seq(storage: &dyn Storage, unused: u64, last_micros: i64) -> u64 {
    let now = storage.unix_micros().unsigned_abs();
    if unused == 1 && now < PLAUSIBLE_MICROS.end {
        return now;
    }
    // The frame that records the jump takes another SeqId.
    let (lowest, last) = (unused + MIN_JUMP + 1, last_micros.unsigned_abs());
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

/// A range of SeqIds whose contents a repair could not tell.
pub(crate) struct Damage {
    /// The last SeqId before all the damage that the repair found.
    pub(crate) shared: SeqId,
    /// The last SeqId of this range.
    pub(crate) last: SeqId,
    /// The last SeqId that the repair kept.
    pub(crate) repaired: SeqId,
}

/// The ranges of SeqIds that a log has skipped, in ascending order.
#[derive(Debug, Default)]
pub(crate) struct SkippedRanges(VecDeque<(Range<u64>, SkipCause)>);

impl SkippedRanges {
    /// Adds a range, unless it overlaps another because it is being replayed.
    pub(crate) fn add(&mut self, range: Range<u64>, cause: SkipCause) {
        let index = self.index(range.start);
        if self.0.get(index).is_none_or(|(next, _)| range.end <= next.start) {
            self.0.insert(index, (range, cause));
        }
        if self.0.len() > MAX_RANGES {
            // The first range stays, because it rejects the positions of every older log.
            self.0.remove(1);
        }
    }

    /// Returns the records that store the ranges in a checkpoint.
    pub(crate) fn controls(&self) -> impl Iterator<Item = Control> {
        self.0.iter().map(|(range, cause)| Control::Skipped {
            first: range.start,
            end: range.end,
            cause: *cause,
        })
    }

    /// Fails with [`Error::Diverged`] if `seq_id` was skipped.
    pub(crate) fn check(&self, seq_id: SeqId) -> Result<()> {
        match self.0.get(self.index(seq_id.0)).filter(|(range, _)| range.contains(&seq_id.0)) {
            Some((range, cause)) if *cause != SkipCause::Damage => Err(self.in_jump(seq_id, range, *cause)),
            _ => Ok(()),
        }
    }

    /// Returns the error for a position within a jump, which need not have been made yet.
    pub(crate) fn in_jump(&self, seq_id: SeqId, jump: &Range<u64>, cause: SkipCause) -> Error {
        let skipped = cause != SkipCause::Close || seq_id.0 >= jump.start + MIN_JUMP;
        Error::Diverged { seq_id, shared: self.shared(jump), skipped }
    }

    /// Returns the error for a position after the end of the log. `jump` starts there, and ends where a writer
    /// would continue.
    pub(crate) fn past_end(&self, seq_id: SeqId, jump: &Range<u64>, cause: SkipCause) -> Error {
        let mut shared = self.shared(jump);
        let pending = (cause == SkipCause::Restore).then_some(cause);
        let causes = || self.recent(jump).map(|(_, cause)| *cause).chain(pending);
        if seq_id.0 >= jump.end && causes().all(|cause| cause != SkipCause::Restore) {
            // A copy that was not restored from a snapshot may have parted at any jump. A writer that has made its
            // own cannot have lost the records after it.
            let last = self.0.back().filter(|_| jump.is_empty());
            shared =
                self.recent(jump).next().or(last).map_or(shared, |(range, _)| SeqId(range.start).previous());
        }
        // The log itself is about to assign the next SeqIds, unless it is a snapshot.
        let first = jump.start + if pending.is_some() { 0 } else { MIN_JUMP };
        let may_be_lost = (first..PLAUSIBLE_MICROS.end).contains(&seq_id.0);
        Error::Diverged {
            seq_id,
            shared,
            skipped: may_be_lost && causes().any(|cause| cause != SkipCause::Close),
        }
    }

    /// Returns the damage around `seq_id`, if a repair could not tell what had that SeqId.
    pub(crate) fn find_damage(&self, seq_id: SeqId) -> Option<Damage> {
        let mut later = self.0.range(self.index(seq_id.0)..);
        let (range, _) =
            later.next().filter(|(range, cause)| range.contains(&seq_id.0) && *cause == SkipCause::Damage)?;
        let (jump, _) = later.find(|(_, cause)| *cause == SkipCause::Restore)?;
        Some(Damage {
            shared: self.shared(jump),
            last: SeqId(range.end - 1),
            repaired: SeqId(jump.start).previous(),
        })
    }

    /// Returns the last SeqId that this log shares with a history whose position is in `jump`.
    fn shared(&self, jump: &Range<u64>) -> SeqId {
        let restore = self.recent(jump).find(|(_, cause)| *cause == SkipCause::Restore);
        let start = restore.map_or(jump.start, |(range, _)| range.start);
        // That history also has the records that a repair, then or later, could not keep.
        let earlier = self.0.range(..self.index(start)).rev();
        let earlier = earlier.take_while(|(_, cause)| *cause != SkipCause::Restore);
        let damage = earlier.filter(|(_, cause)| *cause == SkipCause::Damage).last();
        SeqId(damage.map_or(start, |(range, _)| range.start)).previous()
    }

    /// Returns the ranges before `jump` at which a history may have parted and run ahead to it.
    fn recent(&self, jump: &Range<u64>) -> impl Iterator<Item = &(Range<u64>, SkipCause)> {
        let end = self.index(jump.start);
        let ranges = self.0.range(self.index(jump.end.saturating_sub(MAX_LEAD)).min(end)..end);
        // The jump with which a log begins is left out, or a new log would never report a shared SeqId.
        ranges.filter(|(range, _)| range.start > 1)
    }

    /// Returns the index of the first range that ends after `seq`.
    fn index(&self, seq: u64) -> usize {
        self.0.partition_point(|(range, _)| range.end <= seq)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_is_blamed_for_one_day() {
        let mut skipped = SkippedRanges::default();
        let ranges = [100..200, 300..MAX_LEAD, MAX_LEAD + 10..MAX_LEAD + 300];
        for (range, cause) in
            ranges.into_iter().zip([SkipCause::Restore, SkipCause::Close, SkipCause::Unknown])
        {
            skipped.add(range, cause);
        }
        for (seq, expected) in [(150, 99), (MAX_LEAD - 1, 99), (MAX_LEAD + 10, MAX_LEAD + 9)] {
            assert!(
                matches!(skipped.check(SeqId(seq)), Err(Error::Diverged { shared, .. }) if shared.0 == expected)
            );
        }
    }

    #[test]
    fn first_and_newest_ranges_are_remembered() {
        let mut skipped = SkippedRanges::default();
        for n in (0..5_000).chain(800..5_000) {
            skipped.add(10 * n + 1..10 * n + 5, SkipCause::Unknown);
        }
        let rejected = (0..5_000).filter(|n| skipped.check(SeqId(10 * n + 4)).is_err());
        assert!(rejected.eq([0].into_iter().chain(905..5_000)));
        assert!((0..10_000).all(|n| skipped.check(SeqId(5 * n)).is_ok()));
    }
}
