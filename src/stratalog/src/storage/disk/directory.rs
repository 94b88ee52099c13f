//! An open directory. All operations are relative to its handle, so later changes to the path have no effect.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, RawMode, Timespec, Timestamps, UTIME_NOW};
use rustix::io::{Errno, retry_on_intr};

use super::file_system::FileSystem;
use super::permissions::{PRIVATE_MODE, Permissions, explain_denial};
use crate::error::{Error, Result};
use crate::storage::descriptors::avoid_standard_descriptors;
use crate::storage::location::check_is_path;
use crate::storage::platform::{self, FileId};
use crate::storage::{DirectoryEntry, ProcessGuard};
use crate::sync::Mutex;

/// The default mode of a new file, before the umask is applied.
const DEFAULT_FILE_MODE: RawMode = 0o666;
/// The missing feature to report when a file system cannot sync a directory.
const DIRECTORY_SYNC: &str = "fsync on directories";

#[derive(Debug)]
pub(crate) struct Directory {
    handle: Arc<File>,
    process: ProcessGuard,
    /// The path at the time of opening, for error messages.
    display_path: String,
    absolute_path: PathBuf,
    file_system: FileSystem,
    /// Makes sync failures sticky, since a retry could succeed without persisting anything. The lock is held
    /// during a sync because the kernel reports a failure to only one of several concurrent callers.
    sync_failed: Mutex<bool>,
    /// Whether the file system reports link counts, which are needed to detect removal of the directory.
    counts_links: bool,
    is_released: AtomicBool,
    /// The owner and mode of new files. If unset, the process's user and umask apply.
    pub(super) file_permissions: OnceLock<Permissions>,
}

impl Directory {
    /// Opens a directory, creating it and its ancestors durably if necessary. If the directory is new, it is private to its owner.
    pub(crate) fn create(path: &Path) -> Result<Self> {
        check_is_path(path)?;
        if path.metadata().is_ok_and(|metadata| !metadata.is_dir()) {
            // Let `open` report that the path is not a directory.
            return Self::open(path);
        }
        let missing: Vec<&Path> =
            path.ancestors().take_while(|p| !p.as_os_str().is_empty() && !p.exists()).collect();
        let create =
            || fs::DirBuilder::new().recursive(true).mode(PRIVATE_MODE).create(path.components().as_path());
        // Ancestors get the usual mode. If they cannot be created, the second step reports the cause.
        let _ = path.parent().map(fs::create_dir_all);
        create().map_err(|e| {
            Error::io("create directory", path.display().to_string(), explain_denial(e, path))
        })?;
        let directory = Self::open(path)?;
        // A new directory is durable once its parent is synced. An existing empty one is treated as new,
        // since its creator may have been killed before syncing.
        let empty_dir = missing.is_empty().then_some(path).filter(|_| directory.is_empty());
        for path in missing.into_iter().chain(empty_dir) {
            let child = Self::open(path)?;
            let result = child.sync_parent().map_err(|e| child.file_system.explain(e, DIRECTORY_SYNC));
            result.map_err(|e| Error::io("sync the parent of", child.display_path(), e))?;
        }
        Ok(directory)
    }

