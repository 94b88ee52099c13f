//! The shared state of an open log, and its shutdown sequence.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::error::{Error, Result};
use crate::format::MIN_SEGMENT_BYTES;
use crate::format::checkpoint::StreamState;
use crate::format::control::ProducerEntry;
use crate::format::origin::OriginFile;
use crate::ids::{ProducerId, SeqId, StreamId};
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
use crate::log::read::follower::{Follower, Refreshed};
use crate::log::recovery::apply::RecoveryReport;
use crate::log::recovery::rule::ScanMode;
use crate::log::recovery::scan::ScanStart;
use crate::log::write::group_commit::{Appender, Caller, write_witness};
use crate::options::{Durability, Maintenance, Options};
use crate::segment::{LogContext, OpenSegment, Segment};
use crate::storage::Storage;
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::sync::thread::{self, JoinHandle};
use crate::sync::{Instant, Mutex, OrderedMutex};

/// The interval at which a waiting follower checks the files for new commits.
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

    /// Returns whether batches are synced before they are committed.
    pub(crate) fn syncs_each_group(&self) -> bool {
        self.options.durability == Durability::Sync
    }

    pub(crate) fn has_threads(&self) -> bool {
        self.options.maintenance == Maintenance::Threads
    }

    /// Returns the last SeqId that is visible to readers.
    ///
    /// A commit becomes visible in its segment just before the watermark advances. Both are consulted, so
    /// that a caller who has read a record can immediately pass its SeqId to another method.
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

    /// Fails if the log is closed. A poisoned log passes this check, because it can still be read.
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

    /// Commits the batches in flight and calls `persist`, then fails if any submitted batch was not written.
    pub(crate) fn barrier(&self, persist: impl FnOnce() -> Result<()>) -> Result<()> {
        let flushed = self.appender.flush(self);
        let submitted = self.appender.check_submitted();
        // The failure of one batch must not keep the others from becoming durable.
        let persisted = self.appender.check_running().and_then(|()| persist());
        flushed.and(persisted).and(submitted)
    }

    /// See [`Checkpointer::write`].
    pub(crate) fn checkpoint(&self, clean: bool) -> Result<()> {
        self.checkpointer.write(self, clean)
    }

    /// Resets the last timestamp to the system clock and persists it in a checkpoint.
    pub(crate) fn reset_time(&self) -> Result<()> {
        self.appender.check_running()?;
        self.appender.lock().sequencer.last_micros = self.storage().unix_micros();
        self.checkpoint(false)
    }

    /// Implements [`Log::check_writable`](crate::Log::check_writable).
    pub(crate) fn check_writable(&self) -> Result<()> {
        // Once an append has been rejected, space for a small segment does not show that a retry would fit.
        let was_rejected = self.appender.lock_running()?.target.volume_full;
        let capacity = if was_rejected { self.options.segment_bytes } else { MIN_SEGMENT_BYTES };
        let mut slot = self.allocator.lock_spare();
        self.allocator.check_space(&mut slot, self.storage(), &self.reserve, &self.segments(), capacity)
    }

    /// Implements [`Log::forget_producers_by`](crate::Log::forget_producers_by).
    pub(crate) fn forget_producers(&self, upto: &dyn Fn(ProducerId) -> SeqId) -> Result<u64> {
        self.appender.check_running()?;
        let committed = self.last_visible_seq();
        let keep = |last: &ProducerEntry| last.first_seq > upto(last.id.producer).0.min(committed);
        let removed = {
            let _checkpoint_guard = self.checkpointer.lock();
            // The table may be large, so filter it outside the write lock. Only a checkpoint could replace
            // it.
            let table = self.appender.lock().sequencer.producers.table().clone();
            let table = table.filtered(keep);
            let producers = &mut self.appender.lock().sequencer.producers;
            let old_count = producers.count();
            producers.forget(keep, table);
            old_count - producers.count()
        };
        if removed > 0 {
            self.checkpoint(false)?;
        }
        Ok(removed)
    }

    /// Returns whether a segment whose file is missing has been replaced by compaction.
    pub(crate) fn is_replaced(&self, segment: &Arc<Segment>) -> Result<bool> {
        self.any_replaced(std::slice::from_ref(segment))
    }

    /// Returns whether any of `segments` is no longer in the segment list. A follower reloads the list first.
    pub(crate) fn any_replaced(&self, segments: &[Arc<Segment>]) -> Result<bool> {
        if let Some(position) = &self.follower {
            Follower { log: self }.reload_segments(&mut position.lock())?;
        }
        let current = self.segments();
        Ok(segments.iter().any(|segment| !current.iter().any(|other| Arc::ptr_eq(other, segment))))
    }

    /// Scans a read-only log for new commits.
    pub(crate) fn refresh(&self) -> Result<Refreshed> {
        let Some(position) = &self.follower else { return Ok(Refreshed::default()) };
        Follower { log: self }.refresh(&mut position.lock(), ScanMode::Poll)
    }

    /// Refreshes a read-only log that has just opened a compacted file, which may lack records whose purge it
    /// has not seen yet. Returns whether it did.
    pub(crate) fn load_purges_of(&self, segment: &OpenSegment) -> Result<bool> {
        if self.follower.is_none() || !segment.header.compacted || segment.purges_loaded.get().is_some() {
            return Ok(false);
        }
        match self.refresh() {
            // Corruption at the end of the log must not prevent reading what precedes it.
            Err(error) if !error.is_corruption() => return Err(error),
            _ => segment.purges_loaded.get_or_init(|| ()),
        };
        Ok(true)
    }

    /// Waits for a commit after the SeqId `last_seen`. Returns false if the timeout expires first.
    pub(crate) fn wait_for_commit(&self, last_seen: u64, timeout: Option<Duration>) -> Result<bool> {
        let watermarks = &self.watermarks;
        let is_ready = || watermarks.committed() > last_seen || self.maintenance.is_stopped();
        if self.follower.is_some() {
            self.poll_for_commit(timeout, is_ready)?;
        } else {
            if !self.has_threads() {
                // Without a committer thread, submitted batches might otherwise never be committed.
                self.appender.request_commit(self, Caller::Opportunistic);
            }
            watermarks.wait(timeout, is_ready);
        }
        self.check_open()?;
        Ok(watermarks.committed() > last_seen)
    }

    fn poll_for_commit(&self, timeout: Option<Duration>, is_ready: impl Fn() -> bool) -> Result<()> {
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        loop {
            self.refresh()?;
            let remaining = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            if is_ready() || remaining == Some(Duration::ZERO) {
                return Ok(());
            }
            thread::sleep(
                remaining.map_or(FOLLOWER_POLL_INTERVAL, |remaining| remaining.min(FOLLOWER_POLL_INTERVAL)),
            );
        }
    }

    /// Returns the committed state of a stream, including any records it inherited as a fork.
    pub(crate) fn committed_stream(&self, stream: StreamId) -> Option<StreamState> {
        let lookup = |stream: StreamId| {
            let state = self.appender.lock();
            state.sequencer.committed_stream(&stream, self.last_visible_seq())
        };
        let mut state = lookup(stream);
        if let Some((ancestor, fork_point)) = self.metadata.inherited(stream) {
            inherit(&mut state, lookup(ancestor).map_or(fork_point.seq, |state| state.first_seq), fork_point);
        }
        state
    }
}

