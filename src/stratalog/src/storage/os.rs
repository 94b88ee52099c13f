//! Operating system facilities: fork detection, resource limits, time and randomness.

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use memmap2::MmapMut;
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

use super::platform;

/// Mappings may use up to `RLIMIT_AS` divided by this value, leaving the rest for the heap and stacks.
const ADDRESS_SPACE_DIVISOR: u64 = 4;

/// Detects use of a value in a forked child process.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ForkGuard {
    pid: u32,
}

impl ForkGuard {
    pub(crate) fn new() -> Self {
        ForkGuard { pid: platform::pid() }
    }

    pub(crate) fn pid(self) -> u32 {
        self.pid
    }

    pub(crate) fn is_same_process(self) -> bool {
        platform::pid() == self.pid
    }
}

/// The total size in bytes of all current reservations in this process.
static MAPPED_BYTES: AtomicU64 = AtomicU64::new(0);

/// A reservation of address space for a mapping, released on drop.
#[derive(Debug)]
pub(super) struct AddressSpace {
    bytes: u64,
}

impl AddressSpace {
    /// Reserves `bytes`, or fails with [`OutOfMemory`](io::ErrorKind::OutOfMemory) if that exceeds the limit.
    pub(super) fn reserve(bytes: u64) -> io::Result<Self> {
        let mapped = MAPPED_BYTES.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let reservation = AddressSpace { bytes };
        match getrlimit(Resource::As).current {
            Some(limit) if mapped > limit / ADDRESS_SPACE_DIVISOR => Err(Errno::NOMEM.into()),
            _ => Ok(reservation),
        }
    }
}

impl Drop for AddressSpace {
    fn drop(&mut self) {
        MAPPED_BYTES.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Fails if a new thread could run out of address space or memory maps.
///
/// The standard library reports a failure to map a thread's stack, but aborts the process if the thread then
/// cannot map its signal stack or allocate memory.
pub(crate) fn check_thread_memory() -> io::Result<()> {
    if cfg!(any(miri, shuttle)) {
        return Ok(());
    }
    // Alternating the protection keeps the kernel from merging adjacent maps.
    let map_pair =
        |_| io::Result::Ok((MmapMut::map_anon(1 << 20)?.make_read_only()?, MmapMut::map_anon(1 << 12)?));
    (0..6).map(map_pair).collect::<io::Result<Vec<_>>>().map(drop)
}

/// Returns the maximum number of file descriptors that the process may open.
pub(crate) fn max_descriptors() -> usize {
    // Miri does not support `getrlimit`.
    let limit = if cfg!(miri) { None } else { getrlimit(Resource::Nofile).current };
    limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
}

/// Returns the maximum size of a file that the process may write (`ulimit -f`).
pub(crate) fn max_file_bytes() -> u64 {
    getrlimit(Resource::Fsize).current.unwrap_or(u64::MAX)
}

/// Returns `true` if the process or the system has run out of file descriptors.
pub(crate) fn is_out_of_descriptors(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// Returns the operating system's error for a full volume.
pub(crate) fn no_space() -> io::Error {
    Errno::NOSPC.into()
}

/// Returns the current time in microseconds since the Unix epoch.
pub(super) fn unix_micros() -> i64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH);
    elapsed.map_or(0, |elapsed| i64::try_from(elapsed.as_micros()).unwrap_or(i64::MAX))
}

/// Returns the time since the machine started in microseconds, including the time that it was suspended.
pub(super) fn uptime_micros() -> i64 {
    let time = rustix::time::clock_gettime(platform::UPTIME_CLOCK);
    time.tv_sec.saturating_mul(1_000_000).saturating_add(time.tv_nsec / 1_000)
}

/// Returns an unpredictable number. `RandomState` is seeded by the operating system.
pub(super) fn random() -> u64 {
    let mut hasher = RandomState::new().build_hasher();
    hasher.write_i64(unix_micros());
    hasher.write_u32(std::process::id());
    hasher.finish()
}
