//! Size accounting for [`Retention::max_stream_bytes`].

use std::collections::{HashMap, VecDeque};

use crate::error::Result;
use crate::format::control::Point;
use crate::ids::StreamId;
use crate::log::maintenance::retention::round::SkippedSegments;
use crate::log::metadata::control_state::StreamPart;
use crate::log::read::source::RecordSource;
use crate::options::Retention;
use crate::segment::{Batches, LiveRanges, Segment};

/// The granularity of the sizes, in chunks per `max_stream_bytes`.
const CHUNKS_PER_LIMIT: u64 = 32;

/// The size of each stream.
///
/// Each batch is counted once, from its segment's index. Consecutive batches of a stream are grouped into
/// chunks, which bounds the memory needed per stream.
#[derive(Debug)]
pub(super) struct StreamSizes {
    /// Only a chunk that consists of a single batch can exceed this size.
    max_chunk_bytes: u64,
    /// The chunks of each stream, oldest first.
    streams: HashMap<StreamId, VecDeque<Chunk>, foldhash::fast::RandomState>,
    /// Every batch before this SeqId has been counted.
    next_seq: u64,
}

/// Consecutive batches of one stream.
#[derive(Debug, Clone, Copy)]
struct Chunk {
    first_log_offset: u64,
    last: Point,
    bytes: u64,
}

impl StreamSizes {
    pub(super) fn new(policies: &[Retention]) -> Self {
        let limit = policies.iter().filter_map(|policy| policy.max_stream_bytes).min().unwrap_or(u64::MAX);
        StreamSizes { max_chunk_bytes: limit / CHUNKS_PER_LIMIT, streams: HashMap::default(), next_seq: 0 }
    }

    /// Counts the batches that have been appended since the last call, and forgets the purged ones.
    pub(super) fn update(&mut self, source: &RecordSource, skipped: &mut SkippedSegments) -> Result<()> {
        let live_ranges = |stream: &StreamId| source.metadata.read().live_ranges(stream);
        for segment in source.store.segments().iter().filter(|segment| !segment.is_empty()) {
            if segment.end_seq() > self.next_seq {
                skipped.check(source, segment, self.count(segment, live_ranges))?;
            }
        }
        self.prune(|stream| live_ranges(stream).first_live(1));
        Ok(())
    }

    /// Counts the live batches of `segment` that have not been counted yet. Segments must be passed in order.
    fn count(&mut self, segment: &Segment, live_ranges: impl Fn(&StreamId) -> LiveRanges) -> Result<()> {
        let open = segment.open_uncached()?;
        let next_seq = open.end_seq();
        let index = Batches::since(&open, self.next_seq)?;
        for (stream, batches) in index.by_stream() {
            // In a log with many streams, most need only one chunk.
            let chunks = self.streams.entry(stream).or_insert_with(|| VecDeque::with_capacity(1));
            let counted = chunks.back().map_or(0, |chunk| chunk.last.log_offset);
            let live = live_ranges(&stream);
            let batches = batches
                .skip_while(|batch| batch.first_log_offset <= counted || index.is_known_dead(*batch, &live));
            let batches = batches.map(|batch| Ok((batch, index.bytes(batch)?)));
            let mut batches = batches.collect::<Result<Vec<_>>>()?.into_iter().peekable();
            while let Some((first, mut bytes)) = batches.next() {
                let mut last = first;
                while let Some((batch, size)) =
                    batches.next_if(|(_, size)| bytes + size <= self.max_chunk_bytes)
                {
                    last = batch;
                    bytes += size;
                }
                let Some(last) = index.last_record(last)? else { continue };
                match chunks.back_mut().filter(|chunk| chunk.bytes + bytes <= self.max_chunk_bytes) {
                    Some(chunk) => *chunk = Chunk { last, bytes: chunk.bytes + bytes, ..*chunk },
                    None => chunks.push_back(Chunk { first_log_offset: first.first_log_offset, last, bytes }),
                }
            }
        }
        self.next_seq = next_seq;
        Ok(())
    }

