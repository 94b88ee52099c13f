//! Predicts whether producers will pause long enough for a [zero-fill](super::writer::ZeroFiller).
//!
//! A fill delays any batch that arrives while it runs, so it pays off only if the log would be idle anyway.
//! The prediction is a saturating counter, which tolerates the occasional late or early batch.

use std::time::Duration;

/// Shorter pauses do not make up for waking the committer.
const MIN_PAUSE: Duration = Duration::from_micros(100);
/// The score from which a pause is expected.
const THRESHOLD: u8 = 4;
const MAX_SCORE: u8 = 2 * THRESHOLD;

/// Tracks whether recent groups were preceded by a pause of at least one sync's duration.
#[derive(Debug, Default)]
pub(crate) struct PausePredictor {
    /// The time at which the last commit finished, until the next frame is staged.
    idle_since_micros: Option<i64>,
    score: u8,
}

impl PausePredictor {
    /// Records that a commit has finished and nothing is staged.
    pub(crate) fn begin_pause(&mut self, now_micros: i64) {
        self.idle_since_micros = Some(now_micros);
    }

    /// Records the arrival of a group's first frame.
    pub(crate) fn end_pause(&mut self, now_micros: i64, sync_time: Duration) {
        let micros = self.idle_since_micros.take().map_or(0, |since| now_micros.saturating_sub(since));
        let pause = Duration::from_micros(micros.try_into().unwrap_or(0));
        self.score = if pause >= sync_time.max(MIN_PAUSE) {
            MAX_SCORE.min(self.score + 1)
        } else {
            self.score.saturating_sub(1)
        };
    }

    pub(crate) fn expects_pause(&self) -> bool {
        self.score >= THRESHOLD
    }
}
