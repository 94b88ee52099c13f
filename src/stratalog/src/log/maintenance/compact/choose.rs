//! Which segments are rewritten, and which of them together.

use std::collections::HashMap;

use crate::error::Result;
use crate::format::frame::Kind;
use crate::format::{DATA_START, MAX_SEGMENT_SEQS};
use crate::log::maintenance::compact::copy::Source;
use crate::options::CompactOptions;
use crate::segment::scan::Scanner;
use crate::segment::{Segment, Wanted};
use crate::storage::{Storage, named};

/// So many bytes are cheap to copy: such a segment is joined with a neighbour that is rewritten.
const SMALL: u64 = 1 << 20;
/// Where nothing was purged, so much of what the log wrote about itself is worth a rewrite.
const WORTH: CompactOptions = CompactOptions { dead_share: 0.3, dead_bytes: 0, remove_aside: false };

/// What is in the file of a segment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Examined {
    pub(crate) source: Source,
    /// Something of a dead record is in the file.
    pub(crate) purged: bool,
    pub(crate) live_bytes: u64,
    dead_bytes: u64,
    /// Of the live ones, those that the next purges of their streams free.
    passing_bytes: u64,
    /// After the last frame. Of no use, once nothing is appended any more.
    unused_bytes: u64,
}

impl Examined {
    pub(crate) fn of(
        storage: &dyn Storage,
        segment: &Segment,
        wanted: &HashMap<[u8; 16], Wanted>,
    ) -> Result<Examined> {
        let open = segment.look()?;
        let usage = open.usage(|stream| wanted.get(stream).cloned().unwrap_or_default())?;
        let live_bytes = usage.live_bytes.saturating_sub(usage.control_bytes);
        let file = named::open(storage, segment.name())?;
        let remains = if open.header.compacted {
            // It may go on with what was purged in the next ones since.
            open.header.end != segment.end_seq()
        } else {
            let scanner = Scanner::new(file.as_ref(), segment.name(), open.salt())?;
            has_remains(scanner, open.data_end()?)?
        };
        let used_bytes = open.data_end()?;
        Ok(Examined {
            source: Source { base: segment.base(), end: segment.end_seq() },
            purged: usage.any_dead || remains,
            live_bytes,
            passing_bytes: usage.passing_bytes,
            dead_bytes: used_bytes.saturating_sub(DATA_START + live_bytes),
            unused_bytes: named::size(file.as_ref(), segment.name())?.saturating_sub(used_bytes),
        })
    }

    /// Whether the segment, to which frames are appended, is to be rewritten.
    pub(crate) fn is_worth_sealing(&self, options: &CompactOptions) -> bool {
        self.purged && is_beyond(options, self.dead_bytes, self.live_bytes)
    }

    pub(crate) fn is_worth_it(&self, options: &CompactOptions) -> bool {
        let dead_bytes = self.wasted_bytes();
        let is_more = self.purged || is_beyond(&WORTH, dead_bytes, self.live_bytes);
        is_more && is_beyond(options, dead_bytes, self.live_bytes)
    }

    /// Purges pass through the segment: most of what is left in it goes next.
    pub(crate) fn is_passed_through(&self) -> bool {
        self.passing_bytes > self.live_bytes / 2
    }

    /// Bytes that a rewrite gives back.
    pub(crate) fn wasted_bytes(&self) -> u64 {
        self.dead_bytes + self.unused_bytes
    }

    pub(crate) fn file_bytes(&self) -> u64 {
        DATA_START + self.live_bytes + self.wasted_bytes()
    }
}

fn is_beyond(options: &CompactOptions, dead_bytes: u64, live_bytes: u64) -> bool {
    let share = dead_bytes as f64 / (dead_bytes + live_bytes).max(1) as f64;
    share >= options.dead_share && dead_bytes >= options.dead_bytes
}

/// Groups of neighbours, each to be written as one segment of at most `most` bytes.
pub(crate) fn groups(segments: &[Examined], options: &CompactOptions, most: u64) -> Vec<Vec<Examined>> {
    let mut groups: Vec<Vec<Examined>> = Vec::new();
    let mut bytes = 0;
    for next in segments {
        let wanted = next.is_worth_it(options);
        if !wanted && next.live_bytes > SMALL {
            bytes = u64::MAX;
            continue;
        }
        let fits = groups.last().and_then(|group| Some((group.first()?, group.last()?))).is_some_and(
            |(first, last)| {
                last.source.end == next.source.base
                    && next.source.end - first.source.base < MAX_SEGMENT_SEQS
                    && bytes.saturating_add(next.live_bytes) <= most
            },
        );
        match groups.last_mut().filter(|_| fits) {
            Some(group) => group.push(*next),
            None => {
                bytes = 0;
                groups.push(vec![*next]);
            }
        }
        bytes += next.live_bytes;
    }
    groups.retain(|group| group.iter().any(|segment| segment.is_worth_it(options)));
    groups
}

/// Whether anything stands after the last frame: what a failed write left, what a recovery wrote again elsewhere, or
/// what the file held before it was recycled.
fn has_remains(mut scanner: Scanner<'_>, mut end: u64) -> Result<bool> {
    while let Some(witness) = scanner.head_at(end)?.ok().filter(|head| head.kind == Kind::Witness) {
        end += witness.frame_bytes();
    }
    Ok(scanner.written_bytes(end)? > 0)
}
