//! Group commit: one thread, the *leader*, writes and syncs the batches of all waiting threads.
//!
//! A thread stages its batch under the write lock and receives a [`Ticket`]. [`Caller::role`] then decides
//! whether the thread leads, delegates the group to the background *committer* thread, or waits. The leader
//! releases the lock during I/O, so that other threads can stage the next group in the meantime.
//!
//! Tickets complete after their group has been written and, under `Durability::Sync`, synced.

use std::mem;
use std::sync::Arc;

use crate::batch::Batch;
use crate::error::{Error, Result};
use crate::format::checkpoint::StreamState;
use crate::format::control::Control;
use crate::format::{DATA_START, MIN_SEGMENT_BYTES};
use crate::ids::{ProducerId, StreamId};
use crate::log::cancellation::Cancellation;
use crate::log::deferred::{self, in_waker};
use crate::log::files::allocator::{self, CapacityPlan};
use crate::log::inner::LogInner;
use crate::log::lock_order;
use crate::log::write::completion::Ticket;
use crate::log::write::staging::{
    Admission, CommitGroup, FrameStamp, WriteState, check_limits, queued_bytes,
};
use crate::log::write::writer::{GroupWriter, WriteFailure};
use crate::log::write::{AppendOptions, Appended, PendingAppend};
use crate::storage::ForkGuard;
use crate::sync::{Condvar, OrderedMutex, OrderedMutexGuard, thread};

/// Attempts to commit control records on a full volume. Two suffice unless appends resume and fill it in between.
const MAX_CONTROL_ATTEMPTS: u32 = 16;

/// What became of a batch that was handed over.
enum Enqueued<'a> {
    Committed(Appended),
    Staged(Appended, Ticket, WriteGuard<'a>),
}

