//! Reads the records of one collection or of all, on any backend.

mod coverage;
mod last_before;
mod merge;
mod pages;
mod read_ahead;
pub(crate) mod rows;

use std::ops::Bound;
use std::time::Duration;

use stratalog::ingest::Ingest;
use stratalog::{Error, Log, LogOffset, Reader, Record, SeqId, StreamName, WithForks};

use crate::collection::check_spelling;
use crate::error::CliError;
use crate::stop_signal::POLL_INTERVAL;
pub(crate) use coverage::Coverage;
pub(crate) use last_before::last_before;
use merge::Merge;

/// The first record to read.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Start {
    /// The oldest record that has not been purged.
    Oldest,
    SeqId(SeqId),
    /// A log offset, which requires a single collection.
    Offset(LogOffset),
    /// A time in microseconds since the Unix epoch.
    Time(i64),
    /// Starts the given number of records before the end.
    Last(u64),
}

impl Start {
    /// Returns whether this names a particular record. Zero stands for the oldest one.
    pub(crate) fn is_exact(self) -> bool {
        matches!(self, Start::SeqId(SeqId(1..)) | Start::Offset(LogOffset(1..)))
    }
}

/// A reader that can continue after it has reported purged or lost records.
pub(crate) struct RecordReader {
    source: Source,
    /// The number of leading records to skip.
    pub(crate) omit: u64,
    /// Whether the caller waits for new records, and so also for those that a crashed writer has left hidden.
    pub(crate) follows: bool,
}

enum Source {
    /// Scans the files, which also yields arbitrary payloads and continues after corruption.
    Local(Log, Box<WithForks>),
    Remote(Box<Merge>),
}

impl RecordReader {
    /// Opens a reader of `stream`, or of all collections, that stops after the SeqId `end`.
    pub(crate) fn open(
        log: &Ingest,
        stream: Option<&StreamName>,
        start: Start,
        end: Option<SeqId>,
    ) -> Result<Self, CliError> {
        stream.map_or(Ok(()), |stream| check_spelling(log, stream))?;
        if let Some(local) = log.log() {
            return Self::local(local, stream, start, end);
        }
        let merge = Box::new(Merge::new(log.clone(), stream.cloned(), start, end)?);
        let omit = if let Start::Last(count) = start { merge.unfetched().saturating_sub(count) } else { 0 };
        Ok(RecordReader { source: Source::Remote(merge), omit, follows: false })
    }

    fn local(
        log: &Log,
        stream: Option<&StreamName>,
        start: Start,
        end: Option<SeqId>,
    ) -> Result<Self, CliError> {
        let from_seq_id = |first: Option<SeqId>| {
            let [first, end] = [first, end].map(|seq_id| seq_id.map_or(Bound::Unbounded, Bound::Included));
            match stream {
                Some(stream) => log.stream(stream).read((first, end)),
                None => log.read((first, end)),
            }
        };
        let mut omit = 0;
        let reader = match (start, stream) {
            (Start::Oldest, Some(stream)) if end.is_none() => log.stream(stream).read(..),
            (Start::Offset(offset), Some(stream)) => log.stream(stream).read_offsets(offset..),
            (Start::Oldest | Start::Offset(_), _) => from_seq_id(None),
            (Start::SeqId(first), _) => from_seq_id(Some(first)),
            (Start::Time(time), Some(_)) => from_seq_id(Some(log.first_seq_id_since(time)?)),
            (Start::Time(time), None) => {
                from_seq_id(Some(log.first_seq_id_since(time)?)).map(Reader::skip_purged)
            }
            (Start::Last(count), Some(stream)) => {
                let purged = log.stream(stream).purge_point().map_or(0, |point| point.log_offset.0);
                let last = log.stream(stream).stats().map_or(purged, |stats| stats.last_log_offset.0);
                log.stream(stream).read_offsets(LogOffset(last.saturating_sub(count)).next()..)
            }
            (Start::Last(count), None) => {
                let (first, records) = last_records(log, count)?;
                omit = records.saturating_sub(count);
                from_seq_id(Some(first)).map(Reader::skip_purged)
            }
        };
        Ok(RecordReader {
            source: Source::Local(log.clone(), Box::new(reader?.with_forks())),
            omit,
            follows: false,
        })
    }

    /// Returns the next record, or `None` after the last one that is known to be committed.
    pub(crate) fn next_record(&mut self) -> stratalog::Result<Option<Record>> {
        loop {
            let record = match &mut self.source {
                Source::Local(_, reader) if self.follows => reader.wait_record(Duration::ZERO)?,
                Source::Local(_, reader) => reader.next_record()?,
                Source::Remote(merge) => merge.next_record()?,
            };
            if record.is_none() || self.omit == 0 {
                self.omit = 0;
                return Ok(record);
            }
            self.omit -= 1;
        }
    }

    /// Waits briefly for a new record. Call this after [`Self::next_record`] has returned `None`.
    pub(crate) fn wait_record(&mut self) -> stratalog::Result<Option<Record>> {
        match &mut self.source {
            Source::Local(_, reader) => reader.wait_record(Some(POLL_INTERVAL)),
            Source::Remote(merge) => merge.wait_record(),
        }
    }

    /// Returns the SeqId up to which a reader of one collection can read without waiting.
    pub(crate) fn committed(&self) -> SeqId {
        match &self.source {
            Source::Local(log, _) => log.committed(),
            Source::Remote(merge) => merge.committed,
        }
    }

    /// Returns whether the reader is known to have passed its last SeqId.
    pub(crate) fn is_finished(&self) -> bool {
        matches!(&self.source, Source::Local(_, reader) if reader.is_finished())
    }
}

/// Returns whether `error` reports records that are missing but were not purged, as after a repair.
pub(crate) fn is_lost(error: &Error) -> bool {
    matches!(error, Error::Gone { .. })
}

/// Returns whether two errors report the same unreadable records, which means that the reader cannot get past them.
pub(crate) fn is_same_gap(a: &Error, b: &Error) -> bool {
    match (a, b) {
        (Error::Corrupt(a), Error::Corrupt(b)) => a == b,
        (Error::Gone { first, next }, Error::Gone { first: other_first, next: other_next }) => {
            first == other_first && next == other_next
        }
        (Error::Purged { stream, seq_id, .. }, Error::Purged { stream: other, seq_id: other_seq_id, .. }) => {
            stream.id() == other.id() && seq_id == other_seq_id
        }
        _ => false,
    }
}

/// Finds a suffix of the log with at least `lines` records, or the whole log, and returns its first SeqId
/// and length. Records must be counted, because control records consume SeqIds and forks share them.
fn last_records(log: &Log, lines: u64) -> Result<(SeqId, u64), CliError> {
    let mut before = log.committed();
    let mut window = lines;
    let mut records = 0;
    while records < lines && before > SeqId(0) {
        let last = before;
        before = SeqId(last.0.saturating_sub(window));
        if let Err(Error::Diverged { previous, .. }) = log.check_position(before) {
            before = previous;
        } else {
            window = window.saturating_mul(2);
        }
        records += count(log, before.next(), last)?;
    }
    Ok((before.next(), records))
}

/// Counts the records from `first` to `last`.
fn count(log: &Log, first: SeqId, last: SeqId) -> Result<u64, CliError> {
    let mut records = 0;
    for record in log.read(first..=last)?.skip_purged().with_forks() {
        match record {
            Ok(_) => records += 1,
            // The corruption is reported later, when the records are printed.
            Err(error) if error.is_corruption() => break,
            Err(Error::Gone { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(records)
}
