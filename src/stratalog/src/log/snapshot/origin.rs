//! The file that says what a copy was made from, and gives it an id of its own.
//!
//! The log id in the files of a copy stays that of the original, in those that are written later too: it says that
//! they belong together.

use crate::error::{Error, Result};
use crate::format::origin::{ORIGIN_BYTES, OriginFile};
use crate::ids::{LogId, SeqId};
use crate::log::recovery::listing::DirectoryListing;
use crate::log::recovery::open::random_id;
use crate::segment::names::ORIGIN;
use crate::storage::atomic_file::{self, temporary};
use crate::storage::{Access, Storage, named, read_full};

/// What a log was copied from. Up to [`seq_id`](Origin::seq_id) both have the same records under the same numbers; what
/// follows is each one's own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Origin {
    /// The id of the log that was copied.
    pub log_id: LogId,
    /// The last SeqId that was copied.
    pub seq_id: SeqId,
    /// When, in microseconds since 1970.
    pub unix_micros: i64,
}

impl Origin {
    pub(super) fn of(file: &OriginFile) -> Self {
        Origin { log_id: file.source, seq_id: SeqId(file.last_seq), unix_micros: file.unix_micros }
    }
}

impl OriginFile {
    /// The id of the copy. Until it is opened for writing it is nothing but a part of the original.
    pub(crate) fn log_id(&self) -> Option<LogId> {
        [self.own, self.source].into_iter().find(|id| *id != LogId::default())
    }

    pub(crate) fn is_written_to(&self) -> bool {
        self.own != LogId::default()
    }
}

/// What the file says, if there is one.
///
/// # Errors
/// Corruption, a newer version, and the I/O error reported by the operating system.
pub(crate) fn read(storage: &dyn Storage) -> Result<Option<OriginFile>> {
    let Some(file) = named::find(storage, ORIGIN)? else { return Ok(None) };
    let mut bytes = [0; ORIGIN_BYTES + 1];
    let len = read_full(file.as_ref(), &mut bytes, 0).map_err(|e| Error::io("read", ORIGIN, e))?;
    OriginFile::decode(bytes.get(..len).unwrap_or_default()).map(Some).map_err(|e| e.in_file(ORIGIN))
}

/// As [`read`], for an open. Where the file is damaged, nothing is known, and least of all an id.
pub(crate) fn find(storage: &dyn Storage, listing: &DirectoryListing) -> Result<Option<OriginFile>> {
    match listing.origin {
        false => Ok(None),
        true => match read(storage) {
            Err(Error::Corrupt(_)) => Ok(Some(OriginFile::default())),
            found => found,
        },
    }
}

/// Gives a copy an id of its own, durably, before anything is appended to it.
pub(crate) fn own(storage: &dyn Storage, found: Option<OriginFile>) -> Result<Option<OriginFile>> {
    match found {
        Some(origin) if !origin.is_written_to() => {
            let owned = OriginFile { own: random_id(storage), ..origin };
            atomic_file::write(storage, ORIGIN, &owned.encode())?;
            named::sync_directory(storage)?;
            Ok(Some(owned))
        }
        known => Ok(known),
    }
}

/// From here on the storage holds an unfinished copy, durably so, whatever is in it.
pub(super) fn begin(storage: &dyn Storage) -> Result<()> {
    let unfinished = temporary(ORIGIN);
    let whole = named::find(storage, ORIGIN)?.is_some();
    if whole || named::find(storage, &unfinished)?.is_none() {
        let created = storage.create(&unfinished, ORIGIN_BYTES as u64);
        created.map_err(|e| Error::io("create", &unfinished, e))?;
        named::sync_directory(storage)?;
    }
    if whole {
        named::remove(storage, ORIGIN)?;
        named::sync_directory(storage)?;
    }
    Ok(())
}

/// The copy is whole: everything else in it is durable, but for the names.
pub(super) fn finish(storage: &dyn Storage, origin: &OriginFile) -> Result<()> {
    named::sync_directory(storage)?;
    let unfinished = temporary(ORIGIN);
    let file = storage.open(&unfinished, Access::Write).map_err(|e| Error::io("open", &unfinished, e))?;
    file.write_at(&origin.encode(), 0).map_err(|e| Error::io("write", &unfinished, e))?;
    file.sync().map_err(|e| Error::io("sync", &unfinished, e))?;
    named::rename(storage, &unfinished, ORIGIN)?;
    named::sync_directory(storage)
}
