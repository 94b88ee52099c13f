//! Wrappers around storage operations that add the operation and file name to errors.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::os::is_bad_block;
use super::{Access, DirectoryEntry, Storage, StorageFile, read_full};
use crate::error::{Error, Result};

/// The buffer size of [`read_chunks`].
const CHUNK_BYTES: u64 = 1 << 20;
/// The unit in which the operating system caches a file, and in which a bad sector makes it unreadable.
pub(crate) const PAGE_BYTES: usize = 4 << 10;

/// Returns a function that adds context to an I/O error.
fn error_context(
    storage: &dyn Storage,
    operation: &'static str,
    name: &str,
) -> impl FnOnce(io::Error) -> Error {
    move |error| Error::io(operation, name, error).in_directory(|| storage.name())
}

pub(crate) fn list(storage: &dyn Storage) -> Result<Vec<DirectoryEntry>> {
    storage.list().map_err(|e| Error::io("list", storage.name(), e))
}

/// Returns when the directory last changed, as the time since the Unix epoch, if that is known.
///
/// This is the status change time, which unlike the modification time cannot be set back.
#[cfg(unix)]
pub(crate) fn directory_changed(storage: &dyn Storage) -> Option<Duration> {
    use std::os::unix::fs::MetadataExt;

    let metadata = storage.os_directory()?.metadata().ok()?;
    let seconds = Duration::from_secs(metadata.ctime().try_into().ok()?);
    seconds.checked_add(Duration::from_nanos(metadata.ctime_nsec().try_into().ok()?))
}

/// Returns when the directory was last modified, as the time since the Unix epoch, if that is known.
#[cfg(not(unix))]
pub(crate) fn directory_changed(storage: &dyn Storage) -> Option<Duration> {
    storage.os_directory()?.metadata().ok()?.modified().ok()?.duration_since(std::time::UNIX_EPOCH).ok()
}

/// Opens a file for reading.
pub(crate) fn open(storage: &dyn Storage, name: &str) -> Result<Arc<dyn StorageFile>> {
    storage.open(name, Access::Read).map_err(error_context(storage, "open", name))
}

/// Opens a file for reading, or returns `None` if it does not exist.
pub(crate) fn find(storage: &dyn Storage, name: &str) -> Result<Option<Arc<dyn StorageFile>>> {
    match storage.open(name, Access::Read) {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error_context(storage, "open", name)(error)),
    }
}

pub(crate) fn size(file: &dyn StorageFile, name: &str) -> Result<u64> {
    file.size().map_err(|e| Error::io("stat", name, e))
}

/// Opens the file `name` and returns its size.
pub(crate) fn size_by_name(storage: &dyn Storage, name: &str) -> Result<u64> {
    size(open(storage, name)?.as_ref(), name)
}

/// Reads until `buffer` is full or the file ends, and returns the number of bytes read.
///
/// The error for an unreadable block has its position.
pub(crate) fn read(file: &dyn StorageFile, name: &str, buffer: &mut [u8], position: u64) -> Result<usize> {
    read_around(file, name, buffer, position, |_, error| Err(error))
}

/// Reads the start of a file that the log can do without. Returns `None` if it is missing or unreadable.
pub(crate) fn read_optional(storage: &dyn Storage, name: &str, buffer: &mut [u8]) -> Result<Option<usize>> {
    let Some(file) = find(storage, name)? else { return Ok(None) };
    match read(file.as_ref(), name, buffer, 0) {
        Err(error) if error.is_unreadable() => Ok(None),
        result => result.map(Some),
    }
}

/// Like [`read`], but fails only if one of the first `needed` bytes is unreadable.
pub(crate) fn read_ahead(
    file: &dyn StorageFile,
    name: &str,
    buffer: &mut [u8],
    position: u64,
    needed: usize,
) -> Result<usize> {
    match read_full(file, buffer, position) {
        Err(error) if is_bad_block(&error) => {
            let needed = needed.min(buffer.len());
            read(file, name, &mut buffer[..needed], position)
        }
        result => result.map_err(|error| Error::io("read", name, error)),
    }
}

