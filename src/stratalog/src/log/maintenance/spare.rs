//! The file of the next segment.

use std::io::ErrorKind;
use std::sync::Arc;

use crate::error::Error;
use crate::format::{ALIGNMENT, DATA_START, MIN_SEGMENT_BYTES, SEGMENT_HEADER_BYTES};
use crate::options::Options;
use crate::segment::{Segment, names};
use crate::storage::{Access, Storage, StorageFile, read_full};

pub(crate) const NAME: &str = names::SPARE;

/// The first segment of a log that never had one: small, so that opening and small logs are cheap.
const FIRST_BYTES: u64 = 1 << 20;
/// Each next segment may be this much larger, up to the size asked for.
const GROWTH: u64 = 4;
/// So many segments are looked at to see whether a spare fits the log.
const LOOKS: usize = 64;

/// A file that carries no name of a segment yet: zeros, or what was a segment before.
#[derive(Debug)]
pub(crate) struct Spare {
    pub(crate) file: Arc<dyn StorageFile>,
    pub(crate) capacity: u64,
    /// It was a segment before: its bytes mean nothing.
    pub(crate) recycled: bool,
}

impl Spare {
    /// The segment was planned before the spare was, and frames have their places in it: what is more would never be
    /// used. A failure costs that room and nothing else.
    pub(crate) fn cut_to(self, capacity: u64) -> Spare {
        let is_cut = capacity < self.capacity && self.file.set_len(capacity).is_ok();
        if is_cut { Spare { capacity, ..self } } else { self }
    }
}

/// The spare that an earlier session left, if it is of use; otherwise it is removed.
pub(crate) fn adopt(storage: &dyn Storage, options: &Options, segments: &[Arc<Segment>]) -> Option<Spare> {
    let adopted = reclaim(storage, options).and_then(|spare| fit(storage, spare, segments, options));
    if adopted.is_none() {
        let _ = storage.remove(NAME);
    }
    adopted
}

/// It will be written over, so it must be ours alone: a copy of the directory may have the same file, or holes in it.
fn reclaim(storage: &dyn Storage, options: &Options) -> Option<Spare> {
    // Before blocks are reserved for it: it may be a hole of terabytes.
    let capacity = storage.open(NAME, Access::Read).ok()?.size().ok()?;
    if !(MIN_SEGMENT_BYTES..=options.segment_bytes).contains(&capacity) {
        return None;
    }
    let file = storage.reclaim(NAME, NAME).ok()??;
    let mut head = [0; SEGMENT_HEADER_BYTES];
    read_full(file.as_ref(), &mut head, 0).ok()?;
    // The header of a segment was durable before its file could come here.
    let recycled = head.iter().any(|byte| *byte != 0);
    (options.recycles() || !recycled).then_some(Spare { file, capacity, recycled })
}

/// A spare that is no larger than the newest segments together: it is cut, or `None` where not enough is left for a
/// first segment. So short sessions leave no room for what never comes.
pub(crate) fn fit(
    storage: &dyn Storage,
    spare: Spare,
    segments: &[Arc<Segment>],
    options: &Options,
) -> Option<Spare> {
    let mut bytes = 0;
    for segment in segments.iter().rev().take(LOOKS) {
        if bytes >= spare.capacity {
            break;
        }
        bytes += storage.open(segment.name(), Access::Read).and_then(|file| file.size()).unwrap_or(0);
    }
    if bytes >= spare.capacity {
        return Some(spare);
    }
    let capacity = bytes - bytes % ALIGNMENT;
    let fits = capacity >= FIRST_BYTES.min(options.segment_bytes) && spare.file.set_len(capacity).is_ok();
    fits.then_some(Spare { capacity, ..spare })
}

/// Capacity of the first segment of this session.
pub(crate) fn first_capacity(spare: Option<&Spare>, segment_bytes: u64) -> u64 {
    spare.map_or(FIRST_BYTES.min(segment_bytes), |spare| spare.capacity)
}

fn capacity_after(capacity: u64, most: u64) -> u64 {
    capacity.saturating_mul(GROWTH).clamp(MIN_SEGMENT_BYTES, most)
}

/// How large the next segments are. Each is planned as it gets its first frame, maybe long before it is begun.
#[derive(Debug)]
pub(crate) struct CapacityPlan {
    next: u64,
    /// What was asked for, or less where the disk is full.
    most: u64,
    segment_bytes: u64,
}

impl CapacityPlan {
    pub(crate) fn new(first: u64, segment_bytes: u64) -> Self {
        CapacityPlan { next: first, most: segment_bytes, segment_bytes }
    }

    /// The capacity of a segment whose first frame has `len` bytes.
    pub(crate) fn take(&mut self, len: u64) -> u64 {
        let capacity = self.next.max(DATA_START + len);
        self.next = capacity_after(self.next, self.most);
        capacity
    }

    /// What a spare is to have, after a segment of this capacity. It tries again for more than there was room for.
    pub(crate) fn of_spare(&self, capacity: u64) -> u64 {
        capacity_after(capacity, self.segment_bytes).max(self.next)
    }

    /// A spare was made. It has less than was `wanted` where the disk is full.
    pub(crate) fn made(&mut self, capacity: u64, wanted: u64) {
        if capacity < wanted {
            (self.next, self.most) = (capacity, capacity);
        } else {
            (self.next, self.most) = (self.next.max(capacity), self.segment_bytes);
        }
    }

    /// There was no room for a segment, the newest of which was to have `capacity` bytes.
    pub(crate) fn full(&mut self, capacity: u64) {
        self.next = smaller(self.next.min(capacity));
        self.most = self.next;
    }
}

/// What to try where there is no room for a segment of this capacity.
pub(crate) fn smaller(capacity: u64) -> u64 {
    (capacity / GROWTH).max(MIN_SEGMENT_BYTES)
}

/// There is no room for a file of this size; for a smaller one there may be.
pub(crate) fn is_full(error: &Error) -> bool {
    matches!(error, Error::Io { source, .. }
        if matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn segments_grow_up_to_what_there_is_room_for() {
        let mut plan = CapacityPlan::new(MIB, 64 * MIB);
        let next = |plan: &mut CapacityPlan| [0; 2].map(|_| plan.take(100) / MIB);
        assert_eq!((next(&mut plan), next(&mut plan), next(&mut plan)), ([1, 4], [16, 64], [64, 64]));
        plan.made(4 * MIB, 64 * MIB);
        assert_eq!(next(&mut plan), [4, 4]);
        assert_eq!(plan.of_spare(4 * MIB), 16 * MIB, "more is tried again");
        plan.made(16 * MIB, 16 * MIB);
        assert_eq!(next(&mut plan), [16, 64]);
        plan.full(16 * MIB);
        assert_eq!(next(&mut plan), [4, 4]);
        assert_eq!(plan.take(100 * MIB), 100 * MIB + DATA_START);
    }
}