/// Commit counters, accumulated since the log was opened.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) syncs: AtomicU64,
    pub(crate) groups: AtomicU64,
    pub(crate) records: AtomicU64,
    pub(crate) bytes: AtomicU64,
}

impl Counters {
    /// Counts a written group. Only one thread writes at a time, so no atomic read-modify-write is needed.
    pub(crate) fn record_group(&self, records: u64, bytes: u64) {
        let add = |counter: &AtomicU64, amount| {
            counter.store(counter.load(Ordering::Relaxed) + amount, Ordering::Relaxed);
        };
        add(&self.groups, 1);
        add(&self.records, records);
        add(&self.bytes, bytes);
    }

    pub(crate) fn record_syncs(&self, count: u64) {
        self.syncs.fetch_add(count, Ordering::Relaxed);
    }
}

/// Closes the log when dropped. Only `Log` handles own it, so readers and threads do not keep the log open.
pub(crate) struct LogOwner {
    pub(crate) inner: Arc<LogInner>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// The result of the first close. Every caller needs it, since any of them may have submitted batches.
    close_result: OnceLock<Result<()>>,
}

impl LogOwner {
    pub(crate) fn new(inner: Arc<LogInner>, threads: Vec<JoinHandle<()>>) -> Self {
        LogOwner { inner, threads: Mutex::new(threads), close_result: OnceLock::new() }
    }

