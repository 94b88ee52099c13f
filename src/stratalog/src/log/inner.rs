//! The shared state of an open log, and its shutdown sequence.

use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::format::checkpoint::StreamState;
use crate::format::origin::OriginFile;
use crate::ids::{SeqId, StreamId};
use crate::log::deferred::in_waker;
use crate::log::files::SegmentList;
use crate::log::files::allocator::{SegmentAllocator, SpareFile, SpareSlot};
use crate::log::files::reserve::SpaceReserve;
use crate::log::files::unsynced::UnsyncedFiles;
use crate::log::maintenance::checkpoint::{CheckpointTrigger, Checkpointer};
use crate::log::maintenance::compaction::Compactor;
use crate::log::maintenance::reclaim::Reclaimer;
use crate::log::maintenance::retention::RetentionEnforcer;
use crate::log::metadata::Metadata;
use crate::log::metadata::streams::inherit;
use crate::log::notify::{AtomicWatermarks, MaintenanceSignal};
use crate::log::observers::Observers;
use crate::log::read::follower::Follower;
use crate::log::recovery::apply::RecoveryReport;
use crate::log::recovery::rule::ScanMode;
use crate::log::recovery::scan::ScanStart;
use crate::log::write::group_commit::{Appender, Caller, write_witness};
use crate::options::{Durability, Maintenance, Options};
use crate::segment::{LogContext, Segment};
use crate::storage::Storage;
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::sync::thread::{self, JoinHandle};
use crate::sync::{Instant, Mutex, OrderedMutex};

/// Between two looks of a follower that waits.
const FOLLOWER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The state shared by log handles, readers and background threads.
///
/// Each component has its own locks, which are ranked in [`lock_order`](super::lock_order).
#[derive(Debug)]
pub(crate) struct LogInner {
    pub(crate) options: Options,
    pub(crate) context: Arc<LogContext>,
    pub(crate) watermarks: AtomicWatermarks,
    pub(crate) segments: SegmentList,
    pub(crate) unsynced: UnsyncedFiles,
    pub(crate) metadata: Metadata,
    pub(crate) allocator: SegmentAllocator,
    pub(crate) reserve: SpaceReserve,
    pub(crate) checkpoint_trigger: CheckpointTrigger,
    pub(crate) counters: Counters,
    pub(crate) maintenance: MaintenanceSignal,
    pub(crate) observers: Observers,
    pub(crate) appender: Appender,
    pub(crate) checkpointer: Checkpointer,
    pub(crate) reclaimer: Reclaimer,
    pub(crate) retention: RetentionEnforcer,
    pub(crate) compactor: Compactor,
    pub(crate) recovery_report: RecoveryReport,
    /// Set if the log was created as a snapshot of another log.
    pub(crate) origin: Option<OriginFile>,
    /// The most recent maintenance error that did not poison the log.
    pub(crate) background_error: OrderedMutex<Option<Error>>,
    /// The position at which the next refresh starts. `None` unless the log is read-only.
    pub(crate) follower: Option<OrderedMutex<ScanStart>>,
}

impl LogInner {
    pub(crate) fn storage(&self) -> &dyn Storage {
        self.context.storage.as_ref()
    }

    /// Whether a batch is durable before it is committed.
    pub(crate) fn syncs_each_group(&self) -> bool {
        self.options.durability == Durability::Sync
    }

    pub(crate) fn has_threads(&self) -> bool {
        self.options.maintenance == Maintenance::Threads
    }

    /// The newest SeqId that readers are shown. A commit shows in its segment first, and the watermark
    /// follows; a caller that was shown a record must be able to name it at once.
    pub(crate) fn last_visible_seq(&self) -> u64 {
        self.segments.end_seq().saturating_sub(1).max(self.watermarks.committed())
    }

    pub(crate) fn segments(&self) -> Arc<Vec<Arc<Segment>>> {
        self.segments.snapshot()
    }

    /// Returns a file of `capacity` bytes for the next segment, unless it would use reserved space.
    pub(crate) fn allocate_for_appends(&self, slot: &mut SpareSlot<'_>, capacity: u64) -> Result<SpareFile> {
        self.allocator.check_space(slot, self.storage(), &self.reserve, &self.segments(), capacity)?;
        self.allocator.allocate(slot, self.storage(), capacity)
    }

    /// For calls that read: a poisoned log can still be read.
    pub(crate) fn check_open(&self) -> Result<()> {
        if self.maintenance.is_stopped() { Err(Error::Closed) } else { Ok(()) }
    }

