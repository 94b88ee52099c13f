//! Tracks the log offsets of each stream across lost and freed records.
//!
//! Log offsets are never reused, so a repair must find the end of each stream even if its last records are
//! lost. The checkpoint covers the losses before it. Later ones are attributed to streams using a gap between
//! two frames of a stream, or else the corrupt frame header itself. Any that remain could belong to any stream
//! without later records, so each of those streams skips that many log offsets.

use std::collections::{HashMap, HashSet};
use std::ops::Range;

use crate::format::checkpoint::{StreamState, StreamTable};
use crate::format::control::Point;
use crate::format::frame::{FrameHeader, Kind};
use crate::ids::StreamId;
use crate::log::metadata::control_state::ControlState;
use crate::log::recovery::rule;

/// The SeqIds `first..end`, which have no records.
#[derive(Debug, Clone, Copy)]
struct Gap {
    first: u64,
    end: u64,
}

#[derive(Debug, Default)]
pub(super) struct StreamTracker {
    streams: HashMap<StreamId, StreamState>,
    /// Ranges that were lost along with their frame headers, in ascending order.
    lost: Vec<Gap>,
    /// The log offsets of each stream that are known to be among the lost records.
    lost_offsets: Vec<(StreamId, Range<u64>)>,
    /// The last record of each stream that a control record after a loss refers to.
    references: HashMap<StreamId, Point>,
    /// The last SeqId that an earlier repair removed, or 0.
    last_repaired: u64,
    corrupt_headers: Vec<FrameHeader>,
    /// Ranges that were purged and reclaimed, in ascending order.
    freed: Vec<Gap>,
    /// The log offset up to which each stream needs no frames, because of a purge or fork.
    start_offsets: HashMap<StreamId, u64>,
    /// Streams that may start at any log offset, because their fork record may be lost.
    possible_forks: HashSet<StreamId>,
}

impl StreamTracker {
    /// Records that the SeqIds `first..end` were lost along with their frame headers.
    pub(super) fn mark_lost(&mut self, first: u64, end: u64) {
        if first < end {
            self.lost.push(Gap { first, end });
        }
    }

    /// Records that an earlier repair removed the lost SeqIds before `end`.
    pub(super) fn mark_repaired(&mut self, end: u64) {
        self.last_repaired = end - 1;
    }

    /// Records that `first..end` were freed or compacted away, which explains gaps up to a purge point.
    pub(super) fn mark_freed(&mut self, first: u64, end: u64) {
        self.freed.push(Gap { first, end });
    }

    /// Loads the purge and fork points. A segment is freed only after a checkpoint has recorded the purges
    /// that emptied it.
    pub(super) fn load_start_offsets(&mut self, state: &ControlState) {
        for (stream, upto) in state.purge_points().chain(state.forks().fork_points()) {
            let previous = self.start_offsets.entry(stream).or_default();
            *previous = upto.log_offset.max(*previous);
        }
    }

    /// Loads fully freed streams from an inconsistent checkpoint, which is the only source for them.
    pub(super) fn load_freed_streams(&mut self, table: &StreamTable) {
        for (stream, stored) in table.iter() {
            if !self.streams.contains_key(&stream) && self.is_freed(stored.last_seq) {
                // The frames show no record of this stream, so it must have started in a freed range.
                let first = self.freed.iter().find(|freed| freed.end > stored.first_seq);
                let first_seq = first.map_or(stored.first_seq, |freed| freed.first.max(stored.first_seq));
                self.streams.insert(stream, StreamState { first_seq, ..stored });
            }
        }
    }

    /// Records that a cursor, purge or fork refers to `point`, which may be the only trace of that record.
    pub(super) fn add_reference(&mut self, stream: StreamId, point: Point) {
        let last = self.references.get(&stream).map_or(0, |last| last.log_offset);
        if self.any_lost() && point.log_offset > last {
            self.references.insert(stream, point);
        }
    }

    fn is_freed(&self, seq: u64) -> bool {
        let index = self.freed.partition_point(|freed| freed.first <= seq);
        index.checked_sub(1).and_then(|k| self.freed.get(k)).is_some_and(|freed| seq < freed.end)
    }

    /// Records the loss of a control record for `stream`, which may have been a fork.
    pub(super) fn mark_control_lost(&mut self, stream: &StreamId) {
        if !self.streams.contains_key(stream) {
            self.possible_forks.insert(*stream);
        }
    }

