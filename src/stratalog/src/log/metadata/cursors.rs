//! Cursors, which store the positions of consumers, and their backlogs.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use crate::error::{Error, Resource, Result};
use crate::format::control::{Control, MAX_CURSOR_NAME_BYTES, Point};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::Log;
use crate::log::inner::LogInner;
use crate::log::maintenance::reclaim;
use crate::log::metadata::Metadata;
use crate::log::metadata::purge::last_assigned_offset;
use crate::log::read::reader::Reader;
use crate::log::stats::all_cached_stream_stats;

/// The maximum number of cursors in a log. All cursors are held in memory.
pub(crate) const MAX_CURSORS: usize = 4 << 20;

/// The maximum number of names in the [`BacklogIndex`]. Queries for other names scan all streams.
const MAX_INDEXED_CURSOR_NAMES: usize = 16;

/// The stored position of a consumer in a stream. See [`Log::advance_cursor`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cursor {
    /// The stream being consumed.
    pub stream: StreamId,
    /// The cursor's name, which is unique within the stream.
    pub name: String,
    /// The SeqId up to which the consumer has processed the stream (inclusive), or 0 at the start.
    pub seq_id: SeqId,
    /// The log offset of the stream's last record at or before `seq_id`, or 0 if there is none.
    pub log_offset: LogOffset,
}

impl Cursor {
    /// Creates a value for a custom backend to return. To store a cursor, use [`Log::advance_cursor`].
    #[must_use]
    pub fn new(stream: StreamId, name: impl Into<String>, seq_id: SeqId, log_offset: LogOffset) -> Self {
        Cursor { stream, name: name.into(), seq_id, log_offset }
    }

    pub(crate) fn from_point(stream: StreamId, name: &str, point: Point) -> Self {
        Cursor::new(stream, name, SeqId(point.seq), LogOffset(point.log_offset))
    }
}

/// Implements [`Log::advance_cursor`].
pub(crate) fn advance_cursor(log: &Log, stream: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
    let inner = log.inner();
    let metadata = &inner.metadata;
    check_cursor_update(inner, name, seq_id)?;
    let cursor_guard = metadata.lock_cursors_shared();
    if let Some(current) = metadata.cursor(stream, name) {
        move_forward(inner, stream, name, current, seq_id)?;
    } else {
        // A concurrent purge must not miss the new cursor. Check again after taking the lock.
        let _purge_guard = metadata.lock_purges();
        match metadata.cursor(stream, name) {
            Some(current) => move_forward(inner, stream, name, current, seq_id)?,
            None => create_cursor(inner, stream, name, seq_id)?,
        }
    }
    drop(cursor_guard);
    reclaim::reclaim_control_segments(inner);
    log.cursor(stream, name).ok_or_else(|| Error::CursorNotFound { stream, name: name.to_owned() })
}

/// Implements [`Log::rollback_cursor`].
pub(crate) fn rollback_cursor(log: &Log, stream: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
    let inner = log.inner();
    let metadata = &inner.metadata;
    check_cursor_update(inner, name, seq_id)?;
    let guard = (metadata.lock_cursors_shared(), metadata.lock_purges());
    let not_found = || Error::CursorNotFound { stream, name: name.to_owned() };
    let current = metadata.cursor(stream, name).ok_or_else(not_found)?;
    if seq_id.0 > current.seq {
        return Err(Error::cursor_direction(stream, name, SeqId(current.seq), seq_id));
    }
    metadata.check_not_purged(stream, seq_id)?;
    if seq_id.0 < current.seq {
        let to = Point { seq: seq_id.0, log_offset: log_offset_at(inner, stream, seq_id)? };
        let rollback = Control::Rollback { stream, name: name.to_owned(), to };
        inner.appender.commit_control(inner, rollback)?;
        inner.appender.lock().sequencer.streams.mark_dirty(&stream);
    }
    let cursor = log.cursor(stream, name).ok_or_else(not_found);
    drop(guard);
    reclaim::reclaim_control_segments(inner);
    cursor
}

