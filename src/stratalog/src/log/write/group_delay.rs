//! Decides when to delay a group commit so that more threads can join it.
//!
//! Normally the first thread to stage a batch leads immediately. This works badly when several threads append
//! in a loop: the first to return with another batch would sync alone, and all the others would wait for that
//! sync.
//!
//! So after a group with several waiters, the same number is expected again, and the last one to arrive
//! leads. If they do not all arrive within the *group delay*, a fraction of the average sync time, the
//! background committer leads instead. If no thread arrives during a delay, the delay is disabled for
//! an exponentially growing number of groups.
//!
//! # A consumer's progress
//!
//! A sync that holds only the advance of a cursor, or a purge, makes a lone producer wait twice as long. While
//! producers are appending, such records are therefore *deferred*: they are staged, but their thread neither leads nor
//! counts as a waiter, and the next batch commits them. If no batch follows within a sync time or two, they
//! commit by themselves. [`Deferral`] makes these decisions.

use std::time::Duration;

use crate::sync::Instant;

/// With more waiters than this, appending threads delegate to the committer even while the delay is backed
/// off.
const DELEGATION_THRESHOLD: usize = 3;

/// The group delay is the average sync time divided by this value.
const SYNC_TIME_DIVISOR: u32 = 4;

/// Limits a deferral, because one stalled sync inflates the average sync time.
const MAX_DEFERRAL: Duration = Duration::from_millis(100);

/// Progress is deferred once it has overlapped a batch this many times in a row. Producers that each wait for the consumer
/// cause shorter series by chance.
const MIN_OVERLAPS: u32 = 4;

/// Tracks whether there is a leader, and how many threads to expect in the next group.
#[derive(Debug, Default)]
pub(crate) struct LeaderState {
    /// Whether a thread is writing a group.
    has_leader: bool,
    /// Whether the committer has been notified but has not checked for work yet.
    wakeup_pending: bool,
    /// The number of threads that were blocked on the finished or the staged group when the last commit
    /// finished.
    waiters: usize,
    /// The number of blocked threads that ends the delay early. `None` if the next group is not delayed.
    expected_waiters: Option<usize>,
    backoff: DelayBackoff,
}

impl LeaderState {
    pub(crate) fn has_leader(&self) -> bool {
        self.has_leader
    }

    /// Makes the calling thread the leader.
    pub(crate) fn begin(&mut self) {
        self.has_leader = true;
    }

    /// Steps down after a commit. `waiters` counts the threads blocked on the finished and the staged group.
    pub(crate) fn end(&mut self, waiters: usize) {
        self.has_leader = false;
        self.waiters = waiters;
        self.expected_waiters = (waiters > 1 && self.backoff.tick()).then_some(waiters);
    }

    /// Steps down after a panic.
    pub(crate) fn abandon(&mut self) {
        self.has_leader = false;
    }

    /// Returns whether a thread that is about to block should lead. `blocked` includes that thread.
    pub(crate) fn should_lead(&mut self, blocked: usize, has_committer: bool) -> bool {
        let all_arrived = self.expected_waiters.is_some_and(|expected| blocked >= expected);
        if self.has_leader || (has_committer && self.expects_more() && !all_arrived) {
            return false;
        }
        if self.expected_waiters.take().is_some() {
            self.backoff.record(true);
        }
        true
    }

    /// Returns whether the caller must wake the committer, and if so marks the wakeup as pending.
    pub(crate) fn request_wakeup(&mut self) -> bool {
        let should_wake = !self.has_leader && !self.wakeup_pending;
        self.wakeup_pending |= should_wake;
        should_wake
    }

    /// Records that the committer is checking for work.
    pub(crate) fn clear_wakeup(&mut self) {
        self.wakeup_pending = false;
    }

    /// Returns whether the committer should let more threads join a group that has `blocked` waiters.
    pub(crate) fn should_delay(&self, blocked: usize) -> bool {
        self.expects_more() && blocked < self.waiters
    }

    /// Returns how long the committer should wait for more threads, or `None` if it should not wait.
    pub(crate) fn group_delay(&self, blocked: usize, sync_time: Duration) -> Option<Duration> {
        let delay = sync_time / SYNC_TIME_DIVISOR;
        (blocked > 0 && !self.has_leader && self.expected_waiters.is_some() && !delay.is_zero())
            .then_some(delay)
    }

    /// Records whether the group grew during the delay. Does nothing if all expected threads arrived, because
    /// [`should_lead`](Self::should_lead) has then recorded the success.
    pub(crate) fn finish_delay(&mut self, has_grown: bool) {
        if self.expected_waiters.take().is_some() {
            self.backoff.record(has_grown);
        }
    }

    fn expects_more(&self) -> bool {
        self.expected_waiters.is_some() || self.waiters > DELEGATION_THRESHOLD
    }
}

/// Decides whether a consumer's progress waits for the next batch, and for how long.
#[derive(Debug, Default)]
pub(crate) struct Deferral {
    /// The number of consecutive commits of progress that shared their sync with a batch, or delayed one.
    ///
    /// A recent batch does not suffice, because its producer may be waiting for the consumer.
    overlaps: u32,
    /// When to stop waiting for the next batch.
    deadline: Option<Instant>,
}

