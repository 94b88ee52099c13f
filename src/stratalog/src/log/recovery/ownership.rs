//! Decides whether a directory belongs to a log.
//!
//! File names prove nothing, because other programs also use names such as `LOCK` and `checkpoint-0`. A
//! directory is a log only if one of its files has contents that a log wrote.

use std::fmt::Display;

use crate::error::{Error, Result};
use crate::format::checkpoint::Checkpoint;
use crate::format::origin::ORIGIN_BYTES;
use crate::format::{
    AGES_MAGIC, CHECKPOINT_MAGIC, DATA_START, FRAME_HEADER_BYTES, HeaderError, INDEX_MAGIC, MAX_BODY_BYTES,
    MIN_SEGMENT_BYTES, ORIGIN_MAGIC, SEGMENT_MAGIC, WITNESS_MAGIC,
};
use crate::log::recovery::checkpoints::read_file;
use crate::log::recovery::listing::{ListedFile, list_files};
use crate::options::ReadMode;
use crate::segment::names::{self, FileKind};
use crate::storage::atomic_file::TEMP_SUFFIX;
use crate::storage::{Storage, StorageFile, file_ops, lock_file};

/// An upper bound on the size of a log's first segment, which only needs to fit the first batch.
const MAX_FIRST_SEGMENT_BYTES: u64 = 2 * MAX_BODY_BYTES as u64;

/// The evidence that a directory entry gives about the owner of the directory.
enum Evidence {
    /// A log wrote the file.
    Log,
    /// The file holds no data. A crash during the creation of a log can leave such a file.
    Blank,
    Foreign,
}

/// Checks that `storage` holds a log, or nothing that would prevent creating one.
///
/// # Errors
/// Returns [`Error::NotALog`] otherwise.
pub(crate) fn check(storage: &dyn Storage) -> Result<()> {
    // Listing a large log is slow, and the lock file is durable before any other file is created.
    let lock = ListedFile { name: names::LOCK.to_owned(), kind: FileKind::Lock, is_file: true };
    if matches!(examine(storage, &lock), Ok(Evidence::Log)) {
        return Ok(());
    }
    let mut first_foreign = None;
    let mut read_error = None;
    let files = list_files(storage)?;
    for file in &files {
        match examine(storage, file) {
            Ok(Evidence::Log) => return check_has_end(storage, &files),
            Ok(Evidence::Blank) => {}
            Ok(Evidence::Foreign) => _ = first_foreign.get_or_insert(&file.name),
            Err(error) if error.is_unreadable() => read_error = Some(error),
            Err(error) => return Err(error),
        }
    }
    read_error.map_or(Ok(()), Err)?;
    match first_foreign {
        None => Ok(()),
        Some(name) => Err(Error::NotALog { directory: storage.name(), found: format!("{name:?}") }),
    }
}

/// Fails with [`Error::NoLog`] unless `storage` has a segment or a checkpoint. Other files prove nothing, because they can
/// survive the removal of the log's contents.
pub(crate) fn check_exists(storage: &dyn Storage) -> Result<()> {
    for ListedFile { name, kind, .. } in list_files(storage)? {
        if matches!(kind, FileKind::Segment(_) | FileKind::Checkpoint)
            && let Some(file) = file_ops::find(storage, &name)?
            && file_ops::size(file.as_ref(), &name)? > 0
        {
            return Ok(());
        }
    }
    Err(no_log(storage.name()))
}

pub(crate) fn no_log(directory: impl Display) -> Error {
    Error::NoLog { location: format!("directory {directory}") }
}

