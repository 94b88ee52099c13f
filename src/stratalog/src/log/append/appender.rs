//! The lock of the write state, and the threads that wait for it.

use std::time::Duration;

use crate::error::{Error, Result};
use crate::format::checkpoint::StreamState;
use crate::ids::{ProducerId, StreamId};
use crate::log::append::group::CommitGroup;
use crate::log::append::outcome::Ticket;
use crate::log::append::staging::WriteState;
use crate::log::calls;
use crate::log::core::LogCore;
use crate::log::lock_order;
use crate::storage::ForkGuard;
use crate::sync::{Condvar, OrderedMutex, OrderedMutexGuard};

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
    room: Condvar,
    /// There is work for the committer.
    work: Condvar,
}

impl Appender {
    pub(crate) fn new(state: WriteState) -> Self {
        let owner = state.lock.as_ref().map(|_| ForkGuard::here());
        let state = OrderedMutex::new(lock_order::WRITE_STATE, state);
        Appender { owner, state, room: Condvar::new(), work: Condvar::new() }
    }

    pub(crate) fn lock(&self) -> WriteGuard<'_> {
        self.state.lock()
    }

    /// A forked child shares the files and has none of the threads. One of them may have had a lock, which nobody
    /// will ever release: so this comes before any lock is taken.
    pub(crate) fn check_process(&self) -> Result<()> {
        match self.owner {
            Some(owner) if !owner.is_here() => Err(Error::Forked { opened_by: owner.pid() }),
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
        if state.lock.is_some() { Ok(state) } else { Err(Error::Closed) }
    }

    /// For calls that write, but not at once.
    pub(crate) fn check_running(&self) -> Result<()> {
        self.lock_running().map(drop)
    }

    /// What a stream has, with the batches whose commit is under way.
    pub(crate) fn stream(&self, stream: StreamId) -> Option<StreamState> {
        self.lock().numbers.streams.find(stream.as_bytes())
    }

    /// The sequence number of the newest batch of a producer, with those whose commit is under way.
    pub(crate) fn last_sequence(&self, producer: ProducerId) -> Option<u64> {
        self.lock().numbers.producers.last(producer.as_bytes()).map(|last| last.note.sequence)
    }

    pub(super) fn wait_for_room(&self, state: &mut WriteGuard<'_>) {
        state.wait(&self.room);
    }

    /// Waits until there is work for the committer. True if the time is over.
    pub(crate) fn wait_for_work(&self, state: &mut WriteGuard<'_>, time: Option<Duration>) -> bool {
        let Some(time) = time else {
            state.wait(&self.work);
            return false;
        };
        state.wait_for(&self.work, time)
    }

    /// Wakes the committer if no thread leads and it was not called yet.
    pub(crate) fn call_committer(&self, state: &mut WriteState) {
        if state.election.call() {
            self.work.notify_one();
        }
    }

    /// Something is staged: a witness will be needed when the log falls idle.
    pub(super) fn will_need_witness(&self, state: &mut WriteState) {
        if !state.unwitnessed {
            state.unwitnessed = true;
            self.work.notify_one();
        }
    }

    /// The committer ends, as the log is stopped.
    pub(crate) fn end_committer(&self) {
        // Under the lock, so that the committer has either seen the stop or hears the call.
        drop(self.lock());
        self.work.notify_all();
    }

    /// Refuses new appends. What was submitted is committed when the ticket says so; `None` if the log was
    /// closed before.
    pub(crate) fn refuse_new(&self) -> Result<Option<Ticket>> {
        let mut state = self.lock();
        match &state.stopped {
            Some(Error::Closed) => return Ok(None),
            Some(stopped) => return Err(stopped.clone()),
            None => state.stopped = Some(Error::Closed),
        }
        let barrier = state.stage_barrier();
        drop(state);
        self.room.notify_all();
        Ok(Some(barrier))
    }

    /// Acknowledges nothing any more.
    pub(crate) fn poison(&self, core: &LogCore, error: Error) -> Error {
        let error = error.in_directory(|| core.storage().name());
        let mut state = self.lock();
        state.stopped = Some(error.poisoned());
        // A leader completes its own group when it is back and sees why the log stopped.
        let next_seq = core.watermarks.committed() + 1;
        let staged = (!state.election.is_leading()).then(|| state.set_back(next_seq));
        drop(state);
        self.room.notify_all();
        if let Some(staged) = staged {
            staged.complete(0, Some(error.clone()));
        }
        error
    }

    /// Waits until no thread writes a group. After a poison, one may be at it still.
    pub(crate) fn await_leader(&self) {
        let mut state = self.lock();
        while state.election.is_leading() {
            self.wait_for_room(&mut state);
        }
    }

    /// The queue has room, or never will.
    pub(crate) fn room_changed(&self) {
        self.room.notify_all();
    }

    /// A leader panicked, with `group` in its hands: no thread is left waiting.
    pub(super) fn leader_panicked(&self, group: &CommitGroup) {
        let error = Error::Internal("a thread panicked while it committed").poisoned();
        let mut state = self.lock();
        state.election.abandon();
        state.stopped = Some(error.clone());
        let staged = std::mem::take(&mut state.group);
        drop(state);
        self.room.notify_all();
        let _all_before_a_waker = calls::may_commit(());
        for outcome in [&group.outcome, &staged.outcome] {
            outcome.complete(0, Some(error.clone()));
        }
    }
}
