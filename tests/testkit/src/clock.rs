//! In-memory storage with a manually controlled clock.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use super::wrapped::{Hooks, WrappedStorage};
use stratalog::storage::MemoryStorage;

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
