//! What the log knows beside its records: cursors, purge points, forks, and which SeqIds have no segment
//! any more. It changes by control records alone, in their order, when they are committed; a
//! checkpoint may know of later ones than its place in the log, because to apply them again changes
//! nothing.
//!
//! Streams that begin with records of others.
//!
//! No record is copied: those that a fork has from before stand in the frames of other streams. A fork of a fork
//! names the same frames, so that nothing ever follows a chain.

use std::collections::{BTreeMap, HashMap};

use crate::format::control::{Control, Fork, Point};
use crate::ids::StreamId;
use crate::segment::{InheritedRange, LiveRanges};

#[derive(Debug, Default)]
pub(crate) struct ControlState {
    cursors: BTreeMap<StreamId, BTreeMap<String, Point>>,
    cursor_count: usize,
    purged: HashMap<StreamId, Point>,
    /// First SeqId and the one after the last; neither touch nor overlap.
    freed: BTreeMap<u64, u64>,
    forks: Forks,
}

impl ControlState {
    pub(crate) fn apply(&mut self, control: &Control) {
        match control {
            Control::Advance { stream, name, to } => {
                let held = self.cursors.get_mut(stream).and_then(|cursors| cursors.get_mut(name));
                if let Some(held) = held {
                    *held = (*held).max(*to);
                } else {
                    // Also before the purge point, which may be that of a later record: retention passed it.
                    self.cursors.entry(*stream).or_default().insert(name.clone(), *to);
                    self.cursor_count += 1;
                }
            }
            Control::Rollback { stream, name, to } => {
                let held = self.cursors.entry(*stream).or_default().insert(name.clone(), *to);
                self.cursor_count += usize::from(held.is_none());
            }
            Control::Drop { stream, name } => {
                let Some(cursors) = self.cursors.get_mut(stream) else { return };
                self.cursor_count -= usize::from(cursors.remove(name).is_some());
                if cursors.is_empty() {
                    self.cursors.remove(stream);
                }
            }
            Control::Purge { stream, upto } => self.purge(stream, *upto),
            Control::Delete { stream, upto } => {
                self.purge(stream, *upto);
                self.cursor_count -= self.cursors.remove(stream).map_or(0, |cursors| cursors.len());
            }
            Control::Freed { first, end } => self.mark_freed(*first, *end),
            Control::Produced(_) => {}
            Control::Fork(fork) => self.forks.add(fork, self.purge_point(&fork.stream).unwrap_or_default()),
        }
    }

    fn purge(&mut self, stream: &StreamId, upto: Point) {
        let held = self.purged.entry(*stream).or_default();
        *held = (*held).max(upto);
        self.forks.purge(stream, *held);
    }

    fn mark_freed(&mut self, mut first: u64, mut end: u64) {
        while let Some((held, held_end)) = self.freed.range(..=end).next_back().map(|(a, b)| (*a, *b)) {
            if held_end < first {
                break;
            }
            (first, end) = (first.min(held), end.max(held_end));
            self.freed.remove(&held);
        }
        self.freed.insert(first, end);
    }

    /// The SeqIds `first..end` were not freed, whatever was said.
    pub(crate) fn unmark_freed(&mut self, first: u64, end: u64) {
        let holes: Vec<(u64, u64)> = self.freed.range(..end).map(|(a, b)| (*a, *b)).collect();
        for (held, held_end) in holes.into_iter().filter(|(_, held_end)| *held_end > first) {
            self.freed.remove(&held);
            for (a, b) in [(held, first), (end, held_end)] {
                if a < b {
                    self.freed.insert(a, b);
                }
            }
        }
    }

    /// Sets every cursor and purge point of a stream no further than `most` says, and forgets forks that begin later.
    pub(crate) fn clamp_points(&mut self, most: impl Fn(&StreamId, Point) -> Point) {
        self.forks.clamp_points(&most);
        self.purged.iter_mut().for_each(|(stream, point)| *point = most(stream, *point));
        for (stream, cursors) in &mut self.cursors {
            cursors.values_mut().for_each(|point| *point = most(stream, *point));
        }
    }

    pub(crate) fn cursor(&self, stream: &StreamId, name: &str) -> Option<Point> {
        self.cursors.get(stream)?.get(name).copied()
    }

    pub(crate) fn stream_cursors(&self, stream: &StreamId) -> impl Iterator<Item = (&str, Point)> {
        self.cursors.get(stream).into_iter().flatten().map(|(name, point)| (name.as_str(), *point))
    }

    /// Every cursor, by stream and name.
    pub(crate) fn cursors(&self) -> impl Iterator<Item = (StreamId, &str, Point)> {
        self.cursors.iter().flat_map(|(stream, cursors)| {
            cursors.iter().map(|(name, point)| (*stream, name.as_str(), *point))
        })
    }

