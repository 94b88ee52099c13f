//! The records of the frame that a reader is in.

use std::ops::Range;

use crate::format::frame::{RecordEntry, padded};
use crate::log::read::RecordRef;
use crate::segment::{Frame, View};

/// The frame being read and the position within it.
pub(super) struct CurrentFrame {
    pub(super) frame: Frame,
    /// The records with indexes `next..stop` have yet to be read.
    pub(super) next: usize,
    pub(super) stop: usize,
    /// Whether the reader's range ends in this frame.
    pub(super) ends_range: bool,
    /// The byte offset of the next record within the frame.
    pub(super) start: usize,
    /// The byte offset and length of the most recently consumed record.
    record_span: (usize, usize),
}

impl CurrentFrame {
    pub(super) const NONE: CurrentFrame = CurrentFrame {
        frame: Frame::NONE,
        next: 0,
        stop: 0,
        ends_range: false,
        start: 0,
        record_span: (0, 0),
    };

    /// Discards the remaining records before another frame is loaded.
    #[inline]
    pub(super) fn clear(&mut self) {
        self.next = 0;
        self.stop = 0;
        self.ends_range = false;
    }

    /// Selects the records of a newly loaded frame. `indexes` is the reader's remaining range, counted from the frame's
    /// first record.
    #[inline(always)]
    pub(super) fn begin(&mut self, view: &View, indexes: Range<u64>) {
        let header = &self.frame.header;
        self.ends_range = indexes.end <= u64::from(header.count);
        self.stop = indexes.end.min(u64::from(header.count)) as usize;
        self.next = 0;
        self.start = header.body_offset();
        self.skip_to(view, indexes.start);
    }

    /// Skips the records before the one at `index`.
    #[inline]
    pub(super) fn skip_to(&mut self, view: &View, index: u64) {
        let index = index.min(self.stop as u64) as usize;
        if index > self.next {
            self.next = index;
            self.start = view.record_start(&self.frame, index);
        }
    }

    /// Returns the length and checksum of the next record.
    #[inline]
    pub(super) fn entry(&self, view: &View) -> Option<RecordEntry> {
        if self.next < self.stop { view.entry(&self.frame, self.next) } else { None }
    }

    #[inline]
    pub(super) fn consume(&mut self, entry: RecordEntry) {
        self.record_span = (self.start, entry.len as usize);
        self.start += padded(entry.len as usize);
        self.next += 1;
    }

    #[inline]
    pub(super) fn try_consume(&mut self, view: &View) -> bool {
        let Some(entry) = self.entry(view) else { return false };
        let is_valid = view.record(&self.frame, entry, self.start).is_ok();
        if is_valid {
            self.consume(entry);
        }
        is_valid
    }

    /// Returns the SeqId and log offset of the next record, if it is in this frame and in the range.
    pub(super) fn next_position(&self) -> Option<(u64, u64)> {
        let header = &self.frame.header;
        let index = self.next as u64;
        (self.next < self.stop).then(|| (header.first_seq + index, header.first_log_offset + index))
    }

    /// Returns the most recently consumed record, which has already been verified.
    #[inline]
    pub(super) fn record<'v>(&self, view: &'v View) -> RecordRef<'v> {
        let (start, len) = self.record_span;
        RecordRef::new(view, &self.frame, self.next.saturating_sub(1), view.slice(&self.frame, start, len))
    }
}
