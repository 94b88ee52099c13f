//! The last batch of each producer, so that a retry writes nothing.
//!
//! In memory stand only the producers that appended since the last checkpoint; all others are looked up in the
//! checkpoint, in place. Three layers, newest first:
//!
//! * `live`: changed since the last freeze;
//! * `frozen`: what the checkpoint being written adds;
//! * `table`: the last checkpoint.
//!
//! None is forgotten unasked. Of a forgotten one, no later batch could be judged: it may be a retry.

use std::collections::HashMap;
use std::sync::Arc;

use crate::error::{Error, Resource, Result};
use crate::format::checkpoint::ProducerTable;
use crate::format::control::{Control, PRODUCER_ENTRY_BYTES, ProducerEntry, ProducerSequence};
use crate::ids::{LogOffset, ProducerId, SeqId, StreamId};
use crate::log::write::Appended;

/// The last batch of each producer that changed; `None` if its only one was taken back.
pub(crate) type LastBatches = HashMap<ProducerId, Option<ProducerEntry>, foldhash::fast::RandomState>;

#[derive(Debug, Default)]
pub(crate) struct Producers {
    live: LastBatches,
    frozen: Option<Arc<LastBatches>>,
    table: ProducerTable,
    /// Those that are known, in all layers.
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
        let changed = self.live.get(producer).or_else(|| self.frozen.as_ref()?.get(producer));
        changed.copied().unwrap_or_else(|| self.table.find(producer))
    }

    /// What the batch `note` got, if it is in the log already; `None` if it is a new one.
    pub(crate) fn find_duplicate(
        &self,
        note: ProducerSequence,
        stream: StreamId,
    ) -> Result<Option<Appended>> {
        let Some(last) = self.last_batch(&note.producer) else { return Ok(None) };
        let producer = note.producer;
        if note.sequence > last.id.sequence {
            return Ok(None);
        }
        if note.sequence < last.id.sequence {
            return Err(Error::StaleSequence { producer, last: last.id.sequence, found: note.sequence });
        }
        if last.stream != stream {
            return Err(Error::Invalid(format!(
                "producer {producer} appended its batch {} to stream {}, a retry must go there: found {stream}",
                note.sequence, last.stream
            )));
        }
        Ok(Some(Appended {
            first_seq_id: SeqId(last.first_seq),
            first_log_offset: LogOffset(last.first_log_offset),
            count: last.count,
        }))
    }

    /// Refuses the batch `note` unless the producer's newest one has the sequence number `expected`.
    pub(crate) fn check_last_sequence(
        &self,
        note: Option<ProducerSequence>,
        expected: Option<u64>,
    ) -> Result<()> {
        let Some(note) = note else {
            return Err(Error::Invalid(
                "last_sequence needs a producer: name one with AppendOptions::producer".into(),
            ));
        };
        let last = self.last_batch(&note.producer).map(|last| last.id.sequence);
        match last == expected {
            true => Ok(()),
            false => {
                let producer = note.producer;
                Err(Error::SequenceGap { producer, expected, last })
            }
        }
    }

    /// Refuses a new producer where `limit` of them are known.
    pub(crate) fn check_capacity(&self, note: ProducerSequence, limit: u64) -> Result<()> {
        if self.count() < limit || self.last_batch(&note.producer).is_some() {
            return Ok(());
        }
        Err(Error::Limit { resource: Resource::Producers, size: self.count() + 1, limit })
    }

    /// A producer appended. Returns what its last batch was before.
    pub(crate) fn set(&mut self, produced: ProducerEntry) -> Option<ProducerEntry> {
        let before = self.last_batch(&produced.id.producer);
        self.count += usize::from(before.is_none());
        self.live.insert(produced.id.producer, Some(produced));
        before
    }

    /// Takes back what was not committed.
    pub(crate) fn restore(&mut self, producer: ProducerId, before: Option<ProducerEntry>) {
        self.count -= usize::from(before.is_none());
        self.live.insert(producer, before);
    }

    /// Sets the changes so far apart, for a checkpoint. It must be installed or thawed before the next freeze.
    pub(crate) fn freeze(&mut self) -> FrozenProducers {
        let changed = Arc::new(std::mem::take(&mut self.live));
        self.frozen = Some(Arc::clone(&changed));
        FrozenProducers { changed, table: self.table.clone() }
    }

    /// The checkpoint is durable: its table stands for what was frozen.
    pub(crate) fn install(&mut self, table: ProducerTable) {
        self.table = table;
        self.frozen = None;
    }

    /// The checkpoint was not written: what was frozen counts as changed again.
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

    /// As a checkpoint holds them. Only while nothing is frozen.
    pub(crate) fn encode_into(&self, out: &mut Vec<u8>) {
        encode(&self.live, &self.table, out);
    }

    /// Forgets those whose last batch begins at `seq` or before; `table` is the table without them. Only while
    /// nothing is frozen.
    pub(crate) fn forget(&mut self, seq: u64, table: ProducerTable) {
        self.live.retain(|_, last| last.is_some_and(|last| last.first_seq > seq));
        self.count = table.len() + self.live.keys().filter(|id| table.find(id).is_none()).count();
        self.table = table;
    }
}

