//! Allocates segment files by preallocating a *spare* file or recycling the file of a freed segment.
//!
//! Freed segments, whose files make the next ones.
//!
//! Crash order: the segment is freed, durably so (see `purge`); its file gets a `.free` name, and that is
//! durable; it gets the name of the spare; a new header goes into it, with a new salt, and is synced; it gets
//! the name of a segment, and that is durable; then frames go into it. Cut off anywhere: opening the log
//! removes what has a `.free` name, takes or replaces the spare, and finds a segment without frames.
//!
//! What the file held before stands in it until it is written over. No frame of that is valid any more: a
//! frame's checksum begins with the salt and the position.

use std::io::ErrorKind;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::format::{ALIGNMENT, DATA_START, MIN_SEGMENT_BYTES, SEGMENT_HEADER_BYTES};
use crate::log::files::reserve::SpaceReserve;
use crate::log::lock_order;
use crate::options::Options;
use crate::segment::Segment;
use crate::segment::names::{self, SPARE};
use crate::storage::atomic_file::AtomicFile;
use crate::storage::{Access, Storage, StorageFile, file_ops, read_full};
use crate::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use crate::sync::{OrderedMutex, OrderedMutexGuard};

/// The first segment of a log that never had one: small, so that opening and small logs are cheap.
const INITIAL_SEGMENT_BYTES: u64 = 1 << 20;

/// Each next segment may be this much larger, up to the size asked for.
const GROWTH_FACTOR: u64 = 4;

/// So many segments are looked at to see whether a spare fits the log.
const MAX_SEGMENTS_SAMPLED: usize = 64;

/// The most that are kept.
const MAX_RECYCLED_FILES: usize = 4;

/// The spare, and the files that may become the next one.
#[derive(Debug)]
pub(crate) struct SegmentAllocator {
    spare: OrderedMutex<Option<SpareFile>>,
    /// The log was closed. Set while the slot is held.
    stopped: AtomicBool,
    pub(crate) recycled: RecycledFiles,
}

/// The place of the one spare. The file has the name [`SPARE`] for as long as this is held.
pub(crate) type SpareSlot<'a> = OrderedMutexGuard<'a, Option<SpareFile>>;

impl SegmentAllocator {
    pub(crate) fn new(spare: Option<SpareFile>) -> Self {
        SegmentAllocator {
            spare: OrderedMutex::new(lock_order::SPARE_FILE, spare),
            stopped: AtomicBool::new(false),
            recycled: RecycledFiles::default(),
        }
    }

