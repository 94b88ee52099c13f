//! Decodes the structure of a single log file, for debugging.

use std::fmt;
use std::ops::RangeInclusive;

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::format::checkpoint::Checkpoint;
use crate::format::control::{Control, Point, ProducerSequence};
use crate::format::frame::{self, Kind};
use crate::format::index::{Index, IndexEntry};
use crate::format::segment_header::SegmentHeader;
use crate::format::{
    ALIGNMENT, CHECKPOINT_MAGIC, DATA_START, INDEX_MAGIC, Mismatch, SEGMENT_HEADER_BYTES, SEGMENT_MAGIC,
};
use crate::ids::{LogId, LogOffset, ProducerId, SeqId, StreamId};
use crate::log::metadata::attributes::NAME_KEY;
use crate::log::{Cursor, PurgePoint, StreamStats};
use crate::options::ReadMode;
use crate::segment::scan::{CheckedFrame, FrameCursor, raw_records};
use crate::segment::{header_recovery, scan};
use crate::storage::{Storage, StorageFile, file_ops};

/// An item reported by [`inspect`]. Positions are byte offsets from the start of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum InspectItem {
    /// The header of a segment.
    Segment(SegmentInfo),
    /// A frame whose header and record table are intact.
    Frame(FrameInfo),
    /// Bytes that could not be decoded.
    Corruption {
        /// The position of the corruption.
        position: u64,
        /// A description of the expected contents.
        expected: String,
        /// A description of the actual contents.
        found: String,
        /// The position of the next valid frame, if any.
        next_valid: Option<u64>,
    },
    /// Bytes after the last frame.
    Unused {
        /// The start of the unused range.
        position: u64,
        /// The length of the range, in bytes.
        bytes: u64,
        /// The length of the range without trailing zeros.
        written: u64,
    },
    /// The header of an index.
    Index(IndexInfo),
    /// One stream in an index.
    IndexStream {
        /// The stream.
        stream: StreamId,
        /// The stream's first log offset in the segment.
        first_log_offset: LogOffset,
        /// The positions of the stream's frames in the segment.
        frames: Vec<u64>,
    },
    /// The header of a checkpoint.
    Checkpoint(CheckpointInfo),
    /// A cursor, purge, fork, freed range or producer entry in a checkpoint.
    CheckpointControl(ControlInfo),
    /// The first SeqId of a segment listed in a checkpoint.
    CheckpointSegment(SeqId),
    /// One stream in a checkpoint.
    CheckpointStream(StreamStats),
    /// A file of any other kind, such as a quarantined tail, the lock file or a spare segment.
    Other {
        /// The file size, in bytes.
        bytes: u64,
        /// The file size without trailing zeros.
        written: u64,
        /// The first 64 bytes of the file, or fewer if it is shorter.
        preview: Bytes,
    },
}

/// The header of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SegmentInfo {
    /// The ID of the log.
    pub log_id: LogId,
    /// The lowest SeqId that the segment can hold.
    pub first_seq_id: SeqId,
    /// The highest SeqId that was durable when the segment was added to the log.
    pub durable_upto: SeqId,
    /// The creation time, in microseconds since the Unix epoch.
    pub unix_micros: i64,
    /// The seed of the segment's checksums.
    pub salt: u32,
    /// Whether repair or compaction rewrote the segment without some of its records.
    pub rewritten: bool,
    /// Whether compaction rewrote the segment, omitting purged records and checkpointed control records.
    pub compacted: bool,
    /// Whether the file was reused, in which case old data may follow the last frame.
    pub recycled: bool,
    /// In a rewritten segment, the SeqId after its last one.
    pub end_seq_id: Option<SeqId>,
    /// The file size, in bytes.
    pub file_bytes: u64,
}

/// The kind of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum FrameKind {
    /// Records of one stream.
    Batch,
    /// An empty frame that marks all earlier frames as durable.
    Witness,
    /// Control records, such as cursor updates and purges.
    Control,
}

