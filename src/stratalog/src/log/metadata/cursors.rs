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
use crate::log::metadata::claims::{Claims, CursorStore};
use crate::log::metadata::purge::{PurgePoint, last_assigned_offset};
use crate::log::read::reader::Reader;
use crate::sync::atomic::{AtomicU32, Ordering};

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

/// A cursor, which may be missing, and its generation. See [`Ingest::update_cursor`].
///
/// [`Ingest::update_cursor`]: crate::ingest::Ingest::update_cursor
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CursorState {
    /// The cursor, if it exists.
    pub cursor: Option<Cursor>,
    /// An opaque number that changes when the cursor is rolled back or removed, or its stream is deleted.
    ///
    /// Creating or advancing the cursor preserves it, as does a restart. While the cursor is missing, it may
    /// also change for other reasons.
    pub generation: u64,
}

/// A change to a cursor. See [`Ingest::update_cursor`](crate::ingest::Ingest::update_cursor).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CursorUpdate {
    /// Moves the cursor forward, creating it if necessary.
    Advance(SeqId),
    /// Moves the cursor back and starts a new generation, even if it is already at that SeqId.
    Rollback(SeqId),
    /// Removes the cursor and starts a new generation, even if it does not exist.
    Drop,
}

/// Assigns generations, and holds those of the cursors that do not exist.
///
/// A cursor's own generation is stored in its control records. Missing cursors need no tombstones, because
/// their generation may change at any time, provided that it never returns to an earlier value. They share a
/// fixed number of slots, which change on every removal and whenever the log is reopened after a write.
///
/// Generations change only under the exclusive cursor lock.
#[derive(Debug)]
pub(crate) struct Generations {
    latest: AtomicU32,
    missing: Box<[AtomicU32]>,
}

impl Generations {
    const SLOTS: usize = 251;

    pub(crate) fn new(next_seq: u64) -> Self {
        // Multiplying by 2^32 divided by the golden ratio puts the sessions of a log far apart.
        let first = (next_seq.saturating_sub(1) as u32).wrapping_mul(0x9e37_79b9);
        let missing = (0..Self::SLOTS).map(|_| AtomicU32::new(first)).collect();
        Generations { latest: AtomicU32::new(first), missing }
    }

    /// Returns the generation with which a cursor of `stream` would be created now.
    pub(crate) fn of_missing(&self, stream: StreamId) -> u32 {
        self.slot(stream).load(Ordering::SeqCst)
    }

    /// Changes the generation of the stream's missing cursors. Must precede the removal of any cursor.
    pub(crate) fn renew_missing(&self, stream: StreamId) {
        self.slot(stream).store(self.next(), Ordering::SeqCst);
    }

    fn next(&self) -> u32 {
        self.latest.fetch_add(1, Ordering::SeqCst).wrapping_add(1)
    }

    fn slot(&self, stream: StreamId) -> &AtomicU32 {
        &self.missing[(u128::from_be_bytes(*stream.as_bytes()) % Self::SLOTS as u128) as usize]
    }
}

impl CursorStore for Log {
    fn claims(&self) -> &Claims {
        &self.inner().metadata.claims
    }

    fn cursor_state(&self, stream: StreamId, name: &str) -> Result<CursorState> {
        let (point, generation) = read_cursor(&self.inner().metadata, stream, name);
        let cursor = point.map(|point| Cursor::from_point(stream, name, point));
        Ok(CursorState { cursor, generation: generation.into() })
    }

    fn update_cursor(
        &self,
        stream: StreamId,
        name: &str,
        update: CursorUpdate,
        generation: u64,
    ) -> Result<CursorState> {
        let inner = self.inner();
        let (point, generation) = match update {
            CursorUpdate::Advance(seq_id) => advance(inner, stream, name, seq_id, generation),
            CursorUpdate::Rollback(seq_id) => rollback(inner, stream, name, seq_id, generation),
            CursorUpdate::Drop => remove(inner, stream, name, generation),
        }?;
        reclaim::reclaim_control_segments(inner);
        let cursor = point.map(|point| Cursor::from_point(stream, name, point));
        Ok(CursorState { cursor, generation: generation.into() })
    }

    fn purge_point(&self, stream: StreamId) -> Result<Option<PurgePoint>> {
        Ok(Log::purge_point(self, stream))
    }
}

