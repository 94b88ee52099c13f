//! Loading checkpoints and the witness file.

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::format::checkpoint::{self, Checkpoint};
use crate::format::witness::{WITNESS_BYTES, WitnessFile};
use crate::ids::LogId;
use crate::log::recovery::listing::DirectoryListing;
use crate::options::ReadMode;
use crate::segment::names;
use crate::segment::scan::{BadBlocks, read_table};
use crate::storage::{Storage, file_ops};

/// The result of reading both checkpoint files.
#[derive(Debug, Default)]
pub(crate) struct LoadedCheckpoints {
    pub(crate) newest: Option<Checkpoint>,
    /// One error for each corrupt file.
    pub(crate) corrupt: Vec<Error>,
    /// The base of the segment in which each checkpoint's scan starts, or 0 if it is missing or corrupt.
    pub(crate) scan_bases: [u64; 2],
}

/// Loads the checkpoints in `listing`.
///
/// A corrupt file is skipped, which only lengthens the scan. So is an unreadable file, if the other one is
/// valid. Any other error is fatal.
pub(crate) fn load(
    storage: &dyn Storage,
    mode: ReadMode,
    listing: &DirectoryListing,
    bad_blocks: BadBlocks,
) -> Result<LoadedCheckpoints> {
    let mut read_error = None;
    let mut loaded = LoadedCheckpoints::default();
    for (name, scan_base) in names::CHECKPOINTS.into_iter().zip(&mut loaded.scan_bases) {
        if !listing.checkpoints.iter().any(|listed| listed == name) {
            continue;
        }
        let bytes = read_file(storage, mode, name).map_err(|error| bad_blocks.classify(error));
        match bytes.and_then(|bytes| Checkpoint::decode(&bytes).map_err(|e| e.in_file(name))) {
            Ok(checkpoint) => {
                *scan_base = checkpoint.header.scan_base;
                let is_older = |other: &Checkpoint| other.header.generation < checkpoint.header.generation;
                if loaded.newest.as_ref().is_none_or(is_older) {
                    loaded.newest = Some(checkpoint);
                }
            }
            Err(error) if error.is_corruption() => loaded.corrupt.push(error),
            Err(error) if error.is_unreadable() => read_error = Some(error),
            Err(error) => return Err(error),
        }
    }
    read_error.filter(|_| loaded.newest.is_none()).map_or(Ok(loaded), Err)
}

/// Loads the newest valid checkpoint in `listing` for a reader.
pub(crate) fn load_newest(
    storage: &dyn Storage,
    mode: ReadMode,
    listing: &DirectoryListing,
) -> Result<Option<Checkpoint>> {
    Ok(load(storage, mode, listing, BadBlocks::Fail)?.newest)
}

/// Returns the highest SeqId that a checkpoint or the witness file proves durable, if it is greater than
/// `known_durable`.
///
/// A checkpoint is read in full only if its header claims a SeqId above `known_durable`.
pub(crate) fn durable_after(
    storage: &dyn Storage,
    mode: ReadMode,
    log_id: Option<LogId>,
    known_durable: u64,
) -> Result<Option<u64>> {
    let witness = read_witness(storage)?.filter(|witness| Some(witness.log_id) == log_id);
    let mut durable = witness.map(|witness| witness.durable_upto).filter(|seq| *seq > known_durable);
    for name in names::CHECKPOINTS {
        if peek(storage, name)?.is_none_or(|(_, next_seq)| next_seq.saturating_sub(1) <= known_durable) {
            continue;
        }
        // A checkpoint that cannot be decoded proves nothing.
        let decoded = Checkpoint::decode(&read_file(storage, mode, name)?);
        durable = durable.max(decoded.ok().map(|checkpoint| checkpoint.header.next_seq - 1));
    }
    Ok(durable)
}

/// Returns the generation and the next SeqId that the newest checkpoint claims, reading only the headers.
pub(crate) fn peek_newest(storage: &dyn Storage) -> Result<(u64, u64)> {
    let [first, second] = names::CHECKPOINTS.map(|name| peek(storage, name));
    Ok(first?.max(second?).unwrap_or_default())
}

/// Returns the generation and the next SeqId that the checkpoint `name` claims.
fn peek(storage: &dyn Storage, name: &str) -> Result<Option<(u64, u64)>> {
    let mut header = [0; checkpoint::HEADER_BYTES];
    Ok(file_ops::read_optional(storage, name, &mut header)?.map(|_| checkpoint::unchecked_position(&header)))
}

/// Reads the witness file. Returns `None` if it is missing, unreadable or invalid.
pub(crate) fn read_witness(storage: &dyn Storage) -> Result<Option<WitnessFile>> {
    let mut bytes = [0; WITNESS_BYTES];
    Ok(file_ops::read_optional(storage, names::WITNESS, &mut bytes)?
        .and_then(|_| WitnessFile::decode(&bytes)))
}

/// Reads an entire file, memory-mapping it if `mode` and the storage allow.
pub(crate) fn read_file(storage: &dyn Storage, mode: ReadMode, name: &str) -> Result<Bytes> {
    read_table(file_ops::open(storage, name)?.as_ref(), name, mode)
}