/// The header and contents of a frame.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FrameInfo {
    /// The byte offset of the frame in the file.
    pub position: u64,
    /// The length of the frame, in bytes.
    pub bytes: u64,
    /// The kind of frame.
    pub kind: FrameKind,
    /// The stream of a batch.
    pub stream: StreamId,
    /// The SeqId of the first record or, for a witness frame, of the next record.
    pub first_seq_id: SeqId,
    /// The log offset of the first record.
    pub first_log_offset: LogOffset,
    /// The highest SeqId that was durable when the frame was written.
    pub durable_upto: SeqId,
    /// Whether readers could treat the frame as committed without waiting for a sync.
    pub committed_when_written: bool,
    /// The append time, in microseconds since the Unix epoch.
    pub unix_micros: i64,
    /// The length of each record, in bytes.
    pub record_bytes: Vec<u32>,
    /// The producer of the batch, if the frame has an intact producer sequence.
    pub producer: Option<ProducerInfo>,
    /// The control records that could be decoded.
    pub controls: Vec<(SeqId, ControlInfo)>,
    /// The records that failed validation.
    pub corrupt_records: Vec<CorruptRecord>,
    /// The corruption in the producer sequence, if any.
    pub corrupt_producer_sequence: Option<CorruptRecord>,
}

/// A record that failed validation.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CorruptRecord {
    /// The zero-based index in the frame. For the producer sequence, this equals the record count.
    pub index: u32,
    /// The byte offset of the record in the file.
    pub position: u64,
    /// A description of the expected contents.
    pub expected: String,
    /// A description of the actual contents.
    pub found: String,
}

/// The header of an index.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct IndexInfo {
    /// The ID of the log.
    pub log_id: LogId,
    /// The first SeqId of the indexed segment.
    pub first_seq_id: SeqId,
    /// The SeqId after the last one in the segment.
    pub end_seq_id: SeqId,
    /// The byte offset at which the segment's frames end.
    pub data_end: u64,
    /// The segment's salt.
    pub salt: u32,
    /// The number of streams in the index.
    pub streams: u64,
}

/// The header of a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckpointInfo {
    /// The ID of the log.
    pub log_id: LogId,
    /// The checkpoint's sequence number, starting at 1.
    pub generation: u64,
    /// The next SeqId to be assigned. All earlier SeqIds were durable.
    pub next_seq_id: SeqId,
    /// The first SeqId of the segment in which recovery starts.
    pub scan_segment: SeqId,
    /// The byte offset in that segment at which recovery starts.
    pub scan_position: u64,
    /// The time of the newest batch, in microseconds since the Unix epoch.
    pub unix_micros: i64,
    /// Whether the checkpoint was written by a clean shutdown.
    pub clean: bool,
    /// The number of streams.
    pub streams: u64,
    /// The number of deleted streams, which `streams` does not include.
    pub tombstones: u64,
    /// The number of cursor, attribute, purge, fork, freed range and producer entries.
    pub controls: u64,
}

/// A decoded control record, which describes a change to the log's metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ControlInfo {
    /// A cursor was created or advanced.
    Advanced(Cursor),
    /// A stream was given a name.
    Named {
        /// The stream.
        stream: StreamId,
        /// The stream's name.
        name: String,
    },
    /// An attribute was set or removed.
    Attribute {
        /// The stream.
        stream: StreamId,
        /// The attribute's key.
        key: String,
        /// The new value, or `None` if the attribute was removed.
        value: Option<Vec<u8>>,
    },
    /// A cursor was rolled back.
    RolledBack(Cursor),
    /// A cursor was dropped.
    Dropped {
        /// The cursor's stream.
        stream: StreamId,
        /// The cursor's name.
        name: String,
    },
    /// A stream was purged.
    Purged {
        /// The stream.
        stream: StreamId,
        /// The last purged position.
        upto: PurgePoint,
    },
    /// A stream was deleted: purged, and its cursors, attributes and name removed. In a checkpoint, this is
    /// its tombstone.
    Deleted {
        /// The stream.
        stream: StreamId,
        /// The last deleted position.
        upto: PurgePoint,
    },
    /// The segments that held these SeqIds were freed.
    Freed(RangeInclusive<SeqId>),
    /// A stream was forked, and shares a prefix of another stream's records.
    Forked {
        /// The new stream.
        stream: StreamId,
        /// In a frame, the stream that was forked. In a checkpoint, the stream that stores the records.
        source: StreamId,
        /// The SeqId of the last shared record.
        seq_id: SeqId,
        /// The log offset of the last shared record.
        log_offset: LogOffset,
    },
    /// The last batch of an idempotent producer. Appears only in checkpoints.
    Produced {
        /// The producer and the batch's sequence number.
        producer: ProducerInfo,
        /// The stream that the batch was appended to.
        stream: StreamId,
        /// The SeqId of the first record.
        first_seq_id: SeqId,
        /// The log offset of the first record.
        first_log_offset: LogOffset,
        /// The number of records.
        records: u32,
    },
}

