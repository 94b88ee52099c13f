//! A storage in memory whose calls fail on demand.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used)]

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::wrapped::{Hooks, WrappedStorage};
use parking_lot::Mutex;
use stratalog::storage::{DirectoryEntry, MemoryStorage};

/// What fails, and how. A failed write leaves half of its bytes.
#[derive(Debug, Default)]
pub struct Faults {
    /// Calls of this operation fail.
    operation: Mutex<Option<(&'static str, io::ErrorKind)>>,
    /// Of all calls, this one fails; counted from 1.
    nth: AtomicU64,
    calls: AtomicU64,
    /// From the nth call on all fail: the machine is gone.
    dead: AtomicBool,
    stay_dead: AtomicBool,
    syncs: AtomicU64,
    /// The largest file there is room for; 0 is no limit.
    room: AtomicU64,
    special: Mutex<Vec<String>>,
}

pub type FaultyStorage = WrappedStorage<Faults, MemoryStorage>;

impl FaultyStorage {
    pub fn of(inner: MemoryStorage) -> Self {
        WrappedStorage::new(Arc::new(inner), Faults::default())
    }
}

impl Default for FaultyStorage {
    fn default() -> Self {
        FaultyStorage::of(MemoryStorage::new())
    }
}

impl Faults {
    /// What is listed under this name, if anything is, is no regular file from now on.
    pub fn make_special(&self, name: &str) {
        self.special.lock().push(name.to_owned());
    }

    /// `operation` is one of [`Hooks`], `read` or `write out`.
    pub fn fail(&self, operation: &'static str, error: io::ErrorKind) {
        *self.operation.lock() = Some((operation, error));
    }

    pub fn heal(&self) {
        *self.operation.lock() = None;
    }

    pub fn fail_nth(&self, n: u64, stay_dead: bool) {
        self.stay_dead.store(stay_dead, Ordering::SeqCst);
        self.nth.store(n, Ordering::SeqCst);
    }

    pub fn room_for(&self, bytes: u64) {
        self.room.store(bytes, Ordering::SeqCst);
    }

    pub fn calls(&self) -> u64 {
        self.calls.load(Ordering::SeqCst)
    }

    pub fn syncs(&self) -> u64 {
        self.syncs.load(Ordering::SeqCst)
    }
}

impl Hooks for Faults {
    fn before(&self, operation: &str, _file: &str) -> io::Result<()> {
        let n = self.calls.fetch_add(1, Ordering::SeqCst) + 1;
        if operation == "sync" {
            self.syncs.fetch_add(1, Ordering::SeqCst);
        }
        if self.dead.load(Ordering::SeqCst) {
            return Err(io::Error::other("injected: gone"));
        }
        if n == self.nth.load(Ordering::SeqCst) {
            self.dead.store(self.stay_dead.load(Ordering::SeqCst), Ordering::SeqCst);
            return Err(io::Error::other(format!("injected: {operation}")));
        }
        let operation = if operation.starts_with("write out") { "write out" } else { operation };
        match *self.operation.lock() {
            Some((failing, error)) if failing == operation => {
                Err(io::Error::new(error, format!("injected: {operation}")))
            }
            _ => Ok(()),
        }
    }
    fn read(&self, _bytes: usize) -> io::Result<()> {
        self.before("read", "")
    }
    fn listed(&self, entries: &mut [DirectoryEntry]) {
        let special = self.special.lock();
        entries.iter_mut().for_each(|entry| entry.is_file = !special.contains(&entry.name));
    }
    fn creating(&self, len: u64) -> io::Result<()> {
        let room = self.room.load(Ordering::SeqCst);
        if room > 0 && len > room {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "injected: no room"));
        }
        Ok(())
    }
    fn tears_writes(&self) -> bool {
        true
    }
}
