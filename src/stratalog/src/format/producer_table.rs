//! The producers of a checkpoint: control records of one length, sorted by producer and read in place.

use bytes::Bytes;

use super::Invalid;
use super::control::{Control, PRODUCED_BYTES, Produced};

/// Control records that each say the last batch of a producer.
#[derive(Debug, Clone, Default)]
pub(crate) struct ProducerTable(Bytes);

impl ProducerTable {
    /// Earlier builds wrote them in the order of their batches. Those are sorted here.
    pub(crate) fn decode(bytes: Bytes) -> Result<ProducerTable, Invalid> {
        let (entries, rest) = bytes.as_chunks::<PRODUCED_BYTES>();
        if !rest.is_empty() {
            let found = format!("{} bytes after them", rest.len());
            return Err(Invalid::new(0, "producers after the other control records", found));
        }
        for (at, entry) in (0..).step_by(PRODUCED_BYTES).zip(entries) {
            match Control::decode(entry).map_err(|invalid| invalid.after(at))? {
                (Control::Produced(_), []) => {}
                _ => return Err(Invalid::new(at, "a producer", "another control record")),
            }
        }
        let id = |entry: &[u8; PRODUCED_BYTES]| Produced::producer_of(entry);
        let table = if entries.is_sorted_by_key(id) {
            ProducerTable(bytes)
        } else {
            let mut sorted = entries.to_vec();
            sorted.sort_unstable_by_key(id);
            ProducerTable(sorted.into_flattened().into())
        };
        match table.entries().is_sorted_by(|a, b| id(a) < id(b)) {
            true => Ok(table),
            false => Err(Invalid::new(0, "each producer once", "one of them twice")),
        }
    }

    fn entries(&self) -> &[[u8; PRODUCED_BYTES]] {
        self.0.as_chunks().0
    }

    /// Each producer, and the control record that says its last batch.
    pub(crate) fn sorted(&self) -> impl Iterator<Item = ([u8; 16], &[u8; PRODUCED_BYTES])> {
        self.entries().iter().map(|entry| (Produced::producer_of(entry), entry))
    }

    pub(crate) fn len(&self) -> usize {
        self.entries().len()
    }

    pub(crate) fn find(&self, producer: &[u8; 16]) -> Option<Produced> {
        let entries = self.entries();
        let k = entries.partition_point(|entry| Produced::producer_of(entry) < *producer);
        entries.get(k).filter(|entry| Produced::producer_of(entry) == *producer).map(Produced::read)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Produced> + '_ {
        self.entries().iter().map(Produced::read)
    }

    /// Those of which `keep` says so.
    pub(crate) fn filtered(&self, keep: impl Fn(&Produced) -> bool) -> ProducerTable {
        let kept: Vec<_> =
            self.entries().iter().filter(|entry| keep(&Produced::read(entry))).copied().collect();
        ProducerTable(kept.into_flattened().into())
    }
}

#[cfg(test)]
mod tests {
    use super::super::control::Note;
    use super::*;

    fn produced(producer: u8, first_seq: u64) -> Produced {
        let note = Note { producer: [producer; 16], sequence: 3 };
        Produced { note, stream: [9; 16], first_seq, first_log_offset: 1, count: 2 }
    }

    fn bytes(all: &[Produced]) -> Bytes {
        let mut bytes = Vec::new();
        all.iter().for_each(|one| Control::Produced(*one).encode_into(&mut bytes));
        bytes.into()
    }

    #[test]
    fn producers_are_found_in_whatever_order_they_were_written() {
        let all = [produced(1, 30), produced(4, 10), produced(7, 20)];
        for order in [[0, 1, 2], [1, 2, 0]] {
            let table = ProducerTable::decode(bytes(&order.map(|k: usize| all[k]))).unwrap();
            assert_eq!(table.iter().collect::<Vec<_>>(), all);
            assert!(all.iter().all(|one| table.find(&one.note.producer) == Some(*one)));
            assert_eq!(table.find(&[5; 16]), None);
            assert_eq!(table.filtered(|one| one.first_seq > 15).iter().collect::<Vec<_>>(), [all[0], all[2]]);
        }
    }

    #[test]
    fn a_producer_that_is_there_twice_and_another_control_record_are_refused() {
        assert!(ProducerTable::decode(bytes(&[produced(1, 30), produced(4, 10), produced(1, 20)])).is_err());
        let mut other = bytes(&[produced(1, 30)]).to_vec();
        Control::Freed { first: 1, end: 2 }.encode_into(&mut other);
        assert!(ProducerTable::decode(other.into()).is_err());
    }
}
