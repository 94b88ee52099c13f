//! The only way to a disk: a flat directory of files, and a file that is written, mapped, synced.
//!
//! Everything above works on any [`Storage`]: the real directory, memory, or one that loses, tears and
//! refuses on purpose. Time and randomness come from here too. So a run repeats exactly on a storage that
//! answers the same.

pub(crate) mod atomic_file;
mod disk;
mod fork_guard;
mod limits;
pub(crate) mod lock_file;
mod mapping;
mod memory;
pub(crate) mod named;
#[cfg(feature = "test-util")]
mod simulated;
mod system;
mod timers;

use std::fmt;
use std::io;
use std::sync::Arc;

pub use disk::DiskStorage;
pub(crate) use disk::{DirectoryPlace, LockedDirectory, Permissions};
pub(crate) use fork_guard::ForkGuard;
pub(crate) use limits::{descriptors, is_out_of_descriptors, no_space};
pub use mapping::Mapping;
pub(crate) use mapping::{MappedFile, prefetch};
pub use memory::MemoryStorage;
#[cfg(feature = "test-util")]
pub use simulated::{SimulatedStorage, Survives};
pub(crate) use timers::end_waits_on_time;

use crate::error::Result;

/// A flat directory of files.
pub trait Storage: Send + Sync + fmt::Debug {
    /// What messages call this place.
    fn name(&self) -> String;

    /// Keeps all other writers out until the returned lock is dropped.
    ///
    /// # Errors
    /// Returns [`Error::Locked`](crate::Error::Locked) at once if another writer holds the lock.
    fn lock(&self) -> Result<Box<dyn StorageLock>>;

    /// Every name in the directory, in any order.
    ///
    /// # Errors
    /// Returns the I/O error reported by the operating system.
    fn list(&self) -> io::Result<Vec<DirectoryEntry>>;

    /// A new file of `len` zeros. Its blocks exist, so writing within it never fails for want of room. A file of
    /// that name is replaced. Neither content nor name is durable yet.
    ///
    /// # Errors
    /// Returns the I/O error reported by the operating system. The name may then exist with less in it.
    fn create(&self, name: &str, len: u64) -> io::Result<Arc<dyn StorageFile>>;

    /// An existing file; anything but a regular file is an error. So is a file to write to that another name
    /// leads to as well: it may be a copy's.
    ///
    /// # Errors
    /// Returns the I/O error reported by the operating system.
    fn open(&self, name: &str, access: Access) -> io::Result<Arc<dyn StorageFile>>;

    /// Gives a file another name, atomically; a file that had that name is gone.
    ///
    /// # Errors
    /// Returns the I/O error reported by the operating system. Nothing was renamed then.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Gives a file another name, to write over its bytes from then on. It does so only if the file is open or
    /// mapped nowhere, in this process or another, and no other name leads to it. All its blocks then exist, as
    /// after [`create`](Self::create). Otherwise, and on a storage that cannot know, it does nothing and returns
    /// `None`. Both names may be the same.
    ///
    /// # Errors
    /// Returns the I/O error reported by the operating system. Nothing was renamed then.
    fn reclaim(&self, from: &str, to: &str) -> io::Result<Option<Arc<dyn StorageFile>>> {
        let _unused = (from, to);
        Ok(None)
    }

    /// Gives the bytes of an open file, of this directory or another, the name `name` here and writes none of them: it
    /// is a second name of the file, or that of a new one which shares its blocks. A file that had the name is gone.
    /// Nobody may write to such a file any more. Returns false, and `name` is free, where that is not possible.
    ///
    /// # Errors
    /// Returns the I/O error reported by the operating system. The name may exist then.
    fn share(&self, file: &dyn StorageFile, name: &str) -> io::Result<bool> {
        let _unused = (file, name);
        Ok(false)
    }

    /// Removes a name; the file lives on while it is open or mapped.
    ///
    /// # Errors
    /// Returns the I/O error reported by the operating system.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes names durable: every create, rename and remove that returned before this call.
    ///
    /// # Errors
    /// Returns the I/O error reported by the operating system. Which names are durable is then unknown.
    fn sync_directory(&self) -> io::Result<()>;

    /// Returns the operating system's handle of the directory, if there is one. A new snapshot takes its owner and
    /// mode from it; without one, only the current user can access the snapshot.
    fn os_directory(&self) -> Option<&std::fs::File> {
        None
    }

