//! A storage wrapper that injects defects.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use stratalog::storage::{SimulatedStorage, Storage};
use testkit::wrapped::{Hooks, WrappedStorage};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Defect {
    None,
    NoSync,
    NoDirectorySync,
    /// Silently drops every thirtieth write.
    DropsWrites,
    HidesFailedSyncs,
    NoRename,
}

/// Returns a wrapper that adds `defect` to a simulated disk.
pub(crate) fn defective(defect: Defect) -> impl Fn(&SimulatedStorage) -> Arc<dyn Storage> + Sync {
    move |storage| {
        let hooks = Defective { defect, writes: AtomicU64::new(storage.calls()) };
        Arc::new(WrappedStorage::new(Arc::new(storage.clone()), hooks))
    }
}

struct Defective {
    defect: Defect,
    writes: AtomicU64,
}

impl Hooks for Defective {
    fn perform(&self, operation: &str, call: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
        match (self.defect, operation) {
            (Defect::NoSync, "sync")
            | (Defect::NoDirectorySync, "sync directory")
            | (Defect::NoRename, "rename") => Ok(()),
            (Defect::DropsWrites, "write") if self.writes.fetch_add(1, Ordering::Relaxed) % 30 == 29 => {
                Ok(())
            }
            (Defect::HidesFailedSyncs, "sync") => call().or(Ok(())),
            _ => call(),
        }
    }
}
