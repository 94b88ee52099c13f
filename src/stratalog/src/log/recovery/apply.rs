//! From what a crash left to a log that can be appended to: the writes of recovery, in order.
//!
//! 1. Replay from the checkpoint; nothing is written.
//! 2. What is cut is copied aside. Cut off here: it is copied again.
//! 3. Segments after the end are quarantined: renamed to a name that no longer counts. Cut off here: they are still
//!    after the end.
//! 4. A torn tail is cut off, durably so. Cut off here: it is torn still, or gone and not durably so, which comes next.
//! 5. Frames of which nothing says that they are on the disk are written to new files, synced,
//!    renamed, and the directory is synced, segment by segment in order. Cut off here: what got
//!    its name says in its header that it is durable, the rest is unsynced again.
//! 6. Freed segments of which not all can be read are quarantined. Cut off here: they are still freed.
//! 7. What was preallocated after the ends is given back; debris, freed and superseded segments are removed. Cut off
//!    here: more space is taken than needed, until the next open. The order does not matter: a segment ends
//!    where the next begins.
//!
//! The next append begins a new segment: a file is appended to by one process life only.

use std::sync::Arc;

use crate::error::{Error, Result};
use crate::format::DATA_START;
use crate::format::segment_header::SegmentHeader;
use crate::ids::SeqId;
use crate::log::files::reserve::SpaceReserve;
use crate::log::files::segment_writer::SegmentWriter;
use crate::log::metadata::control_state::ControlState;
use crate::log::recovery::listing::DirectoryListing;
use crate::log::recovery::scan::{Replay, ScanStart, ScannedSegment, Truncation, UnsyncedFrame};
use crate::segment::scan::Scanner;
use crate::segment::{FileEnd, LogContext, Segment, names};
use crate::storage::atomic_file::back_up_range;
use crate::storage::{Access, Storage, StorageFile, file_ops};

/// What opening the log found and did.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// The log had been closed, or was new: there was nothing to recover.
    pub clean: bool,
    /// The newest SeqId after recovery; 0 if there is none.
    pub last_seq_id: SeqId,
    /// Bytes of frames that were scanned.
    pub scanned_bytes: u64,
    /// Records found after the checkpoint.
    pub scanned_records: u64,
    /// Records that were in the page cache with nothing to say that they were on the disk;
    /// they were written again and synced.
    pub rewritten_records: u64,
    /// An unfinished last commit, cut off.
    pub torn_tail: Option<TornTail>,
    /// Checkpoints that could not be used, and why. They cost a longer scan. If the newest one is damaged, names that
    /// streams got since the one before are lost too, and producers that were forgotten since are known again.
    pub corrupt_checkpoints: Vec<String>,
    /// Files of ours that a crash had left half made, removed.
    pub removed_files: Vec<String>,
}

/// An unfinished commit at the end of the log: never acknowledged, cut off, kept aside.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TornTail {
    /// The segment.
    pub file: String,
    /// Where it was cut, in bytes from the start of the file.
    pub position: u64,
    /// How many bytes were cut.
    pub bytes: u64,
    /// The file that keeps them.
    pub copied_to: String,
}

/// Carries out what a replay found. Returns the segments in order.
pub(crate) fn apply(
    context: &Arc<LogContext>,
    reserve: &SpaceReserve,
    listing: &DirectoryListing,
    control_state: &ControlState,
    start: &ScanStart,
    replay: &mut Replay,
    report: &mut RecoveryReport,
) -> Result<Vec<Arc<Segment>>> {
    let storage = context.storage.as_ref();
    let clean = start.clean && replay.end.next_seq == start.next_seq;
    if !clean && !listing.is_new() {
        // An earlier recovery may have been killed after it gave a file its name and before it made that
        // durable. What the file says is durable holds only from here on.
        file_ops::sync_directory(storage)?;
    }
    if !clean && reserve.is_low() {
        // These files hold nothing of value, and the copies below may need their space.
        let unused = listing.temporary.iter().chain(&listing.recycled).map(String::as_str);
        for name in unused.chain([names::SPARE]) {
            let _ = storage.remove(name);
        }
    }
    if let Some(torn) = &replay.end.torn {
        let copied_to = reserve.with_fallback(|| quarantine_torn_tail(storage, torn))?;
        let (file, position, bytes) = (names::segment(torn.base), torn.position, torn.bytes);
        report.torn_tail = Some(TornTail { file, position, bytes, copied_to });
    }
    let last = replay.segments.last().filter(|_| !clean).map(|last| last.base);
    truncate_tail(storage, last, replay.end.torn, &replay.end.unreachable)?;
    report.rewritten_records = replay.end.unsynced.iter().map(|frame| frame.next_seq - frame.first_seq).sum();
    let rewritten = rewrite(context, reserve, replay)?;
    quarantine(storage, &listing.unreadable_freed)?;
    trim(context, replay, &rewritten);
    report.removed_files = remove_orphans(context, listing, &rewritten, replay);

    let before = listing.segments.iter().copied().take_while(|base| *base < start.base);
    let mut ends: Vec<(u64, Option<(u64, FileEnd)>)> = before.map(|base| (base, None)).collect();
    let first_rewritten = rewritten.first().map_or(u64::MAX, |file| file.base);
    // An empty segment before SeqIds that were passed over is one of them.
    let kept = replay.segments.iter().filter(|scanned| !control_state.is_freed(scanned.base));
    let kept = kept.filter(|scanned| scanned.base < first_rewritten);
    ends.extend(kept.chain(&rewritten).map(|file| (file.base, Some((file.end_seq, file.end())))));
    let mut segments = Vec::new();
    for (k, (base, end)) in ends.iter().enumerate() {
        let next = ends.get(k + 1).map_or(replay.end.next_seq, |(base, _)| *base);
        let next = control_state.segment_end(*base, next);
        let segment = Segment::sealed(context, *base, next);
        // What a segment holds beyond the next one's base has been written anew there.
        if let Some((end_seq, end)) = end
            && *end_seq == next
        {
            segment.set_end(next, Some(*end));
        }
        segments.push(Arc::new(segment));
    }
    Ok(segments)
}

