//! Classifies the files in a log directory without modifying them.
//!
//! A crash can leave behind two kinds of segment files that are no longer part of the log.
//!
//! A **freed** segment is covered by a `Freed` control record but has not been deleted yet. As a safeguard,
//! recovery checks that it has no live records before deleting it.
//!
//! A **superseded** segment was merged into another. Compaction renames the merged file over its first source
//! and then deletes the other sources, so any subset of those can survive:
//!
//! * If the directory has exactly the segments that the checkpoint lists, they all remain in use. A segment
//!   ends where the next one begins, so the duplicate records in the merged file are ignored.
//! * Otherwise, or if there is no checkpoint, the segments within the SeqId range of a compacted segment are
//!   ignored. Opening the log for writing deletes them.

use std::sync::Arc;

use crate::error::{Error, Result};
use crate::format::DATA_START;
use crate::format::checkpoint::Checkpoint;
use crate::format::control::Point;
use crate::format::frame::Kind;
use crate::format::segment_header::SegmentHeader;
use crate::ids::{SeqId, StreamId};
use crate::log::metadata::control_state::ControlState;
use crate::segment::header_recovery::read_footer;
use crate::segment::names::{self, FileKind};
use crate::segment::scan::{Scanner, read_header};
use crate::segment::{LogContext, LogFiles, Segment};
use crate::storage::atomic_file::{REPLACED_SUFFIX, TEMP_SUFFIX};
use crate::storage::{DirectoryEntry, Storage, file_ops};

/// The files in a log directory, grouped by kind. Segments are identified by their base (first SeqId).
#[derive(Debug, Default)]
pub(crate) struct DirectoryListing {
    /// The segments of the log, in ascending order.
    pub(crate) segments: Vec<u64>,
    /// Freed segments whose files still exist.
    pub(crate) freed: Vec<u64>,
    /// Freed segments that are partly unreadable, and are therefore quarantined rather than deleted.
    pub(crate) unreadable_freed: Vec<u64>,
    /// Segments that were merged into a compacted segment.
    pub(crate) superseded: Vec<u64>,
    pub(crate) indexes: Vec<u64>,
    pub(crate) checkpoints: Vec<String>,
    pub(crate) temporary: Vec<String>,
    pub(crate) spare: bool,
    /// Files of freed segments that were kept for reuse.
    pub(crate) recycled: Vec<String>,
    pub(crate) quarantined: Vec<String>,
    /// Whether there is an `ORIGIN` file, which means that the log was created as a snapshot.
    pub(crate) origin: bool,
    /// Files that do not belong to the log.
    pub(crate) foreign: Vec<String>,
}

/// A directory entry and the kind of file that its name indicates.
#[derive(Debug, Clone)]
pub(crate) struct ListedFile {
    pub(crate) name: String,
    pub(crate) kind: FileKind,
    /// False for directories, links and special files.
    pub(crate) is_file: bool,
}

/// Returns all directory entries, sorted by name.
///
/// # Errors
/// Returns [`Error::NotALog`] if the directory holds an incomplete snapshot, and
/// [`Error::Invalid`] if it was copied from Windows while a file was being replaced.
pub(crate) fn list_files(storage: &dyn Storage) -> Result<Vec<ListedFile>> {
    let files = list_copy(storage)?;
    if is_incomplete_snapshot(files.iter().map(|file| file.name.as_str())) {
        let found =
            "an unfinished copy of a log; remove its files and repeat the snapshot, restore or repair";
        return Err(Error::NotALog { directory: storage.name(), found: found.into() });
    }
    Ok(files)
}

/// Like [`list_files`], but accepts an incomplete snapshot.
pub(crate) fn list_copy(storage: &dyn Storage) -> Result<Vec<ListedFile>> {
    let entries = file_ops::list(storage)?.into_iter();
    let classify = |entry: DirectoryEntry| {
        let kind = names::parse(&entry.name);
        ListedFile { name: entry.name, kind, is_file: entry.is_file }
    };
    let mut files: Vec<ListedFile> = entries.map(classify).collect();
    files.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    // On Windows, the storage lists such a file under its original name.
    for ListedFile { name, .. } in files.iter().filter(|file| file.kind == FileKind::Temporary) {
        if let Some(original) = name.strip_suffix(REPLACED_SUFFIX)
            && !files.iter().any(|file| file.name == original)
        {
            return Err(Error::Invalid(format!(
                "a writer on Windows was interrupted while it replaced {original} in {}; rename {name} to \
                 {original} and try again",
                storage.name()
            )));
        }
    }
    Ok(files)
}

