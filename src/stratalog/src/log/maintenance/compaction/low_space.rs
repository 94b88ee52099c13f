//! Compaction on a nearly full volume, which runs before a purge or deletion returns.

use crate::error::Result;
use crate::log::files::SegmentStore;
use crate::log::maintenance::compaction::picker::Candidate;
use crate::log::maintenance::compaction::{Compactor, Pass, Policy};
use crate::options::CompactOptions;
use crate::segment::Segment;

/// A segment is rewritten if at least this fraction of it, and this many bytes, are dead.
const GARBAGE_RATIO: f64 = 0.1;
const GARBAGE_BYTES: u64 = 16 << 10;

/// A pass stops after freeing the larger of these amounts, which bounds its duration.
const TARGET_BYTES: u64 = 256 << 20;
const TARGET_SEGMENTS: u64 = 6;

impl Compactor {
    /// Rewrites segments that have dead records, including the active one, as far as space allows.
    pub(crate) fn reclaim_now(&self) -> Result<()> {
        // With automatic compaction turned off, no live record is copied.
        let ratio =
            self.options.compaction.map_or(1.0, |options| options.min_garbage_ratio.min(GARBAGE_RATIO));
        let options = CompactOptions::new().min_garbage_ratio(ratio).min_garbage_bytes(GARBAGE_BYTES);
        let bytes_to_free = TARGET_BYTES.max(TARGET_SEGMENTS * self.options.segment_bytes);
        let mut pass = Pass::new(self, options, LowSpace { store: &self.store, bytes_to_free });
        let plan = pass.plan()?;
        match pass.execute(&plan) {
            Err(error) if error.is_out_of_space() => Ok(()),
            result => result.map(drop),
        }
    }
}

/// Rewrites one segment at a time. The cheapest goes first, so that each copy makes space for the next.
struct LowSpace<'a> {
    store: &'a SegmentStore,
    bytes_to_free: u64,
}

impl Policy for LowSpace<'_> {
    const IS_FOREGROUND: bool = true;

    fn pick(&mut self, candidates: &[Candidate], options: &CompactOptions) -> Vec<Vec<Candidate>> {
        let mut picked: Vec<_> =
            candidates.iter().filter(|segment| segment.should_rewrite(options)).collect();
        picked.sort_by_key(|segment| segment.live_bytes);
        picked.into_iter().map(|segment| vec![*segment]).collect()
    }

    fn should_continue(&mut self, group: &[Candidate]) -> bool {
        let store = self.store;
        let fits = || store.reserve.can_copy(group.iter().map(|segment| segment.live_bytes).sum());
        if !fits() {
            store.allocator.discard(&mut store.allocator.lock_spare(), store.storage());
        }
        fits() && self.bytes_to_free > 0
    }

    fn after_rewrite(&mut self, group: &[Candidate], _merged: &Segment) {
        self.bytes_to_free =
            self.bytes_to_free.saturating_sub(group.iter().map(Candidate::wasted_bytes).sum());
    }
}
