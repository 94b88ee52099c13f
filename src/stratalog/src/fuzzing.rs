//! Decoder entry points for the fuzz targets. This module is not part of the public API.

use byteorder::{ByteOrder, LittleEndian};
use bytes::Bytes;

use crate::format::checkpoint::{self, Checkpoint};
use crate::format::control::Control;
use crate::format::frame::{self, FrameHeader};
use crate::format::index::Index;
use crate::format::origin::OriginFile;
use crate::format::segment_header::{self, SegmentHeader};
use crate::format::{self, DATA_START, FRAME_HEADER_BYTES, RECORD_ENTRY_BYTES, SEGMENT_HEADER_BYTES};

/// Decodes and re-encodes the frame at the start of `bytes`. Returns `None` if it is invalid.
#[must_use]
pub fn frame(bytes: &[u8], salt: u32, position: u64) -> Option<Vec<u8>> {
    let seed = frame::seed(salt, position);
    let header = FrameHeader::peek(bytes, bytes.len() as u64).ok()?;
    header.verify(bytes, seed).ok()?;
    let (table, rest) = header.split(bytes);
    let body = rest.get(..header.body_bytes as usize)?;
    frame::verify_body(table, body).ok()?;
    let mut out = Vec::new();
    header.encode_into(frame::entries(table), header.producer(bytes), seed, &mut out);
    out.extend_from_slice(body);
    Some(out)
}

/// Decodes and re-encodes a segment header.
#[must_use]
pub fn segment_header(bytes: &[u8]) -> Option<Vec<u8>> {
    SegmentHeader::decode(bytes).ok().map(|header| header.encode().to_vec())
}

/// Decodes and re-encodes an origin file.
#[must_use]
pub fn origin(bytes: &[u8]) -> Option<Vec<u8>> {
    OriginFile::decode(bytes).ok().map(|origin| origin.encode().to_vec())
}

/// Decodes and re-encodes a checkpoint.
#[must_use]
pub fn checkpoint(bytes: &[u8]) -> Option<Vec<u8>> {
    let decoded = Checkpoint::decode(&Bytes::copy_from_slice(bytes)).ok()?;
    for (stream, _) in decoded.streams.iter() {
        let _ = decoded.streams.find(&stream);
    }
    let segments: Vec<u64> = decoded.segments().collect();
    let mut controls = Vec::new();
    decoded.controls.iter().for_each(|control| control.encode_into(&mut controls));
    decoded.producers.iter().for_each(|entry| Control::Produced(entry).encode_into(&mut controls));
    let contents = checkpoint::Contents {
        streams: decoded.streams.existing.iter().collect(),
        tombstones: decoded.streams.tombstones.iter().collect(),
        controls,
    };
    Some(checkpoint::encode(&decoded.header, &segments, &contents))
}

/// Decodes and re-encodes a sequence of control records.
#[must_use]
pub fn controls(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    Control::decode_all(bytes).ok()?.iter().for_each(|control| control.encode_into(&mut out));
    Some(out)
}

/// Decodes an index, runs each kind of lookup, and returns the resulting file positions.
#[must_use]
pub fn index(bytes: &[u8]) -> Option<Vec<u64>> {
    let decoded = Index::decode(&Bytes::copy_from_slice(bytes)).ok()?;
    let mut positions = Vec::new();
    for delta in [0, 1, 1 << 16, u64::MAX] {
        let entries = decoded.entry_at(delta);
        positions.extend(entries.map(|(entry, _)| entry.position()));
        positions.extend(entries.and_then(|(_, next)| next).map(|next| next.position()));
    }
    for (stream, run) in decoded.runs() {
        let _ = decoded.run(&stream);
        let matches =
            run.frame_containing(run.first_log_offset).into_iter().chain(run.frame_containing(u64::MAX));
        positions
            .extend(matches.chain([run.len()]).filter_map(|i| run.frame(i)).map(|entry| entry.position()));
    }
    Some(positions)
}

/// Recomputes the checksum of an index or checkpoint.
pub fn update_file_checksum(bytes: &mut [u8]) {
    format::update_checksum(bytes);
}

/// Recomputes the checksums of a segment, up to the first malformed frame.
pub fn update_segment_checksums(bytes: &mut [u8]) {
    let Some(header) = bytes.first_chunk_mut::<SEGMENT_HEADER_BYTES>() else { return };
    format::update_checksum(header);
    let salt = segment_header::unchecked_salt(header);
    let mut position = DATA_START;
    while let Some(rest) = bytes.get_mut(position as usize..) {
        let Some(frame_bytes) = update_frame_checksums(rest, salt, position) else { return };
        position += frame_bytes;
    }
}

/// Recomputes the checksums of the frame at the start of `bytes` and returns its length.
pub fn update_frame_checksums(bytes: &mut [u8], salt: u32, position: u64) -> Option<u64> {
    let header = FrameHeader::peek(bytes, bytes.len() as u64).ok()?;
    let (prefix, body) = bytes.split_at_mut_checked(header.body_offset())?;
    let mut rest: &[u8] = body;
    let table = prefix.get_mut(FRAME_HEADER_BYTES..frame::frame_len(header.count as usize, 0))?;
    for entry in table.as_chunks_mut::<RECORD_ENTRY_BYTES>().0 {
        let (len, checksum) = entry.split_at_mut_checked(4)?;
        let len = frame::padded(LittleEndian::read_u32(len) as usize);
        let record = rest.split_off(..len.min(rest.len()))?;
        LittleEndian::write_u32(checksum, crc32fast::hash(record));
    }
    let (checksum, covered) = prefix.split_at_mut_checked(frame::CHECKSUM_BYTES)?;
    LittleEndian::write_u32(checksum, frame::checksum(frame::seed(salt, position), covered));
    Some(header.frame_bytes())
}
