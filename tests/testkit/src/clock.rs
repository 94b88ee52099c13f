//! Storage with a controlled clock.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use super::wrapped::{Hooks, WrappedStorage};
use stratalog::storage::{DiskStorage, MemoryStorage, Storage};

#[derive(Default)]
pub struct Clock {
    now: AtomicI64,
    uptime: AtomicI64,
    opens: AtomicU64,
}

pub type ClockedStorage = WrappedStorage<Clock, MemoryStorage>;

impl ClockedStorage {
    pub fn at(unix_micros: i64) -> Self {
        let storage = WrappedStorage::new(Arc::new(MemoryStorage::new()), Clock::default());
        storage.set(unix_micros);
        storage
    }
}

impl Clock {
    /// Sets the system clock, without letting time pass.
    pub fn set(&self, unix_micros: i64) {
        self.now.store(unix_micros, Ordering::SeqCst);
    }

    /// Restarts the uptime at zero.
    pub fn reboot(&self) {
        self.uptime.store(0, Ordering::SeqCst);
    }

    /// Lets time pass, or sets the system clock back if `micros` is negative.
    pub fn advance(&self, micros: i64) {
        self.now.fetch_add(micros, Ordering::SeqCst);
        self.uptime.fetch_add(micros.max(0), Ordering::SeqCst);
    }

    /// Returns the number of files opened since the last call.
    pub fn take_open_count(&self) -> u64 {
        self.opens.swap(0, Ordering::SeqCst)
    }
}

impl Hooks for Clock {
    fn before(&self, operation: &str, _file: &str) -> io::Result<()> {
        self.opens.fetch_add(u64::from(operation == "open"), Ordering::SeqCst);
        Ok(())
    }
    fn uptime_micros(&self) -> Option<i64> {
        Some(self.uptime.load(Ordering::SeqCst))
    }
    fn unix_micros(&self) -> Option<i64> {
        Some(self.now.load(Ordering::SeqCst))
    }
}

/// A clock that has not been set when it is first read.
struct SetLate(AtomicBool);

impl Hooks for SetLate {
    fn unix_micros(&self) -> Option<i64> {
        (!self.0.swap(true, Ordering::SeqCst)).then_some(0)
    }
}

/// Returns a directory in which a new log numbers the records of its first session from SeqId 1.
pub fn numbered_from_one(directory: impl AsRef<Path>) -> Arc<dyn Storage> {
    let disk = DiskStorage::create(directory.as_ref()).unwrap();
    Arc::new(WrappedStorage::new(Arc::new(disk), SetLate(AtomicBool::new(false))))
}
