//! In-memory storage, for ephemeral logs and for tools such as Miri that do not support file mappings.

#![allow(unsafe_code)]

use std::alloc::{Layout, alloc_zeroed, dealloc};
use std::any::Any;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use super::{Access, DirectoryEntry, Mapping, Storage, StorageFile, StorageLock, os};
use crate::error::{Error, Result};
use crate::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use crate::sync::{Mutex, RwLock};

/// A [`Storage`] that keeps its files in memory. Clones share the same files.
#[derive(Debug, Clone, Default)]
pub struct MemoryStorage {
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    files: Mutex<BTreeMap<String, Arc<MemoryFile>>>,
    locked: Arc<AtomicBool>,
    /// Whether time and randomness come from the operating system instead of the counters below.
    use_system_clock: bool,
    clock: AtomicI64,
    random: AtomicU64,
}

impl MemoryStorage {
    /// Creates an empty storage with a deterministic clock and random numbers, so that its contents are
    /// reproducible. Timestamps start at the Unix epoch.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty storage that uses the operating system's clock and randomness.
    #[must_use]
    pub fn with_system_clock() -> Self {
        MemoryStorage { shared: Arc::new(Shared { use_system_clock: true, ..Shared::default() }) }
    }

    /// Returns an unlocked, independent copy of all files, as a process crash would leave them.
    ///
    /// # Errors
    /// Fails if memory for the copy cannot be allocated.
    pub fn copy(&self) -> io::Result<MemoryStorage> {
        let copy = if self.shared.use_system_clock { Self::with_system_clock() } else { Self::new() };
        for (name, file) in self.shared.files.lock().iter() {
            let mut bytes = vec![0; file.size()? as usize];
            file.read_at(&mut bytes, 0)?;
            copy.create(name, bytes.len() as u64)?.write_at(&bytes, 0)?;
        }
        copy.shared.clock.store(self.shared.clock.load(Ordering::Relaxed), Ordering::Relaxed);
        copy.shared.random.store(self.shared.random.load(Ordering::Relaxed) ^ 1, Ordering::Relaxed);
        Ok(copy)
    }
}

fn not_found(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("file {name} not found"))
}

impl Storage for MemoryStorage {
    fn name(&self) -> String {
        "memory".into()
    }

    fn lock(&self) -> Result<Box<dyn StorageLock>> {
        if self.shared.locked.swap(true, Ordering::AcqRel) {
            return Err(Error::Locked { directory: self.name(), pid: Some(std::process::id()) });
        }
        Ok(Box::new(MemoryLock { locked: Arc::clone(&self.shared.locked) }))
    }

    fn list(&self) -> io::Result<Vec<DirectoryEntry>> {
        let files = self.shared.files.lock();
        Ok(files.keys().map(|name| DirectoryEntry { name: name.clone(), is_file: true }).collect())
    }

    fn create(&self, name: &str, len: u64) -> io::Result<Arc<dyn StorageFile>> {
        let file = Arc::new(MemoryFile { content: RwLock::new(Content::zeros(len)?) });
        self.shared.files.lock().insert(name.to_owned(), Arc::clone(&file));
        Ok(file)
    }

    fn open(&self, name: &str, _access: Access) -> io::Result<Arc<dyn StorageFile>> {
        let file = self.shared.files.lock().get(name).cloned().ok_or_else(|| not_found(name))?;
        Ok(file)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut files = self.shared.files.lock();
        let file = files.remove(from).ok_or_else(|| not_found(from))?;
        files.insert(to.to_owned(), file);
        Ok(())
    }

    fn reuse(&self, from: &str, to: &str) -> io::Result<Option<Arc<dyn StorageFile>>> {
        let mut files = self.shared.files.lock();
        let mut file = files.remove(from).ok_or_else(|| not_found(from))?;
        // If there are no other references, none can be created while `files` is locked.
        let is_unique =
            Arc::get_mut(&mut file).is_some() && Arc::get_mut(&mut file.content.write().buffer).is_some();
        let name = if is_unique { to } else { from };
        files.insert(name.to_owned(), Arc::clone(&file));
        Ok(is_unique.then_some(file as Arc<dyn StorageFile>))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.shared.files.lock().remove(name).map(drop).ok_or_else(|| not_found(name))
    }

    fn sync_directory(&self) -> io::Result<()> {
        Ok(())
    }

    fn unix_micros(&self) -> i64 {
        if self.shared.use_system_clock {
            return os::unix_micros();
        }
        self.shared.clock.fetch_add(1, Ordering::Relaxed)
    }

    fn uptime_micros(&self) -> i64 {
        if self.shared.use_system_clock {
            os::uptime_micros()
        } else {
            self.shared.clock.load(Ordering::Relaxed)
        }
    }

