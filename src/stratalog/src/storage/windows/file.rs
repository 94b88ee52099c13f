//! Positioned reads and writes, and syncs.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::windows::fs::FileExt;

use super::sys::{self, retry};
use crate::storage::{Access, Mapping, StorageFile};

/// An open file. `seek_read` and `seek_write` move its cursor, but every call passes its own position.
#[derive(Debug)]
pub(super) struct DiskFile {
    file: File,
    access: Access,
}

impl DiskFile {
    pub(super) fn new(file: File, access: Access) -> Self {
        DiskFile { file, access }
    }

    /// Fails if the file has been removed, since writes to it must not be acknowledged.
    fn check_linked(&self) -> io::Result<()> {
        if sys::links(&self.file)? > 0 {
            return Ok(());
        }
        Err(io::Error::other(
            "the file was removed while the log was open; restore the directory and open the log again",
        ))
    }
}

impl StorageFile for DiskFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let mut filled = 0;
        while let Some(rest) = buffer.get_mut(filled..).filter(|rest| !rest.is_empty()) {
            let position = check_position(position, filled)?;
            match retry(|| self.file.seek_read(rest, position))? {
                0 => break,
                n => filled += n,
            }
        }
        Ok(filled)
    }

    fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        let mut written = 0;
        while let Some(rest) = bytes.get(written..).filter(|rest| !rest.is_empty()) {
            let position = check_position(position, written)?;
            match retry(|| self.file.seek_write(rest, position))? {
                0 => return Err(ErrorKind::WriteZero.into()),
                n => written += n,
            }
        }
        self.check_linked()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        retry(|| self.file.set_len(len))
    }

    /// `FlushFileBuffers` needs write access, and flushes what was written through any handle. It is never
    /// retried, because a second call could succeed although data was lost.
    fn sync(&self) -> io::Result<()> {
        match self.access {
            Access::Write => self.file.sync_all()?,
            Access::Read if self.file.metadata()?.permissions().readonly() => {
                let text = "cannot sync a file that is marked read-only; clear the attribute";
                return Err(io::Error::new(ErrorKind::ReadOnlyFilesystem, text));
            }
            Access::Read => {
                self.check_linked()?;
                retry(|| sys::reopen_for_writing(&self.file))?.sync_all()?;
            }
        }
        self.check_linked()
    }

    fn map(&self, _len: u64) -> io::Result<Option<Mapping>> {
        Ok(None)
    }
}

/// Adds `offset` to `position`. Offsets are signed on Windows, where -1 stands for the end of the file and -2
/// for the cursor.
fn check_position(position: u64, offset: usize) -> io::Result<u64> {
    let position = position.checked_add(offset as u64).filter(|sum| i64::try_from(*sum).is_ok());
    position.ok_or_else(|| io::Error::new(ErrorKind::InvalidInput, "the file position is out of range"))
}
