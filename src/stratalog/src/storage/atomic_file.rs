//! Atomic file creation: write a temporary file, sync it, and rename it into place.

use std::sync::Arc;

use super::{Storage, StorageFile, file_ops};
use crate::error::{CREATE, Error, Result};

/// The suffix of temporary files. Any that remain after a crash can be deleted.
pub(crate) const TEMP_SUFFIX: &str = ".tmp";

/// The suffix of a file that is being replaced in two steps, which only happens on Windows. It counts as the
/// original for as long as no file has the original name.
pub(crate) const REPLACED_SUFFIX: &str = ".stratalog-replaced";

/// The prefix of a removed file that Windows keeps until it is closed.
pub(crate) const REMOVED_PREFIX: &str = "stratalog.removed-";

/// Returns the temporary name used while writing `name`.
pub(crate) fn temporary(name: &str) -> String {
    format!("{name}{TEMP_SUFFIX}")
}

/// A temporary file that atomically replaces its target when committed.
///
/// A crash before the rename leaves the target unchanged. The caller must sync the directory to make the
/// rename durable, because some files do not need that, and an open log must stop if that sync fails.
///
/// Dropping an uncommitted file removes it. If that fails, it is removed when the log is next opened.
pub(crate) struct AtomicFile<'a> {
    storage: &'a dyn Storage,
    name: String,
    temporary: String,
    file: Arc<dyn StorageFile>,
    /// Set once the file is committed, so that it is not removed on drop.
    keep: bool,
}

impl<'a> AtomicFile<'a> {
    /// Creates a temporary file of `len` zeros that will be renamed to `name`.
    pub(crate) fn create(storage: &'a dyn Storage, name: &str, len: u64) -> Result<Self> {
        let temporary = temporary(name);
        match storage.create(&temporary, len) {
            Ok(file) => Ok(AtomicFile { storage, name: name.to_owned(), temporary, file, keep: false }),
            Err(error) => {
                // Release any partially allocated space. Only the original error is worth reporting.
                let _ = storage.remove(&temporary);
                Err(Error::io(CREATE, &temporary, error).in_directory(|| storage.name()))
            }
        }
    }

    fn error_context(&self, operation: &'static str) -> impl FnOnce(std::io::Error) -> Error {
        move |error| Error::io(operation, &self.temporary, error).in_directory(|| self.storage.name())
    }

    pub(crate) fn write_at(&self, bytes: &[u8], position: u64) -> Result<()> {
        self.file.write_at(bytes, position).map_err(self.error_context("write"))
    }

    pub(crate) fn start_writeback(&self, start: u64, end: u64) -> Result<()> {
        self.file.start_writeback(start, end).map_err(self.error_context("sync"))
    }

    pub(crate) fn set_len(&self, len: u64) -> Result<()> {
        self.file.set_len(len).map_err(self.error_context("truncate"))
    }

    pub(crate) fn sync(&self) -> Result<()> {
        self.file.sync().map_err(self.error_context("sync"))
    }

    /// Syncs the file and renames it into place.
    pub(crate) fn commit(self) -> Result<Arc<dyn StorageFile>> {
        self.sync()?;
        self.commit_synced()
    }

    /// Renames a file that has already been synced into place.
    pub(crate) fn commit_synced(mut self) -> Result<Arc<dyn StorageFile>> {
        file_ops::rename(self.storage, &self.temporary, &self.name)?;
        self.keep = true;
        Ok(Arc::clone(&self.file))
    }
}

impl Drop for AtomicFile<'_> {
    fn drop(&mut self) {
        if !self.keep {
            let _ = self.storage.remove(&self.temporary);
        }
    }
}

/// Writes a small file atomically. The caller must sync the directory.
pub(crate) fn write(storage: &dyn Storage, name: &str, bytes: &[u8]) -> Result<()> {
    let file = AtomicFile::create(storage, name, bytes.len() as u64)?;
    file.write_at(bytes, 0)?;
    file.commit().map(drop)
}

/// Durably backs up bytes `start..end` of the file `from` to the file `to`. This is idempotent.
pub(crate) fn back_up_range(storage: &dyn Storage, from: &str, start: u64, end: u64, to: &str) -> Result<()> {
    let source = file_ops::open(storage, from)?;
    let copy = AtomicFile::create(storage, to, end.saturating_sub(start))?;
    file_ops::read_chunks(source.as_ref(), from, start, end, |bytes, offset| {
        copy.write_at(bytes, offset - start)
    })?;
    copy.commit()?;
    file_ops::sync_directory(storage)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::{Access, MemoryStorage};

    fn content(storage: &MemoryStorage, name: &str) -> Vec<u8> {
        let file = storage.open(name, Access::Read).unwrap();
        let mut bytes = vec![0; file.size().unwrap() as usize];
        file.read_at(&mut bytes, 0).unwrap();
        bytes
    }

    #[test]
    fn file_appears_on_commit() {
        let storage = MemoryStorage::new();
        let file = AtomicFile::create(&storage, "a", 3).unwrap();
        file.write_at(b"new", 0).unwrap();
        assert!(storage.open("a", Access::Read).is_err());
        file.commit().unwrap();
        assert_eq!(content(&storage, "a"), b"new");
        assert!(storage.open("a.tmp", Access::Read).is_err());
    }

    #[test]
    fn drop_without_commit_keeps_old_file() {
        let storage = MemoryStorage::new();
        write(&storage, "a", b"old").unwrap();
        AtomicFile::create(&storage, "a", 3).unwrap().write_at(b"new", 0).unwrap();
        assert_eq!(content(&storage, "a"), b"old");
        assert_eq!(storage.list().unwrap().len(), 1);
    }

    #[test]
    fn backup_contains_requested_range() {
        let storage = MemoryStorage::new();
        write(&storage, "a", b"0123456789").unwrap();
        back_up_range(&storage, "a", 3, 7, "b").unwrap();
        assert_eq!(content(&storage, "b"), b"3456");
    }
}
