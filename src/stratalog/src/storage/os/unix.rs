//! Resource limits, errors and the uptime on Unix.

use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, io};

use memmap2::MmapMut;
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

use crate::storage::platform;
pub(crate) use crate::storage::platform::{minimize_timer_slack, pid, pinned_bytes, thread_settings};

/// Mappings may use up to `RLIMIT_AS` divided by this value, leaving the rest for the heap and stacks.
const ADDRESS_SPACE_DIVISOR: u64 = 4;

/// The bytes that must be free to start a thread: its 8 MiB stack, and room for its first allocations.
const THREAD_ADDRESS_SPACE: u64 = 12 << 20;

/// The errors that a simulated disk chooses from. The first is a generic I/O error.
#[cfg(feature = "test-util")]
pub(crate) const DISK_ERRORS: [i32; 5] = [
    Errno::IO.raw_os_error(),
    Errno::MFILE.raw_os_error(),
    Errno::NOSPC.raw_os_error(),
    Errno::ROFS.raw_os_error(),
    Errno::DQUOT.raw_os_error(),
];

/// The total size in bytes of all current reservations in this process.
static MAPPED_BYTES: AtomicU64 = AtomicU64::new(0);

/// A reservation of address space for a mapping, released on drop.
#[derive(Debug)]
pub(crate) struct AddressSpace {
    bytes: u64,
}

impl AddressSpace {
    /// Reserves `bytes`, or fails with [`OutOfMemory`](io::ErrorKind::OutOfMemory) if that exceeds the limit.
    pub(crate) fn reserve(bytes: u64) -> io::Result<Self> {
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
    // Mapping this much as a trial would briefly take it from other threads, whose allocations would abort.
    if free_address_space().is_some_and(|bytes| bytes < THREAD_ADDRESS_SPACE) {
        return Err(Errno::NOMEM.into());
    }
    // Alternating the protection keeps the kernel from merging adjacent maps.
    let map_pair = |_| io::Result::Ok((MmapMut::map_anon(1)?.make_read_only()?, MmapMut::map_anon(1)?));
    (0..6).map(map_pair).collect::<io::Result<Vec<_>>>().map(drop)
}

/// Returns the number of bytes left under `RLIMIT_AS`, or `None` if there is no limit or the usage is unknown.
fn free_address_space() -> Option<u64> {
    let limit = getrlimit(Resource::As).current?;
    let status = fs::read("/proc/self/status").ok()?;
    let status = String::from_utf8_lossy(&status);
    let used_kib: u64 = status.split_once("\nVmSize:")?.1.split_whitespace().next()?.parse().ok()?;
    Some(limit.saturating_sub(used_kib << 10))
}

/// Returns the name of this machine.
pub(crate) fn host_name() -> Vec<u8> {
    rustix::system::uname().nodename().to_bytes().to_vec()
}

/// Returns the maximum number of file descriptors that the process may open.
pub(crate) fn max_descriptors() -> usize {
    // Miri does not support `getrlimit`.
    let limit = if cfg!(miri) { None } else { getrlimit(Resource::Nofile).current };
    limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
}

/// Returns the maximum size of a file that the process may write (`ulimit -f`).
pub(crate) fn max_file_bytes() -> u64 {
    // gVisor refuses to preallocate a file of exactly the limit.
    getrlimit(Resource::Fsize).current.map_or(u64::MAX, |limit| limit.saturating_sub(1))
}

/// Returns `true` if the process or the system has run out of file descriptors.
pub(crate) fn is_out_of_descriptors(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// Returns `true` if a read has failed as it does on a bad sector, or if the file system's checksum does not match.
pub(crate) fn is_bad_block(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::BADMSG))
}

/// Returns the operating system's error for a full volume.
pub(crate) fn no_space() -> io::Error {
    Errno::NOSPC.into()
}

/// Returns the time since the machine started in microseconds, including the time that it was suspended.
pub(crate) fn uptime_micros() -> i64 {
    let time = rustix::time::clock_gettime(platform::UPTIME_CLOCK);
    time.tv_sec.saturating_mul(1_000_000).saturating_add(time.tv_nsec / 1_000)
}
