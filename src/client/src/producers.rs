//! A pool of producer IDs, which make retries idempotent when the caller supplies no ID.
//!
//! The service remembers only the latest batch of each producer, so every batch in flight needs a separate
//! producer.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use stratalog::ProducerId;

/// The producers that have no batch in flight.
#[derive(Debug)]
pub(crate) struct ProducerPool {
    idle: Mutex<Vec<Producer>>,
    /// A random value that forms the upper half of each producer ID.
    client_id: u64,
    next_index: AtomicU64,
}

#[derive(Debug)]
pub(crate) struct Producer {
    pub(crate) id: ProducerId,
    /// The sequence number of the next batch.
    pub(crate) sequence: u64,
}

impl ProducerPool {
    pub(crate) fn new(client_id: u64) -> Self {
        ProducerPool { idle: Mutex::default(), client_id, next_index: Default::default() }
    }

    /// Takes an idle producer, or creates one.
    pub(crate) fn take(&self) -> Producer {
        self.idle.lock().pop().unwrap_or_else(|| {
            let index = self.next_index.fetch_add(1, Ordering::Relaxed);
            Producer {
                id: ProducerId::from_u128(u128::from(self.client_id) << 64 | u128::from(index)),
                sequence: 1,
            }
        })
    }

    /// Returns a producer to the pool. The outcome of its batch must be known.
    pub(crate) fn release(&self, mut producer: Producer) {
        producer.sequence += 1;
        self.idle.lock().push(producer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn producer_is_reused_only_after_release() {
        let producers = ProducerPool::new(7);
        let (first, second) = (producers.take(), producers.take());
        assert_ne!(first.id, second.id);
        let id = first.id;
        producers.release(first);
        let reused = producers.take();
        assert_eq!((reused.id, reused.sequence), (id, 2));
        assert_ne!(producers.take().id, second.id);
    }
}
