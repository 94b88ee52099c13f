//! A checkpoint: from where recovery scans, and what it can't learn by scanning from there.
//!
//! ```text
//!   0  magic "STRATCKP"       48  scan base      u64     80  segments       u64
//!   8  version      u32       56  scan position  u64     88  streams        u64
//!  12  checksum     u32       64  last time, us  i64
//!  16  log id       16 bytes  72  flags          u32     96  controls bytes u64
//!  32  generation   u64       76  0              u32    104  zeros up to 128
//!  40  next SeqId   u64
//! 128  segments x ( base SeqId u64 )                                             ascending
//!      streams  x ( stream 16 | next log_offset u64 | first SeqId u64 | last SeqId u64 )    sorted
//!      control records, those of producers last
//! ```
//!
//! The checksum covers everything after it. Everything before `next SeqId` was durable.

use std::collections::HashMap;

use bytes::Bytes;

use super::control::{Control, Produced};
use super::field::Field;
use super::producer_table::ProducerTable;
use super::{
    ALIGNMENT, CHECKPOINT_MAGIC, DATA_START, FORMAT_VERSION, HeaderError, Invalid, LogIdBytes, MAX_NEXT,
    MAX_SEGMENT_SEQS, check_head, new_head, seal,
};
use crate::ids::{LogId, SeqId};

pub(crate) const HEADER: usize = 128;

type Generation = Field<u64, { LogIdBytes::END }>;
type NextSeq = Field<u64, { Generation::END }>;
type ScanBase = Field<u64, { NextSeq::END }>;
type ScanPosition = Field<u64, { ScanBase::END }>;
type LastMicros = Field<i64, { ScanPosition::END }>;
type Flags = Field<u32, { LastMicros::END }>;
type Zeros = Field<u32, { Flags::END }>;
type Segments = Field<u64, { Zeros::END }>;
type Streams = Field<u64, { Segments::END }>;
type ControlBytes = Field<u64, { Streams::END }>;

/// One base of a segment.
const SEGMENT: usize = size_of::<u64>();

type StreamId = Field<[u8; 16], 0>;
type NextLogOffset = Field<u64, { StreamId::END }>;
type FirstSeq = Field<u64, { NextLogOffset::END }>;
type LastSeq = Field<u64, { FirstSeq::END }>;
const STREAM: usize = LastSeq::END;

/// The log was closed: nothing was ever written after the scan position.
const FLAG_CLEAN: u32 = 1;

/// What the log remembers of one stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StreamState {
    pub(crate) next_log_offset: u64,
    pub(crate) first_seq: u64,
    pub(crate) last_seq: u64,
}

