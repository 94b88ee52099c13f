//! The background task that commits delegated groups, and does the [idle work](super::idle) when there are none.

use std::sync::Arc;
use std::time::Duration;

use crate::log::write::group_commit::{Appender, Caller, WriteGuard};
use crate::log::write::staging::WriteState;
use crate::log::write::{full_volume, idle};
use crate::pool::Pool;
use crate::sync::{Instant, Mutex, thread};

pub(crate) fn start(appender: &Arc<Appender>, pool: &Pool) {
    // The task never runs twice at once, so this lock is never contended.
    let shared = Arc::clone(appender);
    let timer = Mutex::new(IdleTimer::default());
    appender.committer.start(pool, move || run(&shared, &mut timer.lock()));
}

/// Stops the committer, and commits the group that was left to it.
pub(crate) fn stop(appender: &Appender) {
    appender.committer.join();
    let mut state = appender.lock();
    state.leader.clear_wakeup();
    drop(appender.drive(state, Caller::Opportunistic));
}

/// Works until the log is idle, and returns the time until a witness is due.
fn run(appender: &Appender, timer: &mut IdleTimer) -> Option<Duration> {
    let mut state = appender.lock();
    loop {
        if state.leader.should_delay(state.group.blocked_threads) {
            state = delay_group(appender, state);
        }
        state.leader.clear_wakeup();
        if state.needs_leader() {
            state = appender.drive(state, Caller::Committer);
        } else if state.needs_space() {
            state = full_volume::find_space(appender, state);
        } else if state.needs_idle_fill() {
            idle::fill(appender, state);
            state = appender.lock();
        } else if state.needs_witness && state.stopped.is_none() && !appender.awaits_sync(&state) {
            if let Some(remaining) = timer.time_until_witness(appender, &state) {
                return Some(remaining);
            }
            drop(state);
            idle::write_witness(appender);
            state = appender.lock();
        } else {
            return None;
        }
    }
}

/// Gives the threads of the previous group time to stage their next batches, so that they share one sync.
fn delay_group<'a>(appender: &'a Appender, state: WriteGuard<'a>) -> WriteGuard<'a> {
    drop(state);
    thread::yield_now();
    let mut state = appender.lock();
    let blocked = state.group.blocked_threads;
    if let Some(delay) = state.leader.group_delay(blocked, state.sync_time) {
        crate::storage::minimize_timer_slack();
        state.wait_for(&appender.work_available, delay);
        let has_grown = state.group.blocked_threads > blocked;
        state.leader.finish_delay(has_grown);
    }
    state
}

/// Measures how long a log has gone without appends.
#[derive(Default)]
struct IdleTimer {
    /// The next SeqId when the log was last found idle, and since when it has been unchanged.
    quiet_since: Option<(u64, Instant)>,
}

impl IdleTimer {
    /// Returns `None` once the log has been idle for long enough.
    fn time_until_witness(&mut self, appender: &Appender, state: &WriteState) -> Option<Duration> {
        let next_seq = state.sequencer.next_seq;
        let delay = appender.options.witness_delay;
        let Some((_, since)) = self.quiet_since.filter(|(seq, _)| *seq == next_seq && state.is_idle()) else {
            self.quiet_since = Some((next_seq, Instant::now()));
            return Some(delay);
        };
        let remaining = delay.saturating_sub(since.elapsed());
        if remaining.is_zero() {
            self.quiet_since = None;
            return None;
        }
        Some(remaining)
    }
}
