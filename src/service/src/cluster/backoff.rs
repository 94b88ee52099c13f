//! Keeps a dead replica from ending the compaction of its collections.
//!
//! The compactor asks every replica for work, but sends a collection's job to the one replica that its member list
//! assigns, dead or alive. After five failed jobs it gives up on the collection (Chroma 1.5.9,
//! `rust/worker/src/compactor/scheduler.rs`). Replicas cannot see that list, so they wait longer after each failure,
//! unless Chroma shows that it has assigned the collection to them.

use std::collections::HashMap;
use std::time::Duration;

use stratalog::StreamId;
use tokio::time::Instant;

/// The wait after the second, the third and each further failure.
const WAITS: [Duration; 3] = [Duration::from_mins(1), Duration::from_mins(4), Duration::from_mins(20)];
/// The number of failures after which the next one is the last.
const LAST_CHANCE: u32 = 4;

/// The collections whose compaction keeps failing. Losing this state only causes one more attempt.
#[derive(Default)]
pub(super) struct Backoff {
    waits: HashMap<StreamId, Wait>,
    has_updated: bool,
}

#[derive(Clone, Copy)]
struct Wait {
    failures: u32,
    until: Instant,
}

impl Backoff {
    /// Records the failure counts of all collections that have a backlog.
    pub(super) fn update(&mut self, counts: impl Iterator<Item = (StreamId, u32)>) {
        let waits = counts.filter_map(|(id, failures)| {
            let wait = WAITS.get(failures.min(LAST_CHANCE).checked_sub(2)? as usize)?;
            // A replica that has just started may be the one that was missing.
            let wait = if self.has_updated || failures >= LAST_CHANCE { *wait } else { Duration::ZERO };
            let current = self.waits.get(&id).copied().filter(|wait| wait.failures == failures);
            Some((id, current.unwrap_or(Wait { failures, until: Instant::now() + wait })))
        });
        self.waits = waits.collect();
        self.has_updated = true;
    }

    /// Ends the wait of a collection for which Chroma has sent this replica a request.
    pub(super) fn note_served(&mut self, id: StreamId) {
        self.waits.entry(id).and_modify(|wait| wait.until = Instant::now());
    }

    pub(super) fn is_waiting(&self, id: StreamId) -> bool {
        self.waits.get(&id).is_some_and(|wait| Instant::now() < wait.until)
    }

    /// Returns the number of collections on which Chroma has given up.
    pub(super) fn abandoned(&self) -> u64 {
        self.waits.values().filter(|wait| wait.failures > LAST_CHANCE).count() as u64
    }
}
