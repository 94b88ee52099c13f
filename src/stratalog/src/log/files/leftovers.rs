//! Takes the release of a crashed session's unused files out of the time to open the log.
//!
//! The kernel takes milliseconds to free a cached segment, and does so only when its last name and its last handle are gone.

use std::sync::Arc;

use crate::pool::Pool;
use crate::storage::{Access, Storage, StorageFile};

/// Keeps removed files open, for another thread to close.
pub(crate) struct Leftovers {
    may_defer: bool,
    files: Vec<Arc<dyn StorageFile>>,
}

impl Leftovers {
    /// Unless `may_defer` is set, this holds nothing. Windows may reserve the name of a file that is open.
    pub(crate) fn new(may_defer: bool) -> Self {
        Leftovers { may_defer: may_defer && cfg!(unix), files: Vec::new() }
    }

    /// Must precede the removal of the file.
    pub(crate) fn hold(&mut self, storage: &dyn Storage, name: &str) {
        if self.may_defer {
            self.files.extend(storage.open(name, Access::Read));
        }
    }

    /// Closes the files on another thread, or on this one if none can be started.
    pub(crate) fn release(self) {
        if !self.files.is_empty() {
            _ = Pool::shared().and_then(|pool| pool.spawn(move || drop(self.files)));
        }
    }
}
