//! Finds the batch that holds a log offset, by binary search over the segments' indexes.

use std::collections::HashMap;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::read::Record;
use crate::log::read::source::RecordSource;
use crate::segment::{Frame, OpenSegment, Segment, View, search_first};

const MAX_REMEMBERED: usize = 1 << 15;

/// The SeqIds of records that were expensive to find, by stream and log offset.
///
/// A segment without records of a stream does not tell a search which way to go, so the search for a record
/// of a rarely written stream may have to try many of them.
pub(super) type Remembered = HashMap<(StreamId, u64), u64>;

/// A record in a frame whose header and table have been verified.
pub(super) struct Located {
    pub(super) open: Arc<OpenSegment>,
    pub(super) view: View,
    pub(super) frame: Frame,
    /// The index of the record in the frame.
    pub(super) index: u64,
}

impl Located {
    pub(super) fn seq(&self) -> u64 {
        self.frame.header.first_seq + self.index
    }

    pub(super) fn log_offset(&self) -> u64 {
        self.frame.header.first_log_offset + self.index
    }

    /// Returns the stream that has appended the record.
    pub(super) fn stream(&self) -> StreamId {
        self.frame.header.stream
    }

    /// Reads and verifies the record.
    #[inline]
    pub(super) fn read(self) -> Result<Record> {
        Ok(Record {
            seq_id: SeqId(self.seq()),
            stream: self.stream(),
            log_offset: LogOffset(self.log_offset()),
            unix_micros: self.frame.header.unix_micros,
            payload: self.open.read_record(self.view, &self.frame, self.index as usize)?,
        })
    }
}

/// Finds the record at `log_offset`. Returns `None` if it is purged, unreadable or not committed, which only a
/// [`Reader`](super::reader::Reader) can tell apart.
#[inline]
pub(super) fn locate(source: &RecordSource, stream: StreamId, log_offset: u64) -> Result<Option<Located>> {
    locate_reading(source, stream, log_offset, Extent::Frame)
}

/// Returns the timestamp of the record that [`locate`] finds, without reading any record of its batch.
pub(super) fn timestamp_at(source: &RecordSource, stream: StreamId, log_offset: u64) -> Result<Option<i64>> {
    Ok(locate_reading(source, stream, log_offset, Extent::Header)?
        .map(|found| found.frame.header.unix_micros))
}

/// How much of its frame a search reads.
#[derive(Clone, Copy)]
enum Extent {
    /// The header and the table, which share a checksum.
    Header,
    /// What [`Located::read`] needs.
    Frame,
}

#[inline]
fn locate_reading(
    source: &RecordSource,
    stream: StreamId,
    log_offset: u64,
    extent: Extent,
) -> Result<Option<Located>> {
    let control = source.metadata.read();
    let purged = control.purge_point(&stream).unwrap_or_default();
    let part = control.part(&stream, log_offset);
    drop(control);
    if log_offset <= purged.log_offset {
        return Ok(None);
    }
    loop {
        let segments = source.store.segments();
        let search = Search {
            source,
            stream: part.stream,
            log_offset,
            extent,
            best: None,
            misses: 0,
            read_error: None,
        };
        match search.run(&segments, purged.seq) {
            // Compaction merged one of the segments, so retry with the current list.
            Err(error) if error.is_not_found() && source.any_replaced(&segments)? => {}
            result => return result,
        }
    }
}

struct Search<'a> {
    source: &'a RecordSource,
    /// The stream whose frames store the record.
    stream: StreamId,
    log_offset: u64,
    extent: Extent,
    /// The position of the newest batch so far that starts at or before `log_offset`.
    best: Option<(Arc<OpenSegment>, u64)>,
    /// The number of segments so far that had no record of the stream.
    misses: usize,
    /// The error of a segment that could not be read. It matters only if no other segment has the record.
    read_error: Option<Error>,
}

impl Search<'_> {
    #[inline]
    fn run(mut self, segments: &[Arc<Segment>], min_seq: u64) -> Result<Option<Located>> {
        // Most reads are of recent records.
        if self.starts_later(segments.last())? == Some(false) {
            return self.load();
        }
        let source = self.source;
        let key = (self.stream, self.log_offset);
        let state =
            source.committed_stream(self.stream).filter(|state| self.log_offset < state.next_log_offset);
        let Some(state) = state else { return Ok(None) };
        let remembered = source.remembered.lock().get(&key).copied();
        let index_of = |seq| segments.partition_point(|segment| segment.base() <= seq).saturating_sub(1);
        let last = index_of(remembered.unwrap_or(state.last_seq));
        if self.starts_later(segments.get(last))? != Some(false) {
            let earlier = segments.get(index_of(min_seq.max(state.first_seq))..last).unwrap_or_default();
            search_first(earlier.len(), |index| self.starts_later(earlier.get(index)))?;
        }
        let located = self.load()?;
        if let Some(located) = located.as_ref().filter(|_| self.misses > 2) {
            let mut remembered = source.remembered.lock();
            if remembered.len() == MAX_REMEMBERED {
                remembered.clear();
            }
            remembered.insert(key, located.seq());
        }
        self.read_error.filter(|_| located.is_none()).map_or(Ok(located), Err)
    }

    /// Returns whether the stream's records in `segment` start after the log offset, or `None` if it has none.
    #[inline]
    fn starts_later(&mut self, segment: Option<&Arc<Segment>>) -> Result<Option<bool>> {
        let Some(segment) = segment.filter(|segment| !segment.is_empty()) else { return Ok(None) };
        let batch = self.source.open(segment).and_then(|open| {
            Ok(open.batch_position(&self.stream, self.log_offset)?.map(|position| (open, position)))
        });
        if batch.as_ref().is_err_and(Error::is_unreadable) {
            self.read_error = batch.err();
            return Ok(None);
        }
        Ok(match self.source.skip_unreadable(segment, batch)? {
            Some((open, Some(position))) => {
                self.best = Some((open, position));
                Some(false)
            }
            Some((_, None)) => Some(true),
            None => {
                self.misses += 1;
                None
            }
        })
    }

    #[inline]
    fn load(&mut self) -> Result<Option<Located>> {
        let Some((open, position)) = self.best.take() else { return Ok(None) };
        let mut view = View::random_access();
        let frame = match self.extent {
            Extent::Header => open.header_at(&mut view, position)?.map(|header| Frame { header, position }),
            Extent::Frame => {
                open.request_frames(&[position]);
                open.fill_header(&mut view, position)?;
                open.frame_at(&mut view, position)?
            }
        };
        let Ok(frame) = frame else { return Ok(None) };
        let index = self.log_offset.wrapping_sub(frame.header.first_log_offset);
        let is_match = frame.header.is_batch_of(&self.stream) && index < frame.header.count.into();
        Ok(is_match.then_some(Located { open, view, frame, index }))
    }
}
