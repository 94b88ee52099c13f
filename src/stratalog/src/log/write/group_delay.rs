//! Which thread commits the next group, and how long it waits for more to come into it.
//!
//! Nothing is elected by vote: a thread that is about to wait leads, if no other does. That costs no switch
//! between threads. With several waiters at a time it would be the wrong one: the first to return with its
//! next batch would sync for itself alone, and all others would wait for that. Then the committer leads, and
//! gives them a part of a sync's time to return: the *group delay*.

use std::time::Duration;

/// With more waiters than this at a time, the committer leads.
const FEW_WAITERS: usize = 3;

/// Of so many waiters half is enough: the others stage while those are synced.
const MANY_WAITERS: usize = 32;

/// The group delay is one of so many parts of a sync's time.
const SYNC_TIME_DIVISOR: u32 = 4;

#[derive(Debug, Default)]
pub(crate) struct LeaderState {
    /// A thread is writing a group.
    has_leader: bool,
    /// The committer was called, and has not looked yet.
    wakeup_pending: bool,
    /// Threads that waited for the last group, or for the next one when the last one was complete.
    waiters: usize,
    /// Once so many threads are in the group, the last of them leads: no other is waited for.
    expected_waiters: Option<usize>,
    delay: DelayBackoff,
}

impl LeaderState {
    pub(crate) fn has_leader(&self) -> bool {
        self.has_leader
    }

    /// This thread takes the group.
    pub(crate) fn begin(&mut self) {
        self.has_leader = true;
    }

    /// Its group is complete. So many threads waited for it, or wait for the next one.
    pub(crate) fn end(&mut self, waiters: usize) {
        self.has_leader = false;
        self.waiters = waiters;
        self.expected_waiters = (waiters > 1 && self.delay.is_due()).then_some(waiters);
    }

    /// The leader panicked.
    pub(crate) fn abandon(&mut self) {
        self.has_leader = false;
    }

    /// A thread is about to wait, the last one of `blocked` in the group: whether it leads.
    pub(crate) fn should_lead(&mut self, blocked: usize, has_committer: bool) -> bool {
        let all_here = self.expected_waiters.is_some_and(|awaited| blocked >= awaited);
        if self.has_leader || (has_committer && self.expects_more() && !all_here) {
            return false;
        }
        if self.expected_waiters.take().is_some() {
            self.delay.record(true);
        }
        true
    }

    /// Whether the committer has to be woken: no thread leads, and it was not called yet.
    pub(crate) fn request_wakeup(&mut self) -> bool {
        let woken = !self.has_leader && !self.wakeup_pending;
        self.wakeup_pending |= woken;
        woken
    }

    /// The committer looks for work.
    pub(crate) fn clear_wakeup(&mut self) {
        self.wakeup_pending = false;
    }

    /// Whether the committer gives others the chance to come into a group of `blocked` threads.
    pub(crate) fn should_delay(&self, blocked: usize) -> bool {
        let enough = if self.waiters < MANY_WAITERS { self.waiters } else { self.waiters.div_ceil(2) };
        self.expects_more() && blocked < enough
    }

    /// How long the committer waits for more; `None` for not at all.
    pub(crate) fn group_delay(&self, blocked: usize, sync_time: Duration) -> Option<Duration> {
        let delay = sync_time / SYNC_TIME_DIVISOR;
        (blocked > 0 && !self.has_leader && self.expected_waiters.is_some() && !delay.is_zero())
            .then_some(delay)
    }

    /// The group delay is over: `came` if any thread came meanwhile. Once all were there, the last one leads
    /// and has learned that.
    pub(crate) fn finish_delay(&mut self, came: bool) {
        if self.expected_waiters.take().is_some() {
            self.delay.record(came);
        }
    }

    fn expects_more(&self) -> bool {
        self.expected_waiters.is_some() || self.waiters > FEW_WAITERS
    }
}

/// How often the group delay is tried: not at all for longer and longer while no thread comes in it.
#[derive(Debug, Default)]
struct DelayBackoff {
    pause: u32,
    left: u32,
}

impl DelayBackoff {
    const MAX_BACKOFF: u32 = 63;

    fn is_due(&mut self) -> bool {
        self.left = self.left.saturating_sub(1);
        self.left == 0
    }

    fn record(&mut self, paid: bool) {
        self.pause = if paid { 0 } else { (self.pause * 2 + 1).min(Self::MAX_BACKOFF) };
        self.left = self.pause + 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYNC: Duration = Duration::from_micros(400);

    /// An election after a group for which so many threads waited.
    fn after(waiters: usize) -> LeaderState {
        let mut election = LeaderState::default();
        election.begin();
        election.end(waiters);
        election
    }

    #[test]
    fn the_first_waiter_leads_and_the_others_wait() {
        let mut election = LeaderState::default();
        assert!(election.should_lead(1, true));
        election.begin();
        assert!(!election.should_lead(1, true) && !election.should_lead(2, true));
        assert!(!election.request_wakeup(), "a thread leads: it looks at the group when it is back");
        election.end(1);
        assert!(election.should_lead(1, true));
    }

    #[test]
    fn the_committer_is_called_once_until_it_looks() {
        let mut election = LeaderState::default();
        assert!(election.request_wakeup() && !election.request_wakeup());
        election.clear_wakeup();
        assert!(election.request_wakeup());
    }

    #[test]
    fn with_several_waiters_the_last_one_to_return_leads() {
        for waiters in 2..MANY_WAITERS {
            let mut election = after(waiters);
            for blocked in 1..waiters {
                assert!(
                    !election.should_lead(blocked, true) && election.should_delay(blocked),
                    "{blocked} of {waiters}"
                );
                assert_eq!(election.group_delay(blocked, SYNC), Some(SYNC / SYNC_TIME_DIVISOR));
            }
            assert!(!election.should_delay(waiters) && election.should_lead(waiters, true));
        }
    }

    #[test]
    fn without_a_committer_the_first_waiter_leads_whatever_was() {
        for waiters in 1..10 {
            assert!(after(waiters).should_lead(1, false));
        }
    }

    #[test]
    fn half_of_many_waiters_are_enough() {
        let election = after(MANY_WAITERS);
        assert!(election.should_delay(MANY_WAITERS / 2 - 1) && !election.should_delay(MANY_WAITERS / 2));
    }

    #[test]
    fn a_delay_in_which_no_thread_comes_is_tried_less_and_less_often() {
        let mut election = after(2);
        let mut groups = Vec::new();
        for group in 0..200 {
            if election.group_delay(1, SYNC).is_some() {
                groups.push(group);
                election.finish_delay(false);
            }
            election.begin();
            election.end(2);
        }
        let pauses: Vec<i32> = groups.windows(2).map(|two| two[1] - two[0]).collect();
        assert_eq!(pauses, [2, 4, 8, 16, 32, 64, 64]);
        while election.group_delay(1, SYNC).is_none() {
            election.end(2);
        }
        election.finish_delay(true);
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
