//! The read path: record types, and lookups by SeqId or timestamp.

pub(crate) mod follower;
pub(crate) mod reader;
pub(crate) mod start;

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::format::control::Point;
use crate::format::frame::Kind;
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::Log;
use crate::log::inner::LogInner;
use crate::log::metadata::cursors;
use crate::log::read::reader::Reader;
use crate::segment::{Frame, OpenSegment, Segment, View, search_first};

/// A committed record.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record {
    /// The record's position in the log.
    pub seq_id: SeqId,
    /// The stream that contains the record.
    pub stream: StreamId,
    /// The record's position in its stream.
    pub log_offset: LogOffset,
    /// The time of the append, in microseconds since the Unix epoch. Timestamps never decrease, unless
    /// the log's clock is explicitly reset.
    pub unix_micros: i64,
    /// The record's data. It is not copied, so holding it keeps the segment mapped.
    pub payload: Bytes,
}

impl Record {
    /// Creates a record. This is intended for custom backends.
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

/// A committed record borrowed from a reader.
///
/// Returned by [`Reader::next_ref`](super::Reader::next_ref).
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct RecordRef<'a> {
    /// The record's position in the log.
    pub seq_id: SeqId,
    /// The stream that contains the record.
    pub stream: StreamId,
    /// The record's position in its stream.
    pub log_offset: LogOffset,
    /// The time of the append, in microseconds since the Unix epoch. Timestamps never decrease, unless
    /// the log's clock is explicitly reset.
    pub unix_micros: i64,
    /// The record's data, valid until the reader advances.
    pub payload: &'a [u8],
    view: &'a View,
}

impl<'a> RecordRef<'a> {
    /// Creates a reference to the record at `index` in `frame`.
    #[inline]
    pub(crate) fn new(view: &'a View, frame: &Frame, index: usize, payload: &'a [u8]) -> Self {
        let header = &frame.header;
        RecordRef {
            seq_id: SeqId(header.first_seq + index as u64),
            stream: header.stream,
            log_offset: LogOffset(header.first_log_offset + index as u64),
            unix_micros: header.unix_micros,
            payload,
            view,
        }
    }

