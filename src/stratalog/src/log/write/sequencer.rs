//! The assignment of SeqIds, log offsets and timestamps, with an undo log that takes them back if a write fails.

use std::collections::VecDeque;

use crate::batch::Batch;
use crate::error::{Error, Result};
use crate::format::checkpoint::StreamState;
use crate::format::control::ProducerEntry;
use crate::format::frame::{FrameHeader, Kind};
use crate::ids::{ProducerId, SeqId, StreamId};
use crate::log::metadata::producers::Producers;
use crate::log::metadata::streams::Streams;

/// Assigns SeqIds, log offsets and timestamps, and tracks the sequence numbers of producers.
#[derive(Debug)]
pub(crate) struct Sequencer {
    /// The SeqId at which the next frame starts.
    pub(crate) next_seq: u64,
    /// The lowest SeqId that may be assigned. If it is after `next_seq`, the next segment starts with a skip.
    pub(crate) skip_to: u64,
    pub(crate) last_micros: i64,
    pub(crate) streams: Streams,
    pub(crate) producers: Producers,
    /// The undo log, which has an entry for each batch in flight, in SeqId order.
    pub(crate) uncommitted: VecDeque<UndoEntry>,
    /// The number of rollbacks so far, which lets a checkpoint detect that its snapshot is stale.
    pub(crate) rollbacks: u64,
}

/// The state of a stream and a producer before the batch that starts at `first_seq`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UndoEntry {
    pub(crate) first_seq: u64,
    pub(crate) stream: StreamId,
    pub(crate) previous: Option<StreamState>,
    pub(crate) producer: Option<(ProducerId, Option<ProducerEntry>)>,
}

/// The frame header fields that depend on the log's durability and clock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FrameStamp {
    pub(crate) committed_when_written: bool,
    pub(crate) durable_upto: u64,
    pub(crate) now_micros: i64,
}

impl Sequencer {
    /// Returns the SeqId of the next record or control record.
    #[inline]
    pub(crate) fn next_assigned(&self) -> u64 {
        // A skip frame passes at least one SeqId, and takes another.
        if self.skip_to > self.next_seq { self.skip_to.max(self.next_seq + 2) } else { self.next_seq }
    }

    /// Performs the pending skip, if there is one, and returns its frame.
    pub(super) fn take_skip(&mut self, stamp: FrameStamp) -> Option<FrameHeader> {
        let first_seq = self.next_seq;
        self.next_seq = self.next_assigned();
        (first_seq < self.next_seq).then(|| FrameHeader {
            kind: Kind::Skip,
            committed_when_written: stamp.committed_when_written,
            durable_upto: stamp.durable_upto.min(first_seq - 1),
            first_log_offset: self.next_seq - first_seq - 1,
            ..FrameHeader::witness(first_seq, self.last_micros)
        })
    }

    /// Moves the end of a stream to `next_log_offset`, as the control record at `seq` does.
    pub(crate) fn continue_stream(&mut self, stream: StreamId, next_log_offset: u64, seq: u64) {
        let previous = self.streams.find(&stream);
        self.uncommitted.push_back(UndoEntry { first_seq: seq, stream, previous, producer: None });
        self.streams.extend(&stream, StreamState { next_log_offset, first_seq: seq, last_seq: seq });
    }

    /// Builds the frame header for the next batch, without consuming its SeqIds.
    pub(super) fn batch_header(
        &mut self,
        stream: StreamId,
        batch: &Batch,
        previous: Option<StreamState>,
        stamp: FrameStamp,
    ) -> Result<FrameHeader> {
        let first_log_offset = previous.map_or(1, |state| state.next_log_offset);
        self.check_overflow(batch.len() as u64, first_log_offset)?;
        Ok(FrameHeader {
            kind: Kind::Batch,
            committed_when_written: stamp.committed_when_written,
            has_producer: false,
            count: batch.len() as u32,
            body_bytes: batch.body().len() as u32,
            first_seq: self.next_assigned(),
            durable_upto: stamp.durable_upto.min(self.next_seq - 1),
            stream,
            first_log_offset,
            unix_micros: self.next_timestamp(stamp.now_micros),
        })
    }

    /// Fails if `count` more records would exhaust the SeqIds or the stream's log offsets.
    pub(crate) fn check_overflow(&self, count: u64, first_log_offset: u64) -> Result<()> {
        let last = self.next_assigned().checked_add(count - 1).filter(|last| *last <= SeqId::MAX.0);
        let next_offset = first_log_offset.checked_add(count).filter(|next| *next <= SeqId::MAX.0);
        if last.is_none() || next_offset.is_none() { Err(Error::Exhausted) } else { Ok(()) }
    }

    /// Returns a timestamp that never decreases, even if the clock steps back.
    pub(super) fn next_timestamp(&mut self, now_micros: i64) -> i64 {
        self.last_micros = self.last_micros.max(now_micros);
        self.last_micros
    }

    /// Discards the undo entries up to the SeqId `committed`, and adds their streams to `streams`.
    pub(crate) fn commit(&mut self, committed: u64, streams: &mut Vec<StreamId>) {
        while let Some(undo) = self.uncommitted.pop_front_if(|undo| undo.first_seq <= committed) {
            streams.push(undo.stream);
        }
    }

    /// Returns the state of a stream as of the SeqId `committed`, ignoring batches in flight.
    pub(crate) fn committed_stream(&self, stream: &StreamId, committed: u64) -> Option<StreamState> {
        let latest = self.streams.find(stream).filter(|state| state.last_seq >= committed);
        let mut in_flight = self.uncommitted.iter().filter(|undo| undo.first_seq > committed);
        match latest.and_then(|_| in_flight.find(|undo| undo.stream == *stream)) {
            Some(undo) => undo.previous,
            None => self.streams.find(stream),
        }
    }