    /// Saves a corrupt frame header as a last resort for attributing lost records.
    pub(super) fn add_corrupt_header(&mut self, header: FrameHeader) {
        self.corrupt_headers.push(header);
    }

    /// Returns whether any SeqId at or after `seq` was freed.
    pub(super) fn any_freed_after(&self, seq: u64) -> bool {
        self.freed.iter().any(|freed| freed.end > seq)
    }

    /// Returns the last log offset of `stream` in the frames scanned so far.
    pub(super) fn last_log_offset(&self, stream: &StreamId) -> u64 {
        self.streams.get(stream).map_or(0, |state| state.next_log_offset - 1)
    }

    pub(super) fn any_lost(&self) -> bool {
        !self.lost.is_empty()
    }

    /// Returns whether any SeqId after the last frame of `stream` was lost.
    pub(super) fn may_have_lost_end(&self, stream: &StreamId) -> bool {
        let last_seq = self.streams.get(stream).map_or(0, |state| state.last_seq);
        self.lost.last().is_some_and(|lost| lost.end - 1 > last_seq)
    }

    /// Records that `stream` has no frames up to `upto` and continues after it.
    pub(super) fn continue_at(&mut self, stream: &StreamId, upto: Point) {
        let previous = self.streams.get(stream).copied();
        if upto.log_offset >= previous.map_or(1, |state| state.next_log_offset) {
            let first_seq = previous.map_or(upto.seq, |state| state.first_seq);
            let state = StreamState { next_log_offset: upto.log_offset + 1, first_seq, last_seq: upto.seq };
            self.streams.insert(*stream, state);
        }
    }

    /// Adds a batch to its stream.
    ///
    /// Returns `true` if the batch follows log offsets that were freed without being purged, which means that
    /// an earlier repair removed them. If the batch is out of sequence, ignores it and returns the expected
    /// log offset as the error.
    pub(super) fn add_batch(&mut self, header: &FrameHeader) -> Result<bool, u64> {
        let offset = header.first_log_offset;
        let previous = self.streams.get(&header.stream).copied();
        let expected = previous.map_or(1, |state| state.next_log_offset);
        let last_seq = previous.map_or(0, |state| state.last_seq);
        let has_recent_gap = |ranges: &[Gap]| ranges.last().is_some_and(|range| range.first > last_seq);
        let (lost, freed) = (
            has_recent_gap(&self.lost) || self.possible_forks.remove(&header.stream),
            has_recent_gap(&self.freed),
        );
        let purged = if freed { self.start_offsets.get(&header.stream).copied().unwrap_or(0) } else { 0 };
        let missing = rule::may_be_missing(expected, offset, header.first_seq);
        if offset != expected && !(missing && (lost || freed)) {
            return Err(expected);
        }
        // A gap proves a loss only if it follows a frame that is newer than any repair. Otherwise, the repair
        // may have skipped its offsets, or a lost fork record may have inherited them.
        if offset > expected && lost && last_seq > self.last_repaired {
            // Purged offsets may have been freed instead.
            self.lost_offsets.push((header.stream, expected.max(purged + 1)..offset));
        }
        let lost_first = self.lost.first().filter(|_| offset > 1).map_or(header.first_seq, |lost| lost.first);
        let state = StreamState {
            next_log_offset: offset.saturating_add(u64::from(header.count)),
            first_seq: previous.map_or(lost_first.min(header.first_seq), |state| state.first_seq),
            last_seq: header.next_seq() - 1,
        };
        self.streams.insert(header.stream, state);
        Ok(freed && !lost && offset > expected.max(purged + 1))
    }