impl StreamState {
    /// Of a stream that never got a record.
    pub(crate) const NOTHING: StreamState = StreamState { next_log_offset: 1, first_seq: 0, last_seq: 0 };
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CheckpointHead {
    pub(crate) log_id: LogId,
    pub(crate) generation: u64,
    pub(crate) next_seq: u64,
    /// The segment in which the scan begins, and where.
    pub(crate) scan_base: u64,
    pub(crate) scan_position: u64,
    pub(crate) last_micros: i64,
    pub(crate) clean: bool,
}

/// The next SeqId that a header names, before anything is checked.
pub(crate) fn named_next_seq(header: &[u8; HEADER]) -> u64 {
    NextSeq::get(header)
}

impl CheckpointHead {
    /// Nothing was written after the scan position, and nothing ever will be: the next append
    /// begins a segment of another name. An empty segment gives its name to the next one, so there the
    /// scan goes on.
    pub(crate) fn ends_the_scan(&self) -> bool {
        self.clean && self.scan_base != self.next_seq
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Checkpoint {
    pub(crate) head: CheckpointHead,
    segments: Bytes,
    pub(crate) streams: StreamTable,
    /// Cursors, purge points and freed segments.
    pub(crate) controls: Vec<Control>,
    pub(crate) producers: ProducerTable,
    pub(crate) file_bytes: u64,
}

/// Streams as a checkpoint holds them: sorted, read in place.
#[derive(Debug, Clone, Default)]
pub(crate) struct StreamTable(Bytes);

impl StreamTable {
    fn entries(&self) -> &[[u8; STREAM]] {
        self.0.as_chunks().0
    }

    pub(crate) fn len(&self) -> usize {
        self.entries().len()
    }

    pub(crate) fn find(&self, stream: &[u8; 16]) -> Option<StreamState> {
        let entries = self.entries();
        let k = entries.partition_point(|entry| StreamId::get(entry) < *stream);
        entries.get(k).filter(|entry| StreamId::get(entry) == *stream).map(StreamState::read)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = ([u8; 16], StreamState)> + '_ {
        self.entries().iter().map(|entry| (StreamId::get(entry), StreamState::read(entry)))
    }
}

impl StreamState {
    /// A stream has at least one record, and each of them has a SeqId of its own before `next_seq`.
    fn is_possible(&self, next_seq: u64) -> bool {
        self.next_log_offset > 1
            && self.next_log_offset - 1 <= self.last_seq
            && (1..=self.last_seq).contains(&self.first_seq)
            && self.last_seq < next_seq
    }

    fn read(entry: &[u8; STREAM]) -> StreamState {
        StreamState {
            next_log_offset: NextLogOffset::get(entry),
            first_seq: FirstSeq::get(entry),
            last_seq: LastSeq::get(entry),
        }
    }
}

pub(crate) fn encode(
    head: &CheckpointHead,
    segments: &[u64],
    streams: impl Iterator<Item = ([u8; 16], StreamState)>,
    controls: &[u8],
) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEADER + segments.len() * SEGMENT);
    out.resize(HEADER, 0);
    for base in segments {
        out.extend_from_slice(&base.to_le_bytes());
    }
    let mut count = 0u64;
    for (id, state) in streams {
        let mut entry = [0; STREAM];
        StreamId::set(&mut entry, id);
        NextLogOffset::set(&mut entry, state.next_log_offset);
        FirstSeq::set(&mut entry, state.first_seq);
        LastSeq::set(&mut entry, state.last_seq);
        out.extend_from_slice(&entry);
        count += 1;
    }
    out.extend_from_slice(controls);
    if let Some(header) = out.first_chunk_mut::<HEADER>() {
        *header = new_head(CHECKPOINT_MAGIC, head.log_id);
        Generation::set(header, head.generation);
        NextSeq::set(header, head.next_seq);
        ScanBase::set(header, head.scan_base);
        ScanPosition::set(header, head.scan_position);
        LastMicros::set(header, head.last_micros);
        Flags::set(header, if head.clean { FLAG_CLEAN } else { 0 });
        Segments::set(header, segments.len() as u64);
        Streams::set(header, count);
        ControlBytes::set(header, controls.len() as u64);
    }
    seal(&mut out);
    out
}

/// The places where the segments, the streams and the control records end.
fn ends(head: &[u8]) -> Option<[u64; 3]> {
    let segments = (HEADER as u64).checked_add(Segments::find(head)?.checked_mul(SEGMENT as u64)?)?;
    let streams = segments.checked_add(Streams::find(head)?.checked_mul(STREAM as u64)?)?;
    Some([segments, streams, streams.checked_add(ControlBytes::find(head)?)?])
}

/// The size of the file according to its header.
pub(super) fn whole_bytes(head: &[u8]) -> Option<u64> {
    ends(head).map(|[.., end]| end)
}

impl Checkpoint {
    pub(crate) fn decode(bytes: &Bytes) -> Result<Checkpoint, HeaderError> {
        let (head, body) = check_head::<HEADER>(bytes, CHECKPOINT_MAGIC, FORMAT_VERSION)?;
        let Some([segments, streams, _]) = ends(head).filter(|[.., end]| *end == bytes.len() as u64) else {
            let found = format!("{} bytes", body.len());
            return Err(Invalid::new(Segments::AT as u64, "counts that fit the file", found).into());
        };
        let (segments, streams) = (segments as usize, streams as usize);
        let rest = bytes.slice(streams..);
        let (controls, after) = Control::decode_while(&rest, |rest| !Produced::begins(rest))
            .map_err(|invalid| invalid.after(streams as u64))?;
        let producers = bytes.len() - after.len();
        let producers = ProducerTable::decode(bytes.slice(producers..))
            .map_err(|invalid| invalid.after(producers as u64))?;
        let read = Checkpoint {
            head: CheckpointHead {
                log_id: LogIdBytes::get(head),
                generation: Generation::get(head),
                next_seq: NextSeq::get(head),
                scan_base: ScanBase::get(head),
                scan_position: ScanPosition::get(head),
                last_micros: LastMicros::get(head),
                clean: Flags::get(head) & FLAG_CLEAN != 0,
            },
            segments: bytes.slice(HEADER..segments),
            streams: StreamTable(bytes.slice(segments..streams)),
            controls,
            producers,
            file_bytes: bytes.len() as u64,
        };
        read.check_numbers()?;
        Ok(read)
    }

