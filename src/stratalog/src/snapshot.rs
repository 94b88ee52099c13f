//! Snapshot and restore: `log::snapshot` copies the files, and `check` verifies the copy before it is
//! published.

use std::path::Path;

use crate::check::verify_copy;
use crate::error::{Error, Result};
use crate::log::snapshot::SnapshotSource;
use crate::log::snapshot::builder::{SnapshotBuilder, last_seq};
use crate::log::snapshot::target;
use crate::log::{Log, SnapshotReport};
use crate::options::{Options, ReadMode};
use crate::storage::Storage;

impl Log {
    /// Writes a consistent, durable copy of the log to `target`, without blocking appends. `target` must
    /// be a new or empty directory, so a snapshot never replaces an earlier one.
    ///
    /// The snapshot contains everything committed before the call, including cursors, purge points, ages and
    /// producers. It first waits for the batches that are in flight. A read-only log copies every batch that
    /// recovery would keep, including a last commit that its readers do not see yet. The whole copy is
    /// verified before it is published. Corrupt index files are omitted.
    ///
    /// On the same file system, the snapshot shares immutable files with the log. A crash during the call
    /// leaves an unfinished copy, which cannot be opened as a log and must be removed.
    ///
    /// An existing `target` keeps its owner and mode, and a new one inherits them from the log's directory.
    /// Files get the mode of the log's files. Ownership is preserved as far as the process is permitted to
    /// set it.
    ///
    /// On Windows, every file is copied and inherits the access rights of `target`.
    ///
    /// A snapshot can be [restored](Log::restore) or opened like any other log. It is assigned its own ID
    /// when it is first opened for writing, and [`origin`](crate::Admin::origin) identifies its source.
    ///
    /// # Errors
    ///
    /// * [`Error::InvalidDestination`] if `target` is not empty.
    /// * [`Error::Locked`] if another process is writing to `target`.
    /// * [`Error::Corrupt`] if the log is corrupt.
    /// * [`Error::Io`] if a file operation fails, or if the writer replaces segments faster than they can be
    ///   opened.
    ///
    /// After an error, the files that were written are removed, and the log remains usable unless a sync
    /// failed.
    ///
    /// # Examples
    ///
    /// ```
    /// # use stratalog::Log;
    /// # let dir = tempfile::tempdir()?;
    /// # let [log_dir, backup_dir, restore_dir] = ["log", "backup", "restore"].map(|name| dir.path().join(name));
    /// let log = Log::open(&log_dir)?;
    /// log.stream("orders").append(["created"])?;
    /// log.snapshot(&backup_dir)?;
    ///
    /// Log::restore(&backup_dir, &restore_dir)?;
    /// assert_eq!(Log::open(&restore_dir)?.read(..)?.count(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn snapshot(&self, target: impl AsRef<Path>) -> Result<SnapshotReport> {
        let log = self.snapshot_source()?;
        target::fill_directory(log.store.storage(), target.as_ref(), |storage| copy(log, storage))
    }

    /// Writes a [snapshot](Log::snapshot) to a custom [`Storage`].
    ///
    /// The storage must be empty and must not be used concurrently.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`snapshot`](Log::snapshot).
    #[doc(hidden)]
    pub fn snapshot_to(&self, target: &dyn Storage) -> Result<SnapshotReport> {
        let log = self.snapshot_source()?;
        target::fill(target, |storage| copy(log, storage))
    }

    /// Restores a snapshot into `directory`, which must be empty or not exist. The snapshot is not modified.
    ///
    /// # Errors
    ///
    /// * [`Error::Corrupt`] if the snapshot is corrupt or incomplete.
    /// * [`Error::NotALog`] if the snapshot directory is empty, or has only segments.
    /// * Any error of [`open_read_only`](Log::open_read_only) or [`snapshot`](Log::snapshot).
    ///
    /// # Examples
    ///
    /// ```
    /// use stratalog::Log;
    /// # let dir = tempfile::tempdir()?;
    /// # let [backup, restored] = ["backup", "restored"].map(|name| dir.path().join(name));
    /// # let log = Log::open(dir.path().join("log"))?;
    /// log.stream("orders").append(["created"])?;
    /// log.snapshot(&backup)?;
    ///
    /// Log::restore(&backup, &restored)?;
    /// assert_eq!(Log::open(&restored)?.stream("orders").read(..)?.count(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn restore(snapshot: impl AsRef<Path>, directory: impl AsRef<Path>) -> Result<SnapshotReport> {
        let source = Options::new().read_mode(ReadMode::Positioned).open_read_only(&snapshot)?;
        if source.id().is_none() && source.admin().origin().is_none() {
            let directory = snapshot.as_ref().display().to_string();
            let found = "no snapshot".to_owned();
            return Err(Error::NotALog { directory, found });
        }
        source.snapshot(directory)
    }
}

/// Writes a verified copy of `log` to the empty `storage`.
fn copy(log: SnapshotSource<'_>, storage: &dyn Storage) -> Result<SnapshotReport> {
    SnapshotBuilder::new(log, last_seq(log)?, storage).run(|storage| verify_copy(storage, &mut |_| Ok(())))
}
