//! Finds records by SeqId or timestamp, and converts between SeqIds and log offsets.

use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::format::control::{Control, Point};
use crate::format::frame::Kind;
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::read::Record;
use crate::log::read::locate::{Located, locate};
use crate::log::read::reader::Reader;
use crate::log::read::source::RecordSource;
use crate::segment::{OpenSegment, Segment, View, by_time, search_first};

/// Implements [`Log::record`](crate::Log::record).
pub(crate) fn read_record(source: &RecordSource, seq_id: SeqId) -> Result<Option<Record>> {
    let read = || locate_seq_id(source, seq_id)?.map(Located::read).transpose();
    match read() {
        // A writer on another machine may have freed and recycled the file.
        Err(Error::Corrupt(_)) if source.is_read_only() && source.refresh().is_ok() => read(),
        result => result,
    }
}

/// Like [`read_record`], but only finds the record.
#[inline(always)]
pub(super) fn locate_seq_id(source: &RecordSource, seq_id: SeqId) -> Result<Option<Located>> {
    let segments = source.store.segments();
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
    let open = match source.open(segment) {
        Err(error) if error.is_not_found() && source.is_freed(segment)? => {
            return Err(Error::Gone { first: seq_id, next: SeqId(segment.end_seq()) });
        }
        // Compaction merged the segment into its predecessor.
        Err(error) if error.is_not_found() && source.is_replaced(segment)? => {
            return locate_seq_id(source, seq_id);
        }
        open => open?,
    };
    source.load_purges_of(&open)?;
    let mut view = View::random_access();
    let frame = open.find_frame(&mut view, seq_id.0)?;
    let header = &frame.header;
    let stream = header.stream;
    if header.kind != Kind::Batch {
        return Ok(None);
    }
    let metadata = &source.metadata;
    let purged = if metadata.purge_epoch() == 0 { Point::default() } else { metadata.purge_point(stream) };
    if seq_id.0 <= purged.seq {
        return Err(metadata.purged_error(stream, purged));
    }
    let index = seq_id.0 - header.first_seq;
    Ok(Some(Located { open, view, frame, index }))
}

/// Implements [`Stream::record`](crate::Stream::record).
pub(crate) fn read_stream_record(
    source: &Arc<RecordSource>,
    stream: StreamId,
    log_offset: LogOffset,
) -> Result<Option<Record>> {
    source.check_open()?;
    if let Ok(Some(located)) = locate(source, stream, log_offset.0)
        && let Ok(record) = located.read()
    {
        // A fork may have inherited the record.
        return Ok(Some(Record { stream, ..record }));
    }
    Reader::for_stream(Arc::clone(source), stream, &(log_offset..=log_offset)).next_record()
}

/// Returns the SeqId of a committed record, or the SeqId of the purge point if the record was purged.
/// A record that was lost to corruption maps to the last readable record before it.
pub(crate) fn seq_id_at(
    source: &Arc<RecordSource>,
    stream: StreamId,
    offset: LogOffset,
) -> Result<Option<SeqId>> {
    source.check_open()?;
    let purge_point = source.metadata.purge_point(stream);
    if offset.0 <= purge_point.log_offset {
        return Ok(Some(SeqId(purge_point.seq)));
    }
    match Reader::for_stream(Arc::clone(source), stream, &(offset..=offset)).peek_position() {
        Err(Error::Corrupt(_) | Error::Gone { .. } | Error::Purged { .. }) => {
            Ok(Some(SeqId(last_readable(source, stream, |record| record.log_offset < offset)?.seq)))
        }
        position => Ok(position?.map(|(seq, _)| SeqId(seq))),
    }
}

/// Implements [`Log::first_seq_id_since`](crate::Log::first_seq_id_since).
pub(crate) fn first_seq_id_since(source: &Arc<RecordSource>, unix_micros: i64) -> Result<SeqId> {
    source.check_open()?;
    // Read the watermark first, so that the fallback cannot skip records committed during the search.
    let next_seq = source.committed().next();
    let result = search(source, unix_micros, 0..=u64::MAX, |segment| {
        let mut first_live = None;
        by_time::batch_since(segment, unix_micros, |header| {
            first_live = source.metadata.read().live_ranges(&header.stream).first_live_in(header);
            first_live.is_some()
        })?;
        Ok(first_live)
    })?;
    Ok(result.map_or(next_seq, SeqId))
}

