//! Copies the records of adjacent sealed segments into one new segment.
//!
//! SeqIds, log offsets, timestamps, payloads and record checksums are preserved. The index leads to the live
//! frames, so the cost of a copy follows the live bytes. Each of them is verified, and corruption aborts the copy,
//! because rewriting a corrupt segment would hide the loss.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::format::DATA_START;
use crate::format::control::Point;
use crate::format::frame::{FrameHeader, Kind};
use crate::format::segment_header::SegmentHeader;
use crate::ids::StreamId;
use crate::log::files::segment_writer::SegmentWriter;
use crate::log::recovery::scan::out_of_order;
use crate::segment::scan::{BadBlocks, FrameCursor, read_header};
use crate::segment::{Batches, LiveRanges, LogFiles, Segment, check_identity};
use crate::storage::atomic_file::AtomicFile;
use crate::storage::file_ops;

/// Bytes read between syncs. One sync of a whole segment would stall appends, and so would many small ones.
const CHUNK_BYTES: u64 = 2 << 20;

/// Reading past this many dead bytes costs about as much as another read.
const MAX_GAP_BYTES: u64 = 8 << 10;

/// Selects the records to copy.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RecordFilter<'a> {
    /// Keeps everything, including control records, so that the log remains recoverable without a checkpoint.
    All,
    /// Keeps the given ranges of purged streams and all records of other streams. Control records and the
    /// producer sequences of dropped batches survive only in the checkpoints.
    Live(&'a HashMap<StreamId, LiveRanges>),
}

impl RecordFilter<'_> {
    /// Returns the parts of a segment's file that have frames to copy, or `None` if its index cannot tell.
    fn extents(&self, segment: &Segment) -> Result<Option<Vec<Range<u64>>>> {
        let RecordFilter::Live(live_ranges) = self else { return Ok(None) };
        let open = segment.open_uncached()?;
        // The index does not list the losses that a rewritten segment records.
        if open.header.rewritten || open.has_unindexed_frames()? {
            return Ok(None);
        }
        let usage =
            Batches::of(&open)?.usage(|stream| live_ranges.get(stream).cloned().unwrap_or_default())?;
        Ok(Some(usage.live_extents))
    }

    /// Returns `true` if the frame's record at `index` should be copied.
    fn keeps(&self, header: &FrameHeader, index: u64) -> bool {
        match self {
            RecordFilter::All => true,
            RecordFilter::Live(live_ranges) => live_ranges.get(&header.stream).is_none_or(|ranges| {
                ranges.contains(Point {
                    seq: header.first_seq + index,
                    log_offset: header.first_log_offset + index,
                })
            }),
        }
    }
}

/// The SeqIds `base..end` of a sealed segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentRange {
    pub(crate) base: u64,
    pub(crate) end: u64,
}

impl SegmentRange {
    pub(crate) fn of(segment: &Segment) -> Self {
        SegmentRange { base: segment.base(), end: segment.end_seq() }
    }

    pub(crate) fn overlaps(self, other: Self) -> bool {
        self.base < other.end && other.base < self.end
    }

    /// Returns the index of the segment with exactly this range, or `None` if it has been freed or merged.
    pub(crate) fn position_in(self, segments: &[Arc<Segment>]) -> Option<usize> {
        segments.binary_search_by_key(&self, |segment| SegmentRange::of(segment)).ok()
    }
}

/// Copies `sources`, which must be in order and have only freed ranges between them, into a synced temporary file.
///
/// `after_chunk` is called after each sync with the number of bytes read since the previous one. Any error,
/// such as [`Error::Corrupt`] for a corrupt source, removes the temporary file and leaves the log unchanged.
pub(crate) fn copy_segments<'a>(
    files: LogFiles<'a>,
    sources: &[Arc<Segment>],
    filter: RecordFilter<'_>,
    after_chunk: &mut dyn FnMut(u64) -> Result<()>,
) -> Result<AtomicFile<'a>> {
    let (Some(first), Some(last)) = (sources.first(), sources.last()) else {
        return Err(Error::Internal("compaction has no source segments"));
    };
    let old_header = read_header(file_ops::open(files.storage, first.name())?.as_ref(), first.name())?;
    let header = SegmentHeader {
        durable_upto: last.end_seq() - 1,
        salt: files.storage.random() as u32,
        rewritten: true,
        compacted: true,
        recycled: false,
        end: last.end_seq(),
        ..old_header
    };
    let writer = SegmentWriter::create(files.storage, &header, 0)?;
    let mut copier =
        Copier { files, filter, after_chunk, writer, last_micros: old_header.created_micros, chunk_bytes: 0 };
    sources.iter().try_for_each(|source| copier.copy_segment(source))?;
    let file = copier.writer.close_uncommitted(copier.last_micros)?;
    (copier.after_chunk)(copier.chunk_bytes)?;
    Ok(file)
}

