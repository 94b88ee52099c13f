//! The segment prepared ahead, so that a full one is followed without a wait.

use std::sync::Arc;

use crate::error::{Error, Result};
use crate::log::lock_order;
use crate::log::maintenance::recycle::RecycledFiles;
use crate::log::maintenance::reserve::Reserve;
use crate::log::maintenance::spare::{NAME, Spare, fit, is_full, smaller};
use crate::options::Options;
use crate::segment::Segment;
use crate::storage::atomic_file::AtomicFile;
use crate::storage::{Storage, named};
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::{OrderedMutex, OrderedMutexGuard};

/// The spare, and the files that may become the next one.
#[derive(Debug)]
pub(crate) struct Preallocator {
    spare: OrderedMutex<Option<Spare>>,
    /// The log was closed. Set while the slot is held.
    ended: AtomicBool,
    pub(crate) recycled: RecycledFiles,
}

/// The place of the one spare. The file has the name [`NAME`] for as long as this is held.
pub(crate) type Slot<'a> = OrderedMutexGuard<'a, Option<Spare>>;

impl Preallocator {
    pub(crate) fn new(spare: Option<Spare>) -> Self {
        Preallocator {
            spare: OrderedMutex::new(lock_order::PREALLOCATED, spare),
            ended: AtomicBool::new(false),
            recycled: RecycledFiles::default(),
        }
    }

    pub(crate) fn slot(&self) -> Slot<'_> {
        self.spare.lock()
    }

    /// A spare of `capacity` bytes, made now if none is ready.
    pub(crate) fn take(&self, slot: &mut Slot<'_>, storage: &dyn Storage, capacity: u64) -> Result<Spare> {
        let ready = slot.take_if(|spare| spare.capacity >= capacity);
        let spare = match ready.or_else(|| self.recycled.take(storage, capacity)) {
            Some(spare) => spare.cut_to(capacity),
            None => self.make(storage, capacity)?,
        };
        // A smaller one has lost its name to this one.
        **slot = None;
        Ok(spare)
    }

    /// Checks that appends may have a segment of `capacity` bytes. Preallocated files are deleted if that is in
    /// doubt, because their space is then better used as headroom.
    pub(crate) fn check_space(
        &self,
        slot: &mut Slot<'_>,
        storage: &dyn Storage,
        reserve: &Reserve,
        segments: &[Arc<Segment>],
        capacity: u64,
    ) -> Result<()> {
        if self.ended.load(Ordering::Relaxed) {
            return Err(Error::Closed);
        }
        let is_allocated = slot.as_ref().is_some_and(|spare| spare.capacity >= capacity);
        match reserve.check_segment(capacity, is_allocated, segments) {
            Err(_) if self.discard(slot, storage) => reserve.check_segment(capacity, false, segments),
            checked => checked,
        }
    }

    /// Deletes the spare and the recycled files. Returns false if there were none.
    pub(crate) fn discard(&self, slot: &mut Slot<'_>, storage: &dyn Storage) -> bool {
        let had_spare = slot.take().is_some() && storage.remove(NAME).is_ok();
        self.recycled.keep_only(storage, 0) || had_spare
    }

    /// Gives back a spare that was a segment before: what was purged may be left in it.
    pub(crate) fn remove_recycled(&self, storage: &dyn Storage) -> Result<()> {
        let mut slot = self.spare.lock();
        if slot.as_ref().is_some_and(|spare| spare.recycled) {
            named::remove(storage, NAME)?;
            *slot = None;
        }
        Ok(())
    }

    /// Makes the next spare, if there is none, and returns its capacity: where the disk has no room for `capacity`,
    /// that is less. `None` if there was one, or if the log was closed.
    pub(crate) fn prepare(&self, storage: &dyn Storage, mut capacity: u64) -> Result<Option<u64>> {
        let mut slot = self.spare.lock();
        if slot.is_some() || self.ended.load(Ordering::Relaxed) {
            return Ok(None);
        }
        *slot = self.recycled.take(storage, capacity);
        while slot.is_none() {
            match self.make(storage, capacity) {
                Ok(spare) => *slot = Some(spare),
                Err(error) if is_full(&error) && smaller(capacity) < capacity => capacity = smaller(capacity),
                Err(error) => return Err(error),
            }
        }
        Ok(slot.as_ref().map(|spare| spare.capacity))
    }

    /// From here on, no file gets the name of the spare.
    pub(crate) fn end(&self) {
        let mut slot = self.spare.lock();
        self.ended.store(true, Ordering::Relaxed);
        *slot = None;
    }

    /// The log is closed. What stays for the next session is a spare that fits the log.
    pub(crate) fn close(&self, storage: &dyn Storage, segments: &[Arc<Segment>], options: &Options) {
        self.recycled.keep_only(storage, 0);
        if let Some(spare) = self.spare.lock().take()
            && fit(storage, spare, segments, options).is_none()
        {
            let _ = storage.remove(NAME);
        }
    }

    /// Makes a file of zeros named [`NAME`], durable but for its name: what is of another length after a power cut
    /// would not pass for a file of the log. Recycled files give way where the disk is full.
    fn make(&self, storage: &dyn Storage, capacity: u64) -> Result<Spare> {
        let make = || AtomicFile::create(storage, NAME, capacity)?.commit();
        let file = match make() {
            Err(error) if is_full(&error) && self.recycled.keep_only(storage, 0) => make(),
            made => made,
        }?;
        Ok(Spare { file, capacity, recycled: false })
    }
}
