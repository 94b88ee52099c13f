//! The default implementation of [`Backend::submit_unless_repeated`].

use std::future;
use std::time::Duration;

use super::{AppendOptions, Backend, ConditionSupport, ReadFrom};
use crate::ingest::pending::PendingAppend;
use crate::sync::Instant;
use crate::{Appended, Batch, Condition, Error, LogOffset, Result, StreamId};

/// The number of attempts to append directly after the compared records, before appending unconditionally.
const CONDITIONAL_ATTEMPTS: usize = 2;
/// The timeout for competing batches to become readable, which never happens if their write fails.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
const COMPARE_PAGE_BYTES: u64 = 1 << 20;

pub(super) fn submit(
    backend: &(impl Backend + ?Sized),
    id: StreamId,
    batch: &Batch,
    since: i64,
) -> Result<PendingAppend> {
    let ready = |appended| PendingAppend::new(future::ready(Ok(appended)));
    let mut attempts = 0;
    let mut assigned_end = LogOffset(0);
    loop {
        let end = wait_for_offset(backend, id, assigned_end)?;
        if let Some(original) = find_original(backend, id, batch, end, since) {
            return Ok(ready(original));
        }
        // The condition detects a concurrent copy of this batch, but on a busy collection it may never hold.
        // In that case, the copy would not remain the newest batch long enough to be recognized anyway.
        attempts += 1;
        let condition = (attempts <= CONDITIONAL_ATTEMPTS).then_some(Condition::NextOffset(end));
        let options = AppendOptions { condition, fail_if_full: true, ..AppendOptions::default() };
        let result = match backend.info().conditions {
            ConditionSupport::OffsetOnSubmit => backend.submit(&id.into(), batch, &options),
            _ => backend.append(&id.into(), batch, &options).map(ready),
        };
        match result {
            // The competing batch may be the original attempt, so compare again.
            Err(Error::Conflict { next, .. }) => assigned_end = next,
            result => return result,
        }
    }
}

/// Waits until the records before `offset` are readable, and returns the end of the collection.
fn wait_for_offset(backend: &(impl Backend + ?Sized), id: StreamId, offset: LogOffset) -> Result<LogOffset> {
    let deadline = Instant::now() + COMMIT_TIMEOUT;
    loop {
        let end = backend.collection(id)?.log_offsets.end;
        if end >= offset || Instant::now() >= deadline {
            return Ok(end);
        }
        match backend.wait_for_commit(id, end) {
            Ok(()) | Err(Error::Purged { .. }) => {}
            Err(error) => return Err(error),
        }
    }
}

/// Returns the position of a recent, readable copy of `batch` that ends at `end`.
fn find_original(
    backend: &(impl Backend + ?Sized),
    id: StreamId,
    batch: &Batch,
    end: LogOffset,
    since: i64,
) -> Option<Appended> {
    let first = end.0.checked_sub(batch.len() as u64).filter(|first| *first > 0)?;
    let mut page = Vec::new().into_iter();
    let mut first_seq_id = None;
    for (index, payload) in batch.iter().enumerate() {
        if page.as_slice().is_empty() {
            // Pages start small because most batches differ in the first record.
            let from = ReadFrom::Offset(LogOffset(first + index as u64));
            page = backend.read(id, from, index + 1, COMPARE_PAGE_BYTES).ok()?.into_iter();
        }
        let stored = page.next().filter(|stored| stored.unix_micros >= since && stored.payload == payload)?;
        first_seq_id.get_or_insert(stored.seq_id);
    }
    Some(Appended::new(first_seq_id?, LogOffset(first), batch.len() as u32).repeated(true))
}
