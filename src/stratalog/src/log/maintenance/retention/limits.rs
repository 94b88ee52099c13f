//! What is beyond the limits: an age, or a number of bytes.

use super::oldest::Oldest;
use super::stream_sizes::StreamSizes;
use crate::error::Result;
use crate::log::metadata::forks::Part;
use crate::log::reader::by_time::{first_batch_since, readable};
use crate::options::Retention;

impl Oldest<'_> {
    /// Purges what a retention does not keep. Without `live`, only what is too old. False if something is left to be
    /// done.
    pub(super) fn apply(&mut self, retention: &Retention, live: Option<&mut StreamSizes>) -> Result<bool> {
        let mut whole = true;
        if let Some(age) = retention.max_age {
            let age = i64::try_from(age.as_micros()).unwrap_or(i64::MAX);
            let oldest = self.log.core.storage().unix_micros().saturating_sub(age);
            let newest = self.log.core.watermarks.committed();
            let end = first_batch_since(self.log, oldest)?.unwrap_or(newest + 1);
            whole = self.find_before(end)?;
        }
        if let Some(sizes) = live {
            if let Some(limit) = retention.max_stream_bytes {
                whole &= self.count(sizes)?;
                self.find_streams(sizes, limit)?;
            }
            if let Some(limit) = retention.max_log_bytes {
                whole &= self.find_bytes(limit)?;
            }
        }
        Ok(self.purge()? && whole)
    }

    /// Brings `sizes` up to date. Returns `false` if the round ended first, which leaves the sizes too low.
    fn count(&self, sizes: &mut StreamSizes) -> Result<bool> {
        let first_live = |stream: &[u8; 16]| self.log.core.metadata.read().wanted(stream).first_live(1);
        let segments = self.log.core.snapshot();
        let mut whole = true;
        for segment in segments.iter() {
            if segment.is_empty() || sizes.has_counted(segment) {
                continue;
            }
            let counted = segment.look().and_then(|open| sizes.count(&open, first_live));
            readable(self.log, segment, counted.map(Some))?;
            if (self.is_enough)() {
                whole = false;
                break;
            }
        }
        sizes.prune(first_live);
        Ok(whole)
    }

    /// Marks the oldest records of each stream that exceeds `limit` bytes, including those it inherited.
    fn find_streams(&mut self, sizes: &StreamSizes, limit: u64) -> Result<()> {
        let metadata = &self.log.core.metadata;
        let forks: Vec<_> = metadata.read().forks().ends().map(|(fork, _)| fork).collect();
        for stream in sizes.larger_than(limit).chain(forks) {
            let state = metadata.read();
            let purged = state.purged(&stream).unwrap_or_default().log_offset;
            let parts = [state.forks().parts(&stream), &[Part::own(stream)]].concat();
            drop(state);
            if let Some(last) = sizes.cutoff(&parts, purged, limit, |seq| self.tail_bytes(seq, purged + 1))? {
                self.add(stream, last);
            }
        }
        Ok(())
    }

    /// Returns the size of the batch that contains SeqId `seq`, from `log_offset` on.
    fn tail_bytes(&self, seq: u64, log_offset: u64) -> Result<u64> {
        let segments = self.log.core.snapshot();
        let Some(segment) = segments.iter().find(|segment| segment.base() <= seq && seq < segment.end_seq())
        else {
            return Ok(0);
        };
        let bytes = segment.look().and_then(|open| open.batch_tail_bytes(seq, log_offset));
        Ok(readable(self.log, segment, bytes.map(Some))?.unwrap_or(0))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::log::Log;
    use crate::log::maintenance::retention::oldest::{Beyond, Dropped};
    use crate::storage::MemoryStorage;
    use crate::{Batch, Maintenance, Options, SeqId, StreamId};

    fn filled() -> Log {
        let options = Options::new().segment_bytes(64 << 10).maintenance(Maintenance::Caller);
        let log = options.open_storage(Arc::new(MemoryStorage::new())).unwrap();
        for n in 0..400 {
            log.append(StreamId::from_u128(n % 7), &Batch::one(&[7; 2_000])).unwrap();
        }
        log.advance_cursor(StreamId::from_u128(3), "slow", SeqId(4)).unwrap();
        log
    }

    /// What is left, and how many rounds it took.
    fn drop_beyond(retention: &Retention, has_time: bool) -> (usize, u32) {
        let log = filled();
        let (mut live, mut beyond, mut rounds) = (StreamSizes::new(&[*retention]), Beyond::default(), 1);
        let mut round = || {
            let mut oldest = Oldest {
                log: log.state(),
                past_cursors: false,
                only: None,
                beyond: &mut beyond,
                is_enough: &|| !has_time,
                dropped: Dropped::default(),
            };
            oldest.apply(retention, Some(&mut live)).unwrap()
        };
        while !round() {
            rounds += 1;
            assert!(rounds < 1_000, "it never ends");
        }
        (log.reader(..).unwrap().count(), rounds)
    }

    #[test]
    fn rounds_without_time_get_as_far_as_one_that_has_it() {
        // Stream 3 has 57 records, of which one was applied. 42 of the held ones are older than the newest 98 of all.
        let of_all = (Retention::new().max_log_bytes(200_000), 42 + 98);
        let of_each = (Retention::new().max_stream_bytes(40_000), 56 + 6 * 19);
        for (retention, due) in [of_all, of_each] {
            for has_time in [true, false] {
                let (left, rounds) = drop_beyond(&retention, has_time);
                assert!((due - 8..=due).contains(&left), "{left} of {due}, {retention:?}");
                assert_eq!(rounds == 1, has_time, "{rounds}");
            }
        }
    }
}
