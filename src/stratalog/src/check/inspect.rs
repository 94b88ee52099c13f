//! Decodes the structure of a single log file, for `stratalog inspect` and for tests.
//!
//! The items hold the format's own types, so they are hidden from the documentation and are not a stable API.

use crate::error::{Error, Result};
use crate::format::checkpoint::{Checkpoint, CheckpointHeader, StreamState};
use crate::format::control::{Control, ProducerSequence};
use crate::format::frame::{self, FrameHeader, Kind};
use crate::format::index::{Identity, Index, IndexEntry, Run};
use crate::format::segment_header::SegmentHeader;
use crate::format::{
    ALIGNMENT, CHECKPOINT_MAGIC, DATA_START, INDEX_MAGIC, Mismatch, SEGMENT_HEADER_BYTES, SEGMENT_MAGIC,
};
use crate::ids::StreamId;
use crate::options::ReadMode;
use crate::segment::scan::{BadBlocks, CheckedFrame, FrameCursor, raw_records};
use crate::segment::{header_recovery, scan};
use crate::storage::{Storage, StorageFile, file_ops};

/// An item reported by [`inspect`]. Positions are byte offsets from the start of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "json", derive(serde::Serialize), serde(tag = "type", rename_all = "snake_case"))]
#[allow(missing_docs, reason = "the items are described as a whole")]
pub enum InspectItem {
    Segment(SegmentHeader),
    /// A frame whose header and record table are intact.
    Frame(Frame),
    /// A control record of the preceding frame or checkpoint.
    Control(Control),
    /// A record of the preceding frame that failed validation.
    CorruptRecord {
        position: u64,
        seq: u64,
        expected: String,
        found: String,
    },
    /// Bytes that could not be decoded, and the position of the next valid frame.
    Corruption {
        position: u64,
        expected: String,
        found: String,
        next_valid: Option<u64>,
    },
    /// The bytes after the last frame. `written` is their length without trailing zeros.
    Unused {
        position: u64,
        bytes: u64,
        written: u64,
    },
    Index(Identity),
    /// One stream in an index, with the positions of its frames in the segment.
    IndexStream {
        stream: StreamId,
        first_log_offset: u64,
        frames: Vec<u64>,
    },
    Checkpoint(CheckpointHeader),
    CheckpointSegment {
        base: u64,
    },
    CheckpointStream {
        stream: StreamId,
        state: StreamState,
    },
    /// A file of any other kind, such as a quarantined tail, with its first bytes in escaped form.
    Other {
        bytes: u64,
        written: u64,
        preview: String,
    },
}

/// A frame in a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
pub struct Frame {
    /// The byte offset of the frame in the file.
    pub position: u64,
    /// The frame's header.
    pub header: FrameHeader,
    /// The producer sequence, if the frame has one.
    pub producer: Option<ProducerSequence>,
    /// The length of each record.
    pub record_bytes: Vec<u32>,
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
    let position = corruption.position;
    let expected = corruption.expected;
    let found = corruption.found;
    visitor(InspectItem::Corruption { position, expected, found, next_valid: None })?;
    inspect_other(file, name, visitor)
}

fn inspect_segment(
    file: &dyn StorageFile,
    name: &str,
    header: &SegmentHeader,
    visitor: Visitor<'_>,
) -> Result<()> {
    let mut cursor = FrameCursor::new(file, name, header.salt, BadBlocks::Corrupt)?;
    let size = cursor.scanner.size();
    visitor(InspectItem::Segment(*header))?;
    // A compacted segment ends with a copy of its header.
    let footer_bytes = header_recovery::read_footer(file, name)?.map_or(0, |_| SEGMENT_HEADER_BYTES as u64);
    let size = size - footer_bytes;
    let mut expected_seq = header.base;
    // A concurrent writer may have completed a frame since the scanner buffered it.
    let reread = |cursor: &mut _, position| -> Result<bool> {
        let mut current =
            FrameCursor { position, ..FrameCursor::new(file, name, header.salt, BadBlocks::Corrupt)? };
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
                inspect_frame(&mut cursor, frame, visitor)?;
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

fn inspect_frame(cursor: &mut FrameCursor<'_>, frame: CheckedFrame, visitor: Visitor<'_>) -> Result<()> {
    let position = frame.position;
    let header = frame.header;
    let content = cursor.content(&frame)?;
    let (table, _) = header.split(content);
    let record_bytes = frame::entries(table).map(|entry| entry.len).collect();
    let producer = header.producer(content);
    visitor(InspectItem::Frame(Frame { position, header, producer, record_bytes }))?;
    if header.kind == Kind::Control {
        for (seq, (_, _, bytes)) in (header.first_seq..).zip(raw_records(&header, content)) {
            if let Ok(control) = Control::decode_at(bytes, seq) {
                visitor(InspectItem::Control(control))?;
            }
        }
    }
    cursor.advance_past(&frame);
    frame.corrupt_records.into_iter().try_for_each(|record| {
        let Mismatch { offset, expected, found } = record.error.mismatch();
        let seq = header.first_seq + u64::from(record.index);
        visitor(InspectItem::CorruptRecord { position: position + offset, seq, expected, found })
    })
}

fn inspect_index(index: &Index, visitor: Visitor<'_>) -> Result<()> {
    visitor(InspectItem::Index(index.identity))?;
    index.runs_from(0).try_for_each(|Run { stream, first_log_offset, frames }| {
        let frames = frames.iter_from(0).map(IndexEntry::position).collect();
        visitor(InspectItem::IndexStream { stream, first_log_offset, frames })
    })
}

fn inspect_checkpoint(checkpoint: &Checkpoint, visitor: Visitor<'_>) -> Result<()> {
    visitor(InspectItem::Checkpoint(checkpoint.header))?;
    for base in checkpoint.segments() {
        visitor(InspectItem::CheckpointSegment { base })?;
    }
    for (stream, state) in checkpoint.streams.existing.iter() {
        visitor(InspectItem::CheckpointStream { stream, state })?;
    }
    let tombstones = checkpoint.streams.tombstones.iter();
    let tombstones = tombstones.map(|(stream, state)| Control::Delete { stream, upto: state.end() });
    let producers = checkpoint.producers.iter().map(Control::Produced);
    let controls = tombstones.chain(checkpoint.controls.iter().cloned()).chain(producers);
    controls.map(InspectItem::Control).try_for_each(visitor)
}

/// The number of leading bytes reported for a file of unknown type.
const PREVIEW_BYTES: usize = 64;

fn inspect_other(file: &dyn StorageFile, name: &str, visitor: Visitor<'_>) -> Result<()> {
    let size = file_ops::size(file, name)?;
    let mut preview = String::new();
    let mut written = 0;
    file_ops::read_chunks(file, name, 0, size.max(DATA_START), |bytes, offset| {
        if offset == 0 {
            preview = bytes.get(..PREVIEW_BYTES).unwrap_or(bytes).escape_ascii().to_string();
        }
        if let Some(last) = bytes.iter().rposition(|byte| *byte != 0) {
            written = offset + last as u64 + 1;
        }
        Ok(())
    })?;
    visitor(InspectItem::Other { bytes: size, written, preview })
}