/// The producer that appended a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ProducerInfo {
    /// The producer's ID.
    pub producer: ProducerId,
    /// The sequence number that the producer gave the batch.
    pub sequence: u64,
}

impl ProducerInfo {
    fn new(id: &ProducerSequence) -> Self {
        ProducerInfo { producer: id.producer, sequence: id.sequence }
    }
}

impl ControlInfo {
    fn new(control: &Control) -> Self {
        let cursor = |stream: &StreamId, name: &str, to: &Point| Cursor::from_point(*stream, name, *to);
        let point = |upto: &Point| PurgePoint::from_point(*upto);
        match control {
            Control::Attribute { stream, key, value: Some(name) } if key == NAME_KEY => {
                ControlInfo::Named { stream: *stream, name: String::from_utf8_lossy(name).into_owned() }
            }
            Control::Attribute { stream, key, value } => ControlInfo::Attribute {
                stream: *stream,
                key: key.clone(),
                value: value.as_deref().map(Vec::from),
            },
            Control::Advance { stream, name, to, .. } => ControlInfo::Advanced(cursor(stream, name, to)),
            Control::Rollback { stream, name, to, .. } => ControlInfo::RolledBack(cursor(stream, name, to)),
            Control::Drop { stream, name } => ControlInfo::Dropped { stream: *stream, name: name.clone() },
            Control::Purge { stream, upto } => ControlInfo::Purged { stream: *stream, upto: point(upto) },
            Control::Delete { stream, upto } => ControlInfo::Deleted { stream: *stream, upto: point(upto) },
            Control::Freed { first, end } => ControlInfo::Freed(SeqId(*first)..=SeqId(end.saturating_sub(1))),
            Control::Fork(fork) => ControlInfo::Forked {
                stream: fork.stream,
                source: fork.source,
                seq_id: SeqId(fork.upto.seq),
                log_offset: LogOffset(fork.upto.log_offset),
            },
            Control::Produced(entry) => ControlInfo::Produced {
                producer: ProducerInfo::new(&entry.id),
                stream: entry.stream,
                first_seq_id: SeqId(entry.first_seq),
                first_log_offset: LogOffset(entry.first_log_offset),
                records: entry.count,
            },
        }
    }
}

impl fmt::Display for ProducerInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "batch {} of producer {}", self.sequence, self.producer)
    }
}

impl fmt::Display for ControlInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let position =
            |seq_id: &SeqId, log_offset: &LogOffset| format!("SeqId {seq_id} (log offset {log_offset})");
        match self {
            ControlInfo::Advanced(Cursor { stream, name, seq_id, log_offset }) => {
                write!(f, "cursor {name:?} of stream {stream} at {}", position(seq_id, log_offset))
            }
            ControlInfo::Named { stream, name } => write!(f, "stream {stream} named {name:?}"),
            ControlInfo::Attribute { stream, key, value: Some(value) } => {
                write!(f, "attribute {key:?} of stream {stream} set to \"{}\"", value.escape_ascii())
            }
            ControlInfo::Attribute { stream, key, value: None } => {
                write!(f, "attribute {key:?} of stream {stream} removed")
            }
            ControlInfo::RolledBack(Cursor { stream, name, seq_id, log_offset }) => {
                write!(
                    f,
                    "cursor {name:?} of stream {stream} rolled back to {}",
                    position(seq_id, log_offset)
                )
            }
            ControlInfo::Dropped { stream, name } => write!(f, "cursor {name:?} of stream {stream} dropped"),
            ControlInfo::Purged { stream, upto } => {
                write!(f, "stream {stream} purged up to {}", position(&upto.seq_id, &upto.log_offset))
            }
            ControlInfo::Deleted { stream, upto } => {
                write!(f, "stream {stream} deleted up to {}", position(&upto.seq_id, &upto.log_offset))
            }
            ControlInfo::Forked { stream, source, seq_id, log_offset } => {
                write!(f, "stream {stream} forked from stream {source} at {}", position(seq_id, log_offset))
            }
            ControlInfo::Freed(freed) => write!(f, "SeqIds {} to {} freed", freed.start(), freed.end()),
            ControlInfo::Produced { producer, stream, first_seq_id, first_log_offset, records } => {
                let start = position(first_seq_id, first_log_offset);
                write!(f, "{producer}: {records} records of stream {stream} starting at {start}")
            }
        }
    }
}