    /// Commits pending batches, stops the background threads and releases the directory lock.
    pub(crate) fn close(&self) -> Result<()> {
        let log = &self.inner;
        if let Err(error) = log.appender.check_process() {
            // This is a forked child. The files belong to the parent, and the threads do not exist here.
            if let Some(mut threads) = self.threads.try_lock() {
                std::mem::take(&mut *threads).into_iter().for_each(std::mem::forget);
            }
            return Err(error);
        }
        let current_thread = thread::current().id();
        let mut threads = if in_waker() {
            // A close that is already in progress may be waiting for this thread, or running on it.
            let Some(threads) = self.threads.try_lock() else { return Ok(()) };
            threads
        } else {
            self.threads.lock()
        };
        let flushed = log.follower.is_none().then(|| stop_appending(log)).flatten();
        let _ = log.compactor.closing_thread.set(current_thread);
        log.maintenance.stop();
        log.appender.stop_committer();
        for thread in threads.drain(..).filter(|thread| thread.thread().id() != current_thread) {
            // A thread that panicked has poisoned the log already.
            let _ = thread.join();
        }
        // The failure of one batch must not keep the others from becoming durable.
        let result = flushed.map_or(Ok(()), |flushed| flushed.and(finish_clean_shutdown(log)));
        let result = result.and_then(|()| log.appender.check_submitted());
        // No write may be in progress when the directory is unlocked, because another writer could take over.
        log.appender.await_leader();
        log.allocator.stop();
        log.appender.lock().stopped = Some(Error::Closed);
        {
            // A compaction on another thread stops at its next cancellation check.
            let _compaction_guard = log.compactor.lock(log.storage());
            // A checkpoint in progress must also finish before the directory is unlocked.
            let _checkpoint_guard = log.checkpointer.lock();
            log.reserve.close();
            let lock = log.appender.lock().directory_lock.take();
            drop(lock);
        }
        log.watermarks.wake_waiters();
        log.observers.closed();
        self.close_result.get_or_init(|| result).clone()
    }
}

impl Drop for LogOwner {
    fn drop(&mut self) {
        // The error cannot be reported here. The next open recovers from an incomplete shutdown.
        let _ = self.close();
    }
}

/// Rejects new appends and commits the submitted ones. Returns `None` if the log was already closed.
fn stop_appending(log: &LogInner) -> Option<Result<()>> {
    let commit = |barrier| {
        log.appender.request_commit(log, Caller::Close(&barrier));
        barrier.wait()
    };
    log.appender.begin_close().transpose().map(|barrier| barrier.and_then(commit))
}

/// Syncs the log, writes the final checkpoint and indexes, and releases unused space.
fn finish_clean_shutdown(log: &LogInner) -> Result<()> {
    log.sync_all()?;
    let has_writes = log.counters.groups.load(Ordering::Relaxed) > 0;
    // Wait for a concurrent checkpoint, which either satisfies the pending request or restores it.
    drop(log.checkpointer.lock());
    let trigger = &log.checkpoint_trigger;
    let is_dirty = !log.recovery_report.clean || has_writes || trigger.is_due();
    if log.watermarks.committed() > 0 && is_dirty || trigger.is_requested() {
        write_witness(log);
        log.checkpoint(true)?;
    }
    let active = log.appender.lock().target.active.take();
    if let Some(active) = active {
        // Release the unused preallocated space. Readers never access bytes beyond this position.
        let result = active.file.set_len(active.position);
        result.map_err(|e| Error::io("truncate", active.segment.name(), e))?;
        log.segments.seal(active.segment);
    }
    log.unsynced.close();
    // Reclaiming is best effort, because the next session retries it.
    let _ = log.reclaimer.finish(log);
    log.allocator.close(log.storage(), &log.segments(), &log.options);
    log.segments.store_indexes()?;
    // Every session starts a new segment, so small ones accumulate. Merging them is also best effort.
    let _ = log.compactor.merge_small_segments(log, false);
    log.reserve.refill();
    Ok(())
}
