//! Rebuilds the log's metadata from the newest checkpoint and later control records.
//!
//! A cursor must never be ahead of the records its consumer has applied. A lost control record may have been
//! a rollback, so a cursor that no later record updates is reset to the furthest that a rollback could have
//! gone: the purge point of its stream. This is safe because a purge requires every cursor to have passed it.

use std::collections::BTreeSet;

use crate::StreamId;
use crate::format::checkpoint::{Checkpoint, Contents, StreamState};
use crate::format::control::{Control, Point, ProducerEntry};
use crate::log::metadata::control_state::ControlState;
use crate::log::metadata::producers::Producers;

type CursorKey = (StreamId, String);

#[derive(Debug, Default)]
pub(super) struct ControlTracker {
    /// The checkpoint covers all frames before this SeqId.
    checkpoint_end: u64,
    control_state: ControlState,
    producers: Producers,
    /// Cursors to reset if a lost range of SeqIds turns out to have held control records.
    possibly_stale: BTreeSet<CursorKey>,
    /// Cursors to reset because a control record of their stream is known to be lost.
    stale: BTreeSet<CursorKey>,
    /// The streams that are known to have lost a control record.
    lost: BTreeSet<StreamId>,
    /// SeqId ranges that hold live records although they are marked as freed.
    live_ranges: Vec<(u64, u64)>,
    /// The purges, forks and freed ranges in the frames scanned so far. Any later checkpoint must include
    /// them.
    observed: ControlState,
}

impl ControlTracker {
    pub(super) fn new(newest: Option<&Checkpoint>) -> Self {
        let Some(newest) = newest else { return ControlTracker::default() };
        let control_state = ControlState::from_checkpoint(newest);
        let producers = Producers::new(newest.producers.clone());
        ControlTracker {
            checkpoint_end: newest.header.next_seq,
            control_state,
            producers,
            ..ControlTracker::default()
        }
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
        match control {
            Control::Advance { stream, name, to, generation } => {
                let key = (*stream, name.clone());
                if self.possibly_stale.remove(&key) | self.stale.remove(&key) {
                    // After a lost rollback, the new position may be behind the last known one.
                    let (stream, name) = key;
                    self.control_state.apply(&Control::Rollback {
                        stream,
                        name,
                        to: *to,
                        generation: *generation,
                    });
                    return;
                }
            }
            Control::Rollback { stream, name, .. } | Control::Drop { stream, name } => {
                let key = (*stream, name.clone());
                self.possibly_stale.remove(&key);
                self.stale.remove(&key);
            }
            Control::Delete { stream, .. } => {
                self.possibly_stale.retain(|(id, _)| id != stream);
                self.stale.retain(|(id, _)| id != stream);
            }
            Control::Purge { .. }
            | Control::Freed { .. }
            | Control::Skipped { .. }
            | Control::Produced(_)
            | Control::Fork(_)
            | Control::Attribute { .. } => {}
        }
        self.control_state.apply(control);
    }

    pub(super) fn add_producer_entry(&mut self, entry: ProducerEntry) {
        if entry.first_seq >= self.checkpoint_end {
            self.producers.set(entry);
        }
    }

    /// Returns the parts of `first..end` that are not known to have been skipped.
    pub(super) fn assigned(&self, mut first: u64, end: u64) -> Vec<(u64, u64)> {
        let mut parts = Vec::new();
        for skipped in self.control_state.skipped.after(first).take_while(|skipped| skipped.start < end) {
            parts.push((first, skipped.start));
            first = skipped.end;
        }
        parts.push((first, end));
        parts.retain(|(first, end)| first < end);
        parts
    }

    /// Records that no segment holds the SeqIds `first..end`.
    pub(super) fn mark_freed(&mut self, first: u64, end: u64) {
        self.control_state.apply(&Control::Freed { first, end });
    }

    /// Records the loss of a range of SeqIds that ends before `end` and whose contents are unknown.
    pub(super) fn mark_lost(&mut self, end: u64) {
        if end > self.checkpoint_end {
            let cursors = self.control_state.cursors().map(|(stream, name, _)| (stream, name.to_owned()));
            self.possibly_stale.extend(cursors);
        }
    }

