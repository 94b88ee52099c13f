//! Frames in one file.

pub(crate) mod frame_cursor;
mod heads;
mod lookup;
pub(crate) mod lost_header;
mod memory_index;
pub(crate) mod names;
mod open;
mod open_segments;
pub(crate) mod scan;
mod sizes;
mod times;
mod usage;
mod view;
mod wanted;

use std::io;
use std::sync::{Arc, OnceLock};

use crate::error::{Error, Result};
use crate::format::DATA_START;
use crate::format::segment_header::SegmentHeader;
use crate::ids::LogId;
use crate::options::ReadMode;
use crate::storage::{Mapping, Storage, StorageFile, is_out_of_descriptors};
use crate::sync::Mutex;
use crate::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use open_segments::{OpenSegments, Slot};

pub(crate) use lookup::{SegmentIndex, StreamFrames};
pub(crate) use memory_index::MemoryIndex;
pub(crate) use open::{FileEnd, OpenSegment};
pub(crate) use times::first_late;
pub(crate) use view::{Frame, View};
pub(crate) use wanted::{Inherited, Wanted};

/// What segments share: the log they belong to and where it lives.
#[derive(Debug)]
pub(crate) struct LogContext {
    pub(crate) storage: Arc<dyn Storage>,
    log_id: OnceLock<LogId>,
    pub(crate) read_mode: ReadMode,
    open_segments: OpenSegments,
}

/// The files of one log, for code that only reads them.
#[derive(Clone, Copy)]
pub(crate) struct LogFiles<'a> {
    pub(crate) storage: &'a dyn Storage,
    log_id: &'a OnceLock<LogId>,
}

impl<'a> LogFiles<'a> {
    pub(crate) fn new(storage: &'a dyn Storage, log_id: &'a OnceLock<LogId>) -> Self {
        LogFiles { storage, log_id }
    }

    /// The id of the log; of the first segment of it that was seen, if it was not known before.
    pub(crate) fn log_id(self, seen: LogId) -> LogId {
        *self.log_id.get_or_init(|| seen)
    }
}

impl LogContext {
    pub(crate) fn files(&self) -> LogFiles<'_> {
        LogFiles::new(self.storage.as_ref(), &self.log_id)
    }

    /// `log_id` is `None` for a reader of a log in which nothing was written yet.
    pub(crate) fn new(storage: Arc<dyn Storage>, log_id: Option<LogId>, read_mode: ReadMode) -> Arc<Self> {
        Arc::new(LogContext {
            storage,
            log_id: log_id.map_or_else(OnceLock::new, OnceLock::from),
            read_mode,
            open_segments: OpenSegments::default(),
        })
    }

    /// The id of the log; of the first segment of it that was seen, if it was not known before.
    pub(crate) fn log_id(&self, seen: LogId) -> LogId {
        self.files().log_id(seen)
    }

    /// The id of the log, if a file of it was seen or written.
    pub(crate) fn known_log_id(&self) -> Option<LogId> {
        self.log_id.get().copied()
    }

    /// The id in what is written, by the writer, which knows it from the start.
    pub(crate) fn own_log_id(&self) -> LogId {
        self.log_id.get().copied().unwrap_or_default()
    }

    /// The first `len` bytes of a file as memory. If the process has no address space left, segments that are not
    /// read give theirs back; where that does not help, there is no map.
    fn map(&self, file: &dyn StorageFile, len: u64) -> io::Result<Option<Mapping>> {
        loop {
            match file.map(len) {
                Err(error) if error.kind() == io::ErrorKind::OutOfMemory => {
                    if !self.open_segments.close_one(|open| open.is_mapped()) {
                        return Ok(None);
                    }
                }
                outcome => return outcome,
            }
        }
    }

    /// Makes a call that takes a descriptor. If the process has none left, a segment that is read by position gives
    /// its own back, and the call is made once more.
    pub(crate) fn with_descriptor<T>(&self, mut call: impl FnMut() -> Result<T>) -> Result<T> {
        match call() {
            Err(Error::Io { source, .. })
                if is_out_of_descriptors(&source)
                    && self.open_segments.close_one(|open| !open.is_mapped()) =>
            {
                call()
            }
            outcome => outcome,
        }
    }
}

/// A segment of the log, whether its file is open or not: which SeqIds it holds, and what is live of them.
///
/// `base <= end_seq`. Where things stand in the file is known to an [`OpenSegment`] only.
#[derive(Debug)]
pub(crate) struct Segment {
    context: Arc<LogContext>,
    name: String,
    base: u64,
    /// Moves after the one of the open file.
    end_seq: AtomicU64,
    slot: Arc<Slot>,
    /// Everything in it was purged: its file is gone, or will be in a moment.
    freed: AtomicBool,
    /// Held while its index is written to a file, or both files are removed. True once another segment has its
    /// place: the names of the files are no longer its own.
    files: Mutex<bool>,
    live: Mutex<usage::Live>,
    /// Found once: none of its frames is older, also if it is written again without its first ones.
    first_time: OnceLock<i64>,
}