/// Implements [`Stream::first_log_offset_since`](crate::Stream::first_log_offset_since).
pub(crate) fn first_log_offset_since(
    source: &Arc<RecordSource>,
    stream: StreamId,
    unix_micros: i64,
) -> Result<LogOffset> {
    source.check_open()?;
    let stats = source.stream_stats(stream);
    let purged = source.metadata.purge_point(stream);
    let (first_seq, last_seq) =
        stats.map_or((0, 0), |stats| (stats.first_seq_id.0.max(purged.seq), stats.last_seq_id.0));
    let mut after = purged.log_offset;
    let result = loop {
        // A fork's inherited records are stored in its ancestors' frames. They are older, so they come first.
        let part = source.metadata.part(stream, after + 1);
        let result = search(source, unix_micros, first_seq..=part.upto.seq.min(last_seq), |segment| {
            by_time::log_offset_since(segment, &part.stream, unix_micros, after)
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
pub(crate) fn first_batch_since(source: &RecordSource, unix_micros: i64) -> Result<Option<u64>> {
    let first = |segment: &OpenSegment| by_time::batch_since(segment, unix_micros, |_| true);
    Ok(search(source, unix_micros, 0..=u64::MAX, first)?.map(|batch| batch.header.first_seq))
}

/// Returns the first match of `find` in the segments that may have records appended at or after
/// `unix_micros`, among `seq_ids`. The search does not leave any segments open.
fn search<T>(
    source: &RecordSource,
    unix_micros: i64,
    seq_ids: RangeInclusive<u64>,
    find: impl Fn(&OpenSegment) -> Result<Option<T>>,
) -> Result<Option<T>> {
    loop {
        let segments = source.store.segments();
        match search_in(source, &segments, unix_micros, seq_ids.clone(), &find) {
            // Compaction merged one of the segments, so retry with the current list.
            Err(error) if error.is_not_found() && source.any_replaced(&segments)? => {}
            result => return result,
        }
    }
}

fn search_in<T>(
    source: &RecordSource,
    segments: &[Arc<Segment>],
    unix_micros: i64,
    seq_ids: RangeInclusive<u64>,
    find: impl Fn(&OpenSegment) -> Result<Option<T>>,
) -> Result<Option<T>> {
    let starts_at_or_after = |index: usize| {
        let Some(segment) = segments.get(index) else { return Ok(None) };
        let time = source.skip_unreadable(segment, segment.first_timestamp())?;
        Ok(time.map(|first| first >= unix_micros))
    };
    // The last segment that starts before the timestamp may also contain a match.
    let first = search_first(segments.len(), starts_at_or_after)?.saturating_sub(1);
    let first =
        first.max(segments.partition_point(|segment| segment.base() <= *seq_ids.start()).saturating_sub(1));
    for segment in segments.iter().skip(first).take_while(|segment| segment.base() <= *seq_ids.end()) {
        let result = source.skip_unreadable(segment, segment.open_uncached().and_then(|open| find(&open)))?;
        if result.is_some() {
            return Ok(result);
        }
    }
    Ok(None)
}

/// Returns the log offset of the stream's last record at or before a committed SeqId, or 0 if there is none.
pub(crate) fn log_offset_at(source: &Arc<RecordSource>, stream: StreamId, seq_id: SeqId) -> Result<u64> {
    let state = source.committed_stream(stream);
    let Some(state) = state.filter(|state| seq_id.0 >= state.first_seq) else {
        // Once a fork has purged its inherited records, `first_seq` no longer covers them.
        let purged = source.metadata.purge_point(stream);
        return Ok(if seq_id.0 >= purged.seq { purged.log_offset } else { 0 });
    };
    if seq_id.0 >= state.last_seq {
        return Ok(state.next_log_offset - 1);
    }
    let purge_point = source.metadata.purge_point(stream);
    if seq_id.0 <= purge_point.seq {
        return Ok(purge_point.log_offset);
    }
    let mut reader = Reader::for_stream_by_seq(Arc::clone(source), stream, &(seq_id.next()..));
    match reader.peek_position() {
        Ok(Some((_, log_offset))) => Ok(log_offset - 1),
        // A concurrent purge has passed `seq_id`.
        Err(Error::Purged { log_offset, .. }) => Ok(log_offset.0),
        Ok(None) | Err(Error::Corrupt(_) | Error::Gone { .. }) => {
            Ok(last_readable(source, stream, |record| record.seq_id <= seq_id)?.log_offset)
        }
        Err(error) => Err(error),
    }
}

/// Scans a stream for the last readable record that `is_before` a lost one, or else returns the purge point.
///
/// The result may be too low, which is safe because it never skips or purges an unprocessed record.
fn last_readable(
    source: &Arc<RecordSource>,
    stream: StreamId,
    is_before: impl Fn(&Record) -> bool,
) -> Result<Point> {
    let mut last = source.metadata.purge_point(stream);
    let mut reader = Reader::for_stream(Arc::clone(source), stream, &..);
    loop {
        match reader.next_record() {
            Ok(Some(record)) if is_before(&record) => {
                last = Point { seq: record.seq_id.0, log_offset: record.log_offset.0 }
            }
            Ok(_) => return Ok(last),
            Err(Error::Corrupt(_) | Error::Gone { .. } | Error::Purged { .. }) => {}
            Err(error) => return Err(error),
        }
    }
}

/// Returns the control record that purges a stream up to `upto`, or `None` if it is already purged that far.
pub(crate) fn purge_record(source: &RecordSource, stream: StreamId, upto: Point) -> Result<Option<Control>> {
    let is_new = || upto.log_offset > source.metadata.purge_point(stream).log_offset;
    if !is_new() {
        return Ok(None);
    }
    // Use the exact SeqId of the last purged record. With a later one, a cursor at that record would look
    // overrun.
    let seq = locate(source, stream, upto.log_offset)?.map_or(upto.seq, |found| found.seq());
    // A concurrent purge would also keep the record from being found.
    Ok(is_new().then_some(Control::Purge { stream, upto: Point { seq, ..upto } }))
}
