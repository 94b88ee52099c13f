//! Which thread commits the next group, and how long it waits for more to come into it.
//!
//! Nothing is elected by vote: a thread that is about to wait leads, if no other does. That costs no switch
//! between threads. With several waiters at a time it would be the wrong one: the first to return with its
//! next batch would sync for itself alone, and all others would wait for that. Then the committer leads, and
//! gives them a part of a sync's time to return: the *group delay*.

use std::time::Duration;

/// With more waiters than this at a time, the committer leads.
const FEW: usize = 3;

/// Of so many waiters half is enough: the others stage while those are synced.
const MANY: usize = 32;

/// The group delay is one of so many parts of a sync's time.
const PARTS_OF_A_SYNC: u32 = 4;

#[derive(Debug, Default)]
pub(crate) struct Election {
    /// A thread is writing a group.
    leading: bool,
    /// The committer was called, and has not looked yet.
    called: bool,
    /// Threads that waited for the last group, or for the next one when the last one was complete.
    waiters: usize,
    /// Once so many threads are in the group, the last of them leads: no other is waited for.
    awaited: Option<usize>,
    delay: GroupDelay,
}

impl Election {
    pub(crate) fn is_leading(&self) -> bool {
        self.leading
    }

    /// This thread takes the group.
    pub(crate) fn begin(&mut self) {
        self.leading = true;
    }

    /// Its group is complete. So many threads waited for it, or wait for the next one.
    pub(crate) fn end(&mut self, waiters: usize) {
        self.leading = false;
        self.waiters = waiters;
        self.awaited = (waiters > 1 && self.delay.is_due()).then_some(waiters);
    }

    /// The leader panicked.
    pub(crate) fn abandon(&mut self) {
        self.leading = false;
    }

    /// A thread is about to wait, the last one of `blocked` in the group: whether it leads.
    pub(crate) fn joins(&mut self, blocked: usize, has_committer: bool) -> bool {
        let all_here = self.awaited.is_some_and(|awaited| blocked >= awaited);
        if self.leading || (has_committer && self.expects_more() && !all_here) {
            return false;
        }
        if self.awaited.take().is_some() {
            self.delay.learn(true);
        }
        true
    }

    /// Whether the committer has to be woken: no thread leads, and it was not called yet.
    pub(crate) fn call(&mut self) -> bool {
        let woken = !self.leading && !self.called;
        self.called |= woken;
        woken
    }

    /// The committer looks for work.
    pub(crate) fn answer(&mut self) {
        self.called = false;
    }

    /// Whether the committer gives others the chance to come into a group of `blocked` threads.
    pub(crate) fn gathers(&self, blocked: usize) -> bool {
        let enough = if self.waiters < MANY { self.waiters } else { self.waiters.div_ceil(2) };
        self.expects_more() && blocked < enough
    }

    /// How long the committer waits for more; `None` for not at all.
    pub(crate) fn group_delay(&self, blocked: usize, sync_time: Duration) -> Option<Duration> {
        let delay = sync_time / PARTS_OF_A_SYNC;
        (blocked > 0 && !self.leading && self.awaited.is_some() && !delay.is_zero()).then_some(delay)
    }

    /// The group delay is over: `came` if any thread came meanwhile. Once all were there, the last one leads
    /// and has learned that.
    pub(crate) fn delayed(&mut self, came: bool) {
        if self.awaited.take().is_some() {
            self.delay.learn(came);
        }
    }

    fn expects_more(&self) -> bool {
        self.awaited.is_some() || self.waiters > FEW
    }
}

/// How often the group delay is tried: not at all for longer and longer while no thread comes in it.
#[derive(Debug, Default)]
struct GroupDelay {
    pause: u32,
    left: u32,
}

impl GroupDelay {
    const LONGEST_PAUSE: u32 = 63;

    fn is_due(&mut self) -> bool {
        self.left = self.left.saturating_sub(1);
        self.left == 0
    }

    fn learn(&mut self, paid: bool) {
        self.pause = if paid { 0 } else { (self.pause * 2 + 1).min(Self::LONGEST_PAUSE) };
        self.left = self.pause + 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYNC: Duration = Duration::from_micros(400);

    /// An election after a group for which so many threads waited.
    fn after(waiters: usize) -> Election {
        let mut election = Election::default();
        election.begin();
        election.end(waiters);
        election
    }

    #[test]
    fn the_first_waiter_leads_and_the_others_wait() {
        let mut election = Election::default();
        assert!(election.joins(1, true));
        election.begin();
        assert!(!election.joins(1, true) && !election.joins(2, true));
        assert!(!election.call(), "a thread leads: it looks at the group when it is back");
        election.end(1);
        assert!(election.joins(1, true));
    }

    #[test]
    fn the_committer_is_called_once_until_it_looks() {
        let mut election = Election::default();
        assert!(election.call() && !election.call());
        election.answer();
        assert!(election.call());
    }

    #[test]
    fn with_several_waiters_the_last_one_to_return_leads() {
        for waiters in 2..MANY {
            let mut election = after(waiters);
            for blocked in 1..waiters {
                assert!(
                    !election.joins(blocked, true) && election.gathers(blocked),
                    "{blocked} of {waiters}"
                );
                assert_eq!(election.group_delay(blocked, SYNC), Some(SYNC / PARTS_OF_A_SYNC));
            }
            assert!(!election.gathers(waiters) && election.joins(waiters, true));
        }
    }

    #[test]
    fn without_a_committer_the_first_waiter_leads_whatever_was() {
        for waiters in 1..10 {
            assert!(after(waiters).joins(1, false));
        }
    }

    #[test]
    fn half_of_many_waiters_are_enough() {
        let election = after(MANY);
        assert!(election.gathers(MANY / 2 - 1) && !election.gathers(MANY / 2));
    }

    #[test]
    fn a_delay_in_which_no_thread_comes_is_tried_less_and_less_often() {
        let mut election = after(2);
        let mut groups = Vec::new();
        for group in 0..200 {
            if election.group_delay(1, SYNC).is_some() {
                groups.push(group);
                election.delayed(false);
            }
            election.begin();
            election.end(2);
        }
        let pauses: Vec<i32> = groups.windows(2).map(|two| two[1] - two[0]).collect();
        assert_eq!(pauses, [2, 4, 8, 16, 32, 64, 64]);
        while election.group_delay(1, SYNC).is_none() {
            election.end(2);
        }
        election.delayed(true);
        election.end(2);
        assert!(election.group_delay(1, SYNC).is_some(), "one that paid is tried again at once");
    }

    #[test]
    fn there_is_no_delay_for_nothing_and_none_where_a_sync_takes_no_time() {
        let mut election = after(2);
        assert_eq!((election.group_delay(0, SYNC), election.group_delay(1, Duration::ZERO)), (None, None));
        election.begin();
        assert_eq!(election.group_delay(1, SYNC), None);
    }
}
