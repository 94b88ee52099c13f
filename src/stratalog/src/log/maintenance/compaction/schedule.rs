//! Decides when the next background pass runs.
//!
//! Bytes set the pace. After a single large purge, the backlog is copied at [`COPY_BYTES_PER_SECOND`], which takes little
//! from the writers. If purges keep coming, a pass is due whenever [`PASS_BYTES`] have been appended, and frees as much.

use std::ops::Range;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::log::maintenance::compaction::pass::PASS_BYTES;
use crate::log::maintenance::report_error;
use crate::sync::Instant;

/// The rate at which a backlog is copied while the log is being written.
const COPY_BYTES_PER_SECOND: f64 = (16 << 20) as f64;

/// The minimum delay before a pass that appends have not made due, and before the first retry.
const PASS_INTERVAL: Duration = Duration::from_secs(1);

/// The longest delay before a pass. The delay between retries doubles up to this limit.
const MAX_DELAY: Duration = Duration::from_secs(60);

/// The segments that need to be examined. Each scope includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    /// The active segment.
    Active,
    /// The sealed segments that are new, or that a purge has affected.
    Sealed,
    /// The segments that an earlier pass could not read.
    Unreadable,
}

/// The work that has accumulated for a pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) scope: Scope,
    /// The bytes that have been appended in the meantime, and that the pass has to make up for.
    pub(super) goal_bytes: u64,
}

impl Request {
    /// Stands in for a request if a pass does not wait for the schedule.
    pub(super) const UNSCHEDULED: Request = Request { scope: Scope::Sealed, goal_bytes: 0 };
}

/// The requests for a pass, and the outcome of the last one.
///
/// The arguments named `appended` are the number of bytes that the log has written since it was opened.
#[derive(Debug)]
pub(super) struct Schedule {
    request: Option<Scope>,
    interval_end: Instant,
    /// The appended bytes that the next pass has to make up for.
    owed: Range<u64>,
    /// Whether the last pass has left groups that are worth a rewrite.
    has_backlog: bool,
    /// When to repeat a failed pass, or to try unreadable segments again.
    retry_at: Option<Instant>,
    backoff: Duration,
    /// The error of the last pass, or else that of a segment that it has skipped.
    outcome: Result<Option<Error>>,
}

impl Schedule {
    pub(super) fn new() -> Self {
        Schedule {
            request: None,
            interval_end: Instant::now() + PASS_INTERVAL,
            owed: 0..0,
            has_backlog: false,
            retry_at: None,
            backoff: PASS_INTERVAL,
            outcome: Ok(None),
        }
    }

    pub(super) fn request(&mut self, scope: Scope) {
        self.request = self.request.max(Some(scope));
    }

    /// Requests a pass for new garbage.
    pub(super) fn note_purge(&mut self, scope: Scope, appended: u64) {
        self.request(scope);
        self.owed.end = self.owed.end.max(appended);
    }

    /// Requests a pass for segments that have been sealed or freed. Appends alone do not speed up the work on a backlog.
    pub(super) fn note_segments(&mut self, appended: u64) {
        self.request(Scope::Sealed);
        if !self.has_backlog {
            self.owed.end = self.owed.end.max(appended);
        }
    }

    /// Returns when the next pass is due, or `None` if there is nothing to do.
    pub(super) fn next_pass(&self) -> Option<Instant> {
        if self.request.is_none() || self.outcome.is_err() {
            self.retry_at
        } else if self.is_busy() {
            Some(Instant::now())
        } else {
            Some(self.retry_at.map_or(self.interval_end, |at| at.min(self.interval_end)))
        }
    }

    /// Returns whether the writers have made a pass due before its interval has ended.
    pub(super) fn is_busy(&self) -> bool {
        self.owed.end - self.owed.start >= PASS_BYTES && Instant::now() < self.interval_end
    }

    /// Makes a pending retry due at once.
    pub(super) fn skip_backoff(&mut self) {
        self.retry_at = self.retry_at.map(|_| Instant::now());
    }

