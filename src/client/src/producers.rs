//! A pool of producer IDs, which make retries idempotent when the caller supplies no ID.
//!
//! The service remembers only the latest batch of each producer, so every batch that has been sent but not
//! acknowledged needs a separate producer. Further batches wait in the client until a producer is idle.

use std::time::Duration;

use stratalog::ProducerId;

/// The maximum number of producers per submit stream.
const MAX_PRODUCERS: usize = 64;

/// The time allowed for a retry to reach the log, in addition to one deadline spent in the service's queue.
const TRANSIT_MARGIN: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct ProducerPool {
    /// The ID and next sequence number of each idle producer. The last one is reused first, so that the
    /// service sees only as many producers as there were concurrent batches.
    idle: Vec<(ProducerId, u64)>,
}

impl ProducerPool {
    /// Creates the pool of a client that retries a batch for at most `deadline`.
    pub(crate) fn new(deadline: Duration) -> Self {
        let producer = |_| (ProducerId::temporary(2 * deadline + TRANSIT_MARGIN), 1);
        ProducerPool { idle: (0..MAX_PRODUCERS).map(producer).collect() }
    }

    /// Takes an idle producer and its next sequence number.
    pub(crate) fn take(&mut self) -> Option<(ProducerId, u64)> {
        self.idle.pop()
    }

    /// Returns a producer whose batch will not be sent again.
    ///
    /// If that batch is still in transit, it is either written before the next one or rejected as stale.
    pub(crate) fn release(&mut self, (id, sequence): (ProducerId, u64)) {
        self.idle.push((id, sequence + 1));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn producer_is_reused_only_after_release() {
        let mut pool = ProducerPool::new(Duration::from_secs(31));
        let taken: HashSet<_> = std::iter::from_fn(|| pool.take()).collect();
        assert_eq!(taken.len(), MAX_PRODUCERS);
        for (id, sequence) in taken {
            assert_eq!(id.time_to_live(), Some(Duration::from_mins(3)));
            pool.release((id, sequence));
            assert_eq!((pool.take(), pool.take()), (Some((id, 2)), None));
        }
    }
}