    /// Drops the chunks that end before each stream's `first_live` log offset.
    fn prune(&mut self, first_live: impl Fn(&StreamId) -> u64) {
        self.streams.retain(|stream, chunks| {
            let first_live = first_live(stream);
            chunks.drain(..chunks.partition_point(|chunk| chunk.last.log_offset < first_live));
            !chunks.is_empty()
        });
    }

    /// Returns the streams whose own batches may exceed `limit` bytes.
    pub(super) fn larger_than(&self, limit: u64) -> impl Iterator<Item = StreamId> + '_ {
        self.streams
            .iter()
            .filter(move |(_, chunks)| chunks.iter().map(|chunk| chunk.bytes).sum::<u64>() > limit)
            .map(|(stream, _)| *stream)
    }

    /// Returns the last record to purge so that a stream fits into `limit` bytes. The newest chunk is always
    /// kept.
    ///
    /// The stream consists of `parts` and is already purged up to log offset `purged`. For a partly purged
    /// batch, `tail_bytes` receives its last SeqId and returns the size of the records that remain.
    pub(super) fn cutoff(
        &self,
        parts: &[StreamPart],
        purged: u64,
        limit: u64,
        mut tail_bytes: impl FnMut(u64) -> Result<u64>,
    ) -> Result<Option<Point>> {
        let newest_first = parts.iter().rev().flat_map(|part| {
            let chunks = self.streams.get(&part.stream).into_iter().flatten().rev();
            chunks
                .filter(|chunk| chunk.first_log_offset <= part.upto.log_offset)
                .map(|chunk| (chunk, part.upto))
        });
        let mut total = 0;
        for (i, (chunk, part_end)) in newest_first.enumerate() {
            let last = chunk.last.min(part_end);
            if last.log_offset <= purged {
                break;
            }
            // A small chunk that only partly belongs to the stream is ignored, because an estimate that is
            // too high would delete records from a stream that is within its limit.
            if chunk.first_log_offset > purged && last.log_offset == chunk.last.log_offset {
                total += chunk.bytes;
            } else if chunk.bytes > self.max_chunk_bytes {
                total += tail_bytes(last.seq)?;
            }
            if total > limit && i > 0 {
                return Ok(Some(last));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: StreamId = StreamId([1; 16]);
    const FORK: StreamId = StreamId([2; 16]);

    fn point_at(log_offset: u64) -> Point {
        Point { seq: log_offset * 2, log_offset }
    }

    /// Returns the cutoff for each limit. Every chunk has 10 records and 100 bytes.
    fn cutoffs<const N: usize>(parts: &[StreamPart], purged: u64, limits: [u64; N]) -> [Option<u64>; N] {
        let chunk =
            |first_log_offset| Chunk { first_log_offset, last: point_at(first_log_offset + 9), bytes: 100 };
        let mut sizes = StreamSizes::new(&[]);
        sizes.streams.insert(SOURCE, [1, 11, 21, 31].map(chunk).into());
        sizes.streams.insert(FORK, [26, 36].map(chunk).into());
        limits.map(|limit| sizes.cutoff(parts, purged, limit, |_| Ok(0)).unwrap().map(|last| last.log_offset))
    }

    #[test]
    fn cutoff_purges_only_excess_and_keeps_newest_chunk() {
        let result = cutoffs(&[StreamPart::tail(SOURCE)], 0, [400, 399, 300, 299, 1]);
        assert_eq!(result, [None, Some(10), Some(10), Some(20), Some(30)]);
    }

    #[test]
    fn cutoff_counts_inherited_chunks() {
        let parts = [StreamPart { stream: SOURCE, upto: point_at(25) }, StreamPart::tail(FORK)];
        assert_eq!(cutoffs(&parts, 5, [300, 299, 199]), [None, Some(20), Some(35)]);
    }
}
