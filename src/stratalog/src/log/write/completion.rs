//! What became of a group, told once to all its waiters.

use std::sync::Arc;
use std::task::Waker;

use crate::error::{Error, Result};
use crate::log::deferred::{call_unlocked, wake};
use crate::sync::Gate;

/// One for a group, however many wait: threads are woken by one call, and appending allocates nothing.
#[derive(Debug, Default)]
pub(crate) struct GroupCompletion {
    state: Gate<State>,
}

#[derive(Debug, Default)]
struct State {
    outcome: Option<Outcome>,
    sleepers: usize,
    /// Each at the place that its ticket was given.
    wakers: Vec<Option<Waker>>,
}

/// SeqIds below `next_seq` are committed; what keeps the others from it.
#[derive(Debug)]
struct Outcome {
    next_seq: u64,
    error: Option<Error>,
}

impl Outcome {
    fn of(&self, seq: u64) -> Result<()> {
        match &self.error {
            Some(error) if seq >= self.next_seq => Err(error.clone()),
            _ => Ok(()),
        }
    }
}

impl GroupCompletion {
    /// Wakes all waiters. The first outcome stays.
    pub(crate) fn complete(&self, next_seq: u64, error: Option<Error>) {
        let mut state = self.state.lock();
        if state.outcome.is_some() {
            return;
        }
        state.outcome = Some(Outcome { next_seq, error });
        let (sleepers, wakers) = (state.sleepers, std::mem::take(&mut state.wakers));
        drop(state);
        if sleepers > 0 {
            self.state.notify_all();
        }
        if !wakers.is_empty() {
            call_unlocked(move || wakers.into_iter().flatten().for_each(wake));
        }
    }

    /// As new, if nobody holds it but the caller.
    pub(crate) fn reuse(mut this: Arc<Self>) -> Arc<Self> {
        match Arc::get_mut(&mut this) {
            Some(outcome) => {
                *outcome.state.get_mut() = State::default();
                this
            }
            None => Arc::default(),
        }
    }
}

/// The right to hear whether one SeqId was committed.
#[derive(Debug)]
pub(crate) struct Ticket {
    group: Arc<GroupCompletion>,
    seq: u64,
    waker: Option<usize>,
}

impl Ticket {
    pub(crate) fn new(group: &Arc<GroupCompletion>, seq: u64) -> Self {
        Ticket { group: Arc::clone(group), seq, waker: None }
    }

    pub(crate) fn try_result(&self) -> Option<Result<()>> {
        self.group.state.lock().outcome.as_ref().map(|outcome| outcome.of(self.seq))
    }

    /// Blocks until there is an outcome.
    pub(crate) fn wait(&self) -> Result<()> {
        let mut state = self.group.state.lock();
        loop {
            if let Some(outcome) = &state.outcome {
                return outcome.of(self.seq);
            }
            state.sleepers += 1;
            state = self.group.state.wait(state);
            state.sleepers -= 1;
        }
    }

    /// The outcome, or `waker` is called when there is one; only the last one given is.
    pub(crate) fn poll(&mut self, waker: &Waker) -> Option<Result<()>> {
        let mut state = self.group.state.lock();
        if let Some(outcome) = &state.outcome {
            return Some(outcome.of(self.seq));
        }
        let place = *self.waker.get_or_insert(state.wakers.len());
        match state.wakers.get_mut(place) {
            Some(held) => *held = Some(waker.clone()),
            None => state.wakers.push(Some(waker.clone())),
        }
        None
    }
}
