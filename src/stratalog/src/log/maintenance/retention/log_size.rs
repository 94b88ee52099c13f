//! Size accounting for [`Retention::max_log_bytes`](crate::Retention::max_log_bytes).
//!
//! A scan adds up live batches from the newest to the oldest until it reaches the limit. In this direction, data
//! that is deleted or unreadable during the scan can only make retention keep more, never less.

use std::collections::{BTreeMap, HashMap};

use crate::error::Result;
use crate::format::control::Point;
use crate::log::reader::by_time::readable;
use crate::log::state::LogState;

/// Finds the SeqId at which the newest records that fit into the limit begin.
#[derive(Debug, Default)]
pub(super) struct LogSize {
    /// Cached sizes of segments, keyed by the SeqId after the segment's last one.
    segments: BTreeMap<u64, SegmentSize>,
    /// The SeqId up to which each stream was purged when the cache was last validated.
    purged: HashMap<[u8; 16], u64, foldhash::fast::RandomState>,
    /// A scan that ran out of time and resumes in the next round.
    scan: Option<Scan>,
    /// Records before this SeqId exceed the limit.
    cutoff: u64,
}

#[derive(Debug, Clone, Copy)]
struct SegmentSize {
    base: u64,
    live_bytes: u64,
}

#[derive(Debug, Clone, Copy)]
struct Scan {
    /// The committed watermark when the scan began.
    committed: u64,
    /// Segments from this SeqId on have been counted.
    base: u64,
    live_bytes: u64,
}

impl LogSize {
    pub(super) fn cutoff(&self) -> u64 {
        self.cutoff
    }

    /// Advances the [`cutoff`](Self::cutoff) so that at most `limit` live bytes, or a single batch, follow it.
    ///
    /// Records up to a stream's `expired` point are waiting to be purged and do not count. Returns `false` if the
    /// cutoff is not up to date yet and another call is needed.
    pub(super) fn update(
        &mut self,
        log: &LogState,
        limit: u64,
        expired: &HashMap<[u8; 16], Point>,
        should_yield: &dyn Fn() -> bool,
    ) -> Result<bool> {
        let committed = log.core.watermarks.committed();
        // Invalidating only between scans guarantees that a scan finishes, however often streams are purged.
        let mut scan = self.scan.take().unwrap_or_else(|| {
            self.invalidate(log, expired);
            Scan { committed, base: u64::MAX, live_bytes: 0 }
        });
        let wanted = |stream: &[u8; 16]| {
            let expired = |stream: &[u8; 16]| expired.get(stream).copied().unwrap_or_default();
            log.core.metadata.read().wanted_after(stream, expired)
        };
        for segment in log.core.snapshot().iter().rev() {
            let (base, end) = (segment.base(), segment.end_seq());
            if end > scan.base || end <= self.cutoff || segment.is_empty() {
                continue;
            }
            scan.base = base;
            if let Some(cached) = self.segments.get(&end)
                && cached.base == base
                && scan.live_bytes + cached.live_bytes <= limit
            {
                scan.live_bytes += cached.live_bytes;
                continue;
            }

            let found = segment.look().and_then(|open| Ok(Some((open.live_batches(wanted)?, open))));
            // After a compaction, the file may also hold batches that have already been counted.
            if log.is_replaced(segment)? {
                continue;
            }
            let Some((batches, open)) = readable(log, segment, found)? else { continue };
            let live_bytes = batches.iter().map(|batch| batch.bytes).sum();
            self.evict(base, end - 1);
            self.segments.insert(end, SegmentSize { base, live_bytes });
            for batch in batches.iter().rev() {
                let is_newest = scan.live_bytes == 0;
                scan.live_bytes += batch.bytes;
                if scan.live_bytes > limit
                    && !is_newest
                    && let Some(last) = open.end_of_batch(&batch.stream, batch.place)?
                {
                    self.cutoff = self.cutoff.max(last.seq + 1);
                    return Ok(scan.committed == committed);
                }
            }
            if should_yield() {
                self.scan = Some(scan);
                return Ok(false);
            }
        }
        Ok(scan.committed == committed)
    }

    /// Evicts the segments that were freed, or in which records were purged or expired, since the last call.
    fn invalidate(&mut self, log: &LogState, expired: &HashMap<[u8; 16], Point>) {
        let state = log.core.metadata.read();
        self.segments.retain(|_, size| !state.is_freed(size.base));
        for (stream, point) in
            state.all_purged().chain(expired.iter().map(|(stream, point)| (*stream, *point)))
        {
            let previous = self.purged.get(&stream).copied().unwrap_or(0);
            if point.seq > previous {
                // Inherited records keep their SeqIds, so this range also covers them.
                self.evict(previous + 1, point.seq);
                self.purged.insert(stream, point.seq);
            }
        }
    }

    /// Evicts the segments that overlap the SeqIds `first..=last`.
    fn evict(&mut self, first: u64, last: u64) {
        while let Some((&end, size)) = self.segments.range(first + 1..).next()
            && size.base <= last
        {
            self.segments.remove(&end);
        }
    }
}
