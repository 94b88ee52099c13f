//! The single-writer lock, which is a handle to `LOCK` that shares only read access.
//!
//! Until the handle is closed or its process exits, Windows lets nobody else write, rename or delete the file,
//! or rename the directories above it. `File::lock` would not do: its lock is mandatory, so it would keep
//! readers and backup programs from reading the file.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::windows::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

use windows_sys::Win32::Foundation::ERROR_SHARING_VIOLATION;
use windows_sys::Win32::Storage::FileSystem::{
    FILE_FLAG_DELETE_ON_CLOSE, FILE_SHARE_DELETE, FILE_SHARE_READ,
};

use super::DiskStorage;
use super::directory::{Directory, check_is_file};
use super::file::DiskFile;
use super::sys::{self, FileId, has_code, retry};
use crate::error::{Error, Result};
use crate::storage::lock_file::{self, BYTES, NAME, Token};
use crate::storage::{Access, StorageFile, StorageLock, os};
use crate::sync::Mutex;

/// Takes the place of the PID namespace in `LOCK`.
const NAMESPACE: &str = "windows";

/// The lock state, shared between the storage and the lock guard.
pub(super) type SharedLockState = Arc<Mutex<LockState>>;

#[derive(Debug, Default)]
pub(super) enum LockState {
    /// The lock has never been acquired.
    #[default]
    Unlocked,
    /// The lock is held on the file with this ID.
    Held(FileId),
    /// The lock was released, so another writer may own the directory.
    Released,
}

impl LockState {
    /// Fails if the lock was released, or if the path now leads to another directory. That can happen if a
    /// drive letter is reassigned, or under Wine, which lets the directory be renamed.
    pub(super) fn check(&self, directory: &Directory) -> io::Result<()> {
        let text = match self {
            LockState::Unlocked => return Ok(()),
            LockState::Held(id) => {
                // Without any access rights, this cannot conflict with a sharing mode.
                match File::options().access_mode(0).open(directory.join(NAME)) {
                    Ok(file) if sys::id(&file)? == *id => return Ok(()),
                    Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                    _ => "the log directory was moved or removed; restore it and open the log again",
                }
            }
            LockState::Released => "the log was closed and its lock released; open it again",
        };
        Err(io::Error::other(text))
    }
}

/// The guard that a log holds while it is open for writing.
#[derive(Debug)]
pub(super) struct DiskLock {
    _file: DiskFile,
    lock_state: SharedLockState,
}

impl DiskLock {
    pub(super) fn acquire(directory: &Directory, lock_state: &SharedLockState) -> Result<Self> {
        let file = lock(directory, 0)?;
        let id = sys::id(&file).map_err(|e| lock_error("stat", directory, e))?;
        let file = DiskFile::new(file, Access::Write);
        write_holder(&file, directory).map_err(|e| lock_error("write", directory, e))?;
        *lock_state.lock() = LockState::Held(id);
        Ok(DiskLock { _file: file, lock_state: Arc::clone(lock_state) })
    }
}

impl Drop for DiskLock {
    fn drop(&mut self) {
        *self.lock_state.lock() = LockState::Released;
    }
}

impl StorageLock for DiskLock {}

/// A directory that is locked against other snapshots and writers. It has a `LOCK` file only meanwhile.
#[derive(Debug)]
pub(crate) struct LockedDirectory {
    pub(crate) storage: DiskStorage,
    lock: File,
    is_new: bool,
}

impl LockedDirectory {
    /// Opens and locks the directory, creating it if necessary.
    pub(crate) fn create(path: &Path) -> Result<Self> {
        let is_new = !path.exists();
        let storage = DiskStorage::create(path)?.without_lock_file();
        let lock = lock(&storage.directory, FILE_FLAG_DELETE_ON_CLOSE)?;
        Ok(LockedDirectory { storage, lock, is_new })
    }

    /// Removes the directory if [`create`](Self::create) created it and it is still empty.
    pub(crate) fn remove_if_unused(self) {
        drop(self.lock);
        if self.is_new {
            let _ = fs::remove_dir(self.storage.directory.path());
        }
    }
}

/// Opens `LOCK` exclusively, and prepares the directory for changes. `create_flags` apply if the file is new.
fn lock(directory: &Directory, create_flags: u32) -> Result<File> {
    directory.check_file_system().map_err(|e| Error::io("lock", directory.display_path(), e))?;
    let path = directory.join(NAME);
    let mut options = File::options();
    options.read(true).write(true).share_mode(FILE_SHARE_READ);
    let open = || match check_is_file(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            options.clone().create_new(true).custom_flags(create_flags).open(&path)
        }
        result => result.and_then(|()| options.clone().create(true).truncate(false).open(&path)),
    };
    let file = retry(|| match open() {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(None),
        Err(error) if has_code(&error, ERROR_SHARING_VIOLATION) && has_writer(&path) => Ok(None),
        result => result.map(Some),
    });
    let Some(file) = file.map_err(|e| lock_error("open", directory, e))? else {
        return Err(Error::Locked { directory: directory.display_path(), pid: holder(&path) });
    };
    directory.recover().map_err(|e| Error::io("clean up", directory.display_path(), e))?;
    Ok(file)
}

/// Distinguishes a writer from a program that merely reads the file, which is worth waiting for.
fn has_writer(path: &Path) -> bool {
    let result = File::options().read(true).share_mode(FILE_SHARE_READ | FILE_SHARE_DELETE).open(path);
    result.is_err_and(|error| has_code(&error, ERROR_SHARING_VIOLATION))
}

/// Returns the process ID recorded in `LOCK`.
fn holder(path: &Path) -> Option<u32> {
    let mut content = Vec::new();
    File::open(path).ok()?.take(BYTES as u64).read_to_end(&mut content).ok()?;
    lock_file::holder(&content, NAMESPACE)
}

/// Records this process as the holder. In a new log, the record is synced before any other file is created.
fn write_holder(file: &DiskFile, directory: &Directory) -> io::Result<()> {
    let mut previous = [0; BYTES];
    file.read_at(&mut previous, 0)?;
    file.write_at(lock_file::content(os::pid(), NAMESPACE, &Token::random()).as_bytes(), 0)?;
    file.set_len(BYTES as u64)?;
    if !previous.starts_with(lock_file::PREFIX.as_bytes()) {
        file.sync()?;
        directory.sync()?;
    }
    Ok(())
}

fn lock_error(operation: &'static str, directory: &Directory, error: io::Error) -> Error {
    Error::io(operation, directory.path().join(NAME).display().to_string(), error)
}
