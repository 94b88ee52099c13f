//! Validates a snapshot's destination directory and moves the finished snapshot into place.

use std::ffi::OsStr;
use std::path::Path;

use crate::error::{Error, Result};
use crate::format::origin::OriginFile;
use crate::log::recovery::listing::is_incomplete_snapshot;
use crate::log::recovery::ownership::is_snapshot_marker;
use crate::log::snapshot::{self, SnapshotSource};
use crate::segment::names::{self, FileKind};
use crate::storage::atomic_file::temporary;
use crate::storage::{
    DirectoryEntry, DirectoryPath, DiskStorage, LockedDirectory, Permissions, Storage, file_ops,
};

/// The suffix of the staging directory.
const STAGING_SUFFIX: &str = ".partial";

/// The mode of the staging directory until the copy is complete.
const PRIVATE_MODE: u32 = 0o700;

/// Describes the valid destinations in error messages.
const VALID_DESTINATIONS: &str = "a new or empty directory, or a snapshot of this log";

/// The destination of a snapshot in progress.
pub(crate) struct Target {
    destination: DirectoryPath,
    /// The directory that the files are written to.
    output: LockedDirectory,
    install: InstallMode,
    /// The owner and mode of the finished directory.
    permissions: Permissions,
}

/// The method by which a finished snapshot reaches its destination.
enum InstallMode {
    /// The destination is empty and is written directly. It may be a mount point, which cannot be replaced.
    InPlace,
    /// The destination does not exist, so the staging directory is renamed to it.
    Rename(DirectoryPath),
    /// The staging directory is atomically exchanged with the previous snapshot.
    Exchange(DirectoryPath, LockedDirectory),
}

/// The existing contents of a directory.
enum Contents {
    Empty,
    /// A snapshot that was interrupted or is still being written.
    Incomplete,
    Snapshot(OriginFile),
    /// Anything else, with a description for error messages.
    Other(String),
}

impl Target {
    /// Validates `path` and locks a directory for a snapshot of `log`, which ends at `last_seq`.
    pub(crate) fn prepare(
        log: SnapshotSource<'_>,
        last_seq: u64,
        path: &Path,
        create_new: bool,
    ) -> Result<Target> {
        let destination = DirectoryPath::resolve(path)?;
        check_name(log.store.storage(), &destination)?;
        let existing = match destination.lock() {
            Err(locked @ Error::Locked { .. }) => {
                // If the directory holds a running log, report that rather than the lock conflict.
                has_snapshot(&DiskStorage::existing(&destination.path())?, log, last_seq, create_new)?;
                return Err(locked);
            }
            existing => existing?,
        };
        let existing_permissions = existing.as_ref().map(LockedDirectory::permissions).transpose()?;
        let (output, install) = match existing {
            None => {
                let (staging, output) = create_staging(&destination)?;
                (output, InstallMode::Rename(staging))
            }
            Some(previous) if has_snapshot(&previous.storage, log, last_seq, create_new)? => {
                check_replaceable(&destination, &previous)?;
                let (staging, output) = create_staging(&destination)?;
                (output, InstallMode::Exchange(staging, previous))
            }
            Some(empty) => (empty, InstallMode::InPlace),
        };
        let source = log.store.storage();
        let permissions = match (existing_permissions, source.os_directory()) {
            (Some(existing), _) => existing,
            (None, Some(directory)) => {
                let permissions =
                    Permissions::from_file(directory).map_err(|e| Error::io("stat", source.name(), e))?;
                // The source may be a write-protected backup, or the world-writable root of a volume.
                permissions.with_mode((permissions.mode | PRIVATE_MODE) & 0o2775)
            }
            (None, None) => output.permissions()?.with_mode(PRIVATE_MODE),
        };
        if !matches!(install, InstallMode::InPlace) {
            output.set_permissions(permissions.with_mode(PRIVATE_MODE))?;
        }
        let target = Target { destination, output, install, permissions };
        target.init_file_permissions(source, existing_permissions)?;
        Ok(target)
    }

    /// Makes new files no more accessible than those of the source and of the previous snapshot.
    fn init_file_permissions(&self, source: &dyn Storage, existing: Option<Permissions>) -> Result<()> {
        let mut common: Option<Permissions> = None;
        for storage in std::iter::once(source).chain(self.previous()) {
            let entries = file_ops::list(storage)?.into_iter().filter(|entry| entry.is_file);
            let mut file_names: Vec<String> = entries.map(|entry| entry.name).collect();
            file_names
                .retain(|name| matches!(names::parse(name), FileKind::Segment(_) | FileKind::Checkpoint));
            // The oldest segment comes first and determines the owner.
            file_names.sort_unstable();
            for name in file_names {
                let file = file_ops::find(storage, &name)?;
                let Some(file) = file.as_ref().and_then(|file| file.os_file()) else { continue };
                let permissions = Permissions::from_file(file).map_err(|e| Error::io("stat", &name, e))?;
                common.get_or_insert(permissions).mode &= permissions.mode;
            }
        }
        let Some(common) = common else { return Ok(()) };
        // A directory that was prepared for a user or group other than root must be usable by them.
        self.output.init_file_permissions(Permissions {
            uid: existing.map(|directory| directory.uid).filter(|uid| *uid != 0).unwrap_or(common.uid),
            gid: existing.map(|directory| directory.gid).filter(|gid| *gid != 0).unwrap_or(common.gid),
            mode: (common.mode | 0o600) & 0o777,
        });
        Ok(())
    }

