//! A directory by its handle. The path is looked at once, when it is opened. Whatever is done to the path later,
//! every call reaches this directory and no other.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::OnceLock;

use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, Timespec, Timestamps, UTIME_NOW};
use rustix::io::{Errno, retry_on_intr};

use super::facts;
use super::file_system::FileSystem;
use super::permissions::Permissions;
use crate::error::{Error, Result};
use crate::storage::DirectoryEntry;
use crate::sync::Mutex;

/// The usual mode of a new file, before the umask.
const NEW_FILE: u32 = 0o666;
/// The missing feature to report when a file system cannot sync a directory.
const DURABLE_NAMES: &str = "durable names (fsync of a directory)";

#[derive(Debug)]
pub(super) struct Directory {
    handle: File,
    /// The path when it was opened, for messages.
    shown: String,
    file_system: FileSystem,
    /// A sync failed: the next one would succeed, and prove nothing. Held during a sync, so that none is told of a
    /// failure in the place of another.
    sync_failed: Mutex<bool>,
    /// A file system that counts no links cannot say that the directory was removed.
    counts_links: bool,
    /// The owner and mode of new files. If unset, the process's user and umask apply.
    pub(super) file_permissions: OnceLock<Permissions>,
}

impl Directory {
    /// The directory, made durably if it isn't there.
    pub(super) fn create(path: &Path) -> Result<Self> {
        check_is_path(path)?;
        if path.metadata().is_ok_and(|found| !found.is_dir()) {
            // It says that the path is no directory.
            return Self::open(path);
        }
        let missing: Vec<&Path> =
            path.ancestors().take_while(|p| !p.as_os_str().is_empty() && !p.exists()).collect();
        fs::create_dir_all(path).map_err(|e| Error::io("create directory", path.display().to_string(), e))?;
        let directory = Self::open(path)?;
        // A new directory is durable once its parent is synced; an empty one may be as new, made by a process
        // that was killed before it came to that.
        let as_new = missing.is_empty().then_some(path).filter(|_| directory.is_empty());
        for new in missing.into_iter().chain(as_new) {
            let new = Self::open(new)?;
            let synced = new.sync_parent().map_err(|e| new.file_system.explain(e, DURABLE_NAMES));
            synced.map_err(|e| Error::io("sync the parent of", new.shown(), e))?;
        }
        Ok(directory)
    }

