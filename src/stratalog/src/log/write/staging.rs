//! Batches that have their numbers and wait to be written: what the log's one lock protects.
//!
//! A direct append: where no sync is waited for, the thread that appends stores its batch in the segment. What
//! a group costs besides the copy, a second copy and a hand-over, is most of a small append.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::Batch;
use crate::error::{Error, Resource, Result};
use crate::format::checkpoint::StreamState;
use crate::format::control::{Control, Fork, PRODUCER_SEQUENCE_BYTES, Point, ProducerEntry};
use crate::format::frame::{self, FrameHeader, Kind, RecordEntry};
use crate::format::{DATA_START, MIN_SEGMENT_BYTES, RECORD_ENTRY_BYTES};
use crate::ids::{LogOffset, ProducerId, SeqId, StreamId};
use crate::log::files::allocator::{self, CapacityPlan};
use crate::log::inner::LogInner;
use crate::log::metadata::producers::Producers;
use crate::log::metadata::streams::Streams;
use crate::log::write::completion::{GroupCompletion, Ticket};
use crate::log::write::gap::Gap;
use crate::log::write::group_delay::LeaderState;
use crate::log::write::writer::{ActiveSegment, GroupWriter, WriteFailure};
use crate::log::write::{AppendOptions, Appended};
use crate::options::Options;
use crate::storage::StorageLock;

/// A group keeps memory up to this for the next one.
const MAX_RETAINED_BUFFER_BYTES: usize = 8 << 20;

/// Where the next frame goes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WritePosition {
    pub(crate) base: u64,
    pub(crate) salt: u32,
    pub(crate) position: u64,
    pub(crate) capacity: u64,
}

/// What is being written to, and what comes after it.
#[derive(Debug)]
pub(crate) struct WriteTarget {
    /// `None` before the first append of this session and after a failed write: the next frame begins a
    /// segment.
    pub(crate) position: Option<WritePosition>,
    pub(crate) capacity: CapacityPlan,
    /// `None` while a thread leads: it has the segment.
    pub(crate) active: Option<ActiveSegment>,
    /// The volume is full: only control records are staged, in segments of the minimum size.
    pub(crate) volume_full: bool,
}

/// `committed < numbers.next_seq` at all times; what lies between is in a group.
#[derive(Debug)]
pub(crate) struct WriteState {
    pub(crate) sequencer: Sequencer,
    pub(crate) target: WriteTarget,
    /// `None` once the log is closed, and in a log opened for reading only.
    pub(crate) directory_lock: Option<Box<dyn StorageLock>>,
    pub(crate) group: CommitGroup,
    /// A group's memory, to be used again.
    pub(crate) spare_group: Option<CommitGroup>,
    /// Memory for the head of a direct append.
    pub(crate) header_buffer: Vec<u8>,
    /// Bytes in `group` and in the one being written.
    pub(crate) queued_bytes: u64,
    pub(crate) leader: LeaderState,
    /// What a sync takes, about.
    pub(crate) sync_time: Duration,
    /// Frames were written since the last witness.
    pub(crate) needs_witness: bool,
    /// Why nothing may be appended any more.
    pub(crate) stopped: Option<Error>,
}

impl WriteState {
    pub(crate) fn new(
        numbers: Sequencer,
        capacity: CapacityPlan,
        lock: Option<Box<dyn StorageLock>>,
    ) -> Self {
        WriteState {
            sequencer: numbers,
            target: WriteTarget { position: None, capacity, active: None, volume_full: false },
            directory_lock: lock,
            group: CommitGroup::default(),
            spare_group: None,
            header_buffer: Vec::new(),
            queued_bytes: 0,
            leader: LeaderState::default(),
            sync_time: Duration::ZERO,
            needs_witness: false,
            stopped: None,
        }
    }

    pub(crate) fn check_running(&self) -> Result<()> {
        self.stopped.clone().map_or(Ok(()), Err)
    }

    /// No thread leads, and nothing is staged.
    pub(crate) fn is_idle(&self) -> bool {
        !self.leader.has_leader() && self.group.is_empty()
    }

    /// Returns whether a group is staged and no thread is leading.
    pub(crate) fn needs_leader(&self) -> bool {
        !self.leader.has_leader() && !self.group.is_empty()
    }

