//! Storage backed by a directory on a local file system.

mod directory;
mod file;
mod file_system;
mod lock;
mod locked_directory;
mod permissions;

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::{Access, DirectoryEntry, Space, Storage, StorageFile, StorageLock, lock_file, os, platform};
use crate::error::Result;
pub(super) use directory::Directory;
use file::{DiskFile, Extents, ensure_allocated, preallocate};
use file_system::FileSystem;
use lock::WriterLock;
pub(crate) use locked_directory::LockedDirectory;
pub(crate) use permissions::Permissions;

/// The number of attempts to open a file that is being replaced or is locked for recycling.
const MAX_OPEN_ATTEMPTS: u32 = 200;
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// A [`Storage`] backed by a directory on a local file system.
///
/// The directory is held open, so renaming it or changing the working directory does not affect the storage.
///
/// # Mapped files
///
/// A mapping shows a file as it is now, which no process can prevent others from changing. A log never modifies the
/// bytes that it has handed out, and a mapped file is neither recycled nor overwritten by [`create`](Storage::create).
/// Anything else that writes to a log's files, whether through this type, [`std::fs`] or another program, changes the
/// payloads that readers hold. That is undefined behavior, and truncating such a file raises `SIGBUS`. Use
/// [`ReadMode::Positioned`](crate::ReadMode::Positioned) if the directory cannot be left to the log.
#[derive(Debug)]
pub struct DiskStorage {
    directory: Arc<Directory>,
    lock: Arc<WriterLock>,
}

impl DiskStorage {
    pub(super) fn new(directory: Directory) -> Self {
        let directory = Arc::new(directory);
        DiskStorage { lock: Arc::new(WriterLock::new(Arc::clone(&directory))), directory }
    }

    /// Closes the directory, so that its volume can be unmounted while handles to a closed log still exist.
    pub(crate) fn release(&self) {
        self.directory.release();
    }

    fn file_system(&self) -> FileSystem {
        self.directory.file_system()
    }

    /// Returns `false` if a writer elsewhere could recycle a file that is open here. Copied records stay intact then,
    /// and further reads fail their checksums.
    fn may_map(&self) -> bool {
        !self.file_system().may_be_stacked() || self.lock.is_held()
    }

    fn create_file(&self, name: &str) -> io::Result<File> {
        self.lock.check_held()?;
        let file = self
            .directory
            .create_file(name)
            .map_err(|e| permissions::explain_denial(e, self.directory.path()))?;
        if self.file_system().overwrites_in_place() {
            file.lock_shared()?;
        }
        Ok(file)
    }

    /// Wraps a file whose blocks are fully allocated and not shared.
    fn preallocated_file(&self, file: File, extents: Extents) -> Arc<dyn StorageFile> {
        let file_system = self.file_system();
        let needs_zero_fill = file_system.benefits_from_zero_fill() && extents == Extents::Unwritten;
        let file = DiskFile::new(file, &self.directory, &self.lock, file_system.is_safe_for_mapped_writes());
        Arc::new(file.with_zero_fill(needs_zero_fill))
    }

