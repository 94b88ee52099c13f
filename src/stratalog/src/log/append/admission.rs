//! Whether a batch may be staged.

use crate::batch::Batch;
use crate::error::{Error, Result};
use crate::format::RECORD_ENTRY_BYTES;
use crate::format::control::NOTE_BYTES;
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::append::options::AppendOptions;
use crate::log::append::outcome::Ticket;
use crate::log::append::pending::Appended;
use crate::log::append::staging::WriteState;
use crate::options::Options;

/// What a batch is to the log.
pub(super) enum Admission {
    /// Nothing to commit.
    Empty,
    /// Its first attempt is in the log, or on its way.
    Retry(Appended, Ticket),
    New,
}

/// The bytes that a batch takes in the queue.
pub(super) fn queued_bytes(batch: &Batch, options: &AppendOptions) -> u64 {
    (batch.frame_bytes() + options.note.map_or(0, |_| RECORD_ENTRY_BYTES + NOTE_BYTES)) as u64
}

pub(super) fn check_limits(batch: &Batch, options: &Options) -> Result<()> {
    let limits = [
        ("record bytes", batch.largest_record() as u64, options.max_record_bytes),
        ("records in a batch", batch.len() as u64, options.max_batch_records),
        ("batch bytes", batch.frame_bytes() as u64, options.max_batch_bytes),
    ];
    for (what, size, limit) in limits {
        if size > limit {
            return Err(Error::Limit { what, size, limit });
        }
    }
    Ok(())
}

impl WriteState {
    /// A batch that has nothing to be staged, as it is empty or a retry.
    pub(super) fn known(
        &mut self,
        stream: StreamId,
        batch: &Batch,
        options: &AppendOptions,
    ) -> Result<Option<Admission>> {
        if batch.is_empty() {
            return Ok(Some(Admission::Empty));
        }
        let Some(note) = options.note else { return Ok(None) };
        let Some(first) = self.numbers.producers.retried(note, stream)? else { return Ok(None) };
        let ticket = self.stage_retry(first.last_seq_id().unwrap_or_default());
        Ok(Some(Admission::Retry(first, ticket)))
    }

    /// What the caller expects to come next is what comes next, and a retry will be known.
    pub(super) fn check_conditions(
        &self,
        stream: StreamId,
        options: &AppendOptions,
        max_producers: u64,
    ) -> Result<()> {
        let next_seq = self.numbers.next_seq;
        if let Some(expected) = options.first_seq_id.filter(|expected| expected.0 != next_seq) {
            return Err(Error::OutOfTurn { expected, next: SeqId(next_seq) });
        }
        if let Some(expected) = options.last_sequence {
            self.numbers.producers.check_last(options.note, expected)?;
        }
        if let Some(expected) = options.first_log_offset {
            let next = LogOffset(self.numbers.streams.next_log_offset(stream.as_bytes()));
            if next != expected {
                return Err(Error::Conflict { stream, expected, next });
            }
        }
        options.note.map_or(Ok(()), |note| self.numbers.producers.check_room(note, max_producers))
    }
}