    /// A checksum does not say that the numbers are possible in a log. Later code adds to them, and searches
    /// the tables by halves.
    fn check_numbers(&self) -> Result<(), Invalid> {
        let head = &self.head;
        let wrong = |at: usize, expected: &str, found: String| Err(Invalid::new(at as u64, expected, found));
        if !(1..=SeqId::MAX.0).contains(&head.generation) {
            return wrong(Generation::AT, "a generation from 1", head.generation.to_string());
        }
        if !(1..=MAX_NEXT).contains(&head.next_seq) || !(1..=head.next_seq).contains(&head.scan_base) {
            let found = format!("{} and {}", head.scan_base, head.next_seq);
            return wrong(NextSeq::AT, "1 <= scan base <= next SeqId", found);
        }
        if head.scan_position < DATA_START || !head.scan_position.is_multiple_of(ALIGNMENT) {
            return wrong(ScanPosition::AT, "the position of a frame", head.scan_position.to_string());
        }
        if head.next_seq - head.scan_base > MAX_SEGMENT_SEQS {
            let expected = format!("a next SeqId that segment {} can hold", head.scan_base);
            return wrong(NextSeq::AT, &expected, head.next_seq.to_string());
        }
        // A checkpoint of an empty log names no segment.
        let last = self.segments().last();
        let ends = last.map_or(head.next_seq == 1, |last| last == head.scan_base);
        // SeqIds begin at 1.
        if !ends || !std::iter::once(0).chain(self.segments()).is_sorted_by(|a, b| a < b) {
            let expected = format!("ascending segments from 1 to {}, the scan base", head.scan_base);
            return wrong(HEADER, &expected, format!("others, the last one {}", last.unwrap_or_default()));
        }
        let mut last = None;
        for (id, state) in self.streams.iter() {
            if last >= Some(id) || !state.is_possible(head.next_seq) {
                let at = HEADER + self.segments.len();
                let expected = format!("ascending streams with SeqIds below {}", head.next_seq);
                return wrong(at, &expected, format!("{state:?}"));
            }
            last = Some(id);
        }
        let at = (HEADER + self.segments.len() + self.streams.0.len()) as u64;
        let mut producers = self.producers.iter().map(Control::Produced);
        let mut forks = HashMap::new();
        for control in &self.controls {
            if let Control::Fork(fork) = control {
                let last = forks.entry(fork.stream).or_insert(0);
                *last = fork.upto.log_offset.max(*last);
            }
        }
        self.controls
            .iter()
            .try_for_each(|control| self.check_control(control, &forks))
            .and_then(|()| producers.try_for_each(|control| self.check_control(&control, &forks)))
            .map_err(|invalid| invalid.after(at))
    }

    /// Control records are taken a little later than the rest, unless nothing more is written. A stream has no
    /// more records than the table says, and those since then. `forks` have those of others, up to a log_offset.
    fn check_control(&self, control: &Control, forks: &HashMap<[u8; 16], u64>) -> Result<(), Invalid> {
        let newest = self.head.next_seq - 1;
        control.check_about(if self.head.clean {
            newest
        } else {
            newest.saturating_add(MAX_SEGMENT_SEQS)
        })?;
        let point = match control {
            Control::Advance { to: point, .. } | Control::Purge { upto: point, .. } => *point,
            Control::Fork(fork) => fork.upto,
            Control::Freed { .. } | Control::Produced(_) => return Ok(()),
            Control::Rollback { .. } | Control::Drop { .. } | Control::Delete { .. } => {
                let expected = "an advance, a purge, freed SeqIds, a producer or a fork";
                return Err(Invalid::new(0, expected, "another control record"));
            }
        };
        let stream = control.counted_in();
        let known = self.streams.find(&stream).map_or(0, |state| state.next_log_offset - 1);
        let known = forks.get(&stream).copied().unwrap_or(0).max(known);
        control.check_known(known + point.seq.saturating_sub(newest))
    }

    /// Every SeqId up to here was durable when it was written. It may contain control records from after
    /// its scan position; what those are about was synced before.
    pub(crate) fn durable(&self) -> u64 {
        let upto = |control: &Control| match control {
            Control::Advance { to, .. } => to.seq,
            Control::Purge { upto, .. } => upto.seq,
            Control::Fork(fork) => fork.upto.seq,
            Control::Freed { end, .. } => end.saturating_sub(1),
            Control::Rollback { .. }
            | Control::Drop { .. }
            | Control::Delete { .. }
            | Control::Produced(_) => 0,
        };
        let known = self.controls.iter().map(upto).max().unwrap_or(0);
        known.max(self.head.next_seq.saturating_sub(1))
    }

