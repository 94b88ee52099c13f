//! What lies in a log's directory, before anything is touched.
//!
//! Files of segments that are said to be freed. A crash leaves them between the record that says so and the
//! removal. An open removes them, but nothing that it cannot explain.
//!
//! Segments of which a compacted one holds all that is left.
//!
//! A compaction may write several neighbours into one segment, under the name of the first. Then it removes the
//! others. A crash in between leaves any of them:
//!
//! | left are | then |
//! |---|---|
//! | all that the checkpoint names | each of them counts: a segment ends where the next one begins, and both hold the same records |
//! | others | none of those in the compacted one's range counts, and an open for writing removes them |
//!
//! The same holds without a checkpoint.

use std::sync::Arc;

use crate::error::{Error, Result};
use crate::format::checkpoint::Checkpoint;
use crate::format::control::Point;
use crate::format::frame::Kind;
use crate::format::segment_header::SegmentHeader;
use crate::format::{DATA_START, MAX_BODY_BYTES, MIN_SEGMENT_BYTES, SEGMENT_MAGIC};
use crate::ids::{SeqId, StreamId};
use crate::log::metadata::control_state::ControlState;
use crate::segment::names::{self, Name};
use crate::segment::scan::{Scanner, read_header};
use crate::segment::{LogContext, LogFiles, Segment};
use crate::storage::atomic_file::TEMP_SUFFIX;
use crate::storage::lock_file::{self, Creator};
use crate::storage::{DirectoryEntry, Storage, file_ops};

/// A log's first segment is small, or as large as its first batch needs.
const MAX_FIRST_SEGMENT_BYTES: u64 = 2 * MAX_BODY_BYTES as u64;

/// The files of a log, by what their names say.
#[derive(Debug, Default)]
pub(crate) struct DirectoryListing {
    /// Bases of the segments, ascending.
    pub(crate) segments: Vec<u64>,
    /// Bases of segments that were freed, and whose files are still there.
    pub(crate) freed: Vec<u64>,
    /// Those of them of which not all can be read.
    pub(crate) unreadable_freed: Vec<u64>,
    /// Bases of segments of which a compacted one holds all that is left.
    pub(crate) superseded: Vec<u64>,
    pub(crate) indexes: Vec<u64>,
    pub(crate) checkpoints: Vec<String>,
    pub(crate) temporary: Vec<String>,
    pub(crate) spare: bool,
    /// Freed segments that were to be made into the next ones.
    pub(crate) recycled: Vec<String>,
    pub(crate) quarantined: Vec<String>,
    /// It is a copy of a log.
    pub(crate) origin: bool,
    pub(crate) foreign: Vec<String>,
}

/// One name in the directory, and what it stands for.
#[derive(Debug, Clone)]
pub(crate) struct ListedFile {
    pub(crate) name: String,
    pub(crate) kind: Name,
    /// False for directories, links and special files.
    pub(crate) is_file: bool,
}

/// Everything in the directory, sorted by name, right or wrong.
///
/// # Errors
/// `NotALog` if there are files and nothing says that they are a log's, and for a copy that is not whole.
pub(crate) fn list_files(storage: &dyn Storage) -> Result<Vec<ListedFile>> {
    let entries = storage.list().map_err(|e| Error::io("list", storage.name(), e))?.into_iter();
    let listed = |entry: DirectoryEntry| {
        let kind = names::parse(&entry.name);
        ListedFile { name: entry.name, kind, is_file: entry.is_file }
    };
    let mut files: Vec<ListedFile> = entries.map(listed).collect();
    files.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    if is_incomplete_snapshot(files.iter().map(|file| file.name.as_str())) {
        let found = "an unfinished copy of a log: take the snapshot again, or restore again, or remove it";
        return Err(Error::NotALog { directory: storage.name(), found: found.into() });
    }
    if !files.iter().any(|file| matches!(file.kind, Name::Segment(_) | Name::Checkpoint)) {
        check_new(storage, &files)?;
    }
    Ok(files)
}

/// Whether these are the names in a copy that is being made, or that was not finished. What says of which log it is
/// gets its name last.
pub(crate) fn is_incomplete_snapshot<'a>(names: impl Iterator<Item = &'a str>) -> bool {
    let (mut begun, mut whole) = (false, false);
    for name in names {
        begun |= name.strip_suffix(TEMP_SUFFIX) == Some(names::ORIGIN);
        whole |= name == names::ORIGIN;
    }
    begun && !whole
}

/// Without a segment or checkpoint, the lock file says that it is a log: it is durable before any other file of
/// a new one. A storage may have none; a spare then says so by its content.
fn check_new(storage: &dyn Storage, files: &[ListedFile]) -> Result<()> {
    let mut theirs = None;
    for file in files {
        let ours = match file.kind {
            Name::Lock if file.is_file => {
                match lock_file::read_creator(storage).map_err(|e| Error::io("read", &file.name, e))? {
                    Creator::Log => return Ok(()),
                    Creator::Unknown => true,
                    Creator::Foreign => false,
                }
            }
            Name::Spare if file.is_file && is_a_spare(storage)? => return Ok(()),
            Name::Foreign => file.name == names::LOST_AND_FOUND,
            Name::Spare => false,
            _ => file.is_file,
        };
        if !ours {
            theirs.get_or_insert(file);
        }
    }
    match theirs {
        None => Ok(()),
        Some(file) => Err(Error::NotALog { directory: storage.name(), found: format!("{:?}", file.name) }),
    }
}

