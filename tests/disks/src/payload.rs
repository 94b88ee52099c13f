//! Self-identifying records whose contents can be regenerated from their ID.

use anyhow::{Context, Result, ensure};
use byteorder::{ByteOrder, LittleEndian};
use serde::{Deserialize, Serialize};
use stratalog::Batch;

use crate::derive_rng;

const HEADER_LEN: usize = 24;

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
    record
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
mod tests {
    use super::*;

    #[test]
    fn decode_detects_corruption() {
        let id = RecordId { batch: BatchId { producer: 7, number: 9 }, index: 2, count: 5 };
        let mut bytes = record(id);
        assert_eq!(decode(&bytes).unwrap(), id);
        *bytes.last_mut().unwrap() ^= 1;
        assert!(decode(&bytes).is_err());
        assert!(decode(b"short").is_err());
    }
}
