//! The lock of a directory's one writer: on the directory itself, and on the file LOCK in it.
//!
//! The file may be removed or replaced while its holder lives; the lock on the directory then keeps others out.
//! Some file systems lock no directories, and earlier builds lock only the file. So the holder looks, before it
//! gives or takes a name, whether LOCK is still its own.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;

use super::directory::Directory;
use super::permissions::Permissions;
use crate::error::{Error, Result};
use crate::storage::ForkGuard;
use crate::storage::StorageLock;
use crate::storage::lock_file::{self, BYTES, NAME, Origin};
use crate::sync::Mutex;

/// How often LOCK is looked up again, because another file has the name by then.
const LOOKS: u32 = 200;

/// The lock, where the storage finds it before it writes.
pub(super) type Held = Arc<Mutex<Holding>>;

#[derive(Debug, Default)]
pub(super) enum Holding {
    /// Nobody asked for it.
    #[default]
    Never,
    Now(DirectoryLock),
    /// The directory may be another writer's by now.
    GivenBack,
}

/// Both locks.
#[derive(Debug)]
pub(super) struct DirectoryLock {
    /// `None` where the file system locks no directories.
    directory: Option<Locked>,
    file: Locked,
}

impl DirectoryLock {
    /// # Errors
    /// `Locked` if another writer has one of the two.
    fn take(directory: &Directory, here: ForkGuard) -> Result<Self> {
        let io = |operation| {
            let file = format!("{}/{NAME}", directory.shown());
            move |e| Error::io(operation, file, e)
        };
        let locked = || Error::Locked { directory: directory.shown().to_owned(), pid: holder(directory) };
        let whole = directory.reopen().map_err(|e| Error::io("open directory", directory.shown(), e))?;
        // Nothing is made or changed before this one is held.
        let whole = match Locked::try_lock(whole, here) {
            Ok(locked) => Some(locked),
            Err(TryLockError::WouldBlock) => return Err(locked()),
            Err(TryLockError::Error(_)) => None,
        };
        for _ in 0..LOOKS {
            let file = match directory.try_new_file(NAME) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => directory.open_file(NAME, true),
                made => made.and_then(|file| inherit_owner(&file, directory).map(|()| file)),
            };
            let file = match file {
                Err(error) if error.kind() == io::ErrorKind::NotFound && is_linked(directory) => continue,
                opened => opened.map_err(io("open"))?,
            };
            let file = match Locked::try_lock(file, here) {
                Ok(file) => file,
                Err(TryLockError::WouldBlock) => return Err(locked()),
                Err(TryLockError::Error(error)) => {
                    return Err(io("lock")(directory.file_system().explain(error, "locks of files (flock)")));
                }
            };
            if !directory.names(NAME, &file.file).unwrap_or(false) {
                continue;
            }
            // In a copy by hard links it is the original's too: each directory has a LOCK of its own.
            let links = file.file.metadata().map_err(io("stat"))?.nlink();
            if whole.is_some() && links > 1 {
                directory.remove(NAME).map_err(io("remove"))?;
                continue;
            }
            // Files that root creates in another user's log must stay accessible to that user.
            if let Some(owner) = Permissions::to_inherit(&file.file).map_err(io("stat"))? {
                directory.file_permissions.get_or_init(|| owner.with_mode(owner.mode & 0o666));
            }
            directory.begin_again();
            file.say_so(directory).map_err(io("write"))?;
            return Ok(DirectoryLock { directory: whole, file });
        }
        Err(locked())
    }

    /// Whether the holder may still give and take names here. LOCK is made again where it was removed and the
    /// lock on the directory kept others out.
    ///
    /// # Errors
    /// Says what happened to the directory or to LOCK.
    pub(super) fn check(&mut self, directory: &Directory) -> io::Result<()> {
        if !directory.is_linked()? {
            return Err(io::Error::other(
                "expected the directory of the log, found that it was removed; restore it, and open the log again",
            ));
        }
        match directory.names(NAME, &self.file.file) {
            Ok(true) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.directory.is_some() => {}
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => return Err(not_ours()),
        }
        let made = match directory.try_new_file(NAME) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Err(not_ours()),
            made => made?,
        };
        match Locked::try_lock(made, self.file.here) {
            Ok(file) => self.file = file,
            Err(TryLockError::WouldBlock) => return Err(not_ours()),
            Err(TryLockError::Error(error)) => return Err(error),
        }
        self.file.say_so(directory)
    }
}

/// Gives a lock file that root has just created to the owner of the directory.
fn inherit_owner(file: &File, directory: &Directory) -> io::Result<()> {
    let Some(owner) = Permissions::to_inherit(directory.handle())? else { return Ok(()) };
    owner.with_mode(Permissions::of(file)?.mode).apply(file)
}

fn not_ours() -> io::Error {
    io::Error::other(
        "expected the file LOCK that this writer made, found none or another: another writer may be at work in \
         this directory; close this log, and see that there is one writer",
    )
}

fn is_linked(directory: &Directory) -> bool {
    directory.is_linked().unwrap_or(true)
}

/// The process that LOCK names.
fn holder(directory: &Directory) -> Option<u32> {
    lock_file::holder(&content(&directory.open_file(NAME, false).ok()?).ok()?, &namespace())
}

/// Where the ids of processes count, if the system says so.
fn namespace() -> String {
    std::fs::read_link("/proc/self/ns/pid").map_or(String::new(), |link| link.display().to_string())
}

/// The first bytes of LOCK.
fn content(file: &File) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; BYTES];
    let read = file.read_at(&mut bytes, 0)?;
    bytes.truncate(read);
    Ok(bytes)
}

/// A lock of the operating system on an open file. The system drops it with the file, however the process ends.
#[derive(Debug)]
struct Locked {
    file: File,
    here: ForkGuard,
}

impl Locked {
    fn try_lock(file: File, here: ForkGuard) -> Result<Self, TryLockError> {
        file.try_lock()?;
        Ok(Locked { file, here })
    }

    /// Writes down whose lock it is: durably, before any other file, where the directory may be a new log's.
    fn say_so(&self, directory: &Directory) -> io::Result<()> {
        let before = content(&self.file)?;
        let text = lock_file::content(self.here.pid(), &namespace());
        self.file.write_all_at(text.as_bytes(), 0)?;
        self.file.set_len(text.len() as u64)?;
        if lock_file::origin(&before) != Origin::Log {
            directory.sync_data(&self.file)?;
            directory.sync()?;
        }
        Ok(())
    }
}

impl Drop for Locked {
    /// Explicit, because closing the file is not enough while another thread starts a process: between its
    /// fork and its exec the child has the file too, and the lock with it.
    fn drop(&mut self) {
        if self.here.is_here() {
            let _ = self.file.unlock();
        }
    }
}

/// What the log holds while it is open for writing.
#[derive(Debug)]
pub(super) struct DiskLock {
    held: Held,
    here: ForkGuard,
}

impl DiskLock {
    /// Takes both locks, and puts them where the storage finds them.
    pub(super) fn take(directory: &Directory, held: &Held) -> Result<Self> {
        let here = ForkGuard::here();
        let lock = DirectoryLock::take(directory, here)?;
        *held.lock() = Holding::Now(lock);
        Ok(DiskLock { held: Arc::clone(held), here })
    }
}

impl Drop for DiskLock {
    fn drop(&mut self) {
        // In a forked child the other threads are gone, and one of them may have had this.
        if self.here.is_here() {
            *self.held.lock() = Holding::GivenBack;
        }
    }
}

impl StorageLock for DiskLock {}
