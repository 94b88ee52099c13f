//! The frames of one segment, one by one. A frame whose header is valid is seen even where some of its
//! records are damaged.

use super::scan::Scanner;
use crate::error::Result;
use crate::format::control::Control;
use crate::format::frame::{self, FrameHeader, Kind};
use crate::format::{DATA_START, Invalid};
use crate::storage::StorageFile;

pub(crate) struct FrameCursor<'a> {
    pub(crate) scanner: Scanner<'a>,
    /// Where the next frame is due.
    pub(crate) position: u64,
}

/// A frame whose header and table are as they were written.
#[derive(Debug)]
pub(crate) struct CheckedFrame {
    pub(crate) position: u64,
    pub(crate) header: FrameHeader,
    /// Its records that are damaged, or say what cannot be, ascending. The note of a frame has the number after its last record.
    pub(crate) bad: Vec<BadRecord>,
}

#[derive(Debug)]
pub(crate) struct BadRecord {
    pub(crate) number: u32,
    /// Counted from the frame's start.
    pub(crate) invalid: Invalid,
    /// Its checksum is right: a control record that says what cannot be.
    pub(crate) whole: bool,
}

impl CheckedFrame {
    pub(crate) fn is_bad(&self, number: u32) -> bool {
        self.bad.binary_search_by_key(&number, |bad| bad.number).is_ok()
    }

    /// Whether every checksum in it is right: then no crash left it so.
    pub(crate) fn is_whole(&self) -> bool {
        self.bad.iter().all(|bad| bad.whole)
    }

    /// Whether its producer's note is damaged.
    pub(crate) fn is_note_bad(&self) -> bool {
        self.is_bad(self.header.count)
    }
}

/// What a frame stores, its note included: where each begins in the frame, its entry in the table, and its
/// bytes with their padding.
pub(crate) fn stored<'a>(
    header: &FrameHeader,
    content: &'a [u8],
) -> impl Iterator<Item = (u64, frame::RecordEntry, &'a [u8])> {
    let (table, mut body) = header.split(content);
    let mut at = header.head_bytes() as u64;
    frame::entries(table).map(move |entry| {
        let len = frame::padded(entry.len as usize);
        let (bytes, rest) = body.split_at(len.min(body.len()));
        let start = at;
        at += len as u64;
        body = rest;
        (start, entry, bytes)
    })
}

impl<'a> FrameCursor<'a> {
    pub(crate) fn new(file: &'a dyn StorageFile, name: &'a str, salt: u32) -> Result<Self> {
        Ok(FrameCursor { scanner: Scanner::new(file, name, salt)?, position: DATA_START })
    }

    /// The frame at the place, or why there is none.
    pub(crate) fn frame(&mut self) -> Result<Result<CheckedFrame, Invalid>> {
        let position = self.position;
        let header = match self.scanner.head_at(position)? {
            Ok(header) => header,
            Err(invalid) => return Ok(Err(invalid)),
        };
        let content = self.scanner.bytes(position, header.frame_bytes())?;
        let bad = (0..).zip(stored(&header, content)).filter_map(|(number, (at, entry, bytes))| {
            let bad = |invalid: Invalid, whole| BadRecord { number, invalid: invalid.after(at), whole };
            match (frame::verify_record(entry, bytes), header.kind) {
                (Err(invalid), _) => Some(bad(invalid, false)),
                (Ok(()), Kind::Control) => {
                    let decoded = Control::decode_at(bytes, header.first_seq + u64::from(number));
                    decoded.err().map(|invalid| bad(invalid, true))
                }
                (Ok(()), Kind::Batch | Kind::Witness) => None,
            }
        });
        Ok(Ok(CheckedFrame { position, header, bad: bad.collect() }))
    }

    /// Goes to the next frame with a valid header that `accept` takes.
    pub(crate) fn seek(&mut self, accept: impl FnMut(&FrameHeader) -> bool) -> Result<Option<FrameHeader>> {
        let found = self.scanner.next_head(self.position, accept)?;
        Ok(found.map(|(position, header)| {
            self.position = position;
            header
        }))
    }

    /// Goes on after a frame.
    pub(crate) fn pass(&mut self, frame: &CheckedFrame) {
        self.position = frame.position + frame.header.frame_bytes();
    }

    /// The bytes of a frame.
    pub(crate) fn content(&mut self, frame: &CheckedFrame) -> Result<&[u8]> {
        self.scanner.frame_content(frame.position, &frame.header)
    }
}
