//! The subscription of each collection, and the collections that need attention.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use crate::hub::{Feed, Incarnation};
use crate::ingest::{Error, Result};
use crate::pool::Task;
use crate::sync::{Condvar, Instant, Mutex};
use crate::{CommitObserver, Error as LogError, StreamId, StreamName, Subscription, SubscriptionState};

/// One attempt to consume a collection.
pub(super) struct Member {
    pub(super) collection: StreamName,
    pub(super) incarnation: Incarnation,
    pub(super) subscription: Result<Subscription, Failure>,
}

/// The reason why a subscription did not start.
pub(super) struct Failure {
    pub(super) error: Error,
    pub(super) attempts: u32,
    /// The time of the next attempt, or `None` if it could not succeed.
    pub(super) retry_at: Option<Instant>,
}

impl Member {
    pub(super) fn is_deleted(&self, feed: &dyn Feed) -> bool {
        self.incarnation.check(feed).is_err()
    }

    /// Returns the state and the last error, unless records are being delivered normally.
    pub(super) fn trouble(&self) -> Option<(SubscriptionState, Option<String>)> {
        match &self.subscription {
            Ok(subscription) => subscription.trouble(),
            Err(Failure { error, retry_at, .. }) => {
                let state = retry_at.map_or(SubscriptionState::Stopped, |_| SubscriptionState::Retrying);
                Some((state, Some(error.to_string())))
            }
        }
    }
}

/// The state that the supervisor shares with its handle, with ending subscriptions and with committing threads.
///
/// No other lock is taken under its own. It is emptied before its owner releases it, so that a committing thread
/// never drops a subscription.
#[derive(Default)]
pub(super) struct Roster {
    state: Mutex<State>,
    has_outcome: Condvar,
    /// Runs the supervisor.
    pub(super) task: Task,
}

#[derive(Default)]
struct State {
    members: HashMap<StreamId, Arc<Member>>,
    /// The collections that the supervisor knows and that have no running subscription. A remote backend has to
    /// keep watching them for a deletion.
    inactive: HashSet<StreamId>,
    /// The collections to visit, and the same as a set.
    queue: VecDeque<StreamId>,
    queued: HashSet<StreamId>,
    /// The number of times that a member has been added or a collection forgotten.
    outcomes: u64,
    /// The reason why all delivery has ended.
    end: Option<Error>,
}

impl State {
    fn enqueue(&mut self, id: StreamId) -> bool {
        // A remote backend also reports on the stream of the log-wide cursor, which is not a collection.
        let is_new = id != StreamId::ALL && self.end.is_none() && self.queued.insert(id);
        if is_new {
            self.queue.push_back(id);
        }
        is_new
    }
}

impl Roster {
    pub(super) fn check_running(&self) -> Result<()> {
        self.state.lock().end.clone().map_or(Ok(()), Err)
    }

    pub(super) fn member(&self, id: StreamId) -> Option<Arc<Member>> {
        self.state.lock().members.get(&id).cloned()
    }

    pub(super) fn members(&self) -> Vec<Arc<Member>> {
        self.state.lock().members.values().cloned().collect()
    }

    /// Asks the supervisor to visit a collection.
    pub(super) fn request_visit(&self, id: StreamId) {
        if self.state.lock().enqueue(id) {
            self.task.notify();
        }
    }

    /// Asks the supervisor to visit a collection that has records, unless it has a member.
    pub(super) fn discover(&self, id: StreamId) {
        let mut state = self.state.lock();
        if !state.members.contains_key(&id) && state.enqueue(id) {
            drop(state);
            self.task.notify();
        }
    }

    /// Removes up to `limit` collections from the queue, oldest first.
    pub(super) fn take_visits(&self, limit: usize) -> Vec<StreamId> {
        let State { queue, queued, .. } = &mut *self.state.lock();
        let ids: Vec<_> = queue.drain(..limit.min(queue.len())).collect();
        for id in &ids {
            queued.remove(id);
        }
        ids
    }

    /// Removes the member of a collection, so that another can be added or the collection be forgotten.
    pub(super) fn remove_member(&self, id: StreamId) {
        let mut state = self.state.lock();
        state.inactive.insert(id);
        let member = state.members.remove(&id);
        drop(state);
        drop(member);
    }

    pub(super) fn add_member(&self, member: Member) {
        let mut state = self.state.lock();
        state.members.insert(member.collection.id(), Arc::new(member));
        state.outcomes += 1;
        self.has_outcome.notify_all();
    }

    /// Records that a collection does not exist.
    pub(super) fn forget(&self, id: StreamId) {
        let mut state = self.state.lock();
        state.inactive.remove(&id);
        state.outcomes += 1;
        self.has_outcome.notify_all();
    }

    /// Records that a collection's subscription is about to start.
    pub(super) fn activate(&self, id: StreamId) {
        self.state.lock().inactive.remove(&id);
    }

    /// Records that a collection's subscription has ended or failed to start.
    pub(super) fn deactivate(&self, id: StreamId) {
        self.state.lock().inactive.insert(id);
        self.request_visit(id);
    }

    pub(super) fn is_inactive(&self, id: StreamId) -> bool {
        self.state.lock().inactive.contains(&id)
    }

    /// Returns the member of a collection if it satisfies `is_current`. Otherwise, this has the collection visited,
    /// and returns `None` once that may have happened or `deadline` has passed.
    pub(super) fn wait_for_member(
        &self,
        id: StreamId,
        is_current: impl Fn(&Member) -> bool,
        deadline: Option<Instant>,
    ) -> Result<Option<Arc<Member>>> {
        let outcomes = self.state.lock().outcomes;
        self.check_running()?;
        if let Some(member) = self.member(id).filter(|member| is_current(member)) {
            return Ok(Some(member));
        }
        self.request_visit(id);
        self.task.check()?;
        let mut state = self.state.lock();
        let awaits_turn = |state: &State| state.queued.contains(&id) && !state.members.contains_key(&id);
        while state.end.is_none() && (state.outcomes == outcomes || awaits_turn(&state)) {
            match deadline {
                None => self.has_outcome.wait(&mut state),
                Some(deadline) if self.has_outcome.wait_until(&mut state, deadline).timed_out() => break,
                Some(_) => {}
            }
        }
        Ok(None)
    }

    /// Records that all delivery is to end. The first reason is kept.
    pub(super) fn end(&self, reason: Error) {
        let mut state = self.state.lock();
        state.end.get_or_insert(reason);
        state.queue.clear();
        state.queued.clear();
        drop(state);
        self.has_outcome.notify_all();
        self.task.notify();
    }

    pub(super) fn clear(&self) {
        let mut state = self.state.lock();
        state.inactive.clear();
        let members = std::mem::take(&mut state.members);
        drop(state);
        drop(members);
    }
}

impl CommitObserver for Roster {
    fn committed(&self, stream: StreamId) {
        self.discover(stream);
    }

    fn deleted(&self, stream: StreamId) {
        self.request_visit(stream);
    }

    fn log_advanced(&self) {}

    fn closed(&self) {
        self.end(LogError::Closed.into());
    }

    fn watched_streams(&self) -> Vec<StreamId> {
        self.state.lock().inactive.iter().copied().collect()
    }
}
