//! Repair of a corrupt log.
//!
//! Repair quarantines segment data in an `.aside` file before replacing or truncating it. The steps are
//! ordered so that an interruption adds no corruption, and running the repair again gives the same result:
//!
//! 1. Rename misnamed segments, and quarantine those that do not belong to the log.
//! 2. Recover the end of the log as opening it would: quarantine a torn tail, and rewrite frames that are not
//!    known to be durable into a new, synced segment.
//! 3. Quarantine a copy of every other corrupt segment.
//! 4. Add an empty final segment. Its header records how far the log is durable, so that a later run cannot
//!    mistake corruption for a torn tail.
//! 5. Rewrite both checkpoints to point into that segment, so that they do not refer to positions that are
//!    about to change. They record the end of every stream, which prevents log offsets from being reused.
//! 6. Atomically replace each corrupt segment with its intact records, and each missing segment with an empty
//!    one. Reading a lost SeqId then returns [`Error::Gone`].
//! 7. Rebuild corrupt indexes and a corrupt `ORIGIN` file.

use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::check::finding::{Finding, Severity};
use crate::check::scan::{ScanResult, SegmentState, list_log_files, scan_log};
use crate::error::{Error, Result};
use crate::format::DATA_START;
use crate::format::checkpoint::{self, CheckpointHeader, StreamState};
use crate::format::frame::Kind;
use crate::format::origin::OriginFile;
use crate::format::segment_header::SegmentHeader;
use crate::ids::{SeqId, StreamId};
use crate::log::files::segment_writer::SegmentWriter;
use crate::log::recovery::apply::{self, rewrite_unsynced};
use crate::log::recovery::scan::UnsyncedFrame;
use crate::log::snapshot::assign_log_id;
use crate::options::ReadMode;
use crate::segment::scan::{FrameCursor, Scanner};
use crate::segment::{LogContext, Segment, names};
use crate::storage::atomic_file::{self, back_up_range};
use crate::storage::{Storage, file_ops};

/// The result of [`repair`] or [`plan_repair`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct RepairReport {
    /// The findings before the repair.
    pub findings: Vec<Finding>,
    /// The changes, in order. Empty if the log needs no repair.
    pub actions: Vec<RepairAction>,
    /// The names of the files that preserve replaced or truncated data.
    pub quarantined: Vec<String>,
    /// The SeqIds of the lost records, in ascending order.
    pub lost: Vec<RangeInclusive<SeqId>>,
    /// The number of lost SeqIds, which is an upper bound on the number of lost records.
    pub lost_records: u64,
    /// The highest SeqId known to have been assigned. Appends continue after it.
    pub last_seq_id: SeqId,
    /// Whether a deletion or purge may be among the lost records, so that only [`force_repair`] proceeds.
    pub needs_force: bool,
}

/// A change that a repair makes to one file.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RepairAction {
    /// The file name, relative to the log directory.
    pub file: String,
    /// A human-readable description of the change.
    pub description: String,
}

/// Repairs the log in `storage` by removing corrupt records.
///
/// All other records keep their SeqIds and log offsets, including the intact records of a partly corrupt
/// batch. A clean log is left unchanged. Use [`plan_repair`] to preview the changes.
///
/// # Examples
/// ```no_run
/// # use std::{path::Path, sync::Arc};
/// # use stratalog::{check, storage::DiskStorage};
/// let report = check::repair(Arc::new(DiskStorage::existing(Path::new("events"))?))?;
/// println!("lost {} records", report.lost_records);
/// # Ok::<(), stratalog::Error>(())
/// ```
///
/// # Errors
/// * [`Error::NotALog`] if `storage` holds no log.
/// * [`Error::Locked`] if the log is open for writing.
/// * [`Error::UnsupportedVersion`] if a file has a newer format.
/// * [`Error::Corrupt`] if a problem needs manual action, such as overlapping segments or a directory that
///   has the name of a log file.
/// * [`Error::Invalid`] if deleted or purged records could become readable again. See [`force_repair`].
/// * [`Error::Io`] if a file operation fails. It is safe to run the repair again.
pub fn repair(storage: Arc<dyn Storage>) -> Result<RepairReport> {
    repair_in_rounds(&storage, false)
}

/// Like [`repair`], but proceeds even if the corruption may have destroyed the only copy of a deletion or
/// purge.
///
/// That is possible after a crash, for the changes since the last checkpoint, and if both checkpoints are
/// lost. Repeat those deletions and purges before any consumer reads the log. Forks and changes to cursors
/// and attributes can be lost in the same way.
///
/// # Errors
/// Returns the same errors as [`repair`], except for [`Error::Invalid`].
pub fn force_repair(storage: Arc<dyn Storage>) -> Result<RepairReport> {
    repair_in_rounds(&storage, true)
}

