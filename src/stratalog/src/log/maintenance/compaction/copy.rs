//! Sealed neighbours, written again as one segment.
//!
//! SeqIds, log_offsets, times, records and their checksums stay. Every byte is verified on the way: a segment with
//! damage is not rewritten, because that would hide it.

use std::collections::HashMap;
use std::io::{self, ErrorKind};

use crate::error::{Error, Result};
use crate::format::DATA_START;
use crate::format::control::Point;
use crate::format::frame::{FrameHeader, Kind};
use crate::format::segment_header::SegmentHeader;
use crate::ids::StreamId;
use crate::log::files::segment_writer::{PausedWriter, SegmentWriter};
use crate::log::recovery::scan::out_of_order;
use crate::segment::scan::{FrameCursor, read_header};
use crate::segment::{LiveRanges, LogFiles, check_identity, names};
use crate::storage::atomic_file::AtomicFile;
use crate::storage::{Storage, file_ops};

/// Read at once, where nobody paces it. What was written is synced after it, so that no append waits for much.
const CHUNK_BYTES: u64 = 4 << 20;

/// What goes into the new segment.
#[derive(Debug)]
pub(crate) enum RecordFilter {
    /// Everything, control records too. So the log can be read without a checkpoint as before.
    All,
    /// What is wanted of purged streams, and all of the others. Checkpoints know the control records, and the producers
    /// of batches that go.
    Live(HashMap<StreamId, LiveRanges>),
}

impl RecordFilter {
    /// Whether record `k` of a frame is kept.
    fn keeps(&self, header: &FrameHeader, k: u64) -> bool {
        match self {
            RecordFilter::All => true,
            RecordFilter::Live(wanted) => wanted.get(&header.stream).is_none_or(|wanted| {
                wanted.contains(Point { seq: header.first_seq + k, log_offset: header.first_log_offset + k })
            }),
        }
    }
}

/// A segment that is whole, by its first SeqId and the one after its last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentRange {
    pub(crate) base: u64,
    pub(crate) end: u64,
}

/// Neighbours, oldest first, on their way into one new segment. It is copied in pieces, and may be left between them.
#[derive(Debug)]
pub(crate) struct CopyJob {
    sources: Vec<SegmentRange>,
    /// The one that is being read, by its number, and where in it.
    source: usize,
    place: Option<CopyPosition>,
    /// Of the last frame so far.
    time: i64,
    writer: PausedWriter,
}

/// Where a copy goes on in the file with this salt.
#[derive(Debug, Clone, Copy)]
struct CopyPosition {
    salt: u32,
    due: u64,
    position: u64,
}

/// What a piece led to.
pub(crate) enum CopyProgress<'a> {
    Partial(CopyJob),
    /// Durable, and to be given the name of the first source.
    Complete(AtomicFile<'a>),
}

/// Writes neighbours, oldest first, into one new segment: durable, and to be given the name of the first. An error of
/// `check_cancelled`, which is asked between pieces, ends the copy, and nothing has changed.
///
/// # Errors
/// [`Error::Corrupt`] if one of them is damaged.
pub(crate) fn copy_segments<'a>(
    files: LogFiles<'a>,
    sources: &[SegmentRange],
    kept: &RecordFilter,
    check_cancelled: &dyn Fn() -> Result<()>,
) -> Result<AtomicFile<'a>> {
    let mut copy = CopyJob::begin(files, sources)?;
    loop {
        copy = match copy.copy_chunk(files, kept, CHUNK_BYTES, &mut 0)? {
            CopyProgress::Complete(file) => return Ok(file),
            CopyProgress::Partial(rest) => rest,
        };
        if let Err(error) = check_cancelled() {
            copy.abort(files.storage);
            return Err(error);
        }
    }
}

impl CopyJob {
    /// Makes the new file.
    pub(crate) fn begin(files: LogFiles<'_>, sources: &[SegmentRange]) -> Result<CopyJob> {
        let (Some(first), Some(last)) = (sources.first(), sources.last()) else {
            return Err(Error::Internal("a compaction of no segment"));
        };
        let name = names::segment(first.base);
        let old = read_header(file_ops::open(files.storage, &name)?.as_ref(), &name)?;
        let header = SegmentHeader {
            durable_upto: last.end - 1,
            salt: files.storage.random() as u32,
            rewritten: true,
            compacted: true,
            recycled: false,
            end: last.end,
            ..old
        };
        let writer = SegmentWriter::create(files.storage, &header, 0)?.pause();
        Ok(CopyJob { sources: sources.to_vec(), source: 0, place: None, time: old.created_micros, writer })
    }

