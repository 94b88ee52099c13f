//! Batches that failed, where several of one producer may be on their way.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

use super::error::Error;
use crate::ids::ProducerId;

/// Failures of numbered batches that their producers have yet to see. For backends to which a producer may submit
/// the next batch before the last one has an outcome.
///
/// A log refuses each batch whose number is below the last one of its producer. So a batch that failed can be
/// submitted again only if none after it was written. Those after it must fail too, until the producer has seen the
/// failure or submits that batch again.
///
/// A batch is given as its options have it, see [`SubmitOptions::chosen_producer`](super::SubmitOptions::chosen_producer).
/// One without a producer has no others to wait for.
#[derive(Debug, Default)]
pub struct UnseenFailures(HashMap<ProducerId, BTreeMap<u64, Weak<Error>>>);

impl UnseenFailures {
    /// Notes the failure of a batch. It counts as seen when the last clone of what is returned is dropped.
    pub fn add(&mut self, batch: Option<(ProducerId, u64)>, error: Error) -> Arc<Error> {
        let error = Arc::new(error);
        if let Some((producer, sequence)) = batch {
            self.0.entry(producer).or_default().insert(sequence, Arc::downgrade(&error));
        }
        error
    }

    /// The error of a batch that must fail for an earlier one: [`Unreachable`](Error::Unreachable), as nothing of it was
    /// written. `address` is that of the log.
    #[must_use]
    pub fn refusal(&self, batch: Option<(ProducerId, u64)>, address: &str) -> Option<Error> {
        let (producer, sequence) = batch?;
        let mut earlier = self.0.get(&producer)?.range(..sequence);
        let failure = earlier.find_map(|(_, error)| error.upgrade())?;
        if let Error::Unreachable { .. } = &*failure {
            return Some(Error::clone(&failure));
        }
        let why = format!("a batch that its producer submitted before it failed: {failure}");
        Some(Error::Unreachable { address: address.to_owned(), reason: why })
    }

    /// A batch is submitted, perhaps again: its own failure counts no more.
    pub fn submitted(&mut self, batch: Option<(ProducerId, u64)>) {
        if let Some((producer, sequence)) = batch
            && let Some(failed) = self.0.get_mut(&producer)
        {
            failed.remove(&sequence);
        }
    }

    /// Frees the memory of those that were seen.
    pub fn forget_seen(&mut self) {
        self.0.retain(|_, failed| {
            failed.retain(|_, error| error.strong_count() > 0);
            !failed.is_empty()
        });
    }
}
