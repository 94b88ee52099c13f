//! Determines the sequence of segments that a log should have, and the state of each one's file.

use crate::check::finding::{Finding, Severity};
use crate::error::{Error, Result};
use crate::format::checkpoint::Checkpoint;
use crate::format::control::Control;
use crate::format::frame::Kind;
use crate::format::segment_header::SegmentHeader;
use crate::ids::LogId;
use crate::log::metadata::control_state::ControlState;
use crate::log::recovery::listing::{CompactedRanges, matches_checkpoint};
use crate::segment::scan::{BadBlocks, FrameCursor};
use crate::segment::{header_recovery, names, scan};
use crate::storage::{Storage, file_ops};

/// An entry in the expected sequence of segments.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) base: u64,
    /// The name of the file, which differs from the base's if it was renamed.
    pub(super) name: String,
    pub(super) content: SlotContent,
}

/// Slots are equal if they refer to the same file, which its salt identifies.
impl PartialEq for Slot {
    fn eq(&self, other: &Slot) -> bool {
        let salt = |slot: &Slot| match &slot.content {
            SlotContent::Segment(header) => Some(header.salt),
            _ => None,
        };
        (self.base, salt(self)) == (other.base, salt(other))
    }
}

impl Slot {
    /// Returns the SeqId at which the segment must end, unless it is the last one.
    pub(super) fn end(&self, next: Option<&Slot>, freed: &ControlState) -> Option<u64> {
        // The segment after a freed range may be missing. Only a rewritten segment can span such a range.
        let next_freed = match &self.content {
            SlotContent::Segment(header) | SlotContent::CorruptHeader(_, Some(header)) => {
                freed.next_freed(self.base.max(header.end.saturating_sub(1)))
            }
            _ => None,
        };
        next.map(|next| freed.segment_end(self.base, next.base)).into_iter().chain(next_freed).min()
    }

    /// Returns whether this is a compacted segment that contains `seq` after its base.
    pub(super) fn spans(&self, seq: u64) -> bool {
        matches!(&self.content, SlotContent::Segment(header) if spans(header, seq))
    }
}

fn spans(header: &SegmentHeader, seq: u64) -> bool {
    header.compacted && (header.base + 1..header.end).contains(&seq)
}

#[derive(Debug)]
pub(super) enum SlotContent {
    /// A segment of this log.
    Segment(SegmentHeader),
    /// A segment with a corrupt header, and the reconstructed header if there is one.
    CorruptHeader(Error, Option<SegmentHeader>),
    /// The file is missing or belongs to another log.
    Absent,
    /// The file could not be examined. A finding gives the reason.
    Unknown,
}

#[derive(Debug, Default)]
pub(super) struct SegmentOrder {
    pub(super) log_id: LogId,
    pub(super) slots: Vec<Slot>,
    /// The freed SeqId ranges, and the purges that allowed them to be freed.
    pub(super) freed: ControlState,
    /// The valid segments that have the wrong name.
    misnamed: Vec<Slot>,
    pub(super) findings: Vec<Finding>,
    /// Whether an expected segment was missing, possibly because of a concurrent writer.
    pub(super) incomplete: bool,
    /// A problem that prevents a repair.
    pub(super) fatal_error: Option<Error>,
}

/// A segment's stored header, and its reconstruction if the stored header is corrupt.
struct SegmentFile {
    base: u64,
    header: Result<SegmentHeader>,
    reconstructed: Option<SegmentHeader>,
}

impl SegmentFile {
    /// Returns the stored header if it is that of an earlier segment of the log.
    ///
    /// Either the file has been renamed, or it has been recycled and the device has lost the write of its new header.
    fn earlier_header(&self, log_id: LogId) -> Option<SegmentHeader> {
        self.header.as_ref().ok().copied().filter(|header| header.log_id == log_id && header.base < self.base)
    }

