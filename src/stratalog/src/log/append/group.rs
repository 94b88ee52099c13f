//! Frames that are written together.

use std::sync::Arc;

use crate::format::control::Control;
use crate::ids::StreamId;
use crate::log::append::outcome::GroupOutcome;

/// A group keeps memory up to this for the next one.
const KEPT_BYTES: usize = 8 << 20;

/// Frames that will be written together, and the threads that wait for them.
#[derive(Debug, Default)]
pub(crate) struct CommitGroup {
    /// Whole frames, one after the other.
    pub(crate) bytes: Vec<u8>,
    /// Where in `bytes` a new segment begins.
    pub(crate) rolls: Vec<Roll>,
    /// What the waiters will hear, and how many they are.
    pub(crate) outcome: Arc<GroupOutcome>,
    pub(crate) waiting: usize,
    /// Of them, threads that do nothing else meanwhile.
    pub(crate) blocked: usize,
    /// The streams that got records, once they are committed: in the order of the batches, and several times, if
    /// several did.
    pub(crate) streams: Vec<StreamId>,
    /// Control records and their SeqIds: applied when they are committed.
    pub(crate) controls: Vec<(u64, Control)>,
    /// The SeqId after the last one in the group.
    pub(crate) next_seq: u64,
    pub(crate) records: u64,
}

impl CommitGroup {
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.is_empty() && self.waiting == 0
    }

    /// The control records with a SeqId before `next_seq`.
    pub(crate) fn controls_before(&self, next_seq: u64) -> &[(u64, Control)] {
        let committed = self.controls.partition_point(|(seq, _)| *seq < next_seq);
        self.controls.get(..committed).unwrap_or_default()
    }

    /// Empties the group and keeps its memory, unless an unusual burst made it large.
    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.shrink_to(KEPT_BYTES);
        self.rolls.clear();
        self.waiting = 0;
        self.blocked = 0;
        self.streams.clear();
        self.controls.clear();
        self.records = 0;
    }
}

/// A segment to be begun in the middle of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Roll {
    /// The first byte of the group that goes into it.
    pub(crate) at: usize,
    /// The SeqId after the last one before it: lower than the base if SeqIds were passed over.
    pub(crate) before: u64,
    pub(crate) base: u64,
    pub(crate) salt: u32,
    pub(crate) capacity: u64,
    pub(crate) unix_micros: i64,
    /// The segment is for control records on a full volume and may use the reserve.
    pub(crate) control_only: bool,
}
