//! The records of the frame that a reader is in.

use super::Scope;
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
        (self.next, self.stop, self.ends_range) = (0, 0, false);
    }

    /// Selects the records of a newly loaded frame that are within the reader's range.
    #[inline(always)]
    pub(super) fn begin(&mut self, view: &View, scope: &Scope, next_seq: u64, end_seq: u64) {
        let header = &self.frame.header;
        let mut end = end_seq.saturating_sub(header.first_seq);
        if let Scope::Stream(stream) = scope {
            end = end.min(stream.end_log_offset.saturating_sub(header.first_log_offset));
        }
        self.ends_range = end <= u64::from(header.count);
        self.stop = end.min(u64::from(header.count)) as usize;
        (self.next, self.start) = (0, header.body_offset());
        self.skip(view, scope, next_seq);
    }

    /// Skips the records before the reader's position.
    #[inline]
    pub(super) fn skip(&mut self, view: &View, scope: &Scope, next_seq: u64) {
        let records_to_skip = scope.records_to_skip(&self.frame, next_seq).min(self.stop as u64) as usize;
        if records_to_skip > self.next {
            (self.next, self.start) = (records_to_skip, view.record_start(&self.frame, records_to_skip));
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
