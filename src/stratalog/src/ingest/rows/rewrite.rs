//! Appends records that depend on the rows of an earlier moment, without undoing what other producers have written since.

use super::whole::History;
use crate::batch::AppendOptions;
use crate::ingest::record::{LogRecord, OperationRecord};
use crate::log::cancellation::Cancellation;
use crate::sync::Instant;
use crate::{Condition, Error, LogOffset, Resource, Result, SeqId};

/// The size at which a batch is appended. Producers wait for it, so it is small.
const BATCH_BYTES: u64 = 1 << 20;
const BATCH_ROWS: usize = 2048;

/// Says when the records of some rows make a batch.
#[derive(Debug)]
pub(super) struct BatchLimit {
    max_rows: usize,
    max_bytes: u64,
    rows: usize,
    bytes: u64,
}

impl BatchLimit {
    pub(super) fn new(history: &History) -> BatchLimit {
        let ingest = &history.collection.ingest;
        // A row can take a delete besides its own record.
        let max_rows = BATCH_ROWS.min(ingest.max_batch_size() / 2);
        BatchLimit { max_rows, max_bytes: BATCH_BYTES.min(ingest.max_batch_bytes() / 4), rows: 0, bytes: 0 }
    }

    /// Counts a row of this size, and returns whether it has to start a new batch.
    pub(super) fn starts_batch(&mut self, bytes: usize) -> bool {
        let is_full =
            self.rows > 0 && (self.rows >= self.max_rows || self.bytes + bytes as u64 > self.max_bytes);
        if is_full {
            (self.rows, self.bytes) = (0, 0);
        }
        self.rows += 1;
        self.bytes += bytes as u64;
        is_full
    }
}

/// Decides what to append for each row, given the records that others have appended.
pub(super) trait Plan {
    /// What is known of a row at the earlier moment.
    type Row;

    /// Learns of a record that follows that moment.
    fn observe(&mut self, entry: LogRecord);

    /// Adds the records for a row to a batch, if it needs any.
    fn push_records(&self, row: &Self::Row, batch: &mut Vec<OperationRecord>) -> Result<()>;
}

/// Follows a collection from the end of a history.
#[derive(Debug)]
pub(super) struct Rewriter {
    history: History,
    /// The last record that has been read or appended.
    pub(super) last: (LogOffset, SeqId),
}

impl Rewriter {
    /// `last_seq_id` is that of the history's last record.
    pub(super) fn new(history: History, last_seq_id: SeqId) -> Rewriter {
        Rewriter { last: (history.offsets.end.previous(), last_seq_id), history }
    }

    /// Passes the new records to the plan. Fails if the collection has been deleted, or is no longer whole.
    pub(super) fn catch_up(&mut self, plan: &mut impl Plan) -> Result<()> {
        // The end keeps fast producers from making this endless.
        let end = self.history.collection.next_log_offset()?;
        for entry in self.history.collection.read(self.last.1.next()..)? {
            let entry = entry?;
            self.history.check(&entry, self.last.0.next())?;
            self.last = (entry.log_offset, entry.seq_id);
            plan.observe(entry);
            if self.last.0.next() >= end {
                break;
            }
        }
        Ok(())
    }

    /// Appends the plan's records for some rows, and returns how many of the rows have needed any.
    pub(super) fn append<P: Plan>(&mut self, plan: &mut P, rows: &[P::Row]) -> Result<u64> {
        let collection = self.history.collection.clone();
        if rows.is_empty() {
            return Ok(0);
        }
        let deadline = Instant::now() + collection.backend()?.info().timeout;
        loop {
            Cancellation::check_current()?;
            collection.ingest.await_async_appends()?;
            let precedence = &collection.ingest.0.precedence;
            let result = if self.is_empty() {
                self.try_append(plan, rows)
            } else {
                precedence.hold(collection.id(), || match self.try_append(plan, rows) {
                    // This handle's own batches in flight have landed now.
                    Err(Error::IdConflict { .. }) => self.try_append(plan, rows),
                    result => result,
                })
            };
            match result {
                Err(Error::IdConflict { .. }) if rows.len() > 1 => {
                    let (first, second) = rows.split_at(rows.len() / 2);
                    return Ok(self.append(plan, first)? + self.append(plan, second)?);
                }
                // If the log has lost the last record, the next read says so.
                Err(Error::IdConflict { .. } | Error::Conflict { .. }) if Instant::now() < deadline => {}
                result => return result,
            }
        }
    }

    /// Returns whether the collection has had no record since its last deletion, so that none can be named in a condition.
    fn is_empty(&self) -> bool {
        self.last.0 == self.history.status.last_deleted
    }

    fn try_append<P: Plan>(&mut self, plan: &mut P, rows: &[P::Row]) -> Result<u64> {
        self.catch_up(plan)?;
        let mut batch: Vec<OperationRecord> = Vec::new();
        let mut ids = Vec::new();
        for row in rows {
            let earlier = batch.len();
            plan.push_records(row, &mut batch)?;
            ids.extend(batch.get(earlier).map(|record| record.id.clone()));
        }
        let (count, (since, after)) = (ids.len() as u64, self.last);
        let condition = Some(Condition::NoneWritten { ids, since });
        let options = AppendOptions {
            condition,
            after: (!self.is_empty()).then_some(after),
            ..AppendOptions::default()
        };
        let appended = self
            .history
            .collection
            .append((&batch[..], &options))
            .map_err(|error| name_largest(error, &batch))?;
        if let Some(seq_id) = appended.last_seq_id().filter(|_| appended.first_log_offset == since.next()) {
            self.last = (LogOffset(since.0 + batch.len() as u64), seq_id);
        }
        Ok(count)
    }
}

/// Says which row has exceeded a limit on size. Several records can have made a row that fits in none.
fn name_largest(error: Error, batch: &[OperationRecord]) -> Error {
    let Error::Limit { resource: Resource::RecordBytes | Resource::BatchBytes, limit, .. } = error else {
        return error;
    };
    let largest = batch.iter().max_by_key(|record| record.encoded_bytes().unwrap_or(usize::MAX));
    Error::Invalid(format!(
        "the row \"{:.64}\" does not fit in the limit of {limit} bytes; make it smaller or delete it, and try again",
        largest.map_or("", OperationRecord::id)
    ))
}
