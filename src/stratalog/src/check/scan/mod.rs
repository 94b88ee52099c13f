//! The full scan of a log on which both `verify` and `repair` are based.
//!
//! Segments are read in order. Each ends at the base of the next one, since any later frames in it were
//! rewritten there. Where the expected frame is missing, the [recovery rule](crate::log::recovery::rule)
//! decides whether the log ends or is corrupt. After corruption, the scan resumes at the next valid frame.
//!
//! A concurrent writer may be in the middle of a frame, so a frame is reread before it is reported.

mod index;
mod result;
mod segment;

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use crate::check::control_tracker::ControlTracker;
use crate::check::finding::{Finding, Progress, Severity};
use crate::check::segment_order::{SegmentOrder, Slot, SlotContent};
use crate::error::{Error, Result};
use crate::format::checkpoint::Checkpoint;
use crate::format::witness::WitnessFile;
use crate::ids::{LogId, SeqId};
use crate::log::metadata::control_state::ControlState;
use crate::log::recovery::checkpoints::read_witness;
use crate::log::recovery::listing::{self, DirectoryListing, ListedFile, not_a_file};
use crate::log::recovery::rule::ScanMode;
use crate::log::recovery::{ownership, recover_state, retry_conflicts};
use crate::log::snapshot::read_origin;
use crate::options::ReadMode;
use crate::segment::LogFiles;
use crate::segment::names::{self, FileKind};
use crate::segment::scan::{read_header, read_table};
use crate::storage::{Storage, StorageFile, file_ops};

use result::CheckpointFile;
use segment::{SegmentEnd, SegmentScan};

pub(super) use result::{ScanResult, SegmentState};

/// Receives the progress of a scan, and stops it by returning an error.
pub(crate) type OnProgress<'a> = &'a mut dyn FnMut(Progress) -> Result<()>;

/// The number of times to restart if a concurrent writer removes files while they are being listed.
const MAX_RESTARTS: usize = 5;

/// The number of times to reload the segment list if a segment changes before it can be read.
const MAX_RELOADS: usize = 100;

/// Reads every file of the log without modifying it.
///
/// # Errors
/// Returns `NotALog` if `storage` holds no log, and an I/O error if the directory cannot be listed or a
/// writer disturbs every attempt.
pub(super) fn scan_log(storage: &dyn Storage, progress: OnProgress<'_>) -> Result<ScanResult> {
    let list = || Ok::<Vec<_>, Error>(list_log_files(storage)?.into_iter().map(|file| file.name).collect());
    let mut previous = Vec::new();
    retry_conflicts(storage, || {
        let files = list()?;
        let result = scan_once(storage, progress)?;
        // If a writer has added or removed files meanwhile, only damage that is found twice is real.
        let damage = result.report.findings.iter().filter(|finding| finding.severity > Severity::Note);
        let damage: Vec<_> = damage.map(|finding| (finding.file.clone(), finding.position)).collect();
        let is_certain = damage.is_empty() || damage == previous || list()? == files;
        previous = damage;
        Ok(is_certain.then_some(result))
    })
}

/// Scans the log, starting over a few times if its files are inconsistent.
fn scan_once(storage: &dyn Storage, progress: OnProgress<'_>) -> Result<ScanResult> {
    for _ in 0..MAX_RESTARTS {
        if let Some(result) = LogScan::new(storage, list_log_files, progress)?.run(true)? {
            return Ok(result);
        }
    }
    scan_stopped(storage, progress)
}

/// Like [`scan_log`], for a log that has no writer.
pub(super) fn scan_stopped(storage: &dyn Storage, progress: OnProgress<'_>) -> Result<ScanResult> {
    Ok(LogScan::new(storage, list_log_files, progress)?.run(false)?.unwrap_or_default())
}

/// Like [`scan_stopped`], for a copy that is still marked as incomplete.
pub(super) fn scan_copy(storage: &dyn Storage, progress: OnProgress<'_>) -> Result<ScanResult> {
    Ok(LogScan::new(storage, listing::list_copy, progress)?.run(false)?.unwrap_or_default())
}

type ListFiles = fn(&dyn Storage) -> Result<Vec<ListedFile>>;