    /// Returns the size and free space of the volume, or `None` (the default) if they are unknown or unlimited.
    ///
    /// A log reserves space for purges and recovery only if its storage reports them when it is opened.
    fn space(&self) -> Option<Space> {
        None
    }

    /// Microseconds since 1970. May step back; the log does not.
    fn unix_micros(&self) -> i64;

    /// A number that cannot be predicted.
    fn random(&self) -> u64;
}

/// The size and free space of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// Size of the volume in bytes.
    pub total_bytes: u64,
    /// Bytes that an unprivileged process can still allocate.
    pub available_bytes: u64,
}

/// What a file is opened for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Reading and mapping.
    Read,
    /// Reading, mapping and writing.
    Write,
}

/// One name in a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirectoryEntry {
    /// The name, without a path.
    pub name: String,
    /// False for directories, links, sockets and the like.
    pub is_file: bool,
}

/// Held while a directory is open for writing; dropping it gives the directory free.
pub trait StorageLock: Send + Sync + fmt::Debug {}

/// One file. Positions are bytes from its start.
///
/// A call that fails may have written any part of its bytes, and nothing outside them.
pub trait StorageFile: Send + Sync + fmt::Debug {
    /// Bytes in the file.
    ///
    /// # Errors
    /// Returns the I/O error reported by the operating system.
    fn size(&self) -> io::Result<u64>;

    /// Reads up to `buffer.len()` bytes; fewer only at the end of the file.
    ///
    /// # Errors
    /// Returns the I/O error reported by the operating system.
    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize>;

    /// Writes all of `bytes`. When it returns, every reader and mapping sees them, and a crash
    /// of this process doesn't take them back.
    ///
    /// # Errors
    /// Returns the I/O error reported by the operating system.
    fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()>;

    /// As [`write_at`](Self::write_at), by the way that is cheapest for small pieces which are
    /// not synced one by one: a copy into a map, where the file system allows it.
    ///
    /// # Errors
    /// Returns the I/O error reported by the operating system.
    fn store_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        self.write_at(bytes, position)
    }

    /// Cuts the file, or extends it with a hole.
    ///
    /// # Errors
    /// Returns the I/O error reported by the operating system.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Makes content and length durable. After an error nothing may be assumed of anything
    /// written since the last success, not even after another call that succeeds.
    ///
    /// # Errors
    /// Returns the I/O error reported by the operating system.
    fn sync(&self) -> io::Result<()>;

    /// Writes the bytes from `start` to `end` to the disk before a [`sync`](Self::sync), which then has less to
    /// do. It makes nothing durable by itself. A storage without a queue does nothing.
    ///
    /// # Errors
    /// Returns the I/O error reported by the operating system. As after an error of [`sync`](Self::sync),
    /// nothing may be assumed any more.
    fn write_out(&self, start: u64, end: u64) -> io::Result<()> {
        let _unused = (start, end);
        Ok(())
    }

    /// Whether the first sync of a block takes longer than a later one, as the file was only reserved. A log that
    /// syncs small pieces then writes zeros after some of them, ahead of the others.
    fn wants_zeros(&self) -> bool {
        false
    }

    /// The file of the operating system, if it is one: [`Storage::share`] asks for it.
    fn os_file(&self) -> Option<&std::fs::File> {
        None
    }

    /// The first `len` bytes as memory, or nothing if this storage has no memory to show; they
    /// are then read with [`read_at`](Self::read_at). The memory stays when the file is dropped.
    ///
    /// # Errors
    /// Returns the I/O error reported by the operating system, and an error if the file is shorter. One of the kind
    /// [`OutOfMemory`](io::ErrorKind::OutOfMemory) says that the process has no address space left for it: the log
    /// gives back other maps and tries again, and else reads by position.
    fn map(&self, len: u64) -> io::Result<Option<Mapping>>;
}

/// Reads until `buffer` is full or the file ends. Returns how much was read.
pub(crate) fn read_full(file: &dyn StorageFile, buffer: &mut [u8], position: u64) -> io::Result<usize> {
    let mut done = 0;
    while let Some(rest) = buffer.get_mut(done..).filter(|rest| !rest.is_empty()) {
        match file.read_at(rest, position + done as u64) {
            Ok(0) => break,
            Ok(n) => done += n,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(done)
}
