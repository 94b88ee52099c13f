//! Calls on a storage whose errors name the operation and the file.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use super::{Access, Storage, StorageFile, read_full};
use crate::error::{Error, Result};

/// Bytes that [`read_through`] reads at once.
const PIECE: u64 = 1 << 20;
const PAGE: usize = 4 << 10;

/// The error of a call on a file of the storage.
fn failed(storage: &dyn Storage, operation: &'static str, name: &str) -> impl FnOnce(io::Error) -> Error {
    move |error| Error::io(operation, name, error).in_directory(|| storage.name())
}

/// An existing file, for reading.
pub(crate) fn open(storage: &dyn Storage, name: &str) -> Result<Arc<dyn StorageFile>> {
    storage.open(name, Access::Read).map_err(failed(storage, "open", name))
}

/// A file for reading; `None` if there is none of that name.
pub(crate) fn find(storage: &dyn Storage, name: &str) -> Result<Option<Arc<dyn StorageFile>>> {
    match storage.open(name, Access::Read) {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(storage, "open", name)(error)),
    }
}

pub(crate) fn size(file: &dyn StorageFile, name: &str) -> Result<u64> {
    file.size().map_err(|e| Error::io("stat", name, e))
}

/// Reads until `buffer` is full or the file ends. Returns how much was read.
pub(crate) fn read(file: &dyn StorageFile, name: &str, buffer: &mut [u8], position: u64) -> Result<usize> {
    read_full(file, buffer, position).map_err(|e| Error::io("read", name, e))
}

/// Reads `start..end` of a file in pieces, as far as the file goes. `take` gets each piece and its position.
pub(crate) fn read_through(
    file: &dyn StorageFile,
    name: &str,
    start: u64,
    end: u64,
    mut take: impl FnMut(&[u8], u64) -> Result<()>,
) -> Result<()> {
    let len = PIECE.min(end.saturating_sub(start)) as usize;
    let mut memory = vec![0; len + PAGE];
    // Each byte as far into a page as in the file. A large `Vec` begins 16 bytes into one: into that, some processors
    // copy a fifth as fast.
    let first = (memory.as_ptr().align_offset(PAGE) + start as usize % PAGE) % PAGE;
    let mut at = start;
    while at < end {
        let want = len.min((end - at) as usize);
        let Some(buffer) = memory.get_mut(first..first + want) else { break };
        let n = read(file, name, buffer, at)?;
        if n == 0 {
            break;
        }
        take(buffer.get(..n).unwrap_or_default(), at)?;
        at += n as u64;
    }
    Ok(())
}

/// The checksum of `start..end` of a file, as far as the file goes.
pub(crate) fn checksum(storage: &dyn Storage, name: &str, start: u64, end: u64) -> Result<u32> {
    let mut checksum = crc32fast::Hasher::new();
    read_through(open(storage, name)?.as_ref(), name, start, end, |bytes, _| {
        checksum.update(bytes);
        Ok(())
    })?;
    Ok(checksum.finalize())
}

pub(crate) fn rename(storage: &dyn Storage, from: &str, to: &str) -> Result<()> {
    storage.rename(from, to).map_err(failed(storage, "rename", from))
}

/// Removes a file. One that is not there is removed already.
pub(crate) fn remove(storage: &dyn Storage, name: &str) -> Result<()> {
    match storage.remove(name) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(failed(storage, "remove", name)(error)),
        _ => Ok(()),
    }
}

pub(crate) fn sync_directory(storage: &dyn Storage) -> Result<()> {
    storage.sync_directory().map_err(|e| Error::io("sync directory", storage.name(), e))
}