    /// Syncs every segment that has unsynced data, oldest first. A failure poisons the log.
    pub(crate) fn sync_all(&self) -> Result<()> {
        if let Err(error @ Error::Poisoned(_)) = self.appender.check_running() {
            return Err(error);
        }
        let syncs = self.unsynced.sync_all(&self.watermarks).map_err(|e| self.appender.poison(self, e))?;
        self.counters.record_syncs(syncs);
        Ok(())
    }

    /// See [`Checkpointer::write`].
    pub(crate) fn checkpoint(&self, clean: bool) -> Result<()> {
        self.checkpointer.write(self, clean)
    }

    /// Times go on from the clock, wherever they were. Durable with the checkpoint.
    pub(crate) fn reset_time(&self) -> Result<()> {
        self.appender.check_running()?;
        self.appender.lock().sequencer.last_micros = self.storage().unix_micros();
        self.checkpoint(false)
    }

    /// Forgets the producers whose last batch begins at `upto` or before, durably.
    pub(crate) fn forget_producers(&self, upto: SeqId) -> Result<u64> {
        self.appender.check_running()?;
        let committed = SeqId(self.last_visible_seq());
        if upto > committed {
            return Err(Error::NotCommitted { seq_id: upto, committed });
        }
        let forgotten = {
            let _none_is_written = self.checkpointer.lock();
            // Its table stays as it is meanwhile, and may be long.
            let table = self.appender.lock().sequencer.producers.table().clone();
            let table = table.filtered(|last| last.first_seq > upto.0);
            let producers = &mut self.appender.lock().sequencer.producers;
            let before = producers.count();
            producers.forget(upto.0, table);
            before - producers.count()
        };
        if forgotten > 0 {
            self.checkpoint(false)?;
        }
        Ok(forgotten)
    }

    /// The file of a segment is gone, and it was not freed: whether another segment has its place by now.
    pub(crate) fn is_replaced(&self, segment: &Arc<Segment>) -> Result<bool> {
        self.any_replaced(std::slice::from_ref(segment))
    }

    /// The same of one of several.
    pub(crate) fn any_replaced(&self, segments: &[Arc<Segment>]) -> Result<bool> {
        if let Some(place) = &self.follower {
            let _none_moves_it = place.lock();
            Follower { log: self }.reload_segments()?;
        }
        let held = self.segments();
        Ok(segments.iter().any(|segment| !held.iter().any(|held| Arc::ptr_eq(held, segment))))
    }

    /// In a log opened for reading only, looks for what was committed since the last look. True if anything
    /// was.
    pub(crate) fn refresh(&self, mode: ScanMode) -> Result<bool> {
        let Some(place) = &self.follower else { return Ok(false) };
        Follower { log: self }.refresh(&mut place.lock(), mode)
    }

    /// Whether something was committed after SeqId `seen`; waits for it.
    pub(crate) fn wait_for_commit(&self, seen: u64, timeout: Option<Duration>) -> Result<bool> {
        let watermarks = &self.watermarks;
        let more = || watermarks.committed() > seen || self.maintenance.is_stopped();
        if self.follower.is_some() {
            self.poll_for_commit(timeout, more)?;
        } else {
            if !self.has_threads() {
                // The thread that waits commits: there may be no other.
                self.appender.request_commit(self, Caller::Opportunistic);
            }
            watermarks.wait(timeout, more);
        }
        self.check_open()?;
        Ok(watermarks.committed() > seen)
    }

    fn poll_for_commit(&self, timeout: Option<Duration>, more: impl Fn() -> bool) -> Result<()> {
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        loop {
            self.refresh(ScanMode::Poll)?;
            let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            if more() || left == Some(Duration::ZERO) {
                return Ok(());
            }
            thread::sleep(left.map_or(FOLLOWER_POLL_INTERVAL, |left| left.min(FOLLOWER_POLL_INTERVAL)));
        }
    }

    /// What is committed of a stream, in its own frames and in those of others.
    pub(crate) fn committed_stream(&self, stream: StreamId) -> Option<StreamState> {
        let own = |stream: StreamId| {
            let state = self.appender.lock();
            state.sequencer.committed_stream(&stream, self.last_visible_seq())
        };
        let mut state = own(stream);
        if let Some((first, last)) = self.metadata.inherited(stream) {
            inherit(&mut state, own(first).map_or(last.seq, |state| state.first_seq), last);
        }
        state
    }
}