/// Whether the file called spare is one: it begins as a segment does, or with a part of that, and zeros follow.
/// Nothing of worth is in it.
fn is_a_spare(storage: &dyn Storage) -> Result<bool> {
    // Its writer may have made a segment of it since it was listed.
    let Some(file) = file_ops::find(storage, names::SPARE)? else { return Ok(true) };
    let size = file_ops::size(file.as_ref(), names::SPARE)?;
    if !(MIN_SEGMENT_BYTES..=MAX_FIRST_SEGMENT_BYTES).contains(&size) {
        return Ok(false);
    }
    let mut magic = [0; SEGMENT_MAGIC.len()];
    file_ops::read(file.as_ref(), names::SPARE, &mut magic, 0)?;
    if magic == SEGMENT_MAGIC {
        return Ok(true);
    }
    let mut zeros = magic.iter().zip(SEGMENT_MAGIC).all(|(found, ours)| *found == ours || *found == 0);
    file_ops::read_chunks(file.as_ref(), names::SPARE, magic.len() as u64, size, |bytes, _| {
        zeros &= bytes.iter().all(|byte| *byte == 0);
        Ok(())
    })?;
    Ok(zeros)
}

/// Something that is not a file has the name of one of the log's.
pub(crate) fn not_a_file(name: &str) -> Error {
    Error::corrupt(name, 0, "a regular file", "a directory, link or special file")
}

impl DirectoryListing {
    /// # Errors
    /// As [`list_files`], and corruption if something that is not a file has the name of one.
    pub(crate) fn read(storage: &dyn Storage) -> Result<DirectoryListing> {
        let mut listing = DirectoryListing::default();
        for ListedFile { name, kind, is_file } in list_files(storage)? {
            if !is_file && kind != Name::Foreign {
                return Err(not_a_file(&name));
            }
            match kind {
                Name::Segment(base) => listing.segments.push(base),
                Name::Index(base) => listing.indexes.push(base),
                Name::Checkpoint => listing.checkpoints.push(name),
                Name::Temporary => listing.temporary.push(name),
                Name::Spare => listing.spare = true,
                Name::Free => listing.recycled.push(name),
                Name::Quarantined => listing.quarantined.push(name),
                Name::Origin => listing.origin = true,
                Name::Foreign => listing.foreign.push(name),
                Name::Lock | Name::Reserve => {}
            }
        }
        Ok(listing)
    }

    /// Segment `base` is not there, and later ones are.
    pub(crate) fn is_missing(&self, base: u64) -> bool {
        self.segments.binary_search(&base).is_err() && self.segments.last().is_some_and(|last| *last > base)
    }

    /// The segments before `scan_base`, in which a scan begins.
    pub(crate) fn sealed_before(
        &self,
        context: &Arc<LogContext>,
        registry: &ControlState,
        scan_base: u64,
    ) -> Vec<Arc<Segment>> {
        let below = self.segments.iter().copied().take_while(|base| *base < scan_base);
        let below: Vec<u64> = below.filter(|base| !registry.is_freed(*base)).collect();
        let ends = below.iter().skip(1).copied().chain([scan_base]);
        let sealed = |(base, next): (&u64, u64)| {
            Arc::new(Segment::sealed(context, *base, registry.segment_end(*base, next)))
        };
        below.iter().zip(ends).map(sealed).collect()
    }

    /// Segments that `state` calls freed are no part of the log. One with a record that is not purged was not.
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

    /// Segments of which a compacted one holds all that is left are no part of the log.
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

    /// Nothing was ever appended here.
    pub(crate) fn is_new(&self) -> bool {
        self.segments.is_empty() && self.checkpoints.is_empty()
    }

    /// Segments below the checkpoint that it does not know: copied here, or renamed.
    pub(crate) fn check_no_strays(&self, checkpoint: &Checkpoint) -> Result<()> {
        let known: Vec<u64> = checkpoint.segments().collect();
        let below = self.segments.iter().take_while(|base| **base < checkpoint.head.scan_base);
        match below.into_iter().find(|base| known.binary_search(base).is_err()) {
            None => Ok(()),
            Some(stray) => Err(Error::corrupt(
                names::segment(*stray),
                0,
                "only segments that the checkpoint names below its own",
                "one that it does not name; was the file copied or renamed? Move it away, or run a repair if it \
                 belongs here",
            )),
        }
    }

    /// Segments that a checkpoint knows and that are not there.
    pub(crate) fn check_present(&self, bases: impl Iterator<Item = u64>) -> Result<()> {
        for base in bases {
            if self.segments.binary_search(&base).is_err() {
                return Err(Error::corrupt(
                    names::segment(base),
                    0,
                    "this segment, which the checkpoint names",
                    "no such file; restore it, or run a repair to go on without its records",
                ));
            }
        }
        Ok(())
    }
}