/// Rejects part of a copy. The first segments of a log form a valid log, so only a checkpoint or `ORIGIN` shows
/// where it ends. A log that has neither yet still has the working files of its first writer.
fn check_has_end(storage: &dyn Storage, files: &[ListedFile]) -> Result<()> {
    // An interrupted copy can cut its last file short. Other errors are reported when the log is opened.
    let read = |file: &ListedFile| read_file(storage, ReadMode::Positioned, &file.name).ok();
    let is_proof = |file: &ListedFile| match file.kind {
        FileKind::Origin => read(file).is_none_or(|bytes| bytes.len() >= ORIGIN_BYTES),
        FileKind::Checkpoint => {
            read(file).is_none_or(|bytes| !matches!(Checkpoint::decode(&bytes), Err(HeaderError::Invalid(_))))
        }
        kind => matches!(kind, FileKind::Lock | FileKind::Reserve | FileKind::Spare),
    };
    if !storage.has_lock_file() || files.iter().any(is_proof) {
        return Ok(());
    }
    let found = "an incomplete copy of one, without a checkpoint, ORIGIN or LOCK; copy the remaining \
                 files, or create an empty LOCK to accept it as it is";
    Err(Error::NotALog { directory: storage.name(), found: found.into() })
}

fn examine(storage: &dyn Storage, ListedFile { name, kind, is_file }: &ListedFile) -> Result<Evidence> {
    let final_kind = names::parse(name.strip_suffix(TEMP_SUFFIX).unwrap_or(name));
    let signature: &[u8] = match final_kind {
        FileKind::Foreign if name == names::LOST_AND_FOUND => return Ok(Evidence::Blank),
        _ if !is_file => return Ok(Evidence::Foreign),
        FileKind::Segment(_) | FileKind::Spare | FileKind::Recycled | FileKind::Reserve => &SEGMENT_MAGIC,
        FileKind::Checkpoint => &CHECKPOINT_MAGIC,
        FileKind::Index(_) => &INDEX_MAGIC,
        FileKind::Origin => &ORIGIN_MAGIC,
        FileKind::Ages => &AGES_MAGIC,
        FileKind::Witness => &WITNESS_MAGIC,
        FileKind::Lock => lock_file::PREFIX.as_bytes(),
        FileKind::Temporary | FileKind::Quarantined | FileKind::Foreign => return Ok(Evidence::Foreign),
    };
    // A concurrent writer may have renamed the file since it was listed.
    let Some(file) = file_ops::find(storage, name)? else { return Ok(Evidence::Blank) };
    if has_signature(file.as_ref(), name, signature)? {
        return Ok(Evidence::Log);
    }
    let min_size = if *kind == FileKind::Spare { MIN_SEGMENT_BYTES } else { 0 };
    let is_blank =
        file_ops::size(file.as_ref(), name)? >= min_size && is_blank(file.as_ref(), name, signature)?;
    Ok(if is_blank { Evidence::Blank } else { Evidence::Foreign })
}

/// Returns whether `file` starts with `signature`. One byte may differ, which is far more likely to be
/// corruption than coincidence.
fn has_signature(file: &dyn StorageFile, name: &str, signature: &[u8]) -> Result<bool> {
    let mut start = vec![0; signature.len()];
    file_ops::read(file, name, &mut start, 0)?;
    Ok(start.iter().zip(signature).filter(|(actual, expected)| actual != expected).count() <= 1)
}

/// Returns whether `file` consists of zeros, except for a partly written `signature` and the skip frame that
/// is synced together with it.
fn is_blank(file: &dyn StorageFile, name: &str, signature: &[u8]) -> Result<bool> {
    let size = file_ops::size(file, name)?;
    if size > MAX_FIRST_SEGMENT_BYTES {
        return Ok(false);
    }
    let mut start = vec![0; signature.len()];
    file_ops::read(file, name, &mut start, 0)?;
    let mut is_blank = start.iter().zip(signature).all(|(byte, expected)| byte == expected || *byte == 0);
    let skip_frame = DATA_START..DATA_START + FRAME_HEADER_BYTES as u64;
    file_ops::read_chunks(file, name, signature.len() as u64, size, |bytes, position| {
        is_blank &= bytes.iter().zip(position..).all(|(byte, at)| *byte == 0 || skip_frame.contains(&at));
        Ok(())
    })?;
    Ok(is_blank)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::MemoryStorage;

    /// A writer can rename the spare file while a follower is opening a new log.
    #[test]
    fn spare_renamed_after_listing_is_accepted() {
        let spare = ListedFile { name: names::SPARE.to_owned(), kind: FileKind::Spare, is_file: true };
        assert!(matches!(examine(&MemoryStorage::new(), &spare), Ok(Evidence::Blank)));
    }
}
