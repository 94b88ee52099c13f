//! When a feed compares its store with the log.

use std::time::Duration;

use crate::ingest::lease::Tenure;
use crate::sync::Instant;

/// The longest pause after a comparison that has failed.
pub(super) const MAX_RETRY_PAUSE: Duration = Duration::from_secs(5);

/// The times between two comparisons.
#[derive(Debug, Clone, Copy)]
pub(super) struct Intervals {
    /// The time after which the feed compares although nothing has asked for it.
    pub(super) idle: Duration,
    /// The shortest time. It doubles, up to the other one, while each comparison fails or has records delivered again.
    pub(super) min: Duration,
}

impl Default for Intervals {
    fn default() -> Self {
        Intervals { idle: Duration::from_secs(60), min: Duration::from_secs(1) }
    }
}

/// A period in which this process delivers, and has no sign that the log has been restored or has failed over.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Period {
    pub(super) tenure: Tenure,
    pub(super) invalidations: u64,
}

/// The results of the comparisons so far.
pub(super) struct Schedule {
    intervals: Intervals,
    /// When the last comparison ended, and the period in which it began.
    last: Option<(Instant, Period)>,
    /// The period of the last comparison that has succeeded.
    compared: Option<Period>,
    /// The number of consecutive comparisons that have failed or had records delivered again.
    unsettled: u32,
    /// The number of consecutive comparisons that have failed, and the last error.
    failures: Option<(u32, String)>,
}

impl Schedule {
    pub(super) fn new(intervals: Intervals) -> Self {
        Schedule { intervals, last: None, compared: None, unsettled: 0, failures: None }
    }

    pub(super) fn is_due(&self, period: Period, is_wanted: bool, now: Instant) -> bool {
        let Some((ended_at, last_period)) = self.last else { return true };
        let Intervals { idle, min } = self.intervals;
        let pause = match self.unsettled.checked_sub(1) {
            _ if period != last_period => min,
            None if is_wanted => min,
            None => idle,
            Some(doublings) => {
                let max = if self.failures.is_some() { MAX_RETRY_PAUSE.min(idle) } else { idle };
                min.saturating_mul(2_u32.saturating_pow(doublings)).min(max)
            }
        };
        now.saturating_duration_since(ended_at) >= pause
    }

    /// Records whether a comparison has had records delivered again, or why it has failed.
    pub(super) fn record(&mut self, period: Period, result: Result<bool, String>, now: Instant) {
        self.last = Some((now, period));
        self.unsettled = if result == Ok(false) { 0 } else { self.unsettled.saturating_add(1) };
        if result.is_ok() {
            self.compared = Some(period);
        }
        let earlier = self.failures.take().map_or(0, |(count, _)| count);
        self.failures = result.err().map(|error| (earlier.saturating_add(1), error));
    }

    /// Returns when the last comparison ended.
    pub(super) fn last_end(&self) -> Option<Instant> {
        self.last.map(|(ended_at, _)| ended_at)
    }

    pub(super) fn has_compared(&self, period: Period) -> bool {
        self.compared == Some(period)
    }

    /// Returns the number of consecutive comparisons that have failed, and the last error.
    pub(super) fn failures(&self) -> Option<(u32, &str)> {
        self.failures.as_ref().map(|(count, error)| (*count, error.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: Period = Period { tenure: Tenure::OnlyWriter, invalidations: 0 };

    /// Returns the seconds for which the feed pauses after each of the results, although a comparison is always wanted.
    fn pauses(results: impl IntoIterator<Item = Result<bool, String>>, next: Period) -> Vec<u64> {
        let mut schedule = Schedule::new(Intervals::default());
        let now = Instant::now();
        let pause = |result| {
            schedule.record(PERIOD, result, now);
            (0..).find(|seconds| schedule.is_due(next, true, now + Duration::from_secs(*seconds))).unwrap()
        };
        results.into_iter().map(pause).collect()
    }

    #[test]
    fn repairs_slow_down_until_one_comparison_finds_nothing() {
        let results = std::iter::repeat_n(Ok(true), 100).chain([Ok(false), Ok(true)]);
        let pauses = pauses(results, PERIOD);
        assert_eq!((&pauses[..8], &pauses[99..]), (&[1, 2, 4, 8, 16, 32, 60, 60][..], &[60, 1, 1][..]));
    }

    #[test]
    fn failures_are_retried_within_seconds() {
        assert_eq!(pauses(std::iter::repeat_n(Err(String::new()), 5), PERIOD), [1, 2, 4, 5, 5]);
    }

    #[test]
    fn restore_is_not_kept_waiting_by_earlier_repairs() {
        assert_eq!(pauses(std::iter::repeat_n(Ok(true), 4), Period { invalidations: 1, ..PERIOD }), [1; 4]);
    }
}
