//! Dates the deletions that are waiting for a consumer.

use std::collections::HashMap;

use crate::ids::StreamId;
use crate::log::metadata::control_state::ControlState;
use crate::sync::Mutex;

/// When this process first saw each waiting deletion.
///
/// A checkpoint does not store the time of a deletion. For one that another process has made, these times therefore give
/// only a lower bound of the age.
#[derive(Debug, Default)]
pub(crate) struct DeletionTimes(Mutex<HashMap<(StreamId, u64), i64>>);

impl DeletionTimes {
    /// Returns the `now` of the first call for the stream's last deletion, or `None` if that is not waiting.
    pub(crate) fn first_seen(
        &self,
        state: &ControlState,
        stream: StreamId,
        now: impl Fn() -> i64,
    ) -> Option<i64> {
        let waiting_deletion = |stream| {
            state.has_waiting_deletion(&stream).then(|| (stream, state.purged.last_deleted(&stream)))
        };
        let deletion = waiting_deletion(stream)?;
        let mut times = self.0.lock();
        if times.len() == times.capacity() {
            times.retain(|earlier, _| waiting_deletion(earlier.0) == Some(*earlier));
            // Without room to spare, the next call could repeat that search.
            let remaining = times.len();
            times.reserve(remaining);
        }
        Some(*times.entry(deletion).or_insert_with(now))
    }
}
