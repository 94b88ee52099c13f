//! What lies in a log's directory, before anything is touched.

use std::sync::Arc;

use crate::error::{Error, Result};
use crate::format::checkpoint::Checkpoint;
use crate::format::{MAX_BODY_BYTES, MIN_SEGMENT_BYTES, SEGMENT_MAGIC};
use crate::log::metadata::control_state::ControlState;
use crate::log::recovery::freed::{self, Remains};
use crate::log::recovery::superseded::{self, Compacted};
use crate::segment::names::{self, Name};
use crate::segment::{LogContext, LogFiles, Segment};
use crate::storage::atomic_file::TEMPORARY;
use crate::storage::lock_file::{self, Origin};
use crate::storage::{DirectoryEntry, Storage, named};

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
    pub(crate) unexplained: Vec<u64>,
    /// Bases of segments of which a compacted one holds all that is left.
    pub(crate) superseded: Vec<u64>,
    pub(crate) indexes: Vec<u64>,
    pub(crate) checkpoints: Vec<String>,
    pub(crate) temporary: Vec<String>,
    pub(crate) spare: bool,
    /// Freed segments that were to be made into the next ones.
    pub(crate) free: Vec<String>,
    pub(crate) aside: Vec<String>,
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
pub(crate) fn files(storage: &dyn Storage) -> Result<Vec<ListedFile>> {
    let entries = storage.list().map_err(|e| Error::io("list", storage.name(), e))?.into_iter();
    let listed = |entry: DirectoryEntry| {
        let kind = names::parse(&entry.name);
        ListedFile { name: entry.name, kind, is_file: entry.is_file }
    };
    let mut files: Vec<ListedFile> = entries.map(listed).collect();
    files.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    if is_unfinished(files.iter().map(|file| file.name.as_str())) {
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
pub(crate) fn is_unfinished<'a>(names: impl Iterator<Item = &'a str>) -> bool {
    let (mut begun, mut whole) = (false, false);
    for name in names {
        begun |= name.strip_suffix(TEMPORARY) == Some(names::ORIGIN);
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
                match lock_file::origin_in(storage).map_err(|e| Error::io("read", &file.name, e))? {
                    Origin::Log => return Ok(()),
                    Origin::Unclear => true,
                    Origin::Foreign => false,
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
    let Some(file) = named::find(storage, names::SPARE)? else { return Ok(true) };
    let size = named::size(file.as_ref(), names::SPARE)?;
    if !(MIN_SEGMENT_BYTES..=MAX_FIRST_SEGMENT_BYTES).contains(&size) {
        return Ok(false);
    }
    let mut magic = [0; SEGMENT_MAGIC.len()];
    named::read(file.as_ref(), names::SPARE, &mut magic, 0)?;
    if magic == SEGMENT_MAGIC {
        return Ok(true);
    }
    let mut zeros = magic.iter().zip(SEGMENT_MAGIC).all(|(found, ours)| *found == ours || *found == 0);
    named::read_through(file.as_ref(), names::SPARE, magic.len() as u64, size, |bytes, _| {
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
    /// As [`files`], and corruption if something that is not a file has the name of one.
    pub(crate) fn of(storage: &dyn Storage) -> Result<DirectoryListing> {
        let mut listing = DirectoryListing::default();
        for ListedFile { name, kind, is_file } in files(storage)? {
            if !is_file && kind != Name::Foreign {
                return Err(not_a_file(&name));
            }
            match kind {
                Name::Segment(base) => listing.segments.push(base),
                Name::Index(base) => listing.indexes.push(base),
                Name::Checkpoint => listing.checkpoints.push(name),
                Name::Temporary => listing.temporary.push(name),
                Name::Spare => listing.spare = true,
                Name::Free => listing.free.push(name),
                Name::Aside => listing.aside.push(name),
                Name::Origin => listing.origin = true,
                Name::Foreign => listing.foreign.push(name),
                Name::Lock | Name::Reserve => {}
            }
        }
        Ok(listing)
    }

    /// Segment `base` is not there, and later ones are.
    pub(crate) fn lacks(&self, base: u64) -> bool {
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
            Arc::new(Segment::sealed(context, *base, registry.end_of(*base, next)))
        };
        below.iter().zip(ends).map(sealed).collect()
    }

    /// Segments that `state` calls freed are no part of the log. One with a record that is not purged was not.
    pub(crate) fn set_freed_apart(&mut self, files: LogFiles<'_>, state: &ControlState) -> Result<()> {
        let segments = std::mem::take(&mut self.segments);
        (self.freed, self.segments) = segments.into_iter().partition(|base| state.is_freed(*base));
        for base in std::mem::take(&mut self.freed) {
            match freed::remains(files, base, state)? {
                Remains::Purged => self.freed.push(base),
                Remains::Unknown => self.unexplained.push(base),
                Remains::Live { stream, seq, position } => {
                    return Err(freed::not_freed(base, stream, seq, position));
                }
            }
        }
        Ok(())
    }

    /// Segments of which a compacted one holds all that is left are no part of the log.
    pub(crate) fn set_superseded_apart(
        &mut self,
        files: LogFiles<'_>,
        checkpoint: Option<&Checkpoint>,
        state: &ControlState,
    ) -> Result<Compacted> {
        if superseded::agree(&self.segments, checkpoint, state) {
            return Ok(Compacted::default());
        }
        let compacted = Compacted::read(files, &self.segments)?;
        self.superseded.extend(self.segments.extract_if(.., |base| compacted.supersede(*base, state)));
        Ok(compacted)
    }

    /// Nothing was ever appended here.
    pub(crate) fn is_new(&self) -> bool {
        self.segments.is_empty() && self.checkpoints.is_empty()
    }

    /// Segments below the checkpoint that it does not know: copied here, or renamed.
    pub(crate) fn check_known(&self, checkpoint: &Checkpoint) -> Result<()> {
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
