//! A reader's window onto a segment file.

use bytes::{Buf, Bytes};

use crate::error::Result;
use crate::format::frame::{self, FrameHeader, RecordEntry, RecordVerifier};
use crate::format::index::IndexEntry;
use crate::format::{ALIGNMENT, FRAME_HEADER_BYTES, FormatError, RECORD_ENTRY_BYTES};
use crate::storage::prefetch;

/// The read-ahead for sequential access to an unmapped file.
const SEQUENTIAL_READ_BYTES: u64 = 64 << 10;
/// The read-ahead for random access, and the limit on each CPU prefetch.
const RANDOM_READ_BYTES: u64 = 1 << 10;

/// Copying a frame of this size from the page cache costs about as much as another read.
const MIN_SKIPPED_FRAME_BYTES: u64 = 8 << 10;

/// The minimum record size for which sequential readers prefetch. The hardware prefetcher stops at page
/// boundaries, but keeps up with the verification of smaller records.
const MIN_PREFETCH_RECORD_BYTES: usize = 512;
/// The prefetch distance in bytes. Throughput is not sensitive to the exact value.
const PREFETCH_DISTANCE: usize = 4 << 10;

/// Consecutive bytes of a segment file.
#[derive(Debug, Clone, Default)]
pub(super) struct Window {
    pub(super) start: u64,
    pub(super) bytes: Bytes,
}

impl Window {
    #[inline]
    fn get(&self, position: u64, len: usize) -> Option<&[u8]> {
        let from = usize::try_from(position.checked_sub(self.start)?).ok()?;
        self.bytes.get(from..from.checked_add(len)?)
    }

    /// Like [`get`](Self::get), but consumes the window to save a reference count.
    fn into_slice(mut self, position: u64, len: usize) -> Option<Bytes> {
        self.get(position, len).filter(|slice| !slice.is_empty())?;
        self.bytes.advance((position - self.start) as usize);
        self.bytes.truncate(len);
        Some(self.bytes)
    }
}

/// What a reader has loaded of a segment.
#[derive(Debug, Clone)]
pub(crate) struct View {
    /// All committed bytes if the file is mapped, or else the most recent read of a frame.
    pub(super) frames: Window,
    /// Some records of a large batch, of which `frames` need only have the header and the table.
    pub(super) part: Option<Window>,
    /// The segment's salt, set when the view is filled.
    pub(super) salt: u32,
    verifier: RecordVerifier,
    pub(super) read_ahead: u64,
}

impl View {
    /// Creates a view for random access.
    pub(crate) fn random_access() -> Self {
        View {
            frames: Window::default(),
            part: None,
            salt: 0,
            verifier: RecordVerifier::default(),
            read_ahead: RANDOM_READ_BYTES,
        }
    }

    /// Creates a view for sequential access.
    pub(crate) fn sequential() -> Self {
        View { read_ahead: SEQUENTIAL_READ_BYTES, ..View::random_access() }
    }

    /// Adapts the read-ahead of a scan that needs only headers to frames like this one.
    pub(super) fn skip_records_of(&mut self, header: &FrameHeader) {
        let is_large = header.frame_bytes() > MIN_SKIPPED_FRAME_BYTES;
        self.read_ahead = if is_large { RANDOM_READ_BYTES } else { SEQUENTIAL_READ_BYTES };
    }

    #[inline]
    pub(super) fn peek(&self, position: u64, len: usize) -> Option<&[u8]> {
        self.frames.get(position, len)
    }

    /// Loads the frame at `position`. Returns `false` if its header is invalid or it is not entirely in view.
    #[inline(always)]
    pub(super) fn load(&self, position: u64, frame: &mut Frame) -> bool {
        let tail = self.tail(position);
        frame.position = position;
        tail.len() >= FRAME_HEADER_BYTES
            && frame.header.read(tail, tail.len() as u64).is_ok()
            && frame.header.verify(tail, frame::seed(self.salt, position)).is_ok()
    }

    /// Returns the bytes in view from `position` on.
    #[inline]
    fn tail(&self, position: u64) -> &[u8] {
        let from = position.checked_sub(self.frames.start).and_then(|from| usize::try_from(from).ok());
        from.and_then(|from| self.frames.bytes.get(from..)).unwrap_or_default()
    }

    /// See [`FrameHeader::stride`].
    pub(super) fn stride(&self, position: u64) -> Option<(u64, u64)> {
        FrameHeader::stride(self.tail(position))
    }

    /// Prefetches the start of a frame of approximately `bytes` bytes into the CPU cache.
    pub(crate) fn prefetch_frame(&self, position: u64, bytes: u64) {
        prefetch(self.peek(position, bytes.min(RANDOM_READ_BYTES) as usize).unwrap_or_default());
    }

