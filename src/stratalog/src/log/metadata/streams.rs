//! The next log_offset of every stream.
//!
//! In memory stand only the streams that changed since the last checkpoint; all others are
//! looked up in the checkpoint, in place. Three layers, newest first:
//!
//! * `live`: changed since the last freeze;
//! * `frozen`: what the checkpoint being written adds;
//! * `table`: the last checkpoint.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crate::format::checkpoint::{StreamState, StreamTable};
use crate::format::control::Point;
use crate::ids::StreamId;

/// Looked up twice for every append; the hash is seeded, as the names of streams may come from an attacker.
pub(crate) type StreamStates = HashMap<StreamId, StreamState, foldhash::fast::RandomState>;

#[derive(Debug, Default)]
pub(crate) struct Streams {
    live: StreamStates,
    frozen: Option<Arc<StreamStates>>,
    table: StreamTable,
    /// Those that may have more after their cursors than when it was asked last. Nothing is noted until then.
    dirty: Option<HashSet<StreamId, foldhash::fast::RandomState>>,
}

impl Streams {
    pub(crate) fn new(table: StreamTable) -> Self {
        Streams { table, ..Streams::default() }
    }

    pub(crate) fn find(&self, stream: &StreamId) -> Option<StreamState> {
        self.live
            .get(stream)
            .or_else(|| self.frozen.as_ref()?.get(stream))
            .copied()
            .or_else(|| self.table.find(stream))
    }

    /// The log_offset due in a stream.
    pub(crate) fn next_log_offset(&self, stream: &StreamId) -> u64 {
        self.find(stream).map_or(1, |state| state.next_log_offset)
    }

    /// `count` records of a stream got the numbers from `first_seq` and `first_log_offset` on.
    pub(crate) fn advance(&mut self, stream: &StreamId, first_log_offset: u64, first_seq: u64, count: u64) {
        let before = self.find(stream);
        self.advance_from(before, stream, first_log_offset, first_seq, count);
    }

    /// As [`advance`](Self::advance), for a caller that has looked up the stream already.
    pub(crate) fn advance_from(
        &mut self,
        before: Option<StreamState>,
        stream: &StreamId,
        first_log_offset: u64,
        first_seq: u64,
        count: u64,
    ) {
        let known = before.filter(|state| state.next_log_offset > 1);
        self.mark_dirty(stream);
        self.live.insert(
            *stream,
            StreamState {
                next_log_offset: first_log_offset + count,
                first_seq: known.map_or(first_seq, |state| state.first_seq),
                last_seq: first_seq + count - 1,
            },
        );
    }

    /// Notes that a stream may have more after one of its cursors than before.
    pub(crate) fn mark_dirty(&mut self, stream: &StreamId) {
        if let Some(grown) = &mut self.dirty {
            grown.insert(*stream);
        }
    }

    /// The streams noted since the last call, and notes them from now on. `None` at the first call.
    pub(crate) fn take_dirty(&mut self) -> Option<HashSet<StreamId, foldhash::fast::RandomState>> {
        self.dirty.replace(HashSet::default())
    }

    /// The stream holds nothing, and goes on at `next_log_offset`: as if the one before that had been given to
    /// SeqId `seq`, and all were purged.
    pub(crate) fn continue_at(&mut self, stream: &StreamId, next_log_offset: u64, seq: u64) {
        let known = self.find(stream).filter(|state| state.next_log_offset > 1);
        let first_seq = known.map_or(seq, |state| state.first_seq);
        self.live.insert(*stream, StreamState { next_log_offset, first_seq, last_seq: seq });
    }

    /// Takes back an advance that was not committed: the stream is as it was before.
    pub(crate) fn restore(&mut self, stream: &StreamId, before: Option<StreamState>) {
        // A stream that had nothing is kept as such: what was frozen may know the advance.
        self.live.insert(*stream, before.unwrap_or(StreamState::EMPTY));
    }

    /// Sets the changes so far apart, for a checkpoint. `None` while one is being written.
    pub(crate) fn freeze(&mut self) -> Option<(Arc<StreamStates>, StreamTable)> {
        if self.frozen.is_some() {
            return None;
        }
        let frozen = Arc::new(std::mem::take(&mut self.live));
        self.frozen = Some(Arc::clone(&frozen));
        Some((frozen, self.table.clone()))
    }

    /// The checkpoint is durable: its table stands for what was frozen.
    pub(crate) fn install(&mut self, table: StreamTable) {
        self.table = table;
        self.frozen = None;
    }

    /// The checkpoint was not written: what was frozen counts as changed again.
    pub(crate) fn thaw(&mut self) {
        if let Some(frozen) = self.frozen.take() {
            for (stream, state) in frozen.iter() {
                self.live.entry(*stream).or_insert(*state);
            }
        }
    }

    pub(crate) fn table(&self) -> &StreamTable {
        &self.table
    }

    /// Every stream, sorted.
    pub(crate) fn all(&self) -> Vec<(StreamId, StreamState)> {
        let mut newest = self.frozen.as_deref().cloned().unwrap_or_default();
        newest.extend(self.live.iter());
        merge(&newest, &self.table)
    }
}

/// A table with newer states laid over it; streams that never got a record are left out.
pub(crate) fn merge(newer: &StreamStates, table: &StreamTable) -> Vec<(StreamId, StreamState)> {
    let mut merged: Vec<_> = newer.iter().map(|(stream, state)| (*stream, *state)).collect();
    merged.extend(table.iter().filter(|(stream, _)| !newer.contains_key(stream)));
    merged.retain(|(_, state)| state.next_log_offset > 1);
    merged.sort_unstable_by_key(|(stream, _)| *stream);
    merged
}

/// A fork has records of others up to `last`. The numbers of its own frames go on after that.
pub(crate) fn inherit(state: &mut Option<StreamState>, first_seq: u64, last: Point) {
    let next_log_offset = last.log_offset + 1;
    *state = match *state {
        Some(own) if own.next_log_offset > next_log_offset => Some(StreamState { first_seq, ..own }),
        _ => Some(StreamState { next_log_offset, first_seq, last_seq: last.seq }),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_taken_back_is_given_out_again() {
        let mut streams = Streams::default();
        streams.advance(&StreamId([1; 16]), 1, 10, 2);
        let before = streams.find(&StreamId([1; 16]));
        streams.advance(&StreamId([1; 16]), 3, 12, 5);
        streams.advance(&StreamId([2; 16]), 1, 17, 5);
        let _frozen = streams.freeze();
        streams.restore(&StreamId([2; 16]), None);
        streams.restore(&StreamId([1; 16]), before);
        for _ in 0..2 {
            assert_eq!(streams.find(&StreamId([1; 16])), before);
            assert_eq!(streams.next_log_offset(&StreamId([2; 16])), 1);
            assert_eq!(streams.all().len(), 1);
            streams.thaw();
        }
    }

    #[test]
    fn a_stream_is_found_in_every_layer() {
        let mut streams = Streams::default();
        streams.advance(&StreamId([1; 16]), 1, 1, 2);
        assert!(streams.freeze().is_some());
        assert!(streams.freeze().is_none());
        streams.advance(&StreamId([2; 16]), 1, 3, 1);
        assert_eq!(
            (streams.next_log_offset(&StreamId([1; 16])), streams.next_log_offset(&StreamId([2; 16]))),
            (3, 2)
        );
        assert_eq!(streams.all().len(), 2);
    }
}