    pub(crate) fn cursor_count(&self) -> usize {
        self.cursor_count
    }

    /// The cursor that stands furthest back.
    pub(crate) fn slowest_cursor(&self, stream: &StreamId) -> Option<(&str, Point)> {
        self.stream_cursors(stream).min_by_key(|(_, point)| *point)
    }

    /// Everything of the stream up to here is purged.
    pub(crate) fn purge_point(&self, stream: &StreamId) -> Option<Point> {
        self.purged.get(stream).copied()
    }

    pub(crate) fn purge_points(&self) -> impl Iterator<Item = (StreamId, Point)> {
        self.purged.iter().map(|(stream, upto)| (*stream, *upto))
    }

    /// Whether the stream has a cursor, or was ever purged or forked.
    pub(crate) fn contains_stream(&self, stream: &StreamId) -> bool {
        self.cursors.contains_key(stream)
            || self.purged.contains_key(stream)
            || !self.forks.parts(stream).is_empty()
    }

    /// What is still wanted of the records in a stream's frames.
    pub(crate) fn live_ranges(&self, stream: &StreamId) -> LiveRanges {
        self.live_ranges_after(stream, |_| Point::default())
    }

    /// The same, once each stream is purged up to a place.
    pub(crate) fn live_ranges_after(
        &self,
        stream: &StreamId,
        upto: impl Fn(&StreamId) -> Point,
    ) -> LiveRanges {
        let purged = |stream: &StreamId| self.purge_point(stream).unwrap_or_default().max(upto(stream));
        LiveRanges { purged: purged(stream), forks: self.forks.inherited(stream, purged) }
    }

    /// The same, of every stream that is purged: of all others everything is.
    pub(crate) fn all_live_ranges(&self) -> impl Iterator<Item = (StreamId, LiveRanges)> {
        self.purged.keys().map(|stream| (*stream, self.live_ranges(stream)))
    }

    /// Returns the streams that can read the record appended to `stream` at `log_offset`: the stream itself,
    /// followed by its forks in ID order.
    pub(crate) fn streams_containing(
        &self,
        stream: &StreamId,
        log_offset: u64,
    ) -> impl DoubleEndedIterator<Item = StreamId> {
        let mut forks = self.forks.descendants(stream);
        forks.retain(|(_, last)| log_offset <= last.log_offset);
        forks.sort_unstable();
        std::iter::once(*stream).chain(forks.into_iter().map(|(fork, _)| fork)).filter(move |stream| {
            self.purge_point(stream).is_none_or(|purged| purged.log_offset < log_offset)
        })
    }

    pub(crate) fn forks(&self) -> &Forks {
        &self.forks
    }

    /// Where a stream's record with a log_offset stands, or is going to.
    pub(crate) fn part(&self, stream: &StreamId, log_offset: u64) -> StreamPart {
        self.forks.part(stream, |last| last.log_offset < log_offset)
    }

    /// Where a stream's first record from a SeqId on stands, or is going to.
    pub(crate) fn part_by_seq(&self, stream: &StreamId, seq: u64) -> StreamPart {
        self.forks.part(stream, |last| last.seq < seq)
    }

    pub(crate) fn any_purged(&self) -> bool {
        !self.purged.is_empty()
    }

    pub(crate) fn any_freed(&self) -> bool {
        !self.freed.is_empty()
    }

    /// First SeqId and the one after the last of each.
    pub(crate) fn freed_ranges(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.freed.iter().map(|(first, end)| (*first, *end))
    }

    /// Whether the segment that began at `base` was freed.
    pub(crate) fn is_freed(&self, base: u64) -> bool {
        self.freed_range_at(base).is_some()
    }

    /// The freed SeqIds around `seq`: the first one, and the one after the last.
    pub(crate) fn freed_range_at(&self, seq: u64) -> Option<(u64, u64)> {
        self.freed.range(..=seq).next_back().map(|(first, end)| (*first, *end)).filter(|(_, end)| seq < *end)
    }

    /// Whether any of the SeqIds `first..end` was freed.
    pub(crate) fn any_freed_in(&self, first: u64, end: u64) -> bool {
        self.freed_range_at(first).is_some() || self.next_freed(first).is_some_and(|hole| hole < end)
    }

    /// Where the next freed SeqIds after `seq` begin.
    fn next_freed(&self, seq: u64) -> Option<u64> {
        self.freed.range(seq.saturating_add(1)..).next().map(|(first, _)| *first)
    }

    /// Where a segment that begins at `base` ends at the latest: where the next one begins, or before
    /// that where what followed it was freed.
    pub(crate) fn segment_end(&self, base: u64, next: u64) -> u64 {
        self.next_freed(base).map_or(next, |hole| hole.min(next))
    }

