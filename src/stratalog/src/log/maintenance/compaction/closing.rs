//! Compaction on close, for programs whose sessions end before a background pass can run.

use std::collections::BTreeSet;

use crate::error::Result;
use crate::log::maintenance::compaction::picker::{Candidate, MERGE_FANOUT, pick_groups};
use crate::log::maintenance::compaction::{Compactor, Pass, Policy};
use crate::options::CompactOptions;
use crate::sync::atomic::Ordering;

/// These limits on the segments that are examined and the bytes that are rewritten keep a close short.
const MAX_AFFECTED: usize = 32;
const MAX_BYTES: u64 = 64 << 20;

impl Compactor {
    /// Returns whether [`compact_before_close`](Self::compact_before_close) may have work to do.
    pub(crate) fn has_work_before_close(&self) -> bool {
        self.options.compaction.is_some() && self.has_purged.load(Ordering::Relaxed)
    }

    /// Compacts the segments that this session's purges have affected since the last pass, and their neighbors.
    pub(crate) fn compact_before_close(&self) -> Result<()> {
        let segments = self.store.segments();
        let sealed = segments.split_last().map_or(&[][..], |(_, sealed)| sealed);
        let affected =
            (0..sealed.len()).filter(|index| sealed[*index].has_new_garbage.load(Ordering::SeqCst));
        let neighbors =
            |index: usize| sealed.iter().take(index + MERGE_FANOUT).skip(index.saturating_sub(MERGE_FANOUT));
        let bases: BTreeSet<u64> =
            affected.take(MAX_AFFECTED).flat_map(neighbors).map(|segment| segment.base()).collect();
        drop(segments);
        let Some(options) =
            self.options.compaction.filter(|_| !bases.is_empty() && !self.reclaimer.is_urgent())
        else {
            return Ok(());
        };
        let mut pass = Pass::new(self, options, Closing { compactor: self, bases });
        let plan = pass.plan()?;
        pass.execute(&plan).map(drop)
    }
}

struct Closing<'a> {
    compactor: &'a Compactor,
    bases: BTreeSet<u64>,
}

impl Policy for Closing<'_> {
    const IS_FOREGROUND: bool = true;

    fn should_seal(&self, _active: &Candidate, _options: &CompactOptions) -> bool {
        false
    }

    fn includes(&self, base: u64) -> bool {
        self.bases.contains(&base)
    }

    fn pick(&mut self, candidates: &[Candidate], options: &CompactOptions) -> Vec<Vec<Candidate>> {
        let settled: Vec<_> = candidates.iter().copied().filter(|segment| !segment.is_draining()).collect();
        let groups = pick_groups(&settled, options, self.compactor.options.segment_bytes);
        let mut bytes = 0;
        let fits = |group: &Vec<Candidate>| {
            bytes += group.iter().map(|segment| segment.live_bytes + segment.dead_bytes).sum::<u64>();
            bytes <= MAX_BYTES
        };
        groups.into_iter().take_while(fits).collect()
    }
}
