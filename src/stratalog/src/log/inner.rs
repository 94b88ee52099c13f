//! The shared state of an open log, and its shutdown sequence.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::error::{Error, Result};
use crate::format::checkpoint::StreamState;
use crate::format::control::ProducerEntry;
use crate::format::origin::OriginFile;
use crate::ids::{ProducerId, SeqId, StreamId};
use crate::log::deferred;
use crate::log::files::SegmentStore;
use crate::log::maintenance::checkpoint::Checkpointer;
use crate::log::maintenance::compaction::Compactor;
use crate::log::maintenance::reclaim::Reclaimer;
use crate::log::maintenance::retention::RetentionEnforcer;
use crate::log::metadata::Metadata;
use crate::log::metadata::streams::inherit;
use crate::log::notify::Signals;
use crate::log::read::follower::{Follower, Refreshed};
use crate::log::recovery::apply::RecoveryReport;
use crate::log::recovery::rule::ScanMode;
use crate::log::recovery::scan::ScanStart;
use crate::log::write::group_commit::Appender;
use crate::options::Options;
use crate::segment::{OpenSegment, Segment};
use crate::sync::atomic::Ordering;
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
    pub(crate) store: Arc<SegmentStore>,
    pub(crate) metadata: Arc<Metadata>,
    pub(crate) signals: Arc<Signals>,
    pub(crate) appender: Arc<Appender>,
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

impl std::ops::Deref for LogInner {
    type Target = SegmentStore;

    fn deref(&self) -> &SegmentStore {
        &self.store
    }
}

impl LogInner {
    pub(crate) fn check_open(&self) -> Result<()> {
        self.signals.check_open()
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
        let is_ready = || watermarks.committed() > last_seen || self.signals.maintenance.is_stopped();
        if self.follower.is_some() {
            self.poll_for_commit(timeout, is_ready)?;
        } else {
            if !self.appender.has_committer() {
                // Without a committer thread, submitted batches might otherwise never be committed.
                self.appender.assist();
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
        deferred::check_not_in_waker()?;
        let current_thread = thread::current().id();
        let mut threads = self.threads.lock();
        let flushed = log.follower.is_none().then(|| log.appender.begin_close()).flatten();
        let _ = log.compactor.closing_thread.set(current_thread);
        log.signals.maintenance.stop();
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
            let _compaction_guard = log.compactor.lock();
            // A checkpoint in progress must also finish before the directory is unlocked.
            let _checkpoint_guard = log.checkpointer.lock();
            log.reserve.close();
            let lock = log.appender.lock().directory_lock.take();
            drop(lock);
        }
        log.watermarks.wake_waiters();
        log.appender.observers.closed();
        self.close_result.get_or_init(|| result).clone()
    }
}

impl Drop for LogOwner {
    fn drop(&mut self) {
        // A waker may drop the last handle. No other call can be in progress then, so blocking is safe.
        // The error cannot be reported here. The next open recovers from an incomplete shutdown.
        let _ = deferred::outside_waker(|| self.close());
    }
}

/// Syncs the log, writes the final checkpoint and indexes, and releases unused space.
fn finish_clean_shutdown(log: &LogInner) -> Result<()> {
    log.appender.sync_all()?;
    let has_writes = log.appender.counters().groups.load(Ordering::Relaxed) > 0;
    let is_dirty = !log.recovery_report.clean || has_writes || log.signals.checkpoint.is_due();
    if log.watermarks.committed() > 0 && is_dirty {
        log.appender.write_witness();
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
