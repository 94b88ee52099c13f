//! Making a damaged log whole again.
//!
//! Nothing is thrown away: whatever is replaced or cut is first copied, or moved, to a file whose
//! name ends in `.aside`. The order, and what an interruption in between leaves:
//!
//! 1. Good segments under a wrong name get their own, others lose theirs. Cut off here: the next
//!    run sees a log with less to do.
//! 2. The end of the log is recovered as opening it would: an unfinished commit is kept aside,
//!    frames that nothing witnesses as durable are written to a new segment, synced, renamed. If that takes the
//!    place of a damaged one, its original is copied aside first.
//! 3. Originals of all other damaged segments are copied aside.
//! 4. An empty segment is put after the last one. From now on the files themselves say how far
//!    the log was durable, and so what is damage.
//! 5. Both checkpoints are written again, with their place in that segment: what is rewritten
//!    comes before every place that is still used. They hold where each stream stood, so that no log_offset is
//!    given out again.
//! 6. Damaged segments are replaced, each by one rename: rewritten with all that is good of them.
//!    A missing one is replaced by an empty one. Their SeqIds answer "gone" from now on.
//! 7. Damaged indexes are removed and made again, and so is what says of which log this is a copy.
//!
//! Cut off anywhere, the log has the damage that is not repaired yet and no other. A repair that is run again
//! comes to the same end.

mod log_end;
mod rewrite;

use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::check::finding::{Finding, Severity};
use crate::check::scan::{ScanResult, SegmentState, directory, scan};
use crate::error::{Error, Result};
use crate::format::DATA_START;
use crate::format::checkpoint::{self, CheckpointHeader};
use crate::format::origin::OriginFile;
use crate::format::segment_header::SegmentHeader;
use crate::ids::SeqId;
use crate::log::files::segment_writer::SegmentWriter;
use crate::log::snapshot::assign_log_id;
use crate::options::ReadMode;
use crate::segment::scan::FrameCursor;
use crate::segment::{LogContext, Segment, names};
use crate::storage::atomic_file::{self, back_up_range};
use crate::storage::{Storage, file_ops};
use rewrite::keep_good;

/// What a repair found and did, or would do.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct RepairReport {
    /// What was wrong, and notes.
    pub findings: Vec<Finding>,
    /// Every change, in order. Empty: there was nothing to repair, and nothing was changed.
    pub actions: Vec<RepairAction>,
    /// Files that keep what was replaced or cut.
    pub copied_aside: Vec<String>,
    /// SeqIds whose records are lost, ascending.
    pub lost: Vec<RangeInclusive<SeqId>>,
    /// How many those are.
    pub lost_records: u64,
    /// The newest SeqId ever given out, as far as the files say; the next record gets the one after.
    pub last_seq_id: SeqId,
}

/// One change to one file.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RepairAction {
    /// The file.
    pub file: String,
    /// What was, or would be, done to it.
    pub what: String,
}

/// Makes the log in `storage` whole again: without the records that damage hit, with all others
/// under the numbers they had. If there is nothing to repair, nothing is changed. See
/// [`plan_repair`] for what it would do.
///
/// A batch of which some records are damaged is kept without them.
///
/// # Errors
/// [`Error::Locked`] if the log is open for writing. [`Error::UnsupportedVersion`] and [`Error::Corrupt`] for
/// what a repair must leave alone: a file of a newer version, a directory with the name of a file
/// of the log, frames that are whole but contradict each other. [`Error::Io`]; then run it again.
pub fn repair(storage: Arc<dyn Storage>) -> Result<RepairReport> {
    // Looked at before the lock file is made: what isn't ours is not touched.
    directory(storage.as_ref())?;
    let _lock = storage.lock()?;
    let mut report = RepairReport::default();
    // Each change leads to another scan: names are set right, the end is recovered, the rest is mended, and
    // nothing is left to find.
    for _ in 0..ROUNDS {
        let found = match scan(storage.as_ref(), &mut |_| {}) {
            // None of its files was a log's.
            Err(Error::NotALog { .. }) if !report.actions.is_empty() => return Ok(report),
            found => found?,
        };
        let mut run = Repair { storage: &storage, found, report: &mut report, dry: false };
        if run.all()? {
            return Ok(report);
        }
    }
    let changes = format!(
        "expected files that stay as they are, found changes after {ROUNDS} rounds; stop every other process that \
         writes to them, then run the repair again"
    );
    Err(Error::io("repair", storage.name(), std::io::Error::new(std::io::ErrorKind::ResourceBusy, changes)))
}

const ROUNDS: usize = 8;