    /// Compares a checkpoint's `table` with the frames, and returns `(expected, found)` if they differ.
    pub(super) fn find_mismatch(&self, table: &StreamTable) -> Option<(String, String)> {
        let any_lost = self.any_lost();
        let unseen = |(stream, stored): &(StreamId, StreamState)| {
            let is_freed = self.is_freed(stored.first_seq) && self.is_freed(stored.last_seq);
            !self.streams.contains_key(stream) && !is_freed
        };
        if !any_lost && table.iter().any(|entry| unseen(&entry)) {
            return Some((format!("{} streams", self.streams.len()), table.len().to_string()));
        }
        self.streams.iter().find_map(|(stream, state)| {
            let Some(stored) = table.find(stream) else {
                return Some((format!("stream {stream}"), "no such stream".into()));
            };
            // Lost records may belong to any stream that has no records after them.
            let consistent = if !any_lost {
                self.is_consistent(*state, stored)
            } else if self.lost.last().is_some_and(|lost| lost.first > state.last_seq) {
                stored.next_log_offset >= state.next_log_offset
            } else {
                self.is_end_consistent(*state, stored)
            };
            (!consistent).then(|| (format!("stream {stream} with {state:?}"), format!("{stored:?}")))
        })
    }

    /// Returns whether `stored`, from a checkpoint, is consistent with `state`, from the frames.
    fn is_consistent(&self, state: StreamState, stored: StreamState) -> bool {
        self.is_end_consistent(state, stored)
            && (stored.first_seq == state.first_seq || self.is_freed(stored.first_seq))
    }

    fn is_end_consistent(&self, state: StreamState, stored: StreamState) -> bool {
        let same = (stored.next_log_offset, stored.last_seq) == (state.next_log_offset, state.last_seq);
        let freed = stored.next_log_offset > state.next_log_offset
            && stored.last_seq > state.last_seq
            && self.is_freed(stored.last_seq);
        same || freed
    }

    /// Returns the final state of every stream, sorted by ID, and whether control records may have been lost
    /// since the checkpoint. `table` is its stream table, which covers SeqIds before `checkpoint_end`.
    ///
    /// `on_skip` receives the old and new state of each stream that skips log offsets as a precaution.
    pub(super) fn finish(
        mut self,
        table: &StreamTable,
        checkpoint_end: u64,
        mut on_skip: impl FnMut(&StreamId, StreamState, StreamState),
    ) -> (Vec<(StreamId, StreamState)>, bool) {
        for (stream, stored) in table.iter() {
            let state = self.streams.entry(stream).or_insert(stored);
            state.next_log_offset = state.next_log_offset.max(stored.next_log_offset);
            state.first_seq = state.first_seq.min(stored.first_seq);
            state.last_seq = state.last_seq.max(stored.last_seq);
        }
        let mut unattributed = self.count_unattributed(table, checkpoint_end);
        let controls_lost = self.apply_corrupt_headers(checkpoint_end, &mut unattributed);
        for (stream, point) in std::mem::take(&mut self.references) {
            let is_newer = self.streams.get(&stream).is_none_or(|state| state.last_seq < point.seq);
            if is_newer && self.may_have_lost_end(&stream) {
                self.continue_at(&stream, point);
            }
        }
        if let Some(last) = self.lost.last().filter(|_| unattributed > 0) {
            for (stream, state) in self.streams.iter_mut().filter(|(_, state)| state.last_seq < last.end - 1)
            {
                let before = *state;
                // Earlier losses, which can include a long skip, cannot have been records of this stream.
                let count = unattributed.min(last.end - 1 - state.last_seq);
                state.next_log_offset = state.next_log_offset.saturating_add(count).min(last.end);
                state.last_seq = last.end - 1;
                on_skip(stream, before, *state);
            }
        }
        let mut states: Vec<_> = self.streams.into_iter().collect();
        states.sort_unstable_by_key(|(stream, _)| *stream);
        (states, controls_lost || unattributed > 0)
    }

    /// Returns the number of SeqIds lost since the checkpoint that no gap in a stream accounts for.
    fn count_unattributed(&self, table: &StreamTable, checkpoint_end: u64) -> u64 {
        let lost = self.lost.iter().map(|lost| lost.end.saturating_sub(lost.first.max(checkpoint_end)));
        let attributed = self.lost_offsets.iter().map(|(stream, offsets)| {
            let first_unlisted = table.find(stream).map_or(1, |stored| stored.next_log_offset);
            offsets.end.saturating_sub(offsets.start.max(first_unlisted))
        });
        attributed.fold(lost.sum(), u64::saturating_sub)
    }

