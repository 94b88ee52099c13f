//! What a follower shows its readers of what it scanned.

use std::sync::Arc;

use crate::log::follower::Follower;
use crate::log::recovery::scan::Replay;
use crate::segment::{FileEnd, Segment};

/// How far a scanned segment is visible.
pub(super) struct End {
    pub(super) base: u64,
    pub(super) end_seq: u64,
    pub(super) end: FileEnd,
}

/// The scanned segments up to what is visible.
pub(super) fn ends(replay: &Replay, visible: u64) -> Vec<End> {
    let hidden = replay.end.unsynced.iter().find(|frame| frame.next_seq - 1 > visible);
    let mut ends = Vec::new();
    for scanned in &replay.scanned {
        let (end_seq, end_position) = match hidden {
            Some(frame) if frame.base < scanned.base => break,
            Some(frame) if frame.base == scanned.base => (frame.first_seq, frame.position),
            _ => (scanned.end_seq, scanned.end_position),
        };
        let end = FileEnd { salt: scanned.salt, position: end_position };
        ends.push(End { base: scanned.base, end_seq, end });
    }
    ends
}

impl Follower<'_> {
    /// Applies the control records that are visible now.
    pub(super) fn learn(&self, replay: &Replay, end_seq: u64) {
        let visible = replay.controls.partition_point(|(seq, _)| *seq < end_seq);
        self.core.metadata.apply(replay.controls.get(..visible).unwrap_or_default());
    }

    /// Extends the list of segments to what is visible now.
    pub(super) fn show(&self, ends: &[End]) {
        let mut list: Vec<Arc<Segment>> = self.core.snapshot().to_vec();
        for end in ends {
            // One whose file was never looked at gives way too: it is opened by its name, as this one will be.
            list.retain(|held| held.base() != end.base || held.salt() == Some(end.end.salt));
            if let Some(held) = list.iter().find(|held| held.base() == end.base) {
                held.set_end(end.end_seq, Some(end.end));
            } else {
                let segment = Segment::sealed(&self.core.context, end.base, end.end_seq);
                segment.set_end(end.end_seq, Some(end.end));
                list.push(Arc::new(segment));
            }
        }
        let state = self.core.metadata.read();
        list.iter().filter(|held| state.is_freed(held.base())).for_each(|freed| freed.set_freed());
        list.retain(|held| !held.is_freed());
        list.sort_by_key(|segment| segment.base());
        // A segment ends where the next one begins, whatever was seen in it before; also where that one
        // is known only now to have been there, and freed.
        for (held, next) in list.iter().zip(list.iter().skip(1)) {
            let end = state.end_of(held.base(), next.base());
            if held.end_seq() > end {
                held.set_end(end, None);
            }
        }
        drop(state);
        self.core.segments.replace(list);
    }
}