/// The name under which bytes `start..end` of segment `base` are kept. If other bytes have it, which an earlier segment
/// with the same name left, a checksum is added: a recovery that is run again finds the same name.
pub(crate) fn quarantine_name(storage: &dyn Storage, base: u64, start: u64, end: u64) -> Result<String> {
    let name = names::quarantine(base, start);
    if file_ops::find(storage, &name)?.is_none() {
        return Ok(name);
    }
    let checksum = file_ops::checksum(storage, &names::segment(base), start, end)?;
    let same = file_ops::checksum(storage, &name, 0, u64::MAX)? == checksum;
    Ok(if same { name } else { names::backup(base, &start.to_string(), checksum) })
}

/// As [`quarantine_name`], of a torn tail.
pub(crate) fn torn_tail_name(storage: &dyn Storage, torn: &Truncation) -> Result<String> {
    quarantine_name(storage, torn.base, torn.position, torn.position + torn.bytes)
}

/// Copies torn bytes into a file of their own, and returns its name.
pub(crate) fn quarantine_torn_tail(storage: &dyn Storage, torn: &Truncation) -> Result<String> {
    let copied_to = torn_tail_name(storage, torn)?;
    let end = torn.position + torn.bytes;
    back_up_range(storage, &names::segment(torn.base), torn.position, end, &copied_to)?;
    Ok(copied_to)
}

/// Writes the unsynced frames to new segments, one for each old one.
fn rewrite(context: &LogContext, reserve: &SpaceReserve, replay: &mut Replay) -> Result<Vec<ScannedSegment>> {
    let storage = context.storage.as_ref();
    let mut written = Vec::new();
    for run in replay.end.unsynced.make_contiguous().chunk_by(|a, b| a.base == b.base) {
        let (Some(first), Some(last)) = (run.first(), run.last()) else { continue };
        let Some(old) = replay.segments.iter().find(|scanned| scanned.base == first.base) else { continue };
        let name = names::segment(old.base);
        let header = SegmentHeader {
            log_id: context.writer_log_id(),
            base: first.first_seq,
            // True once the file has its name, which it gets only after it was synced.
            durable_upto: last.next_seq - 1,
            created_micros: replay.end.last_micros,
            salt: storage.random() as u32,
            rewritten: false,
            compacted: false,
            recycled: false,
            end: 0,
        };
        let file = file_ops::open(storage, &name)?;
        let mut scanner = Scanner::new(file.as_ref(), &name, old.salt)?;
        let (_, end_position) =
            reserve.with_fallback(|| rewrite_unsynced(storage, &mut scanner, &name, run, &header))?;
        let (base, salt, end_seq) = (header.base, header.salt, last.next_seq);
        written.push(ScannedSegment { base, salt, end_seq, end_position });
        replay.end.durable = replay.end.durable.max(header.durable_upto);
    }
    Ok(written)
}