    /// Marks the header as corrupt, because it remains from the file's previous use.
    fn reject_earlier_header(&mut self) {
        let expected = format!("base SeqId {} to match the file name", self.base);
        let found = "the header of a freed segment; has the device lost a write?";
        self.header = Err(Error::corrupt(names::segment(self.base), 32, expected, found));
    }

    /// Tries to reconstruct the header if the stored one is corrupt or does not belong to the file's frames.
    fn reconstruct_header(&mut self, storage: &dyn Storage, log_id: LogId) -> Result<()> {
        let earlier = self.earlier_header(log_id);
        if earlier.is_none() && !matches!(self.header, Err(Error::Corrupt(_))) {
            return Ok(());
        }
        let name = names::segment(self.base);
        let Some(file) = file_ops::find(storage, &name)? else { return Ok(()) };
        let reconstructed =
            match header_recovery::reconstruct(storage, file.as_ref(), &name, log_id, self.base) {
                // After an I/O error, treat the header as unrecoverable.
                Err(Error::Io { .. }) => None,
                result => result?,
            };
        // The frames of a file that has only been renamed have the salt of its header.
        self.reconstructed =
            reconstructed.filter(|header| earlier.is_none_or(|earlier| earlier.salt != header.salt));
        if earlier.is_some() && self.reconstructed.is_some() {
            self.reject_earlier_header();
        }
        Ok(())
    }
}

impl SegmentOrder {
    /// Builds the sequence from `segments`, which yields each file's base and whether it is a regular file.
    pub(super) fn build(
        storage: &dyn Storage,
        segments: impl Iterator<Item = (u64, bool)>,
        checkpoints: &[&Checkpoint],
    ) -> Result<SegmentOrder> {
        let mut order = SegmentOrder::default();
        let mut files = Vec::new();
        for (base, is_file) in segments {
            if !is_file {
                order.add(base, SlotContent::Unknown);
                continue;
            }
            let name = names::segment(base);
            match file_ops::find(storage, &name) {
                Ok(Some(file)) => {
                    let header =
                        scan::read_header(file.as_ref(), &name).map_err(Error::unreadable_as_corrupt);
                    files.push(SegmentFile { base, header, reconstructed: None });
                }
                Ok(None) => order.incomplete = true,
                Err(error) => files.push(SegmentFile { base, header: Err(error), reconstructed: None }),
            }
        }
        let newest = |log_id: Option<LogId>| {
            let matching = checkpoints
                .iter()
                .copied()
                .filter(|checkpoint| log_id.is_none_or(|id| id == checkpoint.header.log_id));
            matching.max_by_key(|checkpoint| checkpoint.header.generation)
        };
        order.log_id = majority_log_id(files.iter(), newest(None));
        let checkpoint = newest(Some(order.log_id));
        for segment in &mut files {
            segment.reconstruct_header(storage, order.log_id)?;
        }
        let usable_header = |segment: &SegmentFile| {
            let stored = segment.header.as_ref().ok().filter(|header| header.log_id == order.log_id);
            stored.copied().or(segment.reconstructed).map(|header| (names::segment(segment.base), header))
        };
        let mut readable: Vec<_> = files.iter().filter_map(usable_header).collect();
        // As with the slots, a file that has the correct name takes precedence.
        readable.sort_by_cached_key(|(name, header)| (header.base, *name != names::segment(header.base)));
        readable.dedup_by_key(|(_, header)| header.base);
        order.freed = find_freed_ranges(storage, &readable, checkpoint)?;
        for segment in &mut files {
            // Even if none of its new frames can be read, a recycled file must not bring back a freed segment.
            if segment
                .earlier_header(order.log_id)
                .is_some_and(|header| order.is_obsolete(header.base, &readable))
            {
                segment.reject_earlier_header();
            }
        }
        files.into_iter().for_each(|segment| order.classify(segment));
        // A misnamed segment gets a slot only if no other file has its correct name.
        for slot in std::mem::take(&mut order.misnamed) {
            if !order.contains(slot.base) {
                order.slots.push(slot);
            }
        }
        let compacted = order.remove_superseded(storage, checkpoint);
        for base in checkpoint.iter().flat_map(|checkpoint| checkpoint.segments()) {
            let needed = !order.freed.is_freed(base) && !compacted.supersedes(base, &order.freed);
            if !order.contains(base) && needed {
                order.incomplete = true;
                let expected = "a segment listed in the checkpoint";
                order.findings.push(Finding::corruption(&names::segment(base), expected, "no such file"));
                order.add(base, SlotContent::Absent);
            }
        }
        order.slots.sort_unstable_by_key(|slot| slot.base);
        Ok(order)
    }

