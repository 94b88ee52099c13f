//! The numbers that batches get.

use std::collections::VecDeque;

use crate::batch::Batch;
use crate::error::{Error, Result};
use crate::format::checkpoint::StreamState;
use crate::format::control::Produced;
use crate::format::frame::{FrameHeader, Kind};
use crate::ids::{SeqId, StreamId};
use crate::log::append::producers::Producers;
use crate::log::metadata::streams::Streams;

/// What comes next in the log, in each stream and of each producer.
#[derive(Debug)]
pub(crate) struct Numbers {
    pub(crate) next_seq: u64,
    pub(crate) last_micros: i64,
    pub(crate) streams: Streams,
    pub(crate) producers: Producers,
    /// What each batch changed that is not committed, in order.
    pub(crate) uncommitted: VecDeque<Change>,
    /// Times that uncommitted numbers were taken back.
    pub(crate) setbacks: u64,
}

/// A stream, and the producer of the batch, as they were before the batch that begins at a SeqId.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Change {
    pub(crate) first_seq: u64,
    pub(crate) stream: [u8; 16],
    pub(crate) before: Option<StreamState>,
    pub(crate) producer: Option<([u8; 16], Option<Produced>)>,
}

/// What a frame says besides its records.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stamp {
    pub(crate) committed_when_written: bool,
    pub(crate) durable_upto: u64,
    pub(crate) now_micros: i64,
}

impl Numbers {
    /// The header of a batch that is given the next numbers.
    pub(crate) fn batch_header(
        &mut self,
        stream: StreamId,
        batch: &Batch,
        before: Option<StreamState>,
        stamp: Stamp,
    ) -> Result<FrameHeader> {
        let first_log_offset = before.map_or(1, |state| state.next_log_offset);
        self.check(batch.len() as u64, first_log_offset)?;
        Ok(FrameHeader {
            kind: Kind::Batch,
            committed_when_written: stamp.committed_when_written,
            note: false,
            count: batch.len() as u32,
            body_bytes: batch.body().len() as u32,
            first_seq: self.next_seq,
            durable_upto: stamp.durable_upto.min(self.next_seq - 1),
            stream: *stream.as_bytes(),
            first_log_offset,
            unix_micros: self.time(stamp.now_micros),
        })
    }

    /// Whether there are so many numbers left.
    pub(crate) fn check(&self, count: u64, first_log_offset: u64) -> Result<()> {
        let last = self.next_seq.checked_add(count - 1).filter(|last| *last <= SeqId::MAX.0);
        let next_offset = first_log_offset.checked_add(count).filter(|next| *next <= SeqId::MAX.0);
        if last.is_none() || next_offset.is_none() { Err(Error::Exhausted) } else { Ok(()) }
    }

    /// The clock may step back, timestamps do not.
    pub(crate) fn time(&mut self, now_micros: i64) -> i64 {
        self.last_micros = self.last_micros.max(now_micros);
        self.last_micros
    }

    /// All up to SeqId `committed` is. Adds the streams that got records by that.
    pub(crate) fn commit(&mut self, committed: u64, streams: &mut Vec<StreamId>) {
        while let Some(change) = self.uncommitted.pop_front_if(|change| change.first_seq <= committed) {
            streams.push(StreamId::from_bytes(change.stream));
        }
    }

    /// A stream with what is committed, where all up to SeqId `committed` is.
    pub(crate) fn committed_stream(&self, stream: &[u8; 16], committed: u64) -> Option<StreamState> {
        let newest = self.streams.find(stream).filter(|state| state.last_seq >= committed);
        let mut later = self.uncommitted.iter().filter(|change| change.first_seq > committed);
        match newest.and_then(|_| later.find(|change| change.stream == *stream)) {
            Some(change) => change.before,
            None => self.streams.find(stream),
        }
    }

    /// As [`committed_stream`](Self::committed_stream), for every stream, sorted.
    pub(crate) fn committed_streams(&self, committed: u64) -> Vec<([u8; 16], StreamState)> {
        let mut all = self.streams.all();
        // The first change of a stream comes last, and says what it had before all of them.
        for change in self.uncommitted.iter().rev().take_while(|change| change.first_seq > committed) {
            let held = all.binary_search_by_key(&change.stream, |(stream, _)| *stream);
            if let Some((_, state)) = held.ok().and_then(|k| all.get_mut(k)) {
                *state = change.before.unwrap_or(StreamState::NOTHING);
            }
        }
        all.retain(|(_, state)| state.next_log_offset > 1);
        all
    }

    /// From `next_seq` on, nothing is committed, and numbers will be given out again.
    pub(crate) fn take_back(&mut self, next_seq: u64) {
        while let Some(change) = self.uncommitted.pop_back_if(|change| change.first_seq >= next_seq) {
            self.streams.restore(&change.stream, change.before);
            if let Some((producer, known)) = change.producer {
                self.producers.restore(producer, known);
            }
        }
        self.next_seq = next_seq;
        self.setbacks += 1;
    }
}
