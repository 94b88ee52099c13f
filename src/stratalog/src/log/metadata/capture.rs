//! Encodes the [`ControlState`] for a checkpoint while commits continue.
//!
//! Every commit with a control record needs the state's write lock, and with 100,000 streams the encoding takes as long as
//! dozens of commits. The streams are therefore encoded a part at a time, and a commit that changes a stream in the
//! meantime first keeps its original. The result is exactly the state at the start.

use std::ops::Range;

use crate::format::checkpoint::{Contents, StreamState};
use crate::format::control::Control;
use crate::ids::StreamId;
use crate::log::metadata::control_state::{ControlState, Originals};
use crate::log::metadata::purge_points::PurgePoints;
use crate::sync::OrderedRwLock;

/// The approximate number of streams to encode under one lock.
const STREAMS_PER_PART: usize = 256;

/// Like [`ControlState::encode`], but holds `lock` only briefly. Calls must not overlap.
pub(super) fn encode(lock: &OrderedRwLock<ControlState>, streams: Vec<(StreamId, StreamState)>) -> Contents {
    let mut capture = Capture::begin(&mut lock.write());
    let mut next = Some(StreamId::NIL);
    while let Some(first) = next {
        next = capture.add_part(&lock.read(), first);
    }
    let originals = lock.write().take_originals();
    capture.finish(originals, streams)
}

/// What has been copied of the state so far.
struct Capture {
    purged: PurgePoints,
    ranges: Vec<Control>,
    /// The encoded control records of streams, some of which may have changed since the start.
    bytes: Vec<u8>,
    /// The stream of each of those records, and its position in `bytes`.
    records: Vec<(StreamId, Range<usize>)>,
}

impl Capture {
    fn begin(state: &mut ControlState) -> Self {
        state.keep_originals();
        Capture {
            // Purge points have no pointers to follow, so even many are quick to copy.
            purged: state.purged.clone(),
            ranges: state.range_controls().collect(),
            bytes: Vec::new(),
            records: Vec::new(),
        }
    }

    /// Adds the part that starts at the stream `first`, and returns where the next part starts.
    fn add_part(&mut self, state: &ControlState, first: StreamId) -> Option<StreamId> {
        let last = state.part_end(first, STREAMS_PER_PART);
        for control in state.stream_controls(first..=last) {
            let start = self.bytes.len();
            control.encode_into(&mut self.bytes);
            self.records.push((control.stream(), start..self.bytes.len()));
        }
        last.successor()
    }

    fn finish(self, originals: Originals, streams: Vec<(StreamId, StreamState)>) -> Contents {
        // Deletions come first, because applying one removes its stream's cursors and attributes.
        let mut contents = self.purged.encode(streams);
        for (_, range) in self.records.into_iter().filter(|(stream, _)| !originals.contains_key(stream)) {
            contents.controls.extend_from_slice(&self.bytes[range]);
        }
        for control in originals.into_values().flatten().chain(self.ranges) {
            control.encode_into(&mut contents.controls);
        }
        contents
    }
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;
    use crate::format::control::{Fork, Point};

    const STREAMS: usize = 4 * STREAMS_PER_PART;

    /// Applies records of every kind, for streams that include the lowest and the highest ID.
    fn change(state: &mut ControlState, random: &mut Rng, count: usize) {
        for _ in 0..count {
            let [stream, source] = [(); 2].map(|()| {
                let n = random.u128(..STREAMS as u128 / 2);
                StreamId::from_u128(if random.bool() { n } else { u128::MAX - n })
            });
            let name = random.char('a'..='c').to_string();
            let seq = random.u64(1..1_000_000);
            let to = Point { seq, log_offset: seq };
            let generation = random.u32(..);
            state.apply(&match random.u8(..12) {
                0 => Control::Rollback { stream, name, to, generation },
                1 => Control::Drop { stream, name },
                2 => Control::Purge { stream, upto: to },
                3 => Control::Delete { stream, upto: to },
                4 => Control::Attribute { stream, key: name, value: None },
                5 | 6 => Control::Attribute { stream, key: name, value: Some(seq.to_le_bytes().into()) },
                7 => Control::Fork(Fork { stream, source, upto: to }),
                8 => Control::Freed { first: seq, end: seq + 1 },
                9 => Control::Skipped { first: seq, end: seq + 1 },
                _ => Control::Advance { stream, name, to, generation },
            });
        }
    }

    #[test]
    fn changes_between_the_parts_do_not_affect_the_result() {
        let mut random = Rng::with_seed(1);
        let mut state = ControlState::default();
        change(&mut state, &mut random, 10 * STREAMS);
        for changes_per_part in [0, 1, 100, 10 * STREAMS] {
            let expected = state.encode(Vec::new());
            let mut capture = Capture::begin(&mut state);
            let mut next = Some(StreamId::NIL);
            let mut parts = 0;
            while let Some(first) = next {
                change(&mut state, &mut random, changes_per_part);
                next = capture.add_part(&state, first);
                parts += 1;
            }
            assert!(parts >= 3, "{parts}");
            let captured = capture.finish(state.take_originals(), Vec::new()).controls;

            // The order of the records may differ, so this compares the states that they create.
            let mut decoded = ControlState::default();
            Control::decode_all(&captured).unwrap().iter().for_each(|control| decoded.apply(control));
            assert!(decoded.encode(Vec::new()) == expected, "{changes_per_part} changes per part");
            assert_eq!(captured.len(), expected.controls.len());
        }
    }
}
