//! Locks, atomics, threads and the monotonic clock.
//!
//! These normally come from parking_lot and the standard library. With `--cfg shuttle`, they are replaced by
//! versions that let `tests/schedules` explore thread interleavings. A `static` must use the standard
//! library's atomics directly, because it outlives a shuttle execution.

#[cfg(not(shuttle))]
mod fork_safe;
mod gate;
mod ordered;
#[cfg(shuttle)]
mod scheduled;

pub(crate) use gate::Gate;
pub(crate) use ordered::{
    Layer, OrderedGuard, OrderedMutex, OrderedMutexGuard, OrderedReadGuard, OrderedRwLock, OrderedWriteGuard,
    Rank,
};

#[cfg(not(shuttle))]
pub(crate) use fork_safe::{
    Condvar, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard, claim_parking_table,
};
#[cfg(not(shuttle))]
pub(crate) use std::{sync::atomic, thread, thread_local, time::Instant};

#[cfg(shuttle)]
pub(crate) use scheduled::{
    Condvar, Instant, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard, thread,
};
#[cfg(shuttle)]
pub(crate) use shuttle::{sync::atomic, thread_local};