    pub(crate) fn lock_spare(&self) -> SpareSlot<'_> {
        self.spare.lock()
    }

    /// A spare of `capacity` bytes, made now if none is ready.
    pub(crate) fn allocate(
        &self,
        slot: &mut SpareSlot<'_>,
        storage: &dyn Storage,
        capacity: u64,
    ) -> Result<SpareFile> {
        let ready = slot.take_if(|spare| spare.capacity >= capacity);
        let spare = match ready.or_else(|| self.recycled.take(storage, capacity)) {
            Some(spare) => spare.truncate(capacity),
            None => self.create_spare(storage, capacity)?,
        };
        // A smaller one has lost its name to this one.
        **slot = None;
        Ok(spare)
    }

    /// Checks that appends may have a segment of `capacity` bytes. Preallocated files are deleted if that is in
    /// doubt, because their space is then better used as headroom.
    pub(crate) fn check_space(
        &self,
        slot: &mut SpareSlot<'_>,
        storage: &dyn Storage,
        reserve: &SpaceReserve,
        segments: &[Arc<Segment>],
        capacity: u64,
    ) -> Result<()> {
        if self.stopped.load(Ordering::Relaxed) {
            return Err(Error::Closed);
        }
        let is_allocated = slot.as_ref().is_some_and(|spare| spare.capacity >= capacity);
        match reserve.check_segment(capacity, is_allocated, segments) {
            Err(_) if self.discard(slot, storage) => reserve.check_segment(capacity, false, segments),
            checked => checked,
        }
    }

    /// Deletes the spare and the recycled files. Returns false if there were none.
    pub(crate) fn discard(&self, slot: &mut SpareSlot<'_>, storage: &dyn Storage) -> bool {
        let had_spare = slot.take().is_some() && storage.remove(SPARE).is_ok();
        self.recycled.truncate(storage, 0) || had_spare
    }

    /// Gives back a spare that was a segment before: what was purged may be left in it.
    pub(crate) fn remove_recycled(&self, storage: &dyn Storage) -> Result<()> {
        let mut slot = self.spare.lock();
        if slot.as_ref().is_some_and(|spare| spare.recycled) {
            file_ops::remove(storage, SPARE)?;
            *slot = None;
        }
        Ok(())
    }

    /// Makes the next spare, if there is none, and returns its capacity: where the disk has no room for `capacity`,
    /// that is less. `None` if there was one, or if the log was closed.
    pub(crate) fn preallocate(&self, storage: &dyn Storage, mut capacity: u64) -> Result<Option<u64>> {
        let mut slot = self.spare.lock();
        if slot.is_some() || self.stopped.load(Ordering::Relaxed) {
            return Ok(None);
        }
        *slot = self.recycled.take(storage, capacity);
        while slot.is_none() {
            match self.create_spare(storage, capacity) {
                Ok(spare) => *slot = Some(spare),
                Err(error) if is_allocation_failure(&error) && reduced_capacity(capacity) < capacity => {
                    capacity = reduced_capacity(capacity)
                }
                Err(error) => return Err(error),
            }
        }
        Ok(slot.as_ref().map(|spare| spare.capacity))
    }

    /// From here on, no file gets the name of the spare.
    pub(crate) fn stop(&self) {
        let mut slot = self.spare.lock();
        self.stopped.store(true, Ordering::Relaxed);
        *slot = None;
    }

    /// The log is closed. What stays for the next session is a spare that fits the log.
    pub(crate) fn close(&self, storage: &dyn Storage, segments: &[Arc<Segment>], options: &Options) {
        self.recycled.truncate(storage, 0);
        if let Some(spare) = self.spare.lock().take()
            && shrink_spare(storage, spare, segments, options).is_none()
        {
            let _ = storage.remove(SPARE);
        }
    }

    /// Makes a file of zeros named [`SPARE`], durable but for its name: what is of another length after a power cut
    /// would not pass for a file of the log. Recycled files give way where the disk is full.
    fn create_spare(&self, storage: &dyn Storage, capacity: u64) -> Result<SpareFile> {
        let make = || AtomicFile::create(storage, SPARE, capacity)?.commit();
        let file = match make() {
            Err(error) if is_allocation_failure(&error) && self.recycled.truncate(storage, 0) => make(),
            made => made,
        }?;
        Ok(SpareFile { file, capacity, recycled: false })
    }
}

/// A file that carries no name of a segment yet: zeros, or what was a segment before.
#[derive(Debug)]
pub(crate) struct SpareFile {
    pub(crate) file: Arc<dyn StorageFile>,
    pub(crate) capacity: u64,
    /// It was a segment before: its bytes mean nothing.
    pub(crate) recycled: bool,
}

impl SpareFile {
    /// The segment was planned before the spare was, and frames have their places in it: what is more would never be
    /// used. A failure costs that room and nothing else.
    pub(crate) fn truncate(self, capacity: u64) -> SpareFile {
        let is_cut = capacity < self.capacity && self.file.set_len(capacity).is_ok();
        if is_cut { SpareFile { capacity, ..self } } else { self }
    }
}

/// The spare that an earlier session left, if it is of use; otherwise it is removed.
pub(crate) fn adopt_spare(
    storage: &dyn Storage,
    options: &Options,
    segments: &[Arc<Segment>],
) -> Option<SpareFile> {
    let adopted =
        reopen_spare(storage, options).and_then(|spare| shrink_spare(storage, spare, segments, options));
    if adopted.is_none() {
        let _ = storage.remove(SPARE);
    }
    adopted
}

