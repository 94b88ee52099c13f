//! The single-writer lock, which is held on both the directory and its `LOCK` file.
//!
//! The directory lock excludes other writers even if `LOCK` is removed or replaced. However, some file
//! systems cannot lock directories, so the writer also verifies that it still owns `LOCK` before it creates,
//! renames or removes a file.
//!
//! Neither lock is visible from another sandbox, or from the other side of a shared folder. To a writer there,
//! this one seems to have crashed, so the newer writer *takes over* and the older one must stop. Each writer stores a
//! [`Token`] in `LOCK` before it recovers the log. If a writer finds no other token there after a sync, any later
//! writer will therefore recover what it has synced.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::io::{pread, retry_on_intr};

use super::directory::Directory;
use super::permissions::{Permissions, explain_denial};
use crate::error::{Error, Result};
use crate::storage::atomic_file::REMOVED_PREFIX;
use crate::storage::lock_file::{self, BYTES, CHECKPOINTS, NAME, Token};
use crate::storage::os::is_bad_block;
use crate::storage::platform::{self, FileId, pid_namespace};
use crate::storage::{ProcessGuard, StorageLock};
use crate::sync::Mutex;

/// The number of attempts to lock `LOCK` if it keeps being replaced, or locked by readers.
const MAX_ATTEMPTS: u32 = 200;

/// The writer's lock on a directory, which the storage shares with its files and with the lock's guard.
#[derive(Debug)]
pub(super) struct WriterLock {
    directory: Arc<Directory>,
    state: Mutex<LockState>,
    /// Whether this session has seen another writer's token. Every write reads this, so it is outside the mutex.
    is_taken_over: AtomicBool,
}

impl WriterLock {
    pub(super) fn new(directory: Arc<Directory>) -> Self {
        WriterLock { directory, state: Mutex::default(), is_taken_over: AtomicBool::new(false) }
    }

    /// Acquires both locks and stores a new token.
    pub(super) fn acquire(self: &Arc<Self>) -> Result<LockGuard> {
        let process = ProcessGuard::new();
        let mut state = self.state.lock();
        // A second lock on the directory's own handle would succeed, and release the first when dropped.
        if matches!(&*state, LockState::Held(lock) if lock.file.process.is_same_process()) {
            return Err(locked_error(&self.directory));
        }
        *state = LockState::Held(DirectoryLock::acquire(&self.directory, process)?);
        self.is_taken_over.store(false, Ordering::Relaxed);
        Ok(LockGuard { lock: Arc::clone(self), process })
    }

    /// Returns `true` if this is the directory's writer, as far as the last check could tell.
    pub(super) fn is_held(&self) -> bool {
        matches!(*self.state.lock(), LockState::Held(_)) && !self.is_taken_over.load(Ordering::Relaxed)
    }

    /// Fails if the lock was acquired and has since been lost or released. This precedes each change to the directory.
    pub(super) fn check_held(&self) -> io::Result<()> {
        self.check_takeover()?;
        match &mut *self.state.lock() {
            LockState::Unlocked => Ok(()),
            LockState::Held(lock) => lock.check(&self.directory),
            LockState::Released => {
                Err(io::Error::other("the log was closed and its lock released; open it again"))
            }
        }
    }

    /// Fails if another writer has stored its token in `LOCK`, or in a file that has replaced it.
    pub(super) fn check_takeover(&self) -> io::Result<()> {
        self.detect_takeover(|lock| {
            Ok(lock.finds_other_token(&lock.file.file, &self.directory)?
                || lock.finds_other_lock_file(&self.directory)?)
        })
    }

    /// Like [`check_takeover`](Self::check_takeover), but saves a system call by assuming that `LOCK` is the same file.
    pub(super) fn check_token(&self) -> io::Result<()> {
        self.detect_takeover(|lock| lock.finds_other_token(&lock.file.file, &self.directory))
    }

    /// Fails if an earlier check has found another writer. This makes no system call.
    #[inline]
    pub(super) fn check_known_takeover(&self) -> io::Result<()> {
        if self.is_taken_over.load(Ordering::Relaxed) {
            Err(taken_over_error(&self.directory))
        } else {
            Ok(())
        }
    }

    fn detect_takeover(&self, detect: impl FnOnce(&DirectoryLock) -> io::Result<bool>) -> io::Result<()> {
        self.check_known_takeover()?;
        if let LockState::Held(lock) = &*self.state.lock()
            && detect(lock).map_err(unreadable_error)?
        {
            self.is_taken_over.store(true, Ordering::Relaxed);
        }
        self.check_known_takeover()
    }
}

