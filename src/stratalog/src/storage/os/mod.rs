//! Operating system facilities: fork detection, resource limits, time and randomness.

#[cfg(unix)]
pub(crate) mod descriptors;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::time::{SystemTime, UNIX_EPOCH};

#[cfg(unix)]
pub(crate) use unix::*;
#[cfg(windows)]
pub(crate) use windows::*;

/// Detects use of a value in a forked child process.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProcessGuard {
    pid: u32,
}

impl ProcessGuard {
    pub(crate) fn new() -> Self {
        ProcessGuard { pid: pid() }
    }

    pub(crate) fn pid(self) -> u32 {
        self.pid
    }

    pub(crate) fn is_same_process(self) -> bool {
        pid() == self.pid
    }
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