    /// Makes this directory's entry in its parent durable, without needing read or write access to the parent.
    ///
    /// This skips [`check_journal`](Self::check_journal), which would modify the parent. The journal is shared, so
    /// the first sync inside this directory detects its failure before anything is acknowledged.
    fn sync_parent(&self) -> io::Result<()> {
        if facts::is_mount_point(&self.handle)? {
            // The parent belongs to another mount, which may not support syncing at all.
            return self.handle.sync_all();
        }
        match self.open_at("..", OFlags::RDONLY | OFlags::DIRECTORY) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                Ok(rustix::fs::syncfs(&self.handle)?)
            }
            parent => parent?.sync_all(),
        }
    }

    pub(super) fn handle(&self) -> &File {
        &self.handle
    }

    pub(super) fn open(path: &Path) -> Result<Self> {
        check_is_path(path)?;
        let shown = std::path::absolute(path).unwrap_or_else(|_| path.to_owned()).display().to_string();
        let handle = File::open(path).map_err(|e| Error::io("open directory", &shown, e))?;
        let kind = handle.metadata().map_err(|e| Error::io("stat", &shown, e))?;
        if !kind.is_dir() {
            return Err(Error::NotALog { directory: shown, found: "a file".into() });
        }
        let (file_system, counts_links) = (FileSystem::of(&handle), kind.nlink() > 0);
        Ok(Directory {
            file_system,
            counts_links,
            handle,
            shown,
            sync_failed: Mutex::new(false),
            file_permissions: OnceLock::new(),
        })
    }

    pub(super) fn shown(&self) -> &str {
        &self.shown
    }

    pub(super) fn file_system(&self) -> FileSystem {
        self.file_system
    }

    /// Device and number.
    pub(super) fn identity(&self) -> io::Result<(u64, u64)> {
        self.handle.metadata().map(|found| (found.dev(), found.ino()))
    }

    /// The same directory, opened once more: a lock on this handle excludes all others.
    pub(super) fn reopen(&self) -> io::Result<File> {
        self.open_at(".", OFlags::RDONLY | OFlags::DIRECTORY)
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        let mut failed = self.sync_failed.lock();
        if *failed {
            return Err(io::Error::other(
                "expected that all names are durable, found that an earlier sync failed; open the log again",
            ));
        }
        let synced = self.handle.sync_all();
        let synced = synced
            .map_err(|e| self.file_system.explain(e, DURABLE_NAMES))
            .and_then(|()| self.check_journal());
        *failed = synced.is_err();
        synced
    }

    /// A log is opened: it takes no name for durable that it did not sync itself.
    pub(super) fn begin_again(&self) {
        *self.sync_failed.lock() = false;
    }

    /// Makes the bytes and the length of a file in this directory durable.
    ///
    /// ext4 keeps metadata in a journal. When the journal can't be written, a sync that waits for it fails. One that
    /// begins a moment later succeeds, although what it asked for is lost: where new bytes of the file are, say. (To
    /// `jbd2_complete_transaction` of Linux, up to 6.18 at least, a transaction that is over was committed.)
    pub(super) fn sync_data(&self, file: &File) -> io::Result<()> {
        file.sync_data()?;
        self.check_journal()
    }

    /// ext4 sees that its journal has stopped when metadata is changed next. It refuses every change after that one.
    /// So the times of the directory are set twice; that alone writes nothing. Those of the file itself would make its
    /// next sync write the journal, and take half as long again.
    fn check_journal(&self) -> io::Result<()> {
        if self.file_system.forgets_failures() {
            let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
            let times = Timestamps { last_access: now, last_modification: now };
            rustix::fs::futimens(&self.handle, &times)?;
            rustix::fs::futimens(&self.handle, &times)?;
        }
        Ok(())
    }

    /// Whether the directory still has a place in the file system.
    pub(super) fn is_linked(&self) -> io::Result<bool> {
        Ok(!self.counts_links || facts::links(&self.handle)? > 0)
    }

    pub(super) fn list(&self) -> io::Result<Vec<DirectoryEntry>> {
        let mut entries = Vec::new();
        for entry in Dir::read_from(&self.handle)? {
            let entry = entry?;
            if matches!(entry.file_name().to_bytes(), b"." | b"..") {
                continue;
            }
            let kind = match entry.file_type() {
                FileType::Unknown => self.kind_at(entry.file_name())?,
                known => Some(known),
            };
            // Removed while it was listed.
            let Some(kind) = kind else { continue };
            let name = entry.file_name().to_string_lossy().into_owned();
            entries.push(DirectoryEntry { name, is_file: kind == FileType::RegularFile });
        }
        Ok(entries)
    }

    fn is_empty(&self) -> bool {
        let named = |entry: &rustix::fs::DirEntry| !matches!(entry.file_name().to_bytes(), b"." | b"..");
        Dir::read_from(&self.handle).is_ok_and(|entries| !entries.flatten().any(|entry| named(&entry)))
    }

    fn kind_at(&self, name: impl rustix::path::Arg + Copy) -> io::Result<Option<FileType>> {
        match facts::named(&self.handle, name) {
            Ok((_, kind)) => Ok(Some(kind)),
            Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// An existing regular file, and no link to one.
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
        // Should a pipe have the name by now, the open does not wait for its other end.
        self.open_at(name, if writable { OFlags::RDWR } else { OFlags::RDONLY } | OFlags::NONBLOCK)
    }

    /// A new file. What has the name loses it, and is not written to: it may be a copy's by a hard link, or a link.
    pub(super) fn new_file(&self, name: &str) -> io::Result<File> {
        loop {
            match self.try_new_file(name) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => match self.remove(name) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    _ => {}
                },
                outcome => return outcome,
            }
        }
    }

    /// A new file; an error of the kind `AlreadyExists` if something has the name.
    pub(super) fn try_new_file(&self, name: &str) -> io::Result<File> {
        let file = self.open_at(name, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL)?;
        if let Some(permissions) = self.file_permissions.get() {
            permissions.apply(&file)?;
        }
        Ok(file)
    }

    fn open_at(&self, name: &str, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        // Another user must not be able to open the file before its permissions are applied.
        let mode = Mode::from_raw_mode(if self.file_permissions.get().is_some() { 0o600 } else { NEW_FILE });
        Ok(File::from(retry_on_intr(|| rustix::fs::openat(&self.handle, name, flags, mode))?))
    }

    /// Whether this is the file that has the name now.
    pub(super) fn names(&self, name: &str, file: &File) -> io::Result<bool> {
        Ok(facts::id(file)? == facts::named(&self.handle, name)?.0)
    }

    pub(super) fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        Ok(rustix::fs::renameat(&self.handle, from, &self.handle, to)?)
    }

    pub(super) fn remove(&self, name: &str) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(&self.handle, name, AtFlags::empty())?)
    }

    /// Gives an open file of any directory a name here, too.
    pub(super) fn link(&self, file: &File, name: &str) -> io::Result<()> {
        let opened = format!("/proc/self/fd/{}", file.as_raw_fd());
        Ok(rustix::fs::linkat(CWD, opened, &self.handle, name, AtFlags::SYMLINK_FOLLOW)?)
    }
}

/// Refuses a URL or connection string, which would otherwise become the name of a directory.
///
/// The error does not quote the path because it may contain a password.
pub(super) fn check_is_path(path: &Path) -> Result<()> {
    const KEYWORDS: [&str; 7] = ["host=", "hostaddr=", "port=", "dbname=", "user=", "sslmode=", "service="];
    let text = path.to_string_lossy().to_lowercase().replace(char::is_whitespace, "");
    let is_connection_string = KEYWORDS.iter().any(|keyword| text.starts_with(keyword))
        || text.contains("password=")
        || text.split_once(':').is_some_and(|(_, rest)| rest.contains('@'));
    if text.contains("://") || is_connection_string && !text.starts_with(['/', '.']) {
        let text = "directory: expected a path, found an address or connection string. Where PostgreSQL is supported, \
                    use a postgres:// URL; if this is a directory, start its path with ./";
        return Err(Error::Invalid(text.to_owned()));
    }
    Ok(())
}

impl AsFd for Directory {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.handle.as_fd()
    }
}
