//! Which SeqIds were freed and what was purged and forked before that, as the checkpoint and the frames after it say.
//!
//! This is asked before the segments are put in order, because a freed segment is no gap in that order.
//! A segment is freed only after a durable record says that nothing in it is needed. So to believe such a
//! record, committed or not, hides nothing.

use crate::error::Result;
use crate::format::checkpoint::Checkpoint;
use crate::format::control::Control;
use crate::format::frame::Kind;
use crate::format::segment_header::SegmentHeader;
use crate::log::metadata::control_state::ControlState;
use crate::log::recovery::scan::gap_before;
use crate::storage::{Storage, file_ops};

use crate::segment::scan::FrameCursor;

/// `segments` are the files whose frames can be read, in the order of the bases in their headers.
pub(super) fn find(
    storage: &dyn Storage,
    segments: &[(String, SegmentHeader)],
    checkpoint: Option<&Checkpoint>,
) -> Result<ControlState> {
    let mut known = ControlState::default();
    let from = checkpoint.map_or(0, |checkpoint| checkpoint.head.scan_base);
    checkpoint.iter().flat_map(|read| &read.controls).for_each(|control| known.apply(control));
    let mut durable = checkpoint.map_or(0, Checkpoint::durable);
    let mut unsure = Vec::new();
    let mut due = from;
    let first = segments.partition_point(|(_, header)| header.base < from);
    for (k, (name, header)) in segments.iter().enumerate().skip(first) {
        durable = durable.max(header.durable_upto);
        let bound = segments.get(k + 1).map_or(u64::MAX, |(_, next)| next.base);
        let mut unbroken = checkpoint.is_none()
            || due == header.base
            || gap_before(storage, header.base).is_ok_and(|first| first == Some(due));
        due = header.base;
        // A file that is gone by now was freed, and the record of that stands in a later one.
        let Some(file) = file_ops::find(storage, name).ok().flatten() else { continue };
        let mut cursor = FrameCursor::new(file.as_ref(), name, header.salt)?;
        loop {
            let expected = cursor.position;
            let head = cursor.seek(|head| head.first_seq >= due && head.next_seq() <= bound)?;
            let Some(head) = head else { break };
            unbroken &= checkpoint.is_none() || (cursor.position == expected && head.first_seq == due);
            durable = durable.max(head.durable_upto);
            due = head.next_seq();
            if head.kind == Kind::Control
                && let Ok(frame) = cursor.frame()?
                && frame.corrupt_records.is_empty()
            {
                let (_, body) = head.split(cursor.content(&frame)?);
                let about = |control: &Control| {
                    use Control::{Delete, Fork, Freed, Purge};
                    matches!(control, Freed { .. } | Purge { .. } | Delete { .. } | Fork(_))
                };
                let controls = Control::decode_all(body).unwrap_or_default().into_iter().filter(about);
                unsure.extend(controls.map(|control| (unbroken, head.next_seq() - 1, control)));
            }
            cursor.position += head.frame_bytes();
        }
        if !unbroken {
            due = 0;
        }
    }
    let believed = unsure.iter().filter(|(unbroken, seq, _)| *unbroken || *seq <= durable);
    believed.for_each(|(_, _, control)| known.apply(control));
    Ok(known)
}
