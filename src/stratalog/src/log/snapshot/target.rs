//! The directory that a copy goes to: what may be there, and how the copy gets its name.

use std::ffi::OsStr;
use std::path::Path;

use crate::error::{Error, Result};
use crate::format::origin::OriginFile;
use crate::log::Log;
use crate::log::recovery::listing::is_incomplete_snapshot;
use crate::log::snapshot::{self, SnapshotOptions};
use crate::segment::names::{self, Name};
use crate::storage::atomic_file::temporary;
use crate::storage::{
    DirectoryEntry, DirectoryPath, DiskStorage, LockedDirectory, Permissions, Storage, file_ops,
};

/// What the name of a copy ends with until it is whole.
const PARTIAL: &str = ".partial";

/// The mode of the staging directory until the copy is complete.
const PRIVATE: u32 = 0o700;

/// What a snapshot may go to.
const SNAPSHOT: &str = "no such directory, an empty one, or a snapshot of this log";

/// Where a copy is made.
pub(crate) struct Target {
    place: DirectoryPath,
    filled: LockedDirectory,
    naming: Naming,
    files: Vec<String>,
    /// The owner and mode of the finished directory.
    permissions: Permissions,
}

/// How the copy gets its name.
enum Naming {
    /// It has it: an empty directory is filled. It may be the root of a volume, which nothing can replace.
    Has,
    /// Nothing has the name.
    New(DirectoryPath),
    /// In exchange for the snapshot that has it.
    Exchanged(DirectoryPath, LockedDirectory),
}

/// What a directory holds.
enum Content {
    Nothing,
    /// A copy that was not finished, or is being made.
    Unfinished,
    Copy(OriginFile),
    Other(String),
}

impl Target {
    /// Locks the directory in which `log`, which ends at `last_seq`, will be copied for `path`.
    pub(crate) fn prepare(
        log: &Log,
        last_seq: u64,
        path: &Path,
        options: &SnapshotOptions,
    ) -> Result<Target> {
        let place = DirectoryPath::resolve(path)?;
        check_name(log, &place)?;
        let files = options.files.clone();
        let existing = match place.lock() {
            Err(locked @ Error::Locked { .. }) => {
                // A log is refused for what it is, and not because somebody is at work in it.
                has_snapshot(&DiskStorage::existing(&place.path())?, log, last_seq, options)?;
                return Err(locked);
            }
            existing => existing?,
        };
        let existing_permissions = existing.as_ref().map(LockedDirectory::permissions).transpose()?;
        let (filled, naming) = match existing {
            None => {
                let (beside, filled) = make_beside(&place, &files)?;
                (filled, Naming::New(beside))
            }
            Some(previous) if has_snapshot(&previous.storage, log, last_seq, options)? => {
                check_replaceable(&place, &previous)?;
                let (beside, filled) = make_beside(&place, &files)?;
                (filled, Naming::Exchanged(beside, previous))
            }
            Some(empty) => (empty, Naming::Has),
        };
        let source = log.inner().storage();
        let permissions = match (existing_permissions, source.os_directory()) {
            (Some(existing), _) => existing,
            (None, Some(directory)) => {
                let found =
                    Permissions::from_file(directory).map_err(|e| Error::io("stat", source.name(), e))?;
                // The source may be a write-protected backup, or the world-writable root of a volume.
                found.with_mode((found.mode | PRIVATE) & 0o2775)
            }
            (None, None) => filled.permissions()?.with_mode(PRIVATE),
        };
        if !matches!(naming, Naming::Has) {
            filled.set_permissions(permissions.with_mode(PRIVATE))?;
        }
        let target = Target { place, filled, naming, files, permissions };
        target.init_file_permissions(source, existing_permissions)?;
        Ok(target)
    }

    /// Makes new files no more accessible than those of the source and of the previous snapshot.
    fn init_file_permissions(&self, source: &dyn Storage, existing: Option<Permissions>) -> Result<()> {
        let mut common: Option<Permissions> = None;
        for storage in std::iter::once(source).chain(self.previous()) {
            let entries = list(storage)?.into_iter().filter(|entry| entry.is_file);
            let mut listed: Vec<String> = entries.map(|entry| entry.name).collect();
            listed.retain(|name| {
                matches!(names::parse(name), Name::Segment(_) | Name::Checkpoint) || self.files.contains(name)
            });
            // The oldest segment comes first and determines the owner.
            listed.sort_unstable();
            for name in listed {
                let file = file_ops::find(storage, &name)?;
                let Some(file) = file.as_ref().and_then(|file| file.os_file()) else { continue };
                let found = Permissions::from_file(file).map_err(|e| Error::io("stat", &name, e))?;
                common.get_or_insert(found).mode &= found.mode;
            }
        }
        let Some(common) = common else { return Ok(()) };
        // A directory that was prepared for a user or group other than root must be usable by them.
        self.filled.init_file_permissions(Permissions {
            uid: existing.map(|directory| directory.uid).filter(|uid| *uid != 0).unwrap_or(common.uid),
            gid: existing.map(|directory| directory.gid).filter(|gid| *gid != 0).unwrap_or(common.gid),
            mode: (common.mode | 0o600) & 0o777,
        });
        Ok(())
    }

