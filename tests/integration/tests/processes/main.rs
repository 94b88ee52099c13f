//! Logs in a process that starts others. A new process holds every lock of its parent for a moment: nothing here, and
//! nothing beside it, may count on a lock that is free at once.
#![allow(clippy::unwrap_used)]

#[cfg(target_os = "linux")]
mod forked_child;
mod lock_and_spawn;
#[cfg(target_os = "linux")]
mod small_limits;
