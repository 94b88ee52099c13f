//! What one file of a log holds, for people. Public as a part of [`check`](crate::check).

mod control_facts;

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::format::checkpoint::Checkpoint;
use crate::format::control::{Control, ProducerSequence};
use crate::format::frame::{self, Kind};
use crate::format::index::{Index, IndexEntry};
use crate::format::segment_header::SegmentHeader;
use crate::format::{
    ALIGNMENT, CHECKPOINT_MAGIC, DATA_START, FormatError, INDEX_MAGIC, Mismatch, SEGMENT_HEADER_BYTES,
    SEGMENT_MAGIC,
};
use crate::ids::{LogId, LogOffset, SeqId, StreamId};
use crate::log::StreamStats;
use crate::options::ReadMode;
use crate::segment::scan::{CheckedFrame, FrameCursor, raw_records};
use crate::segment::{header_recovery, scan};
use crate::storage::{Storage, StorageFile, file_ops};

pub use control_facts::{ControlFacts, NoteFacts};

/// One thing found in a file. Positions are bytes from its start.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Inspected {
    /// The header of a segment.
    Segment(SegmentFacts),
    /// A frame whose header and table are as they were written.
    Frame(FrameFacts),
    /// Bytes that are not what should stand there.
    Damage {
        /// Where they begin.
        position: u64,
        /// What should have stood there.
        expected: String,
        /// What stands there.
        found: String,
        /// Where the next good frame begins; `None` if there is none.
        next_valid: Option<u64>,
    },
    /// Bytes after the last frame.
    Unused {
        /// Where they begin.
        position: u64,
        /// How many.
        bytes: u64,
        /// How many of them, up to the last that is not zero, were ever written.
        written: u64,
    },
    /// The header of an index.
    Index(IndexFacts),
    /// One stream in an index.
    IndexStream {
        /// The stream.
        stream: StreamId,
        /// Its first log_offset in the segment.
        first_log_offset: LogOffset,
        /// Positions of its frames in the segment.
        frames: Vec<u64>,
    },
    /// The header of a checkpoint.
    Checkpoint(CheckpointFacts),
    /// A cursor, a purge, freed SeqIds or a producer's last batch in a checkpoint.
    CheckpointControl(ControlFacts),
    /// A segment that a checkpoint names, by its first SeqId.
    CheckpointSegment(SeqId),
    /// One stream in a checkpoint.
    CheckpointStream(StreamStats),
    /// A file that is none of those: cut bytes, the lock, zeros, or a foreign file.
    Other {
        /// Its size.
        bytes: u64,
        /// How many of them, up to the last that is not zero, were ever written.
        written: u64,
        /// Its first bytes.
        head: Bytes,
    },
}

/// The header of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SegmentFacts {
    /// The log it belongs to.
    pub log_id: LogId,
    /// The SeqId of the first record that it may hold.
    pub first_seq_id: SeqId,
    /// Every SeqId up to here was durable before it got its name.
    pub durable_upto: SeqId,
    /// When it was begun, in microseconds since 1970.
    pub unix_micros: i64,
    /// Seed of its checksums.
    pub salt: u32,
    /// It was rewritten without some of its records.
    pub rewritten: bool,
    /// A compaction did that: what is missing was purged, or checkpoints know it.
    pub compacted: bool,
    /// Its file was a segment before: what stands after its frames may be of that.
    pub recycled: bool,
    /// In a rewritten segment, the SeqId after its last one.
    pub end_seq_id: Option<SeqId>,
    /// Size of the file.
    pub file_bytes: u64,
}

/// What a frame is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum FrameKind {
    /// Records of one stream.
    Batch,
    /// Says that everything before it is durable.
    Witness,
    /// Control records: a cursor moved, a purge, a stream deleted, segments freed.
    Control,
}

/// A frame.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FrameFacts {
    /// Where it begins.
    pub position: u64,
    /// Its length.
    pub bytes: u64,
    /// What it is.
    pub kind: FrameKind,
    /// The stream of a batch.
    pub stream: StreamId,
    /// SeqId of its first record; of a witness, the next one due.
    pub first_seq_id: SeqId,
    /// log_offset of its first record.
    pub first_log_offset: LogOffset,
    /// Every SeqId up to here was durable when it was written.
    pub durable_upto: SeqId,
    /// Readers could take it for committed as soon as it was there.
    pub committed_when_written: bool,
    /// When it was appended, in microseconds since 1970.
    pub unix_micros: i64,
    /// Bytes of each record.
    pub record_bytes: Vec<u32>,
    /// The producer that appended a batch, if the frame has a valid note of it.
    pub note: Option<NoteFacts>,
    /// Control records that are as they were written.
    pub controls: Vec<(SeqId, ControlFacts)>,
    /// Records that are not as they were written.
    pub damaged: Vec<DamagedRecord>,
    /// Damage to that note.
    pub damaged_note: Option<DamagedRecord>,
}

