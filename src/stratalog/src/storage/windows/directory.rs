//! Creating, replacing and removing files that may be open, and making those changes durable.
//!
//! Windows keeps the name of a deleted file until its last handle is closed, unless the deletion has POSIX
//! semantics. A file is therefore given a unique name before it is deleted.
//!
//! Replacing an open file also needs POSIX semantics, which `fs::rename` falls back on. If that fails, as it
//! does under Wine, the old file is first renamed to `NAME.stratalog-replaced`. It counts as `NAME` until
//! another file has that name, so a crash leaves one of the two. Another process's listing can miss both.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::windows::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf, Prefix};

use windows_sys::Win32::Foundation::ERROR_ACCESS_DENIED;
use windows_sys::Win32::Storage::FileSystem::FILE_FLAG_BACKUP_SEMANTICS;

use super::sys::{self, has_code, retry};
use crate::error::{Error, Result};
use crate::storage::atomic_file::{REMOVED_PREFIX, REPLACED_SUFFIX};
use crate::storage::location::check_is_path;
use crate::storage::{Access, DirectoryEntry, os};
use crate::sync::Mutex;

#[derive(Debug)]
pub(crate) struct Directory {
    /// The path as the user knows it.
    absolute_path: PathBuf,
    /// The path without links, which could be changed while the log is open.
    resolved_path: PathBuf,
    /// Makes sync failures sticky, since a retry could succeed without persisting anything.
    sync_failed: Mutex<bool>,
    /// Held while a name changes, so that this storage never sees or undoes half of its own replacement.
    names: Mutex<()>,
}

impl Directory {
    /// Opens a directory, creating it and its ancestors if necessary. They become durable with its first sync.
    pub(crate) fn create(path: &Path) -> Result<Self> {
        check_is_path(path)?;
        if !path.exists() {
            let result = fs::create_dir_all(path);
            result.map_err(|e| Error::io("create directory", path.display().to_string(), e))?;
        }
        Self::open(path)
    }

    pub(crate) fn open(path: &Path) -> Result<Self> {
        check_is_path(path)?;
        let absolute_path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let directory = absolute_path.display().to_string();
        let resolved_path = fs::canonicalize(path).map_err(|e| Error::io("open directory", &directory, e))?;
        if !resolved_path.is_dir() {
            return Err(Error::NotALog { directory, found: "a file".into() });
        }
        Ok(Directory { absolute_path, resolved_path, sync_failed: Mutex::new(false), names: Mutex::new(()) })
    }

    pub(super) fn path(&self) -> &Path {
        &self.absolute_path
    }

    pub(super) fn display_path(&self) -> String {
        self.absolute_path.display().to_string()
    }

    pub(super) fn join(&self, name: &str) -> PathBuf {
        self.resolved_path.join(name)
    }

    fn replaced(&self, name: &str) -> PathBuf {
        self.join(&format!("{name}{REPLACED_SUFFIX}"))
    }

    fn open_handle(&self, access: Access) -> io::Result<File> {
        retry(|| options(access).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(&self.resolved_path))
    }

    /// Rejects file systems on which [`sync`](Self::sync) may succeed without having any effect.
    pub(super) fn check_file_system(&self) -> io::Result<()> {
        // A server may report NTFS whatever it uses, as Samba does. Mapped drives resolve to this prefix too.
        let name = match self.resolved_path.components().next() {
            Some(Component::Prefix(prefix)) if matches!(prefix.kind(), Prefix::VerbatimUNC(..)) => {
                "a network share".to_owned()
            }
            _ => sys::file_system(&self.open_handle(Access::Read)?)?,
        };
        if name == "NTFS" {
            return Ok(());
        }
        let text = format!("renames on {name} may not be durable; use a directory on a local NTFS volume");
        Err(io::Error::new(ErrorKind::Unsupported, text))
    }

    /// Flushes the directory, which on NTFS includes its ancestors.
    pub(super) fn sync(&self) -> io::Result<()> {
        let mut failed = self.sync_failed.lock();
        if *failed {
            return Err(io::Error::other(
                "an earlier sync failed, so changes to the directory may not be durable; open the log again",
            ));
        }
        let result = self.open_handle(Access::Write)?.sync_all();
        *failed = result.is_err();
        result
    }

    /// Cleans up after an earlier writer, and clears a sync failure. The caller holds the lock.
    pub(super) fn recover(&self) -> io::Result<()> {
        *self.sync_failed.lock() = false;
        let _names = self.names.lock();
        for (name, is_file) in self.entries()? {
            if name.starts_with(REMOVED_PREFIX) {
                // This fails if a reader still has the file open, in which case closing it deletes it.
                let _ = fs::remove_file(self.join(&name));
            } else if let Some(original) = name.strip_suffix(REPLACED_SUFFIX).filter(|_| is_file) {
                self.settle(original)?;
            }
        }
        Ok(())
    }

