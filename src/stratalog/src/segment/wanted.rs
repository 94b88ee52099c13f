//! Whether a record is dead: the one place that says so. Segments are freed, compacted and counted by it.
//!
//! A stream's frames hold its own records. Forks of the stream may have some of them too. A record is dead once the
//! stream and each of those forks is purged beyond it.

use crate::format::control::Point;
use crate::format::frame::FrameHeader;

/// Which records in the frames of one stream are still wanted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Wanted {
    /// The stream itself has those after this.
    pub(crate) purged: Point,
    /// What forks have of those up to there, [in order](Inherited::in_order).
    pub(crate) forks: Vec<Inherited>,
}

/// log_offsets that a fork has, up to the last record that it shares with the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Inherited {
    pub(crate) fork: [u8; 16],
    pub(crate) first: u64,
    pub(crate) last: u64,
}

impl Wanted {
    /// Whether any of these records is wanted, from a log_offset up to the `last` one. By SeqId, for the stream itself.
    pub(crate) fn any(&self, first_log_offset: u64, last: Point) -> bool {
        last.seq > self.purged.seq || self.fork_with(first_log_offset, last.log_offset).is_some()
    }

    /// As [`any`](Self::any), where only log_offsets are known.
    pub(crate) fn any_of(&self, first_log_offset: u64, last_log_offset: u64) -> bool {
        last_log_offset > self.purged.log_offset
            || self.fork_with(first_log_offset, last_log_offset).is_some()
    }

    /// Whether one record is wanted.
    pub(crate) fn has(&self, record: Point) -> bool {
        self.any(record.log_offset, record) || self.any_of(record.log_offset, record.log_offset)
    }

    /// A fork that has any of these log_offsets.
    pub(crate) fn fork_with(&self, first: u64, last: u64) -> Option<[u8; 16]> {
        let k = self.forks.partition_point(|held| held.last < first);
        self.forks.get(k).filter(|held| held.first <= last).map(|held| held.fork)
    }

    /// Returns the first log offset from `from` on that the stream or one of its forks can still read.
    pub(crate) fn first_live(&self, from: u64) -> u64 {
        let k = self.forks.partition_point(|held| held.last < from);
        let inherited = self.forks.get(k).map_or(u64::MAX, |held| held.first);
        inherited.min(self.purged.log_offset.saturating_add(1)).max(from)
    }

    /// Returns the SeqId of the first live record in a batch of the stream.
    pub(crate) fn first_live_in(&self, batch: &FrameHeader) -> Option<u64> {
        let dead = self.first_live(batch.first_log_offset) - batch.first_log_offset;
        (dead < u64::from(batch.count)).then(|| batch.first_seq + dead)
    }
}

impl Inherited {
    /// Without what others contain. So both the first and the last log_offsets ascend.
    pub(crate) fn in_order(mut all: Vec<Inherited>) -> Vec<Inherited> {
        all.sort_unstable_by_key(|held| (held.first, u64::MAX - held.last));
        let mut last = 0;
        all.retain(|held| {
            let is_new = held.last > last;
            last = held.last.max(last);
            is_new
        });
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(n: u64) -> Point {
        Point { seq: n * 10, log_offset: n }
    }

    #[test]
    fn a_record_is_wanted_as_long_as_any_stream_has_it() {
        let held = |fork, first, last| Inherited { fork: [fork; 16], first, last };
        let all = vec![held(3, 10, 12), held(2, 9, 12), held(1, 3, 5), held(4, 3, 4), held(5, 11, 11)];
        let wanted = Wanted { purged: at(20), forks: Inherited::in_order(all) };
        let live: Vec<u64> = (1..=22).filter(|n| wanted.has(at(*n))).collect();
        assert_eq!(live, [3, 4, 5, 9, 10, 11, 12, 21, 22]);
        for first in 1..=22 {
            for last in first..=22 {
                let any = (first..=last).any(|n| live.contains(&n));
                assert_eq!(
                    (wanted.any(first, at(last)), wanted.any_of(first, last)),
                    (any, any),
                    "{first} {last}"
                );
            }
        }
        assert_eq!([1, 4, 6, 13, 22].map(|from| wanted.first_live(from)), [3, 4, 9, 21, 22]);
        assert_eq!(wanted.fork_with(6, 9), Some([2; 16]));
        assert!(Wanted::default().has(at(1)));
    }
}