/// Appends the frames of source segments to a new segment.
struct Copier<'a, 'b> {
    files: LogFiles<'a>,
    filter: RecordFilter<'b>,
    after_chunk: &'b mut dyn FnMut(u64) -> Result<()>,
    writer: SegmentWriter<'a>,
    /// The latest timestamp read so far.
    last_micros: i64,
    /// Bytes read since the last sync.
    chunk_bytes: u64,
}

/// A segment that is being copied.
struct Source<'a> {
    segment: &'a Segment,
    header: SegmentHeader,
    cursor: FrameCursor<'a>,
    /// The SeqId after the last frame that has been read.
    next_seq: u64,
}

impl Copier<'_, '_> {
    fn copy_segment(&mut self, segment: &Segment) -> Result<()> {
        let name = segment.name();
        let file = file_ops::open(self.files.storage, name)?;
        let header = read_header(file.as_ref(), name)?;
        check_identity(&header, self.files.log_id(header.log_id), segment.base(), name)?;
        self.last_micros = self.last_micros.max(header.created_micros);
        let cursor = FrameCursor::new(file.as_ref(), name, header.salt, BadBlocks::Fail)?;
        let mut source = Source { segment, header, cursor, next_seq: segment.base() };

        let Some(extents) = self.filter.extents(segment)? else {
            return self.copy_frames(&mut source, DATA_START..u64::MAX);
        };
        for nearby in extents.chunk_by(|a, b| b.start <= a.end + MAX_GAP_BYTES) {
            source.cursor.scanner.limit_read_ahead(nearby.last().map_or(0, |last| last.end));
            nearby.iter().try_for_each(|extent| self.copy_frames(&mut source, extent.clone()))?;
        }
        Ok(())
    }