fn repair_in_rounds(storage: &Arc<dyn Storage>, force: bool) -> Result<RepairReport> {
    // Check this first, to avoid creating a lock file in a directory that is not a log.
    let files = list_log_files(storage.as_ref())?;
    let _lock = storage.lock()?;
    let mut report = RepairReport::default();
    // Rescan after each phase (renames, tail recovery, rewrites) until the log is clean. Removing a torn tail
    // can expose another in the segment before it, so each file may need a round of its own.
    let rounds = BASE_ROUNDS + files.len();
    for _ in 0..rounds {
        let scan = match scan_log(storage.as_ref(), &mut |_| {}) {
            // The previous round quarantined every file.
            Err(Error::NotALog { .. }) if !report.actions.is_empty() => return Ok(report),
            result => result?,
        };
        let mut repair = Repair { storage, scan, report: &mut report, dry_run: false, force };
        if repair.run()? {
            return Ok(report);
        }
    }
    let message = format!("files still changing after {rounds} rounds; stop other writers and retry");
    Err(Error::io("repair", storage.name(), std::io::Error::new(std::io::ErrorKind::ResourceBusy, message)))
}

const BASE_ROUNDS: usize = 8;

/// Returns the changes that [`force_repair`] would make, without writing anything or taking the lock.
///
/// # Errors
/// Returns the same errors as [`force_repair`], except for [`Error::Locked`].
pub fn plan_repair(storage: Arc<dyn Storage>) -> Result<RepairReport> {
    let mut report = RepairReport::default();
    let scan = scan_log(storage.as_ref(), &mut |_| {})?;
    Repair { storage: &storage, scan, report: &mut report, dry_run: true, force: true }.run()?;
    Ok(report)
}

/// One round of a repair, based on one scan.
struct Repair<'a> {
    storage: &'a Arc<dyn Storage>,
    scan: ScanResult,
    report: &'a mut RepairReport,
    dry_run: bool,
    force: bool,
}

