//! Everything there is to know of a log's files: what `verify` reports and what `repair` acts on.
//!
//! Segments are read in order. A segment ends where the next one begins; what stands after that was written
//! again there and is no loss. At the first place that does not hold the frame that is due, the
//! [rule](crate::log::recovery::rule) decides. Where it says corrupt, the scan goes on at the next good frame;
//! where it says torn or end, the log ends.
//!
//! Beside a live writer a place is looked at again before it is called damage: what the second look finds
//! whole was only being written.

mod checkpoints;
mod frames;
mod indexes;
mod opening;
mod other_files;
mod result;

use std::collections::HashMap;
use std::sync::Arc;

use crate::check::control_records::ControlRecords;
use crate::check::finding::{Finding, Progress, Severity};
use crate::check::segment_order::{Content, SegmentOrder, Slot};
use crate::error::{Error, Result};
use crate::ids::SeqId;
use crate::log::metadata::control_state::ControlState;
use crate::log::recovery::listing::{self, ListedFile};
use crate::log::snapshot::read_origin;
use crate::segment::names::{self, Name};
use crate::segment::scan::read_header;
use crate::storage::{Storage, StorageFile, file_ops};
use frames::SegmentEnd;
use indexes::ExpectedIndex;
use result::ReadCheckpoint;

pub(super) use result::{ScanResult, SegmentState};

/// A writer that purges takes names away while they are listed. So often the scan begins again.
const ATTEMPTS: usize = 5;

/// So often a writer may change a segment before this has read it.
const CHANGES: usize = 100;

/// Reads every file; changes nothing.
///
/// # Errors
/// `NotALog`, and the I/O error of the operating system where the directory itself cannot be read.
pub(super) fn scan(storage: &dyn Storage, progress: &mut dyn FnMut(Progress)) -> Result<ScanResult> {
    for _ in 0..ATTEMPTS {
        if let Some(result) = LogScan::begin(storage, progress)?.run(true)? {
            return Ok(result);
        }
    }
    let last = LogScan::begin(storage, progress)?.run(false)?;
    Ok(last.unwrap_or_default())
}

/// The names in a log's directory.
///
/// # Errors
/// `NotALog` if nothing in it is a log's.
pub(super) fn directory(storage: &dyn Storage) -> Result<Vec<ListedFile>> {
    let files = listing::list_files(storage)?;
    if files
        .iter()
        .all(|file| matches!(file.kind, Name::Foreign | Name::Temporary | Name::Quarantined | Name::Origin))
    {
        let found = files.first().map_or_else(|| "nothing".to_owned(), |file| format!("{:?}", file.name));
        return Err(Error::NotALog { directory: storage.name(), found });
    }
    Ok(files)
}

/// A file that may be gone, or cannot be opened.
type Opened = Result<Option<Arc<dyn StorageFile>>>;

struct LogScan<'a> {
    storage: &'a dyn Storage,
    report: &'a mut dyn FnMut(Progress),
    progress: Progress,
    files: Vec<ListedFile>,
    /// Bytes of each file.
    sizes: HashMap<String, u64>,
    found: ScanResult,
    expected_indexes: HashMap<u64, ExpectedIndex>,
}

impl<'a> LogScan<'a> {
    fn begin(storage: &'a dyn Storage, report: &'a mut dyn FnMut(Progress)) -> Result<Self> {
        // Checkpoints before segments: whatever a checkpoint names was there before it.
        let mut found = ScanResult::default();
        checkpoints::read(storage, &directory(storage)?, &mut found)?;
        let mut sizes = HashMap::new();
        let mut files = directory(storage)?;
        // Names come and go while a writer is at work; a file that cannot be opened is reported later.
        files.retain(|file| {
            if !file.is_file || matches!(file.kind, Name::Foreign | Name::Reserve) {
                return true;
            }
            let opened = file_ops::find(storage, &file.name);
            let gone = matches!(opened, Ok(None)) && !matches!(file.kind, Name::Segment(_));
            let size = opened.ok().flatten().and_then(|opened| opened.size().ok());
            sizes.insert(file.name.clone(), size.unwrap_or(0));
            !gone
        });
        let progress = Progress { done: 0, total: sizes.values().sum() };
        let expected_indexes = HashMap::new();
        Ok(LogScan { storage, report, progress, files, sizes, found, expected_indexes })
    }