#[derive(Debug, Default)]
enum LockState {
    /// The lock has never been acquired.
    #[default]
    Unlocked,
    Held(DirectoryLock),
    /// The lock was released, so another writer may own the directory.
    Released,
}

/// The locks on the directory and on `LOCK`.
#[derive(Debug)]
struct DirectoryLock {
    /// The lock on the directory itself, or `None` if the file system cannot lock directories.
    directory: Option<FileLock>,
    file: FileLock,
    file_id: FileId,
    token: Token,
}

impl DirectoryLock {
    /// Acquires both locks, or fails with `Locked` if another writer holds either.
    fn acquire(directory: &Directory, process: ProcessGuard) -> Result<Self> {
        let io_error = |operation| {
            let file = format!("{}/{NAME}", directory.display_path());
            move |e| Error::io(operation, file, explain_denial(e, &directory.path().join(NAME)))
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
            let file = Arc::new(file);
            let file = match FileLock::try_lock(Arc::clone(&file), process) {
                Ok(file) => file,
                Err(TryLockError::WouldBlock) if has_writer(&file) => return Err(locked_error(directory)),
                // A reader is looking for a writer, which takes a moment.
                Err(TryLockError::WouldBlock) => {
                    std::thread::sleep(super::RETRY_DELAY);
                    continue;
                }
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
                // An older writer whose lock is hidden reads this file, and a cache may hide the new one from it.
                file.write_holder(directory, &Token::random()).map_err(io_error("write"))?;
                directory.remove(NAME).map_err(io_error("remove"))?;
                continue;
            }
            let permissions = file_permissions(&file.file, directory).map_err(io_error("stat"))?;
            directory.file_permissions.get_or_init(|| permissions);
            directory.clear_sync_failure();
            let file_id = platform::id(&file.file).map_err(io::Error::from).map_err(io_error("stat"))?;
            let token = Token::random();
            file.write_holder(directory, &token).map_err(io_error("write"))?;
            if directory.file_system().may_cache_stale_data() {
                refresh_listing(directory)
                    .map_err(|e| Error::io("create a file in", directory.display_path(), e))?;
            }
            return Ok(DirectoryLock { directory: directory_lock, file, file_id, token });
        }
        Err(locked_error(directory))
    }

    /// Returns `true` if the lock file `file` has another writer's token.
    ///
    /// Damaged contents do not count. Another writer would overwrite them, and does not recover until it has done so.
    fn finds_other_token(&self, file: &File, directory: &Directory) -> io::Result<bool> {
        Ok(self.token.is_replaced_in(&read_content(file, directory)?))
    }

    /// Returns `true` if another writer has created a new `LOCK`, because ours was removed.
    fn finds_other_lock_file(&self, directory: &Directory) -> io::Result<bool> {
        let read = |id| {
            Ok(id != self.file_id && self.finds_other_token(&directory.open_file(NAME, false)?, directory)?)
        };
        match directory.file_id(NAME).and_then(read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            result => result,
        }
    }

    /// Checks that this writer still owns the directory. If `LOCK` was removed while the directory lock
    /// excluded other writers, it is recreated.
    fn check(&mut self, directory: &Directory) -> io::Result<()> {
        if !directory.is_linked()? {
            return Err(directory_removed_error());
        }
        match directory.is_same_file(NAME, &self.file.file) {
            Ok(true) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.directory.is_some() => {}
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => return Err(lock_lost_error()),
        }
        let file = match directory.create_new_file(NAME) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Err(lock_lost_error()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(directory_removed_error()),
            result => result?,
        };
        let file_id = platform::id(&file)?;
        match FileLock::try_lock(file, self.file.process) {
            Ok(file) => self.file = file,
            Err(TryLockError::WouldBlock) => return Err(lock_lost_error()),
            Err(TryLockError::Error(error)) => return Err(error),
        }
        self.file_id = file_id;
        self.file.write_holder(directory, &self.token)
    }
}

/// Returns whether a writer has locked `lock_file`.
pub(super) fn has_writer(lock_file: &File) -> bool {
    // A child process would share the lock between `fork` and `exec`, so it is released explicitly.
    matches!(lock_file.try_lock_shared().map(|()| lock_file.unlock()), Err(TryLockError::WouldBlock))
}

/// Discards a cached listing of the directory, in which recovery would miss the older writer's last segments.
fn refresh_listing(directory: &Directory) -> io::Result<()> {
    // After a crash, recovery deletes a file with this prefix.
    let name = format!("{REMOVED_PREFIX}{NAME}");
    let result = directory.create_file(&name).map(drop).and_then(|()| directory.remove(&name));
    // Elsewhere this is only a precaution, which must not keep a log on a full volume from opening.
    if directory.file_system().may_keep_listing() { result } else { Ok(()) }
}

