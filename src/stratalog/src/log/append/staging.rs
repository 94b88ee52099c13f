//! Batches that have their numbers and wait to be written: what the log's one lock protects.

use std::sync::Arc;
use std::time::Duration;

use crate::batch::Batch;
use crate::error::{Error, Result};
use crate::format::checkpoint::StreamState;
use crate::format::control::{Control, NOTE_BYTES, Point, Produced};
use crate::format::frame::{self, FrameHeader, Kind, RecordEntry};
use crate::format::{DATA_START, MIN_SEGMENT_BYTES};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::append::active::{Active, Failure};
use crate::log::append::election::Election;
use crate::log::append::group::{CommitGroup, Roll};
use crate::log::append::numbers::{Change, Numbers, Stamp};
use crate::log::append::options::AppendOptions;
use crate::log::append::outcome::{GroupOutcome, Ticket};
use crate::log::append::pending::Appended;
use crate::log::maintenance::spare::{self, CapacityPlan};
use crate::storage::StorageLock;

/// Where the next frame goes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Spot {
    pub(crate) base: u64,
    pub(crate) salt: u32,
    pub(crate) position: u64,
    pub(crate) capacity: u64,
}

/// What is being written to, and what comes after it.
#[derive(Debug)]
pub(crate) struct WritePlace {
    /// `None` before the first append of this session and after a failed write: the next frame begins a
    /// segment.
    pub(crate) spot: Option<Spot>,
    pub(crate) capacity: CapacityPlan,
    /// `None` while a thread leads: it has the segment.
    pub(crate) active: Option<Active>,
    /// The volume is full: only control records are staged, in segments of the minimum size.
    pub(crate) volume_full: bool,
}

/// `committed < numbers.next_seq` at all times; what lies between is in a group.
#[derive(Debug)]
pub(crate) struct WriteState {
    pub(crate) numbers: Numbers,
    pub(crate) place: WritePlace,
    /// `None` once the log is closed, and in a log opened for reading only.
    pub(crate) lock: Option<Box<dyn StorageLock>>,
    pub(crate) group: CommitGroup,
    /// A group's memory, to be used again.
    pub(crate) idle_group: Option<CommitGroup>,
    /// Memory for the head of a direct append.
    pub(crate) head: Vec<u8>,
    /// Bytes in `group` and in the one being written.
    pub(crate) queued_bytes: u64,
    pub(crate) election: Election,
    /// What a sync takes, about.
    pub(crate) sync_time: Duration,
    /// Frames were written since the last witness.
    pub(crate) unwitnessed: bool,
    /// Why nothing may be appended any more.
    pub(crate) stopped: Option<Error>,
}

impl WriteState {
    pub(crate) fn new(numbers: Numbers, capacity: CapacityPlan, lock: Option<Box<dyn StorageLock>>) -> Self {
        WriteState {
            numbers,
            place: WritePlace { spot: None, capacity, active: None, volume_full: false },
            lock,
            group: CommitGroup::default(),
            idle_group: None,
            head: Vec::new(),
            queued_bytes: 0,
            election: Election::default(),
            sync_time: Duration::ZERO,
            unwitnessed: false,
            stopped: None,
        }
    }

    pub(crate) fn check_running(&self) -> Result<()> {
        self.stopped.clone().map_or(Ok(()), Err)
    }

    /// No thread leads, and nothing is staged.
    pub(crate) fn is_idle(&self) -> bool {
        !self.election.is_leading() && self.group.is_empty()
    }

    /// Gives a batch its numbers and puts it into the group. Limits and conditions were checked.
    pub(crate) fn stage(
        &mut self,
        stream: StreamId,
        batch: &Batch,
        options: &AppendOptions,
        stamp: Stamp,
        random: impl FnOnce() -> u32,
    ) -> Result<(Appended, Ticket)> {
        let count = batch.len() as u64;
        let before = self.numbers.streams.find(stream.as_bytes());
        let mut header = self.numbers.batch_header(stream, batch, before, stamp)?;
        if options.note.is_some() {
            header.note = true;
            header.body_bytes += NOTE_BYTES as u32;
        }
        let FrameHeader { first_seq, first_log_offset, .. } = header;
        let seed = self.take_room(header.frame_bytes(), random);
        let note = options.note.map(|note| note.encode());
        let entry = note.map(|note| RecordEntry::of(&note));
        header.encode_into(batch.table().iter().copied().chain(entry), seed, &mut self.group.bytes);
        self.group.bytes.extend_from_slice(batch.body());
        self.group.bytes.extend_from_slice(note.as_ref().map_or(&[], |note| note.as_slice()));

        let producer = options.note.map(|note| {
            let (stream, count) = (*stream.as_bytes(), header.count);
            let produced = Produced { note, stream, first_seq, first_log_offset, count };
            (note.producer, self.numbers.producers.set(produced))
        });
        let change = Change { first_seq, stream: *stream.as_bytes(), before, producer };
        self.numbers.uncommitted.push_back(change);
        self.group.records += count;
        self.advance(before, stream, &header);
        Ok((appended(&header), self.stage_barrier()))
    }

    /// The numbers in a header are given out.
    pub(crate) fn advance(&mut self, before: Option<StreamState>, stream: StreamId, header: &FrameHeader) {
        let FrameHeader { first_seq, first_log_offset, count, .. } = *header;
        let count = u64::from(count);
        self.numbers.streams.advance_from(before, stream.as_bytes(), first_log_offset, first_seq, count);
        self.numbers.next_seq += count;
    }

