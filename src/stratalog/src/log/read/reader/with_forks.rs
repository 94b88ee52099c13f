//! A reader of the whole log that includes the records inherited by forks.

use std::time::Duration;

use super::{Reader, Scope};
use crate::error::Result;
use crate::log::read::Record;
use crate::sync::Instant;

/// A reader that returns each record once for every stream that contains it.
///
/// Created by [`Reader::with_forks`].
#[derive(Debug)]
pub struct WithForks {
    reader: Reader,
    /// Copies of the current record that have not been returned yet, in reverse order.
    pending: Vec<Record>,
}

impl WithForks {
    pub(super) fn new(reader: Reader) -> Self {
        WithForks { reader, pending: Vec::new() }
    }

    /// Returns the next record, or `None` at the end of the range or of the committed records.
    ///
    /// # Errors
    /// See [`Reader::next_record`].
    pub fn next_record(&mut self) -> Result<Option<Record>> {
        self.next_with(Reader::next_record)
    }

    /// Returns the next record, waiting up to `timeout` (or indefinitely) for one to be committed.
    ///
    /// # Errors
    /// See [`Reader::wait_record`].
    pub fn wait_record(&mut self, timeout: impl Into<Option<Duration>>) -> Result<Option<Record>> {
        let timeout = timeout.into();
        let started = Instant::now();
        self.next_with(|reader| {
            reader.wait_record(timeout.map(|timeout| timeout.saturating_sub(started.elapsed())))
        })
    }

    /// Returns `true` once every record of a bounded range has been returned.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.pending.is_empty() && self.reader.is_finished()
    }

    fn next_with(&mut self, read: impl Fn(&mut Reader) -> Result<Option<Record>>) -> Result<Option<Record>> {
        if let Scope::Stream(_) = self.reader.scope {
            return read(&mut self.reader);
        }
        while self.pending.is_empty() {
            let Some(record) = read(&mut self.reader)? else { return Ok(None) };
            let state = self.reader.source().metadata.read();
            let streams = state.streams_containing(&record.stream, record.log_offset.0);
            let copy = |stream| Record { stream, ..record.clone() };
            self.pending.extend(streams.rev().map(copy));
        }
        Ok(self.pending.pop())
    }
}

impl Iterator for WithForks {
    type Item = Result<Record>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_record().transpose()
    }
}
