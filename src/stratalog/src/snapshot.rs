//! Snapshot and restore: `log::snapshot` copies the files, and `check` verifies the copy before it is published.

use std::path::Path;

use crate::check::verify_copy;
use crate::error::{Error, Result};
use crate::log::snapshot::builder::{SnapshotBuilder, last_seq};
use crate::log::snapshot::target::{self, Target};
use crate::log::{Log, SnapshotOptions, SnapshotReport};
use crate::storage::Storage;

impl Log {
    /// Copies the log to the directory `target`, as it is at one moment, while appends go on. Everything that was
    /// committed before the call is in it, with all cursors, purge points and producers, and it is durable.
    ///
    /// A read-only log copies every batch that recovery would keep, including a last commit that its readers do not
    /// see yet. The whole copy is read and verified before it gets its name; a damaged index is left out.
    ///
    /// An existing `target` keeps its owner and mode, and a new one gets those of the log's directory. Files get the
    /// mode of the log's files. Ownership is preserved as far as the process is permitted to set it.
    ///
    /// On the same file system the copy shares immutable files with the log. An earlier snapshot in `target` is
    /// replaced atomically, which requires write access to the parent directory, and only new data is written. An
    /// interrupted call leaves a directory `target.partial`, which no call takes for a log, and with which the next one
    /// continues.
    ///
    /// The copy opens as any log does. The first time that it is opened for writing, it gets an id of its own: see
    /// [`origin`](Log::origin). To restore it, see [`restore`](Log::restore).
    ///
    /// # Errors
    /// [`Error::InvalidDestination`] if the directory holds anything but a replaceable snapshot of this log, [`Error::Locked`] if
    /// another process writes to it, [`Error::Corrupt`] if the log is damaged, and [`Error::Io`]. An earlier snapshot in
    /// `target` is kept, and the log remains usable unless syncing it failed.
    pub fn snapshot(&self, target: impl AsRef<Path>) -> Result<SnapshotReport> {
        self.snapshot_with(target, &SnapshotOptions::new())
    }

    /// As [`snapshot`](Log::snapshot), with options.
    ///
    /// # Errors
    /// As [`snapshot`](Log::snapshot), and [`Error::OutOfRange`] for an option.
    pub fn snapshot_with(
        &self,
        target: impl AsRef<Path>,
        options: &SnapshotOptions,
    ) -> Result<SnapshotReport> {
        self.inner().check_open()?;
        options.validate()?;
        let last_seq = last_seq(self)?;
        let target = Target::prepare(self, last_seq, target.as_ref(), options)?;
        let result = copy(self, last_seq, target.storage(), target.previous(), &options.files);
        match result {
            Ok(_) => target.finish()?,
            Err(_) => target.abandon(),
        }
        result
    }

    /// As [`snapshot`](Log::snapshot), to an empty storage of the caller's, or one with an interrupted snapshot. Nothing
    /// else may use it meanwhile.
    ///
    /// # Errors
    /// As [`snapshot`](Log::snapshot).
    pub fn snapshot_to(&self, target: &dyn Storage) -> Result<SnapshotReport> {
        self.inner().check_open()?;
        target::check_empty(target)?;
        copy(self, last_seq(self)?, target, None, &[])
    }

    /// Makes a log in `directory` from a snapshot, which stays as it is. The directory must be empty, or not be there.
    ///
    /// # Errors
    /// As [`open_read_only`](Log::open_read_only) for the snapshot, and as [`snapshot`](Log::snapshot) for the directory.
    /// [`Error::Corrupt`] if the snapshot is damaged or incomplete, and [`Error::NotALog`] if its directory is empty.
    pub fn restore(snapshot: impl AsRef<Path>, directory: impl AsRef<Path>) -> Result<SnapshotReport> {
        let source = Log::open_read_only(&snapshot)?;
        if source.id().is_none() && source.origin().is_none() {
            let directory = snapshot.as_ref().display().to_string();
            return Err(Error::NotALog { directory, found: "no snapshot to restore".to_owned() });
        }
        source.snapshot_with(directory, &SnapshotOptions::new().create_new())
    }
}

/// Makes a verified copy of `log` in `storage`. A damaged copy is removed, so that no later attempt reuses its files.
fn copy(
    log: &Log,
    last_seq: u64,
    storage: &dyn Storage,
    previous: Option<&dyn Storage>,
    files: &[String],
) -> Result<SnapshotReport> {
    let attempt = |previous| {
        let result = SnapshotBuilder::new(log, last_seq, storage, previous).run(files, verify_copy);
        if result.as_ref().is_err_and(Error::is_corruption) {
            target::remove_all(storage, files)?;
        }
        result
    };
    let reuses_files = previous.is_some() || !target::is_empty(storage)?;
    match attempt(previous) {
        // The damage may be in a reused file rather than in the log.
        Err(error) if error.is_corruption() && reuses_files => attempt(None),
        result => result,
    }
}
