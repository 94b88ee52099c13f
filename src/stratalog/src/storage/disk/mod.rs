//! A real directory.

mod blocks;
mod directory;
mod facts;
mod file;
mod file_system;
mod lock;
mod permissions;
mod place;
mod share;

use std::collections::hash_map::RandomState;
use std::fs::{File, TryLockError};
use std::hash::{BuildHasher, Hasher};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::{Access, DirectoryEntry, Space, Storage, StorageFile, StorageLock, lock_file};
use crate::error::Result;
use blocks::Room;
use directory::Directory;
use file::DiskFile;
use file_system::FileSystem;
use lock::{DiskLock, Held, Holding};
pub(crate) use permissions::Permissions;
pub(crate) use place::{DirectoryPlace, LockedDirectory};

/// How often a name is looked up again, because it leads to another file by then or to a locked one.
const LOOKS: u32 = 200;
const LOCKED_PAUSE: Duration = Duration::from_millis(5);

/// A directory of the file system, held open: it stays the same one when its path is given to another, or when
/// the process changes its own directory.
#[derive(Debug)]
pub struct DiskStorage {
    directory: Arc<Directory>,
    /// The writer's lock, while a log is open for writing.
    held: Held,
}

impl DiskStorage {
    /// The directory, made if it isn't there.
    ///
    /// # Errors
    /// Returns the I/O error reported by the operating system.
    pub fn create(directory: &Path) -> Result<Self> {
        Directory::create(directory).map(Self::of)
    }

    /// The directory, which must be there.
    ///
    /// # Errors
    /// Returns the I/O error reported by the operating system.
    pub fn existing(directory: &Path) -> Result<Self> {
        Directory::open(directory).map(Self::of)
    }

    fn of(directory: Directory) -> Self {
        DiskStorage { directory: Arc::new(directory), held: Held::default() }
    }

    fn file_system(&self) -> FileSystem {
        self.directory.file_system()
    }

    /// Names are given and taken only where the lock is still held, if there is one.
    fn check_lock(&self) -> io::Result<()> {
        match &mut *self.held.lock() {
            Holding::Never => Ok(()),
            Holding::Now(lock) => lock.check(&self.directory),
            Holding::GivenBack => Err(io::Error::other(
                "expected the lock of this writer, found that it gave it back: the log was closed; open it again",
            )),
        }
    }

    fn new_file(&self, name: &str) -> io::Result<File> {
        self.check_lock()?;
        let file = self.directory.new_file(name)?;
        if self.file_system().keeps_blocks() {
            file.lock_shared()?;
        }
        Ok(file)
    }

    /// A file of ours alone that has all its blocks.
    fn whole_file(&self, file: File, room: Room) -> Arc<dyn StorageFile> {
        let file_system = self.file_system();
        let wants_zeros = file_system.gains_by_zeros() && room == Room::Reserved;
        let file = DiskFile::new(file, Arc::clone(&self.directory), file_system.keeps_blocks());
        Arc::new(file.wanting_zeros(wants_zeros))
    }

    /// Opens an existing file and takes a shared lock on it, which every open or mapped file has. A file that was
    /// renamed before it was locked may be written over: then the name is looked up again.
    fn existing_file(&self, name: &str, access: Access) -> io::Result<File> {
        for _ in 0..LOOKS {
            let file = self.directory.open_file(name, access == Access::Write)?;
            // Where nothing is reclaimed, nothing asks for the lock. LOCK itself has a lock of another kind.
            if !self.file_system().keeps_blocks() || name == lock_file::NAME {
                return Ok(file);
            }
            match file.try_lock_shared() {
                Ok(()) if self.directory.names(name, &file)? => return Ok(file),
                Ok(()) => {}
                // For a moment: it is being reclaimed.
                Err(TryLockError::WouldBlock) => std::thread::sleep(LOCKED_PAUSE),
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        Err(io::Error::new(
            io::ErrorKind::WouldBlock,
            format!("file is still locked exclusively after {} ms", LOOKS * LOCKED_PAUSE.as_millis() as u32),
        ))
    }
}

/// What is written to an existing file must not show in a copy of it.
fn check_one_link(file: &File) -> io::Result<()> {
    match facts::links(file)? {
        0 | 1 => Ok(()),
        links => Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("expected a file with one name, found {links} hard links: it is not written to"),
        )),
    }
}

impl Storage for DiskStorage {
    fn name(&self) -> String {
        self.directory.shown().to_owned()
    }

    fn lock(&self) -> Result<Box<dyn StorageLock>> {
        Ok(Box::new(DiskLock::take(&self.directory, &self.held)?))
    }

    fn list(&self) -> io::Result<Vec<DirectoryEntry>> {
        self.directory.list()
    }

    fn create(&self, name: &str, len: u64) -> io::Result<Arc<dyn StorageFile>> {
        let file = self.new_file(name)?;
        let room = blocks::make_room(&file, len)?;
        Ok(self.whole_file(file, room))
    }

    fn open(&self, name: &str, access: Access) -> io::Result<Arc<dyn StorageFile>> {
        let file = self.existing_file(name, access)?;
        if access == Access::Write {
            check_one_link(&file)?;
        }
        // It may have holes.
        Ok(Arc::new(DiskFile::new(file, Arc::clone(&self.directory), false)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.check_lock()?;
        self.directory.rename(from, to)
    }

    fn reclaim(&self, from: &str, to: &str) -> io::Result<Option<Arc<dyn StorageFile>>> {
        // Elsewhere a lock may belong to a process and not to an open file (NFS), and so say nothing.
        if !self.file_system().keeps_blocks() {
            return Ok(None);
        }
        self.check_lock()?;
        let file = self.directory.open_file(from, true)?;
        match file.try_lock() {
            Ok(()) if self.directory.names(from, &file)? => {}
            Ok(()) | Err(TryLockError::WouldBlock) => return Ok(None),
            Err(TryLockError::Error(error)) => return Err(error),
        }
        // A copy may lack some of its blocks.
        if !blocks::reserve_all(&file)? {
            return Ok(None);
        }
        self.directory.rename(from, to)?;
        // A second name is a copy, by a hard link. None is made by the old name any more.
        if facts::links(&file)? != 1 {
            self.directory.rename(to, from)?;
            return Ok(None);
        }
        // An open that began before the rename and locks only now finds that the name is gone.
        file.lock_shared()?;
        // It may be a spare in which nothing was written yet.
        Ok(Some(self.whole_file(file, Room::Reserved)))
    }

    fn share(&self, file: &dyn StorageFile, name: &str) -> io::Result<bool> {
        self.check_lock()?;
        file.os_file().map_or(Ok(false), |file| share::share(&self.directory, file, name))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.check_lock()?;
        self.directory.remove(name)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.directory.sync()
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
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |since| i64::try_from(since.as_micros()).unwrap_or(i64::MAX))
    }

    fn random(&self) -> u64 {
        // The standard library seeds each state from the system's source of randomness.
        let mut hasher = RandomState::new().build_hasher();
        hasher.write_i64(self.unix_micros());
        hasher.write_u32(std::process::id());
        hasher.finish()
    }
}
