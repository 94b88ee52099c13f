//! Rebuilds the log's metadata from the newest checkpoint and later control records.
//!
//! A cursor must never be ahead of the records its consumer has applied. A lost control record may have been
//! a rollback, so a cursor that no later record updates is reset to the furthest that a rollback could have
//! gone: the purge point of its stream. This is safe because a purge requires every cursor to have passed it.

use std::collections::HashMap;

use crate::StreamId;
use crate::format::checkpoint::Checkpoint;
use crate::format::control::{Control, Point};
use crate::log::metadata::control_state::ControlState;

type CursorKey = (StreamId, String);

#[derive(Debug, Default)]
pub(super) struct ControlTracker {
    /// The checkpoint covers all frames before this SeqId.
    pub(super) checkpoint_end: u64,
    pub(super) state: ControlState,
    /// The SeqId of each cursor's last update since the checkpoint.
    updated: HashMap<CursorKey, u64>,
    /// The end of the last loss since the checkpoint whose contents are unknown, or 0.
    pub(super) unknown_end: u64,
    /// For each stream that is known to have lost a control record since the checkpoint, the SeqId after it.
    pub(super) lost: HashMap<StreamId, u64>,
    /// The furthest record of each stream to which a control record refers, even one that was undone later.
    pub(super) furthest: HashMap<StreamId, Point>,
    /// The purges, forks and freed ranges in the frames scanned so far. Any later checkpoint must include
    /// them.
    observed: ControlState,
}

impl ControlTracker {
    pub(super) fn new(newest: Option<&Checkpoint>) -> Self {
        let Some(newest) = newest else { return ControlTracker::default() };
        let state = ControlState::from_checkpoint(newest);
        ControlTracker { checkpoint_end: newest.header.next_seq, state, ..ControlTracker::default() }
    }

    pub(super) fn apply(&mut self, seq: u64, control: &Control) {
        match control {
            Control::Freed { .. } | Control::Fork(_) => self.observed.apply(control),
            Control::Purge { stream, upto } | Control::Delete { stream, upto } => {
                self.observed.apply(&Control::Purge { stream: *stream, upto: *upto });
            }
            _ => {}
        }
        if seq < self.checkpoint_end {
            return;
        }
        let furthest = self.furthest.entry(control.source_stream()).or_default();
        *furthest = std::cmp::max_by_key(control.point(), *furthest, |point| point.log_offset);
        if let Control::Advance { stream, name, to, generation }
        | Control::Rollback { stream, name, to, generation } = control
        {
            let key = (*stream, name.clone());
            if self.is_stale(&key) {
                // After a lost rollback, the new position may be behind the last known one.
                let name = name.clone();
                self.state.apply(&Control::Rollback {
                    stream: *stream,
                    name,
                    to: *to,
                    generation: *generation,
                });
            }
            self.updated.insert(key, seq);
        }
        self.state.apply(control);
    }

    /// Returns whether a lost control record may have changed a cursor since its last known update.
    fn is_stale(&self, key: &CursorKey) -> bool {
        let lost_end = self.unknown_end.max(self.lost.get(&key.0).copied().unwrap_or(0));
        self.updated.get(key).copied().unwrap_or(0) < lost_end
    }

    /// Records that no segment holds the SeqIds `first..end`.
    pub(super) fn mark_freed(&mut self, first: u64, end: u64) {
        self.state.apply(&Control::Freed { first, end });
    }

    /// Records the loss of a range of SeqIds that ends before `end` and whose contents are unknown.
    pub(super) fn mark_lost(&mut self, end: u64) {
        if end > self.checkpoint_end {
            self.unknown_end = end;
        }
    }

    /// Records the loss of control record `seq`, whose frame names `stream`, or none if it affects several.
    pub(super) fn mark_control_lost(&mut self, seq: u64, stream: &StreamId) {
        if *stream == StreamId::NIL {
            self.mark_lost(seq + 1);
        } else if seq >= self.checkpoint_end {
            self.lost.insert(*stream, seq + 1);
        }
    }