    /// Gives a batch its numbers and puts it into the group. Limits and conditions were checked.
    pub(crate) fn stage(
        &mut self,
        stream: StreamId,
        batch: &Batch,
        options: &AppendOptions,
        stamp: FrameStamp,
        random: impl FnOnce() -> u32,
    ) -> Result<(Appended, Ticket)> {
        let count = batch.len() as u64;
        let before = self.sequencer.streams.find(&stream);
        let mut header = self.sequencer.batch_header(stream, batch, before, stamp)?;
        if options.producer.is_some() {
            header.has_producer = true;
            header.body_bytes += PRODUCER_SEQUENCE_BYTES as u32;
        }
        let FrameHeader { first_seq, first_log_offset, .. } = header;
        let seed = self.reserve_frame(header.frame_bytes(), random);
        let note = options.producer.map(|note| note.encode());
        let entry = note.map(|note| RecordEntry::new(&note));
        header.encode_into(batch.table().iter().copied().chain(entry), seed, &mut self.group.bytes);
        self.group.bytes.extend_from_slice(batch.body());
        self.group.bytes.extend_from_slice(note.as_ref().map_or(&[], |note| note.as_slice()));

        let producer = options.producer.map(|note| {
            let count = header.count;
            let produced = ProducerEntry { id: note, stream, first_seq, first_log_offset, count };
            (note.producer, self.sequencer.producers.set(produced))
        });
        let change = UndoEntry { first_seq, stream, before, producer };
        self.sequencer.uncommitted.push_back(change);
        self.group.records += count;
        self.advance(before, stream, &header);
        Ok((appended(&header), self.stage_barrier()))
    }

    /// The numbers in a header are given out.
    pub(crate) fn advance(&mut self, before: Option<StreamState>, stream: StreamId, header: &FrameHeader) {
        let FrameHeader { first_seq, first_log_offset, count, .. } = *header;
        let count = u64::from(count);
        self.sequencer.streams.advance_from(before, &stream, first_log_offset, first_seq, count);
        self.sequencer.next_seq += count;
    }

    /// Puts a control record into the group. A deletion is of everything before it.
    pub(crate) fn stage_control(
        &mut self,
        mut control: Control,
        stamp: FrameStamp,
        random: impl FnOnce() -> u32,
    ) -> Result<(u64, Ticket)> {
        self.sequencer.check_overflow(1, 1)?;
        let first_seq = self.sequencer.next_seq;
        if let Control::Delete { stream, upto } = &mut control {
            let log_offset = self.sequencer.streams.next_log_offset(stream) - 1;
            let last_seq = self.sequencer.streams.find(stream).map_or(0, |state| state.last_seq);
            *upto = Point { seq: last_seq, log_offset };
        }
        Ok((first_seq, self.stage_controls(control.stream(), [control], stamp, random)))
    }

    /// Puts control records into the group as one frame. There are SeqIds left for them.
    fn stage_controls(
        &mut self,
        stream: StreamId,
        controls: impl IntoIterator<Item = Control>,
        stamp: FrameStamp,
        random: impl FnOnce() -> u32,
    ) -> Ticket {
        let first_seq = self.sequencer.next_seq;
        let mut batch = Batch::new();
        for (seq, control) in (first_seq..).zip(controls) {
            batch.push_with(|bytes| control.encode_into(bytes));
            self.group.controls.push((seq, control));
        }
        let header = FrameHeader {
            kind: Kind::Control,
            committed_when_written: stamp.committed_when_written,
            has_producer: false,
            count: batch.len() as u32,
            body_bytes: batch.body().len() as u32,
            first_seq,
            durable_upto: stamp.durable_upto.min(first_seq - 1),
            stream,
            first_log_offset: 0,
            unix_micros: self.sequencer.next_timestamp(stamp.now_micros),
        };
        let seed = self.reserve_frame(header.frame_bytes(), random);
        header.encode_into(batch.table().iter().copied(), seed, &mut self.group.bytes);
        self.group.bytes.extend_from_slice(batch.body());
        self.sequencer.next_seq += batch.len() as u64;
        self.stage_barrier()
    }

