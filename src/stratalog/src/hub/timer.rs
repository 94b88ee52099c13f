//! What the hub's threads run.

use std::time::Duration;

use super::run::{self, Upto};
use super::scheduler::{Role, Timer, Worker};
use super::slot::Terminal;
use super::state::HubState;
use crate::error::Error;
use crate::ids::SeqId;
use crate::sync::Instant;

/// How often a log that was opened for reading only is asked for news.
const POLL: Duration = Duration::from_millis(10);
/// And after it could not answer.
const POLL_RETRY: Duration = Duration::from_millis(100);
/// Failures in a row, other than of the operating system, after which the hub gives up to follow the log.
const POLL_TRIES: u32 = 10;

pub(super) fn run(state: &HubState, role: Role) {
    match role {
        Role::Worker => {
            let worker = Worker::new(state.scheduler());
            while let Some(subscription) = worker.next_job() {
                run::serve(state, &subscription, Upto::Dry);
            }
        }
        Role::Timer => {
            let mut timer = Timer::new(state.scheduler());
            let mut poll = state.feed.is_read_only().then(Poll::new);
            while timer.tick(state.feed.as_ref()) {
                let poll_due = poll.as_mut().map(|poll| poll.ask_if_due(state));
                timer.sleep(poll_due);
            }
            timer.end();
        }
    }
}

/// A log opened for reading only does not tell what was committed.
struct Poll {
    due: Instant,
    /// What was committed up to here, all subscriptions know of. A refresh returns only to its first
    /// caller that something is new, and that may be any thread.
    seen: SeqId,
    failures: u32,
}

impl Poll {
    fn new() -> Self {
        Poll { due: Instant::now(), seen: SeqId(0), failures: 0 }
    }

    /// Returns when it is due next.
    fn ask_if_due(&mut self, state: &HubState) -> Instant {
        if self.due <= Instant::now() {
            let next = self.ask(state);
            self.due = Instant::now() + next;
        }
        self.due
    }

    fn ask(&mut self, state: &HubState) -> Duration {
        match state.feed.refresh() {
            Ok(()) => {
                self.failures = 0;
                let committed = state.feed.committed_in_all();
                if committed > self.seen {
                    self.seen = committed;
                    state.dispatcher.notify_all();
                }
                POLL
            }
            Err(error) => {
                state.cannot_follow(&error, self.gives_up(&error));
                POLL_RETRY
            }
        }
    }

    fn gives_up(&mut self, error: &Error) -> bool {
        let counts = !matches!(error, Error::Io { .. });
        self.failures += u32::from(counts);
        counts && self.failures >= POLL_TRIES
    }
}

impl HubState {
    /// The log can't tell what is new. Subscriptions keep the reason, and stop if the hub gives up.
    fn cannot_follow(&self, error: &Error, gives_up: bool) {
        let mut all = self.scheduler().all();
        all.retain(|(_, phase)| !phase.is_over());
        for (subscription, _) in all {
            subscription.note_failure(error.to_string());
            if gives_up {
                self.remove(&subscription, Terminal::Stopped);
            }
        }
        if gives_up {
            self.dispatcher.wake_pulls();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_of_the_operating_system_do_not_count() {
        let mut poll = Poll::new();
        let io = Error::io("read", "segment", std::io::Error::other("injected"));
        assert!((0..2 * POLL_TRIES).all(|_| !poll.gives_up(&io)));
        assert!((1..POLL_TRIES).all(|_| !poll.gives_up(&Error::Closed)));
        assert!(!poll.gives_up(&io));
        assert!(poll.gives_up(&Error::Closed));
    }
}
