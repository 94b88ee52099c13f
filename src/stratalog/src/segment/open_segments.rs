//! Which segments have their file open, and which of them close it.
//!
//! A file stays open, or mapped, after it was read: the next read costs nothing then. There is a most of such files.
//! They stand in a circle, and a hand goes round. A file that was read since the hand passed stays once more, and one
//! in which a reader stands stays in any case. Reading takes no lock that all segments share.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use super::{FileEnd, OpenSegment};
use crate::error::Result;
use crate::storage::descriptors;
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::{Mutex, RwLock};

/// The most files that stay open: 64 GiB of segments of the default size.
const MOST: usize = 1024;
/// A file without a map takes a descriptor. This part of all that the process may have is for them.
const PART_OF_DESCRIPTORS: usize = 8;
const LEAST: usize = 4;

/// The file of one segment, while it is open.
#[derive(Debug, Default)]
pub(super) struct Slot {
    open: RwLock<Option<Arc<OpenSegment>>>,
    /// Held while the file is opened or let go.
    known: Mutex<Known>,
    /// It was read since the hand passed.
    used: AtomicBool,
}

#[derive(Debug, Default)]
struct Known {
    /// Where the committed frames ended when a file of the segment was read last.
    end: Option<FileEnd>,
    /// The slot has a place in the circle.
    listed: bool,
}

/// What the hand finds.
enum Found {
    Idle(Arc<OpenSegment>),
    InUse,
    Nothing,
}

impl Slot {
    /// The open file, which is read now.
    #[inline]
    pub(super) fn read(&self) -> Option<Arc<OpenSegment>> {
        if !self.used.load(Ordering::Relaxed) {
            self.used.store(true, Ordering::Relaxed);
        }
        self.open.read().clone()
    }

    /// The open file, without a sign that it was read.
    pub(super) fn look(&self) -> Option<Arc<OpenSegment>> {
        self.open.read().clone()
    }

    /// The SeqId after the last one that readers of the open file are shown; 0 if it is not open.
    pub(super) fn shown_end_seq(&self) -> u64 {
        self.open.read().as_ref().map_or(0, |open| open.end_seq())
    }

    /// Where the committed frames end, if that was looked up.
    pub(super) fn end(&self) -> Option<FileEnd> {
        let known = self.known.lock();
        self.open.read().as_ref().and_then(|open| open.end()).or(known.end)
    }

    /// See [`Segment::set_end`](super::Segment::set_end); `set` makes the SeqId known that goes with it.
    pub(super) fn set_end(&self, end_seq: u64, end: Option<FileEnd>, set: impl FnOnce()) {
        let mut known = self.known.lock();
        known.end = end.or(known.end);
        if let Some(open) = &*self.open.read() {
            open.set_end(end_seq, end);
        }
        set();
    }

    /// Lets go of the file. A reader that stands in it keeps it.
    pub(super) fn let_go(&self) {
        let mut known = self.known.lock();
        let open = self.open.write().take();
        known.end = open.and_then(|open| open.end()).or(known.end);
    }

    fn close_if_idle(&self, wanted: impl Fn(&OpenSegment) -> bool) -> Found {
        // Another thread opens it, or this one does and needs room.
        let Some(mut known) = self.known.try_lock() else { return Found::InUse };
        let mut slot = self.open.write();
        match slot.take() {
            Some(open)
                if self.used.swap(false, Ordering::Relaxed)
                    || !wanted(&open)
                    || Arc::strong_count(&open) > 1 =>
            {
                *slot = Some(open);
                Found::InUse
            }
            Some(open) => {
                *known = Known { end: open.end().or(known.end), listed: false };
                Found::Idle(open)
            }
            None => {
                known.listed = false;
                Found::Nothing
            }
        }
    }
}

/// The circle.
#[derive(Debug, Default)]
pub(super) struct OpenSegments {
    circle: Mutex<VecDeque<Weak<Slot>>>,
}

impl OpenSegments {
    /// The file of a segment: the one that is open, or else the one that `open` opens, given what is known of its
    /// end. It stays open.
    pub(super) fn open(
        &self,
        slot: &Arc<Slot>,
        open: impl FnOnce(Option<FileEnd>) -> Result<OpenSegment>,
    ) -> Result<Arc<OpenSegment>> {
        let mut known = slot.known.lock();
        if let Some(open) = slot.read() {
            return Ok(open);
        }
        let open = Arc::new(open(known.end)?);
        *slot.open.write() = Some(Arc::clone(&open));
        if !std::mem::replace(&mut known.listed, true) {
            self.circle.lock().push_back(Arc::downgrade(slot));
        }
        let most =
            if open.is_mapped() { MOST } else { (descriptors() / PART_OF_DESCRIPTORS).clamp(LEAST, MOST) };
        while self.circle.lock().len() > most && self.close_one(|_| true) {}
        Ok(open)
    }

    /// Closes the file that was read longest ago, of those that are `wanted`. False if all are in use.
    pub(super) fn close_one(&self, wanted: impl Fn(&OpenSegment) -> bool) -> bool {
        let mut circle = self.circle.lock();
        // Once round for those that were read, and once more.
        for _ in 0..2 * circle.len() {
            let Some(next) = circle.pop_front() else { break };
            match next.upgrade().map_or(Found::Nothing, |slot| slot.close_if_idle(&wanted)) {
                Found::Idle(open) => {
                    drop(circle);
                    drop(open);
                    return true;
                }
                Found::InUse => circle.push_back(next),
                Found::Nothing => {}
            }
        }
        false
    }
}
