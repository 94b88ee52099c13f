//! One file of the log into its copy, with as few bytes written as possible.

use std::sync::Arc;

use crate::error::{Error, Result};
use crate::format::SEGMENT_HEADER_BYTES;
use crate::storage::atomic_file::AtomicFile;
use crate::storage::{Storage, StorageFile, named};

/// Bytes that are written before a sync. An append to the same disk waits for one piece, and not for all of them.
const PIECE: u64 = 4 << 20;
/// Of the active segment, which always goes with appends: each piece takes about as long as their own syncs.
const SMALL_PIECE: u64 = 256 << 10;

/// The storages between which files go.
pub(super) struct Transfer<'a> {
    pub(super) source: &'a dyn Storage,
    pub(super) target: &'a dyn Storage,
    /// A snapshot that was taken before, beside the target.
    pub(super) previous: Option<&'a dyn Storage>,
    pub(super) written_bytes: u64,
}

/// What became of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Taken {
    /// There is none of that name any more.
    Gone,
    /// The copy had it.
    Held,
    /// The copy had none, or another one.
    New,
}

/// What tells a segment or an index from all others: its header has its checksum and salt, and it does not change but
/// in length.
#[derive(PartialEq, Eq)]
struct Identity {
    head: [u8; SEGMENT_HEADER_BYTES],
    size: u64,
}

impl Identity {
    fn of(file: &dyn StorageFile, name: &str) -> Result<Self> {
        let mut head = [0; SEGMENT_HEADER_BYTES];
        named::read(file, name, &mut head, 0)?;
        Ok(Identity { head, size: named::size(file, name)? })
    }
}

impl Transfer<'_> {
    /// Takes a segment or an index that is never written to again. It may be `shared` if it is durable.
    pub(super) fn take(&mut self, name: &str, shared: bool) -> Result<Taken> {
        let Some(file) = named::find(self.source, name)? else { return Ok(Taken::Gone) };
        let identity = Identity::of(file.as_ref(), name)?;
        if find(self.target, name, &identity)?.is_some() {
            return Ok(Taken::Held);
        }
        let target = self.target;
        let share = |file: &dyn StorageFile| {
            target.share(file, name).map_err(|e| in_copy(target, Error::io("link", name, e)))
        };
        if shared && share(file.as_ref())? {
            return Ok(Taken::New);
        }
        if let Some(previous) = self.previous
            && let Some(same) = find(previous, name, &identity)?
            && share(same.as_ref())?
        {
            return Ok(Taken::New);
        }
        self.copy(file.as_ref(), name, identity.size)?;
        Ok(Taken::New)
    }

    /// Takes the first `len` bytes of a segment, of which the rest may still be written to.
    pub(super) fn copy_start(&mut self, file: &dyn StorageFile, name: &str, len: u64) -> Result<()> {
        let identity = Identity { size: len, ..Identity::of(file, name)? };
        match find(self.target, name, &identity)? {
            Some(_) => Ok(()),
            None => self.copy_in_pieces(file, name, len, SMALL_PIECE),
        }
    }

    /// Writes the first `len` bytes of a file to the one of that name.
    pub(super) fn copy(&mut self, file: &dyn StorageFile, name: &str, len: u64) -> Result<()> {
        self.copy_in_pieces(file, name, len, PIECE)
    }

    fn copy_in_pieces(&mut self, file: &dyn StorageFile, name: &str, len: u64, piece: u64) -> Result<()> {
        let target = self.target;
        let failed = |error| in_copy(target, error);
        let copy = AtomicFile::create(target, name, 0).map_err(failed)?;
        copy.set_len(len).map_err(failed)?;
        for start in (0..len).step_by(piece as usize) {
            let end = len.min(start + piece);
            named::read_through(file, name, start, end, |bytes, at| {
                copy.write_at(bytes, at).map_err(failed)
            })?;
            if end < len {
                copy.sync().map_err(failed)?;
            }
        }
        self.written_bytes += len;
        copy.commit().map(drop).map_err(failed)
    }
}

/// An error of a file in the copy names its directory: without one, a file is the log's.
pub(super) fn in_copy(target: &dyn Storage, error: Error) -> Error {
    match error {
        Error::Io { operation, file, source } if !file.starts_with(&target.name()) => {
            Error::Io { operation, file: format!("{}/{file}", target.name()), source }
        }
        other => other,
    }
}

/// The file of that name, if it is this one.
fn find(storage: &dyn Storage, name: &str, identity: &Identity) -> Result<Option<Arc<dyn StorageFile>>> {
    let Some(file) = named::find(storage, name)? else { return Ok(None) };
    Ok((Identity::of(file.as_ref(), name)? == *identity).then_some(file))
}
