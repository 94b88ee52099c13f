//! The read path. This file has the record types and lookups by SeqId or timestamp.

pub(crate) mod follower;
pub(crate) mod reader;

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::format::control::Point;
use crate::format::frame::Kind;
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::Log;
use crate::log::inner::LogInner;
use crate::log::recovery::rule::ScanMode;
use crate::segment::{Frame, OpenSegment, Segment, View, search_first};

/// One committed record.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record {
    /// Its place in the log.
    pub seq_id: SeqId,
    /// Its stream.
    pub stream: StreamId,
    /// Its place in the stream.
    pub log_offset: LogOffset,
    /// When its batch was appended, in microseconds since 1970; never decreases.
    pub unix_micros: i64,
    /// What was appended: not copied, the segment stays mapped while this is held.
    pub payload: Bytes,
}

impl Record {
    /// A record, for a backend that you write.
    #[must_use]
    pub const fn new(
        seq_id: SeqId,
        stream: StreamId,
        log_offset: LogOffset,
        unix_micros: i64,
        payload: Bytes,
    ) -> Self {
        Record { seq_id, stream, log_offset, unix_micros, payload }
    }
}

/// One committed record, borrowed from the [`Reader`](super::Reader) that stands at it: see
/// [`next_ref`](super::Reader::next_ref).
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct RecordRef<'a> {
    /// Its place in the log.
    pub seq_id: SeqId,
    /// Its stream.
    pub stream: StreamId,
    /// Its place in the stream.
    pub log_offset: LogOffset,
    /// When its batch was appended, in microseconds since 1970; never decreases.
    pub unix_micros: i64,
    /// What was appended: not copied, and good until the reader moves on.
    pub payload: &'a [u8],
    view: &'a View,
}

impl<'a> RecordRef<'a> {
    /// Record `k` of a frame in `view`.
    #[inline]
    pub(crate) fn new(view: &'a View, frame: &Frame, k: usize, payload: &'a [u8]) -> Self {
        let header = &frame.header;
        RecordRef {
            seq_id: SeqId(header.first_seq + k as u64),
            stream: header.stream,
            log_offset: LogOffset(header.first_log_offset + k as u64),
            unix_micros: header.unix_micros,
            payload,
            view,
        }
    }

    /// The record to keep. Nothing is copied: it shares the map of its segment.
    #[must_use]
    pub fn to_record(&self) -> Record {
        Record {
            seq_id: self.seq_id,
            stream: self.stream,
            log_offset: self.log_offset,
            unix_micros: self.unix_micros,
            payload: self.view.share(self.payload),
        }
    }
}

impl PartialEq<Record> for RecordRef<'_> {
    fn eq(&self, other: &Record) -> bool {
        (self.seq_id, self.stream, self.log_offset) == (other.seq_id, other.stream, other.log_offset)
            && self.unix_micros == other.unix_micros
            && *self.payload == *other.payload
    }
}

impl fmt::Debug for RecordRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordRef")
            .field("seq_id", &self.seq_id)
            .field("stream", &self.stream)
            .field("log_offset", &self.log_offset)
            .field("unix_micros", &self.unix_micros)
            .field("payload", &self.payload)
            .finish()
    }
}

pub(crate) fn read_record(log: &LogInner, seq_id: SeqId) -> Result<Option<Record>> {
    let segments = log.segments();
    let k = segments.partition_point(|segment| segment.base() <= seq_id.0);
    let Some(segment) = k.checked_sub(1).and_then(|k| segments.get(k)) else {
        let first = segments.first().map_or(1, |segment| segment.base());
        let purged = seq_id.0 > 0 && seq_id.0 < first;
        return if purged { Err(Error::Gone { first: seq_id, next: SeqId(first) }) } else { Ok(None) };
    };
    if !segment.has_records_from(seq_id.0) {
        let next = segments.get(k).map(|next| SeqId(next.base()));
        return next.map_or(Ok(None), |next| Err(Error::Gone { first: seq_id, next }));
    }
    if segment.is_freed() {
        return Err(Error::Gone { first: seq_id, next: SeqId(segment.end_seq()) });
    }
    let open = match segment.open() {
        Err(error) if error.is_not_found() && is_freed(log, segment)? => {
            return Err(Error::Gone { first: seq_id, next: SeqId(segment.end_seq()) });
        }
        // It became a part of the one before it.
        Err(error) if error.is_not_found() && log.is_replaced(segment)? => return read_record(log, seq_id),
        open => open?,
    };
    let mut view = View::random_access();
    let frame = open.find_frame(&mut view, seq_id.0)?;
    let header = &frame.header;
    let stream = header.stream;
    if header.kind != Kind::Batch {
        return Ok(None);
    }
    let metadata = &log.metadata;
    let purged = if metadata.purge_epoch() == 0 { Point::default() } else { metadata.purge_point(stream) };
    if seq_id.0 <= purged.seq {
        return Err(metadata.purged_error(stream, purged));
    }
    let k = seq_id.0 - header.first_seq;
    let (start, len) = view
        .nth_record(&frame, k as usize)
        .map_err(|invalid| invalid.in_file(segment.name(), frame.position))?;
    Ok(Some(Record {
        seq_id,
        stream,
        log_offset: LogOffset(header.first_log_offset + k),
        unix_micros: header.unix_micros,
        payload: view.into_slice(&frame, start, len),
    }))
}