    /// Takes the pending request.
    pub(super) fn start_pass(&mut self) -> Option<Request> {
        if self.retry_at.take_if(|at| *at <= Instant::now()).is_some() {
            self.request(Scope::Unreadable);
        }
        let scope = self.request.take()?;
        let goal_bytes = self.owed.end - self.owed.start;
        self.owed.start = self.owed.end;
        Some(Request { scope, goal_bytes })
    }

    /// Sets the delay after a pass that has copied `contended_bytes` in competition with appends.
    pub(super) fn pace(&mut self, contended_bytes: u64, has_backlog: bool) {
        let delay = Duration::from_secs_f64(contended_bytes as f64 / COPY_BYTES_PER_SECOND);
        self.interval_end = Instant::now() + delay.clamp(PASS_INTERVAL, MAX_DELAY);
        self.has_backlog = has_backlog;
    }

    /// Records the outcome of a pass, and reports a failure that is new or has been retried.
    pub(super) fn finish_pass(&mut self, outcome: Result<Option<Error>>) {
        let now = Instant::now();
        let should_retry = match &outcome {
            Err(Error::Closed) => return,
            Err(_) => true,
            Ok(skipped) => skipped.as_ref().is_some_and(|error| !error.is_corruption()),
        };
        let mut should_report = self.error().is_none();
        if !should_retry {
            self.retry_at = None;
            self.backoff = PASS_INTERVAL;
        } else if self.retry_at.is_none() {
            self.retry_at = Some(now + self.backoff);
            self.backoff = MAX_DELAY.min(self.backoff * 2);
            should_report = true;
        }
        self.outcome = outcome;
        if should_report && let Some(error) = self.error() {
            report_error("compaction", &error);
        }
    }

    /// Returns the error that is awaiting a retry, or the damage that prevents a rewrite.
    pub(super) fn error(&self) -> Option<Error> {
        self.outcome.clone().unwrap_or_else(Some)
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn appends_make_a_pass_due() {
        let mut schedule = Schedule::new();
        assert_eq!(schedule.next_pass(), None);
        schedule.note_purge(Scope::Active, PASS_BYTES - 1);
        assert_eq!(schedule.next_pass(), Some(schedule.interval_end));
        schedule.note_segments(PASS_BYTES);
        assert!(schedule.next_pass().unwrap() <= Instant::now());
    }

    #[test]
    fn backlog_is_paced_until_a_purge_adds_to_it() {
        let start = Instant::now();
        let mut schedule = Schedule::new();
        schedule.pace(64 << 20, true);
        schedule.note_segments(1 << 30);
        assert!(schedule.next_pass().unwrap() >= start + Duration::from_secs(4));
        assert_eq!(schedule.start_pass(), Some(Request { scope: Scope::Sealed, goal_bytes: 0 }));
        schedule.note_purge(Scope::Sealed, 1 << 30);
        assert!(schedule.next_pass().unwrap() <= Instant::now());
        assert_eq!(schedule.start_pass(), Some(Request { scope: Scope::Sealed, goal_bytes: 1 << 30 }));
    }

    #[test]
    fn failing_passes_back_off_however_much_is_appended() {
        let mut schedule = Schedule::new();
        for seconds in [1, 2, 4, 8, 16, 32, 60, 60] {
            let start = Instant::now();
            schedule.finish_pass(Err(Error::io("write", "file", ErrorKind::StorageFull.into())));
            schedule.note_purge(Scope::Sealed, schedule.owed.end + PASS_BYTES);
            let failed_at = schedule.next_pass().unwrap() - Duration::from_secs(seconds);
            assert!((start..=Instant::now()).contains(&failed_at));
            schedule.skip_backoff();
            assert_eq!(
                schedule.start_pass(),
                Some(Request { scope: Scope::Unreadable, goal_bytes: PASS_BYTES })
            );
        }
    }
}
