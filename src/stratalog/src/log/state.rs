//! An open log: its parts, and what they do together.

use std::sync::Arc;
use std::time::Duration;

use crate::batch::Batch;
use crate::error::{Error, Result};
use crate::format::origin::OriginFile;
use crate::ids::{SeqId, StreamId};
use crate::log::append::appender::Appender;
use crate::log::append::options::AppendOptions;
use crate::log::append::pending::{Appended, PendingAppend};
use crate::log::core::LogCore;
use crate::log::follower::Follower;
use crate::log::lock_order;
use crate::log::maintenance::checkpoint::Checkpointer;
use crate::log::maintenance::chunked_sync::Syncer;
use crate::log::maintenance::compact::{Compaction, Compactor};
use crate::log::maintenance::reclaim::Reclaimer;
use crate::log::maintenance::retention::Retainer;
use crate::log::recovery::apply::RecoveryReport;
use crate::log::recovery::scan::{ScanMode, Start};
use crate::segment::Segment;
use crate::sync::{Instant, OrderedMutex, thread};

/// Between two looks of a follower that waits.
const POLL: Duration = Duration::from_millis(10);

/// The parts, from the inside out: a part is given those before it, and knows none after it.
#[derive(Debug)]
pub(crate) struct LogState {
    pub(crate) core: LogCore,
    pub(crate) appender: Appender,
    pub(crate) syncer: Syncer,
    pub(crate) checkpointer: Checkpointer,
    pub(crate) reclaimer: Reclaimer,
    pub(crate) retainer: Retainer,
    pub(crate) compactor: Compactor,
    pub(crate) report: RecoveryReport,
    /// Of a copy: what it was made from.
    pub(crate) origin: Option<OriginFile>,
    /// What went wrong in the background and did not stop the log.
    pub(crate) background_error: OrderedMutex<Option<Error>>,
    /// The place of a follower, in a log opened for reading only.
    pub(crate) follower: Option<OrderedMutex<Start>>,
}

impl LogState {
    pub(crate) fn new(
        core: LogCore,
        appender: Appender,
        checkpointer: Checkpointer,
        report: RecoveryReport,
        follower: Option<Start>,
    ) -> Self {
        let compactor = Compactor::new(core.metadata.read().any_purged());
        LogState {
            core,
            appender,
            syncer: Syncer,
            checkpointer,
            reclaimer: Reclaimer::default(),
            retainer: Retainer::default(),
            compactor,
            report,
            origin: None,
            background_error: OrderedMutex::new(lock_order::BACKGROUND_ERROR, None),
            follower: follower.map(|start| OrderedMutex::new(lock_order::FOLLOW, start)),
        }
    }

    pub(crate) fn append(
        &self,
        stream: StreamId,
        batch: &Batch,
        options: &AppendOptions,
    ) -> Result<Appended> {
        self.appender.append(&self.core, stream, batch, options)
    }

    pub(crate) fn submit(
        self: &Arc<Self>,
        stream: StreamId,
        batch: &Batch,
        options: &AppendOptions,
    ) -> Result<PendingAppend> {
        let (appended, ticket) = self.appender.submit(&self.core, stream, batch, options)?;
        Ok(PendingAppend { log: Arc::clone(self), ticket, appended })
    }

    pub(crate) fn sync_all(&self) -> Result<()> {
        self.syncer.sync_all(&self.core, &self.appender)
    }

    /// See [`Checkpointer::write`].
    pub(crate) fn checkpoint(&self, clean: bool) -> Result<()> {
        self.checkpointer.write(&self.core, &self.appender, &self.syncer, clean)
    }

    /// Times go on from the clock, wherever they were. Durable with the checkpoint.
    pub(crate) fn reset_time(&self) -> Result<()> {
        self.appender.check_running()?;
        self.appender.lock().numbers.last_micros = self.core.storage().unix_micros();
        self.checkpoint(false)
    }

    /// Forgets the producers whose last batch begins at `upto` or before, durably.
    pub(crate) fn forget_producers(&self, upto: SeqId) -> Result<u64> {
        self.appender.check_running()?;
        let committed = SeqId(self.core.newest());
        if upto > committed {
            return Err(Error::NotCommitted { what: "forget", seq_id: upto, committed });
        }
        let forgotten = {
            let _none_is_written = self.checkpointer.exclude();
            // Its table stays as it is meanwhile, and may be long.
            let table = self.appender.lock().numbers.producers.table().clone();
            let table = table.filtered(|last| last.first_seq > upto.0);
            let producers = &mut self.appender.lock().numbers.producers;
            let before = producers.count();
            producers.forget(upto.0, table);
            before - producers.count()
        };
        if forgotten > 0 {
            self.checkpoint(false)?;
        }
        Ok(forgotten)
    }