/// A record that is not as it was written.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DamagedRecord {
    /// Which of the frame's records, from 0. The note after them has the number of records.
    pub number: u32,
    /// Where it begins.
    pub position: u64,
    /// What should have stood there.
    pub expected: String,
    /// What stands there.
    pub found: String,
}

/// The header of an index.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct IndexFacts {
    /// The log it belongs to.
    pub log_id: LogId,
    /// First SeqId of its segment.
    pub first_seq_id: SeqId,
    /// The SeqId after the last one.
    pub end_seq_id: SeqId,
    /// Where the frames of the segment end.
    pub data_end: u64,
    /// The segment's salt.
    pub salt: u32,
    /// How many streams it lists.
    pub streams: u64,
}

/// The header of a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckpointFacts {
    /// The log it belongs to.
    pub log_id: LogId,
    /// Counts checkpoints, from 1.
    pub generation: u64,
    /// The SeqId due next: everything before it was durable.
    pub next_seq_id: SeqId,
    /// First SeqId of the segment in which recovery begins.
    pub scan_segment: SeqId,
    /// And where in it.
    pub scan_position: u64,
    /// Time of the newest batch, in microseconds since 1970.
    pub unix_micros: i64,
    /// It was written when the log was closed.
    pub clean: bool,
    /// How many streams it lists.
    pub streams: u64,
    /// How many cursors, purges, freed ranges of SeqIds and producers it lists.
    pub controls: u64,
}

type Visitor<'a> = &'a mut dyn FnMut(Inspected) -> Result<()>;

/// Shows what the file `name` holds, piece by piece, in the order of the file. Its first bytes say what it
/// is, not its name, so copies that were kept can be inspected as well.
///
/// # Errors
/// Returns [`Error::UnsupportedVersion`] for a file of a newer version, the I/O error reported by the operating system,
/// and the errors of `visitor`. Damage is shown and is no error.
pub fn inspect(
    storage: &dyn Storage,
    name: &str,
    visitor: &mut dyn FnMut(Inspected) -> Result<()>,
) -> Result<()> {
    let file = file_ops::open(storage, name)?;
    let file = file.as_ref();
    let mut magic = [0; 8];
    file_ops::read(file, name, &mut magic, 0)?;
    let content = || scan::read_table(file, name, ReadMode::Positioned);
    let error = match magic {
        SEGMENT_MAGIC => match scan::read_header(file, name) {
            Ok(header) => return segment(file, name, &header, visitor),
            Err(error) => error,
        },
        INDEX_MAGIC => match Index::decode(&content()?) {
            Ok(shown) => return index(&shown, visitor),
            Err(error) => error.in_file(name),
        },
        CHECKPOINT_MAGIC => match Checkpoint::decode(&content()?) {
            Ok(shown) => return checkpoint(&shown, visitor),
            Err(error) => error.in_file(name),
        },
        _ => return other(file, name, visitor),
    };
    let Error::Corrupt(damage) = error else { return Err(error) };
    let (position, expected, found) = (damage.position, damage.expected, damage.found);
    visitor(Inspected::Damage { position, expected, found, next_valid: None })?;
    other(file, name, visitor)
}

fn segment(file: &dyn StorageFile, name: &str, header: &SegmentHeader, visitor: Visitor<'_>) -> Result<()> {
    let mut cursor = FrameCursor::new(file, name, header.salt)?;
    let size = cursor.scanner.size();
    visitor(Inspected::Segment(SegmentFacts {
        log_id: header.log_id,
        first_seq_id: SeqId(header.base),
        durable_upto: SeqId(header.durable_upto),
        unix_micros: header.created_micros,
        salt: header.salt,
        rewritten: header.rewritten,
        compacted: header.compacted,
        recycled: header.recycled,
        end_seq_id: header.rewritten.then_some(SeqId(header.end)),
        file_bytes: size,
    }))?;
    // A compacted segment ends with its header once more.
    let copy = header_recovery::read_footer(file, name)?.map_or(0, |_| SEGMENT_HEADER_BYTES as u64);
    let size = size - copy;
    let mut due = header.base;
    while cursor.position < size {
        let position = cursor.position;
        match cursor.frame()? {
            Ok(frame) => {
                due = frame.header.next_seq();
                let facts = frame_facts(&mut cursor, frame)?;
                visitor(Inspected::Frame(facts))?;
            }
            Err(invalid) => {
                let next_valid = cursor.scanner.next_head(position + ALIGNMENT, |_| true)?.map(|(at, _)| at);
                let written = cursor.scanner.torn_tail_bytes(position, due, header)?;
                if next_valid.is_some() || written > 0 {
                    visitor(damage(position, invalid, next_valid))?;
                }
                let Some(next) = next_valid else {
                    return visitor(Inspected::Unused { position, bytes: size - position, written });
                };
                cursor.position = next;
            }
        }
    }
    Ok(())
}

