//! Read-only memory mappings.

#![allow(unsafe_code)]

use std::any::Any;
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;

use super::StorageFile;

/// A reference-counted, read-only mapping of the start of a file.
///
/// Only this crate can create mappings. A custom storage can return those of a storage that it wraps.
#[derive(Clone)]
pub struct Mapping {
    base: *const u8,
    len: usize,
    owner: Arc<dyn Any + Send + Sync>,
}

// SAFETY: `owner` keeps the memory alive at a fixed address. It is only read, through windows onto bytes that
// are no longer modified.
unsafe impl Send for Mapping {}
// SAFETY: All access is read-only, as described above.
unsafe impl Sync for Mapping {}

impl fmt::Debug for Mapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mapping").field("len", &self.len).finish_non_exhaustive()
    }
}

impl Mapping {
    /// # Safety
    /// `base` must be valid for reads of `len` bytes for as long as `owner` lives.
    #[cfg(unix)]
    pub(super) unsafe fn new(base: *const u8, len: usize, owner: Arc<dyn Any + Send + Sync>) -> Self {
        Mapping { base, len, owner }
    }

    /// Maps the first `len` of `bytes`, which nothing can modify while they are shared.
    pub(super) fn of_shared(bytes: Arc<Vec<u8>>, len: usize) -> Self {
        Mapping { base: bytes.as_ptr(), len: len.min(bytes.len()), owner: bytes }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns bytes `start..end`, clamped to the mapping, without copying.
    ///
    /// The range must never be modified again. Callers only request committed frames and finished files.
    pub(crate) fn window(&self, start: usize, end: usize) -> Bytes {
        let end = end.min(self.len);
        if start >= end {
            return Bytes::new();
        }
        // SAFETY: start < end <= len, so the result stays inside the mapping.
        let base = unsafe { self.base.add(start) };
        Bytes::from_owner(Window { base, len: end - start, _owner: Arc::clone(&self.owner) })
    }
}

/// Serves positioned reads from a mapping, so that the underlying file can be closed.
#[derive(Debug)]
pub(crate) struct MappedFile(pub(crate) Mapping);

impl MappedFile {
    fn reject_write(&self) -> io::Result<()> {
        Err(io::Error::new(io::ErrorKind::PermissionDenied, "cannot write to a read-only mapping"))
    }
}

impl StorageFile for MappedFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let start = usize::try_from(position).unwrap_or(usize::MAX);
        let bytes = self.0.window(start, start.saturating_add(buffer.len()));
        let (part, _) = buffer.split_at_mut(bytes.len());
        part.copy_from_slice(&bytes);
        Ok(bytes.len())
    }

    fn write_at(&self, _bytes: &[u8], _position: u64) -> io::Result<()> {
        self.reject_write()
    }

    fn set_len(&self, _len: u64) -> io::Result<()> {
        self.reject_write()
    }

    fn sync(&self) -> io::Result<()> {
        self.reject_write()
    }

    fn map(&self, _len: u64) -> io::Result<Option<Mapping>> {
        Ok(Some(self.0.clone()))
    }
}

/// Prefetches `bytes` into the CPU cache on supported platforms.
#[inline]
pub(crate) fn prefetch(bytes: &[u8]) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    for line in 0..bytes.len().div_ceil(64) {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: A prefetch is only a hint and cannot fault.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(bytes.as_ptr().wrapping_add(line * 64).cast()) };
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    let _ = bytes;
}

struct Window {
    base: *const u8,
    len: usize,
    _owner: Arc<dyn Any + Send + Sync>,
}

// SAFETY: See `Mapping`.
unsafe impl Send for Window {}
// SAFETY: See `Mapping`.
unsafe impl Sync for Window {}

impl AsRef<[u8]> for Window {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: The range is inside the mapping, is kept alive by `_owner`, and is no longer modified.
        unsafe { std::slice::from_raw_parts(self.base, self.len) }
    }
}