/// Returns `true` if `names` includes `ORIGIN.tmp` but not `ORIGIN`, which marks an incomplete snapshot.
pub(crate) fn is_incomplete_snapshot<'a>(names: impl Iterator<Item = &'a str>) -> bool {
    let mut has_marker = false;
    let mut has_origin = false;
    for name in names {
        has_marker |= name.strip_suffix(TEMP_SUFFIX) == Some(names::ORIGIN);
        has_origin |= name == names::ORIGIN;
    }
    has_marker && !has_origin
}

/// Returns the error for an entry that is named like a log file but is not a regular file.
pub(crate) fn not_a_file(name: &str) -> Error {
    Error::corrupt(name, 0, "a regular file", "a directory, link or special file")
}

impl DirectoryListing {
    /// Lists the directory. Fails if [`list_files`] does, or if a log file is not a regular file.
    pub(crate) fn read(storage: &dyn Storage) -> Result<DirectoryListing> {
        Self::new(list_files(storage)?)
    }

    pub(crate) fn new(files: Vec<ListedFile>) -> Result<DirectoryListing> {
        let mut listing = DirectoryListing::default();
        for ListedFile { name, kind, is_file } in files {
            if !is_file && kind != FileKind::Foreign {
                return Err(not_a_file(&name));
            }
            match kind {
                FileKind::Segment(base) => listing.segments.push(base),
                FileKind::Index(base) => listing.indexes.push(base),
                FileKind::Checkpoint => listing.checkpoints.push(name),
                FileKind::Temporary => listing.temporary.push(name),
                FileKind::Spare => listing.spare = true,
                FileKind::Recycled => listing.recycled.push(name),
                FileKind::Quarantined => listing.quarantined.push(name),
                FileKind::Origin => listing.origin = true,
                FileKind::Foreign => listing.foreign.push(name),
                FileKind::Lock | FileKind::Reserve | FileKind::Ages | FileKind::Witness => {}
            }
        }
        Ok(listing)
    }

    /// Returns `true` if the segment at `base` is absent although later segments exist.
    pub(crate) fn is_missing(&self, base: u64) -> bool {
        self.segments.binary_search(&base).is_err() && self.segments.last().is_some_and(|last| *last > base)
    }

    /// Returns the segments before `scan_base`, excluding freed ones.
    pub(crate) fn sealed_before(
        &self,
        context: &Arc<LogContext>,
        state: &ControlState,
        scan_base: u64,
    ) -> Vec<Arc<Segment>> {
        let bases = self.segments.iter().copied().take_while(|base| *base < scan_base);
        let bases: Vec<u64> = bases.filter(|base| !state.is_freed(*base)).collect();
        let ends = bases.iter().skip(1).copied().chain([scan_base]);
        let sealed = |(base, next): (&u64, u64)| {
            Arc::new(Segment::sealed(context, *base, state.segment_end(*base, next)))
        };
        bases.iter().zip(ends).map(sealed).collect()
    }

    /// Moves freed segments out of `segments`. Fails if one of them still has a live record.
    pub(crate) fn exclude_freed(&mut self, files: LogFiles<'_>, state: &ControlState) -> Result<()> {
        let segments = std::mem::take(&mut self.segments);
        (self.freed, self.segments) = segments.into_iter().partition(|base| state.is_freed(*base));
        for base in std::mem::take(&mut self.freed) {
            match inspect_freed_segment(files, base, state)? {
                FreedContents::Purged => self.freed.push(base),
                FreedContents::Unknown => self.unreadable_freed.push(base),
                FreedContents::Live { stream, seq, position } => {
                    return Err(not_freed_error(base, stream, seq, position));
                }
            }
        }
        Ok(())
    }