/// The reason why a thread wants the staged group to be committed.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Caller<'a> {
    /// The thread has just staged a frame and is about to block on its ticket.
    Append(&'a Ticket),
    /// The thread has just staged a batch and must not block.
    Submit,
    /// The thread is about to block on a ticket that it received earlier.
    Wait(&'a Ticket),
    /// The thread is closing the log, so the committer may have exited.
    Close(&'a Ticket),
    /// The thread cannot stage its batch until the queue drains.
    QueueFull,
    /// The thread has no ticket, and commits only if no other thread is doing so.
    Opportunistic,
    /// The thread is the committer.
    Committer,
}

/// The part that a thread plays in committing the staged group.
#[derive(Debug, Clone, Copy)]
enum Role {
    /// Commit the group on this thread.
    Lead,
    /// Leave the group to the committer or the current leader.
    Delegate,
    /// Delegate the group, then block until a leader finishes.
    AwaitLeader,
}

impl<'a> Caller<'a> {
    /// Decides whether the calling thread leads or waits. Returns `None` if there is nothing for it to do.
    ///
    /// `unassisted` is the result of [`unassisted_ticket`](Self::unassisted_ticket).
    #[inline(always)]
    fn role(self, state: &mut WriteState, has_committer: bool, unassisted: Option<&Ticket>) -> Option<Role> {
        let has_leader = state.leader.has_leader();
        if let Some(ticket) = unassisted {
            let is_pending = ticket.try_result().is_none() && !state.is_idle();
            return is_pending.then_some(if has_leader { Role::AwaitLeader } else { Role::Lead });
        }
        match self {
            Caller::Append(_) => {
                let leads = state.leader.should_lead(state.group.blocked_threads, has_committer);
                Some(if leads { Role::Lead } else { Role::Delegate })
            }
            Caller::Submit => Some(Role::Delegate),
            Caller::QueueFull if !has_leader && (!has_committer || in_waker()) => Some(Role::Lead),
            Caller::QueueFull => Some(Role::AwaitLeader),
            // Leading saves a context switch to the committer.
            Caller::Wait(_) | Caller::Close(_) | Caller::Opportunistic | Caller::Committer => {
                state.needs_leader().then_some(Role::Lead)
            }
        }
    }

    /// Returns the caller's ticket if the caller cannot rely on the committer to complete it.
    ///
    /// The committer may have exited, or it may be running a waker that cannot return before this call does:
    /// the call may come from that waker, or hold a lock that the waker needs.
    #[inline(always)]
    fn unassisted_ticket(self) -> Option<&'a Ticket> {
        match self {
            Caller::Close(ticket) => Some(ticket),
            Caller::Append(ticket) | Caller::Wait(ticket) if in_waker() || deferred::is_deferring() => {
                Some(ticket)
            }
            _ => None,
        }
    }
}

pub(crate) type WriteGuard<'a> = OrderedMutexGuard<'a, WriteState>;

/// The write side of a log.
///
/// Its lock is never held while a thread waits for a group. The leader takes the active segment out, so that
/// others stage while it writes.
#[derive(Debug)]
pub(crate) struct Appender {
    /// The process that may write. `None` in a log opened for reading only.
    owner: Option<ForkGuard>,
    state: OrderedMutex<WriteState>,
    /// The queue has room again.
    group_finished: Condvar,
    /// There is work for the committer.
    work_available: Condvar,
}

impl Appender {
    pub(crate) fn new(state: WriteState) -> Self {
        let owner = state.directory_lock.as_ref().map(|_| ForkGuard::new());
        let state = OrderedMutex::new(lock_order::WRITE_STATE, state);
        Appender { owner, state, group_finished: Condvar::new(), work_available: Condvar::new() }
    }

    pub(crate) fn lock(&self) -> WriteGuard<'_> {
        self.state.lock()
    }

    /// A forked child shares the files and has none of the threads. One of them may have had a lock, which nobody
    /// will ever release: so this comes before any lock is taken.
    pub(crate) fn check_process(&self) -> Result<()> {
        match self.owner {
            Some(owner) if !owner.is_same_process() => Err(Error::Forked { opened_by: owner.pid() }),
            _ => Ok(()),
        }
    }

    /// For calls that write.
    pub(crate) fn lock_running(&self) -> Result<WriteGuard<'_>> {
        self.check_process()?;
        let state = self.lock();
        state.check_running()?;
        Ok(state)
    }

    /// For what writes beside the appends: the directory is still ours, also while the log is being closed.
    pub(crate) fn lock_owned(&self) -> Result<WriteGuard<'_>> {
        self.check_process()?;
        let state = self.lock();
        if state.directory_lock.is_some() { Ok(state) } else { Err(Error::Closed) }
    }

    /// For calls that write, but not at once.
    pub(crate) fn check_running(&self) -> Result<()> {
        self.lock_running().map(drop)
    }

    /// What a stream has, with the batches whose commit is under way.
    pub(crate) fn stream(&self, stream: StreamId) -> Option<StreamState> {
        self.lock().sequencer.streams.find(&stream)
    }

    /// The sequence number of the newest batch of a producer, with those whose commit is under way.
    pub(crate) fn last_sequence(&self, producer: ProducerId) -> Option<u64> {
        self.lock().sequencer.producers.last_batch(&producer).map(|last| last.id.sequence)
    }

    /// Gives the threads of the previous group time to stage their next batches, so that they share one sync.
    fn delay_group<'a>(&'a self, state: WriteGuard<'a>) -> WriteGuard<'a> {
        drop(state);
        thread::yield_now();
        let mut state = self.lock();
        let blocked = state.group.blocked_threads;
        if let Some(delay) = state.leader.group_delay(blocked, state.sync_time) {
            state.wait_for(&self.work_available, delay);
            let has_grown = state.group.blocked_threads > blocked;
            state.leader.finish_delay(has_grown);
        }
        state
    }

    /// Wakes the committer if no thread leads and it was not called yet.
    fn wake_committer(&self, state: &mut WriteState) {
        if state.leader.request_wakeup() {
            self.work_available.notify_one();
        }
    }

    /// Something is staged: a witness will be needed when the log falls idle.
    pub(crate) fn request_witness(&self, state: &mut WriteState) {
        if !state.needs_witness {
            state.needs_witness = true;
            self.work_available.notify_one();
        }
    }

    /// The committer ends, as the log is stopped.
    pub(crate) fn stop_committer(&self) {
        // Under the lock, so that the committer has either seen the stop or hears the call.
        drop(self.lock());
        self.work_available.notify_all();
    }

    /// Refuses new appends. What was submitted is committed when the ticket says so; `None` if the log was
    /// closed before.
    pub(crate) fn begin_close(&self) -> Result<Option<Ticket>> {
        let mut state = self.lock();
        match &state.stopped {
            Some(Error::Closed) => return Ok(None),
            Some(stopped) => return Err(stopped.clone()),
            None => state.stopped = Some(Error::Closed),
        }
        let barrier = state.stage_barrier();
        drop(state);
        self.group_finished.notify_all();
        Ok(Some(barrier))
    }

    /// Acknowledges nothing any more.
    pub(crate) fn poison(&self, log: &LogInner, error: Error) -> Error {
        let error = error.in_directory(|| log.storage().name());
        let mut state = self.lock();
        state.stopped = Some(error.poisoned());
        // A leader completes its own group when it is back and sees why the log stopped.
        let next_seq = log.watermarks.committed() + 1;
        let staged = (!state.leader.has_leader()).then(|| state.discard_staged(next_seq));
        drop(state);
        self.group_finished.notify_all();
        if let Some(staged) = staged {
            staged.complete(0, Some(error.clone()));
        }
        error
    }

    /// Waits until no thread writes a group. After a poison, one may be at it still.
    pub(crate) fn await_leader(&self) {
        let mut state = self.lock();
        while state.leader.has_leader() {
            state.wait(&self.group_finished);
        }
    }

    /// Blocks until the batch is committed.
    pub(crate) fn append(
        &self,
        log: &LogInner,
        stream: StreamId,
        batch: &Batch,
        options: &AppendOptions,
    ) -> Result<Appended> {
        match self.enqueue(log, stream, batch, options)? {
            Enqueued::Committed(appended) => Ok(appended),
            Enqueued::Staged(appended, ticket, state) => self.commit(log, &ticket, state).map(|()| appended),
        }
    }

    /// Assigns SeqIds to the batch without waiting for its commit.
    pub(crate) fn submit(
        &self,
        log: &Arc<LogInner>,
        stream: StreamId,
        batch: &Batch,
        options: &AppendOptions,
    ) -> Result<PendingAppend> {
        let (appended, ticket) = match self.enqueue(log, stream, batch, options)? {
            Enqueued::Committed(appended) => (appended, None),
            Enqueued::Staged(appended, ticket, state) => {
                drop(self.drive(log, state, Caller::Submit));
                (appended, Some(ticket))
            }
        };
        Ok(PendingAppend { log: Arc::clone(log), ticket, appended })
    }

    /// Writes a control record, and blocks until it is committed and applied. Its SeqId.
    pub(crate) fn commit_control(&self, log: &LogInner, control: Control) -> Result<u64> {
        self.commit_controls(log, &[control], false)
    }

    /// Commits control records in one group, in a new segment if `next_segment` is set. Returns the last SeqId.
    ///
    /// A group that finds the volume full fails as a whole. Control records are idempotent, so they are then
    /// staged again, without batches and with access to the reserve.
    pub(crate) fn commit_controls(
        &self,
        log: &LogInner,
        controls: &[Control],
        next_segment: bool,
    ) -> Result<u64> {
        let mut attempts = 1;
        loop {
            let mut state = self.lock_running()?;
            if next_segment {
                state.target.position = None;
            }
            self.request_witness(&mut state);
            let mut last = None;
            for control in controls {
                let random = || log.storage().random() as u32;
                last = Some(state.stage_control(control.clone(), FrameStamp::now(log), random)?);
            }
            let Some((seq, ticket)) = last else { return Ok(0) };
            match self.commit(log, &ticket, state) {
                Err(error) if log.reserve.can_recover_from(&error) && attempts < MAX_CONTROL_ATTEMPTS => {
                    attempts += 1
                }
                outcome => return outcome.map(|()| seq),
            }
        }
    }

    /// Whether appends are rejected because the volume was found full.
    pub(crate) fn is_volume_full(&self) -> bool {
        self.lock().target.volume_full
    }

    /// Accepts appends again after the volume was full, if a segment for a frame of `bytes` can be allocated.
    #[cold]
    pub(crate) fn resume_appends(&self, log: &LogInner, bytes: u64) -> Result<WriteGuard<'_>> {
        let first = allocator::initial_capacity(None, log.options.segment_bytes);
        let capacity = log.reserve.fit_segment(first, &log.segments()).unwrap_or(MIN_SEGMENT_BYTES);
        let mut slot = log.allocator.lock_spare();
        *slot = Some(log.allocate_for_appends(&mut slot, capacity.max(DATA_START + bytes))?);
        drop(slot);
        let mut state = self.lock_running()?;
        state.target.volume_full = false;
        state.target.capacity = CapacityPlan::new(first, log.options.segment_bytes);
        state.target.capacity.record_allocation(capacity, first);
        Ok(state)
    }

    /// Blocks until everything staged so far is committed, or taken back.
    pub(crate) fn flush(&self, log: &LogInner) -> Result<()> {
        let mut state = self.lock_running()?;
        let ticket = state.stage_barrier();
        let _either_way = self.commit(log, &ticket, state);
        Ok(())
    }

    /// Commits a batch at once where that can be, and stages it elsewhere.
    fn enqueue(
        &self,
        log: &LogInner,
        stream: StreamId,
        batch: &Batch,
        options: &AppendOptions,
    ) -> Result<Enqueued<'_>> {
        check_limits(batch, &log.options)?;
        let (admission, mut state) = self.admit(log, stream, batch, options)?;
        let (appended, ticket) = match admission {
            Admission::Empty => return Ok(Enqueued::Committed(Appended::EMPTY)),
            Admission::Retry(first, ticket) => (first, ticket),
            Admission::New => {
                let stamp = FrameStamp::now(log);
                let direct =
                    options.producer.is_none().then(|| state.append_direct(log, stream, batch, stamp));
                if let Some(outcome) = direct.flatten() {
                    drop(state);
                    let appended = outcome?;
                    log.observers.committed([stream].into_iter());
                    return Ok(Enqueued::Committed(appended));
                }
                state.stage(stream, batch, options, stamp, || log.storage().random() as u32)?
            }
        };
        Ok(Enqueued::Staged(appended, ticket, state))
    }

    /// Waits for room, and checks the options. A retry is not staged again: it waits for what is, the first
    /// attempt included.
    fn admit(
        &self,
        log: &LogInner,
        stream: StreamId,
        batch: &Batch,
        options: &AppendOptions,
    ) -> Result<(Admission, WriteGuard<'_>)> {
        let (bytes, limit) = (queued_bytes(batch, options), log.options.queue_bytes);
        let mut state = self.lock_running()?;
        loop {
            if let Some(admission) = state.check_empty_or_retry(stream, batch, options)? {
                return Ok((admission, state));
            }
            if state.target.volume_full {
                drop(state);
                state = self.resume_appends(log, bytes)?;
                continue;
            }
            if state.queued_bytes == 0 || state.queued_bytes + bytes <= limit {
                break;
            }
            if options.fail_if_full {
                return Err(Error::QueueFull { queued_bytes: state.queued_bytes, limit });
            }
            state = self.drive(log, state, Caller::QueueFull);
            state.check_running()?;
            Cancellation::check_current()?;
        }
        state.check_conditions(stream, options, log.options.max_producers)?;
        self.request_witness(&mut state);
        Ok((Admission::New, state))
    }

    /// Blocks until the frame that was just staged under `state` is committed.
    pub(crate) fn commit<'a>(
        &'a self,
        log: &LogInner,
        ticket: &Ticket,
        mut state: WriteGuard<'a>,
    ) -> Result<()> {
        state.group.blocked_threads += 1;
        drop(self.drive(log, state, Caller::Append(ticket)));
        ticket.wait()
    }

    /// Commits the staged group if `caller` is chosen to lead. The caller must still wait for its ticket.
    pub(crate) fn request_commit(&self, log: &LogInner, caller: Caller<'_>) {
        // A completed ticket must not contend for the write lock.
        if !matches!(caller, Caller::Wait(ticket) if ticket.try_result().is_some()) {
            drop(self.drive(log, self.lock(), caller));
        }
    }

    /// Carries out the caller's [`Role`]. Every group commit starts here.
    // On the append path `caller` is a constant, so inlining removes the branches of the other callers.
    #[inline(always)]
    fn drive<'a>(&'a self, log: &LogInner, mut state: WriteGuard<'a>, caller: Caller<'_>) -> WriteGuard<'a> {
        let has_committer = log.has_threads();
        let unassisted = caller.unassisted_ticket();
        while let Some(role) = caller.role(&mut state, has_committer, unassisted) {
            match role {
                Role::Lead => {
                    state = self.lead(log, state);
                    // Threads that staged batches in the meantime rely on this leader to commit or delegate them.
                    while !has_committer && state.needs_leader() {
                        state = self.lead(log, state);
                    }
                    if !state.group.is_empty() && !matches!(caller, Caller::Committer) {
                        self.wake_committer(&mut state);
                    }
                }
                Role::Delegate => self.wake_committer(&mut state),
                Role::AwaitLeader => {
                    self.wake_committer(&mut state);
                    state.wait(&self.group_finished);
                }
            }
            if unassisted.is_none() {
                break;
            }
        }
        state
    }

    /// Commits the staged group and completes its tickets. The lock is released during I/O and callbacks.
    fn lead<'a>(&'a self, log: &LogInner, mut state: WriteGuard<'a>) -> WriteGuard<'a> {
        state.leader.begin();
        let process = self.check_process();
        let mut group = state.take_group();
        let mut active = state.target.active.take();
        drop(state);

        let guard = PanicGuard { appender: self, group: &group };
        let mut written = GroupWriter { log }.write_group(&mut active, &group, process);
        log.metadata.apply(group.controls_before(written.next_seq));
        mem::forget(guard);

        let mut state = self.lock();
        let waiters = group.blocked_threads + state.group.blocked_threads;
        state.leader.end(waiters);
        if let Some(time) = written.sync_time {
            state.sync_time = (state.sync_time * 7 + time) / 8;
        }
        state.target.active = active;
        if let Some(error @ Error::Poisoned(_)) = &state.stopped {
            // A sync in the background failed meanwhile: nothing is acknowledged any more.
            written.next_seq = 0;
            written.failure = Some(WriteFailure { error: error.clone(), poison: true });
        }
        state.queued_bytes = state.queued_bytes.saturating_sub(group.bytes.len() as u64);
        let committed = log.watermarks.committed();
        state.sequencer.commit(committed, &mut group.streams);
        if let Some(failure) = &mut written.failure {
            failure.error = failure.error.clone().in_directory(|| log.storage().name());
            if log.reserve.can_recover_from(&failure.error) && !state.target.volume_full {
                state.target.volume_full = true;
                log.reserve.request_reclaim();
                log.maintenance.notify();
            }
        }
        let failure = written.failure.as_ref();
        let staged = failure.map(|failure| state.roll_back(committed, failure));
        self.group_finished.notify_all();
        drop(state);
        let error = written.failure.map(|failure| failure.error);
        // A waker may close the log, and wait for a thread that waits for the other group.
        let all_first = staged.is_some().then(|| deferred::defer_while(()));
        for outcome in [Some(&group.completion), staged.as_ref()].into_iter().flatten() {
            outcome.complete(written.next_seq, error.clone());
        }
        drop(all_first);
        log.observers.committed(group.streams.iter().copied());
        group.clear();
        let mut state = self.lock();
        state.spare_group = Some(group);
        state
    }
}

