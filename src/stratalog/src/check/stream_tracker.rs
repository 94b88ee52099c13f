//! Tracks the log offsets of each stream across lost and freed records.
//!
//! A gap in a stream's log offsets shows exactly which records it lacks. Only a checkpoint, or a control record
//! that refers to them, shows that records are missing at its end.

use std::collections::{HashMap, HashSet};
use std::ops::{Range, RangeInclusive};

use crate::format::checkpoint::{StreamState, StreamTable};
use crate::format::control::Point;
use crate::format::frame::FrameHeader;
use crate::ids::{LogOffset, StreamId};
use crate::log::metadata::control_state::{ControlState, StreamPart};

/// The SeqIds `first..end`, which have no records.
#[derive(Debug, Clone, Copy)]
struct Gap {
    first: u64,
    end: u64,
}

/// The way in which records came to be missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Loss {
    /// They are corrupt, but their frame's header is intact.
    Record,
    /// Their frames may have been in a damaged part of the log.
    Frame,
    /// They were missing before the log was damaged.
    Earlier,
}

/// Consecutive records of a stream that no intact frame has.
#[derive(Debug)]
pub(super) struct Missing {
    pub(super) offsets: Range<u64>,
    /// The SeqIds among which they were.
    pub(super) seq_ids: Range<u64>,
    pub(super) loss: Loss,
}

#[derive(Debug, Default)]
pub(super) struct StreamTracker {
    streams: HashMap<StreamId, StreamState>,
    /// Ranges that were lost, in ascending order.
    lost: Vec<Gap>,
    /// The ranges whose contents the files no longer explain, unlike those that an earlier repair removed.
    damaged: Vec<Gap>,
    /// The log offsets for which a stream has no intact frame, in ascending order. They may be purged or inherited.
    missing: HashMap<StreamId, Vec<Missing>>,
    /// Ranges that were purged and reclaimed, in ascending order.
    freed: Vec<Gap>,
    /// The log offset up to which each stream needs no frames, because of a purge or fork.
    start_offsets: HashMap<StreamId, u64>,
    /// The SeqIds of the purge points that deletions have left.
    deletions: HashSet<u64>,
}

impl StreamTracker {
    /// Records that the SeqIds `first..end` were lost.
    pub(super) fn mark_lost(&mut self, first: u64, end: u64) {
        self.lost.push(Gap { first, end });
    }

    /// Records that no earlier repair accounts for the SeqIds `first..end`.
    pub(super) fn mark_damaged(&mut self, first: u64, end: u64) {
        self.damaged.push(Gap { first, end });
    }

    /// Records that `stream` has no frames for `offsets`, which were among the SeqIds `after + 1..=upto`.
    fn mark_missing_between(&mut self, stream: StreamId, offsets: Range<u64>, after: u64, upto: u64) {
        let next = self.damaged.get(self.damaged.partition_point(|gap| gap.end <= after + 1));
        let loss = if next.is_some_and(|gap| gap.first <= upto) { Loss::Frame } else { Loss::Earlier };
        self.mark_missing(stream, Missing { offsets, seq_ids: after + 1..upto + 1, loss });
    }

