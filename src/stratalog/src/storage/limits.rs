//! What the process may have open and mapped.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

/// Where the address space is limited, files may take this part of it: heap and stacks need the rest.
const PART: u64 = 4;

/// Bytes of all files that this process has mapped.
static MAPPED: AtomicU64 = AtomicU64::new(0);

/// Address space that a map takes, for as long as this lives.
#[derive(Debug)]
pub(super) struct AddressSpace {
    bytes: u64,
}

impl AddressSpace {
    /// # Errors
    /// Of the kind [`OutOfMemory`](io::ErrorKind::OutOfMemory) if files would take too much of it.
    pub(super) fn take(bytes: u64) -> io::Result<Self> {
        let mapped = MAPPED.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let taken = AddressSpace { bytes };
        match getrlimit(Resource::As).current {
            Some(limit) if mapped > limit / PART => Err(Errno::NOMEM.into()),
            _ => Ok(taken),
        }
    }
}

impl Drop for AddressSpace {
    fn drop(&mut self) {
        MAPPED.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// How many descriptors the process may have.
pub(crate) fn descriptors() -> usize {
    // Miri knows no such call.
    let limit = if cfg!(miri) { None } else { getrlimit(Resource::Nofile).current };
    limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
}

/// The process or the system has no descriptor left.
pub(crate) fn is_out_of_descriptors(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// The operating system's error for a full volume.
pub(crate) fn no_space() -> io::Error {
    Errno::NOSPC.into()
}
