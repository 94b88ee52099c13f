//! Searches a segment by timestamp. Timestamps never decrease within a log, so a binary search applies.

use super::view::Frame;
use super::{OpenSegment, SegmentIndex, View, search_first};
use crate::error::Result;
use crate::format::frame::{FrameHeader, Kind};
use crate::format::index::{Entries, IndexEntry};
use crate::format::{ALIGNMENT, DATA_START};
use crate::ids::StreamId;

/// Returns the timestamp of the first frame, or `None` if that frame is corrupt or has no records.
pub(super) fn first_timestamp(segment: &OpenSegment) -> Result<Option<i64>> {
    let first = segment.header_at(&mut View::random_access(), DATA_START)?.ok();
    Ok(first.filter(|header| header.kind != Kind::Witness).map(|header| header.unix_micros))
}

/// Returns the first batch appended at or after `unix_micros` that satisfies `accept`.
pub(crate) fn batch_since(
    segment: &OpenSegment,
    unix_micros: i64,
    mut accept: impl FnMut(&FrameHeader) -> bool,
) -> Result<Option<Frame>> {
    let mut view = View::random_access();
    let previous = last_entry_before(segment, &mut view, unix_micros, SegmentIndex::entries)?;
    let mut position = previous.map_or(DATA_START, IndexEntry::position);
    let mut expected_seq = segment.base();
    while expected_seq < segment.end_seq() {
        let frame = match segment.frame_at(&mut view, position)? {
            Ok(frame) => Some(frame),
            Err(_) => segment.next_valid_frame(&mut view, position + ALIGNMENT, expected_seq)?,
        };
        let Some(frame) = frame else { break };
        let header = &frame.header;
        if header.kind == Kind::Batch && header.unix_micros >= unix_micros && accept(header) {
            return Ok(Some(frame));
        }
        position = frame.position + header.frame_bytes();
        expected_seq = header.next_seq();
    }
    Ok(None)
}

/// Returns the first log offset of `stream` above `after` that was appended at or after `unix_micros`.
pub(crate) fn log_offset_since(
    segment: &OpenSegment,
    stream: &StreamId,
    unix_micros: i64,
    after: u64,
) -> Result<Option<u64>> {
    let mut view = View::random_access();
    let previous = last_entry_before(segment, &mut view, unix_micros, |index| {
        index.run(stream).map(|run| run.frames).unwrap_or_default()
    })?;
    let mut previous = previous.map_or(0, IndexEntry::position);
    loop {
        let positions = segment.stream_frames(stream, after + 1..u64::MAX, previous)?;
        if positions.is_empty() {
            return Ok(None);
        }
        for position in positions {
            previous = position;
            let Ok(frame) = segment.frame_at(&mut view, position)? else { continue };
            let FrameHeader { first_log_offset: first, count, .. } = frame.header;
            if frame.header.is_batch_of(stream) && first + u64::from(count) > after + 1 {
                return Ok(Some(first.max(after + 1)));
            }
        }
    }
}

/// Returns the last entry from `lookup` whose frame is older than `unix_micros`.
fn last_entry_before(
    segment: &OpenSegment,
    view: &mut View,
    unix_micros: i64,
    lookup: impl Fn(&SegmentIndex) -> Entries<'_>,
) -> Result<Option<IndexEntry>> {
    let get = |i| segment.with_index(|index| lookup(index).get(i));
    let end = search_first(segment.with_index(|index| lookup(index).len())?, |i| {
        let Some(entry) = get(i)? else { return Ok(None) };
        segment.request_frames(&[entry.position()]);
        let frame = segment.frame_at(view, entry.position())?.ok();
        Ok(frame.map(|frame| frame.header.unix_micros >= unix_micros))
    })?;
    Ok(end.checked_sub(1).map(get).transpose()?.flatten())
}
