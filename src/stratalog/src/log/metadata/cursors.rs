//! Durable positions of consumers, by stream and name.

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

/// The most cursors in a log: all of them are in memory.
const MAX_CURSORS: usize = 4 << 20;

/// The most names of cursors for which the streams with a backlog are kept. For others, every stream is looked at.
const MAX_INDEXED_CURSOR_NAMES: usize = 16;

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

    pub(crate) fn from_point(stream: StreamId, name: &str, point: Point) -> Self {
        Cursor {
            stream,
            name: name.to_owned(),
            seq_id: SeqId(point.seq),
            log_offset: LogOffset(point.log_offset),
        }
    }
}

/// Implements [`Log::advance_cursor`].
pub(crate) fn advance_cursor(log: &Log, stream: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
    let inner = log.inner();
    let metadata = &inner.metadata;
    check_cursor(inner, name, seq_id)?;
    let kept = metadata.lock_cursors_shared();
    if let Some(known) = metadata.cursor(stream, name) {
        move_forward(inner, stream, name, known, seq_id)?;
    } else {
        let _excluded = metadata.lock_purges();
        match metadata.cursor(stream, name) {
            Some(known) => move_forward(inner, stream, name, known, seq_id)?,
            None => make_cursor(inner, stream, name, seq_id)?,
        }
    }
    drop(kept);
    reclaim::reclaim_control_segments(inner);
    log.cursor(stream, name).ok_or_else(|| Error::CursorNotFound { stream, name: name.to_owned() })
}

/// Implements [`Log::rollback_cursor`].
pub(crate) fn rollback_cursor(log: &Log, stream: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
    let inner = log.inner();
    let metadata = &inner.metadata;
    check_cursor(inner, name, seq_id)?;
    let excluded = (metadata.lock_cursors_shared(), metadata.lock_purges());
    let no_cursor = || Error::CursorNotFound { stream, name: name.to_owned() };
    let known = metadata.cursor(stream, name).ok_or_else(no_cursor)?;
    if seq_id.0 > known.seq {
        return Err(Error::cursor_direction(stream, name, SeqId(known.seq), seq_id));
    }
    metadata.check_not_purged(stream, seq_id)?;
    if seq_id.0 < known.seq {
        let to = Point { seq: seq_id.0, log_offset: log_offset_at(inner, stream, seq_id)? };
        let rollback = Control::Rollback { stream, name: name.to_owned(), to };
        inner.appender.commit_control(inner, rollback)?;
        inner.appender.lock().sequencer.streams.mark_dirty(&stream);
    }
    let cursor = log.cursor(stream, name).ok_or_else(no_cursor);
    drop(excluded);
    reclaim::reclaim_control_segments(inner);
    cursor
}

/// Implements [`Log::drop_cursor`].
pub(crate) fn drop_cursor(log: &Log, stream: StreamId, name: &str) -> Result<bool> {
    let inner = log.inner();
    inner.appender.check_running()?;
    let excluded = inner.metadata.lock_cursors_exclusive();
    let known = inner.metadata.cursor(stream, name).is_some();
    if known {
        let drop = Control::Drop { stream, name: name.to_owned() };
        inner.appender.commit_control(inner, drop)?;
        inner.appender.lock().sequencer.streams.mark_dirty(&stream);
    }
    drop(excluded);
    reclaim::reclaim_control_segments(inner);
    Ok(known)
}

fn check_cursor(log: &LogInner, name: &str, seq_id: SeqId) -> Result<()> {
    log.appender.check_running()?;
    if name.is_empty() {
        return Err(Error::out_of_range("cursor", "a name", "an empty one"));
    }
    let (size, limit) = (name.len() as u64, MAX_CURSOR_NAME_BYTES as u64);
    if size > limit {
        return Err(Error::Limit { resource: Resource::CursorNameBytes, size, limit });
    }
    let newest = log.last_visible_seq();
    if seq_id.0 > newest {
        return Err(Error::NotCommitted { seq_id, committed: SeqId(newest) });
    }
    Ok(())
}

fn move_forward(log: &Arc<LogInner>, stream: StreamId, name: &str, known: Point, to: SeqId) -> Result<()> {
    if to.0 < known.seq {
        return Err(Error::cursor_direction(stream, name, SeqId(known.seq), to));
    }
    if to.0 == known.seq {
        return Ok(());
    }
    // Retention may have passed it.
    log.metadata.check_not_purged(stream, to)?;
    write_advance(log, stream, name, to)
}

fn make_cursor(log: &Arc<LogInner>, stream: StreamId, name: &str, to: SeqId) -> Result<()> {
    log.metadata.check_not_purged(stream, to)?;
    check_cursor_count(&log.metadata)?;
    write_advance(log, stream, name, to)
}