/// Gives a new lock file the permissions of the log's checkpoints, which exist if the log is a snapshot or a
/// copy. In a new log, it grants no more than the directory does. If this process runs as root, the file gets the owner
/// of the directory.
fn inherit_permissions(file: &File, directory: &Directory) -> io::Result<()> {
    let owner = Permissions::to_inherit(directory.handle())?;
    let permissions = match checkpoint_permissions(directory).next() {
        Some(checkpoint) => Permissions { uid: owner.unwrap_or(checkpoint).uid, ..checkpoint },
        None => {
            let own = Permissions::from_file(file)?;
            owner.unwrap_or(own).with_mode(own.mode & Permissions::from_file(directory.handle())?.mode)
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

#[cold]
fn taken_over_error(directory: &Directory) -> io::Error {
    Error::TakenOver { directory: directory.display_path().to_owned() }.into()
}

fn unreadable_error(error: io::Error) -> io::Error {
    io::Error::other(format!(
        "cannot read the LOCK file ({error}); check the disk, and open the log again if it has no other writer"
    ))
}

fn directory_removed_error() -> io::Error {
    io::Error::other("the log directory was removed; restore it and open the log again")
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
    lock_file::holder(
        &read_content(&directory.open_file(NAME, false).ok()?, directory).ok()?,
        &pid_namespace(),
    )
}

/// Reads the current contents of the lock file. If it is too short, they are padded with zeros.
fn read_content(file: &File, directory: &Directory) -> io::Result<[u8; BYTES]> {
    if directory.file_system().may_cache_stale_data() {
        platform::bypass_cache(file);
    }
    let mut bytes = [0; BYTES];
    retry_on_intr(|| pread(file, &mut bytes, 0))?;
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
    fn write_holder(&self, directory: &Directory, token: &Token) -> io::Result<()> {
        let previous = match read_content(&self.file, directory) {
            // Overwriting a part of the block would have to read it.
            Err(error) if is_bad_block(&error) => self.file.set_len(0).map(|()| [0; BYTES])?,
            result => result?,
        };
        let text = lock_file::content(self.process.pid(), &pid_namespace(), token);
        self.file.write_all_at(text.as_bytes(), 0)?;
        self.file.set_len(text.len() as u64)?;
        if !previous.starts_with(lock_file::PREFIX.as_bytes()) {
            directory.sync_data(&self.file)?;
            directory.sync()?;
        } else if directory.file_system().may_cache_stale_data() {
            // An older writer elsewhere cannot see the token while it is only in this machine's cache.
            directory.sync_data(&self.file)?;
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
pub(super) struct LockGuard {
    lock: Arc<WriterLock>,
    process: ProcessGuard,
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        // In a forked child, the mutex may be held by a thread that no longer exists.
        if self.process.is_same_process() {
            *self.lock.state.lock() = LockState::Released;
        }
    }
}

impl StorageLock for LockGuard {}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// Acquires a lock, and then lets `change` modify it.
    fn acquire(path: &Path, change: impl FnOnce(&mut DirectoryLock)) -> LockGuard {
        let guard = Arc::new(WriterLock::new(Arc::new(Directory::open(path).unwrap()))).acquire().unwrap();
        if let LockState::Held(lock) = &mut *guard.lock.state.lock() {
            change(lock);
        }
        guard
    }

    #[test]
    fn newer_writer_stores_its_token_in_the_older_ones_file() {
        for is_hard_linked in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let older = acquire(dir.path(), |lock| {
                lock.directory = None;
                lock.file.file.unlock().unwrap();
            });
            if is_hard_linked {
                std::fs::hard_link(dir.path().join(NAME), dir.path().join("copy")).unwrap();
            }
            older.lock.check_token().unwrap();
            let newer = acquire(dir.path(), |_| {});
            let error = older.lock.check_token().unwrap_err();
            assert!(matches!(error.downcast(), Ok(Error::TakenOver { .. })));
            newer.lock.check_held().unwrap();
        }
    }

    #[test]
    fn unreadable_file_is_not_a_takeover() {
        let dir = tempfile::tempdir().unwrap();
        let guard = acquire(dir.path(), |lock| {
            lock.file.file = Arc::new(File::options().write(true).open(dir.path().join(NAME)).unwrap());
        });
        let error = guard.lock.check_takeover().unwrap_err();
        assert!(error.to_string().contains("cannot read the LOCK file"), "{error}");
        guard.lock.check_known_takeover().unwrap();
    }
}