    /// `None` if the names changed meanwhile and another attempt may do better.
    fn run(mut self, patient: bool) -> Result<Option<ScanResult>> {
        self.advance(0);
        let mut order = segment_order(self.storage, &self.files, &self.found.checkpoints)?;
        if patient && order.incomplete {
            return Ok(None);
        }
        self.found.report.findings.append(&mut order.findings);
        if let Some(error) = order.refused.take() {
            self.found.refused.get_or_insert(error);
        }
        self.found.order.log_id = order.log_id;
        self.drop_foreign_checkpoints(&order);
        self.note_passed_cursors();
        let checkpoints = self.found.checkpoints.iter().map(|read| read.checkpoint.durable());
        let headers = order.slots.iter().filter_map(|slot| match &slot.content {
            Content::Segment(header) | Content::Headless(_, Some(header)) => Some(header.durable_upto),
            _ => None,
        });
        // A snapshot records its own length. An unreadable ORIGIN is reported with the other files.
        let has_origin = self.files.iter().any(|file| file.kind == Name::Origin);
        let origin = if has_origin { read_origin(self.storage).ok().flatten() } else { None };
        let copied = origin.filter(|origin| !origin.is_written_to()).map(|origin| origin.last_seq);
        self.found.end.durable = checkpoints.chain(headers).chain(copied).max().unwrap_or(0);
        self.found.end.last_micros = self.found.newest().map_or(0, |newest| newest.head.last_micros);
        self.found.controls = ControlRecords::new(self.found.newest());
        self.found.controls.keep(&order.not_freed);
        self.found.numbers.know_before(&order.freed);
        let slots = std::mem::take(&mut order.slots);
        if !self.slots(slots, &mut order.freed, patient)? {
            return Ok(None);
        }
        self.found.order = order;
        self.check_places();
        self.check_bases();
        self.try_to_open();
        if self.found.only_checkpoints_know() {
            if patient {
                return Ok(None);
            }
            self.no_checkpoint();
        }
        self.other_files()?;
        self.found.report.last_seq_id = SeqId(self.found.next_seq.saturating_sub(1));
        self.found.report.durable = SeqId(self.found.end.durable);
        self.found.report.findings.sort_by(|a, b| (&a.file, a.position).cmp(&(&b.file, b.position)));
        self.advance(self.progress.total);
        Ok(Some(self.found))
    }

    fn advance(&mut self, done: u64) {
        self.progress.done = done;
        (self.report)(self.progress);
    }

    fn size_of(&self, name: &str) -> u64 {
        self.sizes.get(name).copied().unwrap_or(0)
    }

    /// Reads all segments; false to begin again.
    fn slots(&mut self, mut slots: Vec<Slot>, freed: &mut ControlState, patient: bool) -> Result<bool> {
        let (mut due, mut next, mut changes) = (1, 0, 0);
        while let Some(slot) = slots.get(next) {
            // Held from here on: its bytes can be read though its name goes.
            let file = file_ops::find(self.storage, &slot.name);
            // One before it may have gone while the names were listed.
            let skipped = slot.base > freed.freed_range_at(due).map_or(due, |(_, end)| end);
            let changed = skipped || changed_since(slot, &file)?;
            if changed && changes < CHANGES {
                changes += 1;
                let order = self.order_by_now()?;
                *freed = order.freed;
                if order.slots.iter().eq(&slots) {
                    // It says no more the second time.
                    changes = CHANGES;
                } else {
                    slots = order.slots;
                    next = place_of(&slots, freed, due);
                }
                continue;
            }
            changes = 0;
            next += 1;
            if freed.is_freed(slot.base) {
                continue;
            }
            let later = slots.get(next..).unwrap_or_default();
            due = self.over_freed(freed, due);
            if slot.base > due && patient && file_ops::find(self.storage, &names::segment(due))?.is_some() {
                return Ok(false);
            }
            while due < slot.base {
                let end = freed.segment_end(due, slot.base);
                self.missing(due, end, slot);
                due = self.over_freed(freed, end);
            }
            if slot.base < due && !slot.reaches(due) {
                self.overlap(due, slot);
            }
            let next_base = later.first().map_or(u64::MAX, |next| next.base);
            let next_base = Some(freed.segment_end(slot.base, next_base)).filter(|next| *next < u64::MAX);
            let from = if slot.reaches(due) { due } else { slot.base };
            match self.slot(slot, later, next_base, file, from)? {
                SegmentEnd::Next(next) => due = next,
                SegmentEnd::Log(next) => {
                    due = next;
                    self.unreachable(due, later);
                    break;
                }
            }
        }
        if self.found.end.unreachable.is_empty() {
            due = self.over_freed(freed, due);
        }
        self.found.next_seq = due.max(self.found.end.durable + 1);
        let end = self.found.next_seq;
        if due < end && self.found.refused.is_none() && self.found.end.unreachable.is_empty() {
            let expected = format!("a segment with SeqIds {due} to {}, which were durable", end - 1);
            let finding = Finding::damage(&names::segment(due), expected, "no such file");
            self.found.lose_segment(due, end, false, Some(finding));
        }
        Ok(true)
    }

    /// Where it goes on if `due` was freed.
    fn over_freed(&mut self, freed: &ControlState, due: u64) -> u64 {
        let Some((_, end)) = freed.freed_range_at(due) else { return due };
        self.found.free(due, end);
        end
    }

    /// The segments as a writer at work has left them by now.
    fn order_by_now(&mut self) -> Result<SegmentOrder> {
        let mut order = SegmentOrder::default();
        // What says that a segment was freed may be freed itself meanwhile.
        for _ in 0..ATTEMPTS {
            let files = directory(self.storage)?;
            let mut look = ScanResult::default();
            checkpoints::read(self.storage, &files, &mut look)?;
            order = segment_order(self.storage, &files, &look.checkpoints)?;
            if !order.incomplete {
                break;
            }
        }
        self.found.numbers.know_before(&order.freed);
        Ok(order)
    }

