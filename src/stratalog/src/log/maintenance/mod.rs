//! Background work that is kept off the commit path.
//!
//! A writable log has two threads, unless the application calls [`Log::run_maintenance`] instead:
//!
//! * The *committer* commits batches whose callers are not blocked waiting for them. When the log becomes
//!   idle, it zero-fills ahead of the next group and writes a witness, an empty frame which records that the
//!   preceding frames are durable.
//! * The *maintenance thread* preallocates segments, writes indexes and checkpoints, performs periodic syncs
//!   and enforces retention.
//!
//! A third thread runs during [background compaction](compaction::background).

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
use crate::options::Durability;
use crate::sync::thread::{Builder, JoinHandle};
use crate::telemetry;

/// Delay before failed maintenance is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the committer and the maintenance thread, if the log is configured to use threads.
pub(crate) fn spawn_threads(log: &Arc<LogInner>) -> Result<Vec<JoinHandle<()>>> {
    if !log.appender.has_committer() {
        return Ok(Vec::new());
    }
    let spawn = |name: &str, run: fn(&Arc<LogInner>)| {
        let log = Arc::clone(log);
        Builder::new()
            .name(name.to_owned())
            .spawn(move || run(&log))
            .map_err(|e| Error::io("start thread", name, e))
    };
    let committer = spawn("stratalog-commit", |log| log.appender.run_committer())?;
    match spawn("stratalog-maint", run_maintenance_thread) {
        Ok(maintenance) => Ok(vec![committer, maintenance]),
        Err(error) => {
            // Otherwise the committer would keep the log and its directory lock alive until the process
            // exits.
            log.signals.maintenance.stop();
            log.appender.stop_committer();
            let _ = committer.join();
            Err(error)
        }
    }
}

/// Implements [`Log::run_maintenance`].
pub(crate) fn run_maintenance(log: &Log) -> Result<()> {
    let inner = log.inner();
    inner.appender.settle()?;
    let maintenance_result = maintain(inner, matches!(inner.options.durability, Durability::SyncEvery(_)));
    // Run these even if `maintain` failed, because they can free space on a full disk.
    let retention_result = inner.retention.run(inner, false);
    let compaction_result = background::run(inner, &|_| {});
    maintenance_result.and(retention_result).and(compaction_result)?;
    inner.appender.write_witness();
    inner.appender.check_running()
}

fn run_maintenance_thread(log: &Arc<LogInner>) {
    let sync_interval = match log.options.durability {
        Durability::SyncEvery(interval) => Some(interval),
        _ => None,
    };
    let (mut retry, mut stopped, mut compaction) = (false, false, CompactionThread::default());
    let signal = &log.signals.maintenance;
    while !signal.is_stopped() {
        let delays = [log.retention.next_run_in(&log.options), log.compactor.schedule.thread_start_in(log)];
        let delays = delays.into_iter().flatten().filter(|_| !stopped);
        signal.wait(delays.chain(sync_interval).chain(retry.then_some(RETRY_INTERVAL)).min());
        if signal.is_stopped() || log.appender.check_running().is_err() {
            // A poisoned log needs no maintenance, so just wait for the stop signal.
            (retry, stopped) = (false, true);
            continue;
        }
        // These run first because they can free space on a full disk, and `maintain` may block in a long
        // sync.
        let spawn_result = compaction.start_if_due(log);
        let retention_result = log.retention.run(log, true);
        let result = maintain(log, sync_interval.is_some()).and(retention_result).and(spawn_result);
        retry = result.is_err();
        if let Err(error) = &result {
            report_error("maintenance", error);
        }
        *log.background_error.lock() = result.err();
    }
    compaction.stop(log);
}

/// Reports the failure of a background task, unless closing the log interrupted it.
fn report_error(task: &str, error: &Error) {
    if !matches!(error, Error::Closed) {
        telemetry::report_background_error(task, error);
    }
}

/// Syncs, preallocates, checkpoints, indexes and reclaims as needed.
fn maintain(log: &LogInner, periodic_sync: bool) -> Result<()> {
    let checkpoint_is_due = log.signals.checkpoint.is_due();
    // A checkpoint syncs everything, too.
    if periodic_sync || log.unsynced.should_sync() && !checkpoint_is_due {
        log.appender.sync_all()?;
    }
    let spare_result = prepare_spare(log);
    if checkpoint_is_due {
        log.checkpoint(false)?;
    }
    spare_result?;
    let needs_reclaim = log.segments.has_unindexed() || log.reclaimer.has_pending_removals();
    log.segments.store_indexes()?;
    // The active segment cannot be freed, so earlier purges may only take effect now that it is sealed.
    if log.reserve.take_reclaim_request() || needs_reclaim {
        reclaim::reclaim_space(log)?;
        log.compactor.merge_small_segments(log, true)?;
    }
    Ok(())
}

/// Preallocates the file for the next segment, provided that there is an active segment.
fn prepare_spare(log: &LogInner) -> Result<()> {
    let desired_bytes = {
        let target = &log.appender.lock().target;
        target
            .position
            .filter(|_| !target.volume_full)
            .map(|position| target.capacity.spare_capacity(position.capacity))
    };
    let Some(desired_bytes) = desired_bytes else { return Ok(()) };
    if log.allocator.lock_spare().is_some() {
        return Ok(());
    }
    // If the volume is too full, the append that needs the segment reports the error.
    let Some(allowed_bytes) = log.reserve.fit_segment(desired_bytes, &log.segments()) else { return Ok(()) };
    if let Some(capacity) = log.allocator.preallocate(log.storage(), allowed_bytes)? {
        log.appender.lock().target.capacity.record_allocation(capacity, desired_bytes);
    }
    Ok(())
}