/// Implements [`Log::first_seq_id_since`].
pub(crate) fn first_seq_id_since(log: &Log, unix_micros: i64) -> Result<SeqId> {
    let inner = log.inner();
    inner.check_open()?;
    // What is committed after this is later.
    let due = log.committed().next();
    let found = search(inner, unix_micros, u64::MAX, |segment| {
        let mut first_live = None;
        segment.batch_since(unix_micros, |header| {
            first_live = inner.metadata.read().live_ranges(&header.stream).first_live_in(header);
            first_live.is_some()
        })?;
        Ok(first_live)
    })?;
    Ok(found.map_or(due, SeqId))
}

/// Implements [`Log::first_log_offset_since`].
pub(crate) fn first_log_offset_since(log: &Log, stream: StreamId, unix_micros: i64) -> Result<LogOffset> {
    let inner = log.inner();
    inner.check_open()?;
    let known = if log.is_read_only() { None } else { Some(log.cached_stream_stats(stream)) };
    let last_seq = known.map_or(u64::MAX, |known| known.map_or(0, |known| known.last_seq_id.0));
    let mut after = inner.metadata.purge_point(stream).log_offset;
    let found = loop {
        // A fork has some of its records in frames of others. Those are older.
        let part = inner.metadata.part(stream, after + 1);
        let found = search(inner, unix_micros, part.upto.seq.min(last_seq), |segment| {
            segment.log_offset_since(&part.stream, unix_micros, after)
        })?;
        let found = found.filter(|found| *found <= part.upto.log_offset);
        if found.is_some() || part.upto == Point::MAX {
            break found;
        }
        after = part.upto.log_offset;
    };
    match (found, known) {
        (Some(found), _) => Ok(LogOffset(found)),
        (None, Some(known)) => Ok(known.map_or(LogOffset(1), |known| known.last_log_offset.next())),
        (None, None) => Ok(log.stream(stream)?.map_or(LogOffset(1), |known| known.last_log_offset.next())),
    }
}

/// The first SeqId of the first batch that was appended at `unix_micros` or later, purged or not.
pub(crate) fn first_batch_since(log: &LogInner, unix_micros: i64) -> Result<Option<u64>> {
    let first = |segment: &OpenSegment| segment.batch_since(unix_micros, |_| true);
    Ok(search(log, unix_micros, u64::MAX, first)?.map(|batch| batch.header.first_seq))
}

/// Looks into the segments that may hold what was appended at `unix_micros` or later, up to SeqId `last_seq`. None of
/// them stays open for it.
fn search<T>(
    log: &LogInner,
    unix_micros: i64,
    last_seq: u64,
    find: impl Fn(&OpenSegment) -> Result<Option<T>>,
) -> Result<Option<T>> {
    loop {
        let segments = log.segments();
        match search_in(log, &segments, unix_micros, last_seq, &find) {
            // One of them has become a part of another.
            Err(error) if error.is_not_found() && log.any_replaced(&segments)? => {}
            found => return found,
        }
    }
}

fn search_in<T>(
    log: &LogInner,
    segments: &[Arc<Segment>],
    unix_micros: i64,
    last_seq: u64,
    find: impl Fn(&OpenSegment) -> Result<Option<T>>,
) -> Result<Option<T>> {
    let begins_late = |k: usize| {
        let Some(segment) = segments.get(k) else { return Ok(None) };
        let time = skip_unreadable(log, segment, segment.first_time())?;
        Ok(time.map(|first| first >= unix_micros))
    };
    // The last one that begins before may hold it too.
    let first = search_first(segments.len(), begins_late)?.saturating_sub(1);
    for segment in segments.iter().skip(first).take_while(|segment| segment.base() <= last_seq) {
        let found = skip_unreadable(log, segment, segment.open_uncached().and_then(|open| find(&open)))?;
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// Nothing is found in a segment that was freed, or whose file is not what its name says.
pub(crate) fn skip_unreadable<T>(
    log: &LogInner,
    segment: &Segment,
    found: Result<Option<T>>,
) -> Result<Option<T>> {
    match found {
        Err(Error::Corrupt(_) | Error::UnsupportedVersion { .. }) => Ok(None),
        Err(error) if error.is_not_found() && is_freed(log, segment)? => Ok(None),
        found => found,
    }
}

/// The file of a segment is not there: whether that is as it should be.
pub(crate) fn is_freed(log: &LogInner, segment: &Segment) -> Result<bool> {
    if !segment.is_freed() {
        // Beside a writer, the news may not have come here yet.
        log.refresh(ScanMode::Poll)?;
    }
    // The list may hold another one of the same file by now.
    Ok(segment.is_freed() || log.metadata.read().is_freed(segment.base()))
}
