//! The single-writer lock, which is held on both the directory and its `LOCK` file.
//!
//! The directory lock excludes other writers even if `LOCK` is removed or replaced. However, some file
//! systems cannot lock directories, so the writer also verifies that it still owns `LOCK` before it creates,
//! renames or removes a file.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;

use super::directory::Directory;
use super::permissions::Permissions;
use crate::error::{Error, Result};
use crate::storage::lock_file::{self, BYTES, CHECKPOINTS, NAME};
use crate::storage::os::is_bad_block;
use crate::storage::platform::pid_namespace;
use crate::storage::{ProcessGuard, StorageLock};
use crate::sync::Mutex;

/// The number of attempts to lock `LOCK` if it keeps being replaced.
const MAX_ATTEMPTS: u32 = 200;

/// The lock state, shared between the storage and the lock guard.
pub(super) type SharedLockState = Arc<Mutex<LockState>>;

#[derive(Debug, Default)]
pub(super) enum LockState {
    /// The lock has never been acquired.
    #[default]
    Unlocked,
    Held(DirectoryLock),
    /// The lock was released, so another writer may own the directory.
    Released,
}

/// The locks on the directory and on `LOCK`.
#[derive(Debug)]
pub(super) struct DirectoryLock {
    /// The lock on the directory itself, or `None` if the file system cannot lock directories.
    directory: Option<FileLock>,
    file: FileLock,
}

impl DirectoryLock {
    /// Acquires both locks, or fails with `Locked` if another writer holds either.
    fn acquire(directory: &Directory, process: ProcessGuard) -> Result<Self> {
        let io_error = |operation| {
            let file = format!("{}/{NAME}", directory.display_path());
            move |e| Error::io(operation, file, e)
        };
        let directory_lock = directory
            .handle_for_lock()
            .map_err(|e| Error::io("open directory", directory.display_path(), e))?;
        // Lock the directory before modifying anything in it.
        let directory_lock = match FileLock::try_lock(directory_lock, process) {
            Ok(lock) => Some(lock),
            Err(TryLockError::WouldBlock) => return Err(locked_error(directory)),
            Err(TryLockError::Error(_)) => None,
        };
        for _ in 0..MAX_ATTEMPTS {
            let file = match directory.create_new_file(NAME) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => directory.open_file(NAME, true),
                result => result.and_then(|file| inherit_permissions(&file, directory).map(|()| file)),
            };
            let file = match file {
                Err(error) if error.kind() == io::ErrorKind::NotFound && is_linked(directory) => continue,
                result => result.map_err(io_error("open"))?,
            };
            let file = match FileLock::try_lock(file, process) {
                Ok(file) => file,
                Err(TryLockError::WouldBlock) => return Err(locked_error(directory)),
                Err(TryLockError::Error(error)) => {
                    return Err(io_error("lock")(
                        directory.file_system().explain(error, "file locking (flock)"),
                    ));
                }
            };
            if !directory.is_same_file(NAME, &file.file).unwrap_or(false) {
                continue;
            }
            // A hard-linked copy shares `LOCK` with the original, but each directory needs its own.
            let links = file.file.metadata().map_err(io_error("stat"))?.nlink();
            if directory_lock.is_some() && links > 1 {
                directory.remove(NAME).map_err(io_error("remove"))?;
                continue;
            }
            let permissions = file_permissions(&file.file, directory).map_err(io_error("stat"))?;
            directory.file_permissions.get_or_init(|| permissions);
            directory.clear_sync_failure();
            file.write_holder(directory).map_err(io_error("write"))?;
            return Ok(DirectoryLock { directory: directory_lock, file });
        }
        Err(locked_error(directory))
    }

    /// Checks that this writer still owns the directory. If `LOCK` was removed while the directory lock
    /// excluded other writers, it is recreated.
    pub(super) fn check(&mut self, directory: &Directory) -> io::Result<()> {
        if !directory.is_linked()? {
            return Err(io::Error::other("the log directory was removed; restore it and open the log again"));
        }
        match directory.is_same_file(NAME, &self.file.file) {
            Ok(true) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.directory.is_some() => {}
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => return Err(lock_lost_error()),
        }
        let file = match directory.create_new_file(NAME) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Err(lock_lost_error()),
            result => result?,
        };
        match FileLock::try_lock(file, self.file.process) {
            Ok(file) => self.file = file,
            Err(TryLockError::WouldBlock) => return Err(lock_lost_error()),
            Err(TryLockError::Error(error)) => return Err(error),
        }
        self.file.write_holder(directory)
    }
}

/// Gives a new lock file the permissions of the log's checkpoints, which exist if the log is a snapshot or a
/// copy. If this process runs as root, the file gets the owner of the directory instead.
fn inherit_permissions(file: &File, directory: &Directory) -> io::Result<()> {
    let owner = Permissions::to_inherit(directory.handle())?;
    let permissions = match checkpoint_permissions(directory).next() {
        Some(checkpoint) => Permissions { uid: owner.unwrap_or(checkpoint).uid, ..checkpoint },
        None => {
            let Some(owner) = owner else { return Ok(()) };
            owner.with_mode(Permissions::from_file(file)?.mode)
        }
    };
    permissions.with_mode(file_mode(permissions.mode)).apply(file)
}