    /// No segment begins where the one before `next` ends.
    fn missing(&mut self, due: u64, end: u64, next: &Slot) {
        let found = format!("no such file, or a segment before it cut short; the next one is {}", next.name);
        let expected = format!("a segment from SeqId {due} on");
        let finding = Finding::damage(&names::segment(due), expected, found);
        self.found.lose_segment(due, end, false, Some(finding));
    }

    fn overlap(&mut self, due: u64, slot: &Slot) {
        let expected = format!("a segment from SeqId {due} on");
        let finding = Finding::damage(&slot.name, expected.as_str(), slot.base.to_string()).at(32);
        let remedy = "two segments hold the same SeqIds: move away the one that does not belong here";
        let error = Error::corrupt(&slot.name, 32, expected, slot.base.to_string());
        self.found.refuse(finding.remedy(remedy), error);
    }

    fn unreachable(&mut self, due: u64, later: &[Slot]) {
        for slot in later {
            let found = "a segment after the end of the log, never synced";
            let finding = Finding::note(&slot.name, format!("SeqId {due}"), found);
            self.found.add(finding.remedy("opening the log puts it aside"));
        }
        self.found.end.unreachable = later.iter().map(|slot| slot.base).collect();
    }

    /// Reads what stands in one place of the order, from a SeqId on.
    fn slot(
        &mut self,
        slot: &Slot,
        later: &[Slot],
        next_base: Option<u64>,
        file: Opened,
        from: u64,
    ) -> Result<SegmentEnd> {
        let mut end = next_base.unwrap_or(self.found.end.durable + 1).max(slot.base);
        if let (None, Content::Headless(_, None)) = (next_base, &slot.content) {
            let log_id = self.found.order.log_id;
            end = end.max(indexes::known_end(self.storage, log_id, slot.base).unwrap_or(end));
        }
        let header = match &slot.content {
            Content::Segment(header) => *header,
            Content::Headless(error, header) => {
                let finding = Finding::error(Severity::Damage, &slot.name, error).hits(slot.base, end);
                let Some(header) = header else {
                    self.found.lose_segment(slot.base, end, true, Some(finding));
                    return Ok(SegmentEnd::Next(end));
                };
                self.found.add(finding.remedy("run a repair: what follows the header can be read"));
                *header
            }
            Content::Absent => {
                if let Some(finding) =
                    self.found.report.findings.iter_mut().find(|held| held.file == slot.name)
                {
                    *finding = finding.clone().hits(slot.base, end);
                }
                self.found.lose_segment(slot.base, end, false, None);
                return Ok(SegmentEnd::Next(end));
            }
            Content::Unknown => {
                self.found.lose(slot.base, end);
                return Ok(SegmentEnd::Next(end));
            }
        };
        let before = self.progress.done;
        let read = match file {
            Ok(Some(file)) => self.segment(file.as_ref(), slot, later, next_base, (header, from)),
            Ok(None) => Err(Error::io("open", &slot.name, std::io::ErrorKind::NotFound.into())),
            Err(error) => Err(error),
        };
        self.advance(before + self.size_of(&slot.name));
        match read {
            Err(error @ Error::Io { .. }) => {
                let finding = Finding::error(Severity::Damage, &slot.name, &error).hits(slot.base, end);
                self.found.refuse(finding, error);
                Ok(SegmentEnd::Next(end))
            }
            other => other,
        }
    }
}

/// Whether the file of a segment is gone, or another one has its name by now: it was freed or compacted.
fn changed_since(slot: &Slot, file: &Opened) -> Result<bool> {
    Ok(match (&slot.content, file) {
        (Content::Segment(_), Ok(None)) => true,
        (Content::Segment(header), Ok(Some(file))) => {
            read_header(file.as_ref(), &slot.name).is_ok_and(|now| now.salt != header.salt)
        }
        _ => false,
    })
}

/// The segment in which `due` is due: where it begins, or one that was compacted and goes on there.
fn place_of(slots: &[Slot], freed: &ControlState, due: u64) -> usize {
    let next = slots.partition_point(|slot| slot.base < due);
    let begins = slots.get(next).is_some_and(|slot| slot.base == due) || freed.is_freed(due);
    let before = next.checked_sub(1).filter(|k| slots.get(*k).is_some_and(|slot| slot.reaches(due)));
    before.filter(|_| !begins).unwrap_or(next)
}

fn segment_order(
    storage: &dyn Storage,
    files: &[ListedFile],
    checkpoints: &[ReadCheckpoint],
) -> Result<SegmentOrder> {
    let segments = files.iter().filter_map(|file| match file.kind {
        Name::Segment(base) => Some((base, file.is_file)),
        _ => None,
    });
    let checkpoints: Vec<_> = checkpoints.iter().map(|read| &read.checkpoint).collect();
    SegmentOrder::build(storage, segments, &checkpoints)
}