/// Lists the directory, and fails with `NotALog` if it contains no log files.
fn list_log_files(storage: &dyn Storage) -> Result<Vec<ListedFile>> {
    ownership::check(storage)?;
    let files = listing::list_files(storage)?;
    if files.iter().all(|file| {
        matches!(
            file.kind,
            FileKind::Foreign | FileKind::Temporary | FileKind::Quarantined | FileKind::Origin
        )
    }) {
        let found = files.first().map_or_else(|| "nothing".to_owned(), |file| format!("{:?}", file.name));
        return Err(Error::NotALog { directory: storage.name(), found });
    }
    Ok(files)
}

fn read_if_exists(storage: &dyn Storage, name: &str) -> Result<Option<Bytes>> {
    let file = file_ops::find(storage, name)?;
    file.map(|file| {
        read_table(file.as_ref(), name, ReadMode::Positioned).map_err(Error::unreadable_as_corrupt)
    })
    .transpose()
}

/// The result of opening a file that may no longer exist.
type OpenResult = Result<Option<Arc<dyn StorageFile>>>;

struct LogScan<'a> {
    storage: &'a dyn Storage,
    list: ListFiles,
    on_progress: OnProgress<'a>,
    progress: Progress,
    files: Vec<ListedFile>,
    /// The size of each file, in bytes.
    sizes: HashMap<String, u64>,
    witness: Option<WitnessFile>,
    result: ScanResult,
}

impl<'a> LogScan<'a> {
    fn new(storage: &'a dyn Storage, list: ListFiles, on_progress: OnProgress<'a>) -> Result<Self> {
        // Read the checkpoints before listing segments, so that the listing has every segment they refer to.
        let mut result = ScanResult::default();
        result.load_checkpoints(storage, &list(storage)?);
        // The same goes for the witness file. If it is unreadable, that is reported with the other files.
        let witness = read_witness(storage).ok().flatten();
        let mut sizes = HashMap::new();
        let mut files = list(storage)?;
        // A concurrent writer may remove files. Other failures to open a file are reported later.
        files.retain(|file| {
            if !file.is_file || matches!(file.kind, FileKind::Foreign | FileKind::Reserve) {
                return true;
            }
            let handle = file_ops::find(storage, &file.name);
            let removed = matches!(handle, Ok(None)) && !matches!(file.kind, FileKind::Segment(_));
            let size = handle.ok().flatten().and_then(|handle| handle.size().ok());
            sizes.insert(file.name.clone(), size.unwrap_or(0));
            !removed
        });
        let progress = Progress { done: 0, total: sizes.values().sum() };
        Ok(LogScan { storage, list, on_progress, progress, files, sizes, witness, result })
    }

    /// Runs the scan. Returns `None` if `can_restart` is set and the directory may have changed concurrently.
    fn run(mut self, can_restart: bool) -> Result<Option<ScanResult>> {
        self.advance(0)?;
        let mut order = segment_order(self.storage, &self.files, &self.result.checkpoints)?;
        if can_restart && order.incomplete {
            return Ok(None);
        }
        // The witness file may be all that is left of a log.
        if let Some(witness) = self.witness.filter(|_| order.log_id == LogId::default()) {
            order.log_id = witness.log_id;
        }
        self.witness.take_if(|witness| witness.log_id != order.log_id);
        self.check_order(&mut order);
        self.result.end.durable = self.durable_end(&order.slots);
        self.load_checkpoint_state(&order);
        let slots = std::mem::take(&mut order.slots);
        if !self.scan_segments(slots, &mut order.freed, can_restart)? {
            return Ok(None);
        }
        self.result.order = order;
        if !self.check_checkpoints(can_restart) {
            return Ok(None);
        }
        self.check_other_files()?;
        self.advance(self.progress.total)?;
        Ok(Some(self.finish()))
    }

    /// Reports the problems found while ordering the segments, and drops the checkpoints of other logs.
    fn check_order(&mut self, order: &mut SegmentOrder) {
        self.result.report.findings.append(&mut order.findings);
        if let Some(error) = order.fatal_error.take() {
            self.result.fatal_error.get_or_insert(error);
        }
        self.result.order.log_id = order.log_id;
        self.result.drop_foreign_checkpoints(order);
    }

