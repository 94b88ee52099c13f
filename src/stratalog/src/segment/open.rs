//! One file of a segment, as it was opened.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::scan::read_header;
use super::{LogContext, MemoryIndex, SegmentIndex, check_identity, names};
use crate::error::{Error, Result};
use crate::format::DATA_START;
use crate::format::segment_header::SegmentHeader;
use crate::options::ReadMode;
use crate::storage::{MappedFile, Mapping, StorageFile, named};
use crate::sync::RwLock;
use crate::sync::atomic::{AtomicU64, Ordering};

/// Where the committed frames of a segment end in one of its files: the one with this salt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileEnd {
    pub(crate) salt: u32,
    pub(crate) position: u64,
}

/// The file of a segment, opened and its header checked.
///
/// A segment may get another file, with the same records at other places. So **a position means something within
/// one of these only**: what takes or returns one is a method of it, and a reader keeps the one it began with.
///
/// The frames before `end_position` hold exactly the committed records in `base..end_seq`. `end_position` moves
/// before `end_seq`, so a reader that has seen the second may use the first.
#[derive(Debug)]
pub(crate) struct OpenSegment {
    pub(super) context: Arc<LogContext>,
    pub(super) name: String,
    pub(crate) header: SegmentHeader,
    /// What is read by position: the file, or else the map, which needs no descriptor.
    pub(super) file: Arc<dyn StorageFile>,
    pub(super) mapping: Option<Mapping>,
    /// Bytes of the file when it was opened.
    size: u64,
    end_seq: AtomicU64,
    /// [`UNKNOWN`] if it was never looked up.
    end_position: AtomicU64,
    /// The committed bytes as seen so far, when mapped.
    pub(super) view: RwLock<Bytes>,
    /// All of them, of a segment whose index is in its file.
    pub(super) whole: OnceLock<Bytes>,
    pub(super) index: RwLock<SegmentIndex>,
    /// The one in its file, checked: what `index` holds counts for nothing then.
    pub(super) stored: OnceLock<SegmentIndex>,
}

const UNKNOWN: u64 = u64::MAX;

impl OpenSegment {
    /// Opens the file that has the name of segment `base`. What is known of the `end` counts only if that was
    /// learnt from this very file.
    pub(super) fn open(
        context: &Arc<LogContext>,
        base: u64,
        end_seq: u64,
        end: Option<FileEnd>,
    ) -> Result<Self> {
        let name = names::segment(base);
        let file = context.with_descriptor(|| named::open(context.storage.as_ref(), &name))?;
        let header = read_header(file.as_ref(), &name)?;
        check_identity(&header, context.log_id(header.log_id), base, &name)?;
        let size = named::size(file.as_ref(), &name)?;
        let mapping = match context.read_mode {
            ReadMode::Mapped => context.map(file.as_ref(), size).map_err(|e| Error::io("map", &name, e))?,
            ReadMode::Positioned => None,
        };
        let end = end.filter(|end| end.salt == header.salt).map_or(UNKNOWN, |end| end.position);
        Ok(OpenSegment {
            context: Arc::clone(context),
            name,
            header,
            file: mapping.clone().map_or(file, |mapping| Arc::new(MappedFile(mapping))),
            mapping,
            size,
            end_seq: AtomicU64::new(end_seq),
            end_position: AtomicU64::new(end),
            view: RwLock::new(Bytes::new()),
            whole: OnceLock::new(),
            index: RwLock::new(SegmentIndex::Unread),
            stored: OnceLock::new(),
        })
    }

    /// As [`open`](Self::open), of a file without frames, which the log will append to.
    pub(super) fn begun(context: &Arc<LogContext>, base: u64) -> Result<Self> {
        let mut begun = Self::open(context, base, base, None)?;
        *begun.end_position.get_mut() = DATA_START;
        *begun.index.get_mut() = SegmentIndex::Built(MemoryIndex::new(base));
        Ok(begun)
    }

    /// Whether it takes address space, and no descriptor.
    pub(super) fn is_mapped(&self) -> bool {
        self.mapping.is_some()
    }

    /// Bytes of the file when it was opened.
    pub(super) fn size(&self) -> u64 {
        self.size
    }

    pub(crate) fn base(&self) -> u64 {
        self.header.base
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// What distinguishes this file from any other that has or had its name.
    pub(crate) fn salt(&self) -> u32 {
        self.header.salt
    }

    /// The SeqId after the last committed one in here.
    #[inline]
    pub(crate) fn end_seq(&self) -> u64 {
        self.end_seq.load(Ordering::Acquire)
    }

    /// Where the committed frames end; `None` if that was never looked up.
    pub(crate) fn end(&self) -> Option<FileEnd> {
        let position = self.end_position.load(Ordering::Acquire);
        (position != UNKNOWN).then_some(FileEnd { salt: self.salt(), position })
    }

    /// Shows readers more of the file, which the log appends to.
    #[inline]
    pub(super) fn grow(&self, end_seq: u64, end_position: u64) {
        self.end_position.store(end_position, Ordering::Release);
        self.end_seq.store(end_seq, Ordering::Release);
    }

    /// Takes over what a scan found: see [`Segment::set_end`](super::Segment::set_end).
    pub(super) fn set_end(&self, end_seq: u64, end: Option<FileEnd>) {
        if let Some(end) = end.filter(|end| end.salt == self.salt()) {
            self.end_position.store(end.position, Ordering::Release);
        }
        self.end_seq.store(end_seq, Ordering::Release);
    }

    /// An upper bound for positions of frames.
    pub(super) fn limit(&self) -> u64 {
        self.end().map_or(self.size, |end| end.position)
    }
}
