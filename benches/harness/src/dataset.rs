//! Deterministic input records, and verification that an engine stored them.

use std::collections::HashSet;
use std::ops::Range;

use anyhow::{Result, ensure};

use crate::engine::Engine;
use crate::workload::BATCH_RECORDS;

/// Larger than an L2 cache, so that engines do not get their input unrealistically fast.
const POOL_BYTES: usize = 8 << 20;

/// An endless sequence of incompressible records, which cycles through a fixed pool.
#[derive(Debug)]
pub struct Dataset {
    pool: Vec<u8>,
    checksums: Vec<u32>,
    pub(crate) record_bytes: usize,
}

impl Dataset {
    /// Generates records of `record_bytes` bytes, with a minimum of one byte.
    pub fn new(record_bytes: usize) -> Self {
        let record_bytes = record_bytes.max(1);
        let mut pool = vec![0; (POOL_BYTES / record_bytes).clamp(16, 32_768) * record_bytes];
        fastrand::Rng::with_seed(record_bytes as u64).fill(&mut pool);
        let checksums = pool.chunks_exact(record_bytes).map(crc32fast::hash).collect();
        Self { pool, checksums, record_bytes }
    }

    /// Returns the record at `index`.
    pub fn record(&self, index: usize) -> &[u8] {
        &self.pool[index % self.checksums.len() * self.record_bytes..][..self.record_bytes]
    }

    /// Appends the first `count` records to `engine` in batches.
    ///
    /// # Errors
    /// Fails if an append fails.
    pub fn fill(&self, engine: &dyn Engine, count: usize) -> Result<()> {
        let mut append = engine.producer(0)?;
        for start in (0..count).step_by(BATCH_RECORDS) {
            let indexes = start..count.min(start + BATCH_RECORDS);
            append(&indexes.map(|index| self.record(index)).collect::<Vec<_>>())?;
        }
        Ok(())
    }

    /// Appends the first `count` records to `engine` one at a time, from `producers` producers in turn.
    pub(crate) fn interleave(&self, engine: &dyn Engine, count: usize, producers: usize) -> Result<()> {
        let mut producers: Vec<_> = (0..producers).map(|id| engine.producer(id)).collect::<Result<_>>()?;
        let turns = (0..producers.len()).cycle();
        (0..count).zip(turns).try_for_each(|(index, id)| producers[id](&[self.record(index)]))
    }

    /// Checks that `engine` holds the records in the `appended` ranges, in any order. An engine that
    /// discards old records only needs to hold some of them.
    pub(crate) fn verify(
        &self,
        engine: &mut dyn Engine,
        appended: impl IntoIterator<Item = Range<usize>>,
    ) -> Result<()> {
        let mut expected = Digest::default();
        for index in appended.into_iter().flatten() {
            expected.add(self.checksums[index % self.checksums.len()]);
        }
        let valid: HashSet<_> = self.checksums.iter().collect();
        let mut actual = Digest::default();
        let mut corrupt = 0;
        engine.scan(&mut |record| {
            let checksum = crc32fast::hash(record);
            corrupt += usize::from(record.len() != self.record_bytes || !valid.contains(&checksum));
            actual.add(checksum);
        })?;
        ensure!(corrupt == 0, "read back {corrupt} records that were never appended");
        let is_subset = engine.discards_records() && (1..=expected.records).contains(&actual.records);
        ensure!(actual == expected || is_subset, "expected to read back {expected:?}, found {actual:?}");
        Ok(())
    }
}

/// An order-independent fingerprint of a set of records.
#[derive(Debug, Default, PartialEq)]
struct Digest {
    records: u64,
    checksum: u64,
}

impl Digest {
    fn add(&mut self, checksum: u32) {
        self.records += 1;
        self.checksum = self.checksum.wrapping_add(checksum.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{Producer, Visitor};

    struct FixedRecords<'a>(&'a [&'a [u8]]);

    impl Engine for FixedRecords<'_> {
        fn producer(&self, _id: usize) -> Result<Producer<'_>> {
            anyhow::bail!("read-only")
        }

        fn scan(&mut self, visit: Visitor<'_>) -> Result<()> {
            self.0.iter().copied().for_each(visit);
            Ok(())
        }
    }

    #[test]
    fn verify_ignores_order_but_rejects_missing_duplicate_and_corrupt_records() {
        let data = Dataset::new(64);
        let first = data.record(0);
        let second = data.record(1);
        let verify = |records: &[&[u8]]| data.verify(&mut FixedRecords(records), [0..1, 1..2]);
        verify(&[second, first]).unwrap();
        verify(&[first]).unwrap_err();
        verify(&[first, first]).unwrap_err();
        let error = verify(&[&[0; 64], &second[1..]]).unwrap_err();
        assert_eq!(error.to_string(), "read back 2 records that were never appended");
    }

    #[test]
    fn pool_has_no_duplicates() {
        let data = Dataset::new(256);
        assert_eq!(data.pool.chunks(256).collect::<HashSet<_>>().len(), data.checksums.len());
    }
}