    /// Removes the slots of segments that compaction has merged into another segment.
    fn remove_superseded(
        &mut self,
        storage: &dyn Storage,
        checkpoint: Option<&Checkpoint>,
    ) -> CompactedRanges {
        let mut compacted = CompactedRanges::default();
        self.slots.sort_unstable_by_key(|slot| slot.base);
        let bases: Vec<u64> = self.slots.iter().map(|slot| slot.base).collect();
        if matches_checkpoint(&bases, checkpoint, &self.freed) {
            return compacted;
        }
        for slot in &self.slots {
            if let SlotContent::Segment(header) | SlotContent::CorruptHeader(_, Some(header)) = &slot.content
            {
                compacted.add(storage, header);
            }
        }
        for slot in self.slots.extract_if(.., |slot| compacted.supersedes(slot.base, &self.freed)) {
            let found = "a segment superseded by compaction";
            let finding = Finding::note(&slot.name, "no such file", found);
            self.findings.push(finding.remedy("opening the log for writing removes it"));
        }
        compacted
    }

    /// Returns whether the segment at `base` has been freed, or its range has become part of one of `segments`.
    fn is_obsolete(&self, base: u64, segments: &[(String, SegmentHeader)]) -> bool {
        self.freed.is_freed(base) || segments.iter().any(|(_, header)| spans(header, base))
    }

    fn contains(&self, base: u64) -> bool {
        self.slots.iter().any(|slot| slot.base == base)
    }

    fn add(&mut self, base: u64, content: SlotContent) {
        self.slots.push(Slot { base, name: names::segment(base), content });
    }

    fn classify(&mut self, segment: SegmentFile) {
        let SegmentFile { base, header, reconstructed } = segment;
        let name = names::segment(base);
        let freed = self.freed.is_freed(base);
        match header {
            Ok(header) if freed && header.log_id == self.log_id && header.base == base => {
                self.note_leftover(&name)
            }
            Err(Error::Corrupt(_)) if freed => self.note_leftover(&name),
            Ok(header) if header.log_id != self.log_id => {
                let expected = format!("a segment of log {}", self.log_id);
                let found = format!("a segment of log {}", header.log_id);
                self.findings.push(Finding::corruption(&name, expected, found).at(16));
                if !freed {
                    self.add(base, SlotContent::Absent);
                }
            }
            Ok(header) if header.base != base => {
                let expected = format!("base SeqId {base} to match the file name");
                let found = format!("{}; was the file renamed or copied?", header.base);
                let remedy = format!("run a repair; the original name was {}", names::segment(header.base));
                self.findings.push(Finding::corruption(&name, expected, found).at(32).remedy(remedy));
                self.misnamed.push(Slot { base: header.base, name, content: SlotContent::Segment(header) });
            }
            Ok(header) => self.add(base, SlotContent::Segment(header)),
            Err(error @ Error::Corrupt(_)) => {
                self.add(base, SlotContent::CorruptHeader(error, reconstructed))
            }
            Err(error) => {
                self.findings.push(Finding::from_error(Severity::Corruption, &name, &error));
                self.add(base, SlotContent::Unknown);
                self.fatal_error.get_or_insert(error);
            }
        }
    }