    /// Makes this directory's entry in its parent durable, without needing read or write access to the
    /// parent.
    ///
    /// This skips [`check_journal`](Self::check_journal), which would modify the parent. The journal is
    /// shared, so the first sync inside this directory detects its failure before anything is acknowledged.
    fn sync_parent(&self) -> io::Result<()> {
        if platform::is_mount_point(&self.handle)? {
            // The parent belongs to another mount, which may not support syncing at all.
            return self.handle.sync_all();
        }
        match self.open_at("..", OFlags::RDONLY | OFlags::DIRECTORY) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                platform::sync_file_system(&self.handle)
            }
            parent => parent?.sync_all(),
        }
    }

    pub(super) fn handle(&self) -> &File {
        &self.handle
    }

    pub(crate) fn open(path: &Path) -> Result<Self> {
        check_is_path(path)?;
        let absolute_path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let display_path = absolute_path.display().to_string();
        let handle = avoid_standard_descriptors(|| File::open(path))
            .map_err(|e| Error::io("open directory", &display_path, explain_denial(e, path)))?;
        let metadata = handle.metadata().map_err(|e| Error::io("stat", &display_path, e))?;
        if !metadata.is_dir() {
            return Err(Error::NotALog { directory: display_path, found: "a file".into() });
        }
        let file_system = FileSystem::detect(&handle);
        let counts_links = metadata.nlink() > 0;
        Ok(Directory {
            file_system,
            counts_links,
            is_released: AtomicBool::new(false),
            handle: Arc::new(handle),
            process: ProcessGuard::new(),
            absolute_path,
            display_path,
            sync_failed: Mutex::new(false),
            file_permissions: OnceLock::new(),
        })
    }

    /// Closes the directory, although files and handles still refer to this value. Later operations fail.
    pub(super) fn release(&self) {
        self.is_released.store(true, Ordering::SeqCst);
        // If no descriptor is left for this, the directory stays open until it is dropped.
        let _ = crate::storage::descriptors::disconnect(&self.handle);
    }

    /// Replaces an error that is only the consequence of [`release`](Self::release).
    fn explain_release(&self, error: Errno) -> io::Error {
        if self.is_released.load(Ordering::SeqCst) { Error::Closed.into() } else { error.into() }
    }

    pub(super) fn path(&self) -> &Path {
        &self.absolute_path
    }

    pub(super) fn display_path(&self) -> &str {
        &self.display_path
    }

    pub(super) fn file_system(&self) -> FileSystem {
        self.file_system
    }

    /// Returns the device and inode numbers.
    pub(super) fn identity(&self) -> io::Result<(u64, u64)> {
        self.handle.metadata().map(|metadata| (metadata.dev(), metadata.ino()))
    }

    /// Returns a handle for the writer's lock. A forked child must not share its parent's.
    pub(super) fn handle_for_lock(&self) -> io::Result<Arc<File>> {
        if self.process.is_same_process() {
            Ok(Arc::clone(&self.handle))
        } else {
            self.reopen().map(Arc::new)
        }
    }

    /// Opens an independent handle to the directory, for locking.
    pub(super) fn reopen(&self) -> io::Result<File> {
        self.open_at(".", OFlags::RDONLY | OFlags::DIRECTORY)
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        let mut failed = self.sync_failed.lock();
        if *failed {
            return Err(io::Error::other(
                "an earlier sync failed, so changes to the directory may not be durable; open the log again",
            ));
        }
        let result = self.handle.sync_all();
        let result = result
            .map_err(|e| self.file_system.explain(e, DIRECTORY_SYNC))
            .and_then(|()| self.check_journal());
        *failed = result.is_err();
        result
    }

    /// Clears a sync failure. This is safe when opening a log, which only relies on its own directory syncs.
    pub(super) fn clear_sync_failure(&self) {
        *self.sync_failed.lock() = false;
    }

    /// Makes the contents and length of a file in this directory durable.
    ///
    /// When ext4 fails to write its journal, only syncs that are already waiting fail. A later sync succeeds
    /// even though its metadata was lost, because `jbd2_complete_transaction` treats every finished
    /// transaction as committed (as of Linux 6.18). The journal is therefore checked separately.
    pub(super) fn sync_data(&self, file: &File) -> io::Result<()> {
        file.sync_data()?;
        self.check_journal()
    }

    /// Fails if the ext4 journal has aborted.
    ///
    /// ext4 notices an abort on the next metadata change and rejects the one after that, so this updates the
    /// directory's timestamps twice, which causes no I/O. Updating the file's timestamps instead would make
    /// its next sync up to 50% slower on ext4 without a journal, where that sync then writes the inode.
    fn check_journal(&self) -> io::Result<()> {
        if self.file_system.hides_journal_errors() {
            let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
            let times = Timestamps { last_access: now, last_modification: now };
            rustix::fs::futimens(&self.handle, &times)?;
            rustix::fs::futimens(&self.handle, &times)?;
        }
        Ok(())
    }

    /// Opens the directory that is now at this one's original path, if it is a different one.
    pub(super) fn replacement(&self) -> Option<Directory> {
        let old =
            rustix::fs::fstat(&self.handle).ok().filter(|_| !self.is_released.load(Ordering::SeqCst))?;
        let new = rustix::fs::stat(&self.absolute_path).ok()?;
        let is_same = (old.st_dev, old.st_ino) == (new.st_dev, new.st_ino);
        if is_same { None } else { Self::open(&self.absolute_path).ok() }
    }

    /// Returns `false` if the directory has been removed.
    pub(super) fn is_linked(&self) -> io::Result<bool> {
        Ok(!self.counts_links || platform::links(&self.handle)? > 0)
    }

    pub(super) fn list(&self) -> io::Result<Vec<DirectoryEntry>> {
        match self.read_entries() {
            // gVisor reports a removed directory as an invalid argument.
            Err(_) if platform::removed_name(&self.handle).is_some() => Err(Errno::NOENT.into()),
            result => result,
        }
    }

    fn read_entries(&self) -> io::Result<Vec<DirectoryEntry>> {
        let mut entries = Vec::new();
        for entry in Dir::read_from(&self.handle).map_err(|e| self.explain_release(e))? {
            let entry = entry?;
            if matches!(entry.file_name().to_bytes(), b"." | b"..") {
                continue;
            }
            let kind = match entry.file_type() {
                FileType::Unknown => self.kind_at(entry.file_name())?,
                kind => Some(kind),
            };
            // The entry was removed concurrently.
            let Some(kind) = kind else { continue };
            let name = entry.file_name().to_string_lossy().into_owned();
            entries.push(DirectoryEntry { name, is_file: kind == FileType::RegularFile });
        }
        Ok(entries)
    }

    fn is_empty(&self) -> bool {
        let is_child = |entry: &rustix::fs::DirEntry| !matches!(entry.file_name().to_bytes(), b"." | b"..");
        Dir::read_from(&self.handle).is_ok_and(|entries| !entries.flatten().any(|entry| is_child(&entry)))
    }

    fn kind_at(&self, name: impl rustix::path::Arg + Copy) -> io::Result<Option<FileType>> {
        match platform::entry(&self.handle, name) {
            Ok((_, kind)) => Ok(Some(kind)),
            Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(self.explain_release(error)),
        }
    }

    /// Opens an existing regular file without following symbolic links.
    pub(super) fn open_file(&self, name: &str, writable: bool) -> io::Result<File> {
        let found = match self.kind_at(name)? {
            None => return Err(Errno::NOENT.into()),
            Some(FileType::RegularFile) => None,
            Some(FileType::Directory) => Some("a directory"),
            Some(_) => Some("a link or special file"),
        };
        if let Some(found) = found {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("expected a regular file, found {found}"),
            ));
        }
        // `NONBLOCK` prevents a hang if the file has been replaced by a FIFO since the check.
        self.open_at(name, if writable { OFlags::RDWR } else { OFlags::RDONLY } | OFlags::NONBLOCK)
    }

    /// Creates a file. An existing file is unlinked rather than truncated, as it may be linked to a snapshot.
    pub(super) fn create_file(&self, name: &str) -> io::Result<File> {
        loop {
            match self.create_new_file(name) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => match self.remove(name) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    _ => {}
                },
                result => return result,
            }
        }
    }

    /// Creates a file, failing with `AlreadyExists` if the name is in use.
    pub(super) fn create_new_file(&self, name: &str) -> io::Result<File> {
        let file = self.open_at(name, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL)?;
        if let Some(permissions) = self.file_permissions.get() {
            permissions.apply(&file)?;
        }
        Ok(file)
    }

    fn open_at(&self, name: &str, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        // Another user must not be able to open the file before its permissions are applied.
        let mode = Mode::from_raw_mode(if self.file_permissions.get().is_some() {
            0o600
        } else {
            DEFAULT_FILE_MODE
        });
        let open = || rustix::fs::openat(&self.handle, name, flags, mode);
        avoid_standard_descriptors(|| Ok(retry_on_intr(open).map_err(|e| self.explain_release(e))?.into()))
    }

    /// Returns `true` if `name` currently refers to `file`.
    pub(super) fn is_same_file(&self, name: &str, file: &File) -> io::Result<bool> {
        Ok(platform::id(file)? == self.file_id(name)?)
    }

    /// Returns the ID of the file to which `name` currently refers.
    pub(super) fn file_id(&self, name: &str) -> io::Result<FileId> {
        Ok(platform::entry(&self.handle, name).map_err(|e| self.explain_release(e))?.0)
    }

    /// Returns `true` if `file`, which was opened in this directory, has been removed.
    pub(super) fn has_removed(&self, file: &File) -> io::Result<bool> {
        if self.file_system.may_keep_link_count()
            && let Some(name) = platform::removed_name(file)
        {
            // A network file system can forget a name that still exists.
            return Ok(!self.is_same_file(&name, file).unwrap_or(false));
        }
        Ok(platform::links(file)? == 0)
    }

    pub(super) fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        Ok(rustix::fs::renameat(&self.handle, from, &self.handle, to)?)
    }

    pub(super) fn remove(&self, name: &str) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(&self.handle, name, AtFlags::empty())?)
    }

    /// Creates a hard link to `file`, which is called `name` in the directory `source`.
    fn link(&self, source: &File, file: &File, name: &str) -> io::Result<bool> {
        // Errors are ignored because the caller falls back to copying, which reports any that still apply.
        if rustix::fs::linkat(source, name, &self.handle, name, AtFlags::empty()).is_err() {
            return Ok(false);
        }
        // The name may have been given to another file since `file` was opened.
        let is_same = self.is_same_file(name, file)?;
        if !is_same {
            self.remove(name)?;
        }
        Ok(is_same)
    }

    /// Creates `name` as a hard link to `file` or, failing that, as a reflink. Returns `false` and leaves the
    /// name unused if neither is possible.
    ///
    /// The file cannot be recycled concurrently, because the caller holds it open.
    pub(super) fn share(&self, source: &File, file: &File, name: &str) -> io::Result<bool> {
        match self.remove(name) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let may_link =
            self.file_permissions.get().map_or(Ok(true), |permissions| permissions.allows_link_to(file))?;
        Ok((may_link && self.link(source, file, name)?) || self.reflink(file, name)?)
    }

    fn reflink(&self, file: &File, name: &str) -> io::Result<bool> {
        let copy = self.create_new_file(name)?;
        if platform::reflink(file, &copy).is_err() {
            self.remove(name)?;
            return Ok(false);
        }
        self.sync_data(&copy)?;
        Ok(true)
    }
}

impl AsFd for Directory {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.handle.as_fd()
    }
}
