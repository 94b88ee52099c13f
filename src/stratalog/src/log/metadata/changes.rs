//! Carries what a follower's scan has found to the stream and producer tables.

use std::collections::VecDeque;

use crate::format::checkpoint::StreamState;
use crate::format::control::ProducerEntry;
use crate::ids::StreamId;
use crate::log::metadata::producers::{LastBatches, Producers};
use crate::log::metadata::streams::{StreamStates, Streams};

/// Records that one frame adds to a stream.
#[derive(Debug)]
pub(crate) struct Extent {
    /// The SeqId that must be confirmed for the records to count.
    pub(crate) seq: u64,
    pub(crate) stream: StreamId,
    /// The state of the stream if these were its only records.
    pub(crate) state: StreamState,
    pub(crate) producer: Option<ProducerEntry>,
}

/// The effect of a run of frames on the stream and producer tables.
///
/// Confirmed frames are merged as the scan proceeds, so a long scan needs no memory per frame.
#[derive(Debug, Default)]
pub(crate) struct TableChanges {
    streams: StreamStates,
    producers: LastBatches,
    /// The frames that the writer could still roll back, in order.
    unconfirmed: VecDeque<Extent>,
}

impl TableChanges {
    pub(crate) fn push(&mut self, extent: Extent) {
        self.unconfirmed.push_back(extent);
    }

    /// Confirms the frames up to and including the SeqId `upto`.
    pub(crate) fn confirm(&mut self, upto: u64) {
        while let Some(extent) = self.unconfirmed.pop_front_if(|extent| extent.seq <= upto) {
            let state = self.streams.entry(extent.stream).or_insert(StreamState::EMPTY);
            *state = state.followed_by(extent.state);
            self.producers.extend(extent.producer.map(|last| (last.id.producer, Some(last))));
        }
    }

    /// Adds the confirmed frames to tables that cover everything before them.
    pub(crate) fn apply(&self, streams: &mut Streams, producers: &mut Producers) {
        for (stream, state) in &self.streams {
            streams.extend(stream, *state);
        }
        for last in self.producers.values().flatten() {
            producers.set(*last);
        }
    }
}