/// Leaves nothing after the end of the log, by the next power cut too: once the segment with a torn tail is freed, the
/// tail would pass for records that were never purged. `last` is the segment in which the log ends, if it was not
/// closed.
pub(crate) fn truncate_tail(
    storage: &dyn Storage,
    last: Option<u64>,
    torn: Option<Truncation>,
    unreachable: &[u64],
) -> Result<()> {
    // While there are any, nothing but the torn tail says why they do not count.
    quarantine(storage, unreachable)?;
    let Some(torn) = torn else {
        // It may have been cut before, and not durably so.
        let Some(name) = last.map(names::segment) else { return Ok(()) };
        return file_ops::open(storage, &name)?.sync().map_err(|e| Error::io("sync", &name, e));
    };
    let name = names::segment(torn.base);
    match storage.open(&name, Access::Write) {
        Ok(file) => {
            let cut = file.set_len(torn.position).and_then(|()| file.sync());
            cut.map_err(|e| Error::io("truncate", &name, e))
        }
        // Another directory has the file too, as after a copy by hard links. This one gets its own.
        Err(_) => back_up_range(storage, &name, 0, torn.position, &name),
    }
}

/// Gives back what was preallocated after the end of segments that are never appended to again. A failure costs
/// the space and nothing else.
fn trim(context: &LogContext, replay: &Replay, rewritten: &[ScannedSegment]) {
    for scanned in &replay.segments {
        if rewritten.iter().any(|file| file.base == scanned.base) {
            continue;
        }
        let name = names::segment(scanned.base);
        let Ok(file) = context.storage.open(&name, Access::Read) else { continue };
        let last = replay.segments.last().is_some_and(|last| last.base == scanned.base);
        let end = if last { scanned.end_position } else { whole_frames_end(scanned, file.as_ref(), &name) };
        if file.size().is_ok_and(|size| size > end)
            && let Ok(file) = context.storage.open(&name, Access::Write)
        {
            let _ = file.set_len(end);
        }
    }
}

/// Frames that were written anew, now or by an earlier recovery, stay where they stood first too: a
/// follower may know them from there, and have them mapped.
fn whole_frames_end(scanned: &ScannedSegment, file: &dyn StorageFile, name: &str) -> u64 {
    let mut end = scanned.end_position;
    let Ok(mut scanner) = Scanner::new(file, name, scanned.salt) else { return u64::MAX };
    loop {
        match scanner.frame_at(end) {
            Ok(Ok(frame)) => end += frame.frame_bytes(),
            Ok(Err(_)) => return end,
            Err(_) => return u64::MAX,
        }
    }
}

/// Renames away segments after the end. The last one goes first: cut off anywhere, what is left of them is
/// still after the end.
fn quarantine(storage: &dyn Storage, unreachable: &[u64]) -> Result<()> {
    for base in unreachable.iter().rev() {
        file_ops::rename(storage, &names::segment(*base), &quarantine_name(storage, *base, 0, u64::MAX)?)?;
    }
    if unreachable.is_empty() { Ok(()) } else { file_ops::sync_directory(storage) }
}

/// Removes what is of no use any more. A failure leaves it for the next open.
fn remove_orphans(
    context: &LogContext,
    listing: &DirectoryListing,
    rewritten: &[ScannedSegment],
    replay: &Replay,
) -> Vec<String> {
    let gone = |base: &u64| {
        listing.segments.binary_search(base).is_err()
            || replay.end.unreachable.contains(base)
            || rewritten.iter().any(|file| file.base == *base)
    };
    let indexes = listing.indexes.iter().filter(|base| gone(base)).map(|base| names::index(*base));
    let freed = listing.freed.iter().chain(&listing.superseded).map(|base| names::segment(*base));
    // Not reported as debris, and not adopted either: they are full-sized, and a log may be opened for little.
    for name in &listing.recycled {
        let _ = context.storage.remove(name);
    }
    let debris: Vec<String> = listing.temporary.iter().cloned().chain(indexes).chain(freed).collect();
    debris.into_iter().filter(|name| context.storage.remove(name).is_ok()).collect()
}

/// Writes frames that may not be on the disk to a new segment with this `header`. They stand in the segment
/// `name`, which `scanner` reads.
pub(crate) fn rewrite_unsynced(
    storage: &dyn Storage,
    scanner: &mut Scanner<'_>,
    name: &str,
    frames: &[UnsyncedFrame],
    header: &SegmentHeader,
) -> Result<(Arc<dyn StorageFile>, u64)> {
    let len = frames.first().zip(frames.last()).map_or(0, |(first, last)| last.end_position - first.position);
    let mut writer = SegmentWriter::create(storage, header, DATA_START + len)?;
    for unsynced in frames {
        let frame = match scanner.frame_at(unsynced.position)? {
            Ok(frame) => frame,
            Err(invalid) => return Err(invalid.in_file(name, unsynced.position)),
        };
        writer.copy_frame(&frame, scanner.frame_content(unsynced.position, &frame)?)?;
        // Gathered frames would be copied once more than a call for each costs.
        writer.flush()?;
    }
    writer.finish()
}
