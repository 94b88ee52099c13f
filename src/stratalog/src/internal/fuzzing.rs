//! Decoder entry points for the fuzz targets. This module is not part of the public API.

use bytes::Bytes;

use crate::format::checkpoint::{self, Checkpoint};
use crate::format::control::Control;
use crate::format::frame::{self, FrameHeader};
use crate::format::index::Index;
use crate::format::origin::OriginFile;
use crate::format::segment_header::SegmentHeader;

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
    let runs = decoded.runs_from(0).filter_map(|run| decoded.run(&run.stream));
    let mut positions = Vec::new();
    for entries in runs.map(|run| run.frames).chain([decoded.entries()]) {
        for (entry, next) in [0, 1, 1 << 16, u64::MAX].into_iter().filter_map(|delta| entries.search(delta)) {
            positions.push(entry.position());
            positions.extend(next.map(|next| next.position()));
        }
    }
    Some(positions)
}