    /// Returns the highest SeqId that a checkpoint, a segment header, `ORIGIN` or the witness file records as durable.
    fn durable_end(&self, slots: &[Slot]) -> u64 {
        let checkpoints = self.result.checkpoints.iter().map(|file| file.checkpoint.durable());
        let headers = slots.iter().filter_map(|slot| match &slot.content {
            SlotContent::Segment(header) | SlotContent::CorruptHeader(_, Some(header)) => {
                Some(header.witnessed())
            }
            _ => None,
        });
        // An unreadable ORIGIN is reported with the other files.
        let has_origin = self.files.iter().any(|file| file.kind == FileKind::Origin);
        let origin = if has_origin { read_origin(self.storage).ok().flatten() } else { None };
        let snapshot_end = origin.map(|origin| origin.last_seq);
        let witnessed = self.witness.map(|witness| witness.durable_upto);
        checkpoints.chain(headers).chain(snapshot_end).chain(witnessed).max().unwrap_or(0)
    }

    /// Initializes the state that the frames are compared with.
    fn load_checkpoint_state(&mut self, order: &SegmentOrder) {
        self.result.note_overrun_cursors();
        self.result.end.last_micros =
            self.result.newest_checkpoint().map_or(0, |newest| newest.header.last_micros);
        self.result.controls = ControlTracker::new(self.result.newest_checkpoint());
        self.result.streams.load_start_offsets(&order.freed);
    }

    /// Compares the checkpoints with the scanned segments. Returns `false` if the scan must restart.
    fn check_checkpoints(&mut self, can_restart: bool) -> bool {
        self.result.check_checkpoint_positions();
        self.result.check_checkpoint_segments();
        self.check_recovery();
        if self.result.lacks_required_checkpoint() {
            if can_restart {
                return false;
            }
            self.result.report_missing_checkpoint();
        }
        true
    }

    fn finish(mut self) -> ScanResult {
        self.result.report.last_seq_id = SeqId(self.result.next_seq.saturating_sub(1));
        self.result.report.durable = SeqId(self.result.end.durable);
        self.result.report.findings.sort_by(|a, b| (&a.file, a.position).cmp(&(&b.file, b.position)));
        self.result
    }

    fn advance(&mut self, done: u64) -> Result<()> {
        self.progress.done = done;
        (self.on_progress)(self.progress)
    }

    fn file_size(&self, name: &str) -> u64 {
        self.sizes.get(name).copied().unwrap_or(0)
    }

    /// Scans all segments. Returns `false` if the scan must restart.
    fn scan_segments(
        &mut self,
        mut slots: Vec<Slot>,
        freed: &mut ControlState,
        can_restart: bool,
    ) -> Result<bool> {
        let mut expected_seq = 1;
        let mut next = 0;
        let mut reloads = 0;
        while let Some(slot) = slots.get(next) {
            // The open handle keeps the file readable even if it is removed.
            let file = file_ops::find(self.storage, &slot.name);
            // An earlier segment may have been freed during the listing.
            let skipped = slot.base > freed.freed_range_at(expected_seq).map_or(expected_seq, |(_, end)| end);
            let changed = skipped || has_changed(slot, &file)?;
            if changed && reloads < MAX_RELOADS {
                reloads += 1;
                let order = self.reload_order()?;
                *freed = order.freed;
                if order.slots.iter().eq(&slots) {
                    // Nothing changed, so stop reloading.
                    reloads = MAX_RELOADS;
                } else {
                    slots = order.slots;
                    next = resume_index(&slots, freed, expected_seq);
                }
                continue;
            }
            reloads = 0;
            next += 1;
            if freed.is_freed(slot.base) {
                continue;
            }
            let later = slots.get(next..).unwrap_or_default();
            expected_seq = self.skip_freed(freed, expected_seq);
            if slot.base > expected_seq
                && can_restart
                && file_ops::find(self.storage, &names::segment(expected_seq))?.is_some()
            {
                return Ok(false);
            }
            while expected_seq < slot.base {
                let end = freed.next_freed(expected_seq).map_or(slot.base, |start| start.min(slot.base));
                self.report_missing(expected_seq, end, slot);
                expected_seq = self.skip_freed(freed, end);
            }
            if slot.base < expected_seq && !slot.spans(expected_seq) {
                self.report_overlap(expected_seq, slot);
            }
            let next_base = slot.end(later.first(), freed);
            let from = if slot.spans(expected_seq) { expected_seq } else { slot.base };
            match self.scan_slot(slot, later, next_base, file, from)? {
                SegmentEnd::Next(next) => expected_seq = next,
                SegmentEnd::Log(next) => {
                    expected_seq = next;
                    self.report_unreachable(expected_seq, later);
                    break;
                }
            }
        }
        if self.result.end.unreachable.is_empty() {
            expected_seq = self.skip_freed(freed, expected_seq);
        }
        self.result.next_seq = expected_seq.max(self.result.end.durable + 1);
        let end = self.result.next_seq;
        if expected_seq < end && self.result.fatal_error.is_none() && self.result.end.unreachable.is_empty() {
            let expected = format!("a segment with SeqIds {expected_seq} to {}, which were durable", end - 1);
            let finding = Finding::corruption(&names::segment(expected_seq), expected, "no such file");
            self.result.mark_segment_lost(expected_seq, end, false, Some(finding));
        }
        Ok(true)
    }

