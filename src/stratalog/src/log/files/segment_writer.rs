//! Writes complete segment files, for example during compaction and repair.
//!
//! A rewritten segment uses *witnesses*, frames without records, to mark its end and any lost records.

use crate::error::Result;
use crate::format::DATA_START;
use crate::format::control::ProducerSequence;
use crate::format::frame::{self, FrameHeader, Kind, RecordEntry};
use crate::format::segment_header::SegmentHeader;
use crate::log::files::WRITEBACK_BYTES;
use crate::segment::names;
use crate::segment::scan::raw_records;
use crate::storage::atomic_file::AtomicFile;
use crate::storage::{Storage, file_ops};

/// The buffer size at which frames are flushed to the file.
const BUFFER_BYTES: usize = 1 << 20;

/// Writes a segment to a temporary file, which is renamed once it is complete and synced.
pub(crate) struct SegmentWriter<'a> {
    storage: &'a dyn Storage,
    file: AtomicFile<'a>,
    header: SegmentHeader,
    /// The preallocated file size in bytes.
    capacity: u64,
    /// The file position of the first byte in `buffer`.
    position: u64,
    buffer: Vec<u8>,
}

impl<'a> SegmentWriter<'a> {
    /// Syncs the data written so far, which keeps the final sync short.
    pub(crate) fn sync_chunk(&mut self) -> Result<()> {
        self.flush()?;
        self.file.sync()
    }

    /// Creates the file and preallocates `capacity` bytes, which should be the final size if that is known.
    pub(crate) fn create(storage: &'a dyn Storage, header: &SegmentHeader, capacity: u64) -> Result<Self> {
        let capacity = capacity.max(DATA_START);
        let file = AtomicFile::create(storage, &names::segment(header.base), capacity)?;
        file.write_at(&header.encode(), 0)?;
        Ok(SegmentWriter {
            storage,
            file,
            header: *header,
            capacity,
            position: DATA_START,
            buffer: Vec::new(),
        })
    }

    /// Appends a frame without records.
    pub(crate) fn write_empty(&mut self, header: &FrameHeader) -> Result<()> {
        self.write_frame(header, [].into_iter(), None, &[])
    }

    /// Appends a frame, computing its checksum for the new position.
    fn write_frame(
        &mut self,
        header: &FrameHeader,
        table: impl Iterator<Item = RecordEntry>,
        producer: Option<ProducerSequence>,
        body: &[u8],
    ) -> Result<()> {
        let position = self.position + self.buffer.len() as u64;
        header.encode_into(table, producer, frame::seed(self.header.salt, position), &mut self.buffer);
        self.buffer.extend_from_slice(body);
        if self.buffer.len() < BUFFER_BYTES {
            return Ok(());
        }
        // Keep the disk busy while the next frames are copied. The last chunk is still incomplete.
        let chunk_start = |position| position - position % WRITEBACK_BYTES;
        let start = chunk_start(self.position);
        self.flush()?;
        self.file.start_writeback(start, chunk_start(self.position))
    }

    /// Copies a whole frame from another segment.
    pub(crate) fn copy_frame(&mut self, header: &FrameHeader, content: &[u8]) -> Result<()> {
        let (table, body) = header.split(content);
        self.write_frame(header, frame::entries(table), header.producer(content), body)
    }

    /// Copies the records of a frame whose indexes satisfy `keep`. Each contiguous run becomes one frame.
    ///
    /// The last run gets the producer sequence. If `mark_lost` is set, the omitted records are
    /// [recorded as lost](Self::record_loss).
    pub(crate) fn copy_records(
        &mut self,
        header: &FrameHeader,
        content: &[u8],
        keep: impl Fn(u32) -> bool,
        mark_lost: bool,
    ) -> Result<()> {
        if (0..header.count).all(&keep) {
            return self.copy_frame(header, content);
        }
        let records: Vec<(u32, RecordEntry, &[u8])> = (0..)
            .zip(raw_records(header, content))
            .map(|(index, (_, entry, bytes))| (index, entry, bytes))
            .collect();
        let last = (0..header.count).rfind(|index| keep(*index));
        for run in records.chunk_by(|a, b| keep(a.0) == keep(b.0)) {
            let (Some((first, ..)), Some((end, ..))) = (run.first(), run.last()) else { continue };
            let first_seq = header.first_seq + u64::from(*first);
            if !keep(*first) {
                if mark_lost {
                    self.record_loss(first_seq, first_seq + run.len() as u64, header.unix_micros)?;
                }
                continue;
            }
            let producer = header.producer(content).filter(|_| Some(*end) == last);
            let body: Vec<u8> = run.iter().flat_map(|(_, _, bytes)| bytes.iter().copied()).collect();
            // Control records have no log offset.
            let offset_delta = if header.kind == Kind::Batch { u64::from(*first) } else { 0 };
            let run_header = FrameHeader {
                has_producer: producer.is_some(),
                count: run.len() as u32,
                body_bytes: body.len() as u32,
                first_seq,
                first_log_offset: header.first_log_offset + offset_delta,
                ..*header
            };
            self.write_frame(&run_header, run.iter().map(|(_, entry, _)| *entry), producer, &body)?;
        }
        Ok(())
    }

    /// Records that the SeqIds `first..end` were lost to corruption.
    ///
    /// Only a compacted segment needs this marker, to distinguish lost records from purged ones. In any other
    /// segment, every missing record is lost.
    pub(crate) fn record_loss(&mut self, first: u64, end: u64, unix_micros: i64) -> Result<()> {
        if self.header.compacted && first < end {
            self.write_empty(&FrameHeader::loss(first, end, unix_micros))?;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        self.file.write_at(&self.buffer, self.position)?;
        self.position += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    /// Writes the trailer of a rewritten segment, then calls [`finish`](Self::finish).
    pub(crate) fn close(mut self, unix_micros: i64) -> Result<()> {
        self.write_trailer(unix_micros)?;
        self.finish().map(drop)
    }

    /// Writes the trailer and syncs the file, but leaves it to the caller to rename it.
    pub(crate) fn close_uncommitted(mut self, unix_micros: i64) -> Result<AtomicFile<'a>> {
        self.write_trailer(unix_micros)?;
        self.sync().map(|(file, _)| file)
    }

    /// Writes a witness that marks the end of the segment. A compacted segment also gets a backup of its
    /// header, which is the only record of the range of segments that it replaces.
    fn write_trailer(&mut self, unix_micros: i64) -> Result<()> {
        self.write_empty(&FrameHeader::witness(self.header.end, unix_micros))?;
        if self.header.compacted {
            self.buffer.extend_from_slice(&self.header.encode());
        }
        Ok(())
    }

    /// Syncs and durably renames the file. Returns the position at which its frames end.
    pub(crate) fn finish(self) -> Result<u64> {
        let storage = self.storage;
        let (file, end) = self.sync()?;
        file.commit_synced()?;
        file_ops::sync_directory(storage)?;
        Ok(end)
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
