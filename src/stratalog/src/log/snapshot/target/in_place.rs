//! The destination on Windows, which cannot exchange two directories or rename one that contains an open
//! file. The snapshot is written in place, and is marked as incomplete until it is finished.

use std::path::Path;

use super::{check_name, has_snapshot, invalid_destination};
use crate::error::{Error, Result};
use crate::log::snapshot::SnapshotSource;
use crate::storage::location::check_is_path;
use crate::storage::{DiskStorage, LockedDirectory, Storage};

/// The destination of a snapshot in progress.
pub(crate) struct Target(LockedDirectory);

impl Target {
    /// Validates `path` and locks it for a snapshot of `log`, which ends at `last_seq`.
    pub(crate) fn prepare(
        log: SnapshotSource<'_>,
        last_seq: u64,
        path: &Path,
        create_new: bool,
    ) -> Result<Target> {
        check_is_path(path)?;
        // This also removes the trailing dots and spaces that Windows ignores.
        let path = std::path::absolute(path).map_err(|e| Error::io("find", path.display().to_string(), e))?;
        if path.parent().is_none() {
            let text = format!("cannot write a snapshot to {}; use a subdirectory", path.display());
            return Err(Error::Invalid(text));
        }
        check_name(log.store.storage(), &path)?;
        let check_writable = |storage: &DiskStorage| {
            if !has_snapshot(storage, log, last_seq, create_new)? {
                return Ok(());
            }
            // Updating it in place would leave no backup after a crash.
            let found = "a snapshot, which Windows cannot replace atomically".to_owned();
            Err(invalid_destination(storage, "a new or empty directory", found))
        };
        // Locking adds a file, so first make sure that the directory is not used for something else.
        if path.exists() {
            check_writable(&DiskStorage::existing(&path)?.without_lock_file())?;
        }
        let directory = LockedDirectory::create(&path)?;
        check_writable(&directory.storage)?;
        Ok(Target(directory))
    }

    pub(crate) fn storage(&self) -> &dyn Storage {
        &self.0.storage
    }

    /// Returns `None`, because a snapshot is never replaced.
    pub(crate) fn previous(&self) -> Option<&dyn Storage> {
        None
    }

    /// Removes a new directory after a failure, unless it holds files that the next attempt can reuse.
    pub(crate) fn abandon(self) {
        self.0.remove_if_unused();
    }

    /// Releases the directory, which already holds the complete snapshot.
    pub(crate) fn finish(self) -> Result<()> {
        Ok(())
    }
}