impl<'a> Repair<'a> {
    fn storage(&self) -> &'a dyn Storage {
        self.storage.as_ref()
    }

    /// Returns `true` if the repair is complete, and `false` if the log must be scanned again.
    fn run(&mut self) -> Result<bool> {
        if self.report.findings.is_empty() {
            self.report.findings.clone_from(&self.scan.report.findings);
        }
        self.report.last_seq_id = SeqId(self.scan.next_seq.saturating_sub(1));
        if self.scan.report.is_clean() {
            return Ok(true);
        }
        if let Some(error) = self.scan.fatal_error.take() {
            return Err(error);
        }
        let moved = self.fix_segment_names()?;
        let (streams, lost) = self.scan.stream_states();
        // The records of a misnamed segment only seem to be lost.
        if self.needs_rewrite() && (!moved || self.dry_run) && (lost || self.scan.controls.any_lost()) {
            self.require_force()?;
        }
        let recovered = self.needs_rewrite() && self.recover_tail()?;
        if (moved || recovered) && !self.dry_run {
            return Ok(false);
        }
        let corrupt = self.needs_rewrite();
        if corrupt {
            self.report_lost();
            self.quarantine_corrupt_segments()?;
            self.create_final_segment()?;
            self.rewrite_checkpoints(streams, lost)?;
            self.rewrite_segments()?;
        }
        self.remove_bad_checkpoints(corrupt)?;
        self.rebuild_indexes()?;
        if self.scan.bad_origin && self.record_action(names::ORIGIN, "rewrite with a new log ID") {
            assign_log_id(self.storage(), Some(OriginFile::default()))?;
        }
        if !self.dry_run {
            file_ops::sync_directory(self.storage())?;
        }
        Ok(self.dry_run)
    }

    fn require_force(&mut self) -> Result<()> {
        self.report.needs_force = true;
        if self.force {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "repairing {} could make deleted or purged records readable again, because no checkpoint covers \
             the corrupt data; restore a backup, or force the repair and then repeat the recent deletions and \
             purges",
            self.storage.name()
        )))
    }

    fn needs_rewrite(&self) -> bool {
        self.scan.segments.iter().any(|state| state.corrupt)
            || self.scan.lacks_required_checkpoint()
            || !self.scan.order.live_ranges.is_empty()
    }

    /// Adds an action to the report, and returns whether the caller should perform it.
    fn record_action(&mut self, file: &str, description: impl Into<String>) -> bool {
        self.report.actions.push(RepairAction { file: file.to_owned(), description: description.into() });
        !self.dry_run
    }

    fn report_lost(&mut self) {
        let corruption =
            self.scan.report.findings.iter().filter(|finding| finding.severity == Severity::Corruption);
        let mut lost: Vec<(u64, u64)> = corruption
            .filter(|finding| !self.affects_header_only(finding))
            .filter_map(|finding| finding.seq_ids.as_ref())
            .flat_map(|range| self.scan.controls.assigned(range.start().0, range.end().0 + 1))
            .map(|(first, end)| (first, end - 1))
            .collect();
        lost.extend(self.report.lost.iter().map(|range| (range.start().0, range.end().0)));
        lost.sort_unstable();
        lost.dedup();
        self.report.lost_records = lost.iter().map(|(first, last)| last - first + 1).sum();
        self.report.lost = lost.into_iter().map(|(first, last)| SeqId(first)..=SeqId(last)).collect();
    }

    /// Returns whether `finding` concerns the header of a segment whose frames are still readable.
    fn affects_header_only(&self, finding: &Finding) -> bool {
        let readable =
            |state: &SegmentState| state.header.is_some() && names::segment(state.base) == finding.file;
        finding.position.is_some_and(|position| position < DATA_START)
            && self.scan.segments.iter().any(readable)
    }

    /// Returns the quarantine file name for the whole of file `name`.
    fn quarantine_name(&self, name: &str, base: u64, reason: &str) -> Result<String> {
        Ok(names::quarantine_with_checksum(
            base,
            reason,
            file_ops::checksum(self.storage(), name, 0, u64::MAX)?,
        ))
    }

    /// Renames misplaced segments to match their headers, or quarantines them. Returns whether any moved.
    fn fix_segment_names(&mut self) -> Result<bool> {
        let storage = self.storage();
        let misplaced = std::mem::take(&mut self.scan.order.misplaced);
        for segment in &misplaced {
            let target = segment.correct_base.map(names::segment);
            match target {
                Some(target) if file_ops::find(storage, &target)?.is_none() => {
                    if self.record_action(&segment.name, format!("rename to {target}")) {
                        file_ops::rename(storage, &segment.name, &target)?;
                    }
                }
                Some(target) if misplaced.iter().any(|other| other.name == target) => {
                    let expected = format!("base SeqId {} to match the file name", segment.base);
                    let found = format!("the base of {target}, which is also misnamed; rename both manually");
                    return Err(Error::corrupt(&segment.name, 32, expected, found));
                }
                _ => {
                    let backup = self.quarantine_name(&segment.name, segment.base, "misplaced")?;
                    if self.record_action(
                        &segment.name,
                        format!("move to {backup} because it is a duplicate or from another log"),
                    ) {
                        file_ops::rename(storage, &segment.name, &backup)?;
                    }
                    self.report.quarantined.push(backup);
                }
            }
        }
        let moved = !misplaced.is_empty();
        if moved && !self.dry_run {
            file_ops::sync_directory(storage)?;
        }
        Ok(moved)
    }

    /// Recovers the end of the log in the same way as opening it. Returns whether any segment changed.
    fn recover_tail(&mut self) -> Result<bool> {
        let storage = self.storage();
        let unreachable = std::mem::take(&mut self.scan.end.unreachable);
        let mut unsynced = std::mem::take(&mut self.scan.end.unsynced);
        let torn = self.scan.end.torn.take();
        if let Some(torn) = &torn {
            let (name, backup) = (names::segment(torn.base), apply::torn_tail_name(storage, torn)?);
            if self.record_action(
                &name,
                format!("move {} bytes of an unfinished commit to {backup}", torn.bytes),
            ) {
                apply::quarantine_torn_tail(storage, torn)?;
            }
            self.report.quarantined.push(backup);
        }
        for base in unreachable.iter().rev() {
            let (name, backup) =
                (names::segment(*base), apply::quarantine_name(storage, *base, 0, u64::MAX)?);
            self.record_action(&name, format!("move to {backup} because it follows an unfinished commit"));
            self.report.quarantined.push(backup);
        }
        if !self.dry_run {
            let present = self.scan.segments.iter().filter(|state| state.present);
            let last = present.map(|state| state.base).rfind(|base| !unreachable.contains(base));
            apply::truncate_tail(storage, last, torn, &unreachable)?;
        }
        for run in unsynced.make_contiguous().chunk_by(|a, b| a.base == b.base) {
            self.rewrite_unsynced(run)?;
        }
        Ok(!unreachable.is_empty() || !unsynced.is_empty())
    }

    /// Copies frames that may exist only in the page cache to a new, synced segment.
    fn rewrite_unsynced(&mut self, run: &[UnsyncedFrame]) -> Result<()> {
        let (Some(first), Some(last)) = (run.first(), run.last()) else { return Ok(()) };
        // The new file replaces a corrupt segment of the same name, so quarantine that first.
        let replaced =
            |state: &&mut SegmentState| state.base == first.first_seq && state.corrupt && state.present;
        if let Some(state) = self.scan.segments.iter_mut().find(replaced) {
            state.corrupt = false;
            self.quarantine_segment(first.first_seq)?;
        }
        let description = format!("rewrite and sync SeqIds {} to {}", first.first_seq, last.next_seq - 1);
        if !self.record_action(&names::segment(first.first_seq), description) {
            return Ok(());
        }
        let state = self.scan.segments.iter().find(|state| state.base == first.base);
        let Some(old) = state.and_then(|state| state.header) else { return Ok(()) };
        let name = names::segment(first.base);
        let header = self.new_header(first.first_seq, last.next_seq, false);
        let storage = self.storage();
        let file = file_ops::open(storage, &name)?;
        let mut scanner = Scanner::new(file.as_ref(), &name, old.salt)?;
        rewrite_unsynced(storage, &mut scanner, &name, run, &header).map(drop)
    }

    fn quarantine_corrupt_segments(&mut self) -> Result<()> {
        let corrupt = self.scan.segments.iter().filter(|state| state.corrupt && state.present);
        let corrupt: Vec<u64> = corrupt.map(|state| state.base).collect();
        corrupt.into_iter().try_for_each(|base| self.quarantine_segment(base))
    }

    fn quarantine_segment(&mut self, base: u64) -> Result<()> {
        let name = names::segment(base);
        let size = file_ops::size_by_name(self.storage(), &name)?;
        if size == 0 {
            return Ok(());
        }
        let backup = self.quarantine_name(&name, base, "damaged")?;
        self.report.quarantined.push(backup.clone());
        if self.record_action(&name, format!("copy to {backup}"))
            && file_ops::find(self.storage(), &backup)?.is_none()
        {
            back_up_range(self.storage(), &name, 0, size, &backup)?;
        }
        Ok(())
    }

    fn create_final_segment(&mut self) -> Result<()> {
        let end = self.scan.next_seq;
        let name = names::segment(end);
        let exists =
            self.scan.segments.iter().any(|state| state.base == end && state.present && !state.corrupt);
        if exists || !self.record_action(&name, "create an empty segment for new appends") {
            return Ok(());
        }
        file_ops::remove(self.storage(), &names::index(end))?;
        SegmentWriter::create(self.storage(), &self.new_header(end, end, false), 0)?.finish()?;
        self.report.last_seq_id = SeqId(end - 1);
        Ok(())
    }

    /// Rewrites both checkpoints, so that either can be lost later. `lost` is set if lost SeqIds may have been
    /// control records.
    fn rewrite_checkpoints(&mut self, streams: Vec<(StreamId, StreamState)>, lost: bool) -> Result<()> {
        let end = self.scan.next_seq;
        let mut bases: Vec<u64> =
            self.scan.segments.iter().map(|state| state.base).filter(|base| *base < end).collect();
        bases.push(end);
        bases.sort_unstable();
        bases.dedup();
        let generation = self.scan.newest_checkpoint().map_or(0, |newest| newest.header.generation);
        let changes = self.scan.controls.finish(lost, end, &streams);
        let contents = self.scan.controls.encode(streams);
        let header = CheckpointHeader {
            log_id: self.scan.order.log_id,
            generation,
            next_seq: end,
            scan_base: end,
            scan_position: DATA_START,
            last_micros: self.scan.end.last_micros,
            clean: true,
            spent_seqs: 0,
        };
        for change in changes {
            self.record_action(names::checkpoint(generation + 1), change);
        }
        for generation in [generation + 1, generation + 2] {
            let name = names::checkpoint(generation);
            if !self.record_action(name, "rewrite with the recovered streams, cursors, purges and producers")
            {
                continue;
            }
            let bytes = checkpoint::encode(&CheckpointHeader { generation, ..header }, &bases, &contents);
            atomic_file::write(self.storage(), name, &bytes)?;
            file_ops::sync_directory(self.storage())?;
        }
        Ok(())
    }

    fn rewrite_segments(&mut self) -> Result<()> {
        let states = std::mem::take(&mut self.scan.segments);
        // The empty final segment has already replaced any segment at `end`.
        let end = self.scan.next_seq;
        for state in states.iter().filter(|state| state.corrupt && state.base < end) {
            let name = names::segment(state.base);
            let description = match (&state.header, state.present) {
                (Some(_), _) => format!("rewrite with its intact records up to SeqId {}", state.end - 1),
                (None, true) => "replace with an empty segment because it is unreadable".to_owned(),
                (None, false) => format!("create an empty segment for lost SeqIds up to {}", state.end - 1),
            };
            if self.record_action(&name, description) {
                self.rewrite_segment(state, &name)?;
                self.rebuild_index(state.base, state.end)?;
            }
        }
        self.scan.segments = states;
        Ok(())
    }

    fn rewrite_segment(&self, state: &SegmentState, name: &str) -> Result<()> {
        let mut header = self.new_header(state.base, state.end, true);
        let Some(old) = &state.header else {
            return SegmentWriter::create(self.storage(), &header, 0)?.close(self.scan.end.last_micros);
        };
        header.compacted = old.compacted;
        let file = file_ops::open(self.storage(), name)?;
        let mut cursor = FrameCursor::new(file.as_ref(), name, old.salt)?;
        let mut writer = SegmentWriter::create(self.storage(), &header, cursor.scanner.size())?;
        let last_micros = copy_intact_records(&mut cursor, state, &mut writer)?;
        writer.close(last_micros)
    }

    fn rebuild_index(&self, base: u64, end: u64) -> Result<()> {
        file_ops::remove(self.storage(), &names::index(base))?;
        let log_id = Some(self.scan.order.log_id);
        let context = LogContext::new(Arc::clone(self.storage), log_id, ReadMode::Positioned);
        Segment::sealed(&context, base, end).store_index()
    }

    /// Removes corrupt checkpoints, unless they have just been `rewritten`.
    fn remove_bad_checkpoints(&mut self, rewritten: bool) -> Result<()> {
        for name in std::mem::take(&mut self.scan.bad_checkpoints) {
            if !rewritten && self.record_action(&name, "remove the unusable checkpoint") {
                file_ops::remove(self.storage(), &name)?;
            }
        }
        Ok(())
    }

    fn rebuild_indexes(&mut self) -> Result<()> {
        for base in std::mem::take(&mut self.scan.bad_indexes) {
            let state = self.scan.segments.iter().find(|state| state.base == base && !state.corrupt);
            if let Some(end) = state.map(|state| state.end)
                && self.record_action(&names::index(base), "rebuild from the segment")
            {
                self.rebuild_index(base, end)?;
            }
        }
        Ok(())
    }

    fn new_header(&self, base: u64, end: u64, rewritten: bool) -> SegmentHeader {
        SegmentHeader {
            log_id: self.scan.order.log_id,
            base,
            durable_upto: end - 1,
            created_micros: self.scan.end.last_micros,
            salt: self.storage.random() as u32,
            rewritten,
            compacted: false,
            recycled: false,
            end: if rewritten { end } else { 0 },
        }
    }
}

