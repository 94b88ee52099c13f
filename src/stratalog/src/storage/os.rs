//! Operating system facilities: fork detection, resource limits, time and randomness.

#![allow(unsafe_code)]

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::io;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicPtr, AtomicU32, AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

/// Mappings may use up to `RLIMIT_AS` divided by this value, leaving the rest for the heap and stacks.
const ADDRESS_SPACE_DIVISOR: u64 = 4;

/// Detects use of a value in a forked child process.
///
/// Every append checks this, so it reads a cached process ID instead of calling `getpid`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ForkGuard {
    pid: u32,
}

impl ForkGuard {
    pub(crate) fn new() -> Self {
        let pid = std::process::id();
        if let Some(cache) = pid_cache().or_else(init_pid_cache) {
            cache.store(pid, Ordering::Relaxed);
        }
        ForkGuard { pid }
    }

    pub(crate) fn pid(self) -> u32 {
        self.pid
    }

    pub(crate) fn is_same_process(self) -> bool {
        pid_cache().map_or_else(std::process::id, |pid| pid.load(Ordering::Relaxed)) == self.pid
    }
}

/// The cached process ID, in a page that the kernel zeroes on fork. It is null if that is unsupported.
static PID: AtomicPtr<AtomicU32> = AtomicPtr::new(null_mut());

fn pid_cache() -> Option<&'static AtomicU32> {
    // SAFETY: The pointer is null or points to a page that is never unmapped. The kernel may zero the page in
    // a child, which leaves a valid value.
    unsafe { PID.load(Ordering::Acquire).as_ref() }
}

// Miri does not support `MADV_WIPEONFORK`.
#[cfg(all(target_os = "linux", not(miri)))]
fn init_pid_cache() -> Option<&'static AtomicU32> {
    let mut page = memmap2::MmapMut::map_anon(size_of::<AtomicU32>()).ok()?;
    let start = page.as_mut_ptr();
    // SAFETY: The page was just mapped and is not shared yet.
    unsafe { rustix::mm::madvise(start.cast(), page.len(), rustix::mm::Advice::LinuxWipeOnFork) }.ok()?;
    // If another thread won the race, this page is unmapped on drop.
    if PID.compare_exchange(null_mut(), start.cast(), Ordering::AcqRel, Ordering::Acquire).is_ok() {
        std::mem::forget(page);
    }
    pid_cache()
}

#[cfg(not(all(target_os = "linux", not(miri))))]
fn init_pid_cache() -> Option<&'static AtomicU32> {
    None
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

/// Returns the maximum number of file descriptors that the process may open.
pub(crate) fn max_descriptors() -> usize {
    // Miri does not support `getrlimit`.
    let limit = if cfg!(miri) { None } else { getrlimit(Resource::Nofile).current };
    limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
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

/// Returns an unpredictable number. `RandomState` is seeded by the operating system.
pub(super) fn random() -> u64 {
    let mut hasher = RandomState::new().build_hasher();
    hasher.write_i64(unix_micros());
    hasher.write_u32(std::process::id());
    hasher.finish()
}

/// Makes the current thread's timeouts precise. By default, Linux delays them by up to 50 µs to coalesce
/// wakeups. This has no effect on other platforms.
pub(crate) fn minimize_timer_slack() {
    #[cfg(all(target_os = "linux", not(miri)))]
    let _ = rustix::thread::set_current_timer_slack(std::num::NonZeroU64::new(1));
}
