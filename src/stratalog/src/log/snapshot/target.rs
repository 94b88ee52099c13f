//! The directory that receives a snapshot or a repaired log, which must be new or empty.

use std::ffi::OsStr;
use std::path::Path;

use crate::error::{Error, Result};
use crate::log::recovery::listing::is_incomplete_snapshot;
use crate::segment::names::{self, FileKind, ORIGIN};
#[cfg(unix)]
use crate::storage::Permissions;
use crate::storage::atomic_file::temporary;
use crate::storage::location::check_is_path;
use crate::storage::{DirectoryEntry, DiskStorage, LockedDirectory, Storage, file_ops};

/// Like [`fill`], for the directory at `path`, which is created if necessary and locked.
pub(crate) fn fill_directory<T>(
    source: &dyn Storage,
    path: &Path,
    copy: impl FnOnce(&dyn Storage) -> Result<T>,
) -> Result<T> {
    let directory = prepare(source, path)?;
    let result = with_permissions_of(source, &directory, || fill(&directory.storage, copy));
    if result.is_err() {
        directory.remove_if_unused();
    }
    result
}

/// Lets `copy` write a log to `storage`, which must be empty and is emptied again if that fails.
pub(crate) fn fill<T>(storage: &dyn Storage, copy: impl FnOnce(&dyn Storage) -> Result<T>) -> Result<T> {
    check_empty(storage)?;
    // Whatever remains is marked as incomplete, and the first error is the one to report.
    copy(storage).inspect_err(|_| _ = remove_all(storage))
}

/// Locks the directory at `path` for a snapshot of `source`, creating it if necessary.
fn prepare(source: &dyn Storage, path: &Path) -> Result<LockedDirectory> {
    check_is_path(path)?;
    // This also removes the trailing dots and spaces that Windows ignores.
    let path = std::path::absolute(path).map_err(|e| Error::io("find", path.display().to_string(), e))?;
    path.ancestors().try_for_each(|path| check_name(source, path))?;
    // Locking adds a file on Windows, and would report a running log only as a lock conflict.
    if path.exists() {
        check_empty(&DiskStorage::existing(&path)?)?;
    }
    let directory = LockedDirectory::create(&path)?;
    check_empty(&directory.storage)?;
    Ok(directory)
}

/// Rejects a destination inside the log's directory whose name is reserved for log files.
fn check_name(source: &dyn Storage, path: &Path) -> Result<()> {
    let Some(parent) = path.parent() else { return Ok(()) };
    let log_directory = Path::new(&source.name()).canonicalize();
    let is_inside_log = log_directory
        .ok()
        .zip(parent.canonicalize().ok())
        .is_some_and(|(log_directory, parent)| log_directory == parent);
    let name = path.file_name().and_then(OsStr::to_str);
    let is_reserved = |name: &str| {
        // Windows ignores the case of names.
        let spellings = [name.to_ascii_lowercase(), name.to_ascii_uppercase()];
        is_snapshot_file(name) || cfg!(windows) && spellings.iter().any(|name| is_snapshot_file(name))
    };
    if !is_inside_log || !name.is_some_and(is_reserved) {
        return Ok(());
    }
    let expected = "another name inside the log's directory";
    let found = "a name reserved for log files";
    Err(Error::InvalidDestination {
        directory: path.display().to_string(),
        expected,
        found: found.to_owned(),
    })
}

/// Returns [`Error::InvalidDestination`] unless `storage` is empty.
fn check_empty(storage: &dyn Storage) -> Result<()> {
    let entries = file_ops::list(storage)?;
    let contents =
        || entries.iter().map(|entry| entry.name.as_str()).filter(|name| *name != names::LOST_AND_FOUND);
    let Some(first) = contents().next() else { return Ok(()) };
    let found = if is_incomplete_snapshot(contents()) {
        "an unfinished copy of a log, which cannot be resumed".to_owned()
    } else if contents().any(|name| name == ORIGIN) {
        "a copy of a log, which is never replaced".to_owned()
    } else if contents().any(|name| matches!(names::parse(name), FileKind::Segment(_) | FileKind::Checkpoint))
    {
        "a log".to_owned()
    } else {
        format!("{first:?}")
    };
    Err(Error::InvalidDestination { directory: storage.name(), expected: "a new or empty directory", found })
}

