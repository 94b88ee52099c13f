//! What the log knows beside its records, put together from the newest checkpoint and the control
//! records after it.
//!
//! A cursor must not claim more than its consumer has applied. If a control record is lost, it may have set a
//! cursor back. So a cursor that no later record is about is set back as far as a rollback could have gone: to
//! where its stream is purged. What a purge has passed, every cursor had passed before.

use std::collections::BTreeSet;

use crate::StreamId;
use crate::format::checkpoint::{Checkpoint, StreamState};
use crate::format::control::{Control, Point, ProducerEntry};
use crate::log::metadata::control_state::ControlState;
use crate::log::metadata::producers::Producers;
use crate::log::recovery::checkpoint_control_state;

type CursorKey = (StreamId, String);

#[derive(Debug, Default)]
pub(super) struct ControlRecords {
    /// What stands in frames before this SeqId, the checkpoint knows.
    from: u64,
    control_state: ControlState,
    producers: Producers,
    /// Cursors that a lost control record was about, if any of the lost SeqIds was one.
    maybe_moved: BTreeSet<CursorKey>,
    /// Cursors of streams of which a control record surely is lost.
    moved: BTreeSet<CursorKey>,
    any_lost: bool,
    /// SeqIds that were not freed, whatever was said.
    kept: Vec<(u64, u64)>,
    /// Purges, forks and freed SeqIds of all frames so far: a checkpoint after them knows them.
    said: ControlState,
}

impl ControlRecords {
    pub(super) fn new(newest: Option<&Checkpoint>) -> Self {
        let Some(newest) = newest else { return ControlRecords::default() };
        let control_state = checkpoint_control_state(newest);
        let producers = Producers::new(newest.producers.clone());
        ControlRecords { from: newest.head.next_seq, control_state, producers, ..ControlRecords::default() }
    }

    pub(super) fn take(&mut self, seq: u64, control: &Control) {
        match control {
            Control::Freed { .. } => self.said.apply(control),
            Control::Purge { stream, upto } | Control::Delete { stream, upto } => {
                self.said.apply(&Control::Purge { stream: *stream, upto: *upto });
            }
            Control::Fork(_) => self.said.apply(control),
            _ => {}
        }
        if seq < self.from {
            return;
        }
        match control {
            Control::Advance { stream, name, to } => {
                let key = (*stream, name.clone());
                if self.maybe_moved.remove(&key) | self.moved.remove(&key) {
                    // It stood further back, wherever that was.
                    let (stream, name) = key;
                    self.control_state.apply(&Control::Rollback { stream, name, to: *to });
                    return;
                }
            }
            Control::Rollback { stream, name, .. } | Control::Drop { stream, name } => {
                let key = (*stream, name.clone());
                self.maybe_moved.remove(&key);
                self.moved.remove(&key);
            }
            Control::Delete { stream, .. } => {
                self.maybe_moved.retain(|(of, _)| of != stream);
                self.moved.retain(|(of, _)| of != stream);
            }
            Control::Purge { .. } | Control::Freed { .. } | Control::Produced(_) | Control::Fork(_) => {}
        }
        self.control_state.apply(control);
    }

    pub(super) fn produced(&mut self, produced: ProducerEntry) {
        if produced.first_seq >= self.from {
            self.producers.set(produced);
        }
    }

    /// No segment holds `first..end`.
    pub(super) fn free(&mut self, first: u64, end: u64) {
        self.control_state.apply(&Control::Freed { first, end });
    }

    /// SeqIds before `end` are lost, and it is unknown what they were.
    pub(super) fn lose(&mut self, end: u64) {
        if end > self.from {
            let all = self.control_state.cursors().map(|(stream, name, _)| (stream, name.to_owned()));
            self.maybe_moved.extend(all);
        }
    }

    /// The control record `seq`, about `stream`, is lost.
    pub(super) fn lose_about(&mut self, seq: u64, stream: &StreamId) {
        if seq >= self.from {
            self.any_lost = true;
            let all = self.control_state.stream_cursors(stream).map(|(name, _)| (*stream, name.to_owned()));
            self.moved.extend(all);
        }
    }

    /// What a checkpoint does not know though it was said before, in words: what was expected of it.
    pub(super) fn forgotten_by(&self, checkpoint: &Checkpoint) -> Option<String> {
        let known = checkpoint_control_state(checkpoint);
        let freed = self
            .said
            .freed_ranges()
            .find(|(first, end)| known.freed_range_at(*first).is_none_or(|(_, known_end)| known_end < *end));
        if let Some((first, end)) = freed {
            return Some(format!("SeqIds {first} to {} as freed", end - 1));
        }
        let purged = self
            .said
            .purge_points()
            .find(|(stream, upto)| known.purge_point(stream).unwrap_or_default().seq < upto.seq);
        if let Some((stream, upto)) = purged {
            return Some(format!("stream {stream} as purged up to SeqId {}", upto.seq));
        }
        let is_known = |(stream, upto): &(StreamId, Point)| {
            let purged = known.purge_point(stream).unwrap_or_default().log_offset;
            known.forks().fork_point(stream).map_or(0, |last| last.log_offset).max(purged) >= upto.log_offset
        };
        let (stream, upto) = self.said.forks().fork_points().find(|fork| !is_known(fork))?;
        Some(format!("stream {stream} as a fork that has others' records up to SeqId {}", upto.seq))
    }

