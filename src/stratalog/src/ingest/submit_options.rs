//! Options of a submit.

use crate::ids::{LogOffset, ProducerId};

/// What must hold at the instant at which a batch is written. Otherwise nothing of it is written.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Condition {
    /// The first record of the batch gets this log_offset: no other submit wrote to the collection
    /// meanwhile. Otherwise [`Error::Conflict`](crate::Error::Conflict) says which one is due.
    NextOffset(LogOffset),
    /// None of these ids was written after that log_offset.
    /// Otherwise [`Error::IdConflict`](super::Error::IdConflict) names the id and its newest record.
    /// A local log gives up with [`Error::Conflict`](crate::Error::Conflict) if other writers overtake the batch for
    /// 30 seconds.
    NoneWritten {
        /// The ids the caller has looked at. Without any the condition holds.
        ids: Vec<String>,
        /// The last log_offset the caller has seen; 0 if it has seen none. It must have been given
        /// out, and must not be before the purge point: what was purged can't be looked at.
        since: LogOffset,
    },
}

/// The producer's own sequence number of a batch, and what must hold when it is written.
///
/// ```
/// use stratalog::ingest::{Condition, SubmitOptions};
/// use stratalog::{LogOffset, ProducerId};
///
/// let mine = ProducerId::from_u128(0x5eed);
/// let options = SubmitOptions::new().producer(mine, 17).condition(Condition::NextOffset(LogOffset(40)));
/// assert_eq!(options.chosen_producer(), Some((mine, 17)));
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SubmitOptions {
    pub(super) producer: Option<(ProducerId, u64)>,
    pub(super) condition: Option<Condition>,
    pub(super) fail_if_full: bool,
}

impl SubmitOptions {
    /// No producer and no condition.
    #[must_use]
    pub fn new() -> Self {
        SubmitOptions::default()
    }

    /// Makes a retry safe. If this producer's last batch had this sequence number, the first result is
    /// returned and nothing is written, also after a restart, and whether or not the condition still
    /// holds. Sequence numbers of a producer ascend; an older one is refused with
    /// [`Error::StaleSequence`](crate::Error::StaleSequence).
    ///
    /// Over a connection, several batches of a producer may be on their way when one fails. If that one got no answer in time,
    /// or its transaction failed, later ones fail too, until the producer has taken the outcome of each that failed or submits
    /// that one again. If it was refused, later ones may be written, and it is too old then.
    #[must_use]
    pub fn producer(mut self, producer: ProducerId, sequence: u64) -> Self {
        self.producer = Some((producer, sequence));
        self
    }

    /// Submits only if this holds.
    #[must_use]
    pub fn condition(mut self, condition: Condition) -> Self {
        self.condition = Some(condition);
        self
    }

    /// Fails with [`Error::QueueFull`](crate::Error::QueueFull) instead of waiting while others fill the queue of the log.
    /// Nothing was written then.
    #[must_use]
    pub fn fail_if_full(mut self) -> Self {
        self.fail_if_full = true;
        self
    }

    /// Whether it fails instead of waiting for room in the queue.
    #[must_use]
    pub fn fails_if_full(&self) -> bool {
        self.fail_if_full
    }

    /// The producer and its sequence number that were chosen.
    #[must_use]
    pub fn chosen_producer(&self) -> Option<(ProducerId, u64)> {
        self.producer
    }

    /// The condition that was chosen.
    #[must_use]
    pub fn chosen_condition(&self) -> Option<&Condition> {
        self.condition.as_ref()
    }
}
