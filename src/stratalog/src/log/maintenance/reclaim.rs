//! Removing the segments in which nothing is left.
//!
//! Crash order: the purge is committed; both checkpoints lie after the segment, so that no scan ever
//! needs it; a control record says that it is freed, and is durable; the file is removed. Cut off before the record:
//! the segment stays until the next purge or segment. Cut off after it: closing or opening the log removes the file.

use std::sync::Arc;

use crate::error::{Error, Result};
use crate::format::control::Control;
use crate::log::append::appender::Appender;
use crate::log::calls::{self, CommittingGuard};
use crate::log::core::LogCore;
use crate::log::lock_order;
use crate::log::maintenance::checkpoint::Checkpointer;
use crate::log::maintenance::chunked_sync::Syncer;
use crate::log::maintenance::recycle::worth_keeping;
use crate::segment::Segment;
use crate::sync::OrderedMutex;

#[derive(Debug)]
pub(crate) struct Reclaimer {
    /// Freed segments whose files could not be removed yet. Held by the thread that frees.
    unremoved: OrderedMutex<Vec<Arc<Segment>>>,
}

impl Default for Reclaimer {
    fn default() -> Self {
        Reclaimer { unremoved: OrderedMutex::new(lock_order::FREEING, Vec::new()) }
    }
}

impl Reclaimer {
    /// Until the guard goes, no segment is freed, and none gets another file.
    pub(crate) fn exclude(&self) -> CommittingGuard<'_, Vec<Arc<Segment>>> {
        calls::lock(&self.unremoved)
    }

    /// Whether files are left to be removed, as far as can be told without a wait.
    pub(crate) fn has_unremoved(&self) -> bool {
        self.unremoved.try_lock().is_some_and(|unremoved| !unremoved.is_empty())
    }

    /// Removes what was called freed, durably so, when the log was closed in the midst of it.
    pub(crate) fn finish(&self, core: &LogCore) -> Result<()> {
        let mut unremoved = calls::lock(&self.unremoved);
        let mut freed = core.snapshot().to_vec();
        freed.retain(|segment| {
            let hole = core.metadata.read().hole_around(segment.base());
            hole.is_some_and(|(_, end)| segment.end_seq() <= end)
        });
        core.segments.remove(&freed);
        unremoved.append(&mut freed);
        remove_files(core, &mut unremoved)
    }

    /// Removes the segments in which nothing is left, but for the last one.
    pub(crate) fn free_dead(
        &self,
        core: &LogCore,
        appender: &Appender,
        syncer: &Syncer,
        checkpointer: &Checkpointer,
    ) -> Result<()> {
        // Cursor updates leave dead segments even if nothing was ever purged.
        let is_urgent = appender.is_volume_full() || core.reserve.is_low();
        if !is_urgent && !core.metadata.read().any_purged() {
            return Ok(());
        }
        let mut unremoved = calls::lock(&self.unremoved);
        let mut dead = dead_segments(core)?;
        // A large one waits until it is due, unless much is freed.
        let bytes =
            |segment: &Arc<Segment>| segment.end().map_or(core.options.segment_bytes, |end| end.position);
        let is_worth = is_urgent || core.checkpoint_trigger.is_worth(dead.iter().map(bytes).sum());
        for _ in 0..2 {
            if is_worth && dead.last().is_some_and(|last| checkpointer.passed() <= last.base()) {
                checkpointer.write(core, appender, syncer, false)?;
            }
        }
        let passed = checkpointer.passed();
        dead.retain(|segment| segment.base() < passed);
        for run in dead.chunk_by(|a, b| a.end_seq() == b.base()) {
            if let (Some(first), Some(last)) = (run.first(), run.last()) {
                appender.control(core, Control::Freed { first: first.base(), end: last.end_seq() })?;
            }
        }
        if let Some(last) = dead.last() {
            if core.syncs_each_group() {
                // Said again: only a later frame shows a reader in another process that what is said is
                // durable, and the files must not go before that.
                appender.control(core, Control::Freed { first: last.base(), end: last.end_seq() })?;
            }
            syncer.sync_all(core, appender)?;
            // Closed or poisoned meanwhile, a sync proves nothing; opening the log removes the files.
            appender.check_running()?;
            core.segments.remove(&dead);
            core.metadata.purged_more();
            unremoved.append(&mut dead);
        }
        remove_files(core, &mut unremoved)
    }
}

/// Segments in which everything is purged, but for the last one.
fn dead_segments(core: &LogCore) -> Result<Vec<Arc<Segment>>> {
    let segments = core.snapshot();
    let mut dead = Vec::new();
    for (segment, next) in segments.iter().zip(segments.iter().skip(1)) {
        // Nothing more is appended to a segment that has a successor; the scan may need the last one.
        if is_dead(core, segment)? && segment.end_seq() <= next.base() {
            dead.push(Arc::clone(segment));
        }
    }
    Ok(dead)
}

fn is_dead(core: &LogCore, segment: &Segment) -> Result<bool> {
    match segment.is_dead(|stream| core.metadata.read().wanted(stream)) {
        // Nothing says whose the records were.
        Err(Error::Corrupt(_)) => Ok(false),
        other => other,
    }
}

/// Removes or keeps the files. A file that a power cut brings back is known to be freed, so the directory need
/// not be synced.
fn remove_files(core: &LogCore, unremoved: &mut Vec<Arc<Segment>>) -> Result<()> {
    let mut outcome = Ok(());
    let most = if core.options.recycles() { worth_keeping(core.snapshot().len()) } else { 0 };
    let recycled = &core.preallocator.recycled;
    unremoved.retain_mut(|segment| {
        let gone = match recycled.keep(core.storage(), segment, core.options.segment_bytes, most) {
            Ok(false) => segment.remove_files(),
            other => other.map(drop),
        };
        outcome = std::mem::replace(&mut outcome, Ok(())).and(gone.clone());
        gone.is_err()
    });
    recycled.keep_only(core.storage(), worth_keeping(core.snapshot().len()));
    outcome
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::storage::{MemoryStorage, Storage as _};
    use crate::{Batch, Maintenance, Options, StreamId};

    #[test]
    fn a_log_that_is_closed_while_it_frees_a_segment_leaves_nothing_of_it() {
        for recycle in [false, true] {
            closed_while_it_frees(recycle);
        }
    }

    fn closed_while_it_frees(recycle: bool) {
        let storage = Arc::new(MemoryStorage::new());
        let options = Options::new().segment_bytes(64 << 10).maintenance(Maintenance::Caller);
        let log = options.recycle(recycle).open_storage(storage.clone()).unwrap();
        let stream = StreamId::from_u128(1);
        (0..9).for_each(|_| assert!(log.append(stream, &Batch::one(&[1; 20_000])).is_ok()));
        log.run_maintenance().unwrap();
        let state = log.state();
        let first = (state.core.snapshot()[0].base(), state.core.snapshot()[0].end_seq());
        let upto = crate::format::control::Point { seq: 9, log_offset: 9 };
        state.appender.control(&state.core, Control::Purge { stream: *stream.as_bytes(), upto }).unwrap();
        (0..2).for_each(|_| assert!(log.checkpoint().is_ok()));
        let freed = Control::Freed { first: first.0, end: first.1 };
        state.appender.control(&state.core, freed).unwrap();

        log.close().unwrap();
        let names: Vec<String> = storage.list().unwrap().into_iter().map(|entry| entry.name).collect();
        let is_left = |name: &String| name.starts_with("00000000000000000001.") || name.ends_with(".free");
        assert!(!names.iter().any(is_left), "{names:?}");
    }
}