    /// Moves superseded segments out of `segments` and returns the ranges that supersede them.
    pub(crate) fn exclude_superseded(
        &mut self,
        files: LogFiles<'_>,
        checkpoint: Option<&Checkpoint>,
        state: &ControlState,
    ) -> Result<CompactedRanges> {
        if matches_checkpoint(&self.segments, checkpoint, state) {
            return Ok(CompactedRanges::default());
        }
        let compacted = CompactedRanges::read(files, &self.segments)?;
        self.superseded.extend(self.segments.extract_if(.., |base| compacted.supersedes(*base, state)));
        Ok(compacted)
    }

    /// Returns the names of the files that hold records but are not part of the log.
    pub(crate) fn obsolete_segments(&self) -> impl Iterator<Item = String> {
        let is_segment =
            |name: &&String| matches!(names::parse(name.trim_end_matches(TEMP_SUFFIX)), FileKind::Segment(_));
        let bases = self.freed.iter().chain(&self.superseded);
        bases.map(|base| names::segment(*base)).chain(self.temporary.iter().filter(is_segment).cloned())
    }

    /// Returns `true` if nothing has ever been appended to the log.
    pub(crate) fn is_new(&self) -> bool {
        self.segments.is_empty() && self.checkpoints.is_empty()
    }

    /// Checks that the checkpoint lists every segment that precedes it.
    pub(crate) fn check_no_unlisted(&self, checkpoint: &Checkpoint) -> Result<()> {
        let listed_bases: Vec<u64> = checkpoint.segments().collect();
        let bases = self.segments.iter().take_while(|base| **base < checkpoint.header.scan_base);
        match bases.into_iter().find(|base| listed_bases.binary_search(base).is_err()) {
            None => Ok(()),
            Some(unlisted) => Err(Error::corrupt(
                names::segment(*unlisted),
                0,
                "a segment that is listed in the checkpoint",
                "an unlisted segment that may have been copied or renamed; move it out of the directory, \
                 or run a repair if it belongs to this log",
            )),
        }
    }

    /// Checks that each of the given segments exists, unless it was freed or merged into one of `compacted`.
    pub(crate) fn check_complete(
        &self,
        bases: impl Iterator<Item = u64>,
        compacted: &CompactedRanges,
        state: &ControlState,
    ) -> Result<()> {
        self.check_present(bases.filter(|base| !state.is_freed(*base) && !compacted.supersedes(*base, state)))
    }

    /// Checks that all the given segments exist.
    pub(crate) fn check_present(&self, bases: impl Iterator<Item = u64>) -> Result<()> {
        for base in bases {
            if self.segments.binary_search(&base).is_err() {
                return Err(Error::corrupt(
                    names::segment(base),
                    0,
                    "a segment that is listed in the checkpoint",
                    "no such file; restore it, or run a repair to continue without its records",
                ));
            }
        }
        Ok(())
    }
}

/// The contents of a segment that is marked as freed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FreedContents {
    /// All records are purged.
    Purged,
    /// A record is still live, so the segment should not have been freed.
    Live { stream: StreamId, seq: u64, position: u64 },
    /// The file is partly unreadable, or its header does not match its name or the log.
    Unknown,
}

/// Scans the frame headers of the freed segment at `base` for live records.
fn inspect_freed_segment(files: LogFiles<'_>, base: u64, state: &ControlState) -> Result<FreedContents> {
    let name = names::segment(base);
    let Some(file) = file_ops::find(files.storage, &name)? else { return Ok(FreedContents::Purged) };
    let header = match read_header(file.as_ref(), &name).map_err(|error| files.bad_blocks.classify(error)) {
        Ok(header) if (header.log_id, header.base) == (files.log_id(header.log_id), base) => header,
        Ok(_) | Err(Error::Corrupt(_)) => return Ok(FreedContents::Unknown),
        Err(error) => return Err(error),
    };
    // Frames beyond the freed range were copied to a later segment.
    let end = state.freed_range_at(base).map_or(base, |(_, end)| end);
    let mut scanner = Scanner::new(file.as_ref(), &name, header.salt, files.bad_blocks)?;
    let mut expected_seq = base;
    let mut position = DATA_START;
    let mut is_contiguous = true;
    while expected_seq < end {
        let next = scanner
            .next_header(position, |frame| frame.first_seq >= expected_seq && frame.first_seq < end)?;
        let Some((frame_position, frame)) = next else { break };
        is_contiguous &= frame_position == position && (frame.first_seq == expected_seq || header.rewritten);
        let stream = frame.stream;
        let seq = frame.next_seq() - 1;
        if frame.kind == Kind::Batch
            && state.live_ranges(&stream).overlaps(frame.first_log_offset, Point::end_of(&frame))
        {
            return Ok(FreedContents::Live { stream, seq, position: frame_position });
        }
        expected_seq = frame.next_seq();
        position = frame_position + frame.frame_bytes();
    }
    // After an interrupted merge, a compacted file overlaps the following segments.
    let overlaps_next =
        header.compacted && scanner.header_at(position)?.is_ok_and(|frame| frame.first_seq >= end);
    let is_torn =
        expected_seq < end && !overlaps_next && scanner.torn_tail_bytes(position, expected_seq, &header)? > 0;
    Ok(if is_contiguous && !is_torn { FreedContents::Purged } else { FreedContents::Unknown })
}