/// A cursor's position, if it exists, and its generation.
type Stored = (Option<Point>, u32);

fn read_cursor(metadata: &Metadata, stream: StreamId, name: &str) -> Stored {
    let state = metadata.read();
    let generation = state.cursor_generation(&stream, name);
    (state.cursor(&stream, name), generation.unwrap_or_else(|| metadata.generations.of_missing(stream)))
}

/// Reads a cursor, which must have the `expected` generation. The caller must hold the cursor lock.
fn check_generation(metadata: &Metadata, stream: StreamId, name: &str, expected: u64) -> Result<Stored> {
    let (point, generation) = read_cursor(metadata, stream, name);
    if u64::from(generation) == expected {
        Ok((point, generation))
    } else {
        Err(Error::cursor_reset(stream, name))
    }
}

fn advance(log: &Arc<LogInner>, stream: StreamId, name: &str, to: SeqId, expected: u64) -> Result<Stored> {
    let metadata = &log.metadata;
    check_cursor_update(log, name, to)?;
    let _cursor_guard = metadata.lock_cursors_shared();
    let (current, generation) = check_generation(metadata, stream, name, expected)?;
    // A concurrent purge must not miss a new cursor. Read it again after taking the lock.
    let _purge_guard = current.is_none().then(|| metadata.lock_purges());
    match metadata.cursor(stream, name) {
        Some(current) if to.0 < current.seq => {
            return Err(Error::cursor_direction(stream, name, SeqId(current.seq), to));
        }
        Some(current) if to.0 == current.seq => return Ok((Some(current), generation)),
        Some(_) => {}
        None => check_cursor_count(metadata)?,
    }
    // Retention may have purged past the cursor.
    metadata.check_not_purged(stream, to)?;
    let to = Point { seq: to.0, log_offset: log_offset_at(log, stream, to)? };
    log.appender.commit_control(Control::Advance { stream, name: name.to_owned(), to, generation })?;
    Ok(read_cursor(metadata, stream, name))
}

fn rollback(log: &Arc<LogInner>, stream: StreamId, name: &str, to: SeqId, expected: u64) -> Result<Stored> {
    let metadata = &log.metadata;
    check_cursor_update(log, name, to)?;
    let _guards = (metadata.lock_cursors_exclusive(), metadata.lock_purges());
    let (current, _) = check_generation(metadata, stream, name, expected)?;
    let current = current.ok_or_else(|| Error::CursorNotFound { stream, name: name.to_owned() })?;
    let to = if to.0 > current.seq {
        return Err(Error::cursor_direction(stream, name, SeqId(current.seq), to));
    } else if to.0 == current.seq {
        current
    } else {
        metadata.check_not_purged(stream, to)?;
        Point { seq: to.0, log_offset: log_offset_at(log, stream, to)? }
    };
    let generation = metadata.generations.next();
    log.appender.commit_control(Control::Rollback { stream, name: name.to_owned(), to, generation })?;
    log.appender.lock().sequencer.streams.mark_dirty(&stream);
    Ok((Some(to), generation))
}

fn remove(log: &LogInner, stream: StreamId, name: &str, expected: u64) -> Result<Stored> {
    let metadata = &log.metadata;
    log.appender.check_running()?;
    let _guard = metadata.lock_cursors_exclusive();
    let (current, _) = check_generation(metadata, stream, name, expected)?;
    metadata.generations.renew_missing(stream);
    if current.is_some() {
        log.appender.commit_control(Control::Drop { stream, name: name.to_owned() })?;
        log.appender.lock().sequencer.streams.mark_dirty(&stream);
    }
    Ok((current, metadata.generations.of_missing(stream)))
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

pub(crate) fn check_cursor_count(metadata: &Metadata) -> Result<()> {
    Resource::Cursors.check(metadata.read().cursor_count() + 1, MAX_CURSORS)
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
    let inner = log.inner();
    let mut index = inner.metadata.backlog_index();
    let dirty = inner.appender.lock().sequencer.streams.take_dirty();
    match dirty {
        Some(dirty) => index.values_mut().for_each(|streams| streams.extend(dirty.iter().copied())),
        // A follower has replaced its table.
        None => index.clear(),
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
