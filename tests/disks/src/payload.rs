//! Self-identifying records whose contents can be regenerated from their ID.

use anyhow::{Context, Result, ensure};
use byteorder::{ByteOrder, LittleEndian};
use serde::{Deserialize, Serialize};
use stratalog::Batch;

use crate::blocks::SECTOR_SIZE;
use crate::derive_rng;

const HEADER_LEN: usize = 24;
/// Recurs throughout each payload, so that the disk can tell file contents from the file system's metadata.
const MARK: &[u8] = b"\xffrecord\xfe";

/// Identifies a batch by its producer and that producer's sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct BatchId {
    pub(crate) producer: u64,
    pub(crate) number: u64,
}

/// Identifies a record by its index in a batch of `count` records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordId {
    pub(crate) batch: BatchId,
    pub(crate) index: u32,
    pub(crate) count: u32,
}

pub(crate) fn batch(id: BatchId, count: u32) -> Batch {
    let mut batch = Batch::new();
    for index in 0..count {
        batch.push(record(RecordId { batch: id, index, count }));
    }
    batch
}

/// Generates a payload. Most are a few hundred bytes long, and some span several blocks.
fn record(id: RecordId) -> Vec<u8> {
    let BatchId { producer, number } = id.batch;
    let mut rng = derive_rng(producer, number.wrapping_mul(64) + u64::from(id.index));
    let body_len = match rng.u64(..10) {
        0..6 => rng.u64(0..=400),
        6..9 => rng.u64(400..=4000),
        _ => rng.u64(4000..=24_000),
    };
    let mut record = vec![0; HEADER_LEN + body_len as usize];
    LittleEndian::write_u64_into(&[producer, number], &mut record[..16]);
    LittleEndian::write_u32_into(&[id.index, id.count], &mut record[16..HEADER_LEN]);
    rng.fill(&mut record[HEADER_LEN..]);
    for part in record[HEADER_LEN..].chunks_mut(SECTOR_SIZE) {
        if let Some(start) = part.get_mut(..MARK.len()) {
            start.copy_from_slice(MARK);
        }
    }
    record
}

/// Returns whether `bytes` include part of a payload. It can miss a part that is not longer than a sector.
pub(crate) fn occurs_in(bytes: &[u8]) -> bool {
    bytes.windows(MARK.len()).any(|window| window == MARK)
}

/// Decodes the ID of a record and checks that the whole payload matches it.
pub(crate) fn decode(payload: &[u8]) -> Result<RecordId> {
    let header = payload.get(..HEADER_LEN).context("the record is shorter than its header")?;
    let id = RecordId {
        batch: BatchId {
            producer: LittleEndian::read_u64(header),
            number: LittleEndian::read_u64(&header[8..]),
        },
        index: LittleEndian::read_u32(&header[16..]),
        count: LittleEndian::read_u32(&header[20..]),
    };
    ensure!(id.index < id.count && record(id) == payload, "{id:?} has a corrupt payload");
    Ok(id)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::blocks::BLOCK_SIZE;

    /// Returns a payload of more than two blocks.
    pub(crate) fn long_payload() -> Vec<u8> {
        let id = |number| RecordId { batch: BatchId { producer: 1, number }, index: 0, count: 1 };
        (0..).map(|number| record(id(number))).find(|payload| payload.len() > 2 * BLOCK_SIZE).unwrap()
    }

    #[test]
    fn decode_detects_corruption() {
        let id = RecordId { batch: BatchId { producer: 7, number: 9 }, index: 2, count: 5 };
        let mut bytes = record(id);
        assert_eq!(decode(&bytes).unwrap(), id);
        *bytes.last_mut().unwrap() ^= 1;
        assert!(decode(&bytes).is_err());
        assert!(decode(b"short").is_err());
    }

    #[test]
    fn any_block_of_a_payload_is_recognized() {
        let payload = long_payload();
        assert!(payload.windows(BLOCK_SIZE).step_by(61).all(occurs_in));
        assert!(!occurs_in(&[0; BLOCK_SIZE]));
    }
}