    /// Notes a freed segment whose removal was interrupted by a crash.
    fn note_leftover(&mut self, name: &str) {
        let found = "a freed segment whose records are all purged";
        let finding = Finding::note(name, "no such file", found);
        self.findings.push(finding.remedy("opening the log for writing removes it"));
    }
}

/// Returns the log ID that most files have.
fn majority_log_id<'a>(
    segments: impl Iterator<Item = &'a SegmentFile>,
    checkpoint: Option<&Checkpoint>,
) -> LogId {
    let ids = segments.filter_map(|segment| segment.header.as_ref().ok()).map(|header| header.log_id);
    let ids: Vec<LogId> = checkpoint.iter().map(|checkpoint| checkpoint.header.log_id).chain(ids).collect();
    let votes = |id: &LogId| ids.iter().filter(|other| *other == id).count();
    // Ties go to the checkpoint, then to the oldest segment.
    let mut best = ids.first().copied().unwrap_or_default();
    for id in &ids {
        if votes(id) > votes(&best) {
            best = *id;
        }
    }
    best
}

/// Collects the freed ranges, purges and forks from `checkpoint` and the frames after it.
///
/// This runs before the segments are ordered, because a freed segment must not count as a gap. A segment is
/// freed only once a durable record shows that it is no longer needed, so trusting a `Freed` record cannot
/// hide a loss, even if that record is uncommitted.
///
/// `segments` lists the readable segments, sorted by the base in their headers.
fn find_freed_ranges(
    storage: &dyn Storage,
    segments: &[(String, SegmentHeader)],
    checkpoint: Option<&Checkpoint>,
) -> Result<ControlState> {
    let mut state = checkpoint.map(ControlState::from_checkpoint).unwrap_or_default();
    let scan_base = checkpoint.map_or(0, |checkpoint| checkpoint.header.scan_base);
    let mut durable = checkpoint.map_or(0, Checkpoint::durable);
    let mut candidates = Vec::new();
    let mut expected_seq = scan_base;
    let first = segments.partition_point(|(_, header)| header.base < scan_base);
    for (k, (name, header)) in segments.iter().enumerate().skip(first) {
        durable = durable.max(header.witnessed());
        let bound = segments.get(k + 1).map_or(u64::MAX, |(_, next)| next.base);
        let mut contiguous = checkpoint.is_none() || expected_seq == header.base;
        expected_seq = header.base;
        // If the file has vanished, it was freed, and a later segment records that.
        let Some(file) = file_ops::find(storage, name).ok().flatten() else { continue };
        let mut cursor = FrameCursor::new(file.as_ref(), name, header.salt, BadBlocks::Corrupt)?;
        loop {
            let start = cursor.position;
            let frame_header = cursor.seek(|frame_header| {
                frame_header.first_seq >= expected_seq && frame_header.next_seq() <= bound
            })?;
            let Some(frame_header) = frame_header else { break };
            contiguous &=
                checkpoint.is_none() || (cursor.position == start && frame_header.first_seq == expected_seq);
            durable = durable.max(frame_header.durable_upto);
            expected_seq = frame_header.next_seq();
            if frame_header.kind == Kind::Control
                && let Ok(frame) = cursor.frame()?
                && frame.corrupt_records.is_empty()
            {
                let (_, body) = frame_header.split(cursor.content(&frame)?);
                let is_relevant = |control: &Control| {
                    use Control::{Delete, Fork, Freed, Purge};
                    matches!(control, Freed { .. } | Purge { .. } | Delete { .. } | Fork(_))
                };
                let controls = Control::decode_all(body).unwrap_or_default().into_iter().filter(is_relevant);
                candidates.extend(controls.map(|control| (contiguous, frame_header.next_seq() - 1, control)));
            }
            cursor.position += frame_header.frame_bytes();
        }
        if !contiguous {
            expected_seq = 0;
        }
    }
    let trusted = candidates.iter().filter(|(contiguous, seq, _)| *contiguous || *seq <= durable);
    trusted.for_each(|(_, _, control)| state.apply(control));
    Ok(state)
}
