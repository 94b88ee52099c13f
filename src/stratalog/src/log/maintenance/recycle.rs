//! Freed segments, whose files make the next ones.
//!
//! Crash order: the segment is freed, durably so (see `purge`); its file gets a `.free` name, and that is
//! durable; it gets the name of the spare; a new header goes into it, with a new salt, and is synced; it gets
//! the name of a segment, and that is durable; then frames go into it. Cut off anywhere: opening the log
//! removes what has a `.free` name, takes or replaces the spare, and finds a segment without frames.
//!
//! What the file held before stands in it until it is written over. No frame of that is valid any more: a
//! frame's checksum begins with the salt and the position.

use std::sync::Arc;

use crate::error::{Error, Result};
use crate::log::lock_order;
use crate::log::maintenance::spare::{NAME, Spare};
use crate::segment::{Segment, names};
use crate::storage::Storage;
use crate::sync::OrderedMutex;
use crate::sync::atomic::{AtomicU32, Ordering};

/// The most that are kept.
const MOST: usize = 4;

/// Files of freed segments, under names that an open removes.
#[derive(Debug)]
pub(crate) struct RecycledFiles {
    kept: OrderedMutex<Vec<(String, Spare)>>,
    /// Compactions under way. They leave nothing of what was purged, so meanwhile no file is kept.
    suspended: AtomicU32,
}

/// While it is there, no file is recycled.
pub(crate) struct Suspended<'a>(&'a AtomicU32);

impl Drop for Suspended<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Default for RecycledFiles {
    fn default() -> Self {
        RecycledFiles {
            kept: OrderedMutex::new(lock_order::RECYCLED, Vec::new()),
            suspended: AtomicU32::new(0),
        }
    }
}

/// How many files are worth keeping beside so many segments: fewer than those. So a log takes no more than
/// twice what is live in it, and one that is purged as a whole gives everything back.
pub(crate) fn worth_keeping(segments: usize) -> usize {
    MOST.min(segments.saturating_sub(1))
}

impl RecycledFiles {
    /// Gives back all files, and keeps none until the guard goes.
    pub(crate) fn suspend(&self, storage: &dyn Storage) -> Suspended<'_> {
        self.suspended.fetch_add(1, Ordering::SeqCst);
        self.keep_only(storage, 0);
        Suspended(&self.suspended)
    }

    /// Keeps the file of a segment that was freed, durably so, and that is on no list any more, if it has
    /// `wanted` bytes and fewer than `most` are kept. True if it did, and its name is gone.
    pub(crate) fn keep(
        &self,
        storage: &dyn Storage,
        segment: &mut Arc<Segment>,
        wanted: u64,
        most: usize,
    ) -> Result<bool> {
        if self.kept.lock().len() >= most {
            return Ok(false);
        }
        // A reader that has the segment may read on; any other use of its file is found by the storage.
        if Arc::get_mut(segment).is_none_or(|segment| !segment.let_go_if_full(wanted)) {
            return Ok(false);
        }
        let (name, kept_as) = (segment.name(), names::free(segment.base()));
        // What goes wrong here goes wrong where it is removed, or costs a file that the next open removes.
        let Ok(Some(file)) = storage.reclaim(name, &kept_as) else { return Ok(false) };
        let fits = file.size().is_ok_and(|size| size == wanted);
        // No byte of it changes before the old name is gone for good.
        let durable = fits && storage.sync_directory().is_ok();
        let mut kept = self.kept.lock();
        if durable && self.suspended.load(Ordering::SeqCst) == 0 {
            kept.push((kept_as, Spare { file, capacity: wanted, recycled: true }));
        } else {
            drop(kept);
            storage.remove(&kept_as).map_err(|e| Error::io("remove", &kept_as, e))?;
        }
        Ok(true)
    }

    /// Gives back all but so many; false if there were no more. A failure leaves a file for the next open.
    pub(crate) fn keep_only(&self, storage: &dyn Storage, few: usize) -> bool {
        let mut kept = self.kept.lock();
        let few = few.min(kept.len());
        let mut some = false;
        for (name, _) in kept.drain(few..) {
            let _ = storage.remove(&name);
            some = true;
        }
        some
    }

    /// Names one of them as the spare; the last one that came, whose pages may be in memory still.
    pub(crate) fn take(&self, storage: &dyn Storage, capacity: u64) -> Option<Spare> {
        let (name, spare) = self.kept.lock().pop_if(|(_, spare)| spare.capacity >= capacity)?;
        storage.rename(&name, NAME).is_ok().then_some(spare)
    }
}
