//! Decoded records, as delivered to consumers.

use crate::ids::{LogOffset, SeqId, StreamName};
use crate::log::Record;

use super::codec::{DecodeError, RecordView};
use crate::record::OperationRecord;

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

/// A record whose payload is not an operation record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("SeqId {seq_id} (log offset {log_offset} of stream {stream}): {source}; to skip it, start after it")]
#[non_exhaustive]
pub struct NotARecord {
    /// The collection.
    pub stream: StreamName,
    /// The position in the log.
    pub seq_id: SeqId,
    /// The position in the collection.
    pub log_offset: LogOffset,
    /// The reason that decoding failed.
    pub source: DecodeError,
}

/// Decodes a record, and reports its position if it is invalid.
pub(crate) fn decode_located(stream: &StreamName, record: Record) -> Result<LogRecord, NotARecord> {
    let Record { seq_id, log_offset, .. } = record;
    LogRecord::decode(record).map_err(|source| NotARecord {
        stream: stream.clone(),
        seq_id,
        log_offset,
        source,
    })
}

/// Returns the longest decodable prefix of `records`.
///
/// Fails only if the first record is invalid, so that a consumer receives all records before an invalid one.
pub(crate) fn decode_prefix(
    stream: &StreamName,
    records: impl ExactSizeIterator<Item = Record>,
) -> Result<Vec<LogRecord>, NotARecord> {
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
