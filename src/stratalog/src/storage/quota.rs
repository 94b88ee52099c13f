//! Presents a storage as a volume of [`max_disk_bytes`](crate::Options::max_disk_bytes).
//!
//! The rest of the log handles that volume like any other, with the help of its reserved space. The files are
//! measured once, when the directory is locked, and each later change adjusts their total.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::storage::{Access, DirectoryEntry, Mapping, Space, Storage, StorageFile, StorageLock, file_ops};
use crate::sync::Mutex;
use crate::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Files count in whole blocks of this size, as they do on most file systems.
const BLOCK_BYTES: u64 = 4 << 10;

/// The allowance for the lock file and the directory itself.
const OVERHEAD_BYTES: u64 = 64 << 10;

/// The limit on the total size of a log's files, and how much of it they use.
#[derive(Debug)]
pub(crate) struct Quota {
    /// The storage without the limit.
    storage: Arc<dyn Storage>,
    limit: u64,
    /// Selects the existing files that count, by name.
    is_counted: fn(&str) -> bool,
    /// This changes only while `files` is locked.
    used: AtomicU64,
    is_suspended: AtomicBool,
    /// This is locked while a file is created, resized, renamed or removed, so that it always agrees with the directory.
    files: Mutex<HashMap<String, Arc<FileSize>>>,
}

/// The size that counts for one file, whatever its current name.
#[derive(Debug, Default)]
struct FileSize {
    bytes: AtomicU64,
    is_removed: AtomicBool,
}

impl Quota {
    pub(crate) fn new(storage: Arc<dyn Storage>, limit: u64, is_counted: fn(&str) -> bool) -> Arc<Self> {
        Arc::new(Quota {
            storage,
            limit,
            is_counted,
            used: AtomicU64::new(0),
            is_suspended: AtomicBool::new(false),
            files: Mutex::default(),
        })
    }

    /// Returns the storage whose files count against this quota.
    pub(crate) fn storage(self: &Arc<Self>) -> Arc<dyn Storage> {
        Arc::new(LimitedStorage(Arc::clone(self)))
    }

    pub(crate) fn limit(&self) -> u64 {
        self.limit
    }

    /// Lets files grow beyond the limit, because a log that was written without it needs space in order to shrink.
    /// Appends are still refused, since the reported free space does not change.
    pub(crate) fn suspend(&self) {
        self.is_suspended.store(true, Ordering::Relaxed);
    }

    /// Ends a suspension.
    pub(crate) fn enforce(&self) {
        self.is_suspended.store(false, Ordering::Relaxed);
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.is_suspended.load(Ordering::Relaxed)
    }

    /// Returns whether the log will reach the limit before it fills the real volume.
    pub(crate) fn is_binding(&self) -> bool {
        self.remaining() <= self.available_on_volume()
    }

    /// Returns the free space on the real volume, or `u64::MAX` if that is unknown.
    pub(crate) fn available_on_volume(&self) -> u64 {
        self.storage.space().map_or(u64::MAX, |space| space.available_bytes)
    }

    /// Returns the error of a call that would exceed the limit.
    pub(crate) fn error(&self) -> io::Error {
        Error::DiskLimit { limit: self.limit }.into()
    }

    fn remaining(&self) -> u64 {
        self.limit.saturating_sub(self.used.load(Ordering::Relaxed))
    }

    /// Counts the existing files, and suspends the limit if they exceed it.
    fn measure(&self) -> Result<()> {
        let mut files = self.files.lock();
        files.clear();
        let mut used = OVERHEAD_BYTES;
        for entry in self.storage.list().map_err(|error| Error::io("list", self.storage.name(), error))? {
            if entry.is_file && (self.is_counted)(&entry.name) {
                let bytes = in_blocks(file_ops::size_by_name(self.storage.as_ref(), &entry.name)?);
                used = used.saturating_add(bytes);
                files.insert(
                    entry.name,
                    Arc::new(FileSize { bytes: AtomicU64::new(bytes), ..FileSize::default() }),
                );
            }
        }
        self.used.store(used, Ordering::Relaxed);
        if used > self.limit {
            self.suspend();
        }
        Ok(())
    }

    /// Counts at least `len` bytes for a file, before it grows. The caller has locked `files`.
    fn charge(&self, file: &FileSize, len: u64) -> io::Result<()> {
        if file.is_removed.load(Ordering::Relaxed) {
            return Ok(());
        }
        let growth = in_blocks(len).saturating_sub(file.bytes.load(Ordering::Relaxed));
        if growth > self.remaining() && !self.is_suspended() {
            return Err(self.error());
        }
        file.bytes.fetch_add(growth, Ordering::Relaxed);
        self.used.fetch_add(growth, Ordering::Relaxed);
        Ok(())
    }

    /// Counts at most `len` bytes for a file, after it has shrunk. The caller has locked `files`.
    fn refund(&self, file: &FileSize, len: u64) {
        let excess = file.bytes.load(Ordering::Relaxed).saturating_sub(in_blocks(len));
        file.bytes.fetch_sub(excess, Ordering::Relaxed);
        self.used.fetch_sub(excess, Ordering::Relaxed);
    }

    /// Stops counting a file that has been removed or replaced. The caller has locked `files`.
    fn forget(&self, file: Option<Arc<FileSize>>) {
        if let Some(file) = file {
            self.refund(&file, 0);
            file.is_removed.store(true, Ordering::Relaxed);
        }
    }

