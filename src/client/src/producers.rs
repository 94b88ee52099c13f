//! Producers under whose numbers batches are submitted, so that each can be repeated.
//!
//! A service remembers the last batch of a producer. So a producer has one batch on its way at a time, and there are as
//! many as batches were on their way at the same time.

use parking_lot::Mutex;
use stratalog::ProducerId;

/// Those that have no batch on its way.
#[derive(Debug)]
pub(crate) struct ProducerPool {
    idle: Mutex<Vec<Producer>>,
    /// Unique to this client.
    client: u64,
    count: std::sync::atomic::AtomicU64,
}

#[derive(Debug)]
pub(crate) struct Producer {
    pub(crate) id: ProducerId,
    /// Of its next batch.
    pub(crate) sequence: u64,
}

impl ProducerPool {
    pub(crate) fn new(client: u64) -> Self {
        ProducerPool { idle: Mutex::default(), client, count: Default::default() }
    }

    pub(crate) fn take(&self) -> Producer {
        self.idle.lock().pop().unwrap_or_else(|| {
            let number = self.count.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            Producer {
                id: ProducerId::from_u128(u128::from(self.client) << 64 | u128::from(number)),
                sequence: 1,
            }
        })
    }

    /// The outcome of its batch is known. One whose outcome is unknown is not used again.
    pub(crate) fn release(&self, mut producer: Producer) {
        producer.sequence += 1;
        self.idle.lock().push(producer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_producer_has_one_batch_on_its_way() {
        let producers = ProducerPool::new(7);
        let (first, second) = (producers.take(), producers.take());
        assert_ne!(first.id, second.id);
        let id = first.id;
        producers.release(first);
        let again = producers.take();
        assert_eq!((again.id, again.sequence), (id, 2));
        assert_ne!(producers.take().id, second.id);
    }
}
