//! Durable positions of consumers, by stream and name.

use std::sync::Arc;

use crate::error::{Error, Result};
use crate::format::control::{Control, MAX_CURSOR_NAME_BYTES, Point};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::Log;
use crate::log::metadata::live::Metadata;
use crate::log::reader::Reader;
use crate::log::state::LogState;

/// The most cursors in a log: all of them are in memory.
const MAX_CURSORS: usize = 4 << 20;

/// How far a consumer has applied a stream: everything up to `seq_id`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cursor {
    /// The stream.
    pub stream: StreamId,
    /// Its name, unique in the stream.
    pub name: String,
    /// Where it stands; 0 is before the first record.
    pub seq_id: SeqId,
    /// The log_offset of the stream's last record up to there; 0 if there is none.
    pub log_offset: LogOffset,
}

impl Cursor {
    /// A cursor, for a backend that you write. To move one, see [`Log::advance_cursor`].
    #[must_use]
    pub fn new(stream: StreamId, name: impl Into<String>, seq_id: SeqId, log_offset: LogOffset) -> Self {
        Cursor { stream, name: name.into(), seq_id, log_offset }
    }

    fn of(stream: StreamId, name: &str, point: Point) -> Self {
        Cursor {
            stream,
            name: name.to_owned(),
            seq_id: SeqId(point.seq),
            log_offset: LogOffset(point.log_offset),
        }
    }
}

impl Log {
    /// Says that the consumer `name` has applied everything of a stream up to `seq_id`; makes the
    /// cursor if it is new. Returns when that is as durable as an append would be, so many calls
    /// share one sync. Nothing is written if it stands there already.
    ///
    /// # Errors
    /// [`Error::NotCommitted`] if `seq_id` is not committed yet; [`Error::CursorDirection`] if it is before
    /// the cursor (see [`rollback_cursor`](Log::rollback_cursor)); [`Error::OutOfRange`] for an empty name;
    /// [`Error::Limit`] for a name
    /// over 255 bytes; [`Error::Purged`] for a place below the purge point, for a new cursor or one that retention
    /// passed; and as [`append`](Log::append).
    pub fn advance_cursor(&self, stream: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
        let log = self.state();
        let metadata = &log.core.metadata;
        check_cursor(log, name, seq_id)?;
        let kept = metadata.keep_cursors();
        if let Some(known) = metadata.cursor(stream, name) {
            move_forward(log, stream, name, known, seq_id)?;
        } else {
            let _excluded = metadata.exclude_cursors_and_purges();
            match metadata.cursor(stream, name) {
                Some(known) => move_forward(log, stream, name, known, seq_id)?,
                None => make_cursor(log, stream, name, seq_id)?,
            }
        }
        drop(kept);
        log.free_control_segments();
        self.cursor(stream, name).ok_or_else(|| Error::NoCursor { stream, name: name.to_owned() })
    }

    /// Sets a cursor back, so that its consumer gets the records after `seq_id` again.
    ///
    /// # Errors
    /// [`Error::NoCursor`], [`Error::Purged`] below the purge point, [`Error::CursorDirection`] if `seq_id` is
    /// after the cursor; and as [`append`](Log::append).
    pub fn rollback_cursor(&self, stream: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
        let log = self.state();
        let metadata = &log.core.metadata;
        check_cursor(log, name, seq_id)?;
        let excluded = (metadata.keep_cursors(), metadata.exclude_cursors_and_purges());
        let no_cursor = || Error::NoCursor { stream, name: name.to_owned() };
        let known = metadata.cursor(stream, name).ok_or_else(no_cursor)?;
        if seq_id.0 > known.seq {
            return Err(Error::cursor_direction(stream, name, SeqId(known.seq), seq_id));
        }
        metadata.check_unpurged(stream, seq_id)?;
        if seq_id.0 < known.seq {
            let to = Point { seq: seq_id.0, log_offset: log_offset_at(log, stream, seq_id)? };
            let rollback = Control::Rollback { stream: *stream.as_bytes(), name: name.to_owned(), to };
            log.appender.control(&log.core, rollback)?;
            log.appender.lock().numbers.streams.note_grown(stream.as_bytes());
        }
        let cursor = self.cursor(stream, name).ok_or_else(no_cursor);
        drop(excluded);
        log.free_control_segments();
        cursor
    }

    /// Drops a cursor, which then holds up no purge any more; false if there was none.
    ///
    /// # Errors
    /// As [`append`](Log::append).
    pub fn drop_cursor(&self, stream: StreamId, name: &str) -> Result<bool> {
        let log = self.state();
        log.appender.check_running()?;
        let excluded = log.core.metadata.exclude_cursor_moves();
        let known = log.core.metadata.cursor(stream, name).is_some();
        if known {
            let drop = Control::Drop { stream: *stream.as_bytes(), name: name.to_owned() };
            log.appender.control(&log.core, drop)?;
            log.appender.lock().numbers.streams.note_grown(stream.as_bytes());
        }
        drop(excluded);
        log.free_control_segments();
        Ok(known)
    }