/// Poisons the log and fails all tickets if the leader panics, so that no thread waits forever.
struct PanicGuard<'a> {
    appender: &'a Appender,
    group: &'a CommitGroup,
}

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        let error = Error::Internal("a thread panicked while it committed").poisoned();
        let mut state = self.appender.lock();
        state.leader.abandon();
        state.stopped = Some(error.clone());
        let staged = mem::take(&mut state.group);
        drop(state);
        self.appender.group_finished.notify_all();
        let _defer_wakers = deferred::defer_while(());
        for completion in [&self.group.completion, &staged.completion] {
            completion.complete(0, Some(error.clone()));
        }
    }
}

/// Runs the committer thread, which commits delegated groups and writes a witness when the log is idle.
pub(crate) fn run_committer(log: &LogInner) {
    crate::storage::minimize_timer_slack();
    let appender = &log.appender;
    let mut state = appender.lock();
    loop {
        if state.leader.should_delay(state.group.blocked_threads) {
            state = appender.delay_group(state);
        }
        state.leader.clear_wakeup();
        if state.needs_leader() {
            state = appender.drive(log, state, Caller::Committer);
        } else if log.maintenance.is_stopped() {
            return;
        } else if state.needs_witness && state.stopped.is_none() {
            let next_seq = state.sequencer.next_seq;
            let timed_out = state.wait_for(&appender.work_available, log.options.idle_sync_delay);
            if timed_out && state.sequencer.next_seq == next_seq && state.is_idle() {
                drop(state);
                write_witness(log);
                state = appender.lock();
            }
        } else {
            state.wait(&appender.work_available);
        }
    }
}

/// Syncs the log and appends a *witness*: an empty frame which records that all earlier frames are durable.
///
/// The witness lets recovery distinguish corruption of the last records from a torn tail. Errors are not
/// returned, because they either poison the log or are harmless.
pub(crate) fn write_witness(log: &LogInner) {
    if log.sync_all().is_err() {
        return;
    }
    let mut state = log.appender.lock();
    if !state.needs_witness || !state.is_idle() || log.watermarks.durable() + 1 != state.sequencer.next_seq {
        return;
    }
    state.needs_witness = false;
    if state.stage_witness(log.storage().unix_micros()) {
        drop(log.appender.drive(log, state, Caller::Opportunistic));
    }
}
