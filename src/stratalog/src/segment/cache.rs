//! A bounded cache of open segment files.
//!
//! Eviction uses the CLOCK (second-chance) algorithm, so cache hits take no global lock. A file is never
//! evicted while a reader holds it.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use super::{FileEnd, OpenSegment};
use crate::error::Result;
use crate::storage::max_descriptors;
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::{Mutex, RwLock};

/// The maximum number of cached files, which covers 64 GiB at the default segment size.
const MAX_OPEN_FILES: usize = 1024;
/// Unmapped files may use up to the process's file descriptor limit divided by this value.
const DESCRIPTOR_LIMIT_DIVISOR: usize = 8;
const MIN_OPEN_FILES: usize = 4;

/// The cache slot of one segment.
#[derive(Debug, Default)]
pub(super) struct Slot {
    open: RwLock<Option<Arc<OpenSegment>>>,
    /// Locked while the file is being opened or evicted.
    state: Mutex<SlotState>,
    /// The CLOCK reference bit.
    referenced: AtomicBool,
}

#[derive(Debug, Default)]
struct SlotState {
    /// The last known end position, which is retained after eviction.
    end: Option<FileEnd>,
    /// Whether the slot is in the eviction queue.
    queued: bool,
    /// A clone of [`SegmentCache::counter`] while the slot has a file.
    counted: Option<Arc<()>>,
}

/// The result of trying to evict a slot.
enum Eviction {
    Evicted(Arc<OpenSegment>),
    InUse,
    Empty,
}

impl Slot {
    /// Returns the cached file and marks it as recently used.
    #[inline]
    pub(super) fn get(&self) -> Option<Arc<OpenSegment>> {
        if !self.referenced.load(Ordering::Relaxed) {
            self.referenced.store(true, Ordering::Relaxed);
        }
        self.open.read().clone()
    }

    /// Returns the cached file without marking it as recently used.
    pub(super) fn peek(&self) -> Option<Arc<OpenSegment>> {
        self.open.read().clone()
    }

    /// Returns the end SeqId of the cached file, or 0 if there is none.
    pub(super) fn visible_end_seq(&self) -> u64 {
        self.open.read().as_ref().map_or(0, |open| open.end_seq())
    }

    /// Returns the end position of the committed frames, if known.
    pub(super) fn end(&self) -> Option<FileEnd> {
        let state = self.state.lock();
        self.open.read().as_ref().and_then(|open| open.end()).or(state.end)
    }

    /// Sets the committed end, and calls `publish` to update the segment while the slot is still locked.
    pub(super) fn set_end(&self, end_seq: u64, end: Option<FileEnd>, publish: impl FnOnce()) {
        let mut state = self.state.lock();
        state.end = end.or(state.end);
        if let Some(open) = &*self.open.read() {
            open.set_end(end_seq, end);
        }
        publish();
    }

    /// Evicts the file. Existing readers keep their handle.
    pub(super) fn evict(&self) {
        let mut state = self.state.lock();
        let open = self.open.write().take();
        state.counted = None;
        state.end = open.and_then(|open| open.end()).or(state.end);
    }

    fn try_evict(&self, filter: impl Fn(&OpenSegment) -> bool) -> Eviction {
        // The lock is held while the file is being opened, possibly by this thread.
        let Some(mut state) = self.state.try_lock() else { return Eviction::InUse };
        let mut slot = self.open.write();
        match slot.take() {
            Some(open)
                if self.referenced.swap(false, Ordering::Relaxed)
                    || !filter(&open)
                    || Arc::strong_count(&open) > 1 =>
            {
                *slot = Some(open);
                Eviction::InUse
            }
            Some(open) => {
                *state = SlotState { end: open.end().or(state.end), ..SlotState::default() };
                Eviction::Evicted(open)
            }
            None => {
                state.queued = false;
                Eviction::Empty
            }
        }
    }
}

/// The eviction queue shared by all segments of a log.
#[derive(Debug, Default)]
pub(super) struct SegmentCache {
    queue: Mutex<VecDeque<Weak<Slot>>>,
    counter: Arc<()>,
}

impl SegmentCache {
    pub(super) fn len(&self) -> usize {
        Arc::strong_count(&self.counter) - 1
    }

    /// Returns the file cached in `slot`. On a miss, calls `open` with the last known end position and caches
    /// the result.
    pub(super) fn open(
        &self,
        slot: &Arc<Slot>,
        open: impl FnOnce(Option<FileEnd>) -> Result<OpenSegment>,
    ) -> Result<Arc<OpenSegment>> {
        let mut state = slot.state.lock();
        if let Some(open) = slot.get() {
            return Ok(open);
        }
        let open = Arc::new(open(state.end)?);
        *slot.open.write() = Some(Arc::clone(&open));
        state.counted = Some(Arc::clone(&self.counter));
        if !std::mem::replace(&mut state.queued, true) {
            self.queue.lock().push_back(Arc::downgrade(slot));
        }
        let capacity = if open.is_mapped() {
            MAX_OPEN_FILES
        } else {
            (max_descriptors() / DESCRIPTOR_LIMIT_DIVISOR).clamp(MIN_OPEN_FILES, MAX_OPEN_FILES)
        };
        while self.queue.lock().len() > capacity && self.evict_one(|_| true) {}
        Ok(open)
    }

    /// Evicts one idle file that satisfies `filter`. Returns `false` if there is none.
    pub(super) fn evict_one(&self, filter: impl Fn(&OpenSegment) -> bool) -> bool {
        let mut queue = self.queue.lock();
        // The first pass may only clear reference bits, so two passes are needed.
        for _ in 0..2 * queue.len() {
            let Some(next) = queue.pop_front() else { break };
            match next.upgrade().map_or(Eviction::Empty, |slot| slot.try_evict(&filter)) {
                Eviction::Evicted(open) => {
                    drop(queue);
                    drop(open);
                    return true;
                }
                Eviction::InUse => queue.push_back(next),
                Eviction::Empty => {}
            }
        }
        false
    }
}