    /// Puts a witness into the group, if the segment has room for one: it is a help, not a must.
    pub(crate) fn stage_witness(&mut self, now_micros: i64) -> bool {
        let (next_seq, last_micros) = (self.sequencer.next_seq, self.sequencer.last_micros);
        let header = FrameHeader::witness(next_seq, now_micros.max(last_micros));
        let len = header.frame_bytes();
        let Some(spot) = self.target.position.as_mut().filter(|spot| spot.position + len <= spot.capacity)
        else {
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
        self.ticket(self.sequencer.next_seq - 1)
    }

    /// As [`stage_barrier`](Self::stage_barrier), of `seq` only: whatever becomes of what was staged after it.
    fn stage_retry(&mut self, seq: SeqId) -> Ticket {
        self.ticket(seq.0)
    }

    fn ticket(&mut self, seq: u64) -> Ticket {
        self.group.next_seq = self.sequencer.next_seq;
        self.group.tickets += 1;
        Ticket::new(&self.group.completion, seq)
    }

    /// Takes the room of a frame of `len` bytes, in a new segment if need be. The seed of its checksum.
    fn reserve_frame(&mut self, len: u64, random: impl FnOnce() -> u32) -> u32 {
        self.queued_bytes += len;
        let next = self.target.position.filter(|spot| spot.position + len <= spot.capacity);
        let spot = next.unwrap_or_else(|| self.roll(len, random()));
        self.target.position = Some(WritePosition { position: spot.position + len, ..spot });
        frame::seed(spot.salt, spot.position)
    }

    /// The next frame, of `len` bytes, begins a segment.
    fn roll(&mut self, len: u64, salt: u32) -> WritePosition {
        let base = self.sequencer.next_seq;
        let control_only = self.target.volume_full;
        let capacity = if control_only {
            MIN_SEGMENT_BYTES.max(DATA_START + len)
        } else {
            self.target.capacity.next_capacity(len)
        };
        let (at, unix_micros) = (self.group.bytes.len(), self.sequencer.last_micros);
        self.group.rolls.push(SegmentRoll {
            offset: at,
            previous_end: base,
            base,
            salt,
            capacity,
            unix_micros,
            control_only,
        });
        WritePosition { base, salt, position: DATA_START, capacity }
    }

    /// Takes the group to be written.
    pub(crate) fn take_group(&mut self) -> CommitGroup {
        let mut next = self.spare_group.take().unwrap_or_default();
        next.completion = GroupCompletion::reuse(next.completion);
        std::mem::replace(&mut self.group, next)
    }

    /// Takes back what was not committed, after a failure. The waiters of what is staged have to be told.
    pub(crate) fn roll_back(&mut self, committed: u64, failure: &WriteFailure) -> Arc<GroupCompletion> {
        if failure.poison {
            self.stopped = Some(failure.error.poisoned());
        } else if allocator::is_allocation_failure(&failure.error) {
            let newest = self.target.position.map_or(u64::MAX, |spot| spot.capacity);
            self.target.capacity.record_failure(newest);
        }
        self.discard_staged(committed + 1)
    }

    /// Forgets everything that is not committed. Its numbers will be given out again, in a new segment.
    pub(crate) fn discard_staged(&mut self, next_seq: u64) -> Arc<GroupCompletion> {
        let staged = std::mem::take(&mut self.group);
        self.sequencer.roll_back(next_seq);
        self.queued_bytes = self.queued_bytes.saturating_sub(staged.bytes.len() as u64);
        self.target.position = None;
        staged.completion
    }

    /// A batch that has nothing to be staged, as it is empty or a retry.
    pub(crate) fn check_empty_or_retry(
        &mut self,
        stream: StreamId,
        batch: &Batch,
        options: &AppendOptions,
    ) -> Result<Option<Admission>> {
        if batch.is_empty() {
            return Ok(Some(Admission::Empty));
        }
        let Some(note) = options.producer else { return Ok(None) };
        let Some(first) = self.sequencer.producers.find_duplicate(note, stream)? else { return Ok(None) };
        let ticket = self.stage_retry(first.last_seq_id().unwrap_or_default());
        Ok(Some(Admission::Retry(first, ticket)))
    }

    /// What the caller expects to come next is what comes next, and a retry will be known.
    pub(crate) fn check_conditions(
        &self,
        stream: StreamId,
        options: &AppendOptions,
        max_producers: u64,
    ) -> Result<()> {
        let next_seq = self.sequencer.next_seq;
        if let Some(expected) = options.first_seq_id.filter(|expected| expected.0 != next_seq) {
            return Err(Error::SeqIdMismatch { expected, next: SeqId(next_seq) });
        }
        if let Some(expected) = options.last_sequence {
            self.sequencer.producers.check_last_sequence(options.producer, expected)?;
        }
        if let Some(expected) = options.first_log_offset {
            let next = LogOffset(self.sequencer.streams.next_log_offset(&stream));
            if next != expected {
                return Err(Error::Conflict { stream, expected, next });
            }
        }
        options.producer.map_or(Ok(()), |note| self.sequencer.producers.check_capacity(note, max_producers))
    }

    /// Commits a batch whose limits and conditions were checked; `None` if it has to go with a group.
    pub(crate) fn append_direct(
        &mut self,
        log: &LogInner,
        stream: StreamId,
        batch: &Batch,
        stamp: FrameStamp,
    ) -> Option<Result<Appended>> {
        let len = batch.frame_bytes();
        let alone = !log.syncs_each_group() && self.is_idle();
        let spot = self.target.position.filter(|spot| spot.position + len as u64 <= spot.capacity)?;
        if !alone {
            return None;
        }
        self.target.active.as_ref().filter(|active| active.position == spot.position)?;
        let before = self.sequencer.streams.find(&stream);
        let header = match self.sequencer.batch_header(stream, batch, before, stamp) {
            Ok(header) => header,
            Err(error) => return Some(Err(error)),
        };
        self.header_buffer.clear();
        let seed = frame::seed(spot.salt, spot.position);
        header.encode_into(batch.table().iter().copied(), seed, &mut self.header_buffer);
        let writer = GroupWriter { log };
        let stored = self.target.active.as_mut().map(|active| {
            active.write_frame(log, &self.header_buffer, batch.body())?;
            writer.publish(active, header.next_seq())
        })?;
        if let Err(mut failure) = stored {
            failure.error = failure.error.in_directory(|| log.storage().name());
            let staged = self.roll_back(log.watermarks.committed(), &failure);
            staged.complete(0, Some(failure.error.clone()));
            return Some(Err(failure.error));
        }
        writer.record_write(u64::from(header.count), len as u64);
        if let Some(spot) = &mut self.target.position {
            spot.position += len as u64;
        }
        self.advance(before, stream, &header);
        Some(Ok(appended(&header)))
    }

    /// Puts a fork into the group: everything that the source has by now. `None` if there is nothing to say.
    pub(crate) fn stage_fork(
        &mut self,
        source: StreamId,
        target: StreamId,
        mut controls: Vec<Control>,
        stamp: FrameStamp,
        random: impl FnOnce() -> u32,
    ) -> Result<Option<(LogOffset, Ticket)>> {
        let before = self.sequencer.streams.find(&target);
        if before.is_some_and(|state| state.next_log_offset > 1) {
            return Err(Error::StreamExists { stream: target });
        }
        let parts = controls.iter().take_while(|control| matches!(control, Control::Fork(_)));
        let (count, last) = (parts.clone().count(), parts.last().map_or(0, |last| last.point().log_offset));
        let own = self.sequencer.streams.find(&source).unwrap_or(StreamState::EMPTY);
        let upto = Point { seq: own.last_seq, log_offset: own.next_log_offset - 1 };
        if upto.log_offset > last {
            controls.insert(count, Control::Fork(Fork { stream: target, source, upto }));
        }
        if controls.is_empty() {
            return Ok(None);
        }
        self.sequencer.check_overflow(controls.len() as u64, 1)?;
        let first_seq = self.sequencer.next_seq;
        if upto.log_offset > 0 {
            self.sequencer.uncommitted.push_back(UndoEntry {
                first_seq,
                stream: target,
                before,
                producer: None,
            });
        }
        for (seq, control) in (first_seq..).zip(&controls) {
            if let Control::Fork(part) = control {
                self.sequencer.streams.continue_at(&target, part.upto.log_offset + 1, seq);
            }
        }
        let ticket = self.stage_controls(target, controls, stamp, random);
        Ok(Some((LogOffset(upto.log_offset), ticket)))
    }

    /// Puts the control records into the group, as the first frame of a segment that begins after the gap.
    pub(crate) fn stage_gap(
        &mut self,
        gap: &Gap,
        controls: Vec<Control>,
        stamp: FrameStamp,
        random: impl FnOnce() -> u32,
    ) -> Result<Ticket> {
        let first = self.sequencer.next_seq;
        let last = gap.end.saturating_add(controls.len() as u64).saturating_sub(1);
        if last > SeqId::MAX.0 {
            return Err(Error::Exhausted);
        }
        self.sequencer.next_seq = gap.end;
        self.target.position = None;
        let stream = gap.stream_start.map_or(StreamId::NIL, |(stream, _)| stream);
        let ticket = self.stage_controls(stream, controls, stamp, random);
        if let Some(roll) = self.group.rolls.last_mut() {
            roll.previous_end = first;
        }
        if let Some((_, next)) = gap.stream_start {
            let before = self.sequencer.streams.find(&stream);
            self.sequencer.uncommitted.push_back(UndoEntry {
                first_seq: gap.end,
                stream,
                before,
                producer: None,
            });
            self.sequencer.streams.continue_at(&stream, next, gap.end - 1);
        }
        Ok(ticket)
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

/// What a batch is to the log.
pub(crate) enum Admission {
    /// Nothing to commit.
    Empty,
    /// Its first attempt is in the log, or on its way.
    Retry(Appended, Ticket),
    New,
}

/// The bytes that a batch takes in the queue.
pub(crate) fn queued_bytes(batch: &Batch, options: &AppendOptions) -> u64 {
    (batch.frame_bytes() + options.producer.map_or(0, |_| RECORD_ENTRY_BYTES + PRODUCER_SEQUENCE_BYTES))
        as u64
}

pub(crate) fn check_limits(batch: &Batch, options: &Options) -> Result<()> {
    let limits = [
        (Resource::RecordBytes, batch.largest_record() as u64, options.max_record_bytes),
        (Resource::BatchRecords, batch.len() as u64, options.max_batch_records),
        (Resource::BatchBytes, batch.frame_bytes() as u64, options.max_batch_bytes),
    ];
    for (resource, size, limit) in limits {
        if size > limit {
            return Err(Error::Limit { resource, size, limit });
        }
    }
    Ok(())
}

/// Frames that will be written together, and the threads that wait for them.
#[derive(Debug, Default)]
pub(crate) struct CommitGroup {
    /// Whole frames, one after the other.
    pub(crate) bytes: Vec<u8>,
    /// Where in `bytes` a new segment begins.
    pub(crate) rolls: Vec<SegmentRoll>,
    /// What the waiters will hear, and how many they are.
    pub(crate) completion: Arc<GroupCompletion>,
    pub(crate) tickets: usize,
    /// Of them, threads that do nothing else meanwhile.
    pub(crate) blocked_threads: usize,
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
        self.bytes.is_empty() && self.tickets == 0
    }

    /// The control records with a SeqId before `next_seq`.
    pub(crate) fn controls_before(&self, next_seq: u64) -> &[(u64, Control)] {
        let committed = self.controls.partition_point(|(seq, _)| *seq < next_seq);
        self.controls.get(..committed).unwrap_or_default()
    }

    /// Empties the group and keeps its memory, unless an unusual burst made it large.
    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.shrink_to(MAX_RETAINED_BUFFER_BYTES);
        self.rolls.clear();
        self.tickets = 0;
        self.blocked_threads = 0;
        self.streams.clear();
        self.controls.clear();
        self.records = 0;
    }
}

/// A segment to be begun in the middle of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentRoll {
    /// The first byte of the group that goes into it.
    pub(crate) offset: usize,
    /// The SeqId after the last one before it: lower than the base if SeqIds were passed over.
    pub(crate) previous_end: u64,
    pub(crate) base: u64,
    pub(crate) salt: u32,
    pub(crate) capacity: u64,
    pub(crate) unix_micros: i64,
    /// The segment is for control records on a full volume and may use the reserve.
    pub(crate) control_only: bool,
}