/// Returns the error for a segment that is marked as freed but has a live record.
fn not_freed_error(base: u64, stream: StreamId, seq: u64, position: u64) -> Error {
    let seq = SeqId(seq);
    let expected = "only purged records in a segment that is marked as freed";
    let found = format!(
        "SeqId {seq} of stream {stream}, which is not purged; restore a backup, or run a repair to \
         continue without the segment"
    );
    Error::corrupt(names::segment(base), position, expected, found)
}

/// The half-open SeqId ranges covered by compacted segments.
#[derive(Debug, Default)]
pub(crate) struct CompactedRanges(Vec<(u64, u64)>);

impl CompactedRanges {
    /// Reads the ranges from the headers of the given segments, ignoring corrupt headers.
    pub(crate) fn read(files: LogFiles<'_>, bases: &[u64]) -> Result<CompactedRanges> {
        let mut ranges = CompactedRanges::default();
        for base in bases {
            let name = names::segment(*base);
            let Some(file) = file_ops::find(files.storage, &name)? else { continue };
            match read_header(file.as_ref(), &name).map_err(|error| files.bad_blocks.classify(error)) {
                Ok(header) if (header.log_id, header.base) == (files.log_id(header.log_id), *base) => {
                    ranges.add(files.storage, &header);
                }
                Ok(_) | Err(Error::Corrupt(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(ranges)
    }

    /// Adds the range of a segment if it is compacted.
    ///
    /// The segments in that range will be deleted, so it extends only as far as both copies of the header agree.
    /// A second copy that cannot be read is ignored.
    pub(crate) fn add(&mut self, storage: &dyn Storage, header: &SegmentHeader) {
        if header.compacted {
            let name = names::segment(header.base);
            let footer = file_ops::open(storage, &name).and_then(|file| read_footer(file.as_ref(), &name));
            let end = match footer {
                Ok(Some(footer)) if footer.salt == header.salt => footer.end.min(header.end),
                _ => header.end,
            };
            self.0.push((header.base, end));
        }
    }

    /// Returns `true` if an earlier compacted segment, which has not been freed, has all the live records of the
    /// segment at `base`.
    pub(crate) fn supersedes(&self, base: u64, state: &ControlState) -> bool {
        // The segment may itself have been merged with later ones, so its entire range must be covered.
        let compacted_end = self.0.iter().find(|range| range.0 == base).map(|range| range.1);
        let covers = |(first, last): &(u64, u64)| {
            *first < base && compacted_end.map_or(base < *last, |end| end <= *last)
        };
        self.0.iter().any(|range| covers(range) && !state.is_freed(range.0))
    }
}

/// Returns `true` if `bases` and the checkpoint agree on the live segments that precede the checkpoint.
pub(crate) fn matches_checkpoint(
    bases: &[u64],
    checkpoint: Option<&Checkpoint>,
    state: &ControlState,
) -> bool {
    let Some(checkpoint) = checkpoint else { return false };
    let is_relevant = |base: &u64| *base < checkpoint.header.scan_base && !state.is_freed(*base);
    bases.iter().copied().filter(is_relevant).eq(checkpoint.segments().filter(is_relevant))
}