    /// Returns the first SeqId at or after `expected_seq` that was not freed.
    fn skip_freed(&mut self, freed: &ControlState, expected_seq: u64) -> u64 {
        let Some((_, end)) = freed.freed_range_at(expected_seq) else { return expected_seq };
        self.result.mark_freed(expected_seq, end);
        end
    }

    /// Reloads the segment list after a concurrent writer has changed it.
    fn reload_order(&mut self) -> Result<SegmentOrder> {
        let mut order = SegmentOrder::default();
        // The segment that holds a `Freed` record may itself be freed concurrently.
        for _ in 0..MAX_RESTARTS {
            let files = (self.list)(self.storage)?;
            let mut latest = ScanResult::default();
            latest.load_checkpoints(self.storage, &files);
            order = segment_order(self.storage, &files, &latest.checkpoints)?;
            if !order.incomplete {
                break;
            }
        }
        self.result.streams.load_start_offsets(&order.freed);
        Ok(order)
    }

    /// Reports that no segment holds the SeqIds `expected_seq..end`.
    fn report_missing(&mut self, expected_seq: u64, end: u64, next: &Slot) {
        let found = format!("no such file, or a truncated predecessor; the next segment is {}", next.name);
        let expected = format!("a segment starting at SeqId {expected_seq}");
        let finding = Finding::corruption(&names::segment(expected_seq), expected, found);
        self.result.mark_segment_lost(expected_seq, end, false, Some(finding));
    }

    fn report_overlap(&mut self, expected_seq: u64, slot: &Slot) {
        let expected = format!("a segment starting at SeqId {expected_seq}");
        let finding = Finding::corruption(&slot.name, expected.as_str(), slot.base.to_string()).at(32);
        let remedy = "two segments hold the same SeqIds; move the wrong one out of the directory";
        let error = Error::corrupt(&slot.name, 32, expected, slot.base.to_string());
        self.result.add_fatal(finding.remedy(remedy), error);
    }

    fn report_unreachable(&mut self, expected_seq: u64, later: &[Slot]) {
        for slot in later {
            let found = "an unsynced segment after the end of the log";
            let finding = Finding::note(&slot.name, format!("SeqId {expected_seq}"), found);
            self.result.add(finding.remedy("opening the log will quarantine it"));
        }
        self.result.end.unreachable = later.iter().map(|slot| slot.base).collect();
    }