    /// Attributes lost records using plausible corrupt headers. Returns whether any were control records.
    fn apply_corrupt_headers(&mut self, checkpoint_end: u64, unattributed: &mut u64) -> bool {
        let mut controls_lost = false;
        for header in &self.corrupt_headers {
            let previous = self.streams.get(&header.stream).copied();
            let expected = previous.map_or(1, |state| state.next_log_offset);
            let count = u64::from(header.count);
            let fits =
                self.lost.iter().any(|lost| header.first_seq == lost.first && header.next_seq() <= lost.end);
            // A batch has a nonzero log offset, so one flipped bit cannot make it look like a control frame.
            if header.kind == Kind::Control
                && fits
                && header.first_log_offset == 0
                && header.first_seq >= checkpoint_end
            {
                controls_lost = true;
                *unattributed = unattributed.saturating_sub(count);
                continue;
            }
            let plausible = header.kind == Kind::Batch && fits && header.first_log_offset == expected;
            if !plausible || *unattributed < count {
                continue;
            }
            *unattributed -= count;
            let first_seq = previous.map_or(header.first_seq, |state| state.first_seq);
            let (next_log_offset, last_seq) = (expected + count, header.next_seq() - 1);
            self.streams.insert(header.stream, StreamState { next_log_offset, first_seq, last_seq });
        }
        controls_lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(stream: u8, first_seq: u64, first_log_offset: u64, count: u32) -> FrameHeader {
        FrameHeader {
            kind: Kind::Batch,
            committed_when_written: false,
            has_producer: false,
            count,
            body_bytes: 0,
            first_seq,
            durable_upto: 0,
            stream: StreamId([stream; 16]),
            first_log_offset,
            unix_micros: 0,
        }
    }

    fn next_offset(states: &[(StreamId, StreamState)], stream: u8) -> Option<u64> {
        states.iter().find(|(id, _)| *id == StreamId([stream; 16])).map(|(_, state)| state.next_log_offset)
    }

    #[test]
    fn lost_records_are_attributed_to_stream_with_gap() {
        let mut tracker = StreamTracker::default();
        tracker.add_batch(&frame(1, 1, 1, 2)).unwrap();
        tracker.add_batch(&frame(2, 3, 1, 2)).unwrap();
        tracker.mark_lost(5, 8);
        tracker.add_batch(&frame(1, 8, 6, 1)).unwrap();
        let (states, _) = tracker.finish(&StreamTable::default(), 1, |_, _, _| ());
        assert_eq!((next_offset(&states, 1), next_offset(&states, 2)), (Some(7), Some(3)));
    }

    #[test]
    fn every_stream_skips_lost_records_of_unknown_streams() {
        let mut tracker = StreamTracker::default();
        tracker.add_batch(&frame(1, 1, 1, 2)).unwrap();
        tracker.mark_lost(3, 6);
        tracker.add_batch(&frame(2, 6, 1, 2)).unwrap();
        let (states, _) = tracker.finish(&StreamTable::default(), 1, |_, _, _| ());
        // Stream 2 starts at log offset 1 after the gap, so it lost nothing.
        assert_eq!((next_offset(&states, 1), next_offset(&states, 2)), (Some(6), Some(3)));
    }

    #[test]
    fn skipped_log_offsets_do_not_pass_their_seq_ids() {
        let mut tracker = StreamTracker::default();
        tracker.mark_lost(1, 3);
        tracker.mark_lost(3, 4);
        tracker.add_reference(StreamId([1; 16]), Point { seq: 2, log_offset: 2 });
        let (states, _) = tracker.finish(&StreamTable::default(), 1, |_, _, _| ());
        assert_eq!(next_offset(&states, 1), Some(4));
    }

    #[test]
    fn plausible_corrupt_header_attributes_lost_records() {
        let mut tracker = StreamTracker::default();
        tracker.add_batch(&frame(1, 1, 1, 2)).unwrap();
        tracker.add_corrupt_header(frame(3, 3, 1, 3));
        tracker.mark_lost(3, 6);
        let (states, _) = tracker.finish(&StreamTable::default(), 1, |_, _, _| ());
        assert_eq!((next_offset(&states, 1), next_offset(&states, 3)), (Some(3), Some(4)));
    }

    #[test]
    fn offset_gap_without_loss_is_rejected() {
        let mut tracker = StreamTracker::default();
        tracker.add_batch(&frame(1, 1, 1, 2)).unwrap();
        assert_eq!(tracker.add_batch(&frame(1, 3, 4, 1)), Err(3));
        assert_eq!(tracker.add_batch(&frame(1, 4, 2, 1)), Err(3));
    }
}
