//! Encodes the [`ControlState`] for a checkpoint while commits continue.
//!
//! Every commit with a control record needs the state's write lock, and with 100,000 streams the encoding takes as long as
//! dozens of commits. The streams are therefore encoded a part at a time, and a commit that changes a stream in the
//! meantime first keeps its original. The result is exactly the state at the start.

use crate::format::checkpoint::{Contents, StreamState};
use crate::format::control::Control;
use crate::ids::StreamId;
use crate::log::metadata::control_state::ControlState;
use crate::sync::OrderedRwLock;

/// The approximate number of streams to encode under one lock.
const STREAMS_PER_PART: usize = 256;

/// Like [`ControlState::encode`], but holds `lock` only briefly. Calls must not overlap.
pub(super) fn encode(lock: &OrderedRwLock<ControlState>, streams: Vec<(StreamId, StreamState)>) -> Contents {
    let mut capture = Capture::begin(lock, streams);
    while capture.add_part() {}
    capture.finish()
}

/// What has been encoded of the state so far.
struct Capture<'a> {
    lock: &'a OrderedRwLock<ControlState>,
    contents: Contents,
    /// The first stream of the next part, or `None` after the last part.
    next: Option<StreamId>,
    ranges: Vec<Control>,
}

impl<'a> Capture<'a> {
    fn begin(lock: &'a OrderedRwLock<ControlState>, streams: Vec<(StreamId, StreamState)>) -> Self {
        let mut state = lock.write();
        state.keep_originals();
        // Purge points have no pointers to follow, so even many are quick to copy.
        let purged = state.purged.clone();
        let ranges = state.range_controls().collect();
        drop(state);
        // Deletions come first, because applying one removes its stream's cursors and attributes.
        Capture { lock, contents: purged.encode(streams), next: Some(StreamId::NIL), ranges }
    }

    /// Encodes the next part. Returns `false` if there is none.
    fn add_part(&mut self) -> bool {
        let Some(first) = self.next else { return false };
        let state = self.lock.read();
        let last = state.part_end(first, STREAMS_PER_PART);
        for control in state.original_controls(first..=last) {
            control.encode_into(&mut self.contents.controls);
        }
        self.next = last.successor();
        true
    }

    fn finish(mut self) -> Contents {
        // There can be many originals, so they are freed after the lock has been released.
        let _originals = self.lock.write().take_originals();
        for control in self.ranges {
            control.encode_into(&mut self.contents.controls);
        }
        self.contents
    }
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;
    use crate::format::control::{Fork, Point};
    use crate::log::lock_order;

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
        let state = OrderedRwLock::new(lock_order::CONTROL_STATE, ControlState::default());
        change(&mut state.write(), &mut random, 10 * STREAMS);
        for changes_per_part in [0, 1, 100, 10 * STREAMS] {
            let expected = state.read().encode(Vec::new());
            let mut capture = Capture::begin(&state, Vec::new());
            let mut parts = 0;
            loop {
                change(&mut state.write(), &mut random, changes_per_part);
                if !capture.add_part() {
                    break;
                }
                parts += 1;
            }
            assert!(parts >= 3, "{parts}");
            let captured = capture.finish().controls;

            // The order of the records may differ, so this compares the states that they create.
            let mut decoded = ControlState::default();
            Control::decode_all(&captured).unwrap().iter().for_each(|control| decoded.apply(control));
            assert!(decoded.encode(Vec::new()) == expected, "{changes_per_part} changes per part");
            assert_eq!(captured.len(), expected.controls.len());
        }
    }
}
