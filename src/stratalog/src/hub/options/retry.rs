//! What follows a failure of the callback.

use std::time::Duration;

use crate::error::{Error, Result};

/// No pause is longer than a hundred years: its end must be a moment of the clock.
const LONGEST_PAUSE: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// A callback that fails at once must not keep a thread busy.
const SHORTEST_PAUSE: Duration = Duration::from_millis(1);

/// What follows a failure of the callback.
#[derive(Debug, Clone, Copy)]
pub(in crate::hub) struct RetryPolicy {
    pub(super) max_attempts: Option<u32>,
    pub(super) initial_backoff: Duration,
    pub(super) max_backoff: Duration,
}

impl RetryPolicy {
    /// The pause after so many failures in a row; `None`: no more tries.
    pub(in crate::hub) fn pause_after(&self, failures: u32) -> Option<Duration> {
        if self.max_attempts.is_some_and(|most| failures >= most) {
            return None;
        }
        let doubled = 1u32.checked_shl(failures.saturating_sub(1)).unwrap_or(u32::MAX);
        let longest = self.max_backoff.clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
        Some(self.initial_backoff.max(SHORTEST_PAUSE).saturating_mul(doubled).min(longest))
    }

    pub(super) fn validate(&self) -> Result<()> {
        if self.max_attempts == Some(0) {
            return Err(Error::out_of_range("max_attempts", "at least 1, or None for no limit", 0));
        }
        let (first, longest) = (self.initial_backoff, self.max_backoff);
        if first > longest {
            let expected = format_args!("at most max_backoff, {longest:?}");
            return Err(Error::out_of_range("initial_backoff", expected, format_args!("{first:?}")));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_longest_and_tries_are_counted() {
        let retry = RetryPolicy {
            max_attempts: Some(4),
            initial_backoff: Duration::from_millis(10),
            max_backoff: Duration::from_millis(35),
        };
        let pauses: Vec<_> = (1..=4).map(|n| retry.pause_after(n).map(|p| p.as_millis())).collect();
        assert_eq!(pauses, [Some(10), Some(20), Some(35), None]);
        let unlimited = RetryPolicy { max_attempts: None, ..retry };
        assert_eq!(unlimited.pause_after(u32::MAX), Some(Duration::from_millis(35)));
    }

    #[test]
    fn every_pause_ends_at_a_moment_of_the_clock() {
        for pause in [Duration::ZERO, Duration::MAX] {
            let retry = RetryPolicy { max_attempts: None, initial_backoff: pause, max_backoff: pause };
            for failures in [0, 1, u32::MAX] {
                let pause = retry.pause_after(failures).unwrap();
                assert!(std::time::Instant::now().checked_add(pause).is_some(), "{pause:?}");
            }
        }
    }
}
