//! Simulates a writer that cannot see the locks of another, as in a different sandbox.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use stratalog::storage::{DiskStorage, Storage};
use stratalog::{Log, Options};

use crate::wrapped::{Hooks, WrappedStorage};

struct WithoutLock;

impl Hooks for WithoutLock {
    fn lockless(&self) -> bool {
        true
    }
}

/// Overwrites `LOCK` in place, as a second writer does before it recovers the log.
pub fn store_other_token(directory: &Path) {
    let other = tempfile::tempdir().unwrap();
    DiskStorage::existing(other.path()).unwrap().lock().unwrap();
    let content = fs::read(other.path().join("LOCK")).unwrap();
    fs::File::options().write(true).open(directory.join("LOCK")).unwrap().write_all(&content).unwrap();
}

/// Opens a log for writing although it has a writer.
pub fn take_over(options: &Options, directory: &Path) -> Log {
    store_other_token(directory);
    let disk = Arc::new(DiskStorage::existing(directory).unwrap());
    crate::open(options, &WrappedStorage::new(disk, WithoutLock))
}
