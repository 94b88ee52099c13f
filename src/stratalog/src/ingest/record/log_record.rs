//! Decoded records, as delivered to consumers.

use std::collections::VecDeque;

use super::OperationRecord;
use super::codec::{DecodeError, RecordView};
use crate::error::{Error, NotARecord, Result};
use crate::ids::{LogOffset, SeqId, StreamName};
use crate::log::Record;

/// An operation record and its position in the log.
///
/// This is a zero-copy view. Holding it keeps the underlying segment mapped and on the disk, even after a purge.
/// [`to_record`](Self::to_record) returns a copy to keep.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogRecord {
    /// The position in the log.
    pub seq_id: SeqId,
    /// The position in the collection.
    pub log_offset: LogOffset,
    /// The time the batch was submitted, in microseconds since the Unix epoch. It never decreases.
    pub unix_micros: i64,
    /// The submitted operation.
    pub record: RecordView,
}

impl LogRecord {
    /// Validates and decodes a raw record.
    ///
    /// # Errors
    /// Returns a [`DecodeError`] if the payload is not an operation record.
    pub fn decode(record: Record) -> Result<Self, DecodeError> {
        Ok(LogRecord {
            seq_id: record.seq_id,
            log_offset: record.log_offset,
            unix_micros: record.unix_micros,
            record: RecordView::decode(record.payload)?,
        })
    }

    /// Returns an owned copy of the operation.
    #[must_use]
    pub fn to_record(&self) -> OperationRecord {
        self.record.to_record()
    }
}

/// Decodes a record, and reports its position if it is invalid.
pub(crate) fn decode_located(stream: &StreamName, record: Record) -> Result<LogRecord> {
    let Record { seq_id, log_offset, .. } = record;
    LogRecord::decode(record).map_err(|source| {
        Error::NotARecord(Box::new(NotARecord { stream: stream.clone(), seq_id, log_offset, source }))
    })
}

/// Returns the longest decodable prefix of `records`.
///
/// Fails only if the first record is invalid, so that a consumer receives all records before an invalid one.
pub(crate) fn decode_prefix(
    stream: &StreamName,
    records: impl ExactSizeIterator<Item = Record>,
) -> Result<Vec<LogRecord>> {
    let mut decoded = Vec::with_capacity(records.len());
    for record in records {
        match decode_located(stream, record) {
            Ok(record) => decoded.push(record),
            Err(error) if decoded.is_empty() => return Err(error),
            Err(_) => break,
        }
    }
    Ok(decoded)
}

/// Removes and returns the records before the first invalid one, with the SeqId of the last. If the invalid record comes
/// first, it is removed and reported.
pub(crate) fn take_decoded(
    stream: &StreamName,
    records: &mut VecDeque<Record>,
) -> Result<(Vec<LogRecord>, Option<SeqId>)> {
    let result = decode_prefix(stream, records.iter().cloned());
    records.drain(..result.as_ref().map_or(1, Vec::len));
    let batch = result?;
    let last = batch.last().map(|record| record.seq_id);
    Ok((batch, last))
}
