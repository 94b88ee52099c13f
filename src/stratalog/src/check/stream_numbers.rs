//! SeqIds that have no record any more, and what that means for the numbers of each stream.
//!
//! No number is ever given out twice, so a repair must know where each stream stood, even if its
//! last records are lost and their stream is unknown. What is lost is explained, in this
//! order, by a gap before a stream's next frame, by the checkpoint, and by what the damaged header
//! itself claims. What is then left may have belonged to any stream, so every stream that may have
//! had it skips that many numbers.

use std::collections::{HashMap, HashSet};

use crate::format::checkpoint::{StreamState, StreamTable};
use crate::format::control::Point;
use crate::format::frame::{FrameHeader, Kind};
use crate::ids::StreamId;
use crate::log::metadata::control_state::ControlState;
use crate::log::recovery::rule;

/// SeqIds `first..end` have no record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Lost {
    pub(super) first: u64,
    pub(super) end: u64,
}

#[derive(Debug, Default)]
pub(super) struct StreamNumbers {
    streams: HashMap<StreamId, StreamState>,
    /// Without a header that says whose they were, ascending.
    lost: Vec<Lost>,
    /// Records of `lost` that no stream is known to miss.
    unexplained: u64,
    claims: Vec<FrameHeader>,
    /// Of these SeqIds nothing is left because all of it was purged, ascending.
    freed: Vec<Lost>,
    /// No frame needs to have the numbers of a stream up to here.
    before: HashMap<StreamId, u64>,
    /// A lost control record may have said with which log_offset these begin.
    unsure: HashSet<StreamId>,
}

impl StreamNumbers {
    /// SeqIds `first..end` are lost with the header of their frame.
    pub(super) fn lose(&mut self, first: u64, end: u64) {
        if first < end {
            self.lost.push(Lost { first, end });
            self.unexplained += end - first;
        }
    }

    /// SeqIds `first..end` were freed, or left out by a compaction: gaps in streams up to where those are purged.
    pub(super) fn free(&mut self, first: u64, end: u64) {
        self.freed.push(Lost { first, end });
    }

    /// How far streams are purged, or have their records in frames of others, as the newest checkpoint says. Before a
    /// segment is freed, that knows the purges by which it was.
    pub(super) fn know_before(&mut self, known: &ControlState) {
        for (stream, upto) in known.purge_points().chain(known.forks().fork_points()) {
            let held = self.before.entry(stream).or_default();
            *held = upto.log_offset.max(*held);
        }
    }

    /// What a checkpoint that contradicts the frames says of streams of which all is freed: nothing else is
    /// known of those.
    pub(super) fn know_freed(&mut self, table: &StreamTable) {
        for (stream, stored) in table.iter() {
            if !self.streams.contains_key(&stream) && self.is_freed(stored.last_seq) {
                // What is there, the frames know better: it began with what is freed.
                let first = self.freed.iter().find(|freed| freed.end > stored.first_seq);
                let first_seq = first.map_or(stored.first_seq, |freed| freed.first.max(stored.first_seq));
                self.streams.insert(stream, StreamState { first_seq, ..stored });
            }
        }
    }

    fn is_freed(&self, seq: u64) -> bool {
        let before = self.freed.partition_point(|freed| freed.first <= seq);
        before.checked_sub(1).and_then(|k| self.freed.get(k)).is_some_and(|freed| seq < freed.end)
    }

    /// A control record about the stream is lost: it may have been a fork.
    pub(super) fn lose_about(&mut self, stream: &StreamId) {
        if !self.streams.contains_key(stream) {
            self.unsure.insert(*stream);
        }
    }

    /// What a damaged header says, for want of anything better.
    pub(super) fn claim(&mut self, header: FrameHeader) {
        self.claims.push(header);
    }

    /// Whether any SeqId from `seq` on was freed.
    pub(super) fn any_freed_after(&self, seq: u64) -> bool {
        self.freed.iter().any(|freed| freed.end > seq)
    }

    /// The newest log_offset of a stream in the frames so far.
    pub(super) fn newest(&self, stream: &StreamId) -> u64 {
        self.streams.get(stream).map_or(0, |state| state.next_log_offset - 1)
    }

    pub(super) fn any_lost(&self) -> bool {
        !self.lost.is_empty()
    }

