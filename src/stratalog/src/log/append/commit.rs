//! Group commit: one thread writes and syncs for all that wait.
//!
//! Waiters are told once a group is written, and synced where that is promised.

use crate::batch::Batch;
use crate::error::{Error, Result};
use crate::format::control::Control;
use crate::format::{DATA_START, MIN_SEGMENT_BYTES};
use crate::ids::StreamId;
use crate::log::append::active::Failure;
use crate::log::append::admission::{Admission, check_limits, queued_bytes};
use crate::log::append::appender::{Appender, WriteGuard};
use crate::log::append::group::CommitGroup;
use crate::log::append::numbers::Stamp;
use crate::log::append::options::AppendOptions;
use crate::log::append::outcome::{Ticket, in_a_waker};
use crate::log::append::pending::Appended;
use crate::log::append::writer::GroupWriter;
use crate::log::calls;
use crate::log::cancellation::Cancellation;
use crate::log::core::LogCore;
use crate::log::maintenance::spare::{self, CapacityPlan};

/// Attempts to commit control records on a full volume. Two suffice unless appends resume and fill it in between.
const MAX_CONTROL_ATTEMPTS: u32 = 16;

/// What became of a batch that was handed over.
pub(crate) enum HandedOver<'a> {
    Committed(Appended),
    Staged(Appended, Ticket, WriteGuard<'a>),
}

impl Stamp {
    pub(super) fn now(core: &LogCore) -> Stamp {
        Stamp {
            committed_when_written: !core.syncs_each_group(),
            durable_upto: core.watermarks.durable(),
            now_micros: core.storage().unix_micros(),
        }
    }
}

impl Appender {
    /// Blocks until the batch is committed.
    pub(crate) fn append(
        &self,
        core: &LogCore,
        stream: StreamId,
        batch: &Batch,
        options: &AppendOptions,
    ) -> Result<Appended> {
        match self.hand_over(core, stream, batch, options)? {
            HandedOver::Committed(appended) => Ok(appended),
            HandedOver::Staged(appended, ticket, state) => {
                self.commit(core, &ticket, state).map(|()| appended)
            }
        }
    }

    /// Returns once the batch has its numbers; the ticket says when it is committed, if it is not yet.
    pub(crate) fn submit(
        &self,
        core: &LogCore,
        stream: StreamId,
        batch: &Batch,
        options: &AppendOptions,
    ) -> Result<(Appended, Option<Ticket>)> {
        match self.hand_over(core, stream, batch, options)? {
            HandedOver::Committed(appended) => Ok((appended, None)),
            HandedOver::Staged(appended, ticket, mut state) => {
                self.call_committer(&mut state);
                Ok((appended, Some(ticket)))
            }
        }
    }

    /// Writes a control record, and blocks until it is committed and applied. Its SeqId.
    pub(crate) fn control(&self, core: &LogCore, control: Control) -> Result<u64> {
        self.control_in(core, control, false)
    }

    /// As [`control`](Self::control); it begins a segment, if that is asked for.
    pub(crate) fn control_in(&self, core: &LogCore, control: Control, next_segment: bool) -> Result<u64> {
        self.commit_controls(core, &[control], next_segment)
    }

    /// As [`control`](Self::control), for several that are committed together.
    pub(crate) fn controls(&self, core: &LogCore, controls: Vec<Control>) -> Result<()> {
        self.commit_controls(core, &controls, false).map(drop)
    }

    /// Returns the SeqId of the last record. A group that finds the volume full fails as a whole, so the records
    /// are then staged again, without batches and with access to the reserve. Repeating one is harmless.
    fn commit_controls(&self, core: &LogCore, controls: &[Control], next_segment: bool) -> Result<u64> {
        let mut attempts = 1;
        loop {
            let mut state = self.lock_running()?;
            if next_segment {
                state.place.spot = None;
            }
            self.will_need_witness(&mut state);
            let mut last = None;
            for control in controls {
                let random = || core.storage().random() as u32;
                last = Some(state.stage_control(control.clone(), Stamp::now(core), random)?);
            }
            let Some((seq, ticket)) = last else { return Ok(0) };
            match self.commit(core, &ticket, state) {
                Err(error) if core.reserve.covers(&error) && attempts < MAX_CONTROL_ATTEMPTS => attempts += 1,
                outcome => return outcome.map(|()| seq),
            }
        }
    }

    /// Whether appends are rejected because the volume was found full.
    pub(crate) fn is_volume_full(&self) -> bool {
        self.lock().place.volume_full
    }

