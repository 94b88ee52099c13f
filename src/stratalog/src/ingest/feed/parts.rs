//! Splits the batches of a collection whose writes time out.

use std::collections::HashMap;
use std::time::Duration;

use super::store::StoreResult;
use crate::ingest::record::LogRecord;
use crate::sync::{Instant, Mutex};
use crate::{SeqId, StreamId};

/// A store does not say why a write has failed. One that fails sooner than this has not timed out, and splitting it would only
/// slow down the recovery from an outage.
const MIN_TIMEOUT: Duration = Duration::from_millis(200);

/// The first record and the length of the part that each collection tries next, after a timeout.
#[derive(Default)]
pub(super) struct Parts(Mutex<HashMap<StreamId, (SeqId, usize)>>);

impl Parts {
    /// Passes consecutive parts of a batch to `deliver`, each with the record before it if the batch has that.
    ///
    /// A timeout halves the next part. Every second success doubles it, so that an outage does not leave the parts small.
    pub(super) fn deliver(
        &self,
        collection: StreamId,
        records: &[LogRecord],
        deliver: impl Fn(Option<&LogRecord>, &[LogRecord]) -> StoreResult,
    ) -> StoreResult {
        let (first, len) = self.0.lock().get(&collection).copied().unwrap_or((SeqId(0), records.len()));
        // The store has the records before the part that has failed, unless it has been restored since.
        let done = records.partition_point(|record| record.seq_id < first);
        let lengths = (0..).map(|successes| len.saturating_mul(2_usize.saturating_pow(successes / 2)));
        let mut start = 0;
        for len in (done > 0).then_some(done).into_iter().chain(lengths) {
            let part = &records[start..][..len.min(records.len() - start)];
            let Some(first) = part.first() else { break };
            let started_at = Instant::now();
            if let Err(error) = deliver(records[..start].last(), part) {
                if started_at.elapsed() >= MIN_TIMEOUT {
                    self.0.lock().insert(collection, (first.seq_id, part.len().div_ceil(2)));
                }
                return Err(error);
            }
            start += part.len();
        }
        self.forget(collection);
        Ok(())
    }

    pub(super) fn forget(&self, collection: StreamId) {
        self.0.lock().remove(&collection);
    }
}