    /// All of it, as the control records that make it.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (stream, name, to) in self.cursors() {
            Control::Advance { stream, name: name.to_owned(), to }.encode_into(&mut bytes);
        }
        let mut purged: Vec<_> = self.purge_points().collect();
        purged.sort_unstable();
        for (stream, upto) in purged {
            Control::Purge { stream, upto }.encode_into(&mut bytes);
        }
        for fork in self.forks.to_records() {
            Control::Fork(fork).encode_into(&mut bytes);
        }
        for (first, end) in &self.freed {
            Control::Freed { first: *first, end: *end }.encode_into(&mut bytes);
        }
        bytes
    }
}

/// The frames in which a run of a stream's records stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StreamPart {
    /// Of this stream.
    pub(crate) stream: StreamId,
    /// The last record of the run.
    pub(crate) upto: Point,
}

impl StreamPart {
    /// What a stream has in frames of its own: everything after its other parts.
    pub(crate) fn own(stream: StreamId) -> StreamPart {
        StreamPart { stream, upto: Point::MAX }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Forks {
    /// What each fork has in frames of others, oldest first, never none.
    parts: HashMap<StreamId, Vec<StreamPart>>,
    /// The forks that have records in the frames of a stream.
    descendants: HashMap<StreamId, Vec<StreamId>>,
}

impl Forks {
    /// The parts of a stream in frames of others.
    pub(crate) fn parts(&self, stream: &StreamId) -> &[StreamPart] {
        self.parts.get(stream).map_or(&[], Vec::as_slice)
    }

    /// The last record that a stream has in frames of others.
    pub(crate) fn fork_point(&self, stream: &StreamId) -> Option<Point> {
        self.parts(stream).last().map(|part| part.upto)
    }

    /// The same, of every fork.
    pub(crate) fn fork_points(&self) -> impl Iterator<Item = (StreamId, Point)> {
        self.parts.iter().filter_map(|(stream, parts)| Some((*stream, parts.last()?.upto)))
    }

    /// The part in which the first record stands that is not before a place. `is_before` says so of a last record.
    pub(crate) fn part(&self, stream: &StreamId, is_before: impl Fn(Point) -> bool) -> StreamPart {
        let found = self.parts(stream).iter().find(|part| !is_before(part.upto)).copied();
        found.unwrap_or_else(|| StreamPart::own(*stream))
    }

    /// A part of a stream, unless it is purged. They come in order, and one that is known changes nothing.
    pub(crate) fn add(&mut self, fork: &Fork, purged: Point) {
        let known = self.fork_point(&fork.stream).map_or(0, |last| last.log_offset);
        if fork.upto.log_offset > known.max(purged.log_offset) {
            self.descendants.entry(fork.source).or_default().push(fork.stream);
            let part = StreamPart { stream: fork.source, upto: fork.upto };
            self.parts.entry(fork.stream).or_default().push(part);
        }
    }

    /// The stream is purged up to there.
    pub(crate) fn purge(&mut self, stream: &StreamId, upto: Point) {
        self.retain_parts(stream, |part| part.upto.log_offset > upto.log_offset);
    }

    /// Forgets the parts of a stream that are not to be kept.
    fn retain_parts(&mut self, stream: &StreamId, is_kept: impl Fn(&StreamPart) -> bool) {
        let Some(parts) = self.parts.get_mut(stream) else { return };
        for gone in parts.extract_if(.., |part| !is_kept(part)) {
            if let Some(heirs) = self.descendants.get_mut(&gone.stream) {
                heirs.retain(|heir| heir != stream);
                if heirs.is_empty() {
                    self.descendants.remove(&gone.stream);
                }
            }
        }
        if parts.is_empty() {
            self.parts.remove(stream);
        }
    }

    /// Forgets what no stream can have: `most` says how far each one came.
    pub(crate) fn clamp_points(&mut self, most: impl Fn(&StreamId, Point) -> Point) {
        let forks: Vec<StreamId> = self.parts.keys().copied().collect();
        for fork in forks {
            self.retain_parts(&fork, |part| most(&fork, part.upto).log_offset == part.upto.log_offset);
        }
    }

    /// The forks that have records in the frames of a stream, and the last one that each has there.
    pub(crate) fn descendants(&self, stream: &StreamId) -> Vec<(StreamId, Point)> {
        let last = |fork| self.parts(fork).iter().find(|part| part.stream == *stream).map(|part| part.upto);
        let heirs = self.descendants.get(stream).into_iter().flatten();
        heirs.filter_map(|fork| Some((*fork, last(fork)?))).collect()
    }

    /// What forks have in the frames of a stream. `purged` says how far each of them is purged.
    pub(crate) fn inherited(
        &self,
        stream: &StreamId,
        purged: impl Fn(&StreamId) -> Point,
    ) -> Vec<InheritedRange> {
        let heirs = self.descendants.get(stream).into_iter().flatten();
        let inherited = heirs.filter_map(|fork| {
            let parts = self.parts(fork);
            let k = parts.iter().position(|part| part.stream == *stream)?;
            let before = k.checked_sub(1).and_then(|k| parts.get(k)).map_or(0, |part| part.upto.log_offset);
            let first = before.max(purged(fork).log_offset) + 1;
            let last = parts.get(k)?.upto.log_offset;
            (first <= last).then_some(InheritedRange { fork: *fork, first, last })
        });
        InheritedRange::normalize(inherited.collect())
    }

    /// All of it, as the control records that make it, sorted by stream.
    pub(crate) fn to_records(&self) -> Vec<Fork> {
        let of_each = self.parts.iter().flat_map(|(stream, parts)| {
            parts.iter().map(|part| Fork { stream: *stream, source: part.stream, upto: part.upto })
        });
        let mut all: Vec<Fork> = of_each.collect();
        all.sort_unstable_by_key(|fork| (fork.stream, fork.upto));
        all
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const STREAM: StreamId = StreamId([1; 16]);

    fn at(seq: u64) -> Point {
        Point { seq, log_offset: seq }
    }

    fn advance(name: &str, seq: u64) -> Control {
        Control::Advance { stream: STREAM, name: name.into(), to: at(seq) }
    }

    fn applied(controls: &[Control]) -> ControlState {
        let mut state = ControlState::default();
        controls.iter().for_each(|control| state.apply(control));
        state
    }

    #[test]
    fn the_least_cursor_is_the_one_that_holds_a_purge() {
        let state = applied(&[advance("a", 9), advance("b", 4), advance("b", 6), advance("a", 2)]);
        assert_eq!(state.cursor(&STREAM, "a"), Some(at(9)));
        assert_eq!(state.slowest_cursor(&STREAM), Some(("b", at(6))));
    }

    #[test]
    fn to_apply_a_run_twice_changes_nothing() {
        let name = || "a".to_owned();
        let run = [
            advance("a", 9),
            Control::Rollback { stream: STREAM, name: name(), to: at(3) },
            advance("b", 4),
            Control::Purge { stream: STREAM, upto: at(3) },
            Control::Drop { stream: STREAM, name: name() },
            advance("a", 5),
            Control::Freed { first: 1, end: 3 },
            Control::Delete { stream: STREAM, upto: at(7) },
            advance("c", 8),
            Control::Drop { stream: STREAM, name: "c".into() },
            advance("c", 9),
            // Retention passes the cursor.
            Control::Purge { stream: STREAM, upto: at(12) },
        ];
        for cut in 0..run.len() {
            let once = applied(&run);
            let again: Vec<Control> = run.iter().chain(&run[cut..]).cloned().collect();
            assert_eq!(applied(&again).encode(), once.encode(), "from {cut} on");
            assert_eq!(applied(&again).cursor_count(), 1);
        }
    }

    #[test]
    fn a_checkpoint_brings_it_back() {
        let state = applied(&[
            advance("a", 9),
            Control::Purge { stream: STREAM, upto: at(3) },
            Control::Freed { first: 1, end: 3 },
        ]);
        let again = applied(&Control::decode_all(&state.encode()).unwrap());
        assert_eq!(again.encode(), state.encode());
    }

    #[test]
    fn freed_ranges_grow_together() {
        let freed = |first, end| Control::Freed { first, end };
        let state = applied(&[freed(1, 5), freed(9, 12), freed(5, 9), freed(20, 30), freed(22, 24)]);
        assert_eq!(state.freed.into_iter().collect::<Vec<_>>(), [(1, 12), (20, 30)]);
        let state = applied(&[freed(5, 9), freed(20, 30)]);
        assert_eq!(state.freed_range_at(8), Some((5, 9)));
        assert_eq!(state.freed_range_at(9), None);
        assert_eq!(state.next_freed(5), Some(20));
        assert!(state.any_freed_in(8, 9) && state.any_freed_in(9, 21) && !state.any_freed_in(9, 20));
        assert!(state.is_freed(29) && !state.is_freed(30));
    }

    #[test]
    fn what_was_not_freed_splits_the_freed_ranges() {
        let mut state = applied(&[
            Control::Freed { first: 1, end: 9 },
            Control::Freed { first: 12, end: 20 },
            Control::Freed { first: 30, end: 40 },
        ]);
        state.unmark_freed(5, 15);
        state.unmark_freed(33, 35);
        state.unmark_freed(50, 60);
        assert_eq!(state.freed.into_iter().collect::<Vec<_>>(), [(1, 5), (15, 20), (30, 33), (35, 40)]);
    }
}
