//! The segments that a log should have, in order, and what stands in their places.

use std::sync::OnceLock;

use crate::error::{Error, Result};
use crate::format::DATA_START;
use crate::format::checkpoint::Checkpoint;
use crate::format::segment_header::SegmentHeader;
use crate::ids::LogId;
use crate::log::metadata::control_state::ControlState;
use crate::log::recovery::listing::{
    CompactedRanges, FreedContents, inspect_freed_segment, matches_checkpoint, not_freed_error,
};
use crate::segment::{LogFiles, header_recovery, names, scan};
use crate::storage::{Storage, StorageFile, file_ops};

use super::finding::{Finding, REPAIR_KEEPS_ALL, Severity};
use super::freed_ranges;

/// One place in the order of segments.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) base: u64,
    pub(super) name: String,
    pub(super) content: Content,
}

/// Whether the same files stand in both places.
impl PartialEq for Slot {
    fn eq(&self, other: &Slot) -> bool {
        let salt = |slot: &Slot| match &slot.content {
            Content::Segment(header) => Some(header.salt),
            _ => None,
        };
        (self.base, salt(self)) == (other.base, salt(other))
    }
}

impl Slot {
    /// Whether `due` lies within it, because it was compacted and holds what were several segments.
    pub(super) fn reaches(&self, due: u64) -> bool {
        matches!(&self.content, Content::Segment(header)
            if header.compacted && (header.base + 1..header.end).contains(&due))
    }
}

#[derive(Debug)]
pub(super) enum Content {
    /// A segment of this log.
    Segment(SegmentHeader),
    /// A file with a damaged header, and what that must have said, if anything proves it.
    Headless(Error, Option<SegmentHeader>),
    /// No such file, or one that belongs elsewhere.
    Absent,
    /// A file of which nothing can be said. A finding says why.
    Unknown,
}

/// A good segment in a place that is not its own.
#[derive(Debug)]
pub(super) struct Misplaced {
    pub(super) name: String,
    /// Where it stands.
    pub(super) base: u64,
    /// Where it belongs, if that is in this log.
    pub(super) belongs: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct SegmentOrder {
    pub(super) log_id: LogId,
    pub(super) slots: Vec<Slot>,
    /// Which SeqIds were freed, and what was purged before that.
    pub(super) freed: ControlState,
    pub(super) misplaced: Vec<Misplaced>,
    pub(super) findings: Vec<Finding>,
    /// A segment that should be there was not there, or not any more.
    pub(super) incomplete: bool,
    /// What a repair must not touch.
    pub(super) refused: Option<Error>,
    /// SeqIds of segments that hold live records, though they are said to be freed.
    pub(super) not_freed: Vec<(u64, u64)>,
}

/// A segment file, its header, and the header it must have had if that is damaged.
struct ReadSegment {
    base: u64,
    header: Result<SegmentHeader>,
    lost: Option<SegmentHeader>,
}

impl SegmentOrder {
    /// `segments` are the bases of all segment files, and whether each is a regular file.
    pub(super) fn build(
        storage: &dyn Storage,
        segments: impl Iterator<Item = (u64, bool)>,
        checkpoints: &[&Checkpoint],
    ) -> Result<SegmentOrder> {
        let mut order = SegmentOrder::default();
        let mut read = Vec::new();
        for (base, is_file) in segments {
            if !is_file {
                order.add(base, Content::Unknown);
                continue;
            }
            let name = names::segment(base);
            match file_ops::find(storage, &name) {
                Ok(Some(file)) => {
                    let header = scan::read_header(file.as_ref(), &name);
                    let lost = wrong_base(file.as_ref(), &name, base, &header)?;
                    let header = match (&lost, header) {
                        (Some(_), Ok(header)) => Err(wrong_base_error(&name, base, header.base)),
                        (_, header) => header,
                    };
                    read.push(ReadSegment { base, header, lost });
                }
                Ok(None) => order.incomplete = true,
                Err(error) => read.push(ReadSegment { base, header: Err(error), lost: None }),
            }
        }
        let newest = |own: Option<LogId>| {
            let own = checkpoints.iter().copied().filter(|read| own.is_none_or(|id| id == read.head.log_id));
            own.max_by_key(|read| read.head.generation)
        };
        order.log_id = log_id(read.iter(), newest(None));
        let checkpoint = newest(Some(order.log_id));
        for segment in &mut read {
            let name = names::segment(segment.base);
            if let (Err(Error::Corrupt(_)), None) = (&segment.header, segment.lost)
                && let Some(file) = file_ops::find(storage, &name)?
            {
                let lost =
                    header_recovery::reconstruct(storage, file.as_ref(), &name, order.log_id, segment.base);
                // What can't be read proves nothing.
                segment.lost = if matches!(lost, Err(Error::Io { .. })) { None } else { lost? };
            }
        }
        let own = |segment: &ReadSegment| {
            let own = segment.header.as_ref().ok().filter(|header| header.log_id == order.log_id);
            own.copied().or(segment.lost).map(|header| (names::segment(segment.base), header))
        };
        let mut readable: Vec<_> = read.iter().filter_map(own).collect();
        readable.sort_unstable_by_key(|(_, header)| header.base);
        order.freed = freed_ranges::find(storage, &readable, checkpoint)?;
        order.keep_live(storage, &readable);
        read.into_iter().for_each(|segment| order.place(segment));
        // A misplaced file has a place of its own only if it is the one that is missing there.
        for k in 0..order.misplaced.len() {
            let Some(base) = order.misplaced.get(k).and_then(|stray| stray.belongs) else { continue };
            if !order.holds(base) {
                order.add(base, Content::Unknown);
            }
        }
        let compacted = order.pass_superseded(checkpoint);
        for base in checkpoint.iter().flat_map(|checkpoint| checkpoint.segments()) {
            let needed = !order.freed.is_freed(base) && !compacted.supersedes(base, &order.freed);
            if !order.holds(base) && needed {
                order.incomplete = true;
                let expected = "this segment, which the checkpoint names";
                order.findings.push(Finding::damage(&names::segment(base), expected, "no such file"));
                order.add(base, Content::Absent);
            }
        }
        order.slots.sort_unstable_by_key(|slot| slot.base);
        Ok(order)
    }