    pub(crate) fn storage(&self) -> &dyn Storage {
        &self.filled.storage
    }

    /// The snapshot that will be replaced.
    pub(crate) fn previous(&self) -> Option<&dyn Storage> {
        match &self.naming {
            Naming::Exchanged(_, previous) => Some(&previous.storage),
            Naming::Has | Naming::New(_) => None,
        }
    }

    /// Removes the staging directory after a failure, unless it holds files that the next attempt can reuse.
    pub(crate) fn abandon(self) {
        if let Naming::New(beside) | Naming::Exchanged(beside, _) = &self.naming {
            let _ = beside.remove();
        }
    }

    /// The copy is whole and gets its name.
    pub(crate) fn finish(self) -> Result<()> {
        if !matches!(self.naming, Naming::Has) {
            self.filled.set_permissions(self.permissions)?;
        }
        match self.naming {
            Naming::Has => Ok(()),
            Naming::New(beside) => self.place.rename_from(&beside, false),
            Naming::Exchanged(beside, previous) => {
                self.place.rename_from(&beside, true)?;
                // The old snapshot may be write-protected.
                let _ = previous.set_permissions(self.permissions.with_mode(PRIVATE));
                // A failure leaves it to the next snapshot, which begins with its files.
                let _ = remove_all(&previous.storage, &self.files).and_then(|()| beside.remove());
                Ok(())
            }
        }
    }
}

/// Refuses a snapshot that cannot be exchanged atomically. Updating it in place would leave no backup after a crash.
fn check_replaceable(place: &DirectoryPath, previous: &LockedDirectory) -> Result<()> {
    let obstacle = if previous.is_mount_point()? {
        "that is a mount point"
    } else if place.has_read_only_parent() {
        "whose parent directory is not writable"
    } else {
        return Ok(());
    };
    let found = format!("one {obstacle}; use a subdirectory as the target of repeated snapshots");
    Err(occupied(&previous.storage, "a snapshot that can be replaced by renaming it", found))
}

/// Refuses a directory that the log would take for a file of its own.
fn check_name(log: &Log, place: &DirectoryPath) -> Result<()> {
    let path = place.path();
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let own = Path::new(&log.inner().storage().name()).canonicalize();
    let is_there = own.ok().zip(parent.canonicalize().ok()).is_some_and(|(own, parent)| own == parent);
    let name = path.file_name().and_then(OsStr::to_str);
    if !is_there || name.is_none_or(|name| names::parse(name) == Name::Foreign) {
        return Ok(());
    }
    let (expected, found) = ("another name for a directory beside the log's files", "that of one of them");
    Err(Error::InvalidDestination {
        directory: path.display().to_string(),
        expected,
        found: found.to_owned(),
    })
}

/// Whether a directory holds a snapshot that one of `log` may replace. Otherwise it can be filled as it is.
///
/// # Errors
/// `Occupied` if it holds anything else.
fn has_snapshot(storage: &DiskStorage, log: &Log, last_seq: u64, options: &SnapshotOptions) -> Result<bool> {
    let refused = match content(storage, &options.files)? {
        Content::Nothing | Content::Unfinished => return Ok(false),
        Content::Copy(_) if options.create_new => Some("a copy of a log".to_owned()),
        Content::Copy(copy) => not_replaced(log, last_seq, &copy),
        Content::Other(found) => Some(found),
    };
    let expected = if options.create_new { "no such directory or an empty one" } else { SNAPSHOT };
    refused.map_or(Ok(true), |found| Err(occupied(storage, expected, found)))
}

/// The directory in which a copy is made that has another one's name, or none, until it is whole.
fn make_beside(place: &DirectoryPath, files: &[String]) -> Result<(DirectoryPath, LockedDirectory)> {
    let beside = place.with_suffix(PARTIAL);
    let made = beside.create_and_lock()?;
    match content(&made.storage, files)? {
        // It was replaced, and the call was cut off before it was removed.
        Content::Copy(copy) if !copy.is_written_to() => {}
        found => check_free(&made.storage, found)?,
    }
    Ok((beside, made))
}

/// Refuses to fill a storage that has this content.
fn check_free(storage: &dyn Storage, content: Content) -> Result<()> {
    let found = match content {
        Content::Nothing | Content::Unfinished => return Ok(()),
        Content::Copy(_) => "a copy of a log".to_owned(),
        Content::Other(found) => found,
    };
    Err(occupied(storage, "nothing, or an unfinished snapshot", found))
}