pub(crate) fn check_cursor_count(metadata: &Metadata) -> Result<()> {
    let count = metadata.read().cursor_count();
    if count >= MAX_CURSORS {
        return Err(Error::Limit {
            resource: Resource::Cursors,
            size: count as u64 + 1,
            limit: MAX_CURSORS as u64,
        });
    }
    Ok(())
}

fn write_advance(log: &Arc<LogInner>, stream: StreamId, name: &str, seq_id: SeqId) -> Result<()> {
    let to = Point { seq: seq_id.0, log_offset: log_offset_at(log, stream, seq_id)? };
    let advance = Control::Advance { stream, name: name.to_owned(), to };
    log.appender.commit_control(log, advance).map(drop)
}

/// The log_offset of a stream's last record up to a committed SeqId; 0 if it has none.
pub(crate) fn log_offset_at(log: &Arc<LogInner>, stream: StreamId, seq_id: SeqId) -> Result<u64> {
    let state = log.committed_stream(stream);
    let Some(state) = state.filter(|state| seq_id.0 >= state.first_seq) else { return Ok(0) };
    if seq_id.0 >= state.last_seq {
        return Ok(state.next_log_offset - 1);
    }
    let purged = log.metadata.purge_point(stream);
    if seq_id.0 <= purged.seq {
        return Ok(purged.log_offset);
    }
    let mut reader = Reader::for_stream_by_seq(Arc::clone(log), stream, &(seq_id.next()..));
    match reader.peek_position() {
        Ok(Some((_, log_offset))) => return Ok(log_offset - 1),
        Ok(None) | Err(Error::Corrupt(_) | Error::Gone { .. }) => {}
        Err(error) => return Err(error),
    }
    // Nothing good follows: the last good one up to there is found from the front. Too little is safe.
    let mut found = log.metadata.purge_point(stream).log_offset;
    let mut reader = Reader::for_stream(Arc::clone(log), stream, &..);
    loop {
        match reader.next_record() {
            Ok(Some(record)) if record.seq_id <= seq_id => found = record.log_offset.0,
            Ok(_) => return Ok(found),
            Err(Error::Corrupt(_) | Error::Gone { .. } | Error::Purged { .. }) => {}
            Err(error) => return Err(error),
        }
    }
}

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
pub(crate) type BacklogIndex = BTreeMap<String, HashSet<StreamId, foldhash::fast::RandomState>>;

/// Implements [`Log::backlogs`].
pub(crate) fn backlogs(log: &Log, name: &str, at_least: u64) -> Result<Vec<Backlog>> {
    log.inner().check_open()?;
    let mut found = Vec::new();
    for stream in unapplied(log, name) {
        found.extend(read_backlog(log, stream, name, at_least.max(1))?);
    }
    Ok(found)
}

/// What the cursor has not passed of a stream, if that is at least so many records.
fn read_backlog(log: &Log, stream: StreamId, name: &str, at_least: u64) -> Result<Option<Backlog>> {
    let passed = LogOffset(log.inner().metadata.consumed_point(stream, name).log_offset);
    let newest = log.cached_stream_stats(stream).map_or(LogOffset(0), |known| known.last_log_offset);
    if newest.0.saturating_sub(passed.0) < at_least {
        return Ok(None);
    }
    let mut reader = log.stream_reader(stream, passed.next()..)?;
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
fn unapplied(log: &Log, name: &str) -> Vec<StreamId> {
    if log.is_read_only() {
        return all_cached_stream_stats(log).into_iter().map(|known| known.stream).collect();
    }
    let inner = log.inner();
    let mut unapplied = inner.metadata.backlog_index();
    let grown = inner.appender.lock().sequencer.streams.take_dirty().unwrap_or_default();
    for streams in unapplied.values_mut() {
        streams.extend(grown.iter().copied());
    }
    if !unapplied.contains_key(name) {
        let all = inner.appender.lock().sequencer.streams.all();
        let all = all.into_iter().map(|(stream, _)| stream);
        if unapplied.len() >= MAX_INDEXED_CURSOR_NAMES {
            return all.collect();
        }
        unapplied.insert(name.to_owned(), all.collect());
    }
    let Some(streams) = unapplied.get_mut(name) else { return Vec::new() };
    // What is on its way counts too: it will not be noted again.
    streams.retain(|stream| {
        last_assigned_offset(inner, *stream) > inner.metadata.consumed_point(*stream, name).log_offset
    });
    let mut streams: Vec<_> = streams.iter().copied().collect();
    streams.sort_unstable();
    streams
}
