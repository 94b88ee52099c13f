//! Reads a stream batch by batch, from a SeqId on.

use super::feed::{Feed, FeedReader};
use super::options::BatchLimits;
use super::reader_cache::ReaderCache;
use crate::error::{Error, Result};
use crate::ids::{SeqId, StreamId};
use crate::log::Record;

/// The next records of a stream. Holds a reader while it is in use.
#[derive(Debug)]
pub(super) struct Source {
    stream: StreamId,
    /// Where it was begun.
    start: SeqId,
    /// Nothing of the stream is left up to this SeqId.
    passed: SeqId,
    /// No record of the stream was found yet. Those of a fork are older than the fork, and than what was passed.
    is_new: bool,
    end: Option<SeqId>,
    reader: Option<Box<dyn FeedReader>>,
    /// A record that was read and had no room in the last batch. There is a reader if there is one, and it
    /// is after it.
    held: Option<Record>,
    /// An error after records that were not handed over yet.
    error: Option<Error>,
}

impl Source {
    pub(super) fn new(stream: StreamId, start: SeqId, end: Option<SeqId>) -> Self {
        Source { stream, start, passed: start, is_new: true, end, reader: None, held: None, error: None }
    }

    /// Replaces `records` by the next ones, up to the limits and up to `last`; one record that is larger than
    /// the limit comes alone. None: nothing more was committed when the call was made, or the end is reached.
    /// An error is returned once the records before it were.
    ///
    /// Returns the SeqId up to which nothing of the stream is left after those records.
    pub(super) fn fill(
        &mut self,
        feed: &dyn Feed,
        limits: BatchLimits,
        last: Option<SeqId>,
        records: &mut Vec<Record>,
    ) -> Result<SeqId> {
        records.clear();
        if let Some(error) = self.error.take() {
            return Err(error);
        }
        feed.check_history(self.stream)?;
        let visible = feed.committed(self.stream);
        let mut bytes = 0;
        while records.len() < limits.records {
            let Some(next) = self.next(feed).transpose() else { break };
            match next {
                Ok(record) if !records.is_empty() && !limits.have_room(bytes, &record) => {
                    self.held = Some(record);
                    break;
                }
                Ok(record) => {
                    self.is_new = false;
                    bytes += record.payload.len() as u64;
                    let enough = Some(record.seq_id) == last;
                    records.push(record);
                    if enough {
                        break;
                    }
                }
                Err(error) if records.is_empty() => return Err(error),
                Err(error) => {
                    self.error = Some(error);
                    break;
                }
            }
        }
        if let Some(last) = records.last() {
            return Ok(last.seq_id);
        }
        let upto = self.end.map_or(visible, |end| end.min(visible));
        self.passed = self.passed.max(upto);
        Ok(self.passed)
    }

    fn next(&mut self, feed: &dyn Feed) -> Result<Option<Record>> {
        if let Some(held) = self.held.take() {
            return Ok(Some(held));
        }
        if self.is_new && feed.is_fork(self.stream) {
            (self.is_new, self.passed, self.reader) = (false, self.start, None);
        }
        if self.reader.is_none() {
            // Saves a search through the segments that would find nothing.
            let nothing = || feed.newest(self.stream).is_none_or(|(newest, _)| newest <= self.passed);
            if !feed.is_read_only() && nothing() {
                return Ok(None);
            }
            self.reader = Some(feed.read(self.stream, self.passed, self.end)?);
        }
        match &mut self.reader {
            Some(reader) => reader.next_record(),
            None => Ok(None),
        }
    }

    /// Nothing of the stream is left up to this SeqId, but what a batch has.
    pub(super) fn passed(&self) -> SeqId {
        self.passed
    }

    /// Everything up to `upto` was taken.
    pub(super) fn advance(&mut self, upto: SeqId) {
        self.passed = self.passed.max(upto);
    }

    /// What was read and not taken will be read again.
    pub(super) fn step_back(&mut self) {
        (self.reader, self.held, self.error) = (None, None, None);
    }

    /// Leaves the reader where the timer can take it away, unless it is after a record that is still held.
    pub(super) fn rest(&mut self, cache: &ReaderCache) {
        if self.held.is_some() {
            self.step_back();
        }
        cache.put(self.reader.take());
    }

    pub(super) fn resume(&mut self, cache: &ReaderCache) {
        if self.reader.is_none() {
            self.reader = cache.take();
        }
    }
}
