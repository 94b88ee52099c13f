//! Storage backed by a directory on Windows.
//!
//! Files are accessed with positioned reads and writes. They are never mapped, because Windows cannot
//! truncate a mapped file, and never recycled or linked. `docs/internals/windows.md` gives the sources for
//! the behavior that this module relies on.

mod directory;
mod file;
mod lock;
mod sys;

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::{Access, DirectoryEntry, Space, Storage, StorageFile, StorageLock, lock_file, os};
use crate::error::Result;
pub(super) use directory::Directory;
use file::DiskFile;
pub(crate) use lock::LockedDirectory;
use lock::{DiskLock, SharedLockState};

/// A [`Storage`] backed by a directory on a local NTFS volume. Other file systems can only be read.
///
/// The path is resolved once, so changing the working directory does not affect the storage. Windows does not
/// allow the directory to be renamed or removed while a log is open for writing.
#[derive(Debug)]
pub struct DiskStorage {
    directory: Directory,
    lock_state: SharedLockState,
    /// Whether `LOCK` is omitted from listings.
    hides_lock_file: bool,
}

impl DiskStorage {
    pub(super) fn new(directory: Directory) -> Self {
        DiskStorage { directory, lock_state: SharedLockState::default(), hides_lock_file: false }
    }

    /// Does nothing, because this storage holds no handle to its directory once the lock is released.
    pub(crate) fn release(&self) {}

    /// Omits `LOCK` from listings if it is empty, as it is while a [`LockedDirectory`] holds it.
    pub(crate) fn without_lock_file(self) -> Self {
        DiskStorage { hides_lock_file: true, ..self }
    }

    /// Returns the directory, unless the writer lock was acquired and has since been lost or released.
    fn directory_to_change(&self) -> io::Result<&Directory> {
        self.lock_state.lock().check(&self.directory).map(|()| &self.directory)
    }
}

impl Storage for DiskStorage {
    fn name(&self) -> String {
        self.directory.display_path()
    }

    fn path(&self) -> Option<&Path> {
        Some(self.directory.path())
    }

    fn lock(&self) -> Result<Box<dyn StorageLock>> {
        Ok(Box::new(DiskLock::acquire(&self.directory, &self.lock_state)?))
    }

    fn list(&self) -> io::Result<Vec<DirectoryEntry>> {
        let mut entries = self.directory.list()?;
        let lock_file = self.directory.join(lock_file::NAME);
        if self.hides_lock_file && !lock_file.metadata().is_ok_and(|metadata| metadata.len() > 0) {
            entries.retain(|entry| !entry.is_file || entry.name != lock_file::NAME);
        }
        Ok(entries)
    }

    fn create(&self, name: &str, len: u64) -> io::Result<Arc<dyn StorageFile>> {
        let file = DiskFile::new(self.directory_to_change()?.create_file(name)?, Access::Write);
        // NTFS allocates the clusters at once, and returns zeros for those that have not been written.
        file.set_len(len)?;
        Ok(Arc::new(file))
    }

    fn open(&self, name: &str, access: Access) -> io::Result<Arc<dyn StorageFile>> {
        let file = self.directory.open_file(name, access)?;
        if access == Access::Write {
            super::check_not_hard_linked(sys::links(&file)?.into())?;
        }
        Ok(Arc::new(DiskFile::new(file, access)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.directory_to_change()?.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.directory_to_change()?.remove(name)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.directory_to_change()?.sync()
    }

    fn space(&self) -> Option<Space> {
        sys::space(&self.directory.join("")).ok()
    }

    fn has_lock_file(&self) -> bool {
        true
    }

    fn unix_micros(&self) -> i64 {
        os::unix_micros()
    }

    fn random(&self) -> u64 {
        os::random()
    }
}
