//! Size accounting for [`Retention::max_stream_bytes`].
//!
//! Each batch is counted once, from its segment's index. Consecutive batches of a stream are grouped into chunks
//! of at most 1/32 of the limit, which bounds the memory needed per stream.

use std::collections::{HashMap, VecDeque};

use crate::error::Result;
use crate::format::control::Point;
use crate::log::metadata::forks::Part;
use crate::options::Retention;
use crate::segment::{OpenSegment, Segment};

const CHUNKS_PER_LIMIT: u64 = 32;

/// The sizes of the batches appended to each stream.
#[derive(Debug)]
pub(super) struct StreamSizes {
    /// Only a chunk that consists of a single batch can exceed this size.
    max_chunk_bytes: u64,
    /// The chunks of each stream, oldest first.
    streams: HashMap<[u8; 16], VecDeque<Chunk>, foldhash::fast::RandomState>,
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

    pub(super) fn has_counted(&self, segment: &Segment) -> bool {
        segment.end_seq() <= self.next_seq
    }

    /// Counts the batches of `segment` that have not been counted yet. Segments must be passed in order.
    ///
    /// `first_live` returns the first log offset in a stream's frames that any stream can still read.
    pub(super) fn count(
        &mut self,
        segment: &OpenSegment,
        first_live: impl Fn(&[u8; 16]) -> u64,
    ) -> Result<()> {
        let next_seq = segment.end_seq();
        let sizes = segment.batch_sizes()?;
        for run in &sizes.runs {
            // In a log with many streams, most need only one chunk.
            let chunks = self.streams.entry(run.stream).or_insert_with(|| VecDeque::with_capacity(1));
            let offset = |delta: u32| run.first_log_offset.saturating_add(delta.into());
            let batches_up_to = |last: u64| run.frames.partition_point(|place| offset(place.delta) <= last);
            let counted = batches_up_to(chunks.back().map_or(0, |chunk| chunk.last.log_offset));
            let dead = batches_up_to(first_live(&run.stream)).saturating_sub(1);

            let batches = run.frames.iter().enumerate().skip(counted.max(dead));
            let batches = batches
                .map(|(k, place)| Ok((*place, segment.batch_bytes(&sizes, *place, run.frames.get(k + 1))?)));
            let mut batches = batches.collect::<Result<Vec<_>>>()?.into_iter().peekable();
            while let Some((first, mut bytes)) = batches.next() {
                let mut last = first;
                while let Some((place, size)) =
                    batches.next_if(|(_, size)| bytes + size <= self.max_chunk_bytes)
                {
                    (last, bytes) = (place, bytes + size);
                }
                let Some(last) = segment.end_of_batch(&run.stream, last)? else { continue };
                match chunks.back_mut().filter(|chunk| chunk.bytes + bytes <= self.max_chunk_bytes) {
                    Some(chunk) => (chunk.last, chunk.bytes) = (last, chunk.bytes + bytes),
                    None => chunks.push_back(Chunk { first_log_offset: offset(first.delta), last, bytes }),
                }
            }
        }
        self.next_seq = next_seq;
        Ok(())
    }

    /// Drops the chunks that end before each stream's `first_live` log offset.
    pub(super) fn prune(&mut self, first_live: impl Fn(&[u8; 16]) -> u64) {
        self.streams.retain(|stream, chunks| {
            let first_live = first_live(stream);
            chunks.drain(..chunks.partition_point(|chunk| chunk.last.log_offset < first_live));
            !chunks.is_empty()
        });
    }

    /// Returns the streams whose own batches may exceed `limit` bytes.
    pub(super) fn larger_than(&self, limit: u64) -> impl Iterator<Item = [u8; 16]> + '_ {
        self.streams
            .iter()
            .filter(move |(_, chunks)| chunks.iter().map(|chunk| chunk.bytes).sum::<u64>() > limit)
            .map(|(stream, _)| *stream)
    }

    /// Returns the last record to purge so that a stream fits into `limit` bytes. The newest chunk is always kept.
    ///
    /// The stream consists of `parts` and is already purged up to log offset `purged`. For a partly purged batch,
    /// `tail_bytes` receives its last SeqId and returns the size of the records that remain.
    pub(super) fn cutoff(
        &self,
        parts: &[Part],
        purged: u64,
        limit: u64,
        tail_bytes: impl Fn(u64) -> Result<u64>,
    ) -> Result<Option<Point>> {
        let newest_first = parts.iter().rev().flat_map(|part| {
            let chunks = self.streams.get(&part.stream).into_iter().flatten().rev();
            chunks
                .filter(|chunk| chunk.first_log_offset <= part.upto.log_offset)
                .map(|chunk| (chunk, part.upto))
        });
        let mut total = 0;
        for (k, (chunk, part_end)) in newest_first.enumerate() {
            let last = chunk.last.min(part_end);
            if last.log_offset <= purged {
                break;
            }
            // A small chunk that only partly belongs to the stream is ignored, because an estimate that is too
            // high would delete records from a stream that is within its limit.
            if chunk.first_log_offset > purged && last.log_offset == chunk.last.log_offset {
                total += chunk.bytes;
            } else if chunk.bytes > self.max_chunk_bytes {
                total += tail_bytes(last.seq)?;
            }
            if total > limit && k > 0 {
                return Ok(Some(last));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const SOURCE: [u8; 16] = [1; 16];
    const FORK: [u8; 16] = [2; 16];

    fn at(log_offset: u64) -> Point {
        Point { seq: log_offset * 2, log_offset }
    }

    /// Returns the cutoff for each limit. Every chunk has 10 records and 100 bytes.
    fn cutoffs<const N: usize>(parts: &[Part], purged: u64, limits: [u64; N]) -> [Option<u64>; N] {
        let chunk = |first_log_offset| Chunk { first_log_offset, last: at(first_log_offset + 9), bytes: 100 };
        let mut sizes = StreamSizes::new(&[]);
        sizes.streams.insert(SOURCE, [1, 11, 21, 31].map(chunk).into());
        sizes.streams.insert(FORK, [26, 36].map(chunk).into());
        limits.map(|limit| sizes.cutoff(parts, purged, limit, |_| Ok(0)).unwrap().map(|last| last.log_offset))
    }

    #[test]
    fn only_the_excess_is_purged_and_the_newest_chunk_is_kept() {
        let found = cutoffs(&[Part::own(SOURCE)], 0, [400, 399, 300, 299, 1]);
        assert_eq!(found, [None, Some(10), Some(10), Some(20), Some(30)]);
    }

    #[test]
    fn a_fork_counts_the_chunks_it_inherited() {
        let parts = [Part { stream: SOURCE, upto: at(25) }, Part::own(FORK)];
        assert_eq!(cutoffs(&parts, 5, [300, 299, 199]), [None, Some(20), Some(35)]);
    }
}