type Visitor<'a> = &'a mut dyn FnMut(InspectItem) -> Result<()>;

/// Decodes the file `name` and calls `visitor` for each item, in file order.
///
/// The file type is detected from its magic bytes rather than its name, so quarantined copies work too.
///
/// # Errors
/// Returns [`Error::UnsupportedVersion`] if the file has a newer format, [`Error::Io`] if it cannot be read,
/// and any error from `visitor`. Corruption is reported as an item rather than an error.
pub fn inspect(
    storage: &dyn Storage,
    name: &str,
    visitor: &mut dyn FnMut(InspectItem) -> Result<()>,
) -> Result<()> {
    let file = file_ops::open(storage, name)?;
    let file = file.as_ref();
    let mut magic = [0; 8];
    file_ops::read(file, name, &mut magic, 0)?;
    let content = || scan::read_table(file, name, ReadMode::Positioned);
    let error = match magic {
        SEGMENT_MAGIC => match scan::read_header(file, name) {
            Ok(header) => return inspect_segment(file, name, &header, visitor),
            Err(error) => error,
        },
        INDEX_MAGIC => match Index::decode(&content()?) {
            Ok(index) => return inspect_index(&index, visitor),
            Err(error) => error.in_file(name),
        },
        CHECKPOINT_MAGIC => match Checkpoint::decode(&content()?) {
            Ok(checkpoint) => return inspect_checkpoint(&checkpoint, visitor),
            Err(error) => error.in_file(name),
        },
        _ => return inspect_other(file, name, visitor),
    };
    let Error::Corrupt(corruption) = error else { return Err(error) };
    let (position, expected, found) = (corruption.position, corruption.expected, corruption.found);
    visitor(InspectItem::Corruption { position, expected, found, next_valid: None })?;
    inspect_other(file, name, visitor)
}