    /// Scans the segment in `slot`, starting at SeqId `from`.
    fn scan_slot(
        &mut self,
        slot: &Slot,
        later: &[Slot],
        next_base: Option<u64>,
        file: OpenResult,
        from: u64,
    ) -> Result<SegmentEnd> {
        let mut end = next_base.unwrap_or(self.result.end.durable + 1).max(slot.base);
        if let (None, SlotContent::CorruptHeader(_, None)) = (next_base, &slot.content) {
            let log_id = self.result.order.log_id;
            end = end.max(index::segment_end(self.storage, log_id, slot.base).unwrap_or(end));
        }
        let header = match &slot.content {
            SlotContent::Segment(header) => *header,
            SlotContent::CorruptHeader(error, header) => {
                let finding =
                    Finding::from_error(Severity::Corruption, &slot.name, error).affecting(slot.base, end);
                let Some(header) = header else {
                    self.result.mark_segment_lost(slot.base, end, true, Some(finding));
                    return Ok(SegmentEnd::Next(end));
                };
                self.result.add(finding.remedy("run a repair; the frames after the header are readable"));
                *header
            }
            SlotContent::Absent => {
                if let Some(finding) =
                    self.result.report.findings.iter_mut().find(|finding| finding.file == slot.name)
                {
                    *finding = finding.clone().affecting(slot.base, end);
                }
                self.result.mark_segment_lost(slot.base, end, false, None);
                return Ok(SegmentEnd::Next(end));
            }
            SlotContent::Unknown => {
                self.result.mark_lost(slot.base, end);
                return Ok(SegmentEnd::Next(end));
            }
        };
        let previous = self.progress.done;
        let result = match file {
            Ok(Some(file)) => SegmentScan::new(self, file.as_ref(), slot, header, from, next_base)
                .and_then(|segment| segment.run(later)),
            Ok(None) => Err(Error::io("open", &slot.name, std::io::ErrorKind::NotFound.into())),
            Err(error) => Err(error),
        };
        self.advance(previous + self.file_size(&slot.name))?;
        match result {
            Err(error @ Error::Io { .. }) => {
                let finding =
                    Finding::from_error(Severity::Corruption, &slot.name, &error).affecting(slot.base, end);
                self.result.add_fatal(finding, error);
                Ok(SegmentEnd::Next(end))
            }
            other => other,
        }
    }

    /// If the log is otherwise clean, checks that recovery from each checkpoint finds every durable record.
    fn check_recovery(&mut self) {
        if self.result.report.is_clean() {
            let failures = self.result.checkpoints.iter().filter_map(|file| {
                // Retry once, in case a concurrent writer caused the failure.
                let error = self.recovery_error(file).and_then(|_| self.recovery_error(file))?;
                let expected = "a checkpoint from which the log can be opened".to_owned();
                Some((file.name.clone(), expected, format!("a recovery error: {error}")))
            });
            let failures = failures.collect();
            self.result.reject_checkpoints(failures);
        }
    }

    fn recovery_error(&self, file: &CheckpointFile) -> Option<Error> {
        let log_id = OnceLock::from(self.result.order.log_id);
        let files = LogFiles::new(self.storage, &log_id).for_recovery();
        let mut listing = (self.list)(self.storage).and_then(DirectoryListing::new).ok()?;
        let result = recover_state(files, &mut listing, Some(&file.checkpoint), 0, ScanMode::Follow)
            .and_then(|state| file.check_recovered(&state, self.result.end.durable));
        let error = result.err().filter(Error::is_corruption)?;
        // Ignore the error if a writer has replaced the checkpoint since it was loaded.
        let bytes = read_if_exists(self.storage, &file.name).ok()??;
        let is_unchanged =
            |current: &Checkpoint| current.header.generation == file.checkpoint.header.generation;
        Checkpoint::decode(&bytes).ok().filter(is_unchanged).map(|_| error)
    }

    /// Counts all files, and checks those that are not segments.
    fn check_other_files(&mut self) -> Result<()> {
        for file in std::mem::take(&mut self.files) {
            let bytes = self.file_size(&file.name);
            if !file.is_file && file.kind != FileKind::Foreign {
                let error = not_a_file(&file.name);
                let finding = Finding::from_error(Severity::Corruption, &file.name, &error);
                let finding = finding.remedy("move it out of the directory, then run a repair");
                self.result.add(Finding { position: None, ..finding });
                self.result.fatal_error = Some(error);
                continue;
            }
            if file.kind == FileKind::Reserve {
                // The reserve file holds no data.
                continue;
            }
            if file.kind != FileKind::Foreign {
                self.result.report.files += 1;
                self.result.report.bytes += bytes;
            }
            match file.kind {
                FileKind::Segment(_) => continue,
                FileKind::Foreign => {}
                FileKind::Index(base) => {
                    let finding = index::check(self.storage, base, &self.result.expected_indexes)?;
                    if finding.as_ref().is_some_and(|finding| finding.severity > Severity::Note) {
                        self.result.bad_indexes.push(base);
                    }
                    self.result.report.findings.extend(finding);
                }
                FileKind::Origin => self.check_origin(&file.name),
                _ => self.check_readable(&file, bytes),
            }
            if file.kind == FileKind::Witness && self.witness.is_none() {
                let finding =
                    Finding::note(&file.name, "a witness", "an invalid file, or one of another log");
                self.result.add(finding.remedy("it is ignored until the writer replaces it"));
            }
            self.result.report.findings.extend(unused_file_note(&file, bytes));
            self.advance(self.progress.done + bytes)?;
        }
        Ok(())
    }