fn damage(position: u64, invalid: FormatError, next_valid: Option<u64>) -> Inspected {
    let Mismatch { offset: at, expected, found } = invalid.mismatch();
    Inspected::Damage { position: position + at, expected, found, next_valid }
}

fn frame_facts(cursor: &mut FrameCursor<'_>, frame: CheckedFrame) -> Result<FrameFacts> {
    let header = frame.header;
    let content = cursor.content(&frame)?;
    let (table, _) = header.split(content);
    let record_bytes = frame::entries(table).take(header.count as usize).map(|entry| entry.len).collect();
    let note = ProducerSequence::from_frame(&header, content).filter(|_| !frame.is_producer_corrupt());
    let note = note.map(|note| NoteFacts::of(&note));
    let mut controls = Vec::new();
    if header.kind == Kind::Control {
        for (seq, (_, _, bytes)) in (header.first_seq..).zip(raw_records(&header, content)) {
            if let Ok(control) = Control::decode_at(bytes, seq) {
                controls.push((SeqId(seq), ControlFacts::of(&control)));
            }
        }
    }
    cursor.advance_past(&frame);
    let position = frame.position;
    let damaged = frame.corrupt_records.into_iter().map(|bad| {
        let Mismatch { offset: at, expected, found } = bad.error.mismatch();
        DamagedRecord { number: bad.index, position: position + at, expected, found }
    });
    let (damaged, note_damage): (Vec<_>, Vec<_>) = damaged.partition(|bad| bad.number < header.count);
    Ok(FrameFacts {
        position,
        bytes: header.frame_bytes(),
        kind: match header.kind {
            Kind::Batch => FrameKind::Batch,
            Kind::Witness => FrameKind::Witness,
            Kind::Control => FrameKind::Control,
        },
        stream: header.stream,
        first_seq_id: SeqId(header.first_seq),
        first_log_offset: LogOffset(header.first_log_offset),
        durable_upto: SeqId(header.durable_upto),
        committed_when_written: header.committed_when_written,
        unix_micros: header.unix_micros,
        record_bytes,
        note,
        controls,
        damaged,
        damaged_note: note_damage.into_iter().next(),
    })
}

fn index(index: &Index, visitor: Visitor<'_>) -> Result<()> {
    visitor(Inspected::Index(IndexFacts {
        log_id: index.identity.log_id,
        first_seq_id: SeqId(index.identity.base),
        end_seq_id: SeqId(index.identity.end),
        data_end: index.identity.data_end,
        salt: index.identity.salt,
        streams: index.runs().count() as u64,
    }))?;
    for (stream, run) in index.runs() {
        visitor(Inspected::IndexStream {
            stream,
            first_log_offset: LogOffset(run.first_log_offset),
            frames: run.entries(0).map(IndexEntry::position).collect(),
        })?;
    }
    Ok(())
}

fn checkpoint(checkpoint: &Checkpoint, visitor: Visitor<'_>) -> Result<()> {
    let head = checkpoint.head;
    visitor(Inspected::Checkpoint(CheckpointFacts {
        log_id: head.log_id,
        generation: head.generation,
        next_seq_id: SeqId(head.next_seq),
        scan_segment: SeqId(head.scan_base),
        scan_position: head.scan_position,
        unix_micros: head.last_micros,
        clean: head.clean,
        streams: checkpoint.streams.len() as u64,
        controls: (checkpoint.controls.len() + checkpoint.producers.len()) as u64,
    }))?;
    for base in checkpoint.segments() {
        visitor(Inspected::CheckpointSegment(SeqId(base)))?;
    }
    for (stream, state) in checkpoint.streams.iter() {
        visitor(Inspected::CheckpointStream(StreamStats::from_state(stream, state)))?;
    }
    for control in &checkpoint.controls {
        visitor(Inspected::CheckpointControl(ControlFacts::of(control)))?;
    }
    for last in checkpoint.producers.iter() {
        visitor(Inspected::CheckpointControl(ControlFacts::of(&Control::Produced(last))))?;
    }
    Ok(())
}

/// How much is shown of a file of which nothing else is known.
const HEAD: usize = 64;

fn other(file: &dyn StorageFile, name: &str, visitor: Visitor<'_>) -> Result<()> {
    let size = file_ops::size(file, name)?;
    let (mut head, mut written) = (Bytes::new(), 0);
    file_ops::read_chunks(file, name, 0, size.max(DATA_START), |bytes, at| {
        if at == 0 {
            head = Bytes::copy_from_slice(bytes.get(..bytes.len().min(HEAD)).unwrap_or_default());
        }
        if let Some(last) = bytes.iter().rposition(|byte| *byte != 0) {
            written = at + last as u64 + 1;
        }
        Ok(())
    })?;
    visitor(Inspected::Other { bytes: size, written, head })
}
