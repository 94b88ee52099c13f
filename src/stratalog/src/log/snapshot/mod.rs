//! Snapshots: point-in-time copies of a log that can be opened as independent logs.
//!
//! A snapshot's `ORIGIN` file records its source and, once it has been opened for writing, its own log ID.
//! Its segments and checkpoints, including those written later, keep the source's ID, which only serves to
//! show that the files belong together.
//!
//! # Crash safety
//!
//! 1. Create `ORIGIN.tmp` and sync the directory. This marker prevents it from being opened as a log.
//! 2. Write and sync the segments and checkpoints ([`builder`]), and sync the directory.
//! 3. Rename `ORIGIN.tmp` to `ORIGIN`, which marks the snapshot as complete.
//!
//! A crash before the last step leaves a directory that is either empty or marked as incomplete.

pub(crate) mod builder;
pub(crate) mod target;

use crate::error::{CREATE, Error, Result};
use crate::format::origin::{ORIGIN_BYTES, OriginFile};
use crate::ids::{LogId, SeqId};
use crate::log::files::SegmentStore;
use crate::log::maintenance::ages::AgeTracker;
use crate::log::read::source::RecordSource;
use crate::log::recovery::listing::DirectoryListing;
use crate::log::recovery::random_log_id;
use crate::log::write::group_commit::Appender;
use crate::segment::names::{self, ORIGIN};
use crate::storage::atomic_file::{self, temporary};
use crate::storage::{Access, Storage, file_ops};

/// The log that a snapshot copies.
#[derive(Clone, Copy)]
pub(crate) struct SnapshotSource<'a> {
    pub(crate) store: &'a SegmentStore,
    pub(crate) appender: &'a Appender,
    pub(crate) records: &'a RecordSource,
    pub(crate) ages: &'a AgeTracker,
    /// Set if the log was itself created as a snapshot.
    pub(crate) origin: Option<OriginFile>,
}

impl SnapshotSource<'_> {
    /// Returns the log's ID. A read-only log that was empty when it was opened learns it later.
    pub(crate) fn id(&self) -> Option<LogId> {
        self.origin.map_or_else(|| self.store.context.known_log_id(), |origin| origin.log_id())
    }
}

/// A summary of a completed snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct SnapshotReport {
    /// The last SeqId in the snapshot, or 0 if it is empty.
    pub seq_id: SeqId,
    /// Number of segments in the snapshot.
    pub segments: u64,
    /// Total size of the snapshot's files, in bytes.
    pub bytes: u64,
    /// Number of bytes written. This excludes files shared with the log.
    pub written_bytes: u64,
}

/// The source of a log that was created as a snapshot.
///
/// The two logs have the same history up to [`seq_id`](Self::seq_id) and are independent after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotOrigin {
    /// The ID of the source log.
    pub log_id: LogId,
    /// The last SeqId that was copied.
    pub seq_id: SeqId,
    /// The time of the snapshot, in microseconds since the Unix epoch.
    pub unix_micros: i64,
}

impl SnapshotOrigin {
    pub(crate) fn from_file(file: &OriginFile) -> Self {
        SnapshotOrigin { log_id: file.source, seq_id: SeqId(file.last_seq), unix_micros: file.unix_micros }
    }
}

/// Reads and decodes the `ORIGIN` file, if there is one.
pub(crate) fn read_origin(storage: &dyn Storage) -> Result<Option<OriginFile>> {
    let Some(file) = file_ops::find(storage, ORIGIN)? else { return Ok(None) };
    let mut bytes = [0; ORIGIN_BYTES + 1];
    let len = file_ops::read(file.as_ref(), ORIGIN, &mut bytes, 0)?;
    OriginFile::decode(bytes.get(..len).unwrap_or_default()).map(Some).map_err(|e| e.in_file(ORIGIN))
}

/// Reads the `ORIGIN` file when opening a log. A corrupt file yields an unknown origin without any IDs.
///
/// An unreadable file is an error, because an outage of the device must not change the log's ID.
pub(crate) fn load_origin(storage: &dyn Storage, listing: &DirectoryListing) -> Result<Option<OriginFile>> {
    if !listing.origin {
        return Ok(None);
    }
    match read_origin(storage) {
        Err(Error::Corrupt(_)) => Ok(Some(OriginFile::default())),
        result => result,
    }
}

/// Fails if a log that ends before `next_seq` lacks `required_seq`. One that has lost its last segments and its
/// checkpoints otherwise looks valid.
pub(crate) fn check_reaches(next_seq: u64, required_seq: u64) -> Result<()> {
    if next_seq > required_seq {
        return Ok(());
    }
    let found = format!("a log that ends at SeqId {}; a segment is missing or truncated", next_seq - 1);
    Err(Error::corrupt(names::segment(next_seq), 0, format!("records up to SeqId {required_seq}"), found))
}

/// Durably assigns a new log ID to a snapshot that has none. This must precede the first append.
pub(crate) fn assign_log_id(storage: &dyn Storage, origin: Option<OriginFile>) -> Result<Option<OriginFile>> {
    match origin {
        Some(origin) if !origin.was_opened_for_writing() => {
            let updated = OriginFile { copy_id: random_log_id(storage), ..origin };
            atomic_file::write(storage, ORIGIN, &updated.encode())?;
            file_ops::sync_directory(storage)?;
            Ok(Some(updated))
        }
        other => Ok(other),
    }
}

/// Durably marks the empty `storage` as an incomplete snapshot.
pub(crate) fn mark_incomplete(storage: &dyn Storage) -> Result<()> {
    let marker = temporary(ORIGIN);
    storage.create(&marker, ORIGIN_BYTES as u64).map_err(|e| Error::io(CREATE, &marker, e))?;
    file_ops::sync_directory(storage)
}

/// Durably marks the snapshot as complete. The contents of all other files must already be synced.
pub(crate) fn mark_complete(storage: &dyn Storage, origin: &OriginFile) -> Result<()> {
    file_ops::sync_directory(storage)?;
    let marker = temporary(ORIGIN);
    let file = storage.open(&marker, Access::Write).map_err(|e| Error::io("open", &marker, e))?;
    file.write_at(&origin.encode(), 0).map_err(|e| Error::io("write", &marker, e))?;
    file.sync().map_err(|e| Error::io("sync", &marker, e))?;
    file_ops::rename(storage, &marker, ORIGIN)?;
    file_ops::sync_directory(storage)
}