impl Segment {
    /// A segment whose end is known only by SeqId; its file is not touched.
    pub(crate) fn sealed(context: &Arc<LogContext>, base: u64, end_seq: u64) -> Self {
        Segment {
            context: Arc::clone(context),
            name: names::segment(base),
            base,
            end_seq: AtomicU64::new(end_seq),
            slot: Arc::default(),
            freed: AtomicBool::new(false),
            files: Mutex::default(),
            live: Mutex::default(),
            first_time: OnceLock::new(),
        }
    }

    /// A segment without a frame, whose file has its name: the log will append to it.
    pub(crate) fn begun(context: &Arc<LogContext>, base: u64) -> Result<(Self, Arc<OpenSegment>)> {
        let segment = Self::sealed(context, base, base);
        let open = context.open_segments.open(&segment.slot, |_| OpenSegment::begun(context, base))?;
        Ok((segment, open))
    }

    pub(crate) fn base(&self) -> u64 {
        self.base
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// The SeqId after the last committed one in here.
    pub(crate) fn end_seq(&self) -> u64 {
        self.end_seq.load(Ordering::Acquire)
    }

    /// As `end_seq`, and never less than what a reader of the open file is shown.
    pub(crate) fn shown_end_seq(&self) -> u64 {
        self.slot.shown_end_seq().max(self.end_seq())
    }

    /// Whether readers are shown something at or after this SeqId. The open file grows first.
    #[inline]
    pub(crate) fn shows(&self, seq: u64) -> bool {
        seq < self.end_seq() || seq < self.slot.shown_end_seq()
    }

    /// Shows readers more of the segment that is appended to, whose file is `open`.
    #[inline]
    pub(crate) fn grow(&self, open: &OpenSegment, end_seq: u64, end_position: u64) {
        open.grow(end_seq, end_position);
        self.end_seq.store(end_seq, Ordering::Release);
    }

    /// Takes over what a scan found: up to where the segment is committed, and where that is in the file that was
    /// scanned, if it was.
    pub(crate) fn set_end(&self, end_seq: u64, end: Option<FileEnd>) {
        self.slot.set_end(end_seq, end, || self.end_seq.store(end_seq, Ordering::Release));
    }

    /// Where the committed frames end; `None` for a segment of which that was never looked up.
    pub(crate) fn end(&self) -> Option<FileEnd> {
        self.slot.end()
    }

    /// The salt of its file, if that was looked at.
    pub(crate) fn salt(&self) -> Option<u32> {
        self.slot.look().map(|open| open.salt()).or_else(|| self.end().map(|end| end.salt))
    }

    /// The file, opened if it is not open. A reader keeps this one.
    #[inline]
    pub(crate) fn open(&self) -> Result<Arc<OpenSegment>> {
        self.slot.read().map_or_else(|| self.open_now(), Ok)
    }

    #[cold]
    fn open_now(&self) -> Result<Arc<OpenSegment>> {
        let open = |end| OpenSegment::open(&self.context, self.base, self.end_seq(), end);
        self.context.open_segments.open(&self.slot, open)
    }

    /// As [`open`](Self::open), for a look in passing: a file that was not open is closed after it.
    pub(crate) fn look(&self) -> Result<Arc<OpenSegment>> {
        // First the SeqId: the place may be one of more records, and never of fewer.
        let end_seq = self.end_seq();
        let open = || OpenSegment::open(&self.context, self.base, end_seq, self.end()).map(Arc::new);
        self.slot.look().map_or_else(open, Ok)
    }

    /// Lets go of the open file. A reader that stands in it reads on in it, and what is opened from now on is the
    /// file that has the segment's name by then.
    pub(crate) fn let_go(&self) {
        self.slot.let_go();
    }

    pub(crate) fn is_open(&self) -> bool {
        self.slot.look().is_some()
    }

    /// When its first frame was appended. `None` if that is damaged, or none is there but a witness.
    pub(crate) fn first_time(&self) -> Result<Option<i64>> {
        if let Some(known) = self.first_time.get() {
            return Ok(Some(*known));
        }
        let first = self.look()?.read_first_time()?;
        Ok(first.map(|first| *self.first_time.get_or_init(|| first)))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.end_seq() == self.base && self.end().is_none_or(|end| end.position <= DATA_START)
    }
}

/// A segment belongs to this log and is what its name says.
pub(crate) fn check_identity(header: &SegmentHeader, log_id: LogId, base: u64, name: &str) -> Result<()> {
    if header.log_id != log_id {
        return Err(Error::corrupt(
            name,
            16,
            format!("a segment of log {}", log_id),
            format!("one of log {}; was the file copied here from another log?", header.log_id),
        ));
    }
    if header.base != base {
        return Err(Error::corrupt(
            name,
            32,
            format!("base SeqId {base}, as the file is named"),
            format!("{}; was the file renamed?", header.base),
        ));
    }
    Ok(())
}
