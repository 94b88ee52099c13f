//! Passes what the log says about commits on to those that are interested. Holds no log and no callback of
//! a user, so the committing thread may be the last to drop it.

use std::sync::Arc;

use super::interested::{InterestMap, Interested};
use super::scheduler::Scheduler;
use crate::ids::StreamId;
use crate::log::CommitObserver;
use crate::sync::atomic::Ordering;

pub(super) struct Dispatcher {
    pub(super) interest: InterestMap,
    pub(super) scheduler: Arc<Scheduler>,
}

impl Dispatcher {
    pub(super) fn new(scheduler: Arc<Scheduler>) -> Self {
        Dispatcher { interest: InterestMap::new(), scheduler }
    }

    fn notify(&self, interested: &Interested) {
        // Both sides exchange, so one of the two sees the other: a run sees this notification or the
        // records, and only the first notification since its last look goes on to the scheduler.
        let all = interested.threaded.iter().chain(&interested.inline);
        self.scheduler.wake(all.filter(|subscription| !subscription.notified.swap(true, Ordering::AcqRel)));
        interested.pulls.iter().for_each(|pull| pull.wake());
    }

    /// For a log that does not tell what was committed.
    pub(super) fn notify_all(&self) {
        self.interest.all().iter().for_each(|interested| self.notify(interested));
        self.scheduler.log_moved();
    }

    pub(super) fn wake_pulls(&self) {
        let all = self.interest.all();
        all.iter().flat_map(|interested| &interested.pulls).for_each(|pull| pull.wake());
    }

    /// Nothing is called back any more, and no pull waits any more.
    pub(super) fn shut(&self) {
        self.scheduler.shut();
        self.wake_pulls();
    }
}

impl CommitObserver for Dispatcher {
    fn committed(&self, stream: StreamId) {
        if let Some(interested) = self.interest.of(stream) {
            self.notify(&interested);
        }
    }

    fn moved(&self) {
        self.scheduler.log_moved();
    }

    fn closed(&self) {
        self.shut();
    }
}
