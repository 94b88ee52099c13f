//! One record by its SeqId.

use super::Record;
use super::purged::is_freed;
use crate::error::{Error, Result};
use crate::format::control::Point;
use crate::format::frame::Kind;
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::state::LogState;
use crate::segment::View;

pub(in crate::log) fn record(log: &LogState, seq_id: SeqId) -> Result<Option<Record>> {
    let segments = log.core.snapshot();
    let k = segments.partition_point(|segment| segment.base() <= seq_id.0);
    let Some(segment) = k.checked_sub(1).and_then(|k| segments.get(k)) else {
        let first = segments.first().map_or(1, |segment| segment.base());
        let purged = seq_id.0 > 0 && seq_id.0 < first;
        return if purged { Err(Error::Gone { first: seq_id, next: SeqId(first) }) } else { Ok(None) };
    };
    if !segment.shows(seq_id.0) {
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
        Err(error) if error.is_not_found() && log.is_replaced(segment)? => return record(log, seq_id),
        open => open?,
    };
    let mut view = View::scattered();
    let frame = open.frame_of(&mut view, seq_id.0)?;
    let header = &frame.header;
    let stream = StreamId::from_bytes(header.stream);
    if header.kind != Kind::Batch {
        return Ok(None);
    }
    let metadata = &log.core.metadata;
    let purged = if metadata.purges() == 0 { Point::default() } else { metadata.purged(stream) };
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
        payload: view.into_part(&frame, start, len),
    }))
}
