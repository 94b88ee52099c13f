//! Rewrites a segment with its good records.

use crate::check::scan::SegmentState;
use crate::error::Result;
use crate::format::frame::Kind;
use crate::log::files::segment_writer::SegmentWriter;
use crate::segment::scan::FrameCursor;

/// Writes into `writer` whatever is good of a segment. Returns the time of the last frame. A batch is whole or
/// absent after a crash. Damage is no crash, and costs no record but those that it hit.
pub(super) fn keep_good(
    cursor: &mut FrameCursor<'_>,
    state: &SegmentState,
    writer: &mut SegmentWriter<'_>,
) -> Result<i64> {
    let (mut due, mut time) = (state.base, 0);
    loop {
        let place = cursor.position;
        let head = cursor.seek(|head| head.first_seq >= due && head.next_seq() <= state.end)?;
        // What a compaction left out is not lost, unless something between the two frames is damaged.
        let lost_from = match &head {
            Some(head) if cursor.position == place => head.lost_from(),
            // A compacted segment may go on with what the next ones hold.
            None if cursor.scanner.head_at(place)?.is_ok() => state.end,
            _ => due,
        };
        writer.record_loss(lost_from, head.map_or(state.end, |head| head.first_seq), time)?;
        let Some(Ok(frame)) = head.map(|_| cursor.frame()).transpose()? else { return Ok(time) };
        let (first, next) = (frame.header.first_seq, frame.header.next_seq());
        if state.left_out.contains(&frame.position) {
            writer.record_loss(first, next, time)?;
        } else if frame.header.kind != Kind::Witness {
            writer.copy_records(
                &frame.header,
                cursor.content(&frame)?,
                |number| !frame.is_record_corrupt(number),
                true,
            )?;
        }
        (due, time) = (next, frame.header.unix_micros.max(time));
        cursor.advance_past(&frame);
    }
}
