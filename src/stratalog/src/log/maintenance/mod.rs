//! Work in the background: nothing here holds up a commit.
//!
//! Two threads per log that is open for writing, or the caller of `run_maintenance` in their place. A third one is
//! there while the log [compacts](compaction::background).
//!
//! The *committer* commits what was submitted by callers that don't wait in a thread of their own, and leaves a
//! witness when the log falls idle. The *maintenance thread* does what must not hold up a commit: the next
//! segment, indexes of sealed ones, checkpoints, timed syncs.

pub(crate) mod checkpoint;
pub(crate) mod compaction;
pub(crate) mod reclaim;
pub(crate) mod retention;

use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::log::Log;
use crate::log::inner::LogInner;
use crate::log::maintenance::compaction::background::{self, CompactionThread};
use crate::log::write::group_commit::{run_committer, write_witness};
use crate::options::Durability;
use crate::sync::thread::{Builder, JoinHandle};

/// After a failure in the background, the same is tried again after this.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn spawn_threads(log: &Arc<LogInner>) -> Result<Vec<JoinHandle<()>>> {
    if !log.has_threads() {
        return Ok(Vec::new());
    }
    let spawn = |name: &str, work: fn(&Arc<LogInner>)| {
        let log = Arc::clone(log);
        Builder::new()
            .name(name.to_owned())
            .spawn(move || work(&log))
            .map_err(|e| Error::io("start thread", name, e))
    };
    let committer = spawn("stratalog-commit", |log| run_committer(log))?;
    match spawn("stratalog-maint", run_maintenance_thread) {
        Ok(maintenance) => Ok(vec![committer, maintenance]),
        Err(error) => {
            // The first would hold the log, and its lock, for as long as the process runs.
            log.maintenance.stop();
            log.appender.stop_committer();
            let _ = committer.join();
            Err(error)
        }
    }
}

/// Implements [`Log::run_maintenance`].
pub(crate) fn run_maintenance(log: &Log) -> Result<()> {
    let inner = log.inner();
    inner.appender.flush(inner)?;
    let maintained = maintain(inner, matches!(inner.options.durability, Durability::SyncEvery(_)));
    // Also on a full disk: both may give back room.
    let retained = inner.retention.run(inner, false);
    let compacted = background::run(inner, false);
    maintained.and(retained).and(compacted)?;
    write_witness(inner);
    inner.appender.check_running()
}

fn run_maintenance_thread(log: &Arc<LogInner>) {
    let pause = match log.options.durability {
        Durability::SyncEvery(interval) => Some(interval),
        _ => None,
    };
    let (mut retry, mut ended, mut compaction) = (false, false, CompactionThread::default());
    let signal = &log.maintenance;
    while !signal.is_stopped() {
        let due = [log.retention.next_run_in(&log.options), log.compactor.schedule.thread_start_in(log)];
        let due = due.into_iter().flatten().filter(|_| !ended).chain(pause).min();
        signal.wait(if retry {
            Some(due.map_or(RETRY_INTERVAL, |due| due.min(RETRY_INTERVAL)))
        } else {
            due
        });
        if signal.is_stopped() || log.appender.check_running().is_err() {
            // A poisoned log has no work left; the stop ends the wait.
            (retry, ended) = (false, true);
            continue;
        }
        // Also on a full disk: both may give back room. And first, as a sync of all that a fast writer wrote takes long.
        let started = compaction.start_if_due(log);
        let retained = log.retention.run(log, true);
        let outcome = maintain(log, pause.is_some()).and(retained).and(started);
        retry = outcome.is_err();
        *log.background_error.lock() = outcome.err();
    }
    compaction.stop(log);
}

fn maintain(log: &LogInner, timed_sync: bool) -> Result<()> {
    let checkpoint_is_due = log.checkpoint_trigger.is_due();
    // A checkpoint syncs everything, too.
    if timed_sync || log.unsynced.should_sync() && !checkpoint_is_due {
        log.sync_all()?;
    }
    let prepared = prepare_spare(log);
    if checkpoint_is_due {
        log.checkpoint(false)?;
    }
    prepared?;
    let sealed = log.segments.has_unindexed() || log.reclaimer.has_pending_removals();
    log.segments.store_indexes()?;
    // What was purged while the segment was the last one could not be given back then.
    if log.reserve.take_reclaim_request() || sealed {
        reclaim::reclaim_space(log)?;
        log.compactor.merge_small_segments(log, true)?;
    }
    Ok(())
}

/// Makes the file of the next segment ready, once there is a segment.
fn prepare_spare(log: &LogInner) -> Result<()> {
    let wanted = {
        let place = &log.appender.lock().target;
        place.position.filter(|_| !place.volume_full).map(|spot| place.capacity.spare_capacity(spot.capacity))
    };
    let Some(wanted) = wanted else { return Ok(()) };
    if log.allocator.lock_spare().is_some() {
        return Ok(());
    }
    // If nothing fits, the append that needs the segment reports it.
    let Some(allowed) = log.reserve.fit_segment(wanted, &log.segments()) else { return Ok(()) };
    if let Some(capacity) = log.allocator.preallocate(log.storage(), allowed)? {
        log.appender.lock().target.capacity.record_allocation(capacity, wanted);
    }
    Ok(())
}
