//! In-memory storage with fault injection.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::wrapped::{Hooks, WrappedStorage};
use parking_lot::Mutex;
use stratalog::storage::{DirectoryEntry, MemoryStorage};

/// Returns the error of a read that the device has failed: `EIO`, or `ERROR_CRC` on Windows.
pub fn device_error() -> io::Error {
    io::Error::from_raw_os_error(if cfg!(windows) { 23 } else { 5 })
}

/// Hooks that make one block unreadable, given its file and position.
pub struct BadBlock(pub String, pub u64);

impl Hooks for BadBlock {
    fn bad_block(&self, file: &str) -> Option<u64> {
        (file == self.0).then_some(self.1)
    }
}

/// Hooks that count calls and inject I/O errors. A failed write still writes half of its bytes.
#[derive(Debug, Default)]
pub struct Faults {
    /// The operation that always fails, and its error.
    operation: Mutex<Option<(&'static str, io::ErrorKind)>>,
    /// The number of the call that fails, starting at 1.
    nth: AtomicU64,
    calls: AtomicU64,
    /// Set once a permanent failure has occurred. All later calls fail.
    offline: AtomicBool,
    permanent: AtomicBool,
    syncs: AtomicU64,
    bytes_read: AtomicU64,
    /// The size of the largest file that can be created, or 0 for no limit.
    max_file_bytes: AtomicU64,
    special_files: Mutex<Vec<String>>,
}

pub type FaultyStorage = WrappedStorage<Faults, MemoryStorage>;

impl FaultyStorage {
    pub fn wrap(inner: MemoryStorage) -> Self {
        WrappedStorage::new(Arc::new(inner), Faults::default())
    }
}

impl Default for FaultyStorage {
    fn default() -> Self {
        FaultyStorage::wrap(MemoryStorage::new())
    }
}

impl Faults {
    /// Makes directory listings report that `name` is not a regular file.
    pub fn make_special(&self, name: &str) {
        self.special_files.lock().push(name.to_owned());
    }

    /// Fails every call of `operation`, which is `read` or one of those listed under [`Hooks`].
    /// `create:.tmp` limits it to the files whose names end in `.tmp`.
    pub fn fail(&self, operation: &'static str, error: io::ErrorKind) {
        *self.operation.lock() = Some((operation, error));
    }

    /// Undoes [`fail`](Self::fail).
    pub fn heal(&self) {
        *self.operation.lock() = None;
    }

    /// Fails call number `n` and, if `permanent` is set, every later call.
    pub fn fail_nth(&self, n: u64, permanent: bool) {
        self.permanent.store(permanent, Ordering::SeqCst);
        self.nth.store(n, Ordering::SeqCst);
    }

    pub fn limit_file_size(&self, bytes: u64) {
        self.max_file_bytes.store(bytes, Ordering::SeqCst);
    }

    pub fn calls(&self) -> u64 {
        self.calls.load(Ordering::SeqCst)
    }

    pub fn syncs(&self) -> u64 {
        self.syncs.load(Ordering::SeqCst)
    }

    pub fn bytes_read(&self) -> u64 {
        self.bytes_read.load(Ordering::SeqCst)
    }
}

impl Hooks for Faults {
    fn before(&self, operation: &str, file: &str) -> io::Result<()> {
        let n = self.calls.fetch_add(1, Ordering::SeqCst) + 1;
        if operation.starts_with("sync") {
            self.syncs.fetch_add(1, Ordering::SeqCst);
        }
        if self.offline.load(Ordering::SeqCst) {
            return Err(io::Error::other("injected: device offline"));
        }
        if n == self.nth.load(Ordering::SeqCst) {
            self.offline.store(self.permanent.load(Ordering::SeqCst), Ordering::SeqCst);
            return Err(io::Error::other(format!("injected: {operation}")));
        }
        let operation = if operation.starts_with("flush_range") { "flush_range" } else { operation };
        let matches = |failing: &str| {
            let (name, suffix) = failing.split_once(':').unwrap_or((failing, ""));
            name == operation && file.ends_with(suffix)
        };
        match *self.operation.lock() {
            Some((failing, error)) if matches(failing) => {
                Err(io::Error::new(error, format!("injected: {operation}")))
            }
            _ => Ok(()),
        }
    }
    fn read(&self, bytes: usize) -> io::Result<()> {
        self.bytes_read.fetch_add(bytes as u64, Ordering::SeqCst);
        self.before("read", "")
    }
    fn after_list(&self, entries: &mut [DirectoryEntry]) {
        let special_files = self.special_files.lock();
        entries.iter_mut().for_each(|entry| entry.is_file = !special_files.contains(&entry.name));
    }
    fn before_create(&self, len: u64) -> io::Result<()> {
        let max_file_bytes = self.max_file_bytes.load(Ordering::SeqCst);
        if max_file_bytes > 0 && len > max_file_bytes {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "injected: no space left"));
        }
        Ok(())
    }
    fn tears_writes(&self) -> bool {
        true
    }
}
