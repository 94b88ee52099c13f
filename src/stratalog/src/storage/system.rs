//! What the operating system knows: the time, and randomness.

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::time::{SystemTime, UNIX_EPOCH};

/// Microseconds since 1970.
pub(super) fn unix_micros() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| i64::try_from(since.as_micros()).unwrap_or(i64::MAX))
}

/// A number that cannot be predicted: the standard library seeds each state from the system's randomness.
pub(super) fn random() -> u64 {
    let mut hasher = RandomState::new().build_hasher();
    hasher.write_i64(unix_micros());
    hasher.write_u32(std::process::id());
    hasher.finish()
}
