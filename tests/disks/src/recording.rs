//! A recording of disk I/O, and the images that a power cut could leave.

use std::ops::Range;
use std::sync::Arc;

use crate::blocks::{BLOCK_SIZE, Blocks, SECTOR_SIZE};
use crate::history::Message;
use crate::{derive_rng, payload};

#[derive(Debug, Clone)]
pub(crate) enum Event {
    Write {
        position: u64,
        bytes: Arc<[u8]>,
    },
    /// Makes all earlier writes durable.
    Flush,
    /// A line of the workload's history.
    Message(Message),
}

/// The unflushed writes that survive a power cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Survives {
    None,
    All,
    /// Each block survives with probability 1/2.
    Blocks,
    /// Like `Blocks`, but in a block that holds records, each sector survives with probability 1/2.
    Sectors,
}

/// A power cut at one point in a recording.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cut {
    /// The number of events before the cut.
    pub(crate) event_index: usize,
    pub(crate) survives: Survives,
    pub(crate) seed: u64,
}

#[derive(Debug)]
pub(crate) struct Recording {
    /// The durable contents of the disk before the first event.
    pub(crate) initial: Blocks,
    pub(crate) events: Vec<Event>,
}

impl Recording {
    /// Picks `count` cuts in `range`, sorted by time. Half are placed at random. The rest directly follow
    /// an acknowledgement, where a missing sync is most likely to lose data.
    pub(crate) fn cuts(&self, range: Range<usize>, count: usize, seed: u64) -> Vec<Cut> {
        let mut rng = derive_rng(seed, 1);
        let acks: Vec<usize> = range
            .clone()
            .filter(|event_index| {
                matches!(
                    self.events[*event_index],
                    Event::Message(Message::Appended { .. } | Message::Purged { .. })
                )
            })
            .collect();
        let mut cuts: Vec<Cut> = (0..count)
            .map(|n| {
                let event_index = if n % 2 == 0 || acks.is_empty() {
                    rng.usize(range.start..=range.end)
                } else {
                    acks[rng.usize(..acks.len())] + 1
                };
                let survives = match rng.u64(..8) {
                    0 | 1 => Survives::None,
                    2 => Survives::All,
                    3..6 => Survives::Blocks,
                    _ => Survives::Sectors,
                };
                Cut { event_index, survives, seed: rng.u64(..) }
            })
            .collect();
        cuts.sort_by_key(|cut| cut.event_index);
        cuts
    }

    /// Returns the workload's messages in a range of events.
    pub(crate) fn messages(&self, range: Range<usize>) -> impl Iterator<Item = &Message> {
        self.events[range].iter().filter_map(|event| match event {
            Event::Message(message) => Some(message),
            _ => None,
        })
    }

    /// Returns the index of the event at which the log was first opened.
    pub(crate) fn first_open(&self) -> Option<usize> {
        self.events.iter().position(|event| matches!(event, Event::Message(Message::Open)))
    }

    pub(crate) fn written_bytes(&self) -> u64 {
        let bytes = |event: &Event| if let Event::Write { bytes, .. } = event { bytes.len() } else { 0 };
        self.events.iter().map(|event| bytes(event) as u64).sum()
    }

    pub(crate) fn flushes(&self) -> usize {
        self.events.iter().filter(|event| matches!(event, Event::Flush)).count()
    }
}

/// Builds the images for a sorted sequence of cuts in one pass over the recording.
#[derive(Debug)]
pub(crate) struct ImageBuilder<'a> {
    recording: &'a Recording,
    /// The disk with all writes before `flushed` applied.
    durable: Blocks,
    /// The index of the first event after the last applied flush.
    flushed: usize,
}

impl<'a> ImageBuilder<'a> {
    pub(crate) fn new(recording: &'a Recording) -> Self {
        ImageBuilder { recording, durable: recording.initial.clone(), flushed: 0 }
    }

    /// Returns the disk image after `cut`, which must not precede the previous cut.
    pub(crate) fn after(&mut self, cut: &Cut) -> Blocks {
        let events = &self.recording.events[self.flushed..cut.event_index];
        if let Some(last) = events.iter().rposition(|event| matches!(event, Event::Flush)) {
            for event in &events[..last] {
                if let Event::Write { position, bytes } = event {
                    self.durable.write(*position, bytes);
                }
            }
            self.flushed += last + 1;
        }
        let mut image = self.durable.clone();
        let mut rng = fastrand::Rng::with_seed(cut.seed);
        for event in &self.recording.events[self.flushed..cut.event_index] {
            if let Event::Write { position, bytes } = event {
                apply_partial_write(&mut image, *position, bytes, cut.survives, &mut rng);
            }
        }
        image
    }
}

