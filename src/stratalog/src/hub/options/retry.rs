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
    pub(super) max_tries: Option<u32>,
    pub(super) first_pause: Duration,
    pub(super) longest_pause: Duration,
}

impl RetryPolicy {
    /// The pause after so many failures in a row; `None`: no more tries.
    pub(in crate::hub) fn pause_after(&self, failures: u32) -> Option<Duration> {
        if self.max_tries.is_some_and(|most| failures >= most) {
            return None;
        }
        let doubled = 1u32.checked_shl(failures.saturating_sub(1)).unwrap_or(u32::MAX);
        let longest = self.longest_pause.clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
        Some(self.first_pause.max(SHORTEST_PAUSE).saturating_mul(doubled).min(longest))
    }

    pub(super) fn validate(&self) -> Result<()> {
        if self.max_tries == Some(0) {
            return Err(Error::out_of_range("max_tries", "at least 1, or None for no limit", 0));
        }
        let (first, longest) = (self.first_pause, self.longest_pause);
        if first > longest {
            let expected = format_args!("at most longest_pause, {longest:?}");
            return Err(Error::out_of_range("first_pause", expected, format_args!("{first:?}")));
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
            max_tries: Some(4),
            first_pause: Duration::from_millis(10),
            longest_pause: Duration::from_millis(35),
        };
        let pauses: Vec<_> = (1..=4).map(|n| retry.pause_after(n).map(|p| p.as_millis())).collect();
        assert_eq!(pauses, [Some(10), Some(20), Some(35), None]);
        let unlimited = RetryPolicy { max_tries: None, ..retry };
        assert_eq!(unlimited.pause_after(u32::MAX), Some(Duration::from_millis(35)));
    }

    #[test]
    fn every_pause_ends_at_a_moment_of_the_clock() {
        for pause in [Duration::ZERO, Duration::MAX] {
            let retry = RetryPolicy { max_tries: None, first_pause: pause, longest_pause: pause };
            for failures in [0, 1, u32::MAX] {
                let pause = retry.pause_after(failures).unwrap();
                assert!(std::time::Instant::now().checked_add(pause).is_some(), "{pause:?}");
            }
        }
    }
}
