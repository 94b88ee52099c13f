//! Snapshot and restore: `log::snapshot` copies the files, and `check` verifies the copy before it is
//! published.

use std::path::Path;

use crate::check::verify_copy;
use crate::error::{Error, ErrorKind, Result};
use crate::log::snapshot::SnapshotSource;
use crate::log::snapshot::builder::{SnapshotBuilder, last_seq};
use crate::log::snapshot::target::{self, Target};
use crate::log::{Log, SnapshotReport, StreamStats};
use crate::options::{Options, ReadMode};
use crate::segment::names;
use crate::storage::{Storage, file_ops};

impl Log {
    /// Writes a consistent, durable copy of the log to the directory `target`, without blocking appends.
    ///
    /// The snapshot contains everything committed before the call, including cursors, purge points and
    /// producers. It first waits for the batches that are in flight. A read-only log copies every batch that
    /// recovery would keep, including a last commit that its readers do not see yet. The whole copy is
    /// verified before it is published. Corrupt index files are omitted.
    ///
    /// On the same file system, the snapshot shares immutable files with the log. An earlier snapshot in
    /// `target` is updated incrementally and replaced atomically, which requires write access to the parent
    /// directory. An interrupted call leaves a directory `<target>.partial`, which cannot be opened as a log.
    /// The next call resumes from it.
    ///
    /// An existing `target` keeps its owner and mode, and a new one inherits them from the log's directory.
    /// Files get the mode of the log's files. Ownership is preserved as far as the process is permitted to
    /// set it.
    ///
    /// On Windows, every file is copied and inherits the access rights of `target`. The snapshot is written in
    /// place, where the next call resumes it if it is interrupted. A finished one cannot be replaced, so use a
    /// new directory each time.
    ///
    /// A snapshot can be [restored](Log::restore) or opened like any other log. It is assigned its own ID
    /// when it is first opened for writing, and [`origin`](crate::Admin::origin) identifies its source.
    ///
    /// # Errors
    ///
    /// * [`Error::InvalidDestination`] if `target` contains anything but a replaceable snapshot of this log.
    /// * [`Error::Locked`] if another process is writing to `target`.
    /// * [`Error::Corrupt`] if the log is corrupt.
    /// * [`Error::Io`] if a file operation fails, or if the writer replaces segments faster than they can be
    ///   opened.
    ///
    /// After an error, an earlier snapshot in `target` is kept, and the log remains usable unless a sync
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
    /// assert_eq!(Log::open(&restore_dir)?.reader(..)?.count(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn snapshot(&self, target: impl AsRef<Path>) -> Result<SnapshotReport> {
        self.snapshot_in(target.as_ref(), false)
    }

    /// Writes a snapshot to a directory. If `create_new` is set, it must not contain an earlier one.
    fn snapshot_in(&self, path: &Path, create_new: bool) -> Result<SnapshotReport> {
        let log = self.snapshot_source()?;
        let last_seq = last_seq(log)?;
        let target = Target::prepare(log, last_seq, path, create_new)?;
        let checked = target.previous().map_or(Ok(()), |_| self.check_history(path));
        let result = checked.and_then(|()| copy(log, last_seq, target.storage(), target.previous()));
        match result {
            Ok(_) => target.finish()?,
            Err(_) => target.abandon(),
        }
        result
    }

    /// Checks that this log has had the last record of every stream in the earlier snapshot at `path`.
    ///
    /// Comparing IDs is not enough, because a log keeps its ID when it is copied or its volume is rolled back.
    fn check_history(&self, path: &Path) -> Result<()> {
        let options = Options::new().read_mode(ReadMode::Positioned);
        let Some(snapshot) = unless_lost(options.open_read_only(path))? else { return Ok(()) };
        let committed = self.committed();
        for StreamStats { stream, last_seq_id, last_log_offset: last, .. } in snapshot.streams() {
            let ours = self.stream_stats(stream);
            // A read-only log may not see its last commit yet.
            if last_seq_id > committed {
                continue;
            }
            let record = |log: &Log| unless_lost(log.record_at(stream, last)).map(Option::flatten);
            if ours.is_none_or(|ours| ours.last_log_offset < last)
                || record(self)?.zip(record(&snapshot)?).is_some_and(|(ours, theirs)| ours != theirs)
            {
                return Err(target::diverged(path, stream));
            }
        }
        Ok(())
    }

    /// Writes a [snapshot](Log::snapshot) to a custom [`Storage`].
    ///
    /// The storage must be empty or contain an interrupted snapshot, and must not be used concurrently.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`snapshot`](Log::snapshot).
    pub fn snapshot_to(&self, target: &dyn Storage) -> Result<SnapshotReport> {
        let log = self.snapshot_source()?;
        target::check_empty(target)?;
        copy(log, last_seq(log)?, target, None)
    }

    /// Restores a snapshot into `directory`, which must be empty or not exist. The snapshot is not modified.
    ///
    /// # Errors
    ///
    /// * [`Error::Corrupt`] if the snapshot is corrupt or incomplete.
    /// * [`Error::NotALog`] if the snapshot directory is empty, or has only segments.
    /// * Any error of [`open_read_only`](Log::open_read_only) or [`snapshot`](Log::snapshot).
    pub fn restore(snapshot: impl AsRef<Path>, directory: impl AsRef<Path>) -> Result<SnapshotReport> {
        let source = Options::new().read_mode(ReadMode::Positioned).open_read_only(&snapshot)?;
        // The first segments of a snapshot form a valid log. Only `ORIGIN` or a checkpoint shows where it ends.
        let mut has_end = source.origin().is_some();
        for name in names::CHECKPOINTS {
            has_end |= file_ops::find(source.snapshot_source()?.store.storage(), name)?.is_some();
        }
        if !has_end {
            let directory = snapshot.as_ref().display().to_string();
            let found = "no snapshot, or an incomplete copy of one".to_owned();
            return Err(Error::NotALog { directory, found });
        }
        source.snapshot_in(directory.as_ref(), true)
    }
}

/// Returns `None` for data that is purged or damaged. It cannot be compared, and must not keep a snapshot from
/// being replaced.
fn unless_lost<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::Skip | ErrorKind::Repair) => Ok(None),
        result => result.map(Some),
    }
}

/// Writes a verified copy of `log` to `storage`. A corrupt copy is removed, so that its files are never
/// reused.
fn copy(
    log: SnapshotSource<'_>,
    last_seq: u64,
    storage: &dyn Storage,
    previous: Option<&dyn Storage>,
) -> Result<SnapshotReport> {
    let attempt = |previous| {
        let result = SnapshotBuilder::new(log, last_seq, storage, previous).run(verify_copy);
        if result.as_ref().is_err_and(Error::is_corruption) {
            target::remove_all(storage)?;
        }
        result
    };
    let reuses_files = previous.is_some() || !target::is_empty(storage)?;
    match attempt(previous) {
        // The corruption may be in a reused file rather than in the log.
        Err(error) if error.is_corruption() && reuses_files => attempt(None),
        result => result,
    }
}
