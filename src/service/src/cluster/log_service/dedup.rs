//! Deduplicates retried pushes from Chroma's Python client.
//!
//! That client resends a push after a connection failure without marking it as a retry. It can be recognized
//! because it sends no database name. If its push is identical to the collection's newest records, the push
//! is treated as a retry. A false positive is harmless as long as each ID occurs only once, because applying
//! such a batch twice in a row has the same effect as applying it once.

use std::collections::HashSet;
use std::time::Duration;

use stratalog::ingest::{Operation, OperationRecord};

use crate::state::now_micros;

/// The maximum age of the original push. The client makes five attempts, less than two seconds apart.
const RETRY_WINDOW: Duration = Duration::from_secs(60);

/// Returns `true` if applying the records twice in a row is equivalent to applying them once.
pub(super) fn is_idempotent(records: &[OperationRecord]) -> bool {
    let mut ids = HashSet::with_capacity(records.len());
    records.iter().all(|record| record.operation != Operation::BackfillFn && ids.insert(&record.id))
}

/// Returns the time of the oldest push that may still be retried.
pub(super) fn window_start() -> i64 {
    now_micros() - RETRY_WINDOW.as_micros() as i64
}