    /// Records the loss of control record `seq`, which applied to `stream`.
    pub(super) fn mark_control_lost(&mut self, seq: u64, stream: &StreamId) {
        if seq >= self.checkpoint_end {
            self.lost.insert(*stream);
            let cursors =
                self.control_state.stream_cursors(stream).map(|(name, _)| (*stream, name.to_owned()));
            self.stale.extend(cursors);
        }
    }

    /// Describes the first purge, fork or freed range that is in the frames but not in `checkpoint`.
    pub(super) fn find_missing_from(&self, checkpoint: &Checkpoint) -> Option<String> {
        let stored = ControlState::from_checkpoint(checkpoint);
        let freed = self.observed.freed_ranges().find(|(first, end)| {
            stored.freed_range_at(*first).is_none_or(|(_, stored_end)| stored_end < *end)
        });
        if let Some((first, end)) = freed {
            return Some(format!("SeqIds {first} to {} to be freed", end - 1));
        }
        let purged = self.observed.purge_points().find(|(stream, upto)| {
            // A repair discards the purge point of a stream that has no trace before it.
            let is_older = checkpoint.streams.find(stream).is_some_and(|state| state.first_seq <= upto.seq);
            (is_older || stored.forks().fork_point(stream).is_some())
                && stored.purge_point(stream).unwrap_or_default().seq < upto.seq
        });
        if let Some((stream, upto)) = purged {
            return Some(format!("stream {stream} to be purged up to SeqId {}", upto.seq));
        }
        let is_stored = |(stream, upto): &(StreamId, Point)| {
            let purged = stored.purge_point(stream).unwrap_or_default().log_offset;
            stored.forks().fork_point(stream).map_or(0, |last| last.log_offset).max(purged) >= upto.log_offset
        };
        let (stream, upto) = self.observed.forks().fork_points().find(|fork| !is_stored(fork))?;
        Some(format!("stream {stream} to be forked at SeqId {}", upto.seq))
    }

    /// Returns whether `control` frees SeqIds that hold live records.
    pub(super) fn contradicts(&self, control: &Control) -> bool {
        let Control::Freed { first, end } = control else { return false };
        self.live_ranges.iter().any(|(live_first, live_end)| live_first < end && first < live_end)
    }

    /// Records that `ranges` hold live records, even if a control record frees them.
    pub(super) fn mark_live(&mut self, ranges: &[(u64, u64)]) {
        self.live_ranges.extend(ranges);
    }

    /// Keeps a deleted stream deleted when it skips from `before` to `after` as a precaution, unless it
    /// has a cursor again, which a purge point must not pass.
    pub(super) fn skip_offsets(&mut self, stream: &StreamId, before: StreamState, after: StreamState) {
        let has_cursor = self.control_state.slowest_cursor(stream).is_some();
        if self.control_state.purged.is_deleted(stream, before) && !has_cursor {
            self.control_state.purged.purge(stream, after.end(), true);
        }
    }

    /// Returns whether a control record that no checkpoint covers is known to be lost.
    pub(super) fn any_lost(&self) -> bool {
        !self.lost.is_empty()
    }

    pub(super) fn any_freed(&self) -> bool {
        self.control_state.any_freed() || self.observed.any_freed()
    }