/// Returns the permissions of new files, which follow the lock file regardless of the current user and
/// umask. Otherwise maintenance could expose a private log's records, or lock out the users of a shared one.
///
/// The mode is further restricted to that of the checkpoints, in case the lock file was recreated or copied
/// with a wider one.
fn file_permissions(lock_file: &File, directory: &Directory) -> io::Result<Permissions> {
    let lock = Permissions::from_file(lock_file)?;
    let mode = checkpoint_permissions(directory).fold(lock.mode, |mode, checkpoint| mode & checkpoint.mode);
    Ok(lock.with_mode(file_mode(mode)))
}

/// Returns the permissions of each checkpoint. Unreadable checkpoints are skipped; recovery reports them.
fn checkpoint_permissions(directory: &Directory) -> impl Iterator<Item = Permissions> {
    let permissions = |name| Permissions::from_file(&directory.open_file(name, false).ok()?).ok();
    CHECKPOINTS.into_iter().filter_map(permissions)
}

/// Removes the executable bits, and restores the owner's access to a write-protected backup.
fn file_mode(mode: u32) -> u32 {
    (mode & 0o666) | 0o600
}

fn locked_error(directory: &Directory) -> Error {
    Error::Locked { directory: directory.display_path().to_owned(), pid: holder(directory) }
}

fn lock_lost_error() -> io::Error {
    io::Error::other(
        "the LOCK file was removed or replaced, so another writer may be using this directory; close the log \
         and make sure that it has only one writer",
    )
}

fn is_linked(directory: &Directory) -> bool {
    directory.is_linked().unwrap_or(true)
}

/// Returns the process ID recorded in `LOCK`.
fn holder(directory: &Directory) -> Option<u32> {
    lock_file::holder(&read_content(&directory.open_file(NAME, false).ok()?).ok()?, &pid_namespace())
}

/// Reads up to [`BYTES`] bytes of the lock file.
fn read_content(file: &File) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; BYTES];
    let len = file.read_at(&mut bytes, 0)?;
    bytes.truncate(len);
    Ok(bytes)
}

/// An exclusive `flock`, which the operating system releases when the process exits.
#[derive(Debug)]
struct FileLock {
    file: Arc<File>,
    process: ProcessGuard,
}

impl FileLock {
    fn try_lock(file: impl Into<Arc<File>>, process: ProcessGuard) -> Result<Self, TryLockError> {
        let file = file.into();
        file.try_lock()?;
        Ok(FileLock { file, process })
    }

    /// Records this process as the holder. In a new log, the record is synced before any other file is
    /// created.
    fn write_holder(&self, directory: &Directory) -> io::Result<()> {
        let previous = match read_content(&self.file) {
            // Overwriting a part of the block would have to read it.
            Err(error) if is_bad_block(&error) => self.file.set_len(0).map(|()| Vec::new())?,
            result => result?,
        };
        let text = lock_file::content(self.process.pid(), &pid_namespace());
        self.file.write_all_at(text.as_bytes(), 0)?;
        self.file.set_len(text.len() as u64)?;
        if !previous.starts_with(lock_file::PREFIX.as_bytes()) {
            directory.sync_data(&self.file)?;
            directory.sync()?;
        }
        Ok(())
    }
}

impl Drop for FileLock {
    /// Unlocks explicitly, because a child process shares the descriptor and its lock between `fork` and
    /// `exec`.
    fn drop(&mut self) {
        if self.process.is_same_process() {
            let _ = self.file.unlock();
        }
    }
}

/// The guard that a log holds while it is open for writing.
#[derive(Debug)]
pub(super) struct DiskLock {
    lock_state: SharedLockState,
    process: ProcessGuard,
}

impl DiskLock {
    /// Acquires both locks and stores them in `lock_state`.
    pub(super) fn acquire(directory: &Directory, lock_state: &SharedLockState) -> Result<Self> {
        let process = ProcessGuard::new();
        let mut state = lock_state.lock();
        // A second lock on the directory's own handle would succeed, and release the first when dropped.
        if matches!(&*state, LockState::Held(lock) if lock.file.process.is_same_process()) {
            return Err(locked_error(directory));
        }
        *state = LockState::Held(DirectoryLock::acquire(directory, process)?);
        Ok(DiskLock { lock_state: Arc::clone(lock_state), process })
    }
}

impl Drop for DiskLock {
    fn drop(&mut self) {
        // In a forked child, the mutex may be held by a thread that no longer exists.
        if self.process.is_same_process() {
            *self.lock_state.lock() = LockState::Released;
        }
    }
}

impl StorageLock for DiskLock {}