    fn record_rename(
        &self,
        files: &mut HashMap<String, Arc<FileSize>>,
        from: &str,
        to: &str,
    ) -> Arc<FileSize> {
        let size = files.remove(from).unwrap_or_default();
        self.forget(files.insert(to.to_owned(), Arc::clone(&size)));
        size
    }
}

fn in_blocks(bytes: u64) -> u64 {
    bytes.checked_next_multiple_of(BLOCK_BYTES).unwrap_or(u64::MAX)
}

/// A storage whose files cannot outgrow a quota. It does not support [`Storage::share`], which only the target of a
/// snapshot needs.
#[derive(Debug)]
struct LimitedStorage(Arc<Quota>);

impl LimitedStorage {
    fn limited(&self, file: Arc<dyn StorageFile>, size: Arc<FileSize>) -> Arc<dyn StorageFile> {
        Arc::new(LimitedFile { file, size, quota: Arc::clone(&self.0) })
    }
}

impl Storage for LimitedStorage {
    fn lock(&self) -> Result<Box<dyn StorageLock>> {
        let lock = self.0.storage.lock()?;
        self.0.measure()?;
        Ok(lock)
    }

    fn create(&self, name: &str, len: u64) -> io::Result<Arc<dyn StorageFile>> {
        let mut files = self.0.files.lock();
        let size = Arc::new(FileSize::default());
        self.0.charge(&size, len)?;
        let result = self.0.storage.create(name, len);
        // A failure can leave a file behind too, which counts until the caller removes it.
        self.0.forget(files.insert(name.to_owned(), Arc::clone(&size)));
        Ok(self.limited(result?, size))
    }

    fn open(&self, name: &str, access: Access) -> io::Result<Arc<dyn StorageFile>> {
        if access == Access::Read {
            return self.0.storage.open(name, access);
        }
        let mut files = self.0.files.lock();
        let file = self.0.storage.open(name, access)?;
        Ok(self.limited(file, Arc::clone(files.entry(name.to_owned()).or_default())))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut files = self.0.files.lock();
        self.0.storage.rename(from, to)?;
        self.0.record_rename(&mut files, from, to);
        Ok(())
    }

    fn reuse(&self, from: &str, to: &str) -> io::Result<Option<Arc<dyn StorageFile>>> {
        let mut files = self.0.files.lock();
        let Some(file) = self.0.storage.reuse(from, to)? else { return Ok(None) };
        Ok(Some(self.limited(file, self.0.record_rename(&mut files, from, to))))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut files = self.0.files.lock();
        let result = self.0.storage.remove(name);
        if result.as_ref().err().is_none_or(|error| error.kind() == io::ErrorKind::NotFound) {
            self.0.forget(files.remove(name));
        }
        result
    }

    fn space(&self) -> Option<Space> {
        let volume = self.0.storage.space().unwrap_or(Space::new(u64::MAX, u64::MAX));
        Some(Space::new(volume.total_bytes.min(self.0.limit), volume.available_bytes.min(self.0.remaining())))
    }

    fn name(&self) -> String {
        self.0.storage.name()
    }

    fn path(&self) -> Option<&Path> {
        self.0.storage.path()
    }

    fn check_takeover(&self) -> io::Result<()> {
        self.0.storage.check_takeover()
    }

    fn list(&self) -> io::Result<Vec<DirectoryEntry>> {
        self.0.storage.list()
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.0.storage.sync_directory()
    }

    fn os_directory(&self) -> Option<&std::fs::File> {
        self.0.storage.os_directory()
    }

    fn has_lock_file(&self) -> bool {
        self.0.storage.has_lock_file()
    }

    fn replacement(&self) -> Option<Arc<dyn Storage>> {
        self.0.storage.replacement()
    }

    fn unix_micros(&self) -> i64 {
        self.0.storage.unix_micros()
    }

    fn uptime_micros(&self) -> i64 {
        self.0.storage.uptime_micros()
    }

    fn random(&self) -> u64 {
        self.0.storage.random()
    }
}

#[derive(Debug)]
struct LimitedFile {
    file: Arc<dyn StorageFile>,
    size: Arc<FileSize>,
    quota: Arc<Quota>,
}

impl LimitedFile {
    /// Prepares for a write. Appends stay within preallocated space, and therefore take no lock.
    fn make_room(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        let end = position.saturating_add(bytes.len() as u64);
        if end <= self.size.bytes.load(Ordering::Relaxed) {
            return Ok(());
        }
        let _files = self.quota.files.lock();
        self.quota.charge(&self.size, end)
    }
}

impl StorageFile for LimitedFile {
    fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        self.make_room(bytes, position)?;
        self.file.write_at(bytes, position)
    }

    fn store_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        self.make_room(bytes, position)?;
        self.file.store_at(bytes, position)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let _files = self.quota.files.lock();
        self.quota.charge(&self.size, len)?;
        self.file.set_len(len)?;
        self.quota.refund(&self.size, len);
        Ok(())
    }

    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.file.read_at(buffer, position)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    fn flush_range(&self, start: u64, end: u64) -> io::Result<()> {
        self.file.flush_range(start, end)
    }

    fn start_writeback(&self, start: u64, end: u64) -> io::Result<()> {
        self.file.start_writeback(start, end)
    }

    fn zeros_from(&self) -> Option<u64> {
        self.file.zeros_from()
    }

    fn needs_zero_fill(&self) -> bool {
        self.file.needs_zero_fill()
    }

    fn os_file(&self) -> Option<&std::fs::File> {
        self.file.os_file()
    }

    fn map(&self, len: u64) -> io::Result<Option<Mapping>> {
        self.file.map(len)
    }
}
