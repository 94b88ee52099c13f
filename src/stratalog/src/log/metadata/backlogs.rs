//! What consumers have not applied yet.

use std::collections::{BTreeMap, HashSet};

use crate::error::{Error, Result};
use crate::ids::{LogOffset, StreamId};
use crate::log::Log;
use crate::log::metadata::purge::newest_given_out;

/// The most names of cursors for which the streams with a backlog are kept. For others, every stream is looked at.
const MAX_NAMES: usize = 16;

/// What a consumer of a stream has not applied yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backlog {
    /// The stream.
    pub stream: StreamId,
    /// How many records.
    pub records: u64,
    /// The log_offset of the first of them.
    pub first_log_offset: LogOffset,
    /// When the first of them was appended, in microseconds since 1970.
    pub first_unix_micros: i64,
}

impl Backlog {
    /// A backlog, for a backend that you write.
    #[must_use]
    pub fn new(stream: StreamId, records: u64, first_log_offset: LogOffset, first_unix_micros: i64) -> Self {
        Backlog { stream, records, first_log_offset, first_unix_micros }
    }
}

/// By names of cursors that were asked about: every stream with a record after the cursor of that name, and maybe
/// others.
pub(crate) type Unapplied = BTreeMap<String, HashSet<StreamId, foldhash::fast::RandomState>>;

impl Log {
    /// How many records of a stream the cursor `name` has not passed; without such a cursor, how
    /// many there are. Costs two look-ups. In a log opened for reading only, as of the newest
    /// checkpoint.
    #[must_use]
    pub fn backlog(&self, stream: StreamId, name: &str) -> u64 {
        let newest = self.known_stream(stream).map_or(0, |stats| stats.last_log_offset.0);
        newest.saturating_sub(self.state().core.metadata.passed(stream, name).log_offset)
    }

    /// The streams in which the cursor `name` has at least `at_least` records after it, sorted by
    /// id, each with the first of them. A stream without such a cursor counts with all it has. A first record that can't
    /// be read has time 0.
    ///
    /// Costs a read for each stream that is named. The first call for a name looks at every stream; so does each one in
    /// a log opened for reading only, and for more than 16 names.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub fn backlogs(&self, name: &str, at_least: u64) -> Result<Vec<Backlog>> {
        self.state().core.check_open()?;
        let mut found = Vec::new();
        for stream in self.unapplied(name) {
            found.extend(self.read_backlog(stream, name, at_least.max(1))?);
        }
        Ok(found)
    }

    /// What the cursor has not passed of a stream, if that is at least so many records.
    fn read_backlog(&self, stream: StreamId, name: &str, at_least: u64) -> Result<Option<Backlog>> {
        let passed = LogOffset(self.state().core.metadata.passed(stream, name).log_offset);
        let newest = self.known_stream(stream).map_or(LogOffset(0), |known| known.last_log_offset);
        if newest.0.saturating_sub(passed.0) < at_least {
            return Ok(None);
        }
        let mut reader = self.stream_reader(stream, passed.next()..)?;
        let (first, unix_micros) = loop {
            match reader.next_record() {
                // Purged meanwhile: what is left begins after that.
                Err(Error::Purged { .. }) => {}
                Err(Error::Closed) => return Err(Error::Closed),
                // Its consumer has to be told why it can't be read.
                Err(_) => break (passed.next(), 0),
                Ok(None) => return Ok(None),
                Ok(Some(first)) => break (first.log_offset, first.unix_micros),
            }
        };
        let records = newest.next().0.saturating_sub(first.0);
        Ok((records >= at_least).then(|| Backlog::new(stream, records, first, unix_micros)))
    }

    /// Every stream with a record after the cursor `name`, and maybe others, sorted.
    fn unapplied(&self, name: &str) -> Vec<StreamId> {
        if self.is_read_only() {
            return self.known_streams().into_iter().map(|known| known.stream).collect();
        }
        let log = self.state();
        let mut unapplied = log.core.metadata.unapplied();
        let grown = log.appender.lock().numbers.streams.take_grown().unwrap_or_default();
        for streams in unapplied.values_mut() {
            streams.extend(grown.iter().copied().map(StreamId::from_bytes));
        }
        if !unapplied.contains_key(name) {
            let all = log.appender.lock().numbers.streams.all();
            let all = all.into_iter().map(|(stream, _)| StreamId::from_bytes(stream));
            if unapplied.len() >= MAX_NAMES {
                return all.collect();
            }
            unapplied.insert(name.to_owned(), all.collect());
        }
        let Some(streams) = unapplied.get_mut(name) else { return Vec::new() };
        // What is on its way counts too: it will not be noted again.
        streams.retain(|stream| {
            newest_given_out(log, *stream) > log.core.metadata.passed(*stream, name).log_offset
        });
        let mut streams: Vec<_> = streams.iter().copied().collect();
        streams.sort_unstable();
        streams
    }
}
