//! Tracks the last batch of each producer, which makes retries idempotent.
//!
//! The log never evicts a producer by itself, because an evicted producer cannot continue.

use std::collections::HashMap;
use std::sync::Arc;

use crate::error::{Error, Resource, Result};
use crate::format::checkpoint::ProducerTable;
use crate::format::control::{Control, PRODUCER_ENTRY_BYTES, ProducerEntry, ProducerSequence};
use crate::ids::ProducerId;
use crate::options::ProducerLimits;

/// The last batch of each changed producer, or `None` if its only batch was rolled back.
pub(crate) type LastBatches = HashMap<ProducerId, Option<ProducerEntry>, foldhash::fast::RandomState>;

/// The producer table, in three layers that are searched from newest to oldest.
#[derive(Debug, Default)]
pub(crate) struct Producers {
    /// Changes since the last checkpoint started.
    live: LastBatches,
    /// Changes that are being written to a checkpoint.
    frozen: Option<Arc<LastBatches>>,
    /// The last checkpoint, which is searched in place to save memory.
    table: ProducerTable,
    /// The number of distinct producers in all layers.
    count: usize,
}

impl Producers {
    pub(crate) fn new(table: ProducerTable) -> Self {
        Producers { count: table.len(), table, ..Producers::default() }
    }

    pub(crate) fn count(&self) -> u64 {
        self.count as u64
    }

    pub(crate) fn last_batch(&self, producer: &ProducerId) -> Option<ProducerEntry> {
        let entry = self.live.get(producer).or_else(|| self.frozen.as_ref()?.get(producer));
        entry.copied().unwrap_or_else(|| self.table.find(producer))
    }

    /// Fails unless `id` is its producer's next batch, and the table has space for the producer.
    pub(crate) fn check_next(&self, id: ProducerSequence, limits: ProducerLimits) -> Result<()> {
        let ProducerSequence { producer, sequence: found, .. } = id;
        let last = self.last_batch(&producer).map_or(0, |last| last.id.sequence);
        let limit = limits.any + producer.time_to_live().map_or(0, |_| limits.temporary);
        if last.checked_add(1) != Some(found) {
            return Err(Error::SequenceGap { producer, last, found });
        } else if last == 0 && self.count() >= limit {
            return Err(Error::Limit { resource: Resource::Producers, size: self.count() + 1, limit });
        }
        Ok(())
    }

    /// Records a producer's last batch and returns the previous one.
    pub(crate) fn set(&mut self, entry: ProducerEntry) -> Option<ProducerEntry> {
        let previous = self.last_batch(&entry.id.producer);
        self.count += usize::from(previous.is_none());
        self.live.insert(entry.id.producer, Some(entry));
        previous
    }

    /// Rolls back a call to [`set`](Self::set).
    pub(crate) fn restore(&mut self, producer: ProducerId, previous: Option<ProducerEntry>) {
        self.count -= usize::from(previous.is_none());
        self.live.insert(producer, previous);
    }

    /// Freezes the current changes for a checkpoint. Call `install` or `thaw` before freezing again.
    pub(crate) fn freeze(&mut self) -> FrozenProducers {
        let changes = Arc::new(std::mem::take(&mut self.live));
        self.frozen = Some(Arc::clone(&changes));
        FrozenProducers { changes, table: self.table.clone() }
    }

    /// Replaces the frozen changes with the table of the completed checkpoint.
    pub(crate) fn install(&mut self, table: ProducerTable) {
        self.table = table;
        self.frozen = None;
    }

    /// Replaces everything before `next_seq` with the table of another process's checkpoint.
    pub(crate) fn rebase(&mut self, table: ProducerTable, next_seq: u64) {
        self.forget(|last| last.first_seq >= next_seq, table);
        self.live.shrink_to_fit();
    }

    /// Merges the frozen changes back after a failed checkpoint.
    pub(crate) fn thaw(&mut self) {
        if let Some(frozen) = self.frozen.take() {
            for (producer, last) in frozen.iter() {
                self.live.entry(*producer).or_insert(*last);
            }
        }
    }

    pub(crate) fn table(&self) -> &ProducerTable {
        &self.table
    }

    /// Encodes all producers in the checkpoint format. Must not be called while changes are frozen.
    pub(crate) fn encode_into(&self, out: &mut Vec<u8>) {
        encode(&self.live, &self.table, out);
    }