/// What comes next in the log, in each stream and of each producer.
#[derive(Debug)]
pub(crate) struct Sequencer {
    pub(crate) next_seq: u64,
    pub(crate) last_micros: i64,
    pub(crate) streams: Streams,
    pub(crate) producers: Producers,
    /// What each batch changed that is not committed, in order.
    pub(crate) uncommitted: VecDeque<UndoEntry>,
    /// Times that uncommitted numbers were taken back.
    pub(crate) rollbacks: u64,
}

/// A stream, and the producer of the batch, as they were before the batch that begins at a SeqId.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UndoEntry {
    pub(crate) first_seq: u64,
    pub(crate) stream: StreamId,
    pub(crate) before: Option<StreamState>,
    pub(crate) producer: Option<(ProducerId, Option<ProducerEntry>)>,
}

/// What a frame says besides its records.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FrameStamp {
    pub(crate) committed_when_written: bool,
    pub(crate) durable_upto: u64,
    pub(crate) now_micros: i64,
}

impl FrameStamp {
    pub(crate) fn now(log: &LogInner) -> FrameStamp {
        FrameStamp {
            committed_when_written: !log.syncs_each_group(),
            durable_upto: log.watermarks.durable(),
            now_micros: log.storage().unix_micros(),
        }
    }
}