    /// Returns an owned record, which shares the segment's memory map instead of copying the payload.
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

/// Implements [`Log::record`].
pub(crate) fn read_record(log: &LogInner, seq_id: SeqId) -> Result<Option<Record>> {
    let segments = log.segments();
    let index = segments.partition_point(|segment| segment.base() <= seq_id.0);
    let Some(segment) = index.checked_sub(1).and_then(|index| segments.get(index)) else {
        let first = segments.first().map_or(1, |segment| segment.base());
        let purged = seq_id.0 > 0 && seq_id.0 < first;
        return if purged { Err(Error::Gone { first: seq_id, next: SeqId(first) }) } else { Ok(None) };
    };
    if !segment.has_records_from(seq_id.0) {
        let next = segments.get(index).map(|next| SeqId(next.base()));
        return next.map_or(Ok(None), |next| Err(Error::Gone { first: seq_id, next }));
    }
    if segment.is_freed() {
        return Err(Error::Gone { first: seq_id, next: SeqId(segment.end_seq()) });
    }
    let open = match segment.open() {
        Err(error) if error.is_not_found() && is_freed(log, segment)? => {
            return Err(Error::Gone { first: seq_id, next: SeqId(segment.end_seq()) });
        }
        // Compaction merged the segment into its predecessor.
        Err(error) if error.is_not_found() && log.is_replaced(segment)? => return read_record(log, seq_id),
        open => open?,
    };
    log.load_purges_of(&open)?;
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
    let index = seq_id.0 - header.first_seq;
    let (start, len) = view
        .nth_record(&frame, index as usize)
        .map_err(|error| error.in_file(segment.name(), frame.position))?;
    Ok(Some(Record {
        seq_id,
        stream,
        log_offset: LogOffset(header.first_log_offset + index),
        unix_micros: header.unix_micros,
        payload: view.into_slice(&frame, start, len),
    }))
}

/// Implements [`Log::log_offset_at`].
pub(crate) fn log_offset_at(log: &Log, stream: StreamId, seq_id: SeqId) -> Result<LogOffset> {
    let committed = log.committed();
    if seq_id > committed {
        return Err(Error::NotCommitted { seq_id, committed });
    }
    cursors::log_offset_at(log.inner(), stream, seq_id).map(LogOffset)
}

/// Implements [`Log::seq_id_at`].
pub(crate) fn seq_id_at(log: &Log, stream: StreamId, mut offset: LogOffset) -> Result<Option<SeqId>> {
    log.inner().check_open()?;
    loop {
        let purge_point = log.inner().metadata.purge_point(stream);
        if offset.0 <= purge_point.log_offset {
            return Ok(Some(SeqId(purge_point.seq)));
        }
        match Reader::for_stream(Arc::clone(log.inner()), stream, &(offset..=offset)).peek_position() {
            // Callers advance cursors and purge up to the result, so it must never be too high.
            Err(Error::Corrupt(_) | Error::Gone { .. } | Error::Purged { .. }) => offset = offset.previous(),
            position => return Ok(position?.map(|(seq, _)| SeqId(seq))),
        }
    }
}

/// Implements [`Log::first_seq_id_since`].
pub(crate) fn first_seq_id_since(log: &Log, unix_micros: i64) -> Result<SeqId> {
    let inner = log.inner();
    inner.check_open()?;
    // Read the watermark first, so that the fallback cannot skip records committed during the search.
    let next_seq = log.committed().next();
    let result = search(inner, unix_micros, u64::MAX, |segment| {
        let mut first_live = None;
        segment.batch_since(unix_micros, |header| {
            first_live = inner.metadata.read().live_ranges(&header.stream).first_live_in(header);
            first_live.is_some()
        })?;
        Ok(first_live)
    })?;
    Ok(result.map_or(next_seq, SeqId))
}

/// Implements [`Log::first_log_offset_since`].
pub(crate) fn first_log_offset_since(log: &Log, stream: StreamId, unix_micros: i64) -> Result<LogOffset> {
    let inner = log.inner();
    inner.check_open()?;
    let stats = log.cached_stream_stats(stream);
    let last_seq = stats.map_or(0, |stats| stats.last_seq_id.0);
    let mut after = inner.metadata.purge_point(stream).log_offset;
    let result = loop {
        // A fork's inherited records are stored in its ancestors' frames. They are older, so they come first.
        let part = inner.metadata.part(stream, after + 1);
        let result = search(inner, unix_micros, part.upto.seq.min(last_seq), |segment| {
            segment.log_offset_since(&part.stream, unix_micros, after)
        })?;
        let result = result.filter(|offset| *offset <= part.upto.log_offset);
        if result.is_some() || part.upto == Point::MAX {
            break result;
        }
        after = part.upto.log_offset;
    };
    Ok(result.map_or_else(|| stats.map_or(LogOffset(1), |stats| stats.last_log_offset.next()), LogOffset))
}

/// Returns the SeqId of the first batch appended at or after `unix_micros`, including purged batches.
pub(crate) fn first_batch_since(log: &LogInner, unix_micros: i64) -> Result<Option<u64>> {
    let first = |segment: &OpenSegment| segment.batch_since(unix_micros, |_| true);
    Ok(search(log, unix_micros, u64::MAX, first)?.map(|batch| batch.header.first_seq))
}

/// Returns the first match of `find` in the segments that may have records appended at or after
/// `unix_micros`, up to SeqId `last_seq`. The search does not leave any segments open.
fn search<T>(
    log: &LogInner,
    unix_micros: i64,
    last_seq: u64,
    find: impl Fn(&OpenSegment) -> Result<Option<T>>,
) -> Result<Option<T>> {
    loop {
        let segments = log.segments();
        match search_in(log, &segments, unix_micros, last_seq, &find) {
            // Compaction merged one of the segments, so retry with the current list.
            Err(error) if error.is_not_found() && log.any_replaced(&segments)? => {}
            result => return result,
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
    let starts_at_or_after = |index: usize| {
        let Some(segment) = segments.get(index) else { return Ok(None) };
        let time = skip_unreadable(log, segment, segment.first_timestamp())?;
        Ok(time.map(|first| first >= unix_micros))
    };
    // The last segment that starts before the timestamp may also contain a match.
    let first = search_first(segments.len(), starts_at_or_after)?.saturating_sub(1);
    for segment in segments.iter().skip(first).take_while(|segment| segment.base() <= last_seq) {
        let result = skip_unreadable(log, segment, segment.open_uncached().and_then(|open| find(&open)))?;
        if result.is_some() {
            return Ok(result);
        }
    }
    Ok(None)
}

/// Converts `result` to `Ok(None)` if it failed because `segment` is freed, corrupt or unsupported.
pub(crate) fn skip_unreadable<T>(
    log: &LogInner,
    segment: &Segment,
    result: Result<Option<T>>,
) -> Result<Option<T>> {
    match result {
        Err(Error::Corrupt(_) | Error::UnsupportedVersion { .. }) => Ok(None),
        Err(error) if error.is_not_found() && is_freed(log, segment)? => Ok(None),
        result => result,
    }
}

/// Returns `true` if `segment` has been freed, which explains why its file is missing.
pub(crate) fn is_freed(log: &LogInner, segment: &Segment) -> Result<bool> {
    if !segment.is_freed() {
        // A follower may not have seen the `Freed` record yet.
        log.refresh()?;
    }
    // The flag is not set on a `Segment` that has been replaced in the list, so check the metadata too.
    Ok(segment.is_freed() || log.metadata.read().is_freed(segment.base()))
}