    /// A segment with a record that is not purged was not freed, whatever was said.
    fn keep_live(&mut self, storage: &dyn Storage, readable: &[(String, SegmentHeader)]) {
        let log_id = OnceLock::from(self.log_id);
        let files = LogFiles::new(storage, &log_id);
        for (k, (name, header)) in readable.iter().enumerate() {
            let Some((_, end)) =
                self.freed.freed_range_at(header.base).filter(|_| *name == names::segment(header.base))
            else {
                continue;
            };
            let remains = inspect_freed_segment(files, header.base, &self.freed);
            if let Ok(FreedContents::Live { stream, seq, position }) = remains {
                let error = not_freed_error(header.base, stream, seq, position);
                self.findings.push(Finding::error(Severity::Damage, name, &error).remedy(REPAIR_KEEPS_ALL));
                let next = readable.get(k + 1).map_or(end, |(_, next)| next.base.min(end));
                self.not_freed.push((header.base, next));
            }
        }
        self.not_freed.iter().for_each(|(first, end)| self.freed.unmark_freed(*first, *end));
    }

    /// Leaves out the segments of which a compacted one holds all that is left.
    fn pass_superseded(&mut self, checkpoint: Option<&Checkpoint>) -> CompactedRanges {
        let mut compacted = CompactedRanges::default();
        self.slots.sort_unstable_by_key(|slot| slot.base);
        let bases: Vec<u64> = self.slots.iter().map(|slot| slot.base).collect();
        if matches_checkpoint(&bases, checkpoint, &self.freed) {
            return compacted;
        }
        for slot in &self.slots {
            if let Content::Segment(header) | Content::Headless(_, Some(header)) = &slot.content {
                compacted.add(header);
            }
        }
        for slot in self.slots.extract_if(.., |slot| compacted.supersedes(slot.base, &self.freed)) {
            let found = "one of which a compacted segment holds all that is left";
            let finding = Finding::note(&slot.name, "no such file", found);
            self.findings.push(finding.remedy("opening the log for writing removes it"));
        }
        compacted
    }

