//! Whether this is still the process that made something, or a forked child of it. It costs one load: `getpid`
//! is a system call, and every append asks.

#![allow(unsafe_code)]

use std::ptr::null_mut;
// It outlives a schedule: see `sync`.
use std::sync::atomic::{AtomicPtr, AtomicU32, Ordering};

/// The process in which something was made.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ForkGuard {
    pid: u32,
}

/// The id of this process, in a page that the system empties in a forked child. Null where it can't.
static PID: AtomicPtr<AtomicU32> = AtomicPtr::new(null_mut());

impl ForkGuard {
    pub(crate) fn here() -> Self {
        let pid = std::process::id();
        if let Some(known) = known().or_else(make) {
            known.store(pid, Ordering::Relaxed);
        }
        ForkGuard { pid }
    }

    pub(crate) fn pid(self) -> u32 {
        self.pid
    }

    pub(crate) fn is_here(self) -> bool {
        known().map_or_else(std::process::id, |pid| pid.load(Ordering::Relaxed)) == self.pid
    }
}

fn known() -> Option<&'static AtomicU32> {
    // SAFETY: null, or the start of a page that is never given back. The kernel may empty it in a child, which is a
    // valid value.
    unsafe { PID.load(Ordering::Acquire).as_ref() }
}

// Miri has no such advice.
#[cfg(all(target_os = "linux", not(miri)))]
fn make() -> Option<&'static AtomicU32> {
    let mut page = memmap2::MmapMut::map_anon(size_of::<AtomicU32>()).ok()?;
    let start = page.as_mut_ptr();
    // SAFETY: the page is ours and nothing else reads it.
    unsafe { rustix::mm::madvise(start.cast(), page.len(), rustix::mm::Advice::LinuxWipeOnFork) }.ok()?;
    // Two threads at once: the second one's page goes.
    if PID.compare_exchange(null_mut(), start.cast(), Ordering::AcqRel, Ordering::Acquire).is_ok() {
        std::mem::forget(page);
    }
    known()
}

#[cfg(not(all(target_os = "linux", not(miri))))]
fn make() -> Option<&'static AtomicU32> {
    None
}
