//! Locking an entire directory, for snapshots, restores and repairs.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::directory::Directory;
use super::{DiskStorage, Permissions};
use crate::error::{Error, Result};
use crate::storage::lock_file::NAME;

/// A directory that is locked against other snapshots and writers.
#[derive(Debug)]
pub(crate) struct LockedDirectory {
    pub(crate) storage: DiskStorage,
    /// The directory, or `LOCK` if the file system cannot lock directories. `None` if neither can be locked.
    lock: Option<File>,
    /// Whether [`create`](Self::create) has created the directory.
    pub(crate) is_new: bool,
}

impl LockedDirectory {
    /// Opens and locks the directory, creating it if necessary.
    ///
    /// # Errors
    /// Returns `Locked` if another snapshot or writer is using it.
    pub(crate) fn create(path: &Path) -> Result<Self> {
        let was_missing = !path.exists();
        let directory = Directory::create(path)?;
        let name = directory.display_path().to_owned();
        let handle = directory.reopen().map_err(|e| Error::io("open directory", &name, e))?;
        // A link that has been put in its place could make root change the owner of an unrelated directory.
        let identity = directory.identity().map_err(|e| Error::io("stat", &name, e))?;
        let is_new = was_missing
            && fs::symlink_metadata(path).is_ok_and(|metadata| (metadata.dev(), metadata.ino()) == identity);
        let lock = match handle.try_lock() {
            Ok(()) => Some(handle),
            Err(TryLockError::Error(_)) => share_lock_file(&directory)?,
            Err(TryLockError::WouldBlock) => return Err(Error::Locked { directory: name, pid: None }),
        };
        Ok(LockedDirectory { storage: DiskStorage::new(directory), lock, is_new })
    }

    /// Removes the directory if [`create`](Self::create) created it and it is still empty.
    pub(crate) fn remove_if_unused(self) {
        if self.is_new {
            let _ = fs::remove_dir(self.storage.directory.path());
        }
    }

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

/// Excludes writers by taking a shared lock on `LOCK`, if it exists.
fn share_lock_file(directory: &Directory) -> Result<Option<File>> {
    let name = directory.display_path();
    let file = match directory.open_file(NAME, false) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result.map_err(|e| Error::io("open", format!("{name}/{NAME}"), e))?,
    };
    match file.try_lock_shared() {
        Ok(()) => Ok(Some(file)),
        // No writer can run on a file system without locks.
        Err(TryLockError::Error(_)) => Ok(None),
        Err(TryLockError::WouldBlock) => Err(Error::Locked { directory: name.to_owned(), pid: None }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Storage;

    #[test]
    fn shared_lock_file_and_writer_exclude_each_other() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::open(dir.path()).unwrap();
        let lock = || DiskStorage::existing(dir.path()).unwrap().lock();
        let writer = lock().unwrap();
        assert!(matches!(share_lock_file(&directory), Err(Error::Locked { .. })));
        drop(writer);
        let _shared = share_lock_file(&directory).unwrap();
        assert!(matches!(lock(), Err(Error::Locked { .. })));
    }
}