    /// Removes the producers for whose last batch `keep` returns `false`.
    ///
    /// `table` is the current table without those producers. Must not be called while changes are frozen.
    pub(crate) fn forget(&mut self, keep: impl Fn(&ProducerEntry) -> bool, table: ProducerTable) {
        self.live.retain(|_, last| last.as_ref().is_some_and(&keep));
        self.count = table.len() + self.live.keys().filter(|id| table.find(id).is_none()).count();
        self.table = table;
    }
}

/// A snapshot of the producers, to be written to a checkpoint.
#[derive(Debug)]
pub(crate) struct FrozenProducers {
    changes: Arc<LastBatches>,
    table: ProducerTable,
}

impl FrozenProducers {
    pub(crate) fn encode_into(&self, out: &mut Vec<u8>) {
        encode(&self.changes, &self.table, out);
    }
}

/// Merges `changes` into `table` and encodes the result, sorted by producer ID.
fn encode(changes: &LastBatches, table: &ProducerTable, out: &mut Vec<u8>) {
    let mut changes: Vec<_> = changes.iter().collect();
    changes.sort_unstable_by_key(|(producer, _)| *producer);
    out.reserve((table.len() + changes.len()) * PRODUCER_ENTRY_BYTES);
    let mut changes = changes.into_iter().peekable();
    let write = |last: &Option<ProducerEntry>, out: &mut Vec<u8>| {
        last.iter().for_each(|last| Control::Produced(*last).encode_into(out));
    };
    for (producer, encoded) in table.sorted() {
        while let Some((_, last)) = changes.next_if(|(id, _)| **id < producer) {
            write(last, out);
        }
        match changes.next_if(|(id, _)| **id == producer) {
            Some((_, last)) => write(last, out),
            None => out.extend_from_slice(encoded),
        }
    }
    changes.for_each(|(_, last)| write(last, out));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::StreamId;

    fn entry(producer: u8, first_seq: u64) -> ProducerEntry {
        let id = ProducerSequence {
            producer: ProducerId([producer; 16]),
            sequence: first_seq,
            checksum: 0,
            input_position: 0,
        };
        ProducerEntry { id, stream: StreamId([9; 16]), first_seq, first_log_offset: 1, count: 1 }
    }

    fn table(producers: &Producers) -> ProducerTable {
        let mut bytes = Vec::new();
        producers.encode_into(&mut bytes);
        ProducerTable::decode(bytes.into()).unwrap()
    }

    #[test]
    fn lookup_and_count_span_all_layers() {
        let mut initial = Producers::default();
        for n in [1, 3, 5] {
            initial.set(entry(n, u64::from(n)));
        }
        let mut producers = Producers::new(table(&initial));
        assert_eq!(producers.set(entry(3, 10)), Some(entry(3, 3)));
        producers.set(entry(4, 11));
        let frozen = producers.freeze();
        producers.set(entry(1, 12));
        producers.set(entry(6, 13));
        let last = |producers: &Producers| {
            [1, 2, 3, 4, 5, 6]
                .map(|n| producers.last_batch(&ProducerId([n; 16])).map_or(0, |last| last.first_seq))
        };
        assert_eq!((last(&producers), producers.count()), ([12, 0, 10, 11, 5, 13], 5));
        // Roll back a live and a frozen batch while the checkpoint is in progress.
        producers.restore(ProducerId([6; 16]), None);
        producers.restore(ProducerId([4; 16]), None);
        assert_eq!((last(&producers), producers.count()), ([12, 0, 10, 0, 5, 0], 3));
        producers.thaw();
        assert_eq!((last(&producers), producers.count()), ([12, 0, 10, 0, 5, 0], 3));
        assert_eq!(last(&Producers::new(table(&producers))), last(&producers));
        let mut bytes = Vec::new();
        frozen.encode_into(&mut bytes);
        assert_eq!(bytes.len(), 4 * PRODUCER_ENTRY_BYTES);

        let keep = |last: &ProducerEntry| last.first_seq > 5;
        producers.forget(keep, table(&producers).filtered(keep));
        assert_eq!((last(&producers), producers.count()), ([12, 0, 10, 0, 0, 0], 2));
    }
}
