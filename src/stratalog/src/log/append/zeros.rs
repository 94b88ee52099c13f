//! Zeros that a group brings along for the groups after it.
//!
//! A block that was reserved and never written costs a sync more than its bytes: the file system's journal is
//! written, too. So the group that reaches such blocks writes zeros into the next ones, and its one sync pays for
//! all of them.

use crate::storage::StorageFile;

/// At a time, at most.
const MOST: usize = 256 << 10;
/// At a time, at least. What comes next is four times what there is: a short session writes few zeros.
const LEAST: u64 = 16 << 10;
const GROWTH: u64 = 4;
/// A group of more bytes than this brings no zeros: they would take longer than they save.
const LARGE_GROUP: usize = 64 << 10;
/// Files are written in blocks of this size, or of a part of it.
const BLOCK: u64 = 4 << 10;
/// Written by one call: the page cache then keeps them in large pieces, which are faster to write to and to read.
static ZEROS: [u8; MOST] = [0; MOST];

/// What was written of the active segment, zeros included.
#[derive(Debug)]
pub(crate) struct Zeros {
    /// Every block before this position was written.
    written: u64,
    /// Where the file ends.
    capacity: u64,
}

impl Zeros {
    /// For a file that gains nothing by zeros.
    pub(crate) const NONE: Zeros = Zeros { written: u64::MAX, capacity: 0 };

    /// For a new file of `capacity` bytes that are synced group by group.
    pub(crate) fn before(file: &dyn StorageFile, capacity: u64) -> Zeros {
        if file.wants_zeros() { Zeros { written: 0, capacity } } else { Zeros::NONE }
    }

    /// Writes the zeros that a group of `len` bytes brings, which ends at `end`. After a failure there are no more: the
    /// sync that follows decides about the group.
    pub(crate) fn write(&mut self, file: &dyn StorageFile, len: usize, end: u64) {
        let due = self.due(len, end) as usize;
        let zeros = ZEROS.get(..due).unwrap_or(&ZEROS);
        if !zeros.is_empty() && file.write_at(zeros, end).is_err() {
            *self = Zeros::NONE;
        }
    }

    /// How many they are; they count as written then.
    fn due(&mut self, len: usize, end: u64) -> u64 {
        if end <= self.written {
            return 0;
        }
        let most = if len > LARGE_GROUP { 0 } else { end.saturating_mul(GROWTH).clamp(LEAST, MOST as u64) };
        self.written = ((end + most) / BLOCK * BLOCK).clamp(end, self.capacity.max(end));
        self.written - end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAPACITY: u64 = 64 << 20;

    fn zeros() -> Zeros {
        Zeros { written: 0, capacity: CAPACITY }
    }

    #[test]
    fn blocks_that_were_written_get_no_zeros_again() {
        let (mut zeros, mut end, mut written, mut times) = (zeros(), BLOCK, BLOCK, 0);
        while end + 5_000 < CAPACITY {
            end += 5_000;
            let more = zeros.due(5_000, end);
            assert_eq!(more > 0, end > written, "at {end}");
            if more > 0 {
                (written, times) = (end + more, times + 1);
            }
            assert!(written >= end && written <= CAPACITY);
        }
        assert!(times < 2 * CAPACITY / MOST as u64, "{times}");
    }

    #[test]
    fn a_large_group_and_a_full_segment_get_none() {
        assert!(zeros().due(LARGE_GROUP + 1, 1 << 20) == 0);
        assert!(zeros().due(5_000, CAPACITY) == 0);
        assert_eq!(zeros().due(5_000, CAPACITY - 100), 100);
        let mut none = Zeros::NONE;
        assert_eq!(none.due(5_000, 1 << 20), 0);
    }

    #[test]
    fn the_first_zeros_of_a_segment_are_few() {
        let mut zeros = zeros();
        assert!(zeros.due(300, BLOCK + 300) <= GROWTH * (BLOCK + 300));
        assert!(zeros.due(300, 1 << 20) > MOST as u64 - BLOCK);
    }
}