    /// Copies the frames at the file positions `extent`. Any that are skipped to get there must be dead.
    fn copy_frames(&mut self, source: &mut Source<'_>, extent: Range<u64>) -> Result<()> {
        let Source { segment, header, cursor, next_seq } = source;
        let mut follows_dead_frames = extent.start > cursor.position;
        cursor.position = extent.start;
        while cursor.position < extent.end && *next_seq < segment.end_seq() {
            if self.chunk_bytes >= CHUNK_BYTES {
                self.writer.sync_chunk()?;
                (self.after_chunk)(std::mem::take(&mut self.chunk_bytes))?;
            }
            let position = cursor.position;
            let mut frame = cursor.frame()?.map_err(|error| error.in_file(segment.name(), position))?;
            if let Some(record) = frame.corrupt_records.drain(..).next() {
                return Err(record.error.in_file(segment.name(), position));
            }
            let first_seq = frame.header.first_seq;
            if header.compacted && first_seq >= segment.end_seq() {
                // The segment ends here, although the file goes on after an interrupted merge. A loss marker has
                // the SeqId that follows the lost ones, so it can still describe the end of this segment.
                self.writer.record_loss(frame.header.lost_from(), segment.end_seq(), self.last_micros)?;
                break;
            }
            if std::mem::take(&mut follows_dead_frames) {
                *next_seq = first_seq.max(*next_seq);
            }
            if frame.header.next_seq() > segment.end_seq()
                || first_seq < *next_seq
                || (first_seq > *next_seq && !header.rewritten)
            {
                return Err(out_of_order(*next_seq, first_seq).in_file(segment.name(), position));
            }
            // Preserve gaps left by a repair, so that readers still report those records as lost.
            let lost_from = if header.compacted { frame.header.lost_from() } else { *next_seq };
            self.writer.record_loss(lost_from, first_seq, self.last_micros)?;
            let keeps = |index: u32| self.filter.keeps(&frame.header, u64::from(index));
            match (frame.header.kind, self.filter) {
                (Kind::Batch, _) | (Kind::Control | Kind::Skip, RecordFilter::All) => {
                    self.writer.copy_records(&frame.header, cursor.content(&frame)?, keeps, false)?;
                }
                (Kind::Control | Kind::Skip, RecordFilter::Live(_)) | (Kind::Witness, _) => {}
            }
            cursor.advance_past(&frame);
            *next_seq = frame.header.next_seq();
            self.last_micros = self.last_micros.max(frame.header.unix_micros);
            self.chunk_bytes += frame.header.frame_bytes();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::OnceLock;

    use super::*;
    use crate::log::Log;
    use crate::segment::{LogContext, names};
    use crate::storage::{MemoryStorage, Storage};
    use crate::{Batch, Maintenance, Options, ReadMode, Record, StreamId, check};

    const STREAMS: [StreamId; 3] = [StreamId::from_u128(1), StreamId::from_u128(2), StreamId::from_u128(3)];

    fn open(storage: &MemoryStorage) -> Log {
        let options = Options::new().segment_bytes(64 << 10).maintenance(Maintenance::Caller);
        options.open_storage(Arc::new(storage.clone())).unwrap()
    }

    /// Writes a log in eight sessions and returns it with the segments that precede both checkpoints.
    fn build_log(purged: bool) -> (MemoryStorage, Vec<Arc<Segment>>) {
        let storage = MemoryStorage::new();
        for session in 0..8 {
            let log = open(&storage);
            for stream in STREAMS {
                let mut batch = Batch::new();
                (0..3).for_each(|index| batch.push(format!("{session} {stream} {index}").as_bytes()));
                log.stream(stream).append(&batch).unwrap();
            }
            if session == 6 && purged {
                // This purge point is in the middle of a batch.
                let seq_id_at =
                    |offset| log.stream(STREAMS[0]).record(crate::LogOffset(offset)).unwrap().unwrap().seq_id;
                log.stream(STREAMS[0]).purge(seq_id_at(8)).unwrap();
                log.stream(STREAMS[1]).delete().unwrap();
            }
            log.close().unwrap();
        }
        let mut bases: Vec<u64> =
            storage.list().unwrap().iter().filter_map(|entry| parse_base(&entry.name)).collect();
        bases.sort_unstable();
        let context = LogContext::new(Arc::new(storage.clone()), None, ReadMode::Positioned);
        let sealed =
            bases.array_windows().map(|[base, end]| Arc::new(Segment::sealed(&context, *base, *end)));
        (storage, sealed.take(5).collect())
    }

    fn parse_base(name: &str) -> Option<u64> {
        match names::parse(name) {
            names::FileKind::Segment(base) => Some(base),
            _ => None,
        }
    }

    fn read_streams(log: &Log) -> Vec<Vec<Record>> {
        let read = |stream| log.stream(stream).read(..).unwrap().map(Result::unwrap).collect();
        STREAMS.into_iter().map(read).collect()
    }

    fn live_ranges(log: &Log) -> HashMap<StreamId, LiveRanges> {
        log.engine.metadata.read().all_live_ranges().collect()
    }

    fn assert_clean(storage: &MemoryStorage, context: &str) {
        let report = check::verify_storage(storage, &mut |_| {}).unwrap();
        assert!(report.is_clean(), "{context}: {:?}", report.findings);
    }

    /// A crash after the rename can leave any subset of the other source segments behind.
    #[test]
    fn leftover_sources_do_not_change_log_contents() {
        for with_purge in [false, true] {
            let (storage, sources) = build_log(with_purge);
            let before = open(&storage.copy().unwrap());
            let expected = read_streams(&before);
            let live_ranges = live_ranges(&before);
            let filter = if with_purge { RecordFilter::Live(&live_ranges) } else { RecordFilter::All };
            let log_id = OnceLock::new();
            let merged =
                copy_segments(LogFiles::new(&storage, &log_id), &sources, filter, &mut |_| Ok(())).unwrap();
            merged.commit_synced().unwrap();
            let remaining = &sources[1..];
            for leftovers in 0..1u32 << remaining.len() {
                let crashed = storage.copy().unwrap();
                let removed = remaining.iter().enumerate().filter(|(index, _)| leftovers & (1 << index) == 0);
                removed.for_each(|(_, source)| crashed.remove(source.name()).unwrap());
                let context = format!("purged: {with_purge}, leftovers: {leftovers:04b}");
                assert_clean(&crashed, &context);
                let reader = Options::new().open_storage_read_only(Arc::new(crashed.clone())).unwrap();
                assert_eq!(read_streams(&reader), expected, "{context}");
                let log = open(&crashed);
                assert_eq!(read_streams(&log), expected, "{context}");
                log.stream(STREAMS[2]).append(Batch::one(b"after")).unwrap();
                log.close().unwrap();
                assert_clean(&crashed, &context);
            }
        }
    }

    #[test]
    fn corrupt_segment_is_not_rewritten() {
        let (storage, sources) = build_log(false);
        let file = storage.open(sources[1].name(), crate::storage::Access::Write).unwrap();
        file.write_at(b"!", file.size().unwrap() - 80).unwrap();
        let log_id = OnceLock::new();
        let result =
            copy_segments(LogFiles::new(&storage, &log_id), &sources, RecordFilter::All, &mut |_| Ok(()));
        assert!(result.err().unwrap().is_corruption());
        assert!(storage.list().unwrap().iter().all(|entry| !entry.name.ends_with(".tmp")));
    }

    #[test]
    fn purged_payloads_are_absent_from_new_file() {
        let (storage, sources) = build_log(true);
        let live_ranges = live_ranges(&open(&storage.copy().unwrap()));
        let filter = RecordFilter::Live(&live_ranges);
        let log_id = OnceLock::new();
        let merged =
            copy_segments(LogFiles::new(&storage, &log_id), &sources, filter, &mut |_| Ok(())).unwrap();
        let file = merged.commit_synced().unwrap();
        let mut bytes = vec![0; file.size().unwrap() as usize];
        file.read_at(&mut bytes, 0).unwrap();
        let contains = |text: String| bytes.windows(text.len()).any(|window| window == text.as_bytes());
        assert!(!contains(format!("0 {} 0", STREAMS[0])) && !contains(format!("2 {} 1", STREAMS[0])));
        assert!(contains(format!("2 {} 2", STREAMS[0])) && contains(format!("0 {} 0", STREAMS[2])));
        assert!((0..5).all(|session| !contains(format!("{session} {} 0", STREAMS[1]))));
    }
}