    /// The stream holds nothing up to here, and goes on after it.
    pub(super) fn continue_at(&mut self, stream: &StreamId, upto: Point) {
        let known = self.streams.get(stream).copied();
        if upto.log_offset >= known.map_or(1, |state| state.next_log_offset) {
            let first_seq = known.map_or(upto.seq, |state| state.first_seq);
            let state = StreamState { next_log_offset: upto.log_offset + 1, first_seq, last_seq: upto.seq };
            self.streams.insert(*stream, state);
        }
    }

    /// Counts the records of a frame. True if numbers before it went with a freed segment and are not
    /// purged: they were lost before, and the segment then held nothing. The error is the log_offset
    /// that was due: then the frame counts for nothing.
    pub(super) fn take(&mut self, header: &FrameHeader) -> Result<bool, u64> {
        let found = header.first_log_offset;
        let known = self.streams.get(&header.stream).copied();
        let due = known.map_or(1, |state| state.next_log_offset);
        let last_seq = known.map_or(0, |state| state.last_seq);
        let since = |ranges: &[Lost]| ranges.last().is_some_and(|range| range.first > last_seq);
        let (lost, freed) = (since(&self.lost) || self.unsure.remove(&header.stream), since(&self.freed));
        let purged = if freed { self.before.get(&header.stream).copied().unwrap_or(0) } else { 0 };
        let missing = rule::may_be_missing(due, found, header.first_seq);
        if found != due && !(missing && (lost || freed)) {
            return Err(due);
        }
        if found > due {
            // Those that are purged may have been freed.
            self.unexplained = self.unexplained.saturating_sub(found.saturating_sub(due.max(purged + 1)));
        }
        let lost_first = self.lost.first().filter(|_| found > 1).map_or(header.first_seq, |lost| lost.first);
        let state = StreamState {
            next_log_offset: found.saturating_add(u64::from(header.count)),
            first_seq: known.map_or(lost_first.min(header.first_seq), |state| state.first_seq),
            last_seq: header.next_seq() - 1,
        };
        self.streams.insert(header.stream, state);
        Ok(freed && !lost && found > due.max(purged + 1))
    }

    /// How a checkpoint taken at this point differs, in words: expected and found.
    pub(super) fn differs(&self, table: &StreamTable) -> Option<(String, String)> {
        let lossy = self.any_lost();
        let unseen = |(stream, stored): &(StreamId, StreamState)| {
            let is_freed = self.is_freed(stored.first_seq) && self.is_freed(stored.last_seq);
            !self.streams.contains_key(stream) && !is_freed
        };
        if !lossy && table.iter().any(|entry| unseen(&entry)) {
            return Some((format!("{} streams", self.streams.len()), table.len().to_string()));
        }
        self.streams.iter().find_map(|(stream, state)| {
            let Some(stored) = table.find(stream) else {
                return Some((format!("stream {stream}"), "no such stream".into()));
            };
            // What is lost may have been records of each stream that has none after it.
            let agrees = if !lossy {
                self.agree(*state, stored)
            } else if self.lost.last().is_some_and(|lost| lost.first > state.last_seq) {
                stored.next_log_offset >= state.next_log_offset
            } else {
                self.agree_at_end(*state, stored)
            };
            (!agrees).then(|| (format!("stream {stream} with {state:?}"), format!("{stored:?}")))
        })
    }

    /// Whether a checkpoint may say `stored` where the frames say `state`.
    fn agree(&self, state: StreamState, stored: StreamState) -> bool {
        self.agree_at_end(state, stored)
            && (stored.first_seq == state.first_seq || self.is_freed(stored.first_seq))
    }

    fn agree_at_end(&self, state: StreamState, stored: StreamState) -> bool {
        let same = (stored.next_log_offset, stored.last_seq) == (state.next_log_offset, state.last_seq);
        let freed = stored.next_log_offset > state.next_log_offset
            && stored.last_seq > state.last_seq
            && self.is_freed(stored.last_seq);
        same || freed
    }