/// Applies the surviving parts of one write to `image`.
pub(crate) fn apply_partial_write(
    image: &mut Blocks,
    position: u64,
    bytes: &[u8],
    survives: Survives,
    rng: &mut fastrand::Rng,
) {
    let tears = match survives {
        Survives::None => return,
        Survives::All => return image.write(position, bytes),
        Survives::Blocks => false,
        Survives::Sectors => true,
    };
    for (position, block) in split(position, bytes, BLOCK_SIZE) {
        // A block without records may be metadata. If that is torn, ext4 and XFS can become unmountable.
        let unit = if tears && payload::occurs_in(block) { SECTOR_SIZE } else { BLOCK_SIZE };
        for (position, part) in split(position, block, unit) {
            if rng.bool() {
                image.write(position, part);
            }
        }
    }
}

/// Splits a write at the disk's multiples of `unit`, and returns each part with its position.
fn split(position: u64, bytes: &[u8], unit: usize) -> impl Iterator<Item = (u64, &[u8])> {
    let (first, rest) = bytes.split_at(bytes.len().min(unit - position as usize % unit));
    let positions = (position + first.len() as u64..).step_by(unit);
    std::iter::once((position, first)).chain(positions.zip(rest.chunks(unit)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recording() -> Recording {
        let write = |position: u64, byte: u8| Event::Write { position, bytes: vec![byte; 8192].into() };
        let message = || Event::Message(Message::Closed);
        Recording {
            initial: Blocks::new(1 << 20),
            events: vec![write(0, 1), Event::Flush, write(0, 2), message(), write(8192, 3), Event::Flush],
        }
    }

    #[test]
    fn flushed_writes_always_survive() {
        let recording = recording();
        for survives in [Survives::None, Survives::All, Survives::Blocks, Survives::Sectors] {
            let mut images = ImageBuilder::new(&recording);
            let initial = images.after(&Cut { event_index: 1, survives: Survives::None, seed: 1 });
            assert_eq!(initial.read(0, 8192), vec![0; 8192]);
            let flushed = images.after(&Cut { event_index: 2, survives, seed: 1 });
            assert_eq!(flushed.read(0, 8192), vec![1; 8192]);
            let last = images.after(&Cut { event_index: 6, survives, seed: 1 });
            assert_eq!(last.read(0, 16384), [vec![2; 8192], vec![3; 8192]].concat());
        }
    }

    #[test]
    fn unflushed_writes_may_survive_partially() {
        let recording = recording();
        let after =
            |survives, seed| ImageBuilder::new(&recording).after(&Cut { event_index: 5, survives, seed });
        assert_eq!(after(Survives::None, 0).read(0, 16384), [vec![1; 8192], vec![0; 8192]].concat());
        assert_eq!(after(Survives::All, 0).read(0, 16384), [vec![2; 8192], vec![3; 8192]].concat());
        let images: Vec<Vec<u8>> = (0..32).map(|seed| after(Survives::Blocks, seed).read(0, 16384)).collect();
        for image in &images {
            assert!(image.chunks(BLOCK_SIZE).all(|block| block.iter().all(|byte| *byte == block[0])));
        }
        assert!(images.iter().any(|image| image[0] == 1 && image[4096] == 2 && image[8192] == 0));
    }

    #[test]
    fn only_blocks_with_records_are_torn() {
        let records = &payload::tests::long_payload()[..BLOCK_SIZE];
        // The write starts within a block, as those of the XFS journal do.
        let parts = [&[1; BLOCK_SIZE - SECTOR_SIZE], records, &[2; BLOCK_SIZE]];
        let mut torn = [false; 3];
        for seed in 0..32 {
            let mut image = Blocks::new(1 << 20);
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut position = (BLOCK_SIZE + SECTOR_SIZE) as u64;
            apply_partial_write(&mut image, position, &parts.concat(), Survives::Sectors, &mut rng);
            for (part, torn) in parts.iter().zip(&mut torn) {
                let found = image.read(position, part.len());
                *torn |= found != *part && found.iter().any(|byte| *byte != 0);
                position += part.len() as u64;
            }
        }
        assert_eq!(torn, [false, true, false]);
    }
}
