//! Writing a segment anew.

use std::sync::Arc;

use crate::error::Result;
use crate::format::DATA_START;
use crate::format::frame::{self, FrameHeader, Kind, RecordEntry};
use crate::format::segment_header::SegmentHeader;
use crate::segment::names;
use crate::segment::scan::raw_records;
use crate::storage::atomic_file::{AtomicFile, PausedFile};
use crate::storage::{Storage, StorageFile, file_ops};

/// Bytes handed to the file at once.
const BUFFER_BYTES: usize = 1 << 20;

/// A segment that gets its name once it is whole and synced.
pub(crate) struct SegmentWriter<'a> {
    storage: &'a dyn Storage,
    file: AtomicFile<'a>,
    header: SegmentHeader,
    /// Bytes of the file as it was created.
    capacity: u64,
    /// Where `pending` goes.
    position: u64,
    pending: Vec<u8>,
}

/// A segment that is written on later. Nothing removes it by itself.
#[derive(Debug)]
pub(crate) struct PausedWriter {
    file: PausedFile,
    header: SegmentHeader,
    capacity: u64,
    position: u64,
}

impl<'a> SegmentWriter<'a> {
    /// Makes what was written so far durable, so that the last sync has little to do.
    pub(crate) fn sync_chunk(&mut self) -> Result<()> {
        self.flush()?;
        self.file.sync()
    }

    /// Leaves the file as it is, with what was flushed.
    pub(crate) fn pause(self) -> PausedWriter {
        let SegmentWriter { file, header, capacity: room, position, .. } = self;
        PausedWriter { file: file.pause(), header, capacity: room, position }
    }

    pub(crate) fn resume(storage: &'a dyn Storage, paused: PausedWriter) -> Self {
        let PausedWriter { file, header, capacity: room, position } = paused;
        let file = AtomicFile::resume(storage, file);
        SegmentWriter { storage, file, header, capacity: room, position, pending: Vec::new() }
    }

    /// `room` is how much space is taken at first: as much as will be needed, if that is known.
    pub(crate) fn create(storage: &'a dyn Storage, header: &SegmentHeader, room: u64) -> Result<Self> {
        let room = room.max(DATA_START);
        let file = AtomicFile::create(storage, &names::segment(header.base), room)?;
        file.write_at(&header.encode(), 0)?;
        Ok(SegmentWriter {
            storage,
            file,
            header: *header,
            capacity: room,
            position: DATA_START,
            pending: Vec::new(),
        })
    }

    /// Adds a frame: its checksum is made for the place where it stands now.
    pub(crate) fn write_frame(
        &mut self,
        header: &FrameHeader,
        table: impl Iterator<Item = RecordEntry>,
        body: &[u8],
    ) -> Result<()> {
        let position = self.position + self.pending.len() as u64;
        header.encode_into(table, frame::seed(self.header.salt, position), &mut self.pending);
        self.pending.extend_from_slice(body);
        if self.pending.len() >= BUFFER_BYTES { self.flush() } else { Ok(()) }
    }

    /// Adds the frame `content` of another segment as it is.
    pub(crate) fn copy_frame(&mut self, header: &FrameHeader, content: &[u8]) -> Result<()> {
        let (table, body) = header.split(content);
        self.write_frame(header, frame::entries(table), body)
    }

    /// Adds the records of a frame that are `wanted`, by their number in it: the whole frame, or each unbroken
    /// run of them as a frame of its own. The note has the number after the last record, and goes with the last
    /// run. Are the others `lost`, a compacted segment says so.
    pub(crate) fn copy_records(
        &mut self,
        header: &FrameHeader,
        content: &[u8],
        wanted: impl Fn(u32) -> bool,
        lost: bool,
    ) -> Result<()> {
        if (0..header.count + u32::from(header.has_producer)).all(&wanted) {
            return self.copy_frame(header, content);
        }
        let all: Vec<(u32, RecordEntry, &[u8])> = (0..)
            .zip(raw_records(header, content))
            .map(|(number, (_, entry, bytes))| (number, entry, bytes))
            .collect();
        let (records, note) = all.split_at((header.count as usize).min(all.len()));
        let note = note.first().filter(|(number, ..)| wanted(*number));
        let last = records.iter().rev().map(|(number, ..)| *number).find(|number| wanted(*number));
        for run in records.chunk_by(|a, b| wanted(a.0) == wanted(b.0)) {
            let (Some((first, ..)), Some((end, ..))) = (run.first(), run.last()) else { continue };
            let first_seq = header.first_seq + u64::from(*first);
            if !wanted(*first) {
                if lost {
                    self.record_loss(first_seq, first_seq + run.len() as u64, header.unix_micros)?;
                }
                continue;
            }
            let note = note.filter(|_| Some(*end) == last);
            let parts = || run.iter().chain(note);
            let body: Vec<u8> = parts().flat_map(|(_, _, bytes)| bytes.iter().copied()).collect();
            // Control records have no log_offset.
            let before = if header.kind == Kind::Batch { u64::from(*first) } else { 0 };
            let part = FrameHeader {
                has_producer: note.is_some(),
                count: run.len() as u32,
                body_bytes: body.len() as u32,
                first_seq,
                first_log_offset: header.first_log_offset + before,
                ..*header
            };
            self.write_frame(&part, parts().map(|(_, entry, _)| *entry), &body)?;
        }
        Ok(())
    }

    /// Damage took the SeqIds `first..end`. In a segment that was rewritten by a repair alone, all that is missing
    /// is lost; in a compacted one, what a witness says.
    pub(crate) fn record_loss(&mut self, first: u64, end: u64, unix_micros: i64) -> Result<()> {
        if self.header.compacted && first < end {
            self.write_frame(&FrameHeader::loss(first, end, unix_micros), [].into_iter(), &[])?;
        }
        Ok(())
    }

    pub(crate) fn flush(&mut self) -> Result<()> {
        self.file.write_at(&self.pending, self.position)?;
        self.position += self.pending.len() as u64;
        self.pending.clear();
        Ok(())
    }

    /// Ends a rewritten segment with a witness of its end, then as [`finish`](Self::finish).
    pub(crate) fn close(mut self, unix_micros: i64) -> Result<()> {
        self.end(unix_micros)?;
        self.finish().map(drop)
    }

    /// As [`close`](Self::close), but the file gets its name later.
    pub(crate) fn close_uncommitted(mut self, unix_micros: i64) -> Result<AtomicFile<'a>> {
        self.end(unix_micros)?;
        self.sync().map(|(file, _)| file)
    }

    /// The header of a compacted segment follows the witness once more: without it nobody would know how many
    /// segments are in it.
    fn end(&mut self, unix_micros: i64) -> Result<()> {
        self.write_frame(&FrameHeader::witness(self.header.end, unix_micros), [].into_iter(), &[])?;
        if self.header.compacted {
            self.pending.extend_from_slice(&self.header.encode());
        }
        Ok(())
    }

    /// Makes the segment durable, then its name. Returns the file and where its frames end.
    pub(crate) fn finish(self) -> Result<(Arc<dyn StorageFile>, u64)> {
        let storage = self.storage;
        let (file, end) = self.sync()?;
        let file = file.commit_synced()?;
        file_ops::sync_directory(storage)?;
        Ok((file, end))
    }

    fn sync(mut self) -> Result<(AtomicFile<'a>, u64)> {
        self.flush()?;
        if self.position != self.capacity {
            self.file.set_len(self.position)?;
        }
        self.file.sync()?;
        Ok((self.file, self.position))
    }
}
