//! Decides when the next background pass runs.
//!
//! A pass is due a second after the previous one, or as soon as [`PASS_BYTES`] have been appended. Compaction therefore
//! takes little from a slow writer, and keeps up with a fast one.

use std::time::Duration;

use crate::error::{Error, Result};
use crate::log::maintenance::compaction::pass::{PASS_BYTES, Scope};
use crate::log::maintenance::report_error;
use crate::sync::Instant;

/// The delay before each pass of a log that is written slowly, and before the first retry.
const PASS_INTERVAL: Duration = Duration::from_secs(1);

/// The delay between retries doubles up to this limit.
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// The requests for a pass, and the outcome of the last one.
///
/// The arguments named `appended` are the number of bytes that the log has written since it was opened.
#[derive(Debug)]
pub(super) struct Schedule {
    request: Option<Scope>,
    interval_end: Instant,
    /// The value of `appended` at the start of the last pass.
    appended_before: u64,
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
            appended_before: 0,
            retry_at: None,
            backoff: PASS_INTERVAL,
            outcome: Ok(None),
        }
    }

    pub(super) fn request(&mut self, scope: Scope) {
        self.request = self.request.max(Some(scope));
    }

    /// Returns when the next pass is due, or `None` if there is nothing to do.
    pub(super) fn next_pass(&self, appended: u64) -> Option<Instant> {
        if self.request.is_none() || self.outcome.is_err() {
            self.retry_at
        } else if self.is_busy(appended) {
            Some(Instant::now())
        } else {
            Some(self.interval_end)
        }
    }

    /// Returns whether the writers have made a pass due before its interval has ended.
    pub(super) fn is_busy(&self, appended: u64) -> bool {
        appended.saturating_sub(self.appended_before) >= PASS_BYTES && Instant::now() < self.interval_end
    }

    /// Makes a pending retry due at once.
    pub(super) fn skip_backoff(&mut self) {
        self.retry_at = self.retry_at.map(|_| Instant::now());
    }

    /// Takes the pending request. Returns its scope and the bytes appended since the previous pass.
    pub(super) fn start_pass(&mut self, appended: u64) -> Option<(Scope, u64)> {
        if self.retry_at.take_if(|at| *at <= Instant::now()).is_some() {
            self.request(Scope::Unreadable);
        }
        let scope = self.request.take()?;
        let before = std::mem::replace(&mut self.appended_before, appended);
        Some((scope, appended.saturating_sub(before)))
    }

    /// Records the outcome of a pass, and reports a failure that is new or has been retried.
    pub(super) fn finish_pass(&mut self, outcome: Result<Option<Error>>) {
        let now = Instant::now();
        let should_retry = match &outcome {
            Err(Error::Closed) => return,
            Err(_) => true,
            Ok(skipped) => skipped.as_ref().is_some_and(Error::is_unreadable),
        };
        let mut should_report = self.error().is_none();
        if !should_retry {
            self.retry_at = None;
            self.backoff = PASS_INTERVAL;
        } else if self.retry_at.is_none() {
            self.retry_at = Some(now + self.backoff);
            self.backoff = MAX_BACKOFF.min(self.backoff * 2);
            should_report = true;
        }
        self.interval_end = now + PASS_INTERVAL;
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
        assert_eq!(schedule.next_pass(PASS_BYTES), None);
        schedule.request(Scope::Active);
        assert_eq!(schedule.next_pass(PASS_BYTES - 1), Some(schedule.interval_end));
        assert!(schedule.next_pass(PASS_BYTES).unwrap() <= Instant::now());
    }

    #[test]
    fn failing_passes_back_off_however_much_is_appended() {
        let mut schedule = Schedule::new();
        for seconds in [1, 2, 4, 8, 16, 32, 60, 60] {
            let start = Instant::now();
            schedule.finish_pass(Err(Error::io("write", "file", ErrorKind::StorageFull.into())));
            schedule.request(Scope::Sealed);
            let failed_at = schedule.next_pass(u64::MAX).unwrap() - Duration::from_secs(seconds);
            assert!((start..=Instant::now()).contains(&failed_at));
            schedule.skip_backoff();
            assert_eq!(schedule.start_pass(0), Some((Scope::Unreadable, 0)));
        }
    }
}