    /// Records that `stream` lacks records, unless their range is empty.
    pub(super) fn mark_missing(&mut self, stream: StreamId, missing: Missing) {
        if !missing.offsets.is_empty() {
            self.missing.entry(stream).or_default().push(missing);
        }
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

    fn is_freed(&self, seq: u64) -> bool {
        let index = self.freed.partition_point(|freed| freed.first <= seq);
        index.checked_sub(1).and_then(|k| self.freed.get(k)).is_some_and(|freed| seq < freed.end)
    }

    /// Records that a deletion has left a purge point at `seq`.
    pub(super) fn mark_deletion(&mut self, seq: u64) {
        self.deletions.insert(seq);
    }

    /// Returns whether a stream can end at `seq` although no batch does.
    fn may_end_at(&self, seq: u64) -> bool {
        self.is_freed(seq) || self.deletions.contains(&seq)
    }

    /// Returns whether any SeqId at or after `seq` was freed.
    pub(super) fn any_freed_after(&self, seq: u64) -> bool {
        self.freed.iter().any(|freed| freed.end > seq)
    }

    /// Returns the last log offset of `stream` in the frames scanned so far.
    pub(super) fn last_log_offset(&self, stream: &StreamId) -> u64 {
        self.streams.get(stream).map_or(0, |state| state.next_log_offset - 1)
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
        let lost = has_recent_gap(&self.lost);
        let freed = has_recent_gap(&self.freed);
        let purged = if freed { self.start_offsets.get(&header.stream).copied().unwrap_or(0) } else { 0 };
        // Every record uses a SeqId, so a log offset can never exceed its SeqId.
        let missing = offset > expected && offset <= header.first_seq;
        if offset != expected && !(missing && (lost || freed)) {
            return Err(expected);
        }
        self.mark_missing_between(header.stream, expected..offset, last_seq, header.first_seq);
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
        let any_lost = !self.lost.is_empty();
        let unseen = |(stream, stored): &(StreamId, StreamState)| {
            let is_freed = self.is_freed(stored.first_seq) && self.may_end_at(stored.last_seq);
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
        let is_later = stored.next_log_offset >= state.next_log_offset && stored.last_seq > state.last_seq;
        // A deletion skips no log offsets, so the records without a frame must have been freed.
        let is_gap_explained =
            stored.next_log_offset == state.next_log_offset || self.any_freed_after(state.last_seq);
        same || is_later && is_gap_explained && self.may_end_at(stored.last_seq)
    }

    /// Adds the streams and the lost ends that only a checkpoint's `table` shows.
    pub(super) fn merge(&mut self, table: &StreamTable) {
        for (stream, stored) in table.iter() {
            let seen = self.find(&stream).unwrap_or(StreamState::EMPTY);
            let offsets = seen.next_log_offset..stored.next_log_offset;
            self.mark_missing_between(stream, offsets, seen.last_seq, stored.last_seq);
            let state = self.streams.entry(stream).or_insert(stored);
            state.next_log_offset = state.next_log_offset.max(stored.next_log_offset);
            state.first_seq = state.first_seq.min(stored.first_seq);
            state.last_seq = state.last_seq.max(stored.last_seq);
        }
    }

    /// Extends `stream` over lost records up to `point`, of which a cursor, purge or fork is the only trace.
    pub(super) fn extend_to(&mut self, stream: StreamId, point: Point) {
        let previous = self.streams.get(&stream).copied();
        let offsets = self.last_log_offset(&stream) + 1..point.log_offset + 1;
        // A cursor need not be at a record of its stream, so use the nearest lost SeqId before it. If there is
        // none, the stream inherited the records, and its fork was lost later.
        let later = self.lost.partition_point(|lost| lost.first <= point.seq);
        let before =
            later.checked_sub(1).and_then(|k| self.lost.get(k)).map(|lost| point.seq.min(lost.end - 1));
        let min_seq = point.log_offset.max(previous.map_or(0, |state| state.last_seq + 1));
        let last_seq = before.filter(|seq| *seq >= min_seq).or(self.lost.get(later).map(|lost| lost.first));
        let Some((first, last_seq)) = self.lost.first().zip(last_seq).filter(|_| !offsets.is_empty()) else {
            return;
        };
        let first_seq = previous.map_or(first.first, |state| state.first_seq);
        self.streams.insert(stream, StreamState { next_log_offset: offsets.end, first_seq, last_seq });
        let seq_ids = previous.map_or(0, |state| state.last_seq)..u64::MAX;
        self.mark_missing(stream, Missing { offsets, seq_ids, loss: Loss::Frame });
    }

    /// Moves the end of `stream` to the purge point of its deletion, unless it has been written again.
    pub(super) fn end_at_deletion(&mut self, stream: &StreamId, upto: Point) {
        if let Some(state) = self.streams.get_mut(stream)
            && state.end().log_offset == upto.log_offset
        {
            state.last_seq = state.last_seq.max(upto.seq);
        }
    }

    /// Returns the log offsets that `stream` has lost in a `selected` way, including inherited ones but not purged ones.
    pub(super) fn lost_offsets(
        &self,
        stream: StreamId,
        state: &ControlState,
        selected: impl Fn(Loss) -> bool,
    ) -> Vec<RangeInclusive<LogOffset>> {
        let mut lost: Vec<Range<u64>> = Vec::new();
        let mut first = state.purge_point(&stream).unwrap_or_default().log_offset + 1;
        for part in state.forks().parts(&stream).iter().chain([&StreamPart::tail(stream)]) {
            let end = part.upto.log_offset.saturating_add(1);
            let missing =
                self.missing.get(&part.stream).into_iter().flatten().filter(|missing| selected(missing.loss));
            let missing =
                missing.map(|Missing { offsets, .. }| offsets.start.max(first)..offsets.end.min(end));
            for offsets in missing.filter(|offsets| !offsets.is_empty()) {
                let adjacent = lost.pop_if(|last| last.end == offsets.start);
                lost.push(adjacent.map_or(offsets.start, |last| last.start)..offsets.end);
            }
            first = end;
        }
        lost.into_iter().map(|offsets| LogOffset(offsets.start)..=LogOffset(offsets.end - 1)).collect()
    }

    /// Returns ranges of SeqIds that include every missing record which a stream or one of its forks could still read.
    pub(super) fn live_losses(&self, state: &ControlState) -> Vec<Range<u64>> {
        let mut losses = Vec::new();
        for (stream, missing) in &self.missing {
            let live = state.live_ranges(stream);
            let inherited = state.forks().fork_point(stream).map_or(0, |last| last.log_offset);
            let is_live = |Missing { offsets, .. }: &&Missing| {
                live.first_live(offsets.start.max(inherited + 1)) < offsets.end
            };
            losses.extend(missing.iter().filter(is_live).map(|missing| missing.seq_ids.clone()));
        }
        losses
    }

    /// Returns whether no frame has the first record of `stream`.
    pub(super) fn lacks_start(&self, stream: &StreamId) -> bool {
        let first_missing = self.missing.get(stream).and_then(|missing| missing.first());
        first_missing.map_or(!self.streams.contains_key(stream), |Missing { offsets, loss, .. }| {
            offsets.start == 1 && *loss != Loss::Record
        })
    }

    pub(super) fn find(&self, stream: &StreamId) -> Option<StreamState> {
        self.streams.get(stream).copied()
    }

    /// Returns the state of every stream, sorted by ID.
    pub(super) fn all(&self) -> Vec<(StreamId, StreamState)> {
        let mut states: Vec<_> = self.streams.iter().map(|(stream, state)| (*stream, *state)).collect();
        states.sort_unstable_by_key(|(stream, _)| *stream);
        states
    }
}
