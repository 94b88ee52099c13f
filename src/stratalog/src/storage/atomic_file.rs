//! A file that has its name only once all of it is durable.

use std::sync::Arc;

use super::{Storage, StorageFile, named};
use crate::error::{Error, Result};

/// The ending of a file that is being written. Whatever has it after a crash is debris.
pub(crate) const TEMPORARY: &str = ".tmp";

/// The name under which `name` is written.
pub(crate) fn temporary(name: &str) -> String {
    format!("{name}{TEMPORARY}")
}

/// A file under its temporary name.
///
/// Crash order: create, write, sync, rename. A crash before the rename leaves debris and the old file.
/// The name itself is durable once the directory is synced, which the caller does: some files need no
/// durable name, and a live log must stop when that sync fails.
///
/// Dropped before [`commit`](Self::commit), it removes the temporary file. A failure to do so leaves the
/// file to the next open.
pub(crate) struct AtomicFile<'a> {
    storage: &'a dyn Storage,
    name: String,
    temporary: String,
    file: Arc<dyn StorageFile>,
    /// It has its name, or is written on later.
    keep: bool,
}

/// A file under its temporary name that is written on later. Nothing removes it by itself.
#[derive(Debug)]
pub(crate) struct PausedFile {
    name: String,
    file: Arc<dyn StorageFile>,
}

impl<'a> AtomicFile<'a> {
    /// Leaves the file as it is until it is [resumed](Self::resume).
    pub(crate) fn pause(mut self) -> PausedFile {
        self.keep = true;
        PausedFile { name: std::mem::take(&mut self.name), file: Arc::clone(&self.file) }
    }

    pub(crate) fn resume(storage: &'a dyn Storage, paused: PausedFile) -> Self {
        let PausedFile { name, file } = paused;
        AtomicFile { storage, temporary: temporary(&name), name, file, keep: false }
    }

    /// A file of `len` zeros that will be called `name`.
    ///
    /// # Errors
    /// As [`Storage::create`].
    pub(crate) fn create(storage: &'a dyn Storage, name: &str, len: u64) -> Result<Self> {
        let temporary = temporary(name);
        match storage.create(&temporary, len) {
            Ok(file) => Ok(AtomicFile { storage, name: name.to_owned(), temporary, file, keep: false }),
            Err(error) => {
                // Gives back what a full disk had left. A failure to do so is the same failure again.
                let _ = storage.remove(&temporary);
                Err(Error::io("create", &temporary, error).in_directory(|| storage.name()))
            }
        }
    }

    fn failed(&self, operation: &'static str) -> impl FnOnce(std::io::Error) -> Error {
        move |error| Error::io(operation, &self.temporary, error).in_directory(|| self.storage.name())
    }

    pub(crate) fn write_at(&self, bytes: &[u8], position: u64) -> Result<()> {
        self.file.write_at(bytes, position).map_err(self.failed("write"))
    }

    pub(crate) fn set_len(&self, len: u64) -> Result<()> {
        self.file.set_len(len).map_err(self.failed("truncate"))
    }

    pub(crate) fn sync(&self) -> Result<()> {
        self.file.sync().map_err(self.failed("sync"))
    }

    /// Syncs the file, then gives it its name.
    pub(crate) fn commit(self) -> Result<Arc<dyn StorageFile>> {
        self.sync()?;
        self.commit_synced()
    }

    /// As [`commit`](Self::commit), of a file that is durable as it is.
    pub(crate) fn commit_synced(mut self) -> Result<Arc<dyn StorageFile>> {
        named::rename(self.storage, &self.temporary, &self.name)?;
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

/// Writes a small file that is there whole or not at all. The caller syncs the directory.
pub(crate) fn write(storage: &dyn Storage, name: &str, bytes: &[u8]) -> Result<()> {
    let file = AtomicFile::create(storage, name, bytes.len() as u64)?;
    file.write_at(bytes, 0)?;
    file.commit().map(drop)
}

/// Keeps bytes `start..end` of the file `from` in the file `to`, durably, before `from` is changed. Run
/// again, it writes the same file again.
pub(crate) fn copy_aside(storage: &dyn Storage, from: &str, start: u64, end: u64, to: &str) -> Result<()> {
    let source = named::open(storage, from)?;
    let copy = AtomicFile::create(storage, to, end.saturating_sub(start))?;
    named::read_through(source.as_ref(), from, start, end, |bytes, at| copy.write_at(bytes, at - start))?;
    copy.commit()?;
    named::sync_directory(storage)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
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
    fn a_file_has_its_name_once_it_is_committed() {
        let storage = MemoryStorage::new();
        let file = AtomicFile::create(&storage, "a", 3).unwrap();
        file.write_at(b"new", 0).unwrap();
        assert!(storage.open("a", Access::Read).is_err());
        file.commit().unwrap();
        assert_eq!(content(&storage, "a"), b"new");
        assert!(storage.open("a.tmp", Access::Read).is_err());
    }

    #[test]
    fn a_file_that_is_given_up_leaves_the_old_one() {
        let storage = MemoryStorage::new();
        write(&storage, "a", b"old").unwrap();
        AtomicFile::create(&storage, "a", 3).unwrap().write_at(b"new", 0).unwrap();
        assert_eq!(content(&storage, "a"), b"old");
        assert_eq!(storage.list().unwrap().len(), 1);
    }

    #[test]
    fn a_copy_holds_the_range_it_was_asked_for() {
        let storage = MemoryStorage::new();
        write(&storage, "a", b"0123456789").unwrap();
        copy_aside(&storage, "a", 3, 7, "b").unwrap();
        assert_eq!(content(&storage, "b"), b"3456");
    }
}
