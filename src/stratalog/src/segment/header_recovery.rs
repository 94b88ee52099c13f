//! Reconstruction of a corrupt segment header.
//!
//! Reading frames only requires the salt, which is also stored in the index and can be derived from a frame's
//! checksum.

use byteorder::{ByteOrder, LittleEndian};

use super::names;
use super::scan::{BadBlocks, Scanner, read_table};
use crate::error::Result;
use crate::format::frame::{self, FrameHeader};
use crate::format::index::{Identity, Index};
use crate::format::segment_header::{self, SegmentHeader};
use crate::format::{DATA_START, FRAME_HEADER_BYTES, SEGMENT_HEADER_BYTES, has_valid_checksum};
use crate::ids::LogId;
use crate::options::ReadMode;
use crate::storage::{Storage, StorageFile, file_ops};

/// Reconstructs the header of segment `base`, or returns `None` if no candidate can be verified.
pub(crate) fn reconstruct(
    storage: &dyn Storage,
    file: &dyn StorageFile,
    name: &str,
    log_id: LogId,
    base: u64,
) -> Result<Option<SegmentHeader>> {
    let mut bytes = [0u8; SEGMENT_HEADER_BYTES];
    if file_ops::read_or_zeros(file, name, &mut bytes, 0)? < SEGMENT_HEADER_BYTES {
        return Ok(None);
    }
    if let Some(header) =
        correct_bit_flip(&bytes).filter(|header| header.log_id == log_id && header.base == base)
    {
        return Ok(Some(header));
    }
    if let Some(header) =
        read_footer(file, name)?.filter(|header| header.log_id == log_id && header.base == base)
    {
        return Ok(Some(header));
    }
    let with_salt = |salt| SegmentHeader {
        log_id,
        base,
        durable_upto: 0,
        created_micros: 0,
        salt,
        rewritten: false,
        compacted: false,
        // The flag is lost, so assume that stale data may follow the frames.
        recycled: true,
        end: 0,
    };
    let index_salt = index_identity(storage, log_id, base).map(|identity| identity.salt);
    // Lost sectors read as all zeros or all ones. A payload could contain frames forged for those salts.
    let header_salt =
        Some(segment_header::unchecked_salt(&bytes)).filter(|salt| ![0, u32::MAX].contains(salt));
    for salt in index_salt.into_iter().chain(header_salt) {
        // Any valid frame confirms the salt. The first frames may be corrupt as well.
        if Scanner::new(file, name, salt, BadBlocks::Corrupt)?
            .next_header(DATA_START, |header| header.first_seq >= base)?
            .is_some()
        {
            return Ok(Some(with_salt(salt)));
        }
    }
    let Some((salt, next)) = salt_of_first_frame(file, name)? else { return Ok(None) };
    // A derived salt always matches the frame it came from, so a second frame must confirm it.
    let mut scanner = Scanner::new(file, name, salt, BadBlocks::Corrupt)?;
    let first = scanner.header_at(DATA_START)?.is_ok_and(|header| header.first_seq == base);
    Ok((first && scanner.header_at(next)?.is_ok()).then(|| with_salt(salt)))
}

/// Returns the identity stored in the index of segment `base`, if that index is valid.
pub(crate) fn index_identity(storage: &dyn Storage, log_id: LogId, base: u64) -> Option<Identity> {
    let name = names::index(base);
    let file = file_ops::find(storage, &name).ok()??;
    let bytes = read_table(file.as_ref(), &name, ReadMode::Positioned).ok()?;
    let identity = Index::decode(&bytes).ok()?.identity;
    (identity.log_id == log_id && identity.base == base).then_some(identity)
}

/// Reads the copy of the header at the end of a compacted segment, if there is a valid one.
pub(crate) fn read_footer(file: &dyn StorageFile, name: &str) -> Result<Option<SegmentHeader>> {
    let mut bytes = [0u8; SEGMENT_HEADER_BYTES];
    let Some(offset) = file_ops::size(file, name)?.checked_sub(bytes.len() as u64) else { return Ok(None) };
    file_ops::read_or_zeros(file, name, &mut bytes, offset)?;
    Ok(SegmentHeader::decode(&bytes).ok().filter(|header| header.compacted))
}

/// Corrects a single-bit error. The checksum guarantees that at most one correction is valid.
fn correct_bit_flip(bytes: &[u8; SEGMENT_HEADER_BYTES]) -> Option<SegmentHeader> {
    (0..SEGMENT_HEADER_BYTES * 8).find_map(|bit| {
        let mut flipped = *bytes;
        *flipped.get_mut(bit / 8)? ^= 1 << (bit % 8);
        // Decoding would format an error for each of a thousand candidates.
        if has_valid_checksum(&flipped) { SegmentHeader::decode(&flipped).ok() } else { None }
    })
}

/// Derives the salt from the first frame's checksum and returns it with the position of the second frame.
fn salt_of_first_frame(file: &dyn StorageFile, name: &str) -> Result<Option<(u32, u64)>> {
    let mut scanner = Scanner::new(file, name, 0, BadBlocks::Corrupt)?;
    let Ok(header) = scanner.peek_header(DATA_START)? else { return Ok(None) };
    let prefix = scanner.bytes(DATA_START, header.body_offset() as u64)?;
    let Some((stored, covered)) =
        prefix.split_first_chunk::<4>().filter(|_| prefix.len() >= FRAME_HEADER_BYTES)
    else {
        return Ok(None);
    };
    let seed = solve_seed(covered, LittleEndian::read_u32(stored));
    let salt = frame::seed(seed, DATA_START);
    Ok(Some((salt, DATA_START + FrameHeader::frame_bytes(&header))))
}

/// Returns the seed that gives `bytes` the checksum `sum`, by running the CRC backwards.
fn solve_seed(bytes: &[u8], sum: u32) -> u32 {
    const POLYNOMIAL: u32 = 0xEDB8_8320;
    let mut state = !sum;
    for byte in bytes.iter().rev() {
        for _ in 0..8 {
            // Only a step that applied the polynomial leaves the top bit set.
            state = if state >> 31 == 1 { (state ^ POLYNOMIAL) << 1 | 1 } else { state << 1 };
        }
        state ^= u32::from(*byte);
    }
    !state
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovers_seed_from_checksum() {
        for (i, seed) in [0u32, 1, 0xdead_beef, u32::MAX].into_iter().enumerate() {
            let bytes = vec![i as u8 + 3; 60 + 8 * i];
            assert_eq!(solve_seed(&bytes, frame::checksum(seed, &bytes)), seed);
        }
    }
}