    /// Puts a control record into the group. A deletion is of everything before it.
    pub(crate) fn stage_control(
        &mut self,
        mut control: Control,
        stamp: Stamp,
        random: impl FnOnce() -> u32,
    ) -> Result<(u64, Ticket)> {
        self.numbers.check(1, 1)?;
        let first_seq = self.numbers.next_seq;
        if let Control::Delete { stream, upto } = &mut control {
            let log_offset = self.numbers.streams.next_log_offset(stream) - 1;
            let last_seq = self.numbers.streams.find(stream).map_or(0, |state| state.last_seq);
            *upto = Point { seq: last_seq, log_offset };
        }
        Ok((first_seq, self.stage_controls(control.stream(), [control], stamp, random)))
    }

    /// Puts control records into the group as one frame. There are SeqIds left for them.
    pub(super) fn stage_controls(
        &mut self,
        stream: [u8; 16],
        controls: impl IntoIterator<Item = Control>,
        stamp: Stamp,
        random: impl FnOnce() -> u32,
    ) -> Ticket {
        let first_seq = self.numbers.next_seq;
        let mut batch = Batch::new();
        for (seq, control) in (first_seq..).zip(controls) {
            batch.push_with(|bytes| control.encode_into(bytes));
            self.group.controls.push((seq, control));
        }
        let header = FrameHeader {
            kind: Kind::Control,
            committed_when_written: stamp.committed_when_written,
            note: false,
            count: batch.len() as u32,
            body_bytes: batch.body().len() as u32,
            first_seq,
            durable_upto: stamp.durable_upto.min(first_seq - 1),
            stream,
            first_log_offset: 0,
            unix_micros: self.numbers.time(stamp.now_micros),
        };
        let seed = self.take_room(header.frame_bytes(), random);
        header.encode_into(batch.table().iter().copied(), seed, &mut self.group.bytes);
        self.group.bytes.extend_from_slice(batch.body());
        self.numbers.next_seq += batch.len() as u64;
        self.stage_barrier()
    }

    /// Puts a witness into the group, if the segment has room for one: it is a help, not a must.
    pub(crate) fn stage_witness(&mut self, now_micros: i64) -> bool {
        let (next_seq, last_micros) = (self.numbers.next_seq, self.numbers.last_micros);
        let header = FrameHeader::witness(next_seq, now_micros.max(last_micros));
        let len = header.frame_bytes();
        let Some(spot) = self.place.spot.as_mut().filter(|spot| spot.position + len <= spot.capacity) else {
            return false;
        };
        header.encode_into([].into_iter(), frame::seed(spot.salt, spot.position), &mut self.group.bytes);
        spot.position += len;
        self.queued_bytes += len;
        self.group.next_seq = next_seq;
        true
    }

    /// A ticket of everything that is staged so far.
    pub(crate) fn stage_barrier(&mut self) -> Ticket {
        self.ticket(self.numbers.next_seq - 1)
    }

    /// As [`stage_barrier`](Self::stage_barrier), of `seq` only: whatever becomes of what was staged after it.
    pub(crate) fn stage_retry(&mut self, seq: SeqId) -> Ticket {
        self.ticket(seq.0)
    }

    fn ticket(&mut self, seq: u64) -> Ticket {
        self.group.next_seq = self.numbers.next_seq;
        self.group.waiting += 1;
        Ticket::new(&self.group.outcome, seq)
    }

    /// Takes the room of a frame of `len` bytes, in a new segment if need be. The seed of its checksum.
    fn take_room(&mut self, len: u64, random: impl FnOnce() -> u32) -> u32 {
        self.queued_bytes += len;
        let next = self.place.spot.filter(|spot| spot.position + len <= spot.capacity);
        let spot = next.unwrap_or_else(|| self.roll(len, random()));
        self.place.spot = Some(Spot { position: spot.position + len, ..spot });
        frame::seed(spot.salt, spot.position)
    }

    /// The next frame, of `len` bytes, begins a segment.
    fn roll(&mut self, len: u64, salt: u32) -> Spot {
        let base = self.numbers.next_seq;
        let control_only = self.place.volume_full;
        let capacity = if control_only {
            MIN_SEGMENT_BYTES.max(DATA_START + len)
        } else {
            self.place.capacity.take(len)
        };
        let (at, unix_micros) = (self.group.bytes.len(), self.numbers.last_micros);
        self.group.rolls.push(Roll { at, before: base, base, salt, capacity, unix_micros, control_only });
        Spot { base, salt, position: DATA_START, capacity }
    }

    /// Takes the group to be written.
    pub(crate) fn take_group(&mut self) -> CommitGroup {
        let mut next = self.idle_group.take().unwrap_or_default();
        next.outcome = GroupOutcome::renewed(next.outcome);
        std::mem::replace(&mut self.group, next)
    }

    /// Takes back what was not committed, after a failure. The waiters of what is staged have to be told.
    pub(crate) fn take_back(&mut self, committed: u64, failure: &Failure) -> Arc<GroupOutcome> {
        if failure.poison {
            self.stopped = Some(failure.error.poisoned());
        } else if spare::is_full(&failure.error) {
            let newest = self.place.spot.map_or(u64::MAX, |spot| spot.capacity);
            self.place.capacity.full(newest);
        }
        self.set_back(committed + 1)
    }

    /// Forgets everything that is not committed. Its numbers will be given out again, in a new segment.
    pub(crate) fn set_back(&mut self, next_seq: u64) -> Arc<GroupOutcome> {
        let staged = std::mem::take(&mut self.group);
        self.numbers.take_back(next_seq);
        self.queued_bytes = self.queued_bytes.saturating_sub(staged.bytes.len() as u64);
        self.place.spot = None;
        staged.outcome
    }
}

/// The numbers in a header, for the caller that appended.
pub(crate) fn appended(header: &FrameHeader) -> Appended {
    Appended {
        first_seq_id: SeqId(header.first_seq),
        first_log_offset: LogOffset(header.first_log_offset),
        count: header.count,
    }
}
