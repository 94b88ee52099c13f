//! Removing the segments in which nothing is left.
//!
//! Crash order: the purge is committed; both checkpoints lie after the segment, so that no scan ever
//! needs it; a control record says that it is freed, and is durable; the file is removed. Cut off before the record:
//! the segment stays until the next purge or segment. Cut off after it: closing or opening the log removes the file.

use std::sync::Arc;

use crate::error::{Error, Result};
use crate::format::control::Control;
use crate::log::deferred::{self, DeferMutexGuard};
use crate::log::files::allocator::recycle_limit;
use crate::log::inner::LogInner;
use crate::log::lock_order;
use crate::segment::Segment;
use crate::sync::OrderedMutex;

/// Reclaims disk space after a purge, a stream deletion, a retention round or a segment roll.
///
/// Segments without live records are freed immediately. Partly dead segments are left to background
/// compaction unless the volume is nearly full.
pub(crate) fn reclaim_space(log: &LogInner) -> Result<()> {
    log.compactor.schedule.request(log);
    log.reclaimer.free_dead_segments(log)?;
    if is_urgent(log) {
        log.compactor.reclaim_now(log)?;
    }
    log.reserve.refill();
    Ok(())
}

/// Frees the segments that cursor updates leave on a full volume, before they exhaust the reserve.
/// Background maintenance alone may fall behind, or never run in a short session.
pub(crate) fn reclaim_control_segments(log: &LogInner) {
    if log.reserve.take_control_segment_started() {
        // The update itself is committed, and the next segment tries again.
        let _ = log.reclaimer.free_dead_segments(log);
    }
}

fn is_urgent(log: &LogInner) -> bool {
    log.appender.is_volume_full() || log.reserve.is_low()
}

/// Frees segments that have no live records and removes their files.
#[derive(Debug)]
pub(crate) struct Reclaimer {
    /// Freed segments whose files could not be removed yet. Held by the thread that frees.
    pending_removals: OrderedMutex<Vec<Arc<Segment>>>,
}

impl Default for Reclaimer {
    fn default() -> Self {
        Reclaimer { pending_removals: OrderedMutex::new(lock_order::RECLAIM, Vec::new()) }
    }
}

impl Reclaimer {
    /// Until the guard goes, no segment is freed, and none gets another file.
    pub(crate) fn lock(&self) -> DeferMutexGuard<'_, Vec<Arc<Segment>>> {
        deferred::lock(&self.pending_removals)
    }

    /// Whether files are left to be removed, as far as can be told without a wait.
    pub(crate) fn has_pending_removals(&self) -> bool {
        self.pending_removals.try_lock().is_some_and(|unremoved| !unremoved.is_empty())
    }

    /// Removes what was called freed, durably so, when the log was closed in the midst of it.
    pub(crate) fn finish(&self, log: &LogInner) -> Result<()> {
        let mut unremoved = deferred::lock(&self.pending_removals);
        let mut freed = log.segments().to_vec();
        freed.retain(|segment| {
            let hole = log.metadata.read().freed_range_at(segment.base());
            hole.is_some_and(|(_, end)| segment.end_seq() <= end)
        });
        log.segments.remove(&freed);
        unremoved.append(&mut freed);
        remove_files(log, &mut unremoved)
    }

    /// Removes the segments in which nothing is left, but for the last one.
    pub(crate) fn free_dead_segments(&self, log: &LogInner) -> Result<()> {
        // Cursor updates leave dead segments even if nothing was ever purged.
        let is_urgent = is_urgent(log);
        if !is_urgent && !log.metadata.read().any_purged() {
            return Ok(());
        }
        let mut unremoved = deferred::lock(&self.pending_removals);
        let mut dead = dead_segments(log)?;
        // A large one waits until it is due, unless much is freed.
        let bytes =
            |segment: &Arc<Segment>| segment.end().map_or(log.options.segment_bytes, |end| end.position);
        let is_worth = is_urgent || log.checkpoint_trigger.is_worthwhile(dead.iter().map(bytes).sum());
        for _ in 0..2 {
            if is_worth && dead.last().is_some_and(|last| log.checkpointer.min_scan_base() <= last.base()) {
                log.checkpoint(false)?;
            }
        }
        let passed = log.checkpointer.min_scan_base();
        dead.retain(|segment| segment.base() < passed);
        for run in dead.chunk_by(|a, b| a.end_seq() == b.base()) {
            if let (Some(first), Some(last)) = (run.first(), run.last()) {
                log.appender
                    .commit_control(log, Control::Freed { first: first.base(), end: last.end_seq() })?;
            }
        }
        if let Some(last) = dead.last() {
            if log.syncs_each_group() {
                // Said again: only a later frame shows a reader in another process that what is said is
                // durable, and the files must not go before that.
                log.appender
                    .commit_control(log, Control::Freed { first: last.base(), end: last.end_seq() })?;
            }
            log.sync_all()?;
            // Closed or poisoned meanwhile, a sync proves nothing; opening the log removes the files.
            log.appender.check_running()?;
            log.segments.remove(&dead);
            log.metadata.bump_purge_epoch();
            unremoved.append(&mut dead);
        }
        remove_files(log, &mut unremoved)
    }
}

/// Segments in which everything is purged, but for the last one.
fn dead_segments(log: &LogInner) -> Result<Vec<Arc<Segment>>> {
    let segments = log.segments();
    let mut dead = Vec::new();
    for (segment, next) in segments.iter().zip(segments.iter().skip(1)) {
        // Nothing more is appended to a segment that has a successor; the scan may need the last one.
        if is_dead(log, segment)? && segment.end_seq() <= next.base() {
            dead.push(Arc::clone(segment));
        }
    }
    Ok(dead)
}

fn is_dead(log: &LogInner, segment: &Segment) -> Result<bool> {
    match segment.is_dead(|stream| log.metadata.read().live_ranges(stream)) {
        // Nothing says whose the records were.
        Err(Error::Corrupt(_)) => Ok(false),
        other => other,
    }
}

/// Removes or keeps the files. A file that a power cut brings back is known to be freed, so the directory need
/// not be synced.
fn remove_files(log: &LogInner, unremoved: &mut Vec<Arc<Segment>>) -> Result<()> {
    let mut outcome = Ok(());
    let most = if log.options.recycles() { recycle_limit(log.segments().len()) } else { 0 };
    let recycled = &log.allocator.recycled;
    unremoved.retain_mut(|segment| {
        let gone = match recycled.try_recycle(log.storage(), segment, log.options.segment_bytes, most) {
            Ok(false) => segment.remove_files(),
            other => other.map(drop),
        };
        outcome = std::mem::replace(&mut outcome, Ok(())).and(gone.clone());
        gone.is_err()
    });
    recycled.truncate(log.storage(), recycle_limit(log.segments().len()));
    outcome
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::storage::{MemoryStorage, Storage};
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
        let state = log.inner();
        let first = (state.segments()[0].base(), state.segments()[0].end_seq());
        let upto = crate::format::control::Point { seq: 9, log_offset: 9 };
        state.appender.commit_control(state, Control::Purge { stream, upto }).unwrap();
        (0..2).for_each(|_| assert!(log.checkpoint().is_ok()));
        let freed = Control::Freed { first: first.0, end: first.1 };
        state.appender.commit_control(state, freed).unwrap();

        log.close().unwrap();
        let names: Vec<String> = storage.list().unwrap().into_iter().map(|entry| entry.name).collect();
        let is_left = |name: &String| name.starts_with("00000000000000000001.") || name.ends_with(".free");
        assert!(!names.iter().any(is_left), "{names:?}");
    }
}
