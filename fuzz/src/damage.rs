//! Works out which records corruption may cost, by comparing a log's files before and after it.

use std::ops::Range;

use stratalog::SeqId;
use stratalog::internal::InspectItem;
use stratalog::storage::MemoryStorage;

const SEGMENT_HEADER_BYTES: u64 = 128;

/// The effect of corruption on a log.
#[derive(Debug, Default)]
pub struct Damage {
    /// The SeqIds of the frames that changed, or whose segment header changed.
    frames: Vec<Range<u64>>,
    /// The highest SeqId that an unchanged frame, segment header or checkpoint proves durable.
    witnessed: u64,
    intact_prefix: u64,
}

impl Damage {
    pub fn between(intact: &MemoryStorage, corrupted: &MemoryStorage) -> Damage {
        let corrupted = crate::files(corrupted);
        let mut damage = Damage::default();
        for (name, before) in crate::files(intact) {
            if name.ends_with(".segment") || name.starts_with("checkpoint") {
                let after = corrupted.get(&name).map_or(&[][..], Vec::as_slice);
                for item in crate::inspect(intact, &name) {
                    damage.add(item, &before, after);
                }
            }
        }
        damage
    }

    fn add(&mut self, item: InspectItem, before: &[u8], after: &[u8]) {
        let is_unchanged = |position: u64, len: u64| {
            let range = position as usize..(position + len) as usize;
            before.get(range.clone()) == after.get(range)
        };
        let header_is_unchanged = is_unchanged(0, SEGMENT_HEADER_BYTES);
        let witnessed = match item {
            InspectItem::Checkpoint(checkpoint) if before == after => checkpoint.next_seq - 1,
            InspectItem::Segment(segment) if header_is_unchanged => segment.durable_upto,
            InspectItem::Frame(frame) => {
                let count = u64::from(frame.header.count);
                let seq_ids = frame.header.first_seq..frame.header.first_seq + count;
                if !(header_is_unchanged && is_unchanged(frame.position, frame.header.frame_bytes())) {
                    return self.frames.push(seq_ids);
                }
                if self.frames.is_empty() {
                    self.intact_prefix = seq_ids.end - 1;
                }
                frame.header.durable_upto
            }
            _ => return,
        };
        self.witnessed = self.witnessed.max(witnessed);
    }

    /// Returns whether the frame that holds `seq_id` was damaged.
    pub fn affects(&self, seq_id: SeqId) -> bool {
        self.frames.iter().any(|seq_ids| seq_ids.contains(&seq_id.0))
    }

    /// Returns the highest SeqId that the files still prove durable. No log may end before it.
    pub fn witnessed(&self) -> SeqId {
        SeqId(self.witnessed)
    }

    /// Returns the last SeqId of the frames before the first damaged one. Recovery must keep at least this much.
    pub fn intact_prefix(&self) -> SeqId {
        SeqId(self.intact_prefix)
    }
}
