//! The header that a segment with a damaged one must have had. Its frames can still be read: that takes the
//! salt alone, which the segment's index has too, and every frame holds a trace of it.

use super::names;
use super::scan::{Scanner, read_table};
use crate::error::Result;
use crate::format::frame::{self, FrameHeader};
use crate::format::index::{Identity, Index};
use crate::format::segment_header::{self, SegmentHeader};
use crate::format::{DATA_START, FRAME_HEADER_BYTES, SEGMENT_HEADER_BYTES};
use crate::ids::LogId;
use crate::options::ReadMode;
use crate::storage::{Storage, StorageFile, named};

/// What the header of segment `base` must have said, or `None` if nothing proves it.
pub(crate) fn find(
    storage: &dyn Storage,
    file: &dyn StorageFile,
    name: &str,
    log_id: LogId,
    base: u64,
) -> Result<Option<SegmentHeader>> {
    let mut bytes = [0u8; SEGMENT_HEADER_BYTES];
    if named::read(file, name, &mut bytes, 0)? < SEGMENT_HEADER_BYTES {
        return Ok(None);
    }
    if let Some(header) = one_bit_away(&bytes).filter(|header| header.log_id == log_id && header.base == base)
    {
        return Ok(Some(header));
    }
    if let Some(header) = copy(file, name)?.filter(|header| header.log_id == log_id && header.base == base) {
        return Ok(Some(header));
    }
    let with = |salt| SegmentHeader {
        log_id,
        base,
        durable_upto: 0,
        created_micros: 0,
        salt,
        rewritten: false,
        compacted: false,
        // Unknown by now.
        recycled: true,
        end: 0,
    };
    let indexed = identity(storage, log_id, base).map(|identity| identity.salt);
    // What a lost sector reads as is no salt: a payload could hold frames that were made for it.
    let claimed = Some(segment_header::claimed_salt(&bytes)).filter(|salt| ![0, u32::MAX].contains(salt));
    for salt in indexed.into_iter().chain(claimed) {
        // Any frame is the proof: the first ones may be damaged too.
        if Scanner::new(file, name, salt)?.next_head(DATA_START, |head| head.first_seq >= base)?.is_some() {
            return Ok(Some(with(salt)));
        }
    }
    let Some((salt, next)) = salt_of_first_frame(file, name)? else { return Ok(None) };
    // One frame agrees with any salt made from it; a second one is the proof.
    let mut scanner = Scanner::new(file, name, salt)?;
    let first = scanner.head_at(DATA_START)?.is_ok_and(|header| header.first_seq == base);
    Ok((first && scanner.head_at(next)?.is_ok()).then(|| with(salt)))
}

/// What the index of segment `base` says of it. `None` if there is no good one.
pub(crate) fn identity(storage: &dyn Storage, log_id: LogId, base: u64) -> Option<Identity> {
    let name = names::index(base);
    let file = named::find(storage, &name).ok()??;
    let bytes = read_table(file.as_ref(), &name, ReadMode::Positioned).ok()?;
    let identity = Index::decode(&bytes).ok()?.identity;
    (identity.log_id == log_id && identity.base == base).then_some(identity)
}

/// The header that a compacted segment ends with. `None` if there is none that is good.
pub(crate) fn copy(file: &dyn StorageFile, name: &str) -> Result<Option<SegmentHeader>> {
    let mut bytes = [0u8; SEGMENT_HEADER_BYTES];
    let Some(at) = named::size(file, name)?.checked_sub(bytes.len() as u64) else { return Ok(None) };
    named::read(file, name, &mut bytes, at)?;
    Ok(SegmentHeader::decode(&bytes).ok().filter(|header| header.compacted))
}

/// The header that has one bit other than `bytes`; the checksum allows for no more than one.
fn one_bit_away(bytes: &[u8; SEGMENT_HEADER_BYTES]) -> Option<SegmentHeader> {
    (0..SEGMENT_HEADER_BYTES * 8).find_map(|bit| {
        let mut flipped = *bytes;
        *flipped.get_mut(bit / 8)? ^= 1 << (bit % 8);
        SegmentHeader::decode(&flipped).ok()
    })
}

/// The salt with which the first frame's checksum holds, and where the next frame begins.
fn salt_of_first_frame(file: &dyn StorageFile, name: &str) -> Result<Option<(u32, u64)>> {
    let mut scanner = Scanner::new(file, name, 0)?;
    let Ok(header) = scanner.claim_at(DATA_START)? else { return Ok(None) };
    let head = scanner.bytes(DATA_START, header.head_bytes() as u64)?;
    let Some((stored, covered)) = head.split_first_chunk::<4>().filter(|_| head.len() >= FRAME_HEADER_BYTES)
    else {
        return Ok(None);
    };
    let seed = seed_for(covered, u32::from_le_bytes(*stored));
    let salt = frame::seed(seed, DATA_START);
    Ok(Some((salt, DATA_START + FrameHeader::frame_bytes(&header))))
}

/// The seed with which `bytes` have the checksum `sum`: a checksum is linear in its seed, and
/// different seeds give different sums.
fn seed_for(bytes: &[u8], sum: u32) -> u32 {
    let sum_with = |seed| frame::checksum(seed, bytes);
    let zero = sum_with(0);
    // Rows of an echelon form: what each combination of seed bits changes in the sum.
    let mut rows = [(0u32, 0u32); 32];
    for bit in 0..32 {
        let (mut change, mut seed) = (sum_with(1 << bit) ^ zero, 1u32 << bit);
        while change != 0 {
            let Some(row) = rows.get_mut(change.leading_zeros() as usize) else { break };
            if row.0 == 0 {
                *row = (change, seed);
                break;
            }
            (change, seed) = (change ^ row.0, seed ^ row.1);
        }
    }
    let (mut wanted, mut seed) = (sum ^ zero, 0);
    for (change, bits) in rows {
        if change != 0 && wanted & (1 << (31 - change.leading_zeros())) != 0 {
            (wanted, seed) = (wanted ^ change, seed ^ bits);
        }
    }
    seed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seed_of_a_checksum_is_found() {
        for (k, seed) in [0u32, 1, 0xdead_beef, u32::MAX].into_iter().enumerate() {
            let bytes = vec![k as u8 + 3; 60 + 8 * k];
            assert_eq!(seed_for(&bytes, frame::checksum(seed, &bytes)), seed);
        }
    }
}
