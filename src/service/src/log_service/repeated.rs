//! Pushes that come again because their answer was lost.
//!
//! Chroma's Python client sends a push again after a broken connection, with nothing that says so. It also names no
//! database, as other clients do by now. Of such a client, a push that equals what was pushed last is taken for that: if
//! each id occurs once, to apply the records a second time right after themselves changes nothing.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use stratalog::ingest::{self, Condition, Operation, OperationRecord, PendingSubmit, SubmitOptions};
use stratalog::{Error, LogOffset, StreamId};
use tonic::Status;

use super::Service;
use super::compaction::now_micros;
use crate::refusal;

/// The Python client tries five times, with pauses of under two seconds each.
const RETRIES: Duration = Duration::from_secs(60);

/// Attempts to append directly after the records that were compared, before appending unconditionally.
const CONDITIONAL_ATTEMPTS: usize = 2;

/// How long to wait for competing batches to become readable. A batch whose write fails never does.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Bytes read at a time to compare records.
const COMPARE_BYTES: u64 = 1 << 20;

/// What became of a push.
pub(super) enum Pushed {
    /// It is on its way.
    Now(PendingSubmit),
    /// It is there, from this log_offset on.
    Before(LogOffset),
}

/// Whether each id is changed once.
pub(super) fn changes_nothing_twice(records: &[OperationRecord]) -> bool {
    let mut ids = HashSet::with_capacity(records.len());
    records.iter().all(|record| record.operation != Operation::BackfillFn && ids.insert(&record.id))
}

impl Service {
    /// Submits records unless they are the newest of the collection already.
    pub(super) fn submit_unless_repeated(
        &self,
        id: StreamId,
        records: &[OperationRecord],
    ) -> Result<Pushed, Status> {
        let is_here = self.ingest.answers_at_once();
        let done =
            |pending: PendingSubmit| pending.wait().map(|appended| Pushed::Before(appended.first_log_offset));
        let mut attempts = 0;
        let mut assigned = LogOffset(0);
        loop {
            let next = self.wait_for_offset(id, assigned).map_err(|error| refusal::status(&error))?;
            // What can't be read is no repetition.
            if let Some(first) = self.is_newest(id, records, next).unwrap_or(None) {
                return Ok(Pushed::Before(first));
            }
            // The condition detects a concurrent copy of this push, but on a busy collection it may never hold. There,
            // the copy would not stay the newest batch long enough to be recognised anyway.
            attempts += 1;
            let mut options = SubmitOptions::new().fail_if_full();
            if attempts <= CONDITIONAL_ATTEMPTS {
                options = options.condition(Condition::NextOffset(next));
            }
            // A log elsewhere says only in the end that it conflicts.
            let submitted = self.ingest.submit_async(id, records, &options);
            match submitted.and_then(|pending| if is_here { Ok(Pushed::Now(pending)) } else { done(pending) })
            {
                // Somebody else's, or the first try of this one: look again.
                Err(ingest::Error::Log(Error::Conflict { next, .. })) => assigned = next,
                outcome => return outcome.map_err(|error| self.of_push(&error)),
            }
        }
    }

    /// Waits until the records before `offset` are readable, and returns the end of the collection.
    fn wait_for_offset(&self, id: StreamId, offset: LogOffset) -> Result<LogOffset, ingest::Error> {
        let deadline = Instant::now() + COMMIT_TIMEOUT;
        loop {
            let end = self.ingest.log_offsets(id)?.end;
            if end >= offset || Instant::now() >= deadline {
                return Ok(end);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Where the records begin, if they are the last ones before `next`, and were pushed a moment ago.
    fn is_newest(
        &self,
        id: StreamId,
        records: &[OperationRecord],
        next: LogOffset,
    ) -> Result<Option<LogOffset>, ingest::Error> {
        let first = LogOffset(next.0.saturating_sub(records.len() as u64));
        if first < self.ingest.log_offsets(id)?.start {
            return Ok(None);
        }
        let since = now_micros() - RETRIES.as_micros() as i64;
        let (mut due, mut encoded) = (first, Vec::new());
        let mut found = Vec::new().into_iter();
        for (index, record) in records.iter().enumerate() {
            if found.as_slice().is_empty() {
                // Reads start small because most pushes differ in the first record.
                found = self.ingest.read_log(id, due, index + 1, COMPARE_BYTES)?.into_iter();
            }
            encoded.clear();
            let is_same = record.encode_into(&mut encoded).is_ok()
                && found
                    .next()
                    .is_some_and(|one| one.unix_micros >= since && *one.record.payload() == encoded);
            if !is_same {
                return Ok(None);
            }
            due = due.next();
        }
        Ok(Some(first))
    }
}