/// It will be written over, so it must be ours alone: a copy of the directory may have the same file, or holes in it.
fn reopen_spare(storage: &dyn Storage, options: &Options) -> Option<SpareFile> {
    // Before blocks are reserved for it: it may be a hole of terabytes.
    let capacity = storage.open(SPARE, Access::Read).ok()?.size().ok()?;
    if !(MIN_SEGMENT_BYTES..=options.segment_bytes).contains(&capacity) {
        return None;
    }
    let file = storage.reclaim(SPARE, SPARE).ok()??;
    let mut head = [0; SEGMENT_HEADER_BYTES];
    read_full(file.as_ref(), &mut head, 0).ok()?;
    // The header of a segment was durable before its file could come here.
    let recycled = head.iter().any(|byte| *byte != 0);
    (options.recycles() || !recycled).then_some(SpareFile { file, capacity, recycled })
}

/// A spare that is no larger than the newest segments together: it is cut, or `None` where not enough is left for a
/// first segment. So short sessions leave no room for what never comes.
fn shrink_spare(
    storage: &dyn Storage,
    spare: SpareFile,
    segments: &[Arc<Segment>],
    options: &Options,
) -> Option<SpareFile> {
    let mut bytes = 0;
    for segment in segments.iter().rev().take(MAX_SEGMENTS_SAMPLED) {
        if bytes >= spare.capacity {
            break;
        }
        bytes += storage.open(segment.name(), Access::Read).and_then(|file| file.size()).unwrap_or(0);
    }
    if bytes >= spare.capacity {
        return Some(spare);
    }
    let capacity = bytes - bytes % ALIGNMENT;
    let fits =
        capacity >= INITIAL_SEGMENT_BYTES.min(options.segment_bytes) && spare.file.set_len(capacity).is_ok();
    fits.then_some(SpareFile { capacity, ..spare })
}

/// Capacity of the first segment of this session.
pub(crate) fn initial_capacity(spare: Option<&SpareFile>, segment_bytes: u64) -> u64 {
    spare.map_or(INITIAL_SEGMENT_BYTES.min(segment_bytes), |spare| spare.capacity)
}

fn capacity_after(capacity: u64, most: u64) -> u64 {
    capacity.saturating_mul(GROWTH_FACTOR).clamp(MIN_SEGMENT_BYTES, most)
}

/// How large the next segments are. Each is planned as it gets its first frame, maybe long before it is begun.
#[derive(Debug)]
pub(crate) struct CapacityPlan {
    next: u64,
    /// What was asked for, or less where the disk is full.
    max: u64,
    segment_bytes: u64,
}

impl CapacityPlan {
    pub(crate) fn new(first: u64, segment_bytes: u64) -> Self {
        CapacityPlan { next: first, max: segment_bytes, segment_bytes }
    }

    /// The capacity of a segment whose first frame has `len` bytes.
    pub(crate) fn next_capacity(&mut self, len: u64) -> u64 {
        let capacity = self.next.max(DATA_START + len);
        self.next = capacity_after(self.next, self.max);
        capacity
    }

    /// What a spare is to have, after a segment of this capacity. It tries again for more than there was room for.
    pub(crate) fn spare_capacity(&self, capacity: u64) -> u64 {
        capacity_after(capacity, self.segment_bytes).max(self.next)
    }

    /// A spare was made. It has less than was `wanted` where the disk is full.
    pub(crate) fn record_allocation(&mut self, capacity: u64, wanted: u64) {
        if capacity < wanted {
            (self.next, self.max) = (capacity, capacity);
        } else {
            (self.next, self.max) = (self.next.max(capacity), self.segment_bytes);
        }
    }

    /// There was no room for a segment, the newest of which was to have `capacity` bytes.
    pub(crate) fn record_failure(&mut self, capacity: u64) {
        self.next = reduced_capacity(self.next.min(capacity));
        self.max = self.next;
    }
}

/// What to try where there is no room for a segment of this capacity.
pub(crate) fn reduced_capacity(capacity: u64) -> u64 {
    (capacity / GROWTH_FACTOR).max(MIN_SEGMENT_BYTES)
}

/// There is no room for a file of this size; for a smaller one there may be.
pub(crate) fn is_allocation_failure(error: &Error) -> bool {
    matches!(error, Error::Io { source, .. }
        if matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge))
}

/// Files of freed segments, under names that an open removes.
#[derive(Debug)]
pub(crate) struct RecycledFiles {
    files: OrderedMutex<Vec<(String, SpareFile)>>,
    /// Compactions under way. They leave nothing of what was purged, so meanwhile no file is kept.
    suspended: AtomicU32,
}

