//! Tracks the submitted batches that failed without their owners learning of it.

use std::sync::Arc;

use crate::error::{Error, Result};

/// The failed batches whose [`PendingAppend`](super::PendingAppend) has not returned the error.
///
/// A barrier such as `sync` does not clear them. It cannot tell whose batches they are, so reporting a
/// failure only once would let one caller consume the error of another.
#[derive(Debug, Default)]
pub(crate) struct UnreportedFailures {
    batches: u64,
    /// The error of the most recent failure.
    cause: Option<Arc<Error>>,
}

impl UnreportedFailures {
    pub(crate) fn add(&mut self, batches: u64, cause: &Error) {
        if batches > 0 {
            self.batches += batches;
            self.cause = Some(Arc::new(cause.clone()));
        }
    }

    /// Records that the owner of one batch has received its error.
    pub(crate) fn remove_one(&mut self) {
        // Batches that fail because the log is poisoned are not always counted.
        self.batches = self.batches.saturating_sub(1);
    }

    pub(crate) fn check(&self) -> Result<()> {
        match &self.cause {
            Some(cause) if self.batches > 0 => {
                Err(Error::SubmitFailed { batches: self.batches, cause: Arc::clone(cause) })
            }
            _ => Ok(()),
        }
    }
}
