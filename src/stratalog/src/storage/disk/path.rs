//! Locking and atomically replacing entire directories, for snapshots.

use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, AtFlags, CWD, RenameFlags};
use rustix::io::Errno;

use super::directory::Directory;
use super::{DiskStorage, Permissions};
use crate::error::{Error, Result};
use crate::storage::platform;

/// The number of attempts to lock a directory that keeps being replaced.
const MAX_ATTEMPTS: u32 = 10;

/// The absolute path of a directory, which may not exist yet.
#[derive(Debug, Clone)]
pub(crate) struct DirectoryPath {
    parent: PathBuf,
    name: OsString,
}

/// A directory that is locked against other snapshots and writers.
#[derive(Debug)]
pub(crate) struct LockedDirectory {
    pub(crate) storage: DiskStorage,
    /// `None` if the file system cannot lock directories.
    lock: Option<File>,
}

impl LockedDirectory {
    pub(crate) fn permissions(&self) -> Result<Permissions> {
        let directory = &self.storage.directory;
        Permissions::from_file(directory.handle()).map_err(|e| Error::io("stat", directory.display_path(), e))
    }

    /// Sets the owner and mode of the directory itself, durably.
    pub(crate) fn set_permissions(&self, permissions: Permissions) -> Result<()> {
        let directory = &self.storage.directory;
        let result = permissions.apply(directory.handle()).and_then(|()| directory.sync());
        result.map_err(|e| Error::io("set the permissions of", directory.display_path(), e))
    }

    /// Sets the owner and mode of the files that will be created. Only the first call has an effect.
    pub(crate) fn init_file_permissions(&self, permissions: Permissions) {
        self.storage.directory.file_permissions.get_or_init(|| permissions);
    }

    pub(crate) fn is_mount_point(&self) -> Result<bool> {
        let directory = &self.storage.directory;
        platform::is_mount_point(directory.handle())
            .map_err(|e| Error::io("stat", directory.display_path(), e.into()))
    }
}

impl Drop for LockedDirectory {
    /// Unlocks explicitly, because a child process shares the descriptor and its lock between `fork` and
    /// `exec`.
    fn drop(&mut self) {
        if let Some(lock) = &self.lock {
            let _ = lock.unlock();
        }
    }
}

impl DirectoryPath {
    /// Resolves `path`, which must have a parent and a final component.
    pub(crate) fn resolve(path: &Path) -> Result<Self> {
        let display_path = || path.display().to_string();
        crate::storage::location::check_is_path(path)?;
        // Follow symbolic links so that the target is replaced rather than the link.
        let path = match fs::canonicalize(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => std::path::absolute(path),
            result => result,
        };
        let path = path.map_err(|e| Error::io("find", display_path(), e))?;
        match (path.parent(), path.file_name()) {
            (Some(parent), Some(name)) => {
                Ok(DirectoryPath { parent: parent.to_owned(), name: name.to_owned() })
            }
            _ => Err(Error::Invalid(format!(
                "cannot create or replace the directory {}; use a subdirectory",
                display_path()
            ))),
        }
    }

    /// Returns the sibling path formed by appending `suffix` to the name.
    pub(crate) fn with_suffix(&self, suffix: &str) -> Self {
        let mut name = self.name.clone();
        name.push(suffix);
        DirectoryPath { parent: self.parent.clone(), name }
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.parent.join(&self.name)
    }

    /// Opens and locks the directory, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// Returns `Locked` if another snapshot or writer is using it.
    pub(crate) fn lock(&self) -> Result<Option<LockedDirectory>> {
        for _ in 0..MAX_ATTEMPTS {
            let directory = match Directory::open(&self.path()) {
                Err(error) if error.is_not_found() => return Ok(None),
                result => result?,
            };
            let io_error = |operation| {
                let display_path = directory.display_path().to_owned();
                move |e| Error::io(operation, display_path, e)
            };
            let handle = directory.reopen().map_err(io_error("open directory"))?;
            let lock = match handle.try_lock() {
                Ok(()) => Some(handle),
                Err(TryLockError::Error(_)) => None,
                Err(TryLockError::WouldBlock) => {
                    return Err(Error::Locked { directory: directory.display_path().to_owned(), pid: None });
                }
            };
            // The directory may have been renamed or removed before it was locked.
            let metadata = fs::symlink_metadata(self.path()).ok();
            if metadata.as_ref().is_some_and(fs::Metadata::is_symlink) {
                // Links in the caller's path are already resolved. A malicious link at the staging path could
                // make root change the owner of an unrelated directory.
                let (directory, found) = (directory.display_path().to_owned(), "a symbolic link".to_owned());
                return Err(Error::InvalidDestination { directory, expected: "a directory", found });
            }
            let identity = metadata.map(|metadata| (metadata.dev(), metadata.ino()));
            if identity == Some(directory.identity().map_err(io_error("stat"))?) {
                return Ok(Some(LockedDirectory { storage: DiskStorage::new(directory), lock }));
            }
        }
        Err(Error::Locked { directory: self.path().display().to_string(), pid: None })
    }

    /// Opens and locks the directory, creating it if necessary.
    pub(crate) fn create_and_lock(&self) -> Result<LockedDirectory> {
        loop {
            if let Some(directory) = self.lock()? {
                return Ok(directory);
            }
            drop(Directory::create(&self.path())?);
        }
    }

    /// Returns whether this process is known to lack write access to the parent directory.
    pub(crate) fn has_read_only_parent(&self) -> bool {
        let access = rustix::fs::accessat(CWD, &self.parent, Access::WRITE_OK, AtFlags::EACCESS);
        matches!(access, Err(Errno::ACCESS | Errno::ROFS))
    }

    /// Durably renames the sibling `from` to this path. With `exchange`, the two are swapped atomically.
    pub(crate) fn rename_from(&self, from: &DirectoryPath, exchange: bool) -> Result<()> {
        let parent = self.open_parent()?;
        let flags = if exchange { RenameFlags::EXCHANGE } else { RenameFlags::NOREPLACE };
        let result = rustix::fs::renameat_with(&parent, &from.name, &parent, &self.name, flags);
        let result = match result {
            // A plain rename is a safe fallback, because it can only replace an empty directory.
            Err(error) if !exchange && (error == Errno::INVAL || platform::is_unsupported(error)) => {
                rustix::fs::renameat(&parent, &from.name, &parent, &self.name)
            }
            result => result,
        };
        result.map_err(|error| {
            let feature = "atomically exchanging directories";
            let error = parent.file_system().explain(error.into(), feature);
            Error::io("rename", from.path().display().to_string(), error)
        })?;
        parent.sync().map_err(|e| Error::io("sync directory", parent.display_path(), e))
    }

    /// Removes the directory, which must be empty.
    pub(crate) fn remove(&self) -> Result<()> {
        let removed = rustix::fs::unlinkat(&self.open_parent()?, &self.name, AtFlags::REMOVEDIR);
        removed.map_err(|e| Error::io("remove", self.path().display().to_string(), e.into()))
    }

    fn open_parent(&self) -> Result<Directory> {
        Directory::open(&self.parent)
    }
}