    /// Checks the `ORIGIN` file, which records the ID and source of a copied log.
    fn check_origin(&mut self, name: &str) {
        match read_origin(self.storage) {
            Ok(_) => {}
            Err(error) if error.is_unreadable() => {
                let finding = Finding::from_error(Severity::Corruption, name, &error.unreadable_as_corrupt());
                self.result
                    .add(finding.remedy("repair the log, which loses no records but assigns a new log ID"));
            }
            Err(error @ Error::Corrupt(_)) => {
                let remedy = "the next writer will rewrite it with a new log ID";
                self.result.add(Finding::from_error(Severity::Rebuildable, name, &error).remedy(remedy));
            }
            Err(error) => {
                self.result.add_fatal(Finding::from_error(Severity::Corruption, name, &error), error)
            }
        }
    }

    /// Checks that a file can be read, ignoring its contents.
    fn check_readable(&mut self, file: &ListedFile, bytes: u64) {
        let read = || -> Result<()> {
            let Some(handle) = file_ops::find(self.storage, &file.name)? else { return Ok(()) };
            file_ops::read_chunks(handle.as_ref(), &file.name, 0, bytes, |_, _| Ok(()))
        };
        let Err(error) = read().map_err(Error::unreadable_as_corrupt) else { return };
        if matches!(file.kind, FileKind::Checkpoint | FileKind::Witness) && !error.is_corruption() {
            self.result.add_fatal(Finding::from_error(Severity::Corruption, &file.name, &error), error);
        } else if file.kind != FileKind::Checkpoint {
            let remedy = "the log does not need this file; remove it while no writer is running";
            self.result.add(Finding::from_error(Severity::Note, &file.name, &error).remedy(remedy));
        }
    }
}

/// Returns a note for a file that the log does not use.
fn unused_file_note(file: &ListedFile, bytes: u64) -> Option<Finding> {
    let (expected, found, remedy) = match file.kind {
        FileKind::Foreign if file.name == crate::log::MIGRATED => {
            ("a writable log", "the source of a migration".to_owned(), "write to the new log")
        }
        FileKind::Foreign => ("a log file", "an unrelated file".to_owned(), "the file is ignored"),
        FileKind::Temporary => {
            ("a complete file", "a temporary file".to_owned(), "opening the log for writing removes it")
        }
        FileKind::Quarantined => {
            let found = format!("{bytes} bytes quarantined by recovery");
            ("a file in use", found, "delete it when you no longer need it")
        }
        _ => return None,
    };
    Some(Finding::note(&file.name, expected, found).remedy(remedy))
}

/// Returns whether a segment was freed or replaced by compaction after `slot` was read.
fn has_changed(slot: &Slot, file: &OpenResult) -> Result<bool> {
    Ok(match (&slot.content, file) {
        (SlotContent::Segment(_), Ok(None)) => true,
        (SlotContent::Segment(header), Ok(Some(file))) => {
            read_header(file.as_ref(), &slot.name).is_ok_and(|current| current.salt != header.salt)
        }
        _ => false,
    })
}

/// Returns the index of the slot at which to resume: the one starting at `expected_seq`, or else a compacted
/// segment that contains it.
fn resume_index(slots: &[Slot], freed: &ControlState, expected_seq: u64) -> usize {
    let expected_seq = freed.freed_range_at(expected_seq).map_or(expected_seq, |(_, end)| end);
    let next = slots.partition_point(|slot| slot.base < expected_seq);
    let starts_here = slots.get(next).is_some_and(|slot| slot.base == expected_seq);
    let previous = next.checked_sub(1).filter(|k| slots.get(*k).is_some_and(|slot| slot.spans(expected_seq)));
    previous.filter(|_| !starts_here).unwrap_or(next)
}

fn segment_order(
    storage: &dyn Storage,
    files: &[ListedFile],
    checkpoints: &[CheckpointFile],
) -> Result<SegmentOrder> {
    let segments = files.iter().filter_map(|file| match file.kind {
        FileKind::Segment(base) => Some((base, file.is_file)),
        _ => None,
    });
    let checkpoints: Vec<_> = checkpoints.iter().map(|file| &file.checkpoint).collect();
    SegmentOrder::build(storage, segments, &checkpoints)
}
