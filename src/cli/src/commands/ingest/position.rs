//! Input positions, encoded as 64-bit numbers.
//!
//! Each batch is stored with its end position. The log therefore records exactly how far an
//! ingest got, even after a crash, a purge or a restore from an older copy.

use crc32fast::Hasher;
use stratalog::StreamId;

use crate::error::{CliError, Exit};

/// The low bits of an encoded position hold the checksum, and the high bits the record count.
const CHECKSUM_BITS: u32 = 28;
const MAX_RECORDS: u64 = u64::MAX >> CHECKSUM_BITS;

/// A running checksum of records and their streams.
#[derive(Debug, Clone, Default)]
pub(super) struct RecordsChecksum(Hasher);

impl RecordsChecksum {
    pub(super) fn add(&mut self, stream: StreamId, payload: &[u8]) {
        self.0.update(stream.as_bytes());
        self.0.update(&(payload.len() as u64).to_le_bytes());
        self.0.update(payload);
    }
}

/// A position in the input, identified by the count and checksum of the records before it.
#[derive(Debug, Clone, Default)]
pub(super) struct InputPosition {
    records: u64,
    checksum: RecordsChecksum,
}

impl InputPosition {
    pub(super) fn records(&self) -> u64 {
        self.records
    }

    /// Advances past one record.
    pub(super) fn advance(&mut self, stream: StreamId, payload: &[u8]) {
        self.records += 1;
        self.checksum.add(stream, payload);
    }

    /// Advances past a batch. Fails if the record count no longer fits in an encoded position.
    pub(super) fn advance_batch(&mut self, records: u64, checksum: &RecordsChecksum) -> Result<(), CliError> {
        self.records += records;
        self.checksum.0.combine(&checksum.0);
        if self.records > MAX_RECORDS {
            let message = format!("an ingest is limited to {MAX_RECORDS} records");
            return Err(CliError::new(Exit::Usage, message).help("ingest the rest as a separate input"));
        }
        Ok(())
    }

    pub(super) fn encode(&self) -> u64 {
        let checksum = u64::from(self.checksum.0.clone().finalize());
        self.records << CHECKSUM_BITS | checksum & ((1 << CHECKSUM_BITS) - 1)
    }

    /// Extracts the record count from an encoded position.
    pub(super) fn record_count(encoded: u64) -> u64 {
        encoded >> CHECKSUM_BITS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_is_independent_of_batching() {
        let stream = StreamId::from_u128(1);
        let records: [&[u8]; 4] = [b"one", b"two", b"", b"three"];
        let mut one_by_one = InputPosition::default();
        records.iter().for_each(|record| one_by_one.advance(stream, record));
        for split in 0..=records.len() {
            let mut batched = InputPosition::default();
            let (head, tail) = records.split_at(split);
            for batch in [head, tail] {
                let mut checksum = RecordsChecksum::default();
                batch.iter().for_each(|record| checksum.add(stream, record));
                batched.advance_batch(batch.len() as u64, &checksum).unwrap();
            }
            assert_eq!(batched.encode(), one_by_one.encode());
        }
        assert_eq!(InputPosition::record_count(one_by_one.encode()), 4);
        let mut other = InputPosition::default();
        [&b"onet"[..], b"wo", b"", b"three"].iter().for_each(|record| other.advance(stream, record));
        assert_ne!(other.encode(), one_by_one.encode());
    }
}