    /// Returns the name of every entry, and whether the entry is a regular file.
    fn entries(&self) -> io::Result<Vec<(String, bool)>> {
        let describe = |entry: fs::DirEntry| {
            Ok((entry.file_name().to_string_lossy().into_owned(), entry.file_type()?.is_file()))
        };
        fs::read_dir(&self.resolved_path)?.map(|entry| describe(entry?)).collect()
    }

    pub(super) fn list(&self) -> io::Result<Vec<DirectoryEntry>> {
        let _names = self.names.lock();
        let mut entries = BTreeMap::new();
        for (name, is_file) in self.entries()? {
            if !name.starts_with(REMOVED_PREFIX) {
                let original = name.strip_suffix(REPLACED_SUFFIX).filter(|_| is_file);
                entries.insert(original.unwrap_or(&name).to_owned(), is_file);
            }
        }
        Ok(entries.into_iter().map(|(name, is_file)| DirectoryEntry { name, is_file }).collect())
    }

    /// Opens an existing regular file without following symbolic links.
    pub(super) fn open_file(&self, name: &str, access: Access) -> io::Result<File> {
        let open = |path: PathBuf| {
            retry(|| {
                check_is_file(&path)?;
                options(access).open(&path)
            })
        };
        let is_missing =
            |result: &io::Result<File>| matches!(result, Err(e) if e.kind() == ErrorKind::NotFound);
        let mut result = open(self.join(name));
        // Another process may be replacing the file, and may finish between these two attempts.
        for path in [self.replaced(name), self.join(name)] {
            if is_missing(&result) {
                result = open(path);
            }
        }
        result
    }

    /// Creates a file. An existing file is removed rather than truncated, as it may be open or hard-linked.
    pub(super) fn create_file(&self, name: &str) -> io::Result<File> {
        match self.remove(name) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => retry(|| options(Access::Write).create_new(true).open(self.join(name))),
        }
    }

    pub(super) fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let source = self.join(from);
        let target = self.join(to);
        retry(|| {
            let _names = self.names.lock();
            self.settle(from)?;
            self.settle(to)?;
            match fs::rename(&source, &target) {
                Err(error) if has_code(&error, ERROR_ACCESS_DENIED) && target.is_file() => {
                    fs::rename(&target, self.replaced(to))?;
                    let result = fs::rename(&source, &target);
                    // If this fails, the next change to the name tries again.
                    let _ = self.settle(to);
                    result
                }
                result => result,
            }
        })
    }

    pub(super) fn remove(&self, name: &str) -> io::Result<()> {
        retry(|| {
            let _names = self.names.lock();
            self.settle(name)?;
            self.delete(&self.join(name))
        })
    }

    /// Finishes an interrupted replacement of `name` if the new file is in place, and undoes it otherwise.
    fn settle(&self, name: &str) -> io::Result<()> {
        let path = self.join(name);
        let replaced = self.replaced(name);
        if !fs::exists(&replaced)? {
            Ok(())
        } else if fs::exists(&path)? {
            self.delete(&replaced)
        } else {
            fs::rename(replaced, path)
        }
    }

    /// Frees the name of a file at once, and its space when it is closed.
    fn delete(&self, path: &Path) -> io::Result<()> {
        if fs::symlink_metadata(path)?.is_dir() {
            return Err(ErrorKind::IsADirectory.into());
        }
        let removed = self.join(&format!("{REMOVED_PREFIX}{:016x}", os::random()));
        match fs::rename(path, &removed) {
            // A new name may need space, and the log removes files to recover from a full volume.
            Err(error) if error.kind() == ErrorKind::StorageFull => return fs::remove_file(path),
            result => result?,
        }
        // The caller must learn that the contents were not erased. The next writer tries again.
        retry(|| fs::remove_file(&removed)).map_err(|error| {
            io::Error::new(error.kind(), format!("failed to delete {}: {error}", removed.display()))
        })
    }
}

/// By default, the standard library lets other handles read, write, rename and delete the file.
fn options(access: Access) -> fs::OpenOptions {
    let mut options = File::options();
    options.read(true).write(access == Access::Write);
    options
}

/// Fails unless `path` is a regular file.
pub(super) fn check_is_file(path: &Path) -> io::Result<()> {
    let found = match fs::symlink_metadata(path)?.file_type() {
        kind if kind.is_file() => return Ok(()),
        kind if kind.is_dir() => "a directory",
        _ => "a link or special file",
    };
    Err(io::Error::new(ErrorKind::InvalidInput, format!("expected a regular file, found {found}")))
}
