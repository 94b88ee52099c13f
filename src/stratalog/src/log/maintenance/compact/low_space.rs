//! Compaction on a volume that is full or nearly full, where a purge must free space before it returns.

use super::Compactor;
use super::report::CompactReport;
use crate::error::{Error, Result};
use crate::log::state::LogState;
use crate::options::CompactOptions;

/// A segment is rewritten if at least this fraction of it, and this many bytes, are dead.
const MIN_DEAD_SHARE: f64 = 0.1;
const MIN_DEAD_BYTES: u64 = 16 << 10;
/// One call stops after freeing the larger of these amounts, which bounds its duration on a large log.
const GOAL_BYTES: u64 = 256 << 20;
const GOAL_SEGMENTS: u64 = 6;

impl Compactor {
    /// Rewrites segments that have dead records, including the active one. The cheapest goes first, so that each
    /// copy makes space for the next.
    pub(crate) fn reclaim_now(&self, log: &LogState) -> Result<()> {
        let (core, storage) = (&log.core, log.core.storage());
        // With automatic compaction turned off, no live record is copied.
        let share = core.options.compaction.map_or(1.0, |options| options.dead_share.min(MIN_DEAD_SHARE));
        let options = CompactOptions::new().dead_share(share).dead_bytes(MIN_DEAD_BYTES);
        let check_open = || core.check_open();
        let compaction = log.compaction(&check_open);
        let mut report = CompactReport::default();
        let chosen = compaction.choose(&mut self.exclude(storage), &options, &mut report)?;
        let mut candidates = chosen.groups.concat();
        candidates.retain(|segment| segment.is_worth_it(&options));
        candidates.sort_by_key(|segment| segment.live_bytes);

        let mut work = self.exclude(storage);
        let mut freed = 0;
        for segment in candidates {
            check_open()?;
            let fits = || core.reserve.can_copy(segment.live_bytes);
            if !fits() {
                core.preallocator.discard(&mut core.preallocator.slot(), storage);
            }
            if !fits() || freed >= GOAL_BYTES.max(GOAL_SEGMENTS * core.options.segment_bytes) {
                break;
            }
            let rewritten = compaction.rewrite(&[segment], &chosen.kept, &mut work.unremoved, &mut report);
            if rewritten.as_ref().is_err_and(Error::is_out_of_space) {
                break;
            }
            if rewritten? {
                freed += segment.wasted_bytes();
            }
        }
        Ok(())
    }
}