    fn holds(&self, base: u64) -> bool {
        self.slots.iter().any(|slot| slot.base == base)
    }

    fn add(&mut self, base: u64, content: Content) {
        self.slots.push(Slot { base, name: names::segment(base), content });
    }

    fn place(&mut self, segment: ReadSegment) {
        let ReadSegment { base, header, lost } = segment;
        let name = names::segment(base);
        let freed = self.freed.is_freed(base);
        match header {
            Ok(header) if freed && header.log_id == self.log_id && header.base == base => {
                self.still_there(&name)
            }
            Err(Error::Corrupt(_)) if freed => self.still_there(&name),
            Ok(header) if header.log_id != self.log_id => {
                let expected = format!("a segment of log {}", self.log_id);
                let found = format!("one of log {}; was the file copied here?", header.log_id);
                self.stray(Finding::damage(&name, expected, found).at(16), base, None);
                if !freed {
                    self.add(base, Content::Absent);
                }
            }
            Ok(header) if header.base != base => {
                let expected = format!("base SeqId {base}, as the file is named");
                let found = format!("{}; was the file renamed or copied?", header.base);
                let remedy = format!("its name was {}; run a repair", names::segment(header.base));
                let finding = Finding::damage(&name, expected, found).at(32).remedy(remedy);
                self.stray(finding, base, Some(header.base));
            }
            Ok(header) => self.add(base, Content::Segment(header)),
            Err(error @ Error::Corrupt(_)) => self.add(base, Content::Headless(error, lost)),
            Err(error) => {
                self.findings.push(Finding::error(Severity::Damage, &name, &error));
                self.add(base, Content::Unknown);
                self.refused.get_or_insert(error);
            }
        }
    }

    /// A crash came between the record that a segment is freed and the removal of its file.
    fn still_there(&mut self, name: &str) {
        let found = "a segment that was freed: everything in it is purged";
        let finding = Finding::note(name, "no such file", found);
        self.findings.push(finding.remedy("opening the log for writing removes it"));
    }

    fn stray(&mut self, finding: Finding, base: u64, belongs: Option<u64>) {
        self.misplaced.push(Misplaced { name: finding.file.clone(), base, belongs });
        self.findings.push(finding);
    }
}

/// The right header of a segment whose own one has another base than its name, if its first frame agrees with the
/// name.
fn wrong_base(
    file: &dyn StorageFile,
    name: &str,
    base: u64,
    header: &Result<SegmentHeader>,
) -> Result<Option<SegmentHeader>> {
    let Ok(header) = header else { return Ok(None) };
    if header.base == base {
        return Ok(None);
    }
    let first = scan::Scanner::new(file, name, header.salt)?.head_at(DATA_START)?;
    let right =
        SegmentHeader { base, durable_upto: 0, rewritten: false, compacted: false, end: 0, ..*header };
    Ok(first.is_ok_and(|frame| frame.first_seq == base).then_some(right))
}

fn wrong_base_error(name: &str, base: u64, found: u64) -> Error {
    let expected = format!("base SeqId {base}, as the file is named and its first frame says");
    Error::corrupt(name, 32, expected, found.to_string())
}

/// The log that most of its files belong to.
fn log_id<'a>(segments: impl Iterator<Item = &'a ReadSegment>, checkpoint: Option<&Checkpoint>) -> LogId {
    let ids = segments.filter_map(|segment| segment.header.as_ref().ok()).map(|header| header.log_id);
    let ids: Vec<LogId> = checkpoint.iter().map(|checkpoint| checkpoint.head.log_id).chain(ids).collect();
    let votes = |id: &LogId| ids.iter().filter(|other| *other == id).count();
    // Of equals the first: the checkpoint, then the oldest segment.
    let mut best = ids.first().copied().unwrap_or_default();
    for id in &ids {
        if votes(id) > votes(&best) {
            best = *id;
        }
    }
    best
}
