//! Deduplicates retried pushes from Chroma's Python client.
//!
//! That client resends a push after a connection failure without marking it as a retry. It can be recognized
//! because it sends no database name. If its push is identical to the collection's newest records, the push
//! is treated as a retry. A false positive is harmless as long as each ID occurs only once, because applying
//! such a batch twice in a row has the same effect as applying it once.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use stratalog::ingest::{self, Condition, Operation, OperationRecord, SubmitOptions};
use stratalog::{Error, LogOffset, StreamId};

use super::push::{Submission, push_error};
use crate::error::RpcResult;
use crate::state::{State, now_micros};

/// The maximum age of the original push. The client makes five attempts, less than two seconds apart.
const RETRY_WINDOW: Duration = Duration::from_secs(60);
/// The number of attempts to append directly after the compared records, before appending unconditionally.
const CONDITIONAL_ATTEMPTS: usize = 2;
/// The timeout for competing batches to become readable, which never happens if their write fails.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
const COMPARE_PAGE_BYTES: u64 = 1 << 20;

/// Returns `true` if applying the records twice in a row is equivalent to applying them once.
pub(super) fn is_idempotent(records: &[OperationRecord]) -> bool {
    let mut ids = HashSet::with_capacity(records.len());
    records.iter().all(|record| record.operation != Operation::BackfillFn && ids.insert(&record.id))
}

/// Submits the records, unless they duplicate the collection's newest records.
pub(super) fn submit(state: &State, id: StreamId, records: &[OperationRecord]) -> RpcResult<Submission> {
    let mut attempts = 0;
    let mut assigned_end = LogOffset(0);
    loop {
        let end = wait_for_offset(state, id, assigned_end)?;
        // Unreadable records are not treated as duplicates.
        if let Ok(Some(first)) = find_duplicate(state, id, records, end) {
            return Ok(Submission::Committed(first));
        }
        // The condition detects a concurrent copy of this push, but on a busy collection it may never hold.
        // In that case, the copy would not remain the newest batch long enough to be recognized anyway.
        attempts += 1;
        let mut options = SubmitOptions::new().fail_if_full();
        if attempts <= CONDITIONAL_ATTEMPTS {
            options = options.condition(Condition::NextOffset(end));
        }
        let result = state.ingest.submit_async(id, records, &options).and_then(|pending| {
            if state.ingest.is_nonblocking() {
                return Ok(Submission::Pending(pending));
            }
            // A remote backend reports a conflict only when the submission completes.
            Ok(Submission::Committed(pending.wait()?.first_log_offset))
        });
        match result {
            // The competing batch may be the original attempt, so compare again.
            Err(ingest::Error::Log(Error::Conflict { next, .. })) => assigned_end = next,
            result => return result.map_err(|error| push_error(state, &error)),
        }
    }
}

/// Waits until the records before `offset` are readable, and returns the end of the collection.
fn wait_for_offset(state: &State, id: StreamId, offset: LogOffset) -> ingest::Result<LogOffset> {
    let deadline = Instant::now() + COMMIT_TIMEOUT;
    loop {
        let end = state.ingest.log_offsets(id)?.end;
        if end >= offset || Instant::now() >= deadline {
            return Ok(end);
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Returns the first offset of a recent copy of `records` that ends at `end`, if there is one.
fn find_duplicate(
    state: &State,
    id: StreamId,
    records: &[OperationRecord],
    end: LogOffset,
) -> ingest::Result<Option<LogOffset>> {
    let first = LogOffset(end.0.saturating_sub(records.len() as u64));
    if first < state.ingest.log_offsets(id)?.start {
        return Ok(None);
    }
    let cutoff = now_micros() - RETRY_WINDOW.as_micros() as i64;
    let mut encoded = Vec::new();
    let mut page = Vec::new().into_iter();
    for (index, record) in records.iter().enumerate() {
        if page.as_slice().is_empty() {
            // Pages start small because most pushes differ in the first record.
            let offset = LogOffset(first.0 + index as u64);
            page = state.ingest.read_log(id, offset, index + 1, COMPARE_PAGE_BYTES)?.into_iter();
        }
        let Some(stored) = page.next().filter(|stored| stored.unix_micros >= cutoff) else { return Ok(None) };
        encoded.clear();
        if record.encode_into(&mut encoded).is_err() || *stored.record.payload() != encoded {
            return Ok(None);
        }
    }
    Ok(Some(first))
}