/// Implements [`Log::drop_cursor`].
pub(crate) fn drop_cursor(log: &Log, stream: StreamId, name: &str) -> Result<bool> {
    let inner = log.inner();
    inner.appender.check_running()?;
    let guard = inner.metadata.lock_cursors_exclusive();
    let existed = inner.metadata.cursor(stream, name).is_some();
    if existed {
        inner.appender.commit_control(inner, Control::Drop { stream, name: name.to_owned() })?;
        inner.appender.lock().sequencer.streams.mark_dirty(&stream);
    }
    drop(guard);
    reclaim::reclaim_control_segments(inner);
    Ok(existed)
}

pub(crate) fn check_cursor_name(name: &str) -> Result<()> {
    if name.is_empty() {
        return Err(Error::out_of_range("cursor", "a name", "an empty string"));
    }
    Resource::CursorNameBytes.check(name.len(), MAX_CURSOR_NAME_BYTES)
}

fn check_cursor_update(log: &LogInner, name: &str, seq_id: SeqId) -> Result<()> {
    log.appender.check_running()?;
    check_cursor_name(name)?;
    let committed = SeqId(log.last_visible_seq());
    if seq_id > committed {
        return Err(Error::NotCommitted { seq_id, committed });
    }
    Ok(())
}

fn move_forward(log: &Arc<LogInner>, stream: StreamId, name: &str, current: Point, to: SeqId) -> Result<()> {
    if to.0 < current.seq {
        return Err(Error::cursor_direction(stream, name, SeqId(current.seq), to));
    }
    if to.0 == current.seq {
        return Ok(());
    }
    // Retention may have purged past the cursor.
    log.metadata.check_not_purged(stream, to)?;
    write_advance(log, stream, name, to)
}

fn create_cursor(log: &Arc<LogInner>, stream: StreamId, name: &str, to: SeqId) -> Result<()> {
    log.metadata.check_not_purged(stream, to)?;
    check_cursor_count(&log.metadata)?;
    write_advance(log, stream, name, to)
}

pub(crate) fn check_cursor_count(metadata: &Metadata) -> Result<()> {
    Resource::Cursors.check(metadata.read().cursor_count() + 1, MAX_CURSORS)
}

fn write_advance(log: &Arc<LogInner>, stream: StreamId, name: &str, seq_id: SeqId) -> Result<()> {
    let to = Point { seq: seq_id.0, log_offset: log_offset_at(log, stream, seq_id)? };
    let advance = Control::Advance { stream, name: name.to_owned(), to };
    log.appender.commit_control(log, advance).map(drop)
}

/// Returns the log offset of the stream's last record at or before a committed SeqId, or 0 if there is none.
pub(crate) fn log_offset_at(log: &Arc<LogInner>, stream: StreamId, seq_id: SeqId) -> Result<u64> {
    let state = log.committed_stream(stream);
    let Some(state) = state.filter(|state| seq_id.0 >= state.first_seq) else {
        // Once a fork has purged its inherited records, `first_seq` no longer covers them.
        let purged = log.metadata.purge_point(stream);
        return Ok(if seq_id.0 >= purged.seq { purged.log_offset } else { 0 });
    };
    if seq_id.0 >= state.last_seq {
        return Ok(state.next_log_offset - 1);
    }
    let purge_point = log.metadata.purge_point(stream);
    if seq_id.0 <= purge_point.seq {
        return Ok(purge_point.log_offset);
    }
    let mut reader = Reader::for_stream_by_seq(Arc::clone(log), stream, &(seq_id.next()..));
    match reader.peek_position() {
        Ok(Some((_, log_offset))) => return Ok(log_offset - 1),
        Ok(None) | Err(Error::Corrupt(_) | Error::Gone { .. }) => {}
        Err(error) => return Err(error),
    }
    // The next record is unreadable, so scan from the start instead. This may underestimate the offset, which
    // is safe because it never skips or purges an unprocessed record.
    let mut last_offset = log.metadata.purge_point(stream).log_offset;
    let mut reader = Reader::for_stream(Arc::clone(log), stream, &..);
    loop {
        match reader.next_record() {
            Ok(Some(record)) if record.seq_id <= seq_id => last_offset = record.log_offset.0,
            Ok(_) => return Ok(last_offset),
            Err(Error::Corrupt(_) | Error::Gone { .. } | Error::Purged { .. }) => {}
            Err(error) => return Err(error),
        }
    }
}