impl Sequencer {
    /// The header of a batch that is given the next numbers.
    fn batch_header(
        &mut self,
        stream: StreamId,
        batch: &Batch,
        before: Option<StreamState>,
        stamp: FrameStamp,
    ) -> Result<FrameHeader> {
        let first_log_offset = before.map_or(1, |state| state.next_log_offset);
        self.check_overflow(batch.len() as u64, first_log_offset)?;
        Ok(FrameHeader {
            kind: Kind::Batch,
            committed_when_written: stamp.committed_when_written,
            has_producer: false,
            count: batch.len() as u32,
            body_bytes: batch.body().len() as u32,
            first_seq: self.next_seq,
            durable_upto: stamp.durable_upto.min(self.next_seq - 1),
            stream,
            first_log_offset,
            unix_micros: self.next_timestamp(stamp.now_micros),
        })
    }

    /// Whether there are so many numbers left.
    fn check_overflow(&self, count: u64, first_log_offset: u64) -> Result<()> {
        let last = self.next_seq.checked_add(count - 1).filter(|last| *last <= SeqId::MAX.0);
        let next_offset = first_log_offset.checked_add(count).filter(|next| *next <= SeqId::MAX.0);
        if last.is_none() || next_offset.is_none() { Err(Error::Exhausted) } else { Ok(()) }
    }