fn inspect_segment(
    file: &dyn StorageFile,
    name: &str,
    header: &SegmentHeader,
    visitor: Visitor<'_>,
) -> Result<()> {
    let mut cursor = FrameCursor::new(file, name, header.salt)?;
    let size = cursor.scanner.size();
    visitor(InspectItem::Segment(SegmentInfo {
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
    // A compacted segment ends with a copy of its header.
    let footer_bytes = header_recovery::read_footer(file, name)?.map_or(0, |_| SEGMENT_HEADER_BYTES as u64);
    let size = size - footer_bytes;
    let mut expected_seq = header.base;
    // A concurrent writer may have completed a frame since the scanner buffered it.
    let reread = |cursor: &mut _, position| -> Result<bool> {
        let mut current = FrameCursor { position, ..FrameCursor::new(file, name, header.salt)? };
        let is_complete = current.scanner.frame_at(position)?.is_ok();
        if is_complete {
            *cursor = current;
        }
        Ok(is_complete)
    };
    while cursor.position < size {
        let position = cursor.position;
        match cursor.frame()? {
            Ok(frame)
                if frame.corrupt_records.iter().any(|record| !record.checksum_ok)
                    && reread(&mut cursor, position)? => {}
            Ok(frame) => {
                expected_seq = frame.header.next_seq();
                let info = frame_info(&mut cursor, frame)?;
                visitor(InspectItem::Frame(info))?;
            }
            Err(error) => {
                let next_valid =
                    cursor.scanner.next_header(position + ALIGNMENT, |_| true)?.map(|(offset, _)| offset);
                let written = cursor.scanner.torn_tail_bytes(position, expected_seq, header)?;
                if reread(&mut cursor, position)? {
                    continue;
                }
                if next_valid.is_some() || written > 0 {
                    let Mismatch { offset, expected, found } = error.mismatch();
                    visitor(InspectItem::Corruption {
                        position: position + offset,
                        expected,
                        found,
                        next_valid,
                    })?;
                }
                let Some(next) = next_valid else {
                    return visitor(InspectItem::Unused { position, bytes: size - position, written });
                };
                cursor.position = next;
            }
        }
    }
    Ok(())
}

fn frame_info(cursor: &mut FrameCursor<'_>, frame: CheckedFrame) -> Result<FrameInfo> {
    let header = frame.header;
    let content = cursor.content(&frame)?;
    let (table, _) = header.split(content);
    let record_bytes = frame::entries(table).take(header.count as usize).map(|entry| entry.len).collect();
    let producer = ProducerSequence::from_frame(&header, content).filter(|_| !frame.is_producer_corrupt());
    let producer = producer.map(|producer| ProducerInfo::new(&producer));
    let mut controls = Vec::new();
    if header.kind == Kind::Control {
        for (seq, (_, _, bytes)) in (header.first_seq..).zip(raw_records(&header, content)) {
            if let Ok(control) = Control::decode_at(bytes, seq) {
                controls.push((SeqId(seq), ControlInfo::new(&control)));
            }
        }
    }
    cursor.advance_past(&frame);
    let position = frame.position;
    let corrupt_records = frame.corrupt_records.into_iter().map(|record| {
        let Mismatch { offset, expected, found } = record.error.mismatch();
        CorruptRecord { index: record.index, position: position + offset, expected, found }
    });
    let (corrupt_records, corrupt_producer): (Vec<_>, Vec<_>) =
        corrupt_records.partition(|record| record.index < header.count);
    Ok(FrameInfo {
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
        producer,
        controls,
        corrupt_records,
        corrupt_producer_sequence: corrupt_producer.into_iter().next(),
    })
}

fn inspect_index(index: &Index, visitor: Visitor<'_>) -> Result<()> {
    visitor(InspectItem::Index(IndexInfo {
        log_id: index.identity.log_id,
        first_seq_id: SeqId(index.identity.base),
        end_seq_id: SeqId(index.identity.end),
        data_end: index.identity.data_end,
        salt: index.identity.salt,
        streams: index.runs().count() as u64,
    }))?;
    for (stream, run) in index.runs() {
        visitor(InspectItem::IndexStream {
            stream,
            first_log_offset: LogOffset(run.first_log_offset),
            frames: run.entries(0).map(IndexEntry::position).collect(),
        })?;
    }
    Ok(())
}

fn inspect_checkpoint(checkpoint: &Checkpoint, visitor: Visitor<'_>) -> Result<()> {
    let header = checkpoint.header;
    visitor(InspectItem::Checkpoint(CheckpointInfo {
        log_id: header.log_id,
        generation: header.generation,
        next_seq_id: SeqId(header.next_seq),
        scan_segment: SeqId(header.scan_base),
        scan_position: header.scan_position,
        unix_micros: header.last_micros,
        clean: header.clean,
        streams: checkpoint.streams.existing.len() as u64,
        tombstones: checkpoint.streams.tombstones.len() as u64,
        controls: (checkpoint.controls.len() + checkpoint.producers.len()) as u64,
    }))?;
    for base in checkpoint.segments() {
        visitor(InspectItem::CheckpointSegment(SeqId(base)))?;
    }
    for (stream, state) in checkpoint.streams.existing.iter() {
        visitor(InspectItem::CheckpointStream(StreamStats::from_state(stream, state)))?;
    }
    for (stream, state) in checkpoint.streams.tombstones.iter() {
        let deleted = ControlInfo::new(&Control::Delete { stream, upto: state.end() });
        visitor(InspectItem::CheckpointControl(deleted))?;
    }
    for control in &checkpoint.controls {
        visitor(InspectItem::CheckpointControl(ControlInfo::new(control)))?;
    }
    for last in checkpoint.producers.iter() {
        visitor(InspectItem::CheckpointControl(ControlInfo::new(&Control::Produced(last))))?;
    }
    Ok(())
}

/// The number of leading bytes reported for a file of unknown type.
const PREVIEW_BYTES: usize = 64;

fn inspect_other(file: &dyn StorageFile, name: &str, visitor: Visitor<'_>) -> Result<()> {
    let size = file_ops::size(file, name)?;
    let (mut preview, mut written) = (Bytes::new(), 0);
    file_ops::read_chunks(file, name, 0, size.max(DATA_START), |bytes, offset| {
        if offset == 0 {
            preview = Bytes::copy_from_slice(bytes.get(..bytes.len().min(PREVIEW_BYTES)).unwrap_or_default());
        }
        if let Some(last) = bytes.iter().rposition(|byte| *byte != 0) {
            written = offset + last as u64 + 1;
        }
        Ok(())
    })?;
    visitor(InspectItem::Other { bytes: size, written, preview })
}