    pub(crate) fn segments(&self) -> impl Iterator<Item = u64> + '_ {
        self.segments.as_chunks().0.iter().map(|base| u64::from_le_bytes(*base))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{check_every_flip_and_truncation, resealed};
    use super::*;

    fn freed() -> Control {
        Control::Freed { first: 2, end: 40 }
    }

    fn sample() -> Vec<u8> {
        let head = CheckpointHead {
            log_id: LogId([4; 16]),
            generation: 9,
            next_seq: 51,
            scan_base: 40,
            scan_position: 8192,
            last_micros: 77,
            clean: true,
        };
        let state = |n| StreamState { next_log_offset: n, first_seq: 1, last_seq: 50 };
        let mut controls = Vec::new();
        freed().encode_into(&mut controls);
        encode(&head, &[1, 40], [([1; 16], state(5)), ([8; 16], state(46))].into_iter(), &controls)
    }

    #[test]
    fn a_checkpoint_comes_back_as_it_was() {
        let read = Checkpoint::decode(&Bytes::from(sample())).unwrap();
        assert_eq!((read.head.generation, read.head.next_seq, read.head.clean), (9, 51, true));
        assert_eq!(read.segments().collect::<Vec<_>>(), [1, 40]);
        assert_eq!(read.streams.find(&[8; 16]).unwrap().next_log_offset, 46);
        assert!(read.streams.find(&[7; 16]).is_none());
        assert_eq!(read.controls, [freed()]);
    }

    #[test]
    fn numbers_that_no_log_has_are_refused_though_the_checksum_is_right() {
        let most = u64::MAX.to_le_bytes();
        let zero = 0u64.to_le_bytes();
        // generation, next SeqId, scan base, scan position, a base, the second stream's id, an offset
        let wrong =
            [(32, most), (32, zero), (40, most), (40, zero), (48, most), (48, zero), (56, most), (56, zero)];
        for (at, value) in wrong.into_iter().chain([(128, most), (184, zero), (160, most), (168, most)]) {
            assert!(Checkpoint::decode(&resealed(sample(), at, &value)).is_err(), "{value:?} at {at}");
        }
    }

    #[test]
    fn tables_and_control_records_that_contradict_the_head_are_refused() {
        let head = Checkpoint::decode(&Bytes::from(sample())).unwrap().head;
        let stream =
            |next_log_offset, first_seq, last_seq| StreamState { next_log_offset, first_seq, last_seq };
        let point = |seq, log_offset| crate::format::control::Point { seq, log_offset };
        let purge = |seq, log_offset| Control::Purge { stream: [1; 16], upto: point(seq, log_offset) };
        let valid = |bases: &[u64], state: StreamState, control: Control, clean: bool| {
            let mut controls = Vec::new();
            control.encode_into(&mut controls);
            let bytes =
                encode(&CheckpointHead { clean, ..head }, bases, [([1; 16], state)].into_iter(), &controls);
            Checkpoint::decode(&Bytes::from(bytes)).is_ok()
        };
        let (bases, good) = ([1, 40].as_slice(), stream(5, 1, 50));
        assert!(valid(bases, good, purge(50, 4), true) && valid(bases, good, purge(60, 14), false));
        assert!(!valid(&[1], good, purge(50, 4), true), "without its scan base");
        assert!(!valid(&[], good, purge(50, 4), true), "without a segment");
        assert!(!valid(&[0, 40], good, purge(50, 4), true), "with a segment that cannot be");
        for wrong in
            [stream(1, 1, 50), stream(5, 1, 3), stream(5, 0, 50), stream(5, 41, 40), stream(5, 1, 51)]
        {
            assert!(!valid(bases, wrong, freed(), true), "{wrong:?}");
        }
        assert!(!valid(bases, good, purge(51, 4), true), "about what comes later, in a closed log");
        assert!(!valid(bases, good, purge(50, 5), true) && !valid(bases, good, purge(60, 15), false));
        assert!(!valid(bases, good, purge(1 << 40, 4), false), "about what cannot be yet");
        let rollback = Control::Rollback { stream: [1; 16], name: "a".into(), to: point(9, 1) };
        assert!(!valid(bases, good, rollback, false), "of another kind");
    }

    #[test]
    fn every_flipped_bit_and_every_truncation_is_found() {
        let is_valid = |bytes: &[u8]| Checkpoint::decode(&Bytes::copy_from_slice(bytes)).is_ok();
        check_every_flip_and_truncation(&sample(), is_valid);
    }
}
