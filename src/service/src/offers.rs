//! Decides how often a collection is offered to Chroma's compactor.
//!
//! The compactor asks every replica for work in each round, but sends a collection's job to the one replica that
//! its member list assigns, dead or alive. After five failed jobs it gives up on the collection (Chroma 1.5.9,
//! `rust/worker/src/compactor/scheduler.rs`). Replicas cannot see that list. Each therefore offers in every round
//! only the collections that Chroma keeps sending to it, and the others less and less often while they make no
//! progress.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use stratalog::ingest::Ingest;
use stratalog::{Backlog, LogOffset, StreamId};

use crate::markers::Markers;

/// A doubtful job is offered once in each of these numbers of rounds, and then once per [`LAST_PERIOD`]. By
/// default, a round takes ten seconds.
const FIRST_PERIODS: [u64; 3] = [1, 7, 23];
/// This is prime, so that the offers reach each of several compactors that ask in turn.
const LAST_PERIOD: u64 = 113;
/// Replicas may count different rounds, so only the first to reach one of these turns takes it. Turn 0 is not
/// shared, because a replica that has just started may be the one that was missing.
const SHARED_TURNS: RangeInclusive<u64> = 1..=3;
/// A job is doubtful once this many offers have brought no request, because the member list may have changed.
const MAX_UNANSWERED: u64 = 2;

/// What this replica knows about the collections that await compaction. Losing it only delays some jobs.
#[derive(Default)]
pub(crate) struct Offers {
    served: HashMap<StreamId, Served>,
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

impl Job {
    /// Returns whether this replica should make the offer of `turn`.
    pub(crate) fn take_turn(self, ingest: &Ingest, turn: u64) -> bool {
        let claim = || Markers::read(ingest, self.id)?.claim_turn(ingest, self.first_offset, turn);
        // If the disk is full, only a compaction can free it.
        self.first_unix_micros.is_none() || !SHARED_TURNS.contains(&turn) || claim().unwrap_or(true)
    }
}

/// Chroma's last use of a collection through this replica.
#[derive(Default)]
struct Served {
    /// The collection's next offset at that time.
    end: LogOffset,
    offers_since: u64,
}

struct Wait {
    since: Instant,
    rounds: u64,
}

impl Offers {
    /// Records that Chroma has sent this replica a request for a collection that ends before `end`.
    pub(crate) fn note_served(&mut self, id: StreamId, end: LogOffset) {
        let known = self.served.entry(id).or_default();
        *known = Served { end: end.max(known.end), offers_since: 0 };
    }

    /// Returns whether Chroma has used the collection since it has had the record at `offset`.
    pub(crate) fn has_served(&self, id: StreamId, offset: LogOffset) -> bool {
        self.served.get(&id).is_some_and(|served| served.end > offset)
    }

    /// Returns whether Chroma has used this replica recently, and since the backlog last grew.
    pub(crate) fn is_serving(&self, backlog: &Backlog) -> bool {
        self.served.get(&backlog.stream).is_some_and(|served| {
            served.offers_since < MAX_UNANSWERED
                && served.end.0 >= backlog.first_log_offset.0 + backlog.records
        })
    }

    pub(crate) fn retain_served(&mut self, keep: impl Fn(&StreamId) -> bool) {
        self.served.retain(|id, _| keep(id));
    }

    /// Counts a round in which the `certain` jobs are offered. Returns the `doubtful` ones whose turn it is, each
    /// with the number of that turn.
    pub(crate) fn next_round(&mut self, certain: &[Job], doubtful: &[Job]) -> Vec<(Job, u64)> {
        let mut previous = std::mem::take(&mut self.waits);
        for job in certain.iter().chain(doubtful) {
            let wait = match previous.remove(job) {
                Some(wait) => Wait { rounds: wait.rounds + 1, ..wait },
                None => Wait { since: Instant::now(), rounds: 0 },
            };
            self.waits.insert(*job, wait);
            self.served.entry(job.id).and_modify(|served| served.offers_since += 1);
        }
        doubtful.iter().filter_map(|job| Some((*job, turn(job.id, self.waits.get(job)?.rounds)?))).collect()
    }

    /// Returns the longest time for which uncompacted records have been on offer without any progress.
    pub(crate) fn longest_wait(&self) -> Duration {
        let waits = self.waits.iter().filter(|(job, _)| job.first_unix_micros.is_some());
        waits.map(|(_, wait)| wait.since.elapsed()).max().unwrap_or_default()
    }
}

/// Returns the number of the period if `round` is the collection's turn in it. The ID selects that round, so that
/// many collections do not compete for the job slots of a single one.
fn turn(id: StreamId, mut round: u64) -> Option<u64> {
    let (mut number, mut period) = (0, LAST_PERIOD);
    for length in FIRST_PERIODS {
        if round < length {
            period = length;
            break;
        }
        (number, round) = (number + 1, round - length);
    }
    let slot = u128::from_be_bytes(*id.as_bytes()) % u128::from(period);
    (u128::from(round % period) == slot).then_some(number + round / period)
}
