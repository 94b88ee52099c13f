//! Copies of a log that open as logs of their copy_id: snapshots, and what is restored from them.
//!
//! Crash order: `ORIGIN.tmp` says that the directory is no log yet, durably so; segments and checkpoints, each synced;
//! their names; `ORIGIN.tmp` becomes `ORIGIN`, and the copy is whole; it gets its name. Cut off anywhere: what had the
//! name has it still, and the next snapshot goes on with the files that are there.
//!
//! The file that says what a copy was made from, and gives it an id of its own.
//!
//! The log id in the files of a copy stays that of the original, in those that are written later too: it says that
//! they belong together.

pub(crate) mod builder;
pub(crate) mod target;

use crate::error::{Error, Result};
use crate::format::origin::{ORIGIN_BYTES, OriginFile};
use crate::ids::{LogId, SeqId};
use crate::log::recovery::listing::DirectoryListing;
use crate::log::recovery::random_log_id;
use crate::segment::names::{self, Name, ORIGIN};
use crate::storage::atomic_file::{self, temporary};
use crate::storage::{Access, Storage, file_ops, read_full};

/// Options of [`Log::snapshot_with`](crate::Log::snapshot_with).
#[derive(Debug, Clone, Default)]
pub struct SnapshotOptions {
    pub(crate) files: Vec<String>,
    pub(crate) create_new: bool,
}

impl SnapshotOptions {
    /// The defaults; each method names its own.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Copies a file of the caller's in the log's directory too, if it is there. It is copied after the last record
    /// of the snapshot was written, and must be replaced as a whole where it changes. Default: only the log's own files.
    #[must_use]
    pub fn file(mut self, name: impl Into<String>) -> Self {
        self.files.push(name.into());
        self
    }

    /// A path could lead out of both directories, and a name of the log's own would be written over.
    pub(crate) fn validate(&self) -> Result<()> {
        let is_theirs = |name: &str| {
            !matches!(name, "" | "." | "..") && !name.contains('/') && names::parse(name) == Name::Foreign
        };
        match self.files.iter().find(|name| !is_theirs(name)) {
            None => Ok(()),
            Some(name) => {
                let expected = "the name of a file of your own in the log's directory";
                Err(Error::out_of_range("file", expected, format_args!("{name:?}")))
            }
        }
    }

    /// Refuses a directory with a snapshot in it, as any other that is not empty. Default: it is replaced.
    #[must_use]
    pub fn create_new(mut self) -> Self {
        self.create_new = true;
        self
    }
}

/// What is in a snapshot, and what it took to make it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct SnapshotReport {
    /// The newest SeqId in it; 0 if there is none.
    pub seq_id: SeqId,
    /// Its segments.
    pub segments: u64,
    /// Bytes of its files.
    pub bytes: u64,
    /// Bytes that were written for it. The others are in files that it shares with the log, or with the snapshot that
    /// was there before.
    pub written_bytes: u64,
}

/// What a log was copied from. Up to [`seq_id`](SnapshotOrigin::seq_id) both have the same records under the same numbers; what
/// follows is each one's own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotOrigin {
    /// The id of the log that was copied.
    pub log_id: LogId,
    /// The last SeqId that was copied.
    pub seq_id: SeqId,
    /// When, in microseconds since 1970.
    pub unix_micros: i64,
}

impl SnapshotOrigin {
    pub(crate) fn from_file(file: &OriginFile) -> Self {
        SnapshotOrigin { log_id: file.source, seq_id: SeqId(file.last_seq), unix_micros: file.unix_micros }
    }
}

impl OriginFile {
    /// The id of the copy. Until it is opened for writing it is nothing but a part of the original.
    pub(crate) fn log_id(&self) -> Option<LogId> {
        [self.copy_id, self.source].into_iter().find(|id| *id != LogId::default())
    }

    pub(crate) fn is_written_to(&self) -> bool {
        self.copy_id != LogId::default()
    }
}

/// What the file says, if there is one.
///
/// # Errors
/// Corruption, a newer version, and the I/O error reported by the operating system.
pub(crate) fn read_origin(storage: &dyn Storage) -> Result<Option<OriginFile>> {
    let Some(file) = file_ops::find(storage, ORIGIN)? else { return Ok(None) };
    let mut bytes = [0; ORIGIN_BYTES + 1];
    let len = read_full(file.as_ref(), &mut bytes, 0).map_err(|e| Error::io("read", ORIGIN, e))?;
    OriginFile::decode(bytes.get(..len).unwrap_or_default()).map(Some).map_err(|e| e.in_file(ORIGIN))
}

/// As [`read_origin`], for an open. Where the file is damaged, nothing is known, and least of all an id.
pub(crate) fn load_origin(storage: &dyn Storage, listing: &DirectoryListing) -> Result<Option<OriginFile>> {
    match listing.origin {
        false => Ok(None),
        true => match read_origin(storage) {
            Err(Error::Corrupt(_)) => Ok(Some(OriginFile::default())),
            found => found,
        },
    }
}

/// Gives a copy an id of its own, durably, before anything is appended to it.
pub(crate) fn assign_log_id(storage: &dyn Storage, found: Option<OriginFile>) -> Result<Option<OriginFile>> {
    match found {
        Some(origin) if !origin.is_written_to() => {
            let owned = OriginFile { copy_id: random_log_id(storage), ..origin };
            atomic_file::write(storage, ORIGIN, &owned.encode())?;
            file_ops::sync_directory(storage)?;
            Ok(Some(owned))
        }
        known => Ok(known),
    }
}

/// From here on the storage holds an unfinished copy, durably so, whatever is in it.
pub(crate) fn mark_incomplete(storage: &dyn Storage) -> Result<()> {
    let unfinished = temporary(ORIGIN);
    let whole = file_ops::find(storage, ORIGIN)?.is_some();
    if whole || file_ops::find(storage, &unfinished)?.is_none() {
        let created = storage.create(&unfinished, ORIGIN_BYTES as u64);
        created.map_err(|e| Error::io("create", &unfinished, e))?;
        file_ops::sync_directory(storage)?;
    }
    if whole {
        file_ops::remove(storage, ORIGIN)?;
        file_ops::sync_directory(storage)?;
    }
    Ok(())
}

/// The copy is whole: everything else in it is durable, but for the names.
pub(crate) fn mark_complete(storage: &dyn Storage, origin: &OriginFile) -> Result<()> {
    file_ops::sync_directory(storage)?;
    let unfinished = temporary(ORIGIN);
    let file = storage.open(&unfinished, Access::Write).map_err(|e| Error::io("open", &unfinished, e))?;
    file.write_at(&origin.encode(), 0).map_err(|e| Error::io("write", &unfinished, e))?;
    file.sync().map_err(|e| Error::io("sync", &unfinished, e))?;
    file_ops::rename(storage, &unfinished, ORIGIN)?;
    file_ops::sync_directory(storage)
}