/// The records of a stream that a consumer has not processed yet. See [`Log::backlogs`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backlog {
    /// The stream ID.
    pub stream: StreamId,
    /// The number of unprocessed records.
    pub records: u64,
    /// The log offset of the first unprocessed record.
    pub first_log_offset: LogOffset,
    /// The timestamp of that record in microseconds since the Unix epoch, or 0 if the record is unreadable.
    pub first_unix_micros: i64,
}

impl Backlog {
    /// Creates a value for a custom backend to return.
    #[must_use]
    pub fn new(stream: StreamId, records: u64, first_log_offset: LogOffset, first_unix_micros: i64) -> Self {
        Backlog { stream, records, first_log_offset, first_unix_micros }
    }
}

/// Maps each queried cursor name to a superset of the streams that have records after that cursor.
pub(crate) type BacklogIndex = BTreeMap<String, HashSet<StreamId, foldhash::fast::RandomState>>;

/// Implements [`Log::backlogs`].
pub(crate) fn backlogs(log: &Log, name: &str, min_records: u64) -> Result<Vec<Backlog>> {
    log.inner().check_open()?;
    let mut backlogs = Vec::new();
    for stream in backlog_candidates(log, name) {
        backlogs.extend(read_backlog(log, stream, name, min_records.max(1))?);
    }
    Ok(backlogs)
}

/// Returns the backlog of a cursor if it has at least `min_records` records.
fn read_backlog(log: &Log, stream: StreamId, name: &str, min_records: u64) -> Result<Option<Backlog>> {
    let consumed = LogOffset(log.inner().metadata.consumed_point(stream, name).log_offset);
    let last_offset = log.cached_stream_stats(stream).map_or(LogOffset(0), |stats| stats.last_log_offset);
    if last_offset.0.saturating_sub(consumed.0) < min_records {
        return Ok(None);
    }
    let mut reader = log.stream_reader(stream, consumed.next()..)?;
    let (first_offset, unix_micros) = loop {
        match reader.next_record() {
            // After a concurrent purge, the reader resumes at the new purge point.
            Err(Error::Purged { .. }) => {}
            Err(Error::Closed) => return Err(Error::Closed),
            // Report the backlog anyway, so that the consumer reads the record and sees the error.
            Err(_) => break (consumed.next(), 0),
            Ok(None) => return Ok(None),
            Ok(Some(record)) => break (record.log_offset, record.unix_micros),
        }
    };
    let records = last_offset.next().0.saturating_sub(first_offset.0);
    Ok((records >= min_records).then(|| Backlog::new(stream, records, first_offset, unix_micros)))
}

/// Returns a sorted superset of the streams that have records after the cursor `name`.
fn backlog_candidates(log: &Log, name: &str) -> Vec<StreamId> {
    if log.is_read_only() {
        return all_cached_stream_stats(log).into_iter().map(|stats| stats.stream).collect();
    }
    let inner = log.inner();
    let mut index = inner.metadata.backlog_index();
    let dirty = inner.appender.lock().sequencer.streams.take_dirty().unwrap_or_default();
    for streams in index.values_mut() {
        streams.extend(dirty.iter().copied());
    }
    if !index.contains_key(name) {
        let states = inner.appender.lock().sequencer.streams.all();
        let ids = states.into_iter().map(|(stream, _)| stream);
        if index.len() >= MAX_INDEXED_CURSOR_NAMES {
            return ids.collect();
        }
        index.insert(name.to_owned(), ids.collect());
    }
    let Some(streams) = index.get_mut(name) else { return Vec::new() };
    // Include records in flight, because their stream is not marked dirty again when they commit.
    streams.retain(|stream| {
        last_assigned_offset(inner, *stream) > inner.metadata.consumed_point(*stream, name).log_offset
    });
    let mut streams: Vec<_> = streams.iter().copied().collect();
    streams.sort_unstable();
    streams
}
