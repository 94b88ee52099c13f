//! Room for a file, so that nothing written within it later fails for want of room.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::fs::FallocateFlags;
use rustix::io::{Errno, retry_on_intr};

/// Zeros are written in pieces of this size.
const ZEROS: usize = 1 << 20;

/// So many zeros are written at less cost than room is reserved for them.
const FEW: u64 = 4 << 10;

/// Has the device write zeros by itself (`FALLOC_FL_WRITE_ZEROES`): blocks that count as written, at the price of
/// reserved ones. Since Linux 6.17, and only where a device can do it at once.
const WRITE_ZEROES: FallocateFlags = FallocateFlags::from_bits_retain(0x80);

/// How the blocks of a file came to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Room {
    Written,
    /// A block is marked as written when it is first written to, in the file system's journal.
    Reserved,
}

/// Little is on its way to the disk at a time, as a sync of another file would wait for it.
fn write_zeros(file: &File, len: u64) -> io::Result<()> {
    let zeros = vec![0u8; (ZEROS as u64).min(len) as usize];
    let mut position = 0;
    while position < len {
        let piece = zeros.get(..(len - position).min(ZEROS as u64) as usize).unwrap_or(&zeros);
        file.write_all_at(piece, position)?;
        position += piece.len() as u64;
        if piece.len() == ZEROS {
            file.sync_data()?;
        }
    }
    Ok(())
}

/// Makes an empty file one of `len` zeros, the cheapest way there is.
pub(super) fn make_room(file: &File, len: u64) -> io::Result<Room> {
    if len <= FEW {
        return write_zeros(file, len).map(|()| Room::Written);
    }
    if allocate(file, WRITE_ZEROES, 0, len).is_ok() {
        return Ok(Room::Written);
    }
    match allocate(file, FallocateFlags::empty(), 0, len) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => write_zeros(file, len).map(|()| Room::Written),
        other => Ok(other.map(|()| Room::Reserved)?),
    }
}

/// Gives an existing file blocks of its own wherever it has none: a copy may have holes, or share its blocks
/// with the original. No byte changes. False where the file system has no call for it.
pub(super) fn reserve_all(file: &File) -> io::Result<bool> {
    let len = super::facts::len(file)?;
    if len == 0 {
        return Ok(true);
    }
    match allocate(file, FallocateFlags::empty(), 0, len) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => return Ok(false),
        other => other?,
    }
    match allocate(file, FallocateFlags::UNSHARE_RANGE, 0, len) {
        // Where blocks cannot be shared.
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => Ok(true),
        other => Ok(other.map(|()| true)?),
    }
}

fn allocate(file: &File, flags: FallocateFlags, start: u64, len: u64) -> Result<(), Errno> {
    retry_on_intr(|| rustix::fs::fallocate(file, flags, start, len))
}