    /// Undoes all assignments from `next_seq` onwards.
    pub(crate) fn roll_back(&mut self, next_seq: u64) {
        while let Some(undo) = self.uncommitted.pop_back_if(|undo| undo.first_seq >= next_seq) {
            self.streams.restore(&undo.stream, undo.previous);
            if let Some((producer, last_batch)) = undo.producer {
                self.producers.restore(producer, last_batch);
            }
        }
        if next_seq < self.next_seq {
            // A follower may have seen the discarded records.
            self.skip_to = self.skip_to.max(self.next_seq + 1);
        }
        self.next_seq = next_seq;
        self.rollbacks += 1;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::format::DATA_START;
    use crate::format::checkpoint::{self, CheckpointHeader};
    use crate::format::segment_header::SegmentHeader;
    use crate::ids::{LogId, LogOffset};
    use crate::log::Log;
    use crate::options::Options;
    use crate::segment::names;
    use crate::storage::{MemoryStorage, Storage};

    const STREAM: StreamId = StreamId::from_u128(1);

    const LOG_ID: LogId = LogId([7; 16]);

    /// Builds a cleanly closed log with the given next SeqId and next log offset for `STREAM`.
    fn closed_log(next_seq: u64, next_log_offset: u64) -> MemoryStorage {
        let storage = MemoryStorage::new();
        let header = SegmentHeader {
            log_id: LOG_ID,
            base: next_seq,
            durable_upto: next_seq - 1,
            created_micros: 0,
            salt: 1,
            rewritten: false,
            compacted: false,
            recycled: false,
            end: 0,
        };
        let write = |name: &str, bytes: &[u8]| {
            storage.create(name, bytes.len() as u64).and_then(|file| file.write_at(bytes, 0)).unwrap();
        };
        let mut segment = header.encode().to_vec();
        segment.resize(DATA_START as usize, 0);
        write(&names::segment(next_seq), &segment);
        let checkpoint_header = CheckpointHeader {
            log_id: LOG_ID,
            generation: 1,
            next_seq,
            scan_base: next_seq,
            scan_position: DATA_START,
            last_micros: 0,
            clean: true,
            spent_seqs: 0,
        };
        let state = StreamState { next_log_offset, first_seq: next_seq - 1, last_seq: next_seq - 1 };
        let streams = [(STREAM, state)].into_iter().filter(|_| next_log_offset > 1).collect();
        let contents = checkpoint::Contents { streams, ..Default::default() };
        write(names::CHECKPOINTS[1], &checkpoint::encode(&checkpoint_header, &[next_seq], &contents));
        storage
    }

    fn open(storage: &MemoryStorage) -> Log {
        let log = Options::new().open_storage(Arc::new(storage.clone())).unwrap();
        // A jump would pass the last few SeqIds.
        log.engine.appender.lock().sequencer.skip_to = 0;
        log
    }

    fn batch(records: usize) -> Batch {
        let mut batch = Batch::new();
        (0..records).for_each(|_| batch.push(b"record"));
        batch
    }

    #[test]
    fn writes_fail_after_seq_ids_are_exhausted() {
        let storage = closed_log(SeqId::MAX.0 - 2, 1);
        let log = open(&storage);
        assert_eq!(log.stream(STREAM).append(batch(2)).unwrap().first_seq_id, SeqId(SeqId::MAX.0 - 2));
        assert!(matches!(log.stream(STREAM).append(batch(2)), Err(Error::Exhausted)));
        assert_eq!(log.stream(STREAM).append(batch(1)).unwrap().first_seq_id, SeqId::MAX);
        for _ in 0..2 {
            assert!(matches!(log.stream(STREAM).append(batch(1)), Err(Error::Exhausted)));
            assert!(matches!(log.stream(STREAM).cursor("reader").advance(SeqId::MAX), Err(Error::Exhausted)));
            assert!(matches!(log.stream(STREAM).purge(SeqId::MAX), Err(Error::Exhausted)));
            log.checkpoint().unwrap();
        }
        let read = |log: &Log| -> Vec<u64> {
            let records = log.read(SeqId(SeqId::MAX.0 - 2)..).unwrap();
            records.map(|record| record.unwrap().seq_id.0).collect()
        };
        let expected = [SeqId::MAX.0 - 2, SeqId::MAX.0 - 1, SeqId::MAX.0];
        assert_eq!(read(&log), expected);
        let recovered = open(&storage.copy().unwrap());
        assert_eq!(read(&recovered), expected);
        assert!(matches!(recovered.stream(STREAM).append(batch(1)), Err(Error::Exhausted)));
        log.close().unwrap();
        let reopened = open(&storage);
        assert_eq!(read(&reopened), expected);
        assert!(matches!(reopened.stream(STREAM).append(batch(1)), Err(Error::Exhausted)));
    }

    #[test]
    fn exhausted_stream_does_not_affect_other_streams() {
        // A log offset never exceeds its SeqId, so the SeqIds must be nearly exhausted too.
        let log = open(&closed_log(SeqId::MAX.0 - 1, LogOffset::MAX.0));
        assert_eq!(log.stream(STREAM).append(batch(1)).unwrap().first_log_offset, LogOffset::MAX);
        assert!(matches!(log.stream(STREAM).append(batch(1)), Err(Error::Exhausted)));
        log.stream(StreamId::from_u128(2)).append(batch(1)).unwrap();
    }
}
