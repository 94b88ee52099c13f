//! The batches that are waiting for a transaction, and the rules for which of them share one.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use stratalog::{ProducerId, StreamId};
use tokio::time::Instant;

use super::batch::{Part, QueuedBatch};

/// A group fails at its earliest deadline, so only batches with similar deadlines are grouped.
const MAX_DEADLINE_SPREAD: Duration = Duration::from_secs(2);
/// A batch with this much time left is unlikely to expire during its transaction.
const AMPLE_TIME: Duration = Duration::from_secs(1);
const MAX_GROUP_BATCHES: usize = 256;
/// A batch larger than this is committed in its own transaction.
const MAX_GROUP_BYTES: usize = 1 << 20;
/// Retention purges whole parts, so they must be small compared to its size limits.
const PARTS_PER_SIZE_LIMIT: u64 = 32;

/// The batches of each collection, in submission order.
pub(super) struct Waiting {
    /// A collection has an entry, possibly empty, exactly while it is ready or has a part in flight.
    batches: HashMap<StreamId, VecDeque<QueuedBatch>>,
    /// The collections that have batches waiting and none in flight, oldest first.
    ready: VecDeque<StreamId>,
    /// The collection of each producer's newest unfinished batch, and its number of unfinished batches.
    producers: HashMap<ProducerId, (StreamId, usize)>,
    max_part_bytes: usize,
}

impl Waiting {
    /// `size_limit` is the smallest size limit of any retention policy.
    pub(super) fn new(size_limit: Option<u64>) -> Self {
        let max_part_bytes =
            (size_limit.unwrap_or(u64::MAX) / PARTS_PER_SIZE_LIMIT).min(MAX_GROUP_BYTES as u64);
        Waiting {
            batches: HashMap::new(),
            ready: VecDeque::new(),
            producers: HashMap::new(),
            max_part_bytes: max_part_bytes as usize,
        }
    }

    /// Returns the collection of a producer's newest unfinished batch.
    pub(super) fn collection_of(&self, producer: ProducerId) -> Option<StreamId> {
        self.producers.get(&producer).map(|(id, _)| *id)
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub(super) fn push(&mut self, id: StreamId, batch: QueuedBatch) {
        if let Some((producer, _)) = batch.producer {
            let entry = self.producers.entry(producer).or_insert((id, 0));
            *entry = (id, entry.1 + 1);
        }
        if !self.batches.contains_key(&id) {
            self.ready.push_back(id);
        }
        self.batches.entry(id).or_default().push_back(batch);
    }

    /// Takes the next part of the oldest ready collection, and those that can share its transaction.
    pub(super) fn take_group(&mut self) -> Vec<Part> {
        let now = Instant::now();
        let mut group = Vec::new();
        let mut total: Option<Needs> = None;
        let mut passed_over = Vec::new();
        for id in self.ready.drain(..self.ready.len().min(MAX_GROUP_BATCHES)) {
            let queue = self.batches.entry(id).or_default();
            let Some(part) = Needs::of_next_part(queue, self.max_part_bytes, now) else { continue };
            if total.is_some_and(|total| !total.can_share_with(part)) {
                passed_over.push(id);
                continue;
            }
            total = Some(total.map_or(part, |total| total.plus(part)));
            group.push(Part { id, batches: queue.drain(..part.batches).collect() });
        }
        passed_over.into_iter().rev().for_each(|id| self.ready.push_front(id));
        group
    }

    /// Returns a part that has not been written to the front of its collection's queue.
    pub(super) fn put_back(&mut self, part: Part) {
        let queue = self.batches.entry(part.id).or_default();
        part.batches.into_iter().rev().for_each(|batch| queue.push_front(batch));
        self.ready.push_back(part.id);
    }

    /// Records that a part has its result, so that the collection's next one can be sent.
    pub(super) fn finish(&mut self, part: &Part) {
        if self.batches.get(&part.id).is_none_or(VecDeque::is_empty) {
            self.batches.remove(&part.id);
        } else {
            self.ready.push_back(part.id);
        }
        for (producer, _) in part.batches.iter().filter_map(|batch| batch.producer) {
            if let Entry::Occupied(entry) = self.producers.entry(producer).and_modify(|entry| entry.1 -= 1)
                && entry.get().1 == 0
            {
                entry.remove();
            }
        }
    }
}

/// What some batches need from their transaction.
#[derive(Clone, Copy)]
struct Needs {
    batches: usize,
    bytes: usize,
    first_deadline: Instant,
    last_deadline: Instant,
    /// The time within which the transaction must commit, up to [`AMPLE_TIME`].
    time_left: Duration,
}

impl Needs {
    /// Describes the first batch of a queue together with the following ones that fit.
    fn of_next_part(queue: &VecDeque<QueuedBatch>, max_bytes: usize, now: Instant) -> Option<Needs> {
        let mut each = queue.iter().map(|batch| Needs {
            batches: 1,
            bytes: if batch.none_written.is_some() { MAX_GROUP_BYTES + 1 } else { batch.records.len() },
            first_deadline: batch.deadline,
            last_deadline: batch.deadline,
            time_left: batch.commit_deadline().saturating_duration_since(now).min(AMPLE_TIME),
        });
        let mut part = each.next()?;
        while let Some(larger) = each.next().map(|next| part.plus(next))
            && larger.fits(max_bytes)
        {
            part = larger;
        }
        Some(part)
    }

    fn plus(self, other: Needs) -> Needs {
        Needs {
            batches: self.batches + other.batches,
            bytes: self.bytes + other.bytes,
            first_deadline: self.first_deadline.min(other.first_deadline),
            last_deadline: self.last_deadline.max(other.last_deadline),
            time_left: self.time_left.min(other.time_left),
        }
    }

    fn fits(self, max_bytes: usize) -> bool {
        self.batches <= MAX_GROUP_BATCHES
            && self.bytes <= max_bytes
            && self.last_deadline - self.first_deadline <= MAX_DEADLINE_SPREAD
    }

    /// A batch that expires rolls its whole transaction back. Collections therefore share one only if the times that they
    /// have left lie between the same powers of two.
    fn can_share_with(self, other: Needs) -> bool {
        let urgency = |needs: Needs| needs.time_left.as_millis().checked_ilog2();
        self.plus(other).fits(MAX_GROUP_BYTES) && urgency(self) == urgency(other)
    }
}