    pub(crate) fn storage(&self) -> &dyn Storage {
        &self.output.storage
    }

    /// Returns the snapshot that will be replaced, if any.
    pub(crate) fn previous(&self) -> Option<&dyn Storage> {
        match &self.install {
            InstallMode::Exchange(_, previous) => Some(&previous.storage),
            InstallMode::InPlace | InstallMode::Rename(_) => None,
        }
    }

    /// Removes the staging directory after a failure, unless it holds files that the next attempt can reuse.
    pub(crate) fn abandon(self) {
        if let InstallMode::Rename(staging) | InstallMode::Exchange(staging, _) = &self.install {
            let _ = staging.remove();
        }
    }

    /// Moves the complete snapshot to its destination and deletes the previous one.
    pub(crate) fn finish(self) -> Result<()> {
        if !matches!(self.install, InstallMode::InPlace) {
            self.output.set_permissions(self.permissions)?;
        }
        match self.install {
            InstallMode::InPlace => Ok(()),
            InstallMode::Rename(staging) => self.destination.rename_from(&staging, false),
            InstallMode::Exchange(staging, previous) => {
                self.destination.rename_from(&staging, true)?;
                // The old snapshot may be write-protected.
                let _ = previous.set_permissions(self.permissions.with_mode(PRIVATE_MODE));
                // If this fails, the next snapshot reuses the remaining files.
                let _ = remove_all(&previous.storage).and_then(|()| staging.remove());
                Ok(())
            }
        }
    }
}

/// Rejects a snapshot that cannot be exchanged atomically. Updating it in place would leave no backup after a
/// crash.
fn check_replaceable(destination: &DirectoryPath, previous: &LockedDirectory) -> Result<()> {
    let reason = if previous.is_mount_point()? {
        "that is a mount point"
    } else if destination.has_read_only_parent() {
        "whose parent directory is not writable"
    } else {
        return Ok(());
    };
    let found = format!("one {reason}; use a subdirectory as the target of repeated snapshots");
    Err(invalid_destination(&previous.storage, "a snapshot that can be replaced by renaming it", found))
}

/// Rejects a destination inside the log's directory whose name is reserved for log files.
fn check_name(source: &dyn Storage, destination: &DirectoryPath) -> Result<()> {
    let path = destination.path();
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let log_directory = Path::new(&source.name()).canonicalize();
    let is_inside_log = log_directory
        .ok()
        .zip(parent.canonicalize().ok())
        .is_some_and(|(log_directory, parent)| log_directory == parent);
    let name = path.file_name().and_then(OsStr::to_str);
    if !is_inside_log || name.is_none_or(|name| names::parse(name) == FileKind::Foreign) {
        return Ok(());
    }
    let (expected, found) = ("another name inside the log's directory", "a name reserved for log files");
    Err(Error::InvalidDestination {
        directory: path.display().to_string(),
        expected,
        found: found.to_owned(),
    })
}

/// Returns `true` if the directory holds a replaceable snapshot, or `false` if it can be written directly.
///
/// # Errors
/// Returns [`Error::InvalidDestination`] if it holds anything else.
fn has_snapshot(
    storage: &DiskStorage,
    log: SnapshotSource<'_>,
    last_seq: u64,
    create_new: bool,
) -> Result<bool> {
    let conflict = match classify(storage)? {
        Contents::Empty | Contents::Incomplete => return Ok(false),
        Contents::Snapshot(_) if create_new => Some("a copy of a log".to_owned()),
        Contents::Snapshot(existing) => replacement_conflict(log, last_seq, &existing),
        Contents::Other(found) => Some(found),
    };
    let expected = if create_new { "a new or empty directory" } else { VALID_DESTINATIONS };
    conflict.map_or(Ok(true), |found| Err(invalid_destination(storage, expected, found)))
}

/// Creates and locks the staging directory next to `destination`.
fn create_staging(destination: &DirectoryPath) -> Result<(DirectoryPath, LockedDirectory)> {
    let staging = destination.with_suffix(STAGING_SUFFIX);
    let directory = staging.create_and_lock()?;
    match classify(&directory.storage)? {
        // An earlier call was interrupted after the exchange, before it deleted the old snapshot.
        Contents::Snapshot(existing) if !existing.was_opened_for_writing() => {}
        other => check_reusable(&directory.storage, other)?,
    }
    Ok((staging, directory))
}