    /// Whether a control record calls any of the SeqIds freed that were not.
    pub(super) fn contradicts(&self, control: &Control) -> bool {
        let Control::Freed { first, end } = control else { return false };
        self.kept.iter().any(|(kept, kept_end)| kept < end && first < kept_end)
    }

    /// The SeqIds in these ranges were not freed, whatever was said.
    pub(super) fn keep(&mut self, ranges: &[(u64, u64)]) {
        self.kept.extend(ranges);
    }

    pub(super) fn any_freed(&self) -> bool {
        self.control_state.any_freed() || self.said.any_freed()
    }

    /// Makes it hold whatever was lost, in a log that ends before SeqId `end` with these `streams`, sorted;
    /// `lost` says that there are lost SeqIds that may have been control records. Returns what was changed, in
    /// words.
    pub(super) fn finish(
        &mut self,
        lost: bool,
        end: u64,
        streams: &[(StreamId, StreamState)],
    ) -> Vec<String> {
        let mut changes = Vec::new();
        for (first, end) in self.said.freed_ranges() {
            self.control_state.apply(&Control::Freed { first, end });
        }
        for (stream, upto) in self.said.purge_points() {
            self.control_state.apply(&Control::Purge { stream, upto });
        }
        for fork in self.said.forks().to_records() {
            self.control_state.apply(&Control::Fork(fork));
        }
        for (first, end) in std::mem::take(&mut self.kept) {
            self.control_state.unmark_freed(first, end);
            changes.push(format!("SeqIds {first} to {} are not freed", end - 1));
        }
        if lost || self.any_lost {
            changes.push(
                "without what lost control records said: look whether a cursor, a drop, a purge or a fork is missing"
                    .to_owned(),
            );
        }
        let mut unsure = std::mem::take(&mut self.moved);
        if lost {
            unsure.append(&mut self.maybe_moved);
        }
        let all: Vec<(CursorKey, Point)> =
            self.control_state.cursors().map(|(stream, name, at)| ((stream, name.to_owned()), at)).collect();
        for (key, at) in all {
            let purged = self.control_state.purge_point(&key.0).unwrap_or_default();
            let back = unsure.contains(&key) || at.seq >= end;
            // Retention may have passed a cursor of which no record is lost.
            let to = if back { purged } else { at };
            if to == at {
                continue;
            }
            let stream = key.0;
            let (name, from, seq) = (&key.1, at.seq, to.seq);
            changes.push(if to < at {
                format!(
                    "cursor {name:?} of stream {stream} set back from SeqId {from} to {seq}: \
                     a lost control record may have set it back"
                )
            } else {
                format!(
                    "cursor {name:?} of stream {stream} moved from SeqId {from} to {seq}: \
                     it had passed what is purged"
                )
            });
            self.control_state.apply(&Control::Rollback { stream: key.0, name: key.1, to });
        }
        // No number that a stream does not have: what is appended next would count as applied, or as purged.
        self.control_state.clamp_points(|stream, point| {
            let known = streams.binary_search_by_key(stream, |(id, _)| *id).ok().and_then(|k| streams.get(k));
            let newest = known.map_or(0, |(_, state)| state.next_log_offset - 1);
            Point { seq: point.seq.min(end - 1), log_offset: point.log_offset.min(newest) }
        });
        changes
    }

    /// As a checkpoint holds it.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = self.control_state.encode();
        self.producers.encode_into(&mut bytes);
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STREAM: StreamId = StreamId([1; 16]);
    const STREAMS: [(StreamId, StreamState); 1] =
        [(STREAM, StreamState { next_log_offset: 20, first_seq: 1, last_seq: 19 })];

    fn at(seq: u64) -> Point {
        Point { seq, log_offset: seq }
    }

    fn advance(name: &str, seq: u64) -> Control {
        Control::Advance { stream: STREAM, name: name.into(), to: at(seq) }
    }

    fn purge(seq: u64) -> Control {
        Control::Purge { stream: STREAM, upto: at(seq) }
    }

    fn cursor(controls: &ControlRecords, name: &str) -> Option<u64> {
        controls.control_state.cursor(&STREAM, name).map(|at| at.seq)
    }

    #[test]
    fn a_cursor_goes_back_to_the_purge_point_unless_it_was_heard_of_since() {
        let mut controls = ControlRecords::default();
        for (seq, control) in [(10, advance("a", 9)), (11, advance("b", 9)), (12, purge(4))] {
            controls.take(seq, &control);
        }
        controls.lose(14);
        controls.take(14, &advance("b", 7));
        assert_eq!(controls.finish(true, 20, &STREAMS).len(), 2);
        assert_eq!((cursor(&controls, "a"), cursor(&controls, "b")), (Some(4), Some(7)));
    }

    #[test]
    fn lost_records_move_no_cursor() {
        let mut controls = ControlRecords::default();
        controls.take(10, &advance("a", 9));
        controls.lose(14);
        assert_eq!(controls.finish(false, 20, &STREAMS), [""; 0]);
        assert_eq!(cursor(&controls, "a"), Some(9));
    }

    #[test]
    fn a_purge_proves_that_every_cursor_had_passed_it() {
        let mut controls = ControlRecords::default();
        controls.take(10, &advance("a", 3));
        controls.lose_about(11, &STREAM);
        controls.take(12, &purge(8));
        controls.finish(false, 20, &STREAMS);
        assert_eq!(cursor(&controls, "a"), Some(8));
    }
}