    /// Describes the first purge, fork or freed range that is in the frames but not in `checkpoint`.
    pub(super) fn find_missing_from(&self, checkpoint: &Checkpoint) -> Option<String> {
        let stored = ControlState::from_checkpoint(checkpoint);
        // A range that no segment follows has been merged into one, and may be forgotten.
        let freed = self.observed.freed_ranges().find(|(first, end)| {
            stored.freed_range_at(*first).is_none_or(|(_, stored_end)| stored_end < *end)
                && checkpoint.segments().any(|base| base == *end)
        });
        if let Some((first, end)) = freed {
            return Some(format!("SeqIds {first} to {} to be freed", end - 1));
        }
        let is_missing = |(stream, upto): &(StreamId, Point)| {
            stored.purge_point(stream).unwrap_or_default().seq < upto.seq
        };
        if let Some((stream, upto)) = self.observed.purge_points().find(is_missing) {
            return Some(format!("stream {stream} to be purged up to SeqId {}", upto.seq));
        }
        let is_stored = |(stream, upto): &(StreamId, Point)| {
            let purged = stored.purge_point(stream).unwrap_or_default().log_offset;
            stored.forks().fork_point(stream).map_or(0, |last| last.log_offset).max(purged) >= upto.log_offset
        };
        let (stream, upto) = self.observed.forks().fork_points().find(|fork| !is_stored(fork))?;
        Some(format!("stream {stream} to be forked at SeqId {}", upto.seq))
    }

    pub(super) fn any_freed(&self) -> bool {
        self.state.any_freed() || self.observed.any_freed()
    }

    /// Moves the cursors that a lost record may have rolled back, and returns their old and new positions.
    pub(super) fn reset_cursors(&mut self) -> Vec<(CursorKey, Point, Point)> {
        let purged = |stream| self.state.purge_point(&stream).unwrap_or_default();
        let cursors = self.state.cursors().map(|(id, name, from)| ((id, name.to_owned()), from, purged(id)));
        // The purge point is past a waiting deletion.
        let may_move = |key: &CursorKey| self.is_stale(key) && !self.state.deletion_waits(&key.0, &key.1);
        let reset: Vec<_> = cursors.filter(|(key, from, to)| may_move(key) && from != to).collect();
        for ((stream, name), _, to) in reset.iter().cloned() {
            // The lost record may have had any generation, so choose the one furthest from the last known.
            let generation = self.state.cursor_generation(&stream, &name).unwrap_or(0) ^ (1 << 31);
            self.state.apply(&Control::Rollback { stream, name, to, generation });
        }
        reset
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STREAM: StreamId = StreamId([1; 16]);

    fn point(seq: u64) -> Point {
        Point { seq, log_offset: seq }
    }

    fn advance(name: &str, seq: u64) -> Control {
        Control::Advance { stream: STREAM, name: name.into(), to: point(seq), generation: 0 }
    }

    fn purge(seq: u64) -> Control {
        Control::Purge { stream: STREAM, upto: point(seq) }
    }

    fn cursor(controls: &ControlTracker, name: &str) -> Option<u64> {
        controls.state.cursor(&STREAM, name).map(|point| point.seq)
    }

    #[test]
    fn cursor_is_not_reset_past_a_deletion() {
        let mut controls = ControlTracker::default();
        controls.apply(10, &Control::Delete { stream: STREAM, upto: point(4) });
        controls.apply(11, &advance("a", 0));
        controls.mark_lost(14);
        assert_eq!((controls.reset_cursors().len(), cursor(&controls, "a")), (0, Some(0)));
    }

    #[test]
    fn cursor_resets_to_purge_point_unless_updated_after_loss() {
        let mut controls = ControlTracker::default();
        for (seq, control) in [(10, advance("a", 9)), (11, advance("b", 9)), (12, purge(4))] {
            controls.apply(seq, &control);
        }
        controls.mark_lost(14);
        controls.apply(14, &advance("b", 7));
        assert_eq!(controls.reset_cursors().len(), 1);
        assert_eq!((cursor(&controls, "a"), cursor(&controls, "b")), (Some(4), Some(7)));
    }

    #[test]
    fn cursor_advances_to_later_purge_point() {
        let mut controls = ControlTracker::default();
        controls.apply(10, &advance("a", 3));
        controls.mark_control_lost(11, &STREAM);
        controls.apply(12, &purge(8));
        controls.reset_cursors();
        assert_eq!(cursor(&controls, "a"), Some(8));
    }
}