    fn random(&self) -> u64 {
        if self.shared.use_system_clock {
            return os::random();
        }
        // SplitMix64. The golden files contain salts and log IDs from this exact sequence.
        let mut x = self.shared.random.fetch_add(0x9E37_79B9_7F4A_7C15, Ordering::Relaxed);
        x = (x ^ (x >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        x ^ (x >> 31)
    }
}

#[derive(Debug)]
struct MemoryLock {
    locked: Arc<AtomicBool>,
}

impl StorageLock for MemoryLock {}

impl Drop for MemoryLock {
    fn drop(&mut self) {
        self.locked.store(false, Ordering::Release);
    }
}

/// A file in memory. Positioned I/O takes the lock, while mappings read immutable ranges without it.
#[derive(Debug)]
struct MemoryFile {
    content: RwLock<Content>,
}

#[derive(Debug)]
struct Content {
    buffer: Arc<Buffer>,
    len: usize,
}

impl Content {
    fn zeros(len: u64) -> io::Result<Self> {
        let len = usize::try_from(len).map_err(io::Error::other)?;
        Ok(Content { buffer: Arc::new(Buffer::zeros(len)?), len })
    }

    /// Truncates the contents or extends them with zeros.
    ///
    /// A mapped buffer is kept if it is large enough, because the log truncates its active segment and goes
    /// on writing, and readers must see those writes. Mappings of a buffer that is outgrown keep the old one.
    fn resize(&mut self, len: u64) -> io::Result<()> {
        let is_mapped = Arc::get_mut(&mut self.buffer).is_none();
        if is_mapped && len <= self.buffer.layout.size() as u64 {
            let len = len as usize;
            // SAFETY: The range is inside the buffer and past the end of the file, which no window covers.
            unsafe { self.buffer.base.add(self.len).write_bytes(0, len.saturating_sub(self.len)) };
            self.len = len;
            return Ok(());
        }
        let resized = Content::zeros(len)?;
        let copy_len = self.len.min(resized.len);
        // SAFETY: The buffers are distinct, and both hold at least `copy_len` bytes.
        unsafe { std::ptr::copy_nonoverlapping(self.buffer.base, resized.buffer.base, copy_len) };
        *self = resized;
        Ok(())
    }
}

/// A heap allocation with a stable address.
#[derive(Debug)]
struct Buffer {
    base: *mut u8,
    layout: Layout,
}

impl Buffer {
    /// Allocates zeroed memory, which the operating system only commits once it is written.
    fn zeros(len: usize) -> io::Result<Self> {
        let layout = Layout::array::<u8>(len.max(1)).map_err(io::Error::other)?;
        // SAFETY: The layout has a nonzero size.
        let base = unsafe { alloc_zeroed(layout) };
        if base.is_null() {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                format!("failed to allocate {len} bytes"),
            ));
        }
        Ok(Buffer { base, layout })
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        // SAFETY: The memory was allocated in `zeros` with this layout and is only freed here.
        unsafe { dealloc(self.base, self.layout) };
    }
}

// SAFETY: Access is either under the `MemoryFile` lock or through a `Mapping` window onto immutable bytes.
unsafe impl Send for Buffer {}
// SAFETY: See above.
unsafe impl Sync for Buffer {}

impl StorageFile for MemoryFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.content.read().len as u64)
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let content = self.content.read();
        let start = usize::try_from(position).unwrap_or(usize::MAX).min(content.len);
        let len = buffer.len().min(content.len - start);
        // SAFETY: The range is inside the buffer, and the lock excludes writers.
        unsafe { std::ptr::copy_nonoverlapping(content.buffer.base.add(start), buffer.as_mut_ptr(), len) };
        Ok(len)
    }

    fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        let end = usize::try_from(position.saturating_add(bytes.len() as u64)).map_err(io::Error::other)?;
        let mut content = self.content.write();
        if end > content.len {
            content.resize(end as u64)?;
        }
        // SAFETY: The range is inside the buffer, the lock excludes other positioned I/O, and windows never
        // cover bytes that are still being written.
        unsafe {
            std::ptr::copy_nonoverlapping(
                bytes.as_ptr(),
                content.buffer.base.add(position as usize),
                bytes.len(),
            )
        };
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.content.write().resize(len)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn map(&self, len: u64) -> io::Result<Option<Mapping>> {
        let content = self.content.read();
        let len = len.min(content.len as u64);
        let owner: Arc<dyn Any + Send + Sync> = Arc::clone(&content.buffer) as _;
        // SAFETY: `owner` keeps the buffer alive at a fixed address.
        Ok(Some(unsafe { Mapping::new(content.buffer.base, len as usize, owner) }))
    }
}
