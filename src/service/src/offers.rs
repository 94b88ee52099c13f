//! Decides how often a collection is offered to Chroma's compactor.
//!
//! The compactor asks every replica for work in each round, but sends a collection's job to the one replica that
//! its member list assigns, dead or alive. After five failed jobs it gives up on the collection (Chroma 1.5.9,
//! `rust/worker/src/compactor/scheduler.rs`). Replicas cannot see that list. Each therefore offers in every round
//! only the collections that Chroma sends to it, and the others less and less often while they make no progress.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use stratalog::{Backlog, LogOffset, StreamId};

/// A doubtful job is offered once in each of these numbers of rounds, and then once per [`LAST_PERIOD`]. With
/// Chroma's default of ten seconds per round, the fifth offer comes after 24 minutes at the earliest.
const FIRST_PERIODS: [u64; 3] = [1, 7, 23];
/// This is prime, so that the offers reach each of several compactors that ask in turn.
const LAST_PERIOD: u64 = 113;

/// What this replica knows about the collections that await compaction. Losing it only delays some jobs.
#[derive(Default)]
pub(crate) struct Offers {
    /// The next offset of each collection when Chroma last used it through this replica.
    served: HashMap<StreamId, LogOffset>,
    waits: HashMap<Job, Wait>,
}

/// A compaction that is due. Any progress makes it a different job.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Job {
    pub(crate) id: StreamId,
    pub(crate) first_offset: LogOffset,
    /// The timestamp of the first record, or `None` if Chroma may have compacted the records already.
    pub(crate) first_unix_micros: Option<i64>,
}

struct Wait {
    since: Instant,
    rounds: u64,
}

impl Offers {
    /// Records that Chroma has sent this replica a request for a collection that ends before `end`.
    pub(crate) fn note_served(&mut self, id: StreamId, end: LogOffset) {
        let known = self.served.entry(id).or_default();
        *known = end.max(*known);
    }

    pub(crate) fn has_served(&self, id: StreamId) -> bool {
        self.served.contains_key(&id)
    }

    /// Returns whether Chroma has used this replica since the backlog last grew.
    pub(crate) fn is_serving(&self, backlog: &Backlog) -> bool {
        self.served
            .get(&backlog.stream)
            .is_some_and(|end| end.0 >= backlog.first_log_offset.0 + backlog.records)
    }

    pub(crate) fn retain_served(&mut self, keep: impl Fn(&StreamId) -> bool) {
        self.served.retain(|id, _| keep(id));
    }

    /// Counts a round, and returns its offers: all `certain` jobs, and the `doubtful` ones whose turn it is.
    pub(crate) fn next_round(&mut self, certain: Vec<Job>, mut doubtful: Vec<Job>) -> Vec<Job> {
        let mut previous = std::mem::take(&mut self.waits);
        for job in certain.iter().chain(&doubtful) {
            let wait = match previous.remove(job) {
                Some(wait) => Wait { rounds: wait.rounds + 1, ..wait },
                None => Wait { since: Instant::now(), rounds: 0 },
            };
            self.waits.insert(*job, wait);
        }
        doubtful.retain(|job| self.waits.get(job).is_some_and(|wait| is_turn(job.id, wait.rounds)));
        [certain, doubtful].concat()
    }

    /// Returns the longest time for which uncompacted records have been on offer without any progress.
    pub(crate) fn longest_wait(&self) -> Duration {
        let waits = self.waits.iter().filter(|(job, _)| job.first_unix_micros.is_some());
        waits.map(|(_, wait)| wait.since.elapsed()).max().unwrap_or_default()
    }
}

/// The ID selects the round within each period. All replicas thus choose the same one, which costs one failure,
/// and many collections do not compete for the job slots of a single round.
fn is_turn(id: StreamId, mut round: u64) -> bool {
    let mut period = LAST_PERIOD;
    for length in FIRST_PERIODS {
        if round < length {
            period = length;
            break;
        }
        round -= length;
    }
    u128::from(round % period) == u128::from_be_bytes(*id.as_bytes()) % u128::from(period)
}
