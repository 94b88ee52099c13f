//! Segment file management shared by the write path and maintenance.

pub(crate) mod allocator;
pub(crate) mod reserve;
pub(crate) mod segment_writer;
pub(crate) mod unsynced;

use std::sync::Arc;

use crate::error::Result;
use crate::format::DATA_START;
use crate::log::lock_order;
use crate::segment::Segment;
use crate::sync::{OrderedMutex, OrderedRwLock};

#[derive(Debug)]
pub(crate) struct SegmentList {
    /// Replaced as a whole, so that readers take a snapshot and no lock while they read.
    list: OrderedRwLock<Arc<Vec<Arc<Segment>>>>,
    /// Sealed in this session, and without an index file yet.
    unindexed: OrderedMutex<Vec<Arc<Segment>>>,
}

impl SegmentList {
    pub(crate) fn new(segments: Vec<Arc<Segment>>) -> Self {
        SegmentList {
            list: OrderedRwLock::new(lock_order::SEGMENTS, Arc::new(segments)),
            unindexed: OrderedMutex::new(lock_order::UNINDEXED, Vec::new()),
        }
    }

    pub(crate) fn snapshot(&self) -> Arc<Vec<Arc<Segment>>> {
        Arc::clone(&self.list.read())
    }

    /// The SeqId after the newest one that a segment shows; 0 if none shows any. An empty segment says nothing: it may
    /// begin after SeqIds that are not passed over yet.
    pub(crate) fn end_seq(&self) -> u64 {
        let list = self.list.read();
        let mut ends = list.iter().rev().map(|segment| (segment.base(), segment.visible_end_seq()));
        ends.find(|(base, end)| end > base).map_or(0, |(_, end)| end)
    }

    /// Where the last segment's committed frames end: its base, and the position.
    pub(crate) fn end(&self) -> (u64, u64) {
        let list = self.list.read();
        list.last()
            .map_or((1, DATA_START), |last| (last.base(), last.end().map_or(DATA_START, |end| end.position)))
    }

    /// Adds the segment that is appended to from now on. The one before it is sealed.
    pub(crate) fn push(&self, segment: Arc<Segment>) {
        let mut list = self.list.write();
        let mut grown = Vec::with_capacity(list.len() + 1);
        // An empty one has the base of the next, or SeqIds from there on were passed over.
        let holds_any = |held: &&Arc<Segment>| held.base() < segment.base().min(held.end_seq());
        grown.extend(list.iter().filter(holds_any).cloned());
        if let Some(sealed) = grown.last() {
            self.unindexed.lock().push(Arc::clone(sealed));
        }
        grown.push(segment);
        *list = Arc::new(grown);
    }

    /// Puts another list in its place, and returns the old one.
    pub(crate) fn replace(&self, segments: Vec<Arc<Segment>>) -> Arc<Vec<Arc<Segment>>> {
        std::mem::replace(&mut *self.list.write(), Arc::new(segments))
    }

    /// Takes freed segments off the list. Readers that hold them continue.
    pub(crate) fn remove(&self, freed: &[Arc<Segment>]) {
        let is_freed = |segment: &Arc<Segment>| freed.iter().any(|freed| Arc::ptr_eq(freed, segment));
        freed.iter().for_each(|segment| segment.set_freed());
        let mut list = self.list.write();
        *list = Arc::new(list.iter().filter(|segment| !is_freed(segment)).cloned().collect());
        self.unindexed.lock().retain(|segment| !is_freed(segment));
    }

    /// Puts one segment in the place of those that it was made of. Readers that hold them continue.
    pub(crate) fn replace_merged(&self, parts: &[Arc<Segment>], joined: &Arc<Segment>) {
        let is_part = |segment: &Arc<Segment>| parts.iter().any(|part| Arc::ptr_eq(part, segment));
        let mut list = self.list.write();
        let mut shorter: Vec<_> = list.iter().filter(|segment| !is_part(segment)).cloned().collect();
        let place = shorter.partition_point(|segment| segment.base() < joined.base());
        shorter.insert(place, Arc::clone(joined));
        *list = Arc::new(shorter);
        self.unindexed.lock().retain(|segment| !is_part(segment));
    }

    /// Nothing is appended to the segment any more.
    pub(crate) fn seal(&self, segment: Arc<Segment>) {
        self.unindexed.lock().push(segment);
    }

    pub(crate) fn has_unindexed(&self) -> bool {
        !self.unindexed.lock().is_empty()
    }

    /// Writes the index files of the segments that were sealed in this session.
    pub(crate) fn store_indexes(&self) -> Result<()> {
        loop {
            let Some(segment) = self.unindexed.lock().pop() else { return Ok(()) };
            if let Err(error) = segment.store_index() {
                self.unindexed.lock().push(segment);
                return Err(error);
            }
        }
    }
}
