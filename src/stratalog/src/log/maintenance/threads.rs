//! Two threads per log that is open for writing, or the caller of `run_maintenance` in their place. A third one is
//! there while the log [compacts](super::compact::thread).
//!
//! The *committer* commits what was submitted by callers that don't wait in a thread of their own, and leaves a
//! witness when the log falls idle. The *maintenance thread* does what must not hold up a commit: the next
//! segment, indexes of sealed ones, checkpoints, timed syncs.

use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::log::Log;
use crate::log::append::appender::WriteGuard;
use crate::log::maintenance::compact::thread::CompactionThread;
use crate::log::state::LogState;
use crate::options::Durability;
use crate::sync::thread::{self, Builder, JoinHandle};

/// After a failure in the background, the same is tried again after this.
const RETRY: Duration = Duration::from_secs(1);

pub(crate) fn start(log: &Arc<LogState>) -> Result<Vec<JoinHandle<()>>> {
    if !log.core.has_threads() {
        return Ok(Vec::new());
    }
    let spawn = |name: &str, work: fn(&Arc<LogState>)| {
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
            log.core.maintenance.stop();
            log.appender.end_committer();
            let _ = committer.join();
            Err(error)
        }
    }
}

impl Log {
    /// Does now what the log's own threads would do, for a log opened with
    /// [`Maintenance::Caller`](crate::Maintenance::Caller): commits what was submitted, readies the next segment,
    /// writes the checkpoint and the indexes that are due, syncs under
    /// [`Durability::SyncEvery`](crate::Durability::SyncEvery), gives back the space of what was purged, compacts,
    /// and leaves the witness of an idle moment. Harmless beside threads.
    ///
    /// # Errors
    /// [`Error::Closed`], [`Error::Poisoned`], and the system's; what could not be done stays due.
    pub fn run_maintenance(&self) -> Result<()> {
        let log = self.state();
        log.appender.complete_staged(&log.core)?;
        let maintained = maintain(log, matches!(log.core.options.durability, Durability::SyncEvery(_)));
        // Also on a full disk: both may give back room.
        let retained = log.retainer.run(log, false);
        let compacted = log.compactor.run(log, false);
        maintained.and(retained).and(compacted)?;
        witness(log);
        log.appender.check_running()
    }
}

fn run_committer(log: &LogState) {
    crate::storage::end_waits_on_time();
    let (core, appender) = (&log.core, &log.appender);
    let mut state = appender.lock();
    loop {
        if state.election.gathers(state.group.blocked) {
            state = gather(log, state);
        }
        state.election.answer();
        if !state.election.is_leading() && !state.group.is_empty() {
            state = appender.lead(core, state);
        } else if core.maintenance.stopped() {
            return;
        } else if state.unwitnessed && state.stopped.is_none() {
            let before = state.numbers.next_seq;
            let idle = appender.wait_for_work(&mut state, Some(core.options.idle_witness));
            if idle && state.numbers.next_seq == before && state.is_idle() {
                drop(state);
                witness(log);
                state = appender.lock();
            }
        } else {
            appender.wait_for_work(&mut state, None);
        }
    }
}

/// Callers that were just served are about to append again: one sync can serve them all. So they are given the
/// group delay.
fn gather<'a>(log: &'a LogState, state: WriteGuard<'a>) -> WriteGuard<'a> {
    drop(state);
    thread::yield_now();
    let mut state = log.appender.lock();
    let here = state.group.blocked;
    if let Some(delay) = state.election.group_delay(here, state.sync_time) {
        log.appender.wait_for_work(&mut state, Some(delay));
        let came = state.group.blocked > here;
        state.election.delayed(came);
    }
    state
}

/// Writes down that everything so far is durable, so that damage to the last records can be distinguished from
/// a torn tail. A failure poisons the log or costs nothing.
pub(crate) fn witness(log: &LogState) {
    if log.sync_all().is_err() {
        return;
    }
    let mut state = log.appender.lock();
    if !state.unwitnessed || !state.is_idle() {
        return;
    }
    if log.core.watermarks.durable() + 1 != state.numbers.next_seq {
        return;
    }
    state.unwitnessed = false;
    if state.stage_witness(log.core.storage().unix_micros()) {
        log.appender.lead_once(&log.core, state);
    }
}

fn run_maintenance_thread(log: &Arc<LogState>) {
    let pause = match log.core.options.durability {
        Durability::SyncEvery(interval) => Some(interval),
        _ => None,
    };
    let (mut retry, mut ended, mut compaction) = (false, false, CompactionThread::default());
    let signal = &log.core.maintenance;
    while !signal.stopped() {
        let due = [log.retainer.due_in(&log.core.options), log.compactor.schedule.begins_in(&log.core)];
        let due = due.into_iter().flatten().filter(|_| !ended).chain(pause).min();
        signal.wait(if retry { Some(due.map_or(RETRY, |due| due.min(RETRY))) } else { due });
        if signal.stopped() || log.appender.check_running().is_err() {
            // A poisoned log has no work left; the stop ends the wait.
            (retry, ended) = (false, true);
            continue;
        }
        // Also on a full disk: both may give back room. And first, as a sync of all that a fast writer wrote takes long.
        let started = compaction.start_if_due(log);
        let retained = log.retainer.run(log, true);
        let outcome = maintain(log, pause.is_some()).and(retained).and(started);
        retry = outcome.is_err();
        *log.background_error.lock() = outcome.err();
    }
    compaction.end(log);
}

fn maintain(log: &LogState, timed_sync: bool) -> Result<()> {
    let core = &log.core;
    let checkpoint_is_due = core.checkpoint_trigger.is_due();
    // A checkpoint syncs everything, too.
    if timed_sync || core.unsynced.are_many() && !checkpoint_is_due {
        log.sync_all()?;
    }
    let prepared = prepare_spare(log);
    if checkpoint_is_due {
        log.checkpoint(false)?;
    }
    prepared?;
    let sealed = core.segments.any_unindexed() || log.reclaimer.has_unremoved();
    core.segments.store_indexes()?;
    // What was purged while the segment was the last one could not be given back then.
    if core.reserve.take_reclaim_request() || sealed {
        log.free_dead()?;
        log.join_small(true)?;
    }
    Ok(())
}

/// Makes the file of the next segment ready, once there is a segment.
fn prepare_spare(log: &LogState) -> Result<()> {
    let core = &log.core;
    let wanted = {
        let place = &log.appender.lock().place;
        place.spot.filter(|_| !place.volume_full).map(|spot| place.capacity.of_spare(spot.capacity))
    };
    let Some(wanted) = wanted else { return Ok(()) };
    if core.preallocator.slot().is_some() {
        return Ok(());
    }
    // If nothing fits, the append that needs the segment reports it.
    let Some(allowed) = core.reserve.fit_segment(wanted, &core.snapshot()) else { return Ok(()) };
    if let Some(capacity) = core.preallocator.prepare(core.storage(), allowed)? {
        log.appender.lock().place.capacity.made(capacity, wanted);
    }
    Ok(())
}