    /// A cursor, if it exists.
    #[must_use]
    pub fn cursor(&self, stream: StreamId, name: &str) -> Option<Cursor> {
        self.state().core.metadata.cursor(stream, name).map(|point| Cursor::of(stream, name, point))
    }

    /// The cursors of a stream, by name.
    #[must_use]
    pub fn cursors_of(&self, stream: StreamId) -> Vec<Cursor> {
        let state = self.state().core.metadata.read();
        state.cursors_of(stream.as_bytes()).map(|(name, point)| Cursor::of(stream, name, point)).collect()
    }

    /// Every cursor, by stream and name.
    #[must_use]
    pub fn cursors(&self) -> Vec<Cursor> {
        let state = self.state().core.metadata.read();
        let all = state.cursors().filter(|(stream, ..)| stream != StreamId::NAMES.as_bytes());
        all.map(|(stream, name, point)| Cursor::of(StreamId::from_bytes(stream), name, point)).collect()
    }
}

fn check_cursor(log: &LogState, name: &str, seq_id: SeqId) -> Result<()> {
    log.appender.check_running()?;
    if name.is_empty() {
        return Err(Error::out_of_range("cursor", "a name", "an empty one"));
    }
    let (size, limit) = (name.len() as u64, MAX_CURSOR_NAME_BYTES as u64);
    if size > limit {
        return Err(Error::Limit { what: "bytes of a cursor's name", size, limit });
    }
    let newest = log.core.newest();
    if seq_id.0 > newest {
        return Err(Error::NotCommitted { what: "cursor", seq_id, committed: SeqId(newest) });
    }
    Ok(())
}

fn move_forward(log: &Arc<LogState>, stream: StreamId, name: &str, known: Point, to: SeqId) -> Result<()> {
    if to.0 < known.seq {
        return Err(Error::cursor_direction(stream, name, SeqId(known.seq), to));
    }
    if to.0 == known.seq {
        return Ok(());
    }
    // Retention may have passed it.
    log.core.metadata.check_unpurged(stream, to)?;
    write_advance(log, stream, name, to)
}

fn make_cursor(log: &Arc<LogState>, stream: StreamId, name: &str, to: SeqId) -> Result<()> {
    log.core.metadata.check_unpurged(stream, to)?;
    check_cursor_count(&log.core.metadata)?;
    write_advance(log, stream, name, to)
}

pub(crate) fn check_cursor_count(metadata: &Metadata) -> Result<()> {
    let count = metadata.read().cursor_count();
    if count >= MAX_CURSORS {
        return Err(Error::Limit { what: "cursors", size: count as u64 + 1, limit: MAX_CURSORS as u64 });
    }
    Ok(())
}

fn write_advance(log: &Arc<LogState>, stream: StreamId, name: &str, seq_id: SeqId) -> Result<()> {
    let to = Point { seq: seq_id.0, log_offset: log_offset_at(log, stream, seq_id)? };
    let advance = Control::Advance { stream: *stream.as_bytes(), name: name.to_owned(), to };
    log.appender.control(&log.core, advance).map(drop)
}

/// The log_offset of a stream's last record up to a committed SeqId; 0 if it has none.
pub(crate) fn log_offset_at(log: &Arc<LogState>, stream: StreamId, seq_id: SeqId) -> Result<u64> {
    let state = log.stream(stream);
    let Some(state) = state.filter(|state| seq_id.0 >= state.first_seq) else { return Ok(0) };
    if seq_id.0 >= state.last_seq {
        return Ok(state.next_log_offset - 1);
    }
    let purged = log.core.metadata.purged(stream);
    if seq_id.0 <= purged.seq {
        return Ok(purged.log_offset);
    }
    let mut reader = Reader::of_stream_by_seq(Arc::clone(log), stream, &(seq_id.next()..));
    match reader.next_numbers() {
        Ok(Some((_, log_offset))) => return Ok(log_offset - 1),
        Ok(None) | Err(Error::Corrupt(_) | Error::Gone { .. }) => {}
        Err(error) => return Err(error),
    }
    // Nothing good follows: the last good one up to there is found from the front. Too little is safe.
    let mut found = log.core.metadata.purged(stream).log_offset;
    let mut reader = Reader::of_stream(Arc::clone(log), stream, &..);
    loop {
        match reader.next_record() {
            Ok(Some(record)) if record.seq_id <= seq_id => found = record.log_offset.0,
            Ok(_) => return Ok(found),
            Err(Error::Corrupt(_) | Error::Gone { .. } | Error::Purged { .. }) => {}
            Err(error) => return Err(error),
        }
    }
}