/// Like [`read`], but an unreadable block yields zeros. The caller must verify the bytes that it gets.
///
/// This is only for verification and repair. A reader must not take an outage for corruption.
pub(crate) fn read_or_zeros(
    file: &dyn StorageFile,
    name: &str,
    buffer: &mut [u8],
    position: u64,
) -> Result<usize> {
    read_around(file, name, buffer, position, |_, _| Ok(()))
}

/// Like [`read_or_zeros`], but first calls `on_unreadable` with the position and error of each unreadable block.
pub(crate) fn read_around(
    file: &dyn StorageFile,
    name: &str,
    buffer: &mut [u8],
    position: u64,
    mut on_unreadable: impl FnMut(u64, Error) -> Result<()>,
) -> Result<usize> {
    let to_error = |error| Error::io("read", name, error);
    match read_full(file, buffer, position) {
        Err(error) if is_bad_block(&error) => {}
        result => return result.map_err(to_error),
    }
    // This fails if the whole file system has shut down.
    let len = size(file, name)?.saturating_sub(position).min(buffer.len() as u64) as usize;
    let mut filled = 0;
    while filled < len {
        let start = position + filled as u64;
        let offset = start % PAGE_BYTES as u64;
        let end = len.min(filled + PAGE_BYTES - offset as usize);
        let block = buffer.get_mut(filled..end).unwrap_or_default();
        match read_full(file, block, start) {
            Ok(n) if n < block.len() => return Ok(filled + n),
            Ok(_) => {}
            Err(error) if is_bad_block(&error) => {
                on_unreadable(start - offset, Error::unreadable(name, start - offset, error))?;
                block.fill(0);
            }
            Err(error) => return Err(to_error(error)),
        }
        filled = end;
    }
    Ok(len)
}

/// Grows `memory` as necessary, and returns a range of `len` bytes in it for reading a file at `position`.
///
/// The range has the same page alignment as the position. A large `Vec` starts 16 bytes into a page, which
/// makes the copy five times slower on some CPUs.
pub(crate) fn aligned_range(memory: &mut Vec<u8>, position: u64, len: usize) -> Range<usize> {
    memory.resize(memory.len().max(len + PAGE_BYTES), 0);
    let start = (position as usize).wrapping_sub(memory.as_ptr().addr()) % PAGE_BYTES;
    start..start + len
}

/// Calls `visit` with each chunk of `start..end` and its position, stopping early at the end of the file.
pub(crate) fn read_chunks(
    file: &dyn StorageFile,
    name: &str,
    start: u64,
    end: u64,
    mut visit: impl FnMut(&[u8], u64) -> Result<()>,
) -> Result<()> {
    let mut memory = Vec::new();
    let mut offset = start;
    while offset < end {
        let range = aligned_range(&mut memory, offset, CHUNK_BYTES.min(end - offset) as usize);
        let Some(buffer) = memory.get_mut(range) else { break };
        let n = read(file, name, buffer, offset)?;
        if n == 0 {
            break;
        }
        visit(buffer.get(..n).unwrap_or_default(), offset)?;
        offset += n as u64;
    }
    Ok(())
}

/// Returns the checksum of `start..end`, stopping early at the end of the file.
pub(crate) fn checksum(storage: &dyn Storage, name: &str, start: u64, end: u64) -> Result<u32> {
    let mut checksum = crc32fast::Hasher::new();
    read_chunks(open(storage, name)?.as_ref(), name, start, end, |bytes, _| {
        checksum.update(bytes);
        Ok(())
    })?;
    Ok(checksum.finalize())
}

pub(crate) fn rename(storage: &dyn Storage, from: &str, to: &str) -> Result<()> {
    storage.rename(from, to).map_err(error_context(storage, "rename", from))
}

/// Removes a file if it exists.
pub(crate) fn remove(storage: &dyn Storage, name: &str) -> Result<()> {
    match storage.remove(name) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error_context(storage, "remove", name)(error))
        }
        _ => Ok(()),
    }
}

pub(crate) fn sync_directory(storage: &dyn Storage) -> Result<()> {
    storage.sync_directory().map_err(|e| Error::io("sync directory", storage.name(), e))
}