impl Deferral {
    /// Records that a group with batches has been synced.
    pub(crate) fn record_batches(&mut self, sync_time: Duration) {
        self.deadline = Some(Instant::now() + sync_time.min(MAX_DEFERRAL));
    }

    /// Records that progress has been synced, and whether a batch was staged with it or during its sync.
    pub(crate) fn record_progress(&mut self, overlaps_batch: bool) {
        self.overlaps = if overlaps_batch { self.overlaps.saturating_add(1) } else { 0 };
    }

    /// Returns whether progress that is staged now is deferred.
    pub(crate) fn expects_batch(&self) -> bool {
        self.overlaps >= MIN_OVERLAPS
    }

    /// Returns until when deferred progress waits on a log without a leader, or `None` if it must commit now.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.deadline.filter(|deadline| Instant::now() < *deadline)
    }
}

/// Exponential backoff for unsuccessful delays, measured in groups.
#[derive(Debug, Default)]
struct DelayBackoff {
    interval: u32,
    remaining: u32,
}

impl DelayBackoff {
    const MAX_BACKOFF: u32 = 63;

    /// Counts one group and returns whether the next group should be delayed.
    fn tick(&mut self) -> bool {
        self.remaining = self.remaining.saturating_sub(1);
        self.remaining == 0
    }

    fn record(&mut self, succeeded: bool) {
        self.interval = if succeeded { 0 } else { (self.interval * 2 + 1).min(Self::MAX_BACKOFF) };
        self.remaining = self.interval + 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYNC_TIME: Duration = Duration::from_micros(400);

    /// Returns the state after committing a group with the given number of waiters.
    fn after_commit(waiters: usize) -> LeaderState {
        let mut state = LeaderState::default();
        state.begin();
        state.end(waiters);
        state
    }

    #[test]
    fn progress_is_deferred_only_while_it_keeps_overlapping_batches() {
        let mut deferral = Deferral::default();
        for _ in 0..2 {
            for _ in 0..MIN_OVERLAPS {
                deferral.record_batches(SYNC_TIME);
                assert!(!deferral.expects_batch());
                deferral.record_progress(true);
            }
            assert!(deferral.expects_batch());
            deferral.record_progress(false);
        }
    }

    #[test]
    fn deferral_ends_soon_after_the_last_batch() {
        let mut deferral = Deferral::default();
        assert_eq!(deferral.deadline(), None);
        deferral.record_batches(Duration::from_secs(3_600));
        assert!(deferral.deadline() <= Some(Instant::now() + MAX_DEFERRAL));
        deferral.record_batches(Duration::ZERO);
        assert_eq!(deferral.deadline(), None);
    }

    #[test]
    fn first_waiter_leads() {
        let mut state = LeaderState::default();
        assert!(state.should_lead(1, true));
        state.begin();
        assert!(!state.should_lead(1, true) && !state.should_lead(2, true));
        assert!(!state.request_wakeup(), "the leader is responsible for the next group");
        state.end(1);
        assert!(state.should_lead(1, true));
    }

    #[test]
    fn committer_wakeups_are_coalesced() {
        let mut state = LeaderState::default();
        assert!(state.request_wakeup() && !state.request_wakeup());
        state.clear_wakeup();
        assert!(state.request_wakeup());
    }

    #[test]
    fn last_expected_waiter_leads() {
        for waiters in 2..=64 {
            let mut state = after_commit(waiters);
            for blocked in 1..waiters {
                assert!(
                    !state.should_lead(blocked, true) && state.should_delay(blocked),
                    "{blocked} of {waiters}"
                );
                assert_eq!(state.group_delay(blocked, SYNC_TIME), Some(SYNC_TIME / SYNC_TIME_DIVISOR));
            }
            assert!(!state.should_delay(waiters) && state.should_lead(waiters, true));
        }
    }

    #[test]
    fn first_waiter_always_leads_without_committer() {
        for waiters in 1..10 {
            assert!(after_commit(waiters).should_lead(1, false));
        }
    }

    #[test]
    fn unsuccessful_delays_back_off_exponentially() {
        let mut state = after_commit(2);
        let mut groups = Vec::new();
        for group in 0..200 {
            if state.group_delay(1, SYNC_TIME).is_some() {
                groups.push(group);
                state.finish_delay(false);
            }
            state.begin();
            state.end(2);
        }
        let intervals: Vec<i32> = groups.windows(2).map(|pair| pair[1] - pair[0]).collect();
        assert_eq!(intervals, [2, 4, 8, 16, 32, 64, 64]);
        while state.group_delay(1, SYNC_TIME).is_none() {
            state.end(2);
        }
        state.finish_delay(true);
        state.end(2);
        assert!(state.group_delay(1, SYNC_TIME).is_some(), "a successful delay should reset the backoff");
    }

    #[test]
    fn delay_requires_waiters_sync_time_and_no_leader() {
        let mut state = after_commit(2);
        assert_eq!((state.group_delay(0, SYNC_TIME), state.group_delay(1, Duration::ZERO)), (None, None));
        state.begin();
        assert_eq!(state.group_delay(1, SYNC_TIME), None);
    }
}
