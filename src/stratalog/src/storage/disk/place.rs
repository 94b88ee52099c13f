//! A place in the file system that a directory takes as a whole.

use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, AtFlags, CWD, RenameFlags};
use rustix::io::Errno;

use super::directory::Directory;
use super::{DiskStorage, Permissions, facts};
use crate::error::{Error, Result};

/// How often a directory is looked up again, because another one has its name by then.
const LOOKS: u32 = 10;

/// The path of a directory that is there, or is to be.
#[derive(Debug, Clone)]
pub(crate) struct DirectoryPlace {
    parent: PathBuf,
    name: OsString,
}

/// A directory that nobody else fills, replaces or opens for writing meanwhile.
#[derive(Debug)]
pub(crate) struct LockedDirectory {
    pub(crate) storage: DiskStorage,
    /// `None` where the file system locks no directories.
    lock: Option<File>,
}

impl LockedDirectory {
    pub(crate) fn permissions(&self) -> Result<Permissions> {
        let directory = &self.storage.directory;
        Permissions::of(directory.handle()).map_err(|e| Error::io("stat", directory.shown(), e))
    }

    /// Sets the owner and mode of the directory itself, durably.
    pub(crate) fn set_permissions(&self, permissions: Permissions) -> Result<()> {
        let directory = &self.storage.directory;
        let result = permissions.apply(directory.handle()).and_then(|()| directory.sync());
        result.map_err(|e| Error::io("set the permissions of", directory.shown(), e))
    }

    /// Sets the owner and mode of the files that will be created. Only the first call has an effect.
    pub(crate) fn init_file_permissions(&self, permissions: Permissions) {
        self.storage.directory.file_permissions.get_or_init(|| permissions);
    }

    pub(crate) fn is_mount_point(&self) -> Result<bool> {
        let directory = &self.storage.directory;
        facts::is_mount_point(directory.handle()).map_err(|e| Error::io("stat", directory.shown(), e.into()))
    }
}

impl Drop for LockedDirectory {
    /// Explicit: a process that another thread starts meanwhile has the file too, until it runs its program.
    fn drop(&mut self) {
        if let Some(lock) = &self.lock {
            let _ = lock.unlock();
        }
    }
}

impl DirectoryPlace {
    /// # Errors
    /// `Invalid` for a path that ends in no name, and the I/O error reported by the operating system.
    pub(crate) fn of(path: &Path) -> Result<Self> {
        let shown = || path.display().to_string();
        super::directory::check_is_path(path)?;
        // What a link leads to is replaced, and not the link.
        let path = match fs::canonicalize(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => std::path::absolute(path),
            found => found,
        };
        let path = path.map_err(|e| Error::io("find", shown(), e))?;
        match (path.parent(), path.file_name()) {
            (Some(parent), Some(name)) => {
                Ok(DirectoryPlace { parent: parent.to_owned(), name: name.to_owned() })
            }
            _ => Err(Error::Invalid(format!(
                "expected the path of a directory that can be made or replaced, found {}; name one in it",
                shown()
            ))),
        }
    }

    /// The place next to it that has this ending.
    pub(crate) fn beside(&self, ending: &str) -> Self {
        let mut name = self.name.clone();
        name.push(ending);
        DirectoryPlace { parent: self.parent.clone(), name }
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.parent.join(&self.name)
    }

    /// The directory that is there; `None` if there is nothing.
    ///
    /// # Errors
    /// `Locked` if somebody else fills it or has it open for writing.
    pub(crate) fn existing(&self) -> Result<Option<LockedDirectory>> {
        for _ in 0..LOOKS {
            let directory = match Directory::open(&self.path()) {
                Err(error) if error.is_not_found() => return Ok(None),
                opened => opened?,
            };
            let io = |operation| {
                let shown = directory.shown().to_owned();
                move |e| Error::io(operation, shown, e)
            };
            let handle = directory.reopen().map_err(io("open directory"))?;
            let lock = match handle.try_lock() {
                Ok(()) => Some(handle),
                Err(TryLockError::Error(_)) => None,
                Err(TryLockError::WouldBlock) => {
                    return Err(Error::Locked { directory: directory.shown().to_owned(), pid: None });
                }
            };
            // Between the open and the lock it may have been given another name, or removed.
            let found = fs::symlink_metadata(self.path()).ok();
            if found.as_ref().is_some_and(fs::Metadata::is_symlink) {
                // The caller's own links are already resolved. One planted at the staging path could make root
                // change the owner of an unrelated directory.
                let (directory, found) = (directory.shown().to_owned(), "a symbolic link".to_owned());
                return Err(Error::InvalidDestination { directory, expected: "a directory", found });
            }
            let found = found.map(|found| (found.dev(), found.ino()));
            if found == Some(directory.identity().map_err(io("stat"))?) {
                return Ok(Some(LockedDirectory { storage: DiskStorage::of(directory), lock }));
            }
        }
        Err(Error::Locked { directory: self.path().display().to_string(), pid: None })
    }

    /// As [`existing`](Self::existing), and makes the directory if there is none.
    pub(crate) fn make(&self) -> Result<LockedDirectory> {
        loop {
            if let Some(made) = self.existing()? {
                return Ok(made);
            }
            drop(Directory::create(&self.path())?);
        }
    }

    /// Returns whether this process is known to lack write access to the parent directory.
    pub(crate) fn has_read_only_parent(&self) -> bool {
        let access = rustix::fs::accessat(CWD, &self.parent, Access::WRITE_OK, AtFlags::EACCESS);
        matches!(access, Err(Errno::ACCESS | Errno::ROFS))
    }

    /// Gives the directory at `from` this place, durably. What was here is at `from` then, in the same moment.
    pub(crate) fn take(&self, from: &DirectoryPlace, exchange: bool) -> Result<()> {
        let parent = self.open_parent()?;
        let flags = if exchange { RenameFlags::EXCHANGE } else { RenameFlags::NOREPLACE };
        let renamed = rustix::fs::renameat_with(&parent, &from.name, &parent, &self.name, flags);
        let renamed = match renamed {
            // A rename onto a directory replaces an empty one only.
            Err(Errno::INVAL | Errno::NOSYS) if !exchange => {
                rustix::fs::renameat(&parent, &from.name, &parent, &self.name)
            }
            renamed => renamed,
        };
        renamed.map_err(|error| {
            let what = "two names that are exchanged at once (renameat2)";
            let error = parent.file_system().explain(error.into(), what);
            Error::io("rename", from.path().display().to_string(), error)
        })?;
        parent.sync().map_err(|e| Error::io("sync directory", parent.shown(), e))
    }

    /// Removes the directory, which is empty.
    pub(crate) fn remove(&self) -> Result<()> {
        let removed = rustix::fs::unlinkat(&self.open_parent()?, &self.name, AtFlags::REMOVEDIR);
        removed.map_err(|e| Error::io("remove", self.path().display().to_string(), e.into()))
    }

    fn open_parent(&self) -> Result<Directory> {
        Directory::open(&self.parent)
    }
}