/// Rejects any contents other than an incomplete snapshot.
fn check_reusable(storage: &dyn Storage, contents: Contents) -> Result<()> {
    let found = match contents {
        Contents::Empty | Contents::Incomplete => return Ok(()),
        Contents::Snapshot(_) => "a copy of a log".to_owned(),
        Contents::Other(found) => found,
    };
    Err(invalid_destination(storage, "an empty directory or an unfinished snapshot", found))
}

/// Checks that `storage` is empty or holds only an incomplete snapshot.
pub(crate) fn check_empty(storage: &dyn Storage) -> Result<()> {
    check_reusable(storage, classify(storage)?)
}

/// Returns whether the storage holds no files from an earlier attempt.
pub(crate) fn is_empty(storage: &dyn Storage) -> Result<bool> {
    Ok(file_ops::list(storage)?.iter().all(|entry| !entry.is_file))
}

fn invalid_destination(storage: &dyn Storage, expected: &'static str, found: String) -> Error {
    Error::InvalidDestination { directory: storage.name(), expected, found }
}

/// Returns the reason why a snapshot must not be replaced, if it may have records that `log` lacks.
fn replacement_conflict(log: SnapshotSource<'_>, last_seq: u64, existing: &OriginFile) -> Option<String> {
    let id = log.id().unwrap_or_default();
    let is_prefix_of = |id, upto| existing.source == id && existing.last_seq <= upto;
    let covered = is_prefix_of(id, last_seq)
        || log.origin.is_some_and(|origin| is_prefix_of(origin.source, origin.last_seq));
    if existing.was_opened_for_writing() {
        Some("a snapshot that has been opened for writing and is now a log of its own".to_owned())
    } else if covered || existing.last_seq == 0 {
        None
    } else {
        let (source, seq) = (existing.source, existing.last_seq);
        Some(format!(
            "a snapshot of log {source} up to SeqId {seq}, but the source is log {id} up to SeqId {last_seq}"
        ))
    }
}

/// Classifies the contents of `storage`.
fn classify(storage: &dyn Storage) -> Result<Contents> {
    let mut entries = file_ops::list(storage)?;
    entries.retain(|entry| entry.name != names::LOST_AND_FOUND);
    let Some(first) = entries.first() else { return Ok(Contents::Empty) };
    let contains = |name: &str| entries.iter().any(|entry| entry.name == name);
    let is_snapshot = contains(names::ORIGIN) || contains(&temporary(names::ORIGIN));
    let is_log = entries
        .iter()
        .any(|entry| matches!(names::parse(&entry.name), FileKind::Segment(_) | FileKind::Checkpoint));
    if is_log && !is_snapshot {
        return Ok(Contents::Other("a log".to_owned()));
    }
    let belongs = |entry: &DirectoryEntry| is_snapshot && entry.is_file && is_snapshot_file(&entry.name);
    if let Some(foreign) = entries.iter().find(|entry| !belongs(entry)) {
        return Ok(Contents::Other(format!("{:?}", foreign.name)));
    }
    if is_incomplete_snapshot(entries.iter().map(|entry| entry.name.as_str())) {
        let marker = temporary(names::ORIGIN);
        let is_ours = is_snapshot_marker(storage, &marker)?;
        return Ok(if is_ours { Contents::Incomplete } else { Contents::Other(format!("{marker:?}")) });
    }
    Ok(match snapshot::read_origin(storage) {
        Ok(Some(existing)) => Contents::Snapshot(existing),
        Ok(None) => Contents::Other(format!("{:?}", first.name)),
        Err(error) => Contents::Other(error.to_string()),
    })
}

fn is_snapshot_file(name: &str) -> bool {
    names::parse(name) != FileKind::Foreign
}

/// Deletes the log files that do not belong to a snapshot consisting of `segments`.
pub(crate) fn remove_unlisted(storage: &dyn Storage, segments: &[u64]) -> Result<()> {
    for name in file_ops::list(storage)?.into_iter().filter(|entry| entry.is_file).map(|entry| entry.name) {
        let belongs = match names::parse(&name) {
            FileKind::Segment(base) | FileKind::Index(base) => segments.binary_search(&base).is_ok(),
            FileKind::Checkpoint | FileKind::Foreign => true,
            _ => name == temporary(names::ORIGIN),
        };
        if !belongs {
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

/// Deletes a snapshot, marking it as incomplete first. Unrelated files are left in place.
pub(crate) fn remove_all(storage: &dyn Storage) -> Result<()> {
    snapshot::mark_incomplete(storage)?;
    let marker = temporary(names::ORIGIN);
    for DirectoryEntry { name, .. } in file_ops::list(storage)? {
        if name != marker && is_snapshot_file(&name) {
            file_ops::remove(storage, &name)?;
        }
    }
    // Files that survived a power loss without the marker would be mistaken for a log.
    file_ops::sync_directory(storage)?;
    file_ops::remove(storage, &marker)
}