    /// Prefetches the interpolated position of `delta`, to overlap the cache miss with the index lookup.
    pub(super) fn prefetch_estimate(&self, first: IndexEntry, last: IndexEntry, delta: u64) {
        let slots = u64::from(last.slot.saturating_sub(first.slot));
        let records = last.delta.saturating_sub(first.delta);
        let preceding = delta.saturating_sub(first.delta).min(records);
        let Some(slot) = slots.saturating_mul(preceding).checked_div(records) else { return };
        let record_bytes = (slots * ALIGNMENT / records).min(RANDOM_READ_BYTES);
        let from = first.position() + slot * ALIGNMENT;
        prefetch(self.peek(from, record_bytes as usize).unwrap_or_default());
    }

    /// Prefetches a frame's header together with record `i`, to avoid two dependent cache misses. Assumes
    /// that the `bytes` at `position` are a single frame of `records` similarly sized records.
    pub(super) fn prefetch_record(&self, position: u64, bytes: u64, records: u64, i: u64) {
        let fetch =
            |from: u64, len: u64| prefetch(self.peek(position + from, len as usize).unwrap_or_default());
        let body_offset = (FRAME_HEADER_BYTES as u64) + records.min(bytes) * RECORD_ENTRY_BYTES as u64;
        let Some(record_bytes) = bytes.checked_sub(body_offset).and_then(|body| body.checked_div(records))
        else {
            return;
        };
        if bytes <= RANDOM_READ_BYTES {
            fetch(0, bytes);
        } else {
            fetch(0, body_offset.min(RANDOM_READ_BYTES));
            fetch(body_offset + i * record_bytes, record_bytes.min(RANDOM_READ_BYTES));
        }
    }

    /// Converts a slice of this view to `Bytes` without copying.
    pub(crate) fn share(&self, slice: &[u8]) -> Bytes {
        let part = self.part.as_ref().filter(|part| part.bytes.as_ptr_range().contains(&slice.as_ptr()));
        part.unwrap_or(&self.frames).bytes.slice_ref(slice)
    }

    /// Consumes the view and returns `len` bytes at offset `start` of `frame` without copying.
    pub(crate) fn into_slice(self, frame: &Frame, start: usize, len: usize) -> Bytes {
        let position = frame.position + start as u64;
        let from_part = self.part.and_then(|part| part.into_slice(position, len));
        from_part.or_else(|| self.frames.into_slice(position, len)).unwrap_or_default()
    }

    /// Returns the table entry of record `i`.
    #[inline]
    pub(crate) fn entry(&self, frame: &Frame, i: usize) -> Option<RecordEntry> {
        let offset = FRAME_HEADER_BYTES + i * RECORD_ENTRY_BYTES;
        frame::entry(self.peek(frame.position + offset as u64, RECORD_ENTRY_BYTES)?, 0)
    }

    /// Verifies and returns the record at offset `start` of `frame`. Error offsets are relative to the frame.
    #[inline(always)]
    pub(crate) fn record(
        &self,
        frame: &Frame,
        entry: RecordEntry,
        start: usize,
    ) -> Result<&[u8], FormatError> {
        let stored = self.slice(frame, start, frame::padded(entry.len as usize));
        let should_prefetch =
            stored.len() >= MIN_PREFETCH_RECORD_BYTES && self.read_ahead == SEQUENTIAL_READ_BYTES;
        // Prefetch one chunk at a time, because too many outstanding requests stall the CPU.
        let result = self.verifier.verify(entry, stored, |offset, len| {
            if should_prefetch {
                prefetch(self.slice(frame, start + offset + PREFETCH_DISTANCE, len));
            }
        });
        match result {
            Ok(()) => Ok(stored.get(..entry.len as usize).unwrap_or_default()),
            Err(error) => Err(error.offset_by(start as u64)),
        }
    }

    /// Returns `len` bytes at offset `start` of `frame`.
    #[inline]
    pub(crate) fn slice(&self, frame: &Frame, start: usize, len: usize) -> &[u8] {
        let position = frame.position + start as u64;
        // The part comes first. `frames` may have an unverified copy of a record, which lacks only its padding.
        let from_part = self.part.as_ref().and_then(|part| part.get(position, len));
        from_part.or_else(|| self.peek(position, len)).unwrap_or_default()
    }

    /// Returns the offset of record `i` within the frame.
    pub(crate) fn record_start(&self, frame: &Frame, i: usize) -> usize {
        let table = frame.position + FRAME_HEADER_BYTES as u64;
        let preceding = self.peek(table, i * RECORD_ENTRY_BYTES).unwrap_or_default();
        frame.header.body_offset() + frame::stored_bytes(preceding)
    }
}

/// A frame with a verified header and table. Its records are verified as they are read.
///
/// The header and the table remain in the [`View`] that loaded them until another frame is loaded. A record may first
/// need [`load_records`](super::OpenSegment::load_records).
#[derive(Debug, Clone, Copy)]
pub(crate) struct Frame {
    pub(crate) header: FrameHeader,
    pub(crate) position: u64,
}

impl Frame {
    /// A placeholder until a frame is loaded.
    pub(crate) const NONE: Frame = Frame { header: FrameHeader::NONE, position: 0 };
}