/// What [`repair`] would do. Writes nothing and takes no lock.
///
/// # Errors
/// As [`repair`].
pub fn plan_repair(storage: Arc<dyn Storage>) -> Result<RepairReport> {
    let mut report = RepairReport::default();
    let found = scan(storage.as_ref(), &mut |_| {})?;
    Repair { storage: &storage, found, report: &mut report, dry: true }.all()?;
    Ok(report)
}

pub(super) struct Repair<'a> {
    pub(super) storage: &'a Arc<dyn Storage>,
    pub(super) found: ScanResult,
    pub(super) report: &'a mut RepairReport,
    pub(super) dry: bool,
}

impl<'a> Repair<'a> {
    pub(super) fn disk(&self) -> &'a dyn Storage {
        self.storage.as_ref()
    }

    /// False if the files have to be looked at again before going on.
    fn all(&mut self) -> Result<bool> {
        if self.report.findings.is_empty() {
            self.report.findings.clone_from(&self.found.report.findings);
        }
        self.report.last_seq_id = SeqId(self.found.next_seq.saturating_sub(1));
        if self.found.report.is_clean() {
            return Ok(true);
        }
        if let Some(error) = self.found.refused.take() {
            return Err(error);
        }
        let moved = self.right_names()?;
        let recovered = self.is_damaged() && self.recover_end()?;
        if (moved || recovered) && !self.dry {
            return Ok(false);
        }
        let damaged = self.is_damaged();
        if damaged {
            self.report_lost();
            self.copy_originals()?;
            self.end_segment()?;
            self.checkpoints()?;
            self.segments()?;
        }
        self.drop_checkpoints(damaged)?;
        self.indexes()?;
        if self.found.bad_origin && self.act(names::ORIGIN, "written again: the log gets a new id") {
            assign_log_id(self.disk(), Some(OriginFile::default()))?;
        }
        if !self.dry {
            file_ops::sync_directory(self.disk())?;
        }
        Ok(self.dry)
    }

    fn is_damaged(&self) -> bool {
        self.found.states.iter().any(|state| state.damaged)
            || self.found.only_checkpoints_know()
            || !self.found.order.not_freed.is_empty()
    }

    pub(super) fn act(&mut self, file: &str, what: impl Into<String>) -> bool {
        self.report.actions.push(RepairAction { file: file.to_owned(), what: what.into() });
        !self.dry
    }

    fn report_lost(&mut self) {
        let damage = self.found.report.findings.iter().filter(|finding| finding.severity == Severity::Damage);
        let mut lost: Vec<(u64, u64)> = damage
            .filter(|finding| !self.header_only(finding))
            .filter_map(|finding| finding.seq_ids.as_ref())
            .map(|hit| (hit.start().0, hit.end().0))
            .collect();
        lost.extend(self.report.lost.iter().map(|held| (held.start().0, held.end().0)));
        lost.sort_unstable();
        lost.dedup();
        self.report.lost_records = lost.iter().map(|(first, last)| last - first + 1).sum();
        self.report.lost = lost.into_iter().map(|(first, last)| SeqId(first)..=SeqId(last)).collect();
    }

    /// A finding about a header after which everything can still be read.
    fn header_only(&self, finding: &Finding) -> bool {
        let readable =
            |state: &SegmentState| state.header.is_some() && names::segment(state.base) == finding.file;
        finding.position.is_some_and(|position| position < DATA_START)
            && self.found.states.iter().any(readable)
    }

    /// The name under which a whole file is kept that stands in the place of segment `base`.
    fn kept_name(&self, name: &str, base: u64, why: &str) -> Result<String> {
        Ok(names::backup(base, why, file_ops::checksum(self.disk(), name, 0, u64::MAX)?))
    }

    fn copy_originals(&mut self) -> Result<()> {
        let damaged = self.found.states.iter().filter(|state| state.damaged && state.present);
        let damaged: Vec<u64> = damaged.map(|state| state.base).collect();
        damaged.into_iter().try_for_each(|base| self.copy_original(base))
    }

    pub(super) fn copy_original(&mut self, base: u64) -> Result<()> {
        let name = names::segment(base);
        let size = file_ops::size(file_ops::open(self.disk(), &name)?.as_ref(), &name)?;
        if size == 0 {
            return Ok(());
        }
        let kept = self.kept_name(&name, base, "damaged")?;
        self.report.copied_aside.push(kept.clone());
        if self.act(&name, format!("copied to {kept}")) && file_ops::find(self.disk(), &kept)?.is_none() {
            back_up_range(self.disk(), &name, 0, size, &kept)?;
        }
        Ok(())
    }

    fn end_segment(&mut self) -> Result<()> {
        let end = self.found.next_seq;
        let name = names::segment(end);
        let there =
            self.found.states.iter().any(|state| state.base == end && state.present && !state.damaged);
        if there || !self.act(&name, "made, empty: the log goes on here") {
            return Ok(());
        }
        file_ops::remove(self.disk(), &names::index(end))?;
        SegmentWriter::create(self.disk(), &self.header(end, end, false), 0)?.finish()?;
        self.report.last_seq_id = SeqId(end - 1);
        Ok(())
    }

    /// Both, so that damage to one costs nothing.
    fn checkpoints(&mut self) -> Result<()> {
        let end = self.found.next_seq;
        let mut bases: Vec<u64> =
            self.found.states.iter().map(|state| state.base).filter(|base| *base < end).collect();
        bases.push(end);
        bases.sort_unstable();
        bases.dedup();
        let generation = self.found.newest().map_or(0, |newest| newest.head.generation);
        let (streams, lost) = self.found.stream_states();
        let changes = self.found.controls.finish(lost, end, &streams);
        let controls = self.found.controls.encode();
        let head = CheckpointHeader {
            log_id: self.found.order.log_id,
            generation,
            next_seq: end,
            scan_base: end,
            scan_position: DATA_START,
            last_micros: self.found.end.last_micros,
            clean: true,
        };
        for generation in [generation + 1, generation + 2] {
            let name = names::CHECKPOINTS.get((generation % 2) as usize).copied().unwrap_or_default();
            let what = "written again, with the end of each stream, and cursors, purges and producers";
            let all = std::iter::once(what).chain(changes.iter().map(String::as_str));
            if !self.act(name, all.collect::<Vec<_>>().join("; ")) {
                continue;
            }
            let bytes = checkpoint::encode(
                &CheckpointHeader { generation, ..head },
                &bases,
                streams.iter().copied(),
                &controls,
            );
            atomic_file::write(self.disk(), name, &bytes)?;
            file_ops::sync_directory(self.disk())?;
        }
        Ok(())
    }

    fn segments(&mut self) -> Result<()> {
        let states = std::mem::take(&mut self.found.states);
        // At the end of the log the empty segment has taken the place of what stood there.
        let end = self.found.next_seq;
        for state in states.iter().filter(|state| state.damaged && state.base < end) {
            let name = names::segment(state.base);
            let what = match (&state.header, state.present) {
                (Some(_), _) => format!("rewritten with what is good of it, up to SeqId {}", state.end - 1),
                (None, true) => "replaced by an empty one: nothing in it can be read".to_owned(),
                (None, false) => {
                    format!("made, empty, in place of the missing SeqIds up to {}", state.end - 1)
                }
            };
            if self.act(&name, what) {
                self.rewrite(state, &name)?;
                self.make_index(state.base, state.end)?;
            }
        }
        self.found.states = states;
        Ok(())
    }

    fn rewrite(&self, state: &SegmentState, name: &str) -> Result<()> {
        let mut header = self.header(state.base, state.end, true);
        let Some(old) = &state.header else {
            return SegmentWriter::create(self.disk(), &header, 0)?.close(self.found.end.last_micros);
        };
        header.compacted = old.compacted;
        let file = file_ops::open(self.disk(), name)?;
        let mut cursor = FrameCursor::new(file.as_ref(), name, old.salt)?;
        let mut writer = SegmentWriter::create(self.disk(), &header, cursor.scanner.size())?;
        let time = keep_good(&mut cursor, state, &mut writer)?;
        writer.close(time)
    }

    fn make_index(&self, base: u64, end: u64) -> Result<()> {
        file_ops::remove(self.disk(), &names::index(base))?;
        let log_id = Some(self.found.order.log_id);
        let context = LogContext::new(Arc::clone(self.storage), log_id, ReadMode::Positioned);
        Segment::sealed(&context, base, end).store_index()
    }

    /// Damaged ones, if none was written in their place.
    fn drop_checkpoints(&mut self, rewritten: bool) -> Result<()> {
        for name in std::mem::take(&mut self.found.bad_checkpoints) {
            if !rewritten && self.act(&name, "removed: it is of no use") {
                file_ops::remove(self.disk(), &name)?;
            }
        }
        Ok(())
    }

    fn indexes(&mut self) -> Result<()> {
        for base in std::mem::take(&mut self.found.bad_indexes) {
            let state = self.found.states.iter().find(|state| state.base == base && !state.damaged);
            if let Some(end) = state.map(|state| state.end)
                && self.act(&names::index(base), "made again from the segment")
            {
                self.make_index(base, end)?;
            }
        }
        Ok(())
    }

    pub(super) fn header(&self, base: u64, end: u64, rewritten: bool) -> SegmentHeader {
        SegmentHeader {
            log_id: self.found.order.log_id,
            base,
            durable_upto: end - 1,
            created_micros: self.found.end.last_micros,
            salt: self.storage.random() as u32,
            rewritten,
            compacted: false,
            recycled: false,
            end: if rewritten { end } else { 0 },
        }
    }
}
