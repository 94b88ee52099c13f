//! A place in an input: how many records come before it, and the checksum of them.
//!
//! Each batch carries the place at its end as its sequence number, so the log itself says how far an ingest
//! came: after a kill, a power cut, a purge, or the return of an older copy.

use crc32fast::Hasher;
use stratalog::StreamId;

use crate::error::{CliError, Exit};

/// The lower bits of a sequence number hold the checksum, those above it the number of records.
const CHECKSUM_BITS: u32 = 24;
const MAX_RECORDS: u64 = (1 << (64 - CHECKSUM_BITS)) - 1;

/// The checksum of consecutive records, each with its collection.
#[derive(Debug, Clone, Default)]
pub(crate) struct RecordsChecksum(Hasher);

impl RecordsChecksum {
    pub(super) fn add(&mut self, stream: StreamId, payload: &[u8]) {
        self.0.update(stream.as_bytes());
        self.0.update(&(payload.len() as u64).to_le_bytes());
        self.0.update(payload);
    }

    /// The checksum of one record.
    pub(super) fn of(stream: StreamId, payload: &[u8]) -> u32 {
        let mut checksum = RecordsChecksum::default();
        checksum.add(stream, payload);
        checksum.0.finalize()
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Place {
    records: u64,
    checksum: RecordsChecksum,
}

impl Place {
    pub(super) fn records(&self) -> u64 {
        self.records
    }

    /// Moves the place over one record.
    pub(super) fn pass(&mut self, stream: StreamId, payload: &[u8]) {
        self.records += 1;
        self.checksum.add(stream, payload);
    }

    /// Moves the place over the records of a batch.
    ///
    /// # Errors
    /// No sequence number is large enough.
    pub(super) fn pass_batch(&mut self, records: u64, checksum: &RecordsChecksum) -> Result<(), CliError> {
        self.records += records;
        self.checksum.0.combine(&checksum.0);
        match self.records <= MAX_RECORDS {
            true => Ok(()),
            false => Err(CliError::new(
                Exit::Usage,
                format!("expected at most {MAX_RECORDS} records in one ingest, found more"),
            )
            .help("ingest the rest as an input of its own")),
        }
    }

    pub(super) fn sequence(&self) -> u64 {
        let checksum = u64::from(self.checksum.0.clone().finalize());
        self.records << CHECKSUM_BITS | checksum & ((1 << CHECKSUM_BITS) - 1)
    }

    /// The number of records before the place of this sequence number.
    pub(super) fn records_of(sequence: u64) -> u64 {
        sequence >> CHECKSUM_BITS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_depends_on_the_records_and_not_on_the_batches() {
        let stream = StreamId::from_u128(1);
        let records: [&[u8]; 4] = [b"one", b"two", b"", b"three"];
        let mut one_by_one = Place::default();
        records.iter().for_each(|record| one_by_one.pass(stream, record));
        for split in 0..=records.len() {
            let mut batched = Place::default();
            let (head, tail) = records.split_at(split);
            for batch in [head, tail] {
                let mut checksum = RecordsChecksum::default();
                batch.iter().for_each(|record| checksum.add(stream, record));
                batched.pass_batch(batch.len() as u64, &checksum).unwrap();
            }
            assert_eq!(batched.sequence(), one_by_one.sequence());
        }
        assert_eq!(Place::records_of(one_by_one.sequence()), 4);
        let mut other = Place::default();
        [&b"onet"[..], b"wo", b"", b"three"].iter().for_each(|record| other.pass(stream, record));
        assert_ne!(other.sequence(), one_by_one.sequence());
    }
}