fn is_snapshot_file(name: &str) -> bool {
    names::parse(name) != FileKind::Foreign
}

/// Deletes the segments that are not among `segments`, because the writer has since freed or merged them.
pub(crate) fn remove_unlisted(storage: &dyn Storage, segments: &[u64]) -> Result<()> {
    for DirectoryEntry { name, .. } in file_ops::list(storage)? {
        if matches!(names::parse(&name), FileKind::Segment(base) if segments.binary_search(&base).is_err()) {
            file_ops::remove(storage, &name)?;
        }
    }
    Ok(())
}

/// Returns the total size of the files in bytes.
pub(crate) fn size(storage: &dyn Storage) -> Result<u64> {
    let files = file_ops::list(storage)?.into_iter().filter(|entry| entry.is_file);
    files.map(|entry| file_ops::size_by_name(storage, &entry.name)).sum()
}

/// Deletes a snapshot that has failed. Unrelated files are left in place.
fn remove_all(storage: &dyn Storage) -> Result<()> {
    let entries = file_ops::list(storage)?;
    let marker = temporary(ORIGIN);
    if entries.iter().any(|entry| entry.name == ORIGIN) {
        file_ops::rename(storage, ORIGIN, &marker)?;
        file_ops::sync_directory(storage)?;
    }
    for DirectoryEntry { name, .. } in entries {
        if name != marker && is_snapshot_file(&name) {
            file_ops::remove(storage, &name)?;
        }
    }
    // Files that survived a power loss without the marker would be mistaken for a log.
    file_ops::sync_directory(storage)?;
    file_ops::remove(storage, &marker)
}

/// Runs `copy`, and gives the files that it creates no more permissions than those of `source` have.
///
/// A new directory gets the owner of the source's, and stays private to that owner.
#[cfg(unix)]
fn with_permissions_of<T>(
    source: &dyn Storage,
    target: &LockedDirectory,
    copy: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let existing = target.permissions()?;
    if let Some(files) = common_permissions(source)? {
        // A directory that was prepared for a user or group other than root must be usable by them.
        let choose = |prepared, inherited| if target.is_new || prepared == 0 { inherited } else { prepared };
        let uid = choose(existing.uid, files.uid);
        let gid = choose(existing.gid, files.gid);
        target.init_file_permissions(Permissions { uid, gid, ..files });
    }
    if target.is_new
        && let Some(directory) = source.os_directory()
    {
        let inherited = Permissions::from_file(directory).map_err(|e| Error::io("stat", source.name(), e))?;
        target.set_permissions(inherited.with_mode(existing.mode))?;
    }
    copy()
}

/// Runs `copy`. Files inherit their access rights from the directory.
#[cfg(windows)]
fn with_permissions_of<T>(
    _source: &dyn Storage,
    _target: &LockedDirectory,
    copy: impl FnOnce() -> Result<T>,
) -> Result<T> {
    copy()
}

/// Returns the owner of the oldest segment and the mode that all segments and checkpoints have in common, made
/// writable for the owner. Returns `None` if there are no such files on disk.
#[cfg(unix)]
fn common_permissions(source: &dyn Storage) -> Result<Option<Permissions>> {
    let entries = file_ops::list(source)?.into_iter().filter(|entry| entry.is_file);
    let mut file_names: Vec<String> = entries.map(|entry| entry.name).collect();
    file_names.retain(|name| matches!(names::parse(name), FileKind::Segment(_) | FileKind::Checkpoint));
    file_names.sort_unstable();
    let mut common: Option<Permissions> = None;
    for name in file_names {
        let file = file_ops::find(source, &name)?;
        let Some(file) = file.as_ref().and_then(|file| file.os_file()) else { continue };
        let permissions = Permissions::from_file(file).map_err(|e| Error::io("stat", &name, e))?;
        common.get_or_insert(permissions).mode &= permissions.mode;
    }
    Ok(common.map(|common| common.with_mode((common.mode | 0o600) & 0o777)))
}
