//! Limits the rate of log messages that a client can cause.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

const WINDOW: Duration = Duration::from_secs(10);
const MESSAGES_PER_WINDOW: u64 = 10;

/// The start of the current window, and the number of events in it.
#[derive(Default)]
pub(crate) struct Throttle(Mutex<Option<(Instant, u64)>>);

impl Throttle {
    /// Counts an event. If it should be logged, returns how many were suppressed since the last message.
    pub(crate) fn admit(&self) -> Option<u64> {
        let mut window = self.0.lock();
        let expired = window.take_if(|(start, _)| start.elapsed() >= WINDOW);
        let suppressed = expired.map_or(0, |(_, events)| events.saturating_sub(MESSAGES_PER_WINDOW));
        let (_, events) = window.get_or_insert_with(|| (Instant::now(), 0));
        *events += 1;
        (*events <= MESSAGES_PER_WINDOW).then_some(suppressed)
    }
}
