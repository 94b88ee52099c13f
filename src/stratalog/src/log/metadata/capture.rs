//! Encodes the [`ControlState`] for a checkpoint while commits continue.
//!
//! Every commit with a control record needs the state's write lock, and with 100,000 streams the encoding takes as long as
//! dozens of commits. The streams are therefore encoded a part at a time, and a commit that changes a stream in the
//! meantime first keeps its original. The result is exactly the state at the start.

use std::ops::Range;

use crate::format::checkpoint::{Contents, StreamState};
use crate::ids::StreamId;
use crate::log::metadata::control_state::ControlState;
use crate::sync::OrderedRwLock;

/// The approximate number of streams to encode under one lock.
const STREAMS_PER_PART: usize = 256;

/// Like [`ControlState::encode`], but holds `lock` only briefly. Calls must not overlap.
pub(super) fn encode(lock: &OrderedRwLock<ControlState>, streams: Vec<(StreamId, StreamState)>) -> Contents {
    let mut state = lock.write();
    state.keep_originals();
    // Purge points have no pointers to follow, so even many are quick to copy.
    let purged = state.purged.clone();
    let ranges: Vec<_> = state.range_controls().collect();
    drop(state);

    let mut draft = Draft::default();
    let mut next = Some(StreamId::NIL);
    while let Some(first) = next {
        next = draft.add_part(&lock.read(), first);
    }
    let originals = lock.write().take_originals();

    let mut contents = purged.encode(streams);
    for (_, record) in draft.records().filter(|(stream, _)| !originals.contains_key(stream)) {
        contents.controls.extend_from_slice(record);
    }
    for control in originals.into_values().flatten().chain(ranges) {
        control.encode_into(&mut contents.controls);
    }
    contents
}

/// The encoded control records of streams, some of which may have changed since the start.
#[derive(Default)]
struct Draft {
    bytes: Vec<u8>,
    /// The stream of each record, and its position in `bytes`.
    records: Vec<(StreamId, Range<usize>)>,
}

impl Draft {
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

    fn records(&self) -> impl Iterator<Item = (StreamId, &[u8])> {
        self.records.iter().map(|(stream, range)| (*stream, &self.bytes[range.clone()]))
    }
}