    /// Opens an existing file with a shared lock, which prevents it from being recycled while open or mapped.
    /// Retries if the file was renamed before the lock was acquired.
    fn open_shared(&self, name: &str, access: Access) -> io::Result<File> {
        for _ in 0..MAX_OPEN_ATTEMPTS {
            let file = self.directory.open_file(name, access == Access::Write)?;
            // The lock is only needed on file systems that allow recycling. `LOCK` has its own exclusive
            // lock.
            if !self.file_system().overwrites_in_place() || name == lock_file::NAME {
                return Ok(file);
            }
            match file.try_lock_shared() {
                Ok(()) if self.directory.is_same_file(name, &file)? => return Ok(file),
                Ok(()) => {}
                // The file is locked briefly while it is being recycled.
                Err(TryLockError::WouldBlock) => std::thread::sleep(RETRY_DELAY),
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        Err(io::Error::new(
            io::ErrorKind::WouldBlock,
            format!(
                "file is still locked exclusively after {} ms",
                MAX_OPEN_ATTEMPTS * RETRY_DELAY.as_millis() as u32
            ),
        ))
    }
}

impl Storage for DiskStorage {
    fn name(&self) -> String {
        self.directory.display_path().to_owned()
    }

    fn path(&self) -> Option<&Path> {
        Some(self.directory.path())
    }

    fn lock(&self) -> Result<Box<dyn StorageLock>> {
        Ok(Box::new(self.lock.acquire()?))
    }

    fn may_have_writer(&self) -> bool {
        self.directory.open_file(lock_file::NAME, false).is_ok_and(|file| lock::has_writer(&file))
    }

    fn check_takeover(&self) -> io::Result<()> {
        self.lock.check_takeover()
    }

    fn list(&self) -> io::Result<Vec<DirectoryEntry>> {
        self.directory.list()
    }

    fn create(&self, name: &str, len: u64) -> io::Result<Arc<dyn StorageFile>> {
        let file = self.create_file(name)?;
        let extents = preallocate(&file, len)?;
        Ok(self.preallocated_file(file, extents))
    }

    fn open(&self, name: &str, access: Access) -> io::Result<Arc<dyn StorageFile>> {
        let file = self.open_shared(name, access)?;
        if access == Access::Write {
            super::check_not_hard_linked(platform::links(&file)?)?;
        }
        // The file may have holes, so writing through a mapping could run out of space.
        Ok(Arc::new(DiskFile::new(file, &self.directory, &self.lock, false).with_mmap_reads(self.may_map())))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.lock.check_held()?;
        self.directory.rename(from, to)
    }

    fn reuse(&self, from: &str, to: &str) -> io::Result<Option<Arc<dyn StorageFile>>> {
        // On other file systems, such as NFS, locks may be per process and would not detect our own readers.
        if !self.file_system().overwrites_in_place() {
            return Ok(None);
        }
        self.lock.check_held()?;
        let file = self.directory.open_file(from, true)?;
        match file.try_lock() {
            Ok(()) if self.directory.is_same_file(from, &file)? => {}
            Ok(()) | Err(TryLockError::WouldBlock) => return Ok(None),
            Err(TryLockError::Error(error)) => return Err(error),
        }
        // A copied file may be sparse or share its blocks.
        if !ensure_allocated(&file)? {
            return Ok(None);
        }
        self.directory.rename(from, to)?;
        // Another hard link belongs to a copy. Check after the rename, when the old name can no longer be
        // linked.
        if platform::links(&file)? != 1 {
            self.directory.rename(to, from)?;
            return Ok(None);
        }
        // A reader that opened the file before the rename will notice that after acquiring its lock.
        file.lock_shared()?;
        // The file may be a spare segment that was never written.
        Ok(Some(self.preallocated_file(file, Extents::Unwritten)))
    }

    fn share(&self, source: &dyn Storage, file: &dyn StorageFile, name: &str) -> io::Result<bool> {
        self.lock.check_held()?;
        let (Some(source), Some(file)) = (source.os_directory(), file.os_file()) else { return Ok(false) };
        self.directory.share(source, file, name)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.lock.check_held()?;
        self.directory.remove(name)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.directory.sync()
    }

    fn has_lock_file(&self) -> bool {
        true
    }

    fn replacement(&self) -> Option<Arc<dyn Storage>> {
        Some(Arc::new(DiskStorage::new(self.directory.replacement()?)))
    }

    fn os_directory(&self) -> Option<&File> {
        Some(self.directory.handle())
    }

    fn space(&self) -> Option<Space> {
        // File systems without a size limit report zero blocks.
        let stat = rustix::fs::fstatvfs(self.directory.as_ref()).ok().filter(|stat| stat.f_blocks > 0)?;
        Some(Space {
            total_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
            available_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
        })
    }

    fn unix_micros(&self) -> i64 {
        os::unix_micros()
    }

    fn random(&self) -> u64 {
        os::random()
    }
}