/// What is left in such a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FreedContents {
    /// Nothing that any stream still has.
    Purged,
    /// A record that a stream still has: it was not freed.
    Live { stream: StreamId, seq: u64, position: u64 },
    /// It is not the segment that its name says, or not all of it can be read.
    Unknown,
}

/// Reads the headers of the frames in segment `base`, which `state` calls freed.
pub(crate) fn inspect_freed_segment(
    files: LogFiles<'_>,
    base: u64,
    state: &ControlState,
) -> Result<FreedContents> {
    let name = names::segment(base);
    let Some(file) = file_ops::find(files.storage, &name)? else { return Ok(FreedContents::Purged) };
    let header = match read_header(file.as_ref(), &name) {
        Ok(header) if (header.log_id, header.base) == (files.log_id(header.log_id), base) => header,
        Ok(_) | Err(Error::Corrupt(_)) => return Ok(FreedContents::Unknown),
        Err(error) => return Err(error),
    };
    // What stands after the end was written again elsewhere.
    let end = state.freed_range_at(base).map_or(base, |(_, end)| end);
    let mut scanner = Scanner::new(file.as_ref(), &name, header.salt)?;
    let (mut due, mut position, mut whole) = (base, DATA_START, true);
    while due < end {
        let next = scanner.next_head(position, |head| head.first_seq >= due && head.first_seq < end)?;
        let Some((at, head)) = next else { break };
        whole &= at == position && (head.first_seq == due || header.rewritten);
        let (stream, seq) = (head.stream, head.next_seq() - 1);
        if head.kind == Kind::Batch
            && state.live_ranges(&stream).overlaps(head.first_log_offset, Point::end_of(&head))
        {
            return Ok(FreedContents::Live { stream, seq, position: at });
        }
        (due, position) = (head.next_seq(), at + head.frame_bytes());
    }
    // A compacted one may go on with what the next segments hold.
    let goes_on = header.compacted && scanner.head_at(position)?.is_ok_and(|head| head.first_seq >= end);
    let cut = due < end && !goes_on && scanner.torn_tail_bytes(position, due, &header)? > 0;
    Ok(if whole && !cut { FreedContents::Purged } else { FreedContents::Unknown })
}

/// The error of a live segment that is said to be freed.
pub(crate) fn not_freed_error(base: u64, stream: StreamId, seq: u64, position: u64) -> Error {
    let seq = SeqId(seq);
    let expected = "a segment of which all is purged, because the log says that it was freed".to_owned();
    let found = format!(
        "SeqId {seq} of stream {stream}, which is not purged; restore the checkpoints from a copy, or run a repair, \
         which keeps the segment"
    );
    Error::corrupt(names::segment(base), position, expected, found)
}

/// The SeqIds of compacted segments: first, and the one after the last.
#[derive(Debug, Default)]
pub(crate) struct CompactedRanges(Vec<(u64, u64)>);

impl CompactedRanges {
    /// Reads the headers of the segments with these bases. A damaged one says nothing.
    pub(crate) fn read(files: LogFiles<'_>, bases: &[u64]) -> Result<CompactedRanges> {
        let mut found = CompactedRanges::default();
        for base in bases {
            let name = names::segment(*base);
            let Some(file) = file_ops::find(files.storage, &name)? else { continue };
            match read_header(file.as_ref(), &name) {
                Ok(header) if (header.log_id, header.base) == (files.log_id(header.log_id), *base) => {
                    found.add(&header);
                }
                Ok(_) | Err(Error::Corrupt(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    pub(crate) fn add(&mut self, header: &SegmentHeader) {
        self.0.extend(header.compacted.then_some((header.base, header.end)));
    }

    /// Whether another one holds all that is left of the segment that begins at `base`. If something between the
    /// two was freed, the other one ended before that.
    pub(crate) fn supersedes(&self, base: u64, state: &ControlState) -> bool {
        // It may have been compacted since, with more of its neighbours.
        let own_end = self.0.iter().find(|own| own.0 == base).map(|own| own.1);
        let holds =
            |(first, last): &(u64, u64)| *first < base && own_end.map_or(base < *last, |end| end <= *last);
        self.0.iter().any(|range| holds(range) && !state.any_freed_in(range.0, base))
    }
}

/// Whether those of the segments `bases` that lie before the checkpoint's own are those that it names.
pub(crate) fn matches_checkpoint(
    bases: &[u64],
    checkpoint: Option<&Checkpoint>,
    state: &ControlState,
) -> bool {
    let Some(checkpoint) = checkpoint else { return false };
    let counts = |base: &u64| *base < checkpoint.head.scan_base && !state.is_freed(*base);
    bases.iter().copied().filter(counts).eq(checkpoint.segments().filter(counts))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::storage::MemoryStorage;

    /// Its writer renames it while a reader opens the log for the first time.
    #[test]
    fn a_spare_that_became_a_segment_since_it_was_listed_was_one() {
        assert!(is_a_spare(&MemoryStorage::new()).unwrap());
    }
}