    /// Adjusts the state so that it is safe whatever the lost records were, and describes the changes.
    ///
    /// `lost` is set if lost SeqIds may have been control records, `end` is the SeqId after the last one in
    /// the log, and `streams` must be sorted.
    pub(super) fn finish(
        &mut self,
        lost: bool,
        end: u64,
        streams: &[(StreamId, StreamState)],
    ) -> Vec<String> {
        let mut changes = Vec::new();
        for (first, end) in self.observed.freed_ranges() {
            self.control_state.apply(&Control::Freed { first, end });
        }
        for (stream, upto) in self.observed.purge_points() {
            self.control_state.apply(&Control::Purge { stream, upto });
        }
        for fork in self.observed.forks().to_records() {
            self.control_state.apply(&Control::Fork(fork));
        }
        for (first, end) in std::mem::take(&mut self.live_ranges) {
            self.control_state.unmark_freed(first, end);
            changes.push(format!("mark SeqIds {first} to {} as live", end - 1));
        }
        let known = self.lost.iter().map(|stream| format!("a lost control record of stream {stream}"));
        for record in known.chain(lost.then(|| "any lost control record of any stream".to_owned())) {
            changes.push(format!(
                "discard {record}; if it was a deletion or purge, the records become readable again until \
                 you repeat it; a fork or a cursor or attribute change is undone too"
            ));
        }
        let mut to_reset = std::mem::take(&mut self.stale);
        if lost {
            to_reset.append(&mut self.possibly_stale);
        }
        let cursors: Vec<(CursorKey, Point)> = self
            .control_state
            .cursors()
            .map(|(stream, name, point)| ((stream, name.to_owned()), point))
            .collect();
        for (key, point) in cursors {
            let purged = self.control_state.purge_point(&key.0).unwrap_or_default();
            let reset = to_reset.contains(&key) || point.seq >= end;
            // An unaffected cursor stays where it is, even if retention has purged past it.
            let to = if reset { purged } else { point };
            if to == point {
                continue;
            }
            let stream = key.0;
            let (name, from, seq) = (&key.1, point.seq, to.seq);
            let reason = if to < point {
                "a lost control record may have rolled it back"
            } else {
                "the stream is purged up to that SeqId"
            };
            changes.push(format!(
                "move cursor {name:?} of stream {stream} from SeqId {from} to {seq} because {reason}"
            ));
            // The lost record may have had any generation, so choose the one furthest from the last known.
            let generation = self.control_state.cursor_generation(&stream, name).unwrap_or(0) ^ (1 << 31);
            self.control_state.apply(&Control::Rollback { stream, name: key.1, to, generation });
        }
        // A position past the end of its stream would make future records count as consumed or purged.
        self.control_state.clamp_points(|stream, point| {
            let stored =
                streams.binary_search_by_key(stream, |(id, _)| *id).ok().and_then(|k| streams.get(k));
            let newest = stored.map_or(0, |(_, state)| state.next_log_offset - 1);
            Point { seq: point.seq.min(end - 1), log_offset: point.log_offset.min(newest) }
        });
        changes
    }

    /// Encodes the state for a checkpoint.
    pub(super) fn encode(&self, streams: Vec<(StreamId, StreamState)>) -> Contents {
        let mut contents = self.control_state.encode(streams);
        self.producers.encode_into(&mut contents.controls);
        contents
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STREAM: StreamId = StreamId([1; 16]);
    const STREAMS: [(StreamId, StreamState); 1] =
        [(STREAM, StreamState { next_log_offset: 20, first_seq: 1, last_seq: 19 })];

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
        controls.control_state.cursor(&STREAM, name).map(|point| point.seq)
    }

    #[test]
    fn cursor_resets_to_purge_point_unless_updated_after_loss() {
        let mut controls = ControlTracker::default();
        for (seq, control) in [(10, advance("a", 9)), (11, advance("b", 9)), (12, purge(4))] {
            controls.apply(seq, &control);
        }
        controls.mark_lost(14);
        controls.apply(14, &advance("b", 7));
        assert_eq!(controls.finish(true, 20, &STREAMS).len(), 2);
        assert_eq!((cursor(&controls, "a"), cursor(&controls, "b")), (Some(4), Some(7)));
    }

    #[test]
    fn lost_data_records_do_not_move_cursors() {
        let mut controls = ControlTracker::default();
        controls.apply(10, &advance("a", 9));
        controls.mark_lost(14);
        assert_eq!(controls.finish(false, 20, &STREAMS), [""; 0]);
        assert_eq!(cursor(&controls, "a"), Some(9));
    }

    #[test]
    fn cursor_advances_to_later_purge_point() {
        let mut controls = ControlTracker::default();
        controls.apply(10, &advance("a", 3));
        controls.mark_control_lost(11, &STREAM);
        controls.apply(12, &purge(8));
        controls.finish(false, 20, &STREAMS);
        assert_eq!(cursor(&controls, "a"), Some(8));
    }
}