    /// Reads about `most` bytes more, and writes what is kept of them. Counts in `read` what was read. After an error
    /// the new file is gone.
    pub(crate) fn copy_chunk<'a>(
        mut self,
        files: LogFiles<'a>,
        kept: &RecordFilter,
        most: u64,
        read: &mut u64,
    ) -> Result<CopyProgress<'a>> {
        let mut writer = SegmentWriter::resume(files.storage, self.writer);
        while let Some(source) = self.sources.get(self.source).copied() {
            if *read >= most {
                writer.sync_chunk()?;
                self.writer = writer.pause();
                return Ok(CopyProgress::Partial(self));
            }
            let reading = SourceReader { files, source, kept, writer: &mut writer, time: &mut self.time };
            self.place = reading.go_on(self.place, most, read)?;
            self.source += usize::from(self.place.is_none());
        }
        writer.close_uncommitted(self.time).map(CopyProgress::Complete)
    }

    /// Removes the new file.
    pub(crate) fn abort(self, storage: &dyn Storage) {
        drop(SegmentWriter::resume(storage, self.writer));
    }
}

/// One source, as far as a piece goes.
struct SourceReader<'r, 'a> {
    files: LogFiles<'a>,
    source: SegmentRange,
    kept: &'r RecordFilter,
    writer: &'r mut SegmentWriter<'a>,
    time: &'r mut i64,
}

