//! Loads, builds and stores the index of an open segment.

use std::sync::OnceLock;

use super::scan::read_table;
use super::view::Frame;
use super::{MemoryIndex, OpenSegment, SegmentIndex, View, names};
use crate::error::Result;
use crate::format::ALIGNMENT;
use crate::format::index::{self, Identity, Index};
use crate::storage::{atomic_file, file_ops};
use crate::sync::RwLock;

/// The index of a segment's file. On first use it is loaded from its own file, or else built from the frames.
#[derive(Debug)]
pub(super) struct LazyIndex {
    building: RwLock<SegmentIndex>,
    /// The index loaded from disk. Once set, it supersedes `building`.
    stored: OnceLock<SegmentIndex>,
}

impl LazyIndex {
    pub(super) fn new() -> Self {
        LazyIndex { building: RwLock::new(SegmentIndex::Unloaded), stored: OnceLock::new() }
    }

    /// Starts the index of a new segment, which cannot have an index file.
    pub(super) fn start_empty(&self, base: u64) {
        *self.building.write() = SegmentIndex::Built(MemoryIndex::new(base));
    }

    /// Returns whether the index has been loaded from its file, which only a sealed segment has.
    #[inline]
    pub(super) fn is_stored(&self) -> bool {
        self.stored.get().is_some()
    }

    /// Calls `f` with an index that covers all frames of `segment` that have been committed so far.
    pub(super) fn with<T>(&self, segment: &OpenSegment, f: impl FnOnce(&SegmentIndex) -> T) -> Result<T> {
        if let Some(stored) = self.stored.get() {
            return Ok(f(stored));
        }
        let end = segment.end_seq();
        {
            let index = self.building.read();
            if matches!(&*index, SegmentIndex::Built(built) if built.next_seq >= end) {
                return Ok(f(&index));
            }
        }
        let mut index = self.building.write();
        self.refresh(segment, &mut index, end)?;
        Ok(f(self.stored.get().unwrap_or(&index)))
    }

    fn refresh(&self, segment: &OpenSegment, index: &mut SegmentIndex, end: u64) -> Result<()> {
        if self.is_stored() {
            return Ok(());
        }
        if matches!(index, SegmentIndex::Unloaded) {
            if let Some(stored) = load(segment)? {
                let _ = self.stored.set(SegmentIndex::Stored(stored));
                return Ok(());
            }
            *index = SegmentIndex::Built(MemoryIndex::new(segment.base()));
        }
        if let SegmentIndex::Built(built) = index {
            extend(segment, built, end)?;
        }
        Ok(())
    }

    /// Writes the index file of the sealed `segment`, and releases the index in memory.
    pub(super) fn store(&self, segment: &OpenSegment) -> Result<()> {
        let bytes = self.with(segment, |index| match index {
            // Persisting the index of a corrupt segment would hide the fact that it is incomplete.
            SegmentIndex::Built(built) if !built.corrupt => Some(index::encode(
                &identity(segment, built.next_position),
                built.entries(),
                &built.sorted_runs(),
            )),
            _ => None,
        })?;
        let Some(bytes) = bytes else { return Ok(()) };
        // The directory is not synced, because a lost index is simply rebuilt.
        atomic_file::write(segment.context.storage.as_ref(), &names::index(segment.base()), &bytes)?;
        drop(bytes);
        if let Some(stored) = load(segment)? {
            let _ = self.stored.set(SegmentIndex::Stored(stored));
            *self.building.write() = SegmentIndex::Unloaded;
        }
        Ok(())
    }
}

/// Extends `index` up to SeqId `end`. Corrupt frames are skipped here and reported when they are read.
fn extend(segment: &OpenSegment, index: &mut MemoryIndex, end: u64) -> Result<()> {
    let mut view = View::sequential();
    while index.next_seq < end {
        let position = index.next_position;
        let frame = match segment.header_at(&mut view, position)? {
            Ok(header) if header.first_seq >= index.next_seq => {
                view.skip_records_of(&header);
                Some(Frame { header, position })
            }
            _ => {
                index.corrupt = true;
                segment.next_valid_frame(&mut view, index.next_position + ALIGNMENT, index.next_seq)?
            }
        };
        match frame {
            // A compacted file may also contain the records of the segments that were merged into it.
            Some(frame) if frame.header.next_seq() > end && segment.header.compacted => index.next_seq = end,
            Some(frame) => index.add(frame.position, &frame.header),
            None => {
                index.next_seq = end;
                index.next_position = segment.limit();
            }
        }
    }
    Ok(())
}

/// Loads the index file. Returns `None` if it is missing, damaged or stale, since it can be rebuilt.
fn load(segment: &OpenSegment) -> Result<Option<Index>> {
    let context = &segment.context;
    let name = names::index(segment.base());
    let Ok(file) = context.retry_on_fd_limit(|| file_ops::open(context.storage.as_ref(), &name)) else {
        return Ok(None);
    };
    let bytes = match read_table(file.as_ref(), &name, context.read_mode) {
        Err(error) if error.is_unreadable() => return Ok(None),
        bytes => bytes?,
    };
    let index = Index::decode(&bytes).ok();
    Ok(index.filter(|index| index.identity == identity(segment, index.identity.data_end)))
}

fn identity(segment: &OpenSegment, data_end: u64) -> Identity {
    Identity {
        log_id: segment.context.log_id(segment.header.log_id),
        base: segment.base(),
        end: segment.end_seq(),
        data_end,
        salt: segment.salt(),
    }
}