    /// Removes the segments in which nothing is left. Those of which much is dead are due for the log's own
    /// compaction, or are compacted at once if the volume is nearly full.
    pub(crate) fn free_dead(&self) -> Result<()> {
        self.compactor.schedule.ask(&self.core);
        self.reclaimer.free_dead(&self.core, &self.appender, &self.syncer, &self.checkpointer)?;
        if self.appender.is_volume_full() || self.core.reserve.is_low() {
            self.compactor.reclaim_now(self)?;
        }
        self.core.reserve.refill();
        Ok(())
    }

    /// Frees the segments that cursor updates leave on a full volume, before they exhaust the reserve. Background
    /// maintenance alone may fall behind, or never run in a short session.
    pub(crate) fn free_control_segments(&self) {
        if self.core.reserve.take_control_segment_started() {
            // The update itself is committed, and the next segment tries again.
            let _ = self.reclaimer.free_dead(&self.core, &self.appender, &self.syncer, &self.checkpointer);
        }
    }

    /// A compaction, which asks between pieces whether it may go on.
    pub(crate) fn compaction<'a>(&'a self, may_go_on: &'a dyn Fn() -> Result<()>) -> Compaction<'a> {
        let LogState { core, appender, syncer, checkpointer, reclaimer, .. } = self;
        Compaction { core, appender, syncer, checkpointer, reclaimer, may_go_on }
    }

    /// Makes one segment of small neighbours, if there are enough of them, and no other compaction is under way.
    pub(crate) fn join_small(&self, may_checkpoint: bool) -> Result<()> {
        if self.appender.is_volume_full() {
            // Control-only segments could no longer be freed once they are merged with live records.
            return Ok(());
        }
        let Some(mut work) = self.compactor.try_exclude() else { return Ok(()) };
        self.compaction(&|| Ok(())).join_small(&mut work, may_checkpoint)
    }

    /// The file of a segment is gone, and it was not freed: whether another segment has its place by now.
    pub(crate) fn is_replaced(&self, segment: &Arc<Segment>) -> Result<bool> {
        self.any_replaced(std::slice::from_ref(segment))
    }

    /// The same of one of several.
    pub(crate) fn any_replaced(&self, segments: &[Arc<Segment>]) -> Result<bool> {
        if let Some(place) = &self.follower {
            let _none_moves_it = place.lock();
            Follower { core: &self.core, appender: &self.appender }.list_again()?;
        }
        let held = self.core.snapshot();
        Ok(segments.iter().any(|segment| !held.iter().any(|held| Arc::ptr_eq(held, segment))))
    }

    /// In a log opened for reading only, looks for what was committed since the last look. True if anything
    /// was.
    pub(crate) fn refresh(&self, mode: ScanMode) -> Result<bool> {
        let Some(place) = &self.follower else { return Ok(false) };
        Follower { core: &self.core, appender: &self.appender }.refresh(&mut place.lock(), mode)
    }

    /// Whether something was committed after SeqId `seen`; waits for it.
    pub(crate) fn wait_for_more(&self, seen: u64, timeout: Option<Duration>) -> Result<bool> {
        let watermarks = &self.core.watermarks;
        let more = || watermarks.committed() > seen || self.core.maintenance.stopped();
        if self.follower.is_some() {
            self.poll_for_more(timeout, more)?;
        } else {
            if !self.core.has_threads() {
                // The thread that waits commits: there may be no other.
                self.appender.lead_staged(&self.core);
            }
            watermarks.wait(timeout, more);
        }
        self.core.check_open()?;
        Ok(watermarks.committed() > seen)
    }

    fn poll_for_more(&self, timeout: Option<Duration>, more: impl Fn() -> bool) -> Result<()> {
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        loop {
            self.refresh(ScanMode::Poll)?;
            let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            if more() || left == Some(Duration::ZERO) {
                return Ok(());
            }
            thread::sleep(left.map_or(POLL, |left| left.min(POLL)));
        }
    }
}