    /// Accepts appends again after the volume was full, if a segment for a frame of `bytes` can be allocated.
    #[cold]
    pub(super) fn resume_appends(&self, core: &LogCore, bytes: u64) -> Result<WriteGuard<'_>> {
        let first = spare::first_capacity(None, core.options.segment_bytes);
        let capacity = core.reserve.fit_segment(first, &core.snapshot()).unwrap_or(MIN_SEGMENT_BYTES);
        let mut slot = core.preallocator.slot();
        *slot = Some(core.take_spare_for_appends(&mut slot, capacity.max(DATA_START + bytes))?);
        drop(slot);
        let mut state = self.lock_running()?;
        state.place.volume_full = false;
        state.place.capacity = CapacityPlan::new(first, core.options.segment_bytes);
        state.place.capacity.made(capacity, first);
        Ok(state)
    }

    /// Blocks until everything staged so far is committed, or taken back.
    pub(crate) fn complete_staged(&self, core: &LogCore) -> Result<()> {
        let mut state = self.lock_running()?;
        let ticket = state.stage_barrier();
        let _either_way = self.commit(core, &ticket, state);
        Ok(())
    }

    /// Commits a batch at once where that can be, and stages it elsewhere.
    fn hand_over(
        &self,
        core: &LogCore,
        stream: StreamId,
        batch: &Batch,
        options: &AppendOptions,
    ) -> Result<HandedOver<'_>> {
        check_limits(batch, &core.options)?;
        let (admission, mut state) = self.admit(core, stream, batch, options)?;
        let (appended, ticket) = match admission {
            Admission::Empty => return Ok(HandedOver::Committed(Appended::NOTHING)),
            Admission::Retry(first, ticket) => (first, ticket),
            Admission::New => {
                let stamp = Stamp::now(core);
                let direct = options.note.is_none().then(|| state.append_direct(core, stream, batch, stamp));
                if let Some(outcome) = direct.flatten() {
                    drop(state);
                    let appended = outcome?;
                    core.observers.committed([stream].into_iter());
                    return Ok(HandedOver::Committed(appended));
                }
                state.stage(stream, batch, options, stamp, || core.storage().random() as u32)?
            }
        };
        Ok(HandedOver::Staged(appended, ticket, state))
    }

    /// Waits for room, and checks the options. A retry is not staged again: it waits for what is, the first
    /// attempt included.
    fn admit(
        &self,
        core: &LogCore,
        stream: StreamId,
        batch: &Batch,
        options: &AppendOptions,
    ) -> Result<(Admission, WriteGuard<'_>)> {
        let (bytes, limit) = (queued_bytes(batch, options), core.options.queue_bytes);
        let mut state = self.lock_running()?;
        loop {
            if let Some(admission) = state.known(stream, batch, options)? {
                return Ok((admission, state));
            }
            if state.place.volume_full {
                drop(state);
                state = self.resume_appends(core, bytes)?;
                continue;
            }
            if state.queued_bytes == 0 || state.queued_bytes + bytes <= limit {
                break;
            }
            if options.fail_if_full {
                return Err(Error::QueueFull { queued_bytes: state.queued_bytes, limit });
            }
            if (!core.has_threads() || in_a_waker()) && !state.election.is_leading() {
                state = self.lead_all(core, state);
                state.check_running()?;
                continue;
            }
            self.call_committer(&mut state);
            self.wait_for_room(&mut state);
            state.check_running()?;
            Cancellation::check_current()?;
        }
        state.check_conditions(stream, options, core.options.max_producers)?;
        self.will_need_witness(&mut state);
        Ok((Admission::New, state))
    }

    /// Blocks until what was staged is committed: leads, or waits for the thread that does.
    pub(super) fn commit(&self, core: &LogCore, ticket: &Ticket, mut state: WriteGuard<'_>) -> Result<()> {
        state.group.blocked += 1;
        let blocked = state.group.blocked;
        if is_awaited() {
            drop(state);
            self.commit_here(core, ticket);
        } else if state.election.joins(blocked, core.has_threads()) {
            self.lead_once(core, state);
        } else {
            self.call_committer(&mut state);
            drop(state);
        }
        ticket.wait()
    }

    /// A thread about to wait leads, if no other does: that saves the switch to the committer.
    pub(crate) fn lead_if_idle(&self, core: &LogCore, ticket: &Ticket) {
        if is_awaited() {
            self.commit_here(core, ticket);
        } else if ticket.outcome().is_none() {
            self.lead_staged(core);
        }
    }

    /// Commits what is staged, if no thread leads.
    pub(crate) fn lead_staged(&self, core: &LogCore) {
        let state = self.lock();
        if !state.election.is_leading() && !state.group.is_empty() {
            self.lead_once(core, state);
        }
    }

    /// Commits one group, then leaves what came in meanwhile to the committer, if there is one.
    pub(crate) fn lead_once(&self, core: &LogCore, state: WriteGuard<'_>) {
        let mut state = self.lead_all(core, state);
        if !state.group.is_empty() {
            self.call_committer(&mut state);
        }
    }

    /// Commits one group; without a committer, also what comes in meanwhile: nobody else may be there for it.
    fn lead_all<'a>(&'a self, core: &LogCore, state: WriteGuard<'a>) -> WriteGuard<'a> {
        let mut state = self.lead(core, state);
        while !core.has_threads() && !state.election.is_leading() && !state.group.is_empty() {
            state = self.lead(core, state);
        }
        state
    }

    /// Blocks until there is an outcome, and leads for it whenever no other thread does: the committer is gone, or may
    /// wait for this thread.
    pub(crate) fn commit_here(&self, core: &LogCore, ticket: &Ticket) {
        let mut state = self.lock();
        while ticket.outcome().is_none() && (state.election.is_leading() || !state.group.is_empty()) {
            if state.election.is_leading() {
                self.wait_for_room(&mut state);
            } else {
                // What came in meanwhile is others' too.
                self.lead_once(core, state);
                state = self.lock();
            }
        }
    }

    /// Takes the group, commits it, tells its waiters; returns with the lock, leading no more.
    pub(crate) fn lead<'a>(&'a self, core: &LogCore, mut state: WriteGuard<'a>) -> WriteGuard<'a> {
        state.election.begin();
        let process = self.check_process();
        let mut leader = Leader { appender: self, group: Some(state.take_group()) };
        let mut active = state.place.active.take();
        drop(state);
        let group = leader.group.as_ref();
        let written = group.map(|group| {
            let written = GroupWriter { core }.write_group(&mut active, group, process);
            core.metadata.apply(group.controls_before(written.next_seq));
            written
        });

        let mut state = self.lock();
        let waiters = group.map_or(0, |group| group.blocked) + state.group.blocked;
        state.election.end(waiters);
        if let Some(time) = written.as_ref().and_then(|written| written.synced_in) {
            state.sync_time = (state.sync_time * 7 + time) / 8;
        }
        state.place.active = active;
        let Some((mut group, mut written)) = leader.group.take().zip(written) else {
            return state;
        };
        if let Some(error @ Error::Poisoned(_)) = &state.stopped {
            // A sync in the background failed meanwhile: nothing is acknowledged any more.
            written.next_seq = 0;
            written.failure = Some(Failure { error: error.clone(), poison: true });
        }
        state.queued_bytes = state.queued_bytes.saturating_sub(group.bytes.len() as u64);
        let committed = core.watermarks.committed();
        state.numbers.commit(committed, &mut group.streams);
        if let Some(failure) = &mut written.failure {
            failure.error = failure.error.clone().in_directory(|| core.storage().name());
            if core.reserve.covers(&failure.error) && !state.place.volume_full {
                state.place.volume_full = true;
                core.reserve.request_reclaim();
                core.maintenance.notify();
            }
        }
        let failure = written.failure.as_ref();
        let staged = failure.map(|failure| state.take_back(committed, failure));
        self.room_changed();
        drop(state);
        let error = written.failure.map(|failure| failure.error);
        // A waker may close the log, and wait for a thread that waits for the other group.
        let all_first = staged.is_some().then(|| calls::may_commit(()));
        for outcome in [Some(&group.outcome), staged.as_ref()].into_iter().flatten() {
            outcome.complete(written.next_seq, error.clone());
        }
        drop(all_first);
        core.observers.committed(group.streams.iter().copied());
        group.clear();
        let mut state = self.lock();
        state.idle_group = Some(group);
        state
    }
}

/// Whether the committer may be in a waker that waits for this thread: it called the waker that this thread is in, or
/// one that needs a lock which this thread holds.
fn is_awaited() -> bool {
    in_a_waker() || calls::must_wait()
}

/// No thread is left waiting for a leader, even one that panics.
struct Leader<'a> {
    appender: &'a Appender,
    group: Option<CommitGroup>,
}

impl Drop for Leader<'_> {
    fn drop(&mut self) {
        if let Some(group) = self.group.take() {
            self.appender.leader_panicked(&group);
        }
    }
}