    /// The clock may step back, timestamps do not.
    fn next_timestamp(&mut self, now_micros: i64) -> i64 {
        self.last_micros = self.last_micros.max(now_micros);
        self.last_micros
    }

    /// All up to SeqId `committed` is. Adds the streams that got records by that.
    pub(crate) fn commit(&mut self, committed: u64, streams: &mut Vec<StreamId>) {
        while let Some(change) = self.uncommitted.pop_front_if(|change| change.first_seq <= committed) {
            streams.push(change.stream);
        }
    }

    /// A stream with what is committed, where all up to SeqId `committed` is.
    pub(crate) fn committed_stream(&self, stream: &StreamId, committed: u64) -> Option<StreamState> {
        let newest = self.streams.find(stream).filter(|state| state.last_seq >= committed);
        let mut later = self.uncommitted.iter().filter(|change| change.first_seq > committed);
        match newest.and_then(|_| later.find(|change| change.stream == *stream)) {
            Some(change) => change.before,
            None => self.streams.find(stream),
        }
    }

    /// As [`committed_stream`](Self::committed_stream), for every stream, sorted.
    pub(crate) fn committed_streams(&self, committed: u64) -> Vec<(StreamId, StreamState)> {
        let mut all = self.streams.all();
        // The first change of a stream comes last, and says what it had before all of them.
        for change in self.uncommitted.iter().rev().take_while(|change| change.first_seq > committed) {
            let held = all.binary_search_by_key(&change.stream, |(stream, _)| *stream);
            if let Some((_, state)) = held.ok().and_then(|k| all.get_mut(k)) {
                *state = change.before.unwrap_or(StreamState::EMPTY);
            }
        }
        all.retain(|(_, state)| state.next_log_offset > 1);
        all
    }

    /// From `next_seq` on, nothing is committed, and numbers will be given out again.
    pub(crate) fn roll_back(&mut self, next_seq: u64) {
        while let Some(change) = self.uncommitted.pop_back_if(|change| change.first_seq >= next_seq) {
            self.streams.restore(&change.stream, change.before);
            if let Some((producer, known)) = change.producer {
                self.producers.restore(producer, known);
            }
        }
        self.next_seq = next_seq;
        self.rollbacks += 1;
    }
}