/// Refuses to fill a storage that holds anything but an unfinished copy.
pub(crate) fn check_empty(storage: &dyn Storage) -> Result<()> {
    check_free(storage, content(storage, &[])?)
}

/// Returns whether the storage holds no files from an earlier attempt.
pub(crate) fn is_empty(storage: &dyn Storage) -> Result<bool> {
    Ok(list(storage)?.iter().all(|entry| !entry.is_file))
}

fn occupied(storage: &dyn Storage, expected: &'static str, found: String) -> Error {
    Error::InvalidDestination { directory: storage.name(), expected, found }
}

/// Why a snapshot must stay: `log` does not have all that is in it.
fn not_replaced(log: &Log, last: u64, copy: &OriginFile) -> Option<String> {
    let id = log.id().unwrap_or_default();
    let is_of = |id, upto| copy.source == id && copy.last_seq <= upto;
    let covered = is_of(id, last) || log.origin().is_some_and(|origin| is_of(origin.log_id, origin.seq_id.0));
    if copy.is_written_to() {
        Some("a copy that was opened for writing since, and is a log of its own".to_owned())
    } else if covered || copy.last_seq == 0 {
        None
    } else {
        let (source, seq) = (copy.source, copy.last_seq);
        Some(format!("a snapshot of log {source} up to SeqId {seq}, and this is log {id} up to SeqId {last}"))
    }
}

fn list(storage: &dyn Storage) -> Result<Vec<DirectoryEntry>> {
    storage.list().map_err(|e| Error::io("list", storage.name(), e))
}

fn content(storage: &dyn Storage, files: &[String]) -> Result<Content> {
    let mut entries = list(storage)?;
    entries.retain(|entry| entry.name != names::LOST_AND_FOUND);
    let Some(first) = entries.first() else { return Ok(Content::Nothing) };
    let named = |name: &str| entries.iter().any(|entry| entry.name == name);
    let is_copy = named(names::ORIGIN) || named(&temporary(names::ORIGIN));
    let is_log =
        entries.iter().any(|entry| matches!(names::parse(&entry.name), Name::Segment(_) | Name::Checkpoint));
    if is_log && !is_copy {
        return Ok(Content::Other("a log".to_owned()));
    }
    let is_part = |entry: &DirectoryEntry| is_copy && entry.is_file && is_ours(&entry.name, files);
    if let Some(foreign) = entries.iter().find(|entry| !is_part(entry)) {
        return Ok(Content::Other(format!("{:?}", foreign.name)));
    }
    if is_incomplete_snapshot(entries.iter().map(|entry| entry.name.as_str())) {
        return Ok(Content::Unfinished);
    }
    Ok(match snapshot::read_origin(storage) {
        Ok(Some(copy)) => Content::Copy(copy),
        Ok(None) => Content::Other(format!("{:?}", first.name)),
        Err(error) => Content::Other(error.to_string()),
    })
}

fn is_ours(name: &str, files: &[String]) -> bool {
    names::parse(name) != Name::Foreign || files.iter().any(|file| file == name)
}

/// Removes the log's files that are no part of a copy with these segments.
pub(crate) fn remove_unlisted(storage: &dyn Storage, segments: &[u64]) -> Result<()> {
    for name in list(storage)?.into_iter().filter(|entry| entry.is_file).map(|entry| entry.name) {
        let is_part = match names::parse(&name) {
            Name::Segment(base) | Name::Index(base) => segments.binary_search(&base).is_ok(),
            Name::Checkpoint | Name::Foreign => true,
            _ => name == temporary(names::ORIGIN),
        };
        if !is_part {
            file_ops::remove(storage, &name)?;
        }
    }
    Ok(())
}

/// Returns the total size of the files in bytes.
pub(crate) fn size(storage: &dyn Storage) -> Result<u64> {
    let files = list(storage)?.into_iter().filter(|entry| entry.is_file);
    files.map(|entry| file_ops::size(file_ops::open(storage, &entry.name)?.as_ref(), &entry.name)).sum()
}

/// Removes a copy: from the first moment on it is an unfinished one. What came to it since stays.
pub(crate) fn remove_all(storage: &dyn Storage, files: &[String]) -> Result<()> {
    snapshot::mark_incomplete(storage)?;
    let last = temporary(names::ORIGIN);
    for DirectoryEntry { name, .. } in list(storage)? {
        if name != last && is_ours(&name, files) {
            file_ops::remove(storage, &name)?;
        }
    }
    // Files that survived a power cut without the marker would be mistaken for a log.
    file_ops::sync_directory(storage)?;
    file_ops::remove(storage, &last)
}
