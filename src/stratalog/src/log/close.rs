//! From an open log to a closed one.

use crate::error::{Error, Result};
use crate::log::Shared;
use crate::log::append::outcome::in_a_waker;
use crate::log::maintenance::threads::witness;
use crate::log::state::LogState;
use crate::sync::atomic::Ordering;
use crate::sync::thread;

impl Shared {
    pub(crate) fn close(&self) -> Result<()> {
        let log = &self.state;
        if let Err(forked) = log.appender.check_process() {
            // The files are the parent's, and the threads never came along.
            if let Some(mut threads) = self.threads.try_lock() {
                std::mem::take(&mut *threads).into_iter().for_each(std::mem::forget);
            }
            return Err(forked);
        }
        let here = thread::current().id();
        let mut threads = if in_a_waker() {
            // The thread that closes it already may wait for this very thread, or be it.
            let Some(threads) = self.threads.try_lock() else { return Ok(()) };
            threads
        } else {
            self.threads.lock()
        };
        let outcome = match log.follower {
            Some(_) => Ok(false),
            None => stop_appending(log),
        };
        let _ = log.compactor.closer.set(here);
        log.core.maintenance.stop();
        log.appender.end_committer();
        for thread in threads.drain(..).filter(|thread| thread.thread().id() != here) {
            // A thread that panicked has poisoned the log already.
            let _ = thread.join();
        }
        let outcome = outcome.and_then(|running| if running { leave_clean(log) } else { Ok(()) });
        // What it writes now would come into a directory that may be another writer's soon.
        log.appender.await_leader();
        log.core.preallocator.end();
        log.appender.lock().stopped = Some(Error::Closed);
        {
            // One that another thread runs ends at its next pause.
            let _none_is_renamed = log.compactor.exclude(log.core.storage());
            // A checkpoint that was begun before is written to the end while the lock is held.
            let _none_is_written = log.checkpointer.exclude();
            log.core.reserve.close();
            let lock = log.appender.lock().lock.take();
            drop(lock);
        }
        log.core.watermarks.end_waits();
        log.core.observers.closed();
        outcome
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        // No caller is left to be told; the next open recovers what this could not finish.
        let _ = self.close();
    }
}

/// Refuses new appends and commits what was submitted. False if the log was closed before.
fn stop_appending(log: &LogState) -> Result<bool> {
    let Some(barrier) = log.appender.refuse_new()? else { return Ok(false) };
    log.appender.commit_here(&log.core, &barrier);
    barrier.wait()?;
    Ok(true)
}

/// The last words of a log that is being closed.
fn leave_clean(log: &LogState) -> Result<()> {
    let core = &log.core;
    log.sync_all()?;
    let appended = core.counters.groups.load(Ordering::Relaxed) > 0;
    // One that another thread has begun holds what it was asked for, or gives it back.
    drop(log.checkpointer.exclude());
    let trigger = &core.checkpoint_trigger;
    let changed = !log.report.clean || appended || trigger.is_due();
    if core.watermarks.committed() > 0 && changed || trigger.is_asked() {
        witness(log);
        log.checkpoint(true)?;
    }
    let active = log.appender.lock().place.active.take();
    if let Some(active) = active {
        // What was preallocated and is not needed goes back; readers look at less than this.
        let truncated = active.file.set_len(active.position);
        truncated.map_err(|e| Error::io("truncate", active.segment.name(), e))?;
        core.segments.seal(active.segment);
    }
    core.unsynced.close();
    // A failure costs nothing: the next session tries again.
    let _ = log.reclaimer.finish(core);
    core.preallocator.close(core.storage(), &core.snapshot(), &core.options);
    core.segments.store_indexes()?;
    // Each session leaves a segment. The same goes for these.
    let _ = log.join_small(false);
    core.reserve.refill();
    Ok(())
}