#[cfg(test)]
#[allow(clippy::expect_used)]
mod tests {
    use super::*;
    use crate::format::checkpoint::{self, CheckpointHeader};
    use crate::format::segment_header::SegmentHeader;
    use crate::ids::LogId;
    use crate::log::Log;
    use crate::segment::names;
    use crate::storage::{MemoryStorage, Storage};

    const STREAM: StreamId = StreamId::from_u128(1);

    const LOG_ID: LogId = LogId([7; 16]);

    /// A closed log in which `next_seq` and the stream's `next_log_offset` come next.
    fn closed(next_seq: u64, next_log_offset: u64) -> MemoryStorage {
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
            storage
                .create(name, bytes.len() as u64)
                .and_then(|file| file.write_at(bytes, 0))
                .expect("memory");
        };
        let mut segment = header.encode().to_vec();
        segment.resize(DATA_START as usize, 0);
        write(&names::segment(next_seq), &segment);
        let head = CheckpointHeader {
            log_id: LOG_ID,
            generation: 1,
            next_seq,
            scan_base: next_seq,
            scan_position: DATA_START,
            last_micros: 0,
            clean: true,
        };
        let known = StreamState { next_log_offset, first_seq: next_seq - 1, last_seq: next_seq - 1 };
        let streams = [(STREAM, known)].into_iter().filter(|_| next_log_offset > 1);
        write(names::CHECKPOINTS[1], &checkpoint::encode(&head, &[next_seq], streams, &[]));
        storage
    }

    fn open(storage: &MemoryStorage) -> Log {
        Options::new().open_storage(Arc::new(storage.clone())).expect("a made-up log")
    }

    fn batch(records: usize) -> Batch {
        let mut batch = Batch::new();
        (0..records).for_each(|_| batch.push(b"record"));
        batch
    }

    #[test]
    fn the_last_seq_id_is_given_out_once_and_none_after_it() {
        let storage = closed(SeqId::MAX.0 - 2, 1);
        let log = open(&storage);
        assert_eq!(
            log.append(STREAM, &batch(2)).expect("two are left").first_seq_id,
            SeqId(SeqId::MAX.0 - 2)
        );
        assert!(matches!(log.append(STREAM, &batch(2)), Err(Error::Exhausted)));
        assert_eq!(log.append(STREAM, &batch(1)).expect("the last one").first_seq_id, SeqId::MAX);
        for _ in 0..2 {
            assert!(matches!(log.append(STREAM, &batch(1)), Err(Error::Exhausted)));
            assert!(matches!(log.advance_cursor(STREAM, "reader", SeqId::MAX), Err(Error::Exhausted)));
            assert!(matches!(log.purge(STREAM, SeqId::MAX), Err(Error::Exhausted)));
            log.checkpoint().expect("takes no number");
        }
        let read = |log: &Log| -> Vec<u64> {
            let records = log.reader(SeqId(SeqId::MAX.0 - 2)..).expect("in range");
            records.map(|record| record.expect("whole").seq_id.0).collect()
        };
        let all = [SeqId::MAX.0 - 2, SeqId::MAX.0 - 1, SeqId::MAX.0];
        assert_eq!(read(&log), all);
        let crashed = open(&storage.copy().expect("memory"));
        assert_eq!(read(&crashed), all);
        assert!(matches!(crashed.append(STREAM, &batch(1)), Err(Error::Exhausted)));
        log.close().expect("nothing is left to do");
        let again = open(&storage);
        assert_eq!(read(&again), all);
        assert!(matches!(again.append(STREAM, &batch(1)), Err(Error::Exhausted)));
    }

    #[test]
    fn the_last_log_offset_of_a_stream_stops_no_other_stream() {
        // A stream has no more log_offsets than there are SeqIds.
        let log = open(&closed(SeqId::MAX.0 - 1, LogOffset::MAX.0));
        assert_eq!(log.append(STREAM, &batch(1)).expect("one is left").first_log_offset, LogOffset::MAX);
        assert!(matches!(log.append(STREAM, &batch(1)), Err(Error::Exhausted)));
        log.append(StreamId::from_u128(2), &batch(1)).expect("another stream");
    }
}