    /// Where each stream stands after everything: sorted. `table` is what the newest checkpoint
    /// says, which knows all before SeqId `from`. And whether SeqIds from there on are lost of which
    /// it is unknown whether they were records of streams.
    pub(super) fn finish(mut self, table: &StreamTable, from: u64) -> (Vec<(StreamId, StreamState)>, bool) {
        for (stream, stored) in table.iter() {
            let state = self.streams.entry(stream).or_insert(StreamState { next_log_offset: 1, ..stored });
            self.unexplained -=
                self.unexplained.min(stored.next_log_offset.saturating_sub(state.next_log_offset));
            state.next_log_offset = state.next_log_offset.max(stored.next_log_offset);
            state.first_seq = state.first_seq.min(stored.first_seq);
            state.last_seq = state.last_seq.max(stored.last_seq);
        }
        let after = self.lost.iter().map(|lost| lost.end.saturating_sub(lost.first.max(from))).sum();
        self.unexplained = self.unexplained.min(after);
        let controls = self.believe_claims(from);
        if let Some(last) = self.lost.iter().rev().copied().next().filter(|_| self.unexplained > 0) {
            for state in self.streams.values_mut().filter(|state| state.last_seq < last.first) {
                state.next_log_offset = state.next_log_offset.saturating_add(self.unexplained);
                state.last_seq = last.end - 1;
            }
        }
        let mut all: Vec<_> = self.streams.into_iter().collect();
        all.sort_unstable_by_key(|(stream, _)| *stream);
        (all, controls || self.unexplained > 0)
    }

    /// True if control records are among what is lost.
    fn believe_claims(&mut self, from: u64) -> bool {
        let mut controls = false;
        for claim in &self.claims {
            let held = self.streams.get(&claim.stream).copied();
            let due = held.map_or(1, |state| state.next_log_offset);
            let count = u64::from(claim.count);
            let fits =
                self.lost.iter().any(|lost| claim.first_seq == lost.first && claim.next_seq() <= lost.end);
            // A batch has a log_offset, so no flipped bit makes a control record of it.
            if claim.kind == Kind::Control && fits && claim.first_log_offset == 0 && claim.first_seq >= from {
                controls = true;
                self.unexplained = self.unexplained.saturating_sub(count);
                continue;
            }
            let credible = claim.kind == Kind::Batch && fits && claim.first_log_offset == due;
            if !credible || self.unexplained < count {
                continue;
            }
            self.unexplained -= count;
            let first_seq = held.map_or(claim.first_seq, |state| state.first_seq);
            let (next_log_offset, last_seq) = (due + count, claim.next_seq() - 1);
            self.streams.insert(claim.stream, StreamState { next_log_offset, first_seq, last_seq });
        }
        controls
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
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

    fn next(all: &[(StreamId, StreamState)], stream: u8) -> Option<u64> {
        all.iter().find(|(id, _)| *id == StreamId([stream; 16])).map(|(_, state)| state.next_log_offset)
    }

    #[test]
    fn a_gap_in_a_stream_explains_what_was_lost() {
        let mut numbers = StreamNumbers::default();
        numbers.take(&frame(1, 1, 1, 2)).unwrap();
        numbers.take(&frame(2, 3, 1, 2)).unwrap();
        numbers.lose(5, 8);
        numbers.take(&frame(1, 8, 6, 1)).unwrap();
        let (all, _) = numbers.finish(&StreamTable::default(), 1);
        assert_eq!((next(&all, 1), next(&all, 2)), (Some(7), Some(3)));
    }

    #[test]
    fn every_stream_skips_lost_records_of_unknown_streams() {
        let mut numbers = StreamNumbers::default();
        numbers.take(&frame(1, 1, 1, 2)).unwrap();
        numbers.lose(3, 6);
        numbers.take(&frame(2, 6, 1, 2)).unwrap();
        let (all, _) = numbers.finish(&StreamTable::default(), 1);
        // Stream 2 has its first number after the loss and so missed nothing.
        assert_eq!((next(&all, 1), next(&all, 2)), (Some(6), Some(3)));
    }

    #[test]
    fn a_damaged_header_is_believed_where_it_fits() {
        let mut numbers = StreamNumbers::default();
        numbers.take(&frame(1, 1, 1, 2)).unwrap();
        numbers.claim(frame(3, 3, 1, 3));
        numbers.lose(3, 6);
        let (all, _) = numbers.finish(&StreamTable::default(), 1);
        assert_eq!((next(&all, 1), next(&all, 3)), (Some(3), Some(4)));
    }

    #[test]
    fn an_offset_without_a_loss_before_it_is_wrong() {
        let mut numbers = StreamNumbers::default();
        numbers.take(&frame(1, 1, 1, 2)).unwrap();
        assert_eq!(numbers.take(&frame(1, 3, 4, 1)), Err(3));
        assert_eq!(numbers.take(&frame(1, 4, 2, 1)), Err(3));
    }
}