/// While it is there, no file is recycled.
pub(crate) struct SuspendGuard<'a>(&'a AtomicU32);

impl Drop for SuspendGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Default for RecycledFiles {
    fn default() -> Self {
        RecycledFiles {
            files: OrderedMutex::new(lock_order::RECYCLED, Vec::new()),
            suspended: AtomicU32::new(0),
        }
    }
}

/// How many files are worth keeping beside so many segments: fewer than those. So a log takes no more than
/// twice what is live in it, and one that is purged as a whole gives everything back.
pub(crate) fn recycle_limit(segments: usize) -> usize {
    MAX_RECYCLED_FILES.min(segments.saturating_sub(1))
}

impl RecycledFiles {
    /// Gives back all files, and keeps none until the guard goes.
    pub(crate) fn suspend(&self, storage: &dyn Storage) -> SuspendGuard<'_> {
        self.suspended.fetch_add(1, Ordering::SeqCst);
        self.truncate(storage, 0);
        SuspendGuard(&self.suspended)
    }

    /// Keeps the file of a segment that was freed, durably so, and that is on no list any more, if it has
    /// `wanted` bytes and fewer than `most` are kept. True if it did, and its name is gone.
    pub(crate) fn try_recycle(
        &self,
        storage: &dyn Storage,
        segment: &mut Arc<Segment>,
        wanted: u64,
        most: usize,
    ) -> Result<bool> {
        if self.files.lock().len() >= most {
            return Ok(false);
        }
        // A reader that has the segment may read on; any other use of its file is found by the storage.
        if Arc::get_mut(segment).is_none_or(|segment| !segment.prepare_for_recycling(wanted)) {
            return Ok(false);
        }
        let (name, kept_as) = (segment.name(), names::free(segment.base()));
        // What goes wrong here goes wrong where it is removed, or costs a file that the next open removes.
        let Ok(Some(file)) = storage.reclaim(name, &kept_as) else { return Ok(false) };
        let fits = file.size().is_ok_and(|size| size == wanted);
        // No byte of it changes before the old name is gone for good.
        let durable = fits && storage.sync_directory().is_ok();
        let mut kept = self.files.lock();
        if durable && self.suspended.load(Ordering::SeqCst) == 0 {
            kept.push((kept_as, SpareFile { file, capacity: wanted, recycled: true }));
        } else {
            drop(kept);
            storage.remove(&kept_as).map_err(|e| Error::io("remove", &kept_as, e))?;
        }
        Ok(true)
    }

    /// Gives back all but so many; false if there were no more. A failure leaves a file for the next open.
    pub(crate) fn truncate(&self, storage: &dyn Storage, few: usize) -> bool {
        let mut kept = self.files.lock();
        let few = few.min(kept.len());
        let mut some = false;
        for (name, _) in kept.drain(few..) {
            let _ = storage.remove(&name);
            some = true;
        }
        some
    }

    /// Names one of them as the spare; the last one that came, whose pages may be in memory still.
    pub(crate) fn take(&self, storage: &dyn Storage, capacity: u64) -> Option<SpareFile> {
        let (name, spare) = self.files.lock().pop_if(|(_, spare)| spare.capacity >= capacity)?;
        storage.rename(&name, SPARE).is_ok().then_some(spare)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn segments_grow_up_to_what_there_is_room_for() {
        let mut plan = CapacityPlan::new(MIB, 64 * MIB);
        let next = |plan: &mut CapacityPlan| [0; 2].map(|_| plan.next_capacity(100) / MIB);
        assert_eq!((next(&mut plan), next(&mut plan), next(&mut plan)), ([1, 4], [16, 64], [64, 64]));
        plan.record_allocation(4 * MIB, 64 * MIB);
        assert_eq!(next(&mut plan), [4, 4]);
        assert_eq!(plan.spare_capacity(4 * MIB), 16 * MIB, "more is tried again");
        plan.record_allocation(16 * MIB, 16 * MIB);
        assert_eq!(next(&mut plan), [16, 64]);
        plan.record_failure(16 * MIB);
        assert_eq!(next(&mut plan), [4, 4]);
        assert_eq!(plan.next_capacity(100 * MIB), 100 * MIB + DATA_START);
    }
}
