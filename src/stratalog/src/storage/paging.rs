//! Advice to the kernel about the pages of a file that are about to be read.
//!
//! A fault on an uncached page also reads its surroundings, up to the device's `read_ahead_kb`. Requesting
//! the page beforehand avoids that, and lets the disk work on several scattered reads at once, but costs a system call.
//! So each thread requests pages only while it is
//! *cold*, which means that it has recently read from a disk.
//!
//! `mincore` could tell which pages are cached, but systemd's `@system-service` filter kills a process that
//! calls it, and it hides the state of files that the caller cannot write.

#![allow(unsafe_code)]

use std::cell::Cell;

/// The number of accesses between checks of whether a thread is cold.
const CHECK_INTERVAL: usize = 128;
/// The number of accesses before the first check, once a thread starts or is assumed to be cold.
const TRIAL_ACCESSES: usize = 16;
/// While a thread is not cold, this many bytes count as an access, since readahead may fetch all of them.
const BYTES_PER_ACCESS: u64 = 32 << 10;

#[derive(Clone, Copy)]
struct Activity {
    is_cold: bool,
    /// The number of accesses until the next check.
    remaining: usize,
    /// The result of `disk_reads` at the last check.
    disk_reads: u64,
}

thread_local! {
    static ACTIVITY: Cell<Activity> =
        const { Cell::new(Activity { is_cold: os::IS_SUPPORTED, remaining: TRIAL_ACCESSES, disk_reads: 0 }) };
}

/// Counts `accesses` that are scattered over `span` bytes of a file, and returns whether to request
/// their pages first.
#[inline]
pub(crate) fn is_cold(accesses: usize, span: u64) -> bool {
    let mut activity = ACTIVITY.get();
    let accesses = if activity.is_cold { accesses } else { accesses.max((span / BYTES_PER_ACCESS) as usize) };
    if let Some(remaining) = activity.remaining.checked_sub(accesses) {
        activity.remaining = remaining;
    } else {
        let disk_reads = os::disk_reads();
        activity =
            Activity { is_cold: disk_reads != activity.disk_reads, remaining: CHECK_INTERVAL, disk_reads };
    }
    ACTIVITY.set(activity);
    activity.is_cold
}

/// Treats the thread as cold for its next few accesses, which will show whether it is.
pub(crate) fn assume_cold() {
    ACTIVITY.set(Activity { is_cold: os::IS_SUPPORTED, remaining: TRIAL_ACCESSES, ..ACTIVITY.get() });
}

pub(crate) use os::{request_pages, request_range};

#[cfg(all(target_os = "linux", not(portable), not(miri), not(shuttle)))]
mod os {
    use std::num::NonZeroU64;
    use std::ops::Range;

    use rustix::mm::{Advice, madvise};

    use crate::storage::StorageFile;

    pub(super) const IS_SUPPORTED: bool = true;

    /// Linux ignores the part of a request that exceeds both the device's readahead and its largest transfer.
    const REQUEST_BYTES: usize = 256 << 10;

    /// Returns a counter that grows whenever this thread starts a read from a disk or waits for a page.
    #[cold]
    pub(super) fn disk_reads() -> u64 {
        // SAFETY: `rusage` consists of integers, and the call writes only to it. A failure leaves it zeroed.
        let usage = unsafe {
            let mut usage: libc::rusage = std::mem::zeroed();
            libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage);
            usage
        };
        (usage.ru_inblock as u64).wrapping_add(usage.ru_majflt as u64)
    }

    /// Starts reading the uncached pages of `bytes`, and no others.
    pub(crate) fn request_pages(bytes: &[u8]) {
        // SAFETY: `sysconf` has no preconditions.
        let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) }.max(1) as usize;
        for chunk in bytes.chunks(REQUEST_BYTES) {
            let padding = chunk.as_ptr().addr() % page_bytes;
            let start = chunk.as_ptr().wrapping_sub(padding).cast_mut().cast();
            // SAFETY: This advice changes neither the mapping nor its contents.
            let _ = unsafe { madvise(start, padding + chunk.len(), Advice::WillNeed) };
        }
    }

    /// Like [`request_pages`], for a file that is not mapped. A mapped file has no descriptor.
    pub(crate) fn request_range(file: &dyn StorageFile, range: Range<u64>) {
        let Some(file) = file.os_file() else { return };
        for start in range.clone().step_by(REQUEST_BYTES) {
            let len = NonZeroU64::new((range.end - start).min(REQUEST_BYTES as u64));
            let _ = rustix::fs::fadvise(file, start, len, rustix::fs::Advice::WillNeed);
        }
    }
}

/// Other systems are left to their own readahead. Schedule tests must not depend on the page cache.
#[cfg(any(not(target_os = "linux"), portable, miri, shuttle))]
mod os {
    pub(super) const IS_SUPPORTED: bool = false;

    pub(super) fn disk_reads() -> u64 {
        0
    }

    pub(crate) fn request_pages(_bytes: &[u8]) {}

    pub(crate) fn request_range(_file: &dyn crate::storage::StorageFile, _range: std::ops::Range<u64>) {}
}