impl SourceReader<'_, '_> {
    /// Reads on from `place`, or from the start. Returns where to go on; `None` at the end.
    fn go_on(self, place: Option<CopyPosition>, most: u64, read: &mut u64) -> Result<Option<CopyPosition>> {
        let SourceReader { files, source, kept, writer, time } = self;
        let name = names::segment(source.base);
        let file = file_ops::open(files.storage, &name)?;
        let header = read_header(file.as_ref(), &name)?;
        check_identity(&header, files.log_id(header.log_id), source.base, &name)?;
        *time = (*time).max(header.created_micros);
        let begin = CopyPosition { salt: header.salt, due: source.base, position: DATA_START };
        let CopyPosition { salt, mut due, position } = place.unwrap_or(begin);
        if salt != header.salt {
            return Err(Error::io("find", name, io::Error::new(ErrorKind::NotFound, "replaced meanwhile")));
        }
        let mut cursor = FrameCursor::new(file.as_ref(), &name, salt)?;
        cursor.position = position;
        while due < source.end {
            let position = cursor.position;
            if *read >= most {
                return Ok(Some(CopyPosition { salt, due, position }));
            }
            let frame = cursor.frame()?.map_err(|invalid| invalid.in_file(&name, position))?;
            let FrameHeader { first_seq, unix_micros, .. } = frame.header;
            if let Some(bad) = frame.corrupt_records.into_iter().next() {
                return Err(bad.error.in_file(&name, position));
            }
            if header.compacted && first_seq >= source.end {
                // It goes on with what the next segment holds.
                break;
            }
            let next = frame.header.next_seq();
            if next > source.end || first_seq < due || (first_seq > due && !header.rewritten) {
                return Err(out_of_order(due, first_seq).in_file(&name, position));
            }
            // What a repair had lost stays lost, and said.
            let lost_from = if header.compacted { frame.header.lost_from() } else { due };
            writer.record_loss(lost_from, first_seq, *time)?;
            let keeps = |k: u32| kept.keeps(&frame.header, u64::from(k.min(frame.header.count - 1)));
            match (frame.header.kind, kept) {
                (Kind::Batch, _) | (Kind::Control, RecordFilter::All) => {
                    let content = cursor.scanner.frame_content(position, &frame.header)?;
                    writer.copy_records(&frame.header, content, keeps, false)?;
                }
                (Kind::Control, RecordFilter::Live(_)) | (Kind::Witness, _) => {}
            }
            (due, *time) = (next, (*time).max(unix_micros));
            cursor.position = position + frame.header.frame_bytes();
            *read += frame.header.frame_bytes();
        }
        Ok(None)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::{Arc, OnceLock};

    use super::*;
    use crate::log::Log;
    use crate::storage::MemoryStorage;
    use crate::{Batch, Maintenance, Options, Record, StreamId, check};

    const STREAMS: [StreamId; 3] = [StreamId::from_u128(1), StreamId::from_u128(2), StreamId::from_u128(3)];

    fn open(storage: &MemoryStorage) -> Log {
        let options = Options::new().segment_bytes(64 << 10).maintenance(Maintenance::Caller);
        options.open_storage(Arc::new(storage.clone())).unwrap()
    }

    /// A log of eight sessions, and its segments that both checkpoints have passed.
    fn sessions(purged: bool) -> (MemoryStorage, Vec<SegmentRange>) {
        let storage = MemoryStorage::new();
        for session in 0..8 {
            let log = open(&storage);
            for stream in STREAMS {
                let mut batch = Batch::new();
                (0..3).for_each(|k| batch.push(format!("{session} {stream} {k}").as_bytes()));
                log.append(stream, &batch).unwrap();
            }
            if session == 6 && purged {
                // One ends within a batch.
                let at =
                    |offset| log.record_at(STREAMS[0], crate::LogOffset(offset)).unwrap().unwrap().seq_id;
                log.purge(STREAMS[0], at(8)).unwrap();
                log.delete_stream(STREAMS[1]).unwrap();
            }
            log.close().unwrap();
        }
        let bases: Vec<u64> = storage.list().unwrap().iter().filter_map(|entry| base(&entry.name)).collect();
        let mut bases = bases;
        bases.sort_unstable();
        let ends = bases.iter().zip(&bases[1..]).map(|(base, end)| SegmentRange { base: *base, end: *end });
        (storage, ends.take(5).collect())
    }

    fn base(name: &str) -> Option<u64> {
        match names::parse(name) {
            names::Name::Segment(base) => Some(base),
            _ => None,
        }
    }

    fn streams(log: &Log) -> Vec<Vec<Record>> {
        let read = |stream| log.stream_reader(stream, ..).unwrap().map(Result::unwrap).collect();
        STREAMS.into_iter().map(read).collect()
    }

    fn wanted(log: &Log) -> HashMap<StreamId, LiveRanges> {
        log.inner().metadata.read().all_live_ranges().collect()
    }

    fn assert_clean(storage: &MemoryStorage, when: &str) {
        let report = check::verify(storage, &mut |_| {}).unwrap();
        assert!(report.is_clean(), "{when}: {:?}", report.findings);
    }

    /// A segment ends where the next one begins, and the joined one holds what all of them hold.
    #[test]
    fn whatever_a_crash_leaves_of_joined_segments_is_the_same_log() {
        for with_purge in [false, true] {
            let (storage, sources) = sessions(with_purge);
            let before = open(&storage.copy().unwrap());
            let expected = streams(&before);
            let kept = if with_purge { RecordFilter::Live(wanted(&before)) } else { RecordFilter::All };
            let log_id = OnceLock::new();
            let joined =
                copy_segments(LogFiles::new(&storage, &log_id), &sources, &kept, &|| Ok(())).unwrap();
            joined.commit_synced().unwrap();
            let rest = &sources[1..];
            for left in 0..1u32 << rest.len() {
                let state = storage.copy().unwrap();
                let gone = rest.iter().enumerate().filter(|(k, _)| left & (1 << k) == 0);
                gone.for_each(|(_, source)| state.remove(&names::segment(source.base)).unwrap());
                let when = format!("purged: {with_purge}, left: {left:04b}");
                assert_clean(&state, &when);
                let reader = Options::new().open_storage_read_only(Arc::new(state.clone())).unwrap();
                assert_eq!(streams(&reader), expected, "{when}");
                let log = open(&state);
                assert_eq!(streams(&log), expected, "{when}");
                log.append(STREAMS[2], &Batch::one(b"after")).unwrap();
                log.close().unwrap();
                assert_clean(&state, &when);
            }
        }
    }

    #[test]
    fn a_damaged_segment_is_not_rewritten() {
        let (storage, sources) = sessions(false);
        let name = names::segment(sources[1].base);
        let file = storage.open(&name, crate::storage::Access::Write).unwrap();
        file.write_at(b"!", file.size().unwrap() - 80).unwrap();
        let log_id = OnceLock::new();
        let outcome =
            copy_segments(LogFiles::new(&storage, &log_id), &sources, &RecordFilter::All, &|| Ok(()));
        assert!(outcome.err().unwrap().is_corruption());
        assert!(storage.list().unwrap().iter().all(|entry| !entry.name.ends_with(".tmp")));
    }

    #[test]
    fn what_was_purged_is_in_no_byte_of_the_new_segment() {
        let (storage, sources) = sessions(true);
        let kept = RecordFilter::Live(wanted(&open(&storage.copy().unwrap())));
        let log_id = OnceLock::new();
        let joined = copy_segments(LogFiles::new(&storage, &log_id), &sources, &kept, &|| Ok(())).unwrap();
        let file = joined.commit_synced().unwrap();
        let mut bytes = vec![0; file.size().unwrap() as usize];
        file.read_at(&mut bytes, 0).unwrap();
        let holds = |text: String| bytes.windows(text.len()).any(|window| window == text.as_bytes());
        assert!(!holds(format!("0 {} 0", STREAMS[0])) && !holds(format!("2 {} 1", STREAMS[0])));
        assert!(holds(format!("2 {} 2", STREAMS[0])) && holds(format!("0 {} 0", STREAMS[2])));
        assert!((0..5).all(|session| !holds(format!("{session} {} 0", STREAMS[1]))));
    }
}