/// Producers as a checkpoint will hold them.
#[derive(Debug)]
pub(crate) struct FrozenProducers {
    changed: Arc<LastBatches>,
    table: ProducerTable,
}

impl FrozenProducers {
    pub(crate) fn encode_into(&self, out: &mut Vec<u8>) {
        encode(&self.changed, &self.table, out);
    }
}

/// Sorted by producer, each once.
fn encode(changed: &LastBatches, table: &ProducerTable, out: &mut Vec<u8>) {
    let mut changed: Vec<_> = changed.iter().collect();
    changed.sort_unstable_by_key(|(producer, _)| *producer);
    out.reserve((table.len() + changed.len()) * PRODUCER_ENTRY_BYTES);
    let mut changed = changed.into_iter().peekable();
    let write = |last: &Option<ProducerEntry>, out: &mut Vec<u8>| {
        last.iter().for_each(|last| Control::Produced(*last).encode_into(out));
    };
    for (producer, known) in table.sorted() {
        while let Some((_, last)) = changed.next_if(|(changed, _)| **changed < producer) {
            write(last, out);
        }
        match changed.next_if(|(changed, _)| **changed == producer) {
            Some((_, last)) => write(last, out),
            None => out.extend_from_slice(known),
        }
    }
    changed.for_each(|(_, last)| write(last, out));
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn produced(producer: u8, first_seq: u64) -> ProducerEntry {
        let note = ProducerSequence { producer: ProducerId([producer; 16]), sequence: first_seq };
        ProducerEntry { id: note, stream: StreamId([9; 16]), first_seq, first_log_offset: 1, count: 1 }
    }

    fn table(producers: &Producers) -> ProducerTable {
        let mut bytes = Vec::new();
        producers.encode_into(&mut bytes);
        ProducerTable::decode(bytes.into()).unwrap()
    }

    #[test]
    fn a_producer_is_found_in_every_layer_and_counted_once() {
        let mut first = Producers::default();
        for n in [1, 3, 5] {
            first.set(produced(n, u64::from(n)));
        }
        let mut producers = Producers::new(table(&first));
        assert_eq!(producers.set(produced(3, 10)), Some(produced(3, 3)));
        producers.set(produced(4, 11));
        let frozen = producers.freeze();
        producers.set(produced(1, 12));
        producers.set(produced(6, 13));
        let last = |producers: &Producers| {
            [1, 2, 3, 4, 5, 6]
                .map(|n| producers.last_batch(&ProducerId([n; 16])).map_or(0, |last| last.first_seq))
        };
        assert_eq!((last(&producers), producers.count()), ([12, 0, 10, 11, 5, 13], 5));
        // What is taken back while a checkpoint is written, as if it had never been.
        producers.restore(ProducerId([6; 16]), None);
        producers.restore(ProducerId([4; 16]), None);
        assert_eq!((last(&producers), producers.count()), ([12, 0, 10, 0, 5, 0], 3));
        producers.thaw();
        assert_eq!((last(&producers), producers.count()), ([12, 0, 10, 0, 5, 0], 3));
        assert_eq!(last(&Producers::new(table(&producers))), last(&producers));
        let mut written = Vec::new();
        frozen.encode_into(&mut written);
        assert_eq!(written.len(), 4 * PRODUCER_ENTRY_BYTES);

        producers.forget(5, table(&producers).filtered(|last| last.first_seq > 5));
        assert_eq!((last(&producers), producers.count()), ([12, 0, 10, 0, 0, 0], 2));
    }
}