/// The work since the log was opened.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) syncs: AtomicU64,
    pub(crate) groups: AtomicU64,
    pub(crate) records: AtomicU64,
    pub(crate) bytes: AtomicU64,
}

impl Counters {
    /// A group was written. One thread at a time writes and counts, so that a plain addition loses nothing.
    pub(crate) fn record_group(&self, records: u64, bytes: u64) {
        let add = |counter: &AtomicU64, more| {
            counter.store(counter.load(Ordering::Relaxed) + more, Ordering::Relaxed);
        };
        add(&self.groups, 1);
        add(&self.records, records);
        add(&self.bytes, bytes);
    }

    pub(crate) fn record_syncs(&self, times: u64) {
        self.syncs.fetch_add(times, Ordering::Relaxed);
    }
}

/// Owned by the handles alone, so that the last one to go closes the log.
pub(crate) struct LogOwner {
    pub(crate) inner: Arc<LogInner>,
    pub(crate) threads: Mutex<Vec<JoinHandle<()>>>,
}

impl LogOwner {
    pub(crate) fn close(&self) -> Result<()> {
        let log = &self.inner;
        if let Err(forked) = log.appender.check_process() {
            // The files are the parent's, and the threads never came along.
            if let Some(mut threads) = self.threads.try_lock() {
                std::mem::take(&mut *threads).into_iter().for_each(std::mem::forget);
            }
            return Err(forked);
        }
        let here = thread::current().id();
        let mut threads = if in_waker() {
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
        let _ = log.compactor.closing_thread.set(here);
        log.maintenance.stop();
        log.appender.stop_committer();
        for thread in threads.drain(..).filter(|thread| thread.thread().id() != here) {
            // A thread that panicked has poisoned the log already.
            let _ = thread.join();
        }
        let outcome = outcome.and_then(|running| if running { finish_clean_shutdown(log) } else { Ok(()) });
        // What it writes now would come into a directory that may be another writer's soon.
        log.appender.await_leader();
        log.allocator.stop();
        log.appender.lock().stopped = Some(Error::Closed);
        {
            // One that another thread runs ends at its next pause.
            let _none_is_renamed = log.compactor.lock(log.storage());
            // A checkpoint that was begun before is written to the end while the lock is held.
            let _none_is_written = log.checkpointer.lock();
            log.reserve.close();
            let lock = log.appender.lock().directory_lock.take();
            drop(lock);
        }
        log.watermarks.wake_waiters();
        log.observers.closed();
        outcome
    }
}

impl Drop for LogOwner {
    fn drop(&mut self) {
        // No caller is left to be told; the next open recovers what this could not finish.
        let _ = self.close();
    }
}

/// Refuses new appends and commits what was submitted. False if the log was closed before.
fn stop_appending(log: &LogInner) -> Result<bool> {
    let Some(barrier) = log.appender.begin_close()? else { return Ok(false) };
    log.appender.request_commit(log, Caller::Close(&barrier));
    barrier.wait()?;
    Ok(true)
}

/// The last words of a log that is being closed.
fn finish_clean_shutdown(log: &LogInner) -> Result<()> {
    log.sync_all()?;
    let appended = log.counters.groups.load(Ordering::Relaxed) > 0;
    // One that another thread has begun holds what it was asked for, or gives it back.
    drop(log.checkpointer.lock());
    let trigger = &log.checkpoint_trigger;
    let changed = !log.recovery_report.clean || appended || trigger.is_due();
    if log.watermarks.committed() > 0 && changed || trigger.is_requested() {
        write_witness(log);
        log.checkpoint(true)?;
    }
    let active = log.appender.lock().target.active.take();
    if let Some(active) = active {
        // What was preallocated and is not needed goes back; readers look at less than this.
        let truncated = active.file.set_len(active.position);
        truncated.map_err(|e| Error::io("truncate", active.segment.name(), e))?;
        log.segments.seal(active.segment);
    }
    log.unsynced.close();
    // A failure costs nothing: the next session tries again.
    let _ = log.reclaimer.finish(log);
    log.allocator.close(log.storage(), &log.segments(), &log.options);
    log.segments.store_indexes()?;
    // Each session leaves a segment. The same goes for these.
    let _ = log.compactor.merge_small_segments(log, false);
    log.reserve.refill();
    Ok(())
}
