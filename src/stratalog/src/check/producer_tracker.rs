//! Finds the producers that may have lost a batch.
//!
//! The log remembers only a producer's last batch, and takes it as proof that all earlier ones are stored. A
//! producer with a hole in its sequence must therefore be marked as incomplete, or its retries would be
//! acknowledged. If it were forgotten instead, it would start again and duplicate the batches that survived. Records that
//! had already been purged are no loss.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use crate::format::checkpoint::Checkpoint;
use crate::format::control::{ProducerEntry, ProducerSequence};
use crate::ids::ProducerId;

#[derive(Debug, Default)]
pub(super) struct ProducerTracker {
    last_batches: BTreeMap<ProducerId, ProducerEntry>,
    /// The lost SeqIds whose producer is unknown, in ascending order.
    lost: Vec<Range<u64>>,
    /// The damaged SeqIds among which each producer may have had records.
    holes: HashMap<ProducerId, Vec<Range<u64>>>,
}

impl ProducerTracker {
    pub(super) fn mark_lost(&mut self, seq_ids: Range<u64>) {
        self.lost.push(seq_ids);
    }

    /// Adds a producer's next batch, which is `damaged` if some of its records are lost.
    pub(super) fn add(&mut self, entry: ProducerEntry, damaged: bool) {
        let producer = entry.id.producer;
        let sequence = entry.id.sequence;
        let previous = self.last_batches.insert(producer, entry);
        let (last_sequence, last_seq) = previous.map_or((0, 0), |last| (last.id.sequence, last.first_seq));
        if sequence == 1 && entry.first_seq > last_seq {
            // The producer was forgotten and has started again.
            self.holes.remove(&producer);
        }
        // Purged batches leave holes too, so one counts only if it coincides with a loss.
        let has_hole = sequence > 1 && sequence.wrapping_sub(last_sequence) > 1;
        let first = if has_hole { last_seq } else { entry.first_seq };
        let end = entry.first_seq + u64::from(entry.count);
        let lost = self.lost.iter().skip(self.lost.partition_point(|lost| lost.end <= first));
        let lost = lost.take_while(|lost| lost.start < end).cloned();
        for hole in lost.chain(damaged.then_some(entry.first_seq..end)) {
            self.holes.entry(producer).or_default().push(hole);
        }
    }

    /// Returns the last batches of all producers, sorted by ID, and marks the incomplete ones. Live records may have
    /// been lost only among the SeqIds in `losses`.
    pub(super) fn finish(
        mut self,
        checkpoint: Option<&Checkpoint>,
        losses: &[Range<u64>],
    ) -> Vec<ProducerEntry> {
        // Earlier frames may belong to producers that have been forgotten.
        let checkpoint_end = checkpoint.map_or(0, |checkpoint| checkpoint.header.next_seq);
        let mut current = self.last_batches.clone();
        current.retain(|_, entry| entry.first_seq >= checkpoint_end);
        for entry in checkpoint.iter().flat_map(|checkpoint| checkpoint.producers.iter()) {
            current.entry(entry.id.producer).or_insert_with(|| {
                self.add(entry, false);
                entry
            });
        }
        let is_loss =
            |hole: &Range<u64>| losses.iter().any(|loss| loss.start < hole.end && hole.start < loss.end);
        for entry in current.values_mut() {
            if self.holes.get(&entry.id.producer).is_some_and(|holes| holes.iter().any(is_loss)) {
                entry.id.sequence = ProducerSequence::INCOMPLETE;
            }
        }
        current.into_values().collect()
    }
}