/// Copies the intact records of a segment to `writer`, and returns the timestamp of the last frame.
///
/// Batches are atomic only with respect to crashes, so the rest of a partly corrupt batch is kept.
fn copy_intact_records(
    cursor: &mut FrameCursor<'_>,
    state: &SegmentState,
    writer: &mut SegmentWriter<'_>,
) -> Result<i64> {
    let (mut expected_seq, mut last_micros) = (state.base, 0);
    loop {
        let position = cursor.position;
        let header =
            cursor.seek(|header| header.first_seq >= expected_seq && header.next_seq() <= state.end)?;
        // SeqIds removed by compaction are not lost, unless there is corruption between the two frames.
        let lost_from = match &header {
            Some(header) if cursor.position == position => header.lost_from().max(expected_seq),
            // A compacted segment may continue with frames that belong to later segments.
            None if cursor.scanner.header_at(position)?.is_ok() => state.end,
            _ => expected_seq,
        };
        writer.record_loss(lost_from, header.map_or(state.end, |header| header.first_seq), last_micros)?;
        let Some(Ok(frame)) = header.map(|_| cursor.frame()).transpose()? else { return Ok(last_micros) };
        let (first, next) = (frame.header.first_seq, frame.header.next_seq());
        if state.rejected_frames.contains(&frame.position) {
            writer.record_loss(first, next, last_micros)?;
        } else if frame.header.kind != Kind::Witness {
            writer.copy_records(
                &frame.header,
                cursor.content(&frame)?,
                |index| !frame.is_record_corrupt(index),
                true,
            )?;
        }
        (expected_seq, last_micros) = (next, frame.header.unix_micros.max(last_micros));
        cursor.advance_past(&frame);
    }
}
