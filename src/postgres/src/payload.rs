//! The encoding of records in a row of the `batches` table.
//!
//! Each record is stored as its length, a CRC-32 of the length and payload (both little-endian `u32`), and
//! the payload. Batches can therefore be concatenated, and every record is verified when it is read.

use byteorder::{ByteOrder as _, LittleEndian};
use bytes::Bytes;
use stratalog::Batch;

const LENGTH_BYTES: usize = 4;
const HEADER_BYTES: usize = 8;
/// Rows are read whole, so a collection's batches are split into rows of about this size.
pub(crate) const TARGET_ROW_BYTES: usize = 256 << 10;

pub(crate) fn encode(batch: &Batch) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(batch.iter().map(|record| HEADER_BYTES + record.len()).sum());
    for record in batch.iter() {
        let mut header = [0; HEADER_BYTES];
        let (length, crc) = header.split_at_mut(LENGTH_BYTES);
        LittleEndian::write_u32(length, record.len() as u32);
        LittleEndian::write_u32(crc, checksum(length, record));
        bytes.extend_from_slice(&header);
        bytes.extend_from_slice(record);
    }
    bytes
}

/// Splits encoded records into rows of about `target_size` bytes. Returns each row's size and record count.
pub(crate) fn split_rows(mut bytes: &[u8], target_size: usize) -> Vec<(usize, usize)> {
    let mut rows = Vec::new();
    let mut size = 0;
    let mut count = 0;
    while let Some(length) = bytes.get(..LENGTH_BYTES) {
        let len = HEADER_BYTES + LittleEndian::read_u32(length) as usize;
        bytes = bytes.get(len..).unwrap_or_default();
        (size, count) = (size + len, count + 1);
        if size >= target_size || bytes.is_empty() {
            rows.push((size, count));
            (size, count) = (0, 0);
        }
    }
    rows
}

fn checksum(length: &[u8], record: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(length);
    hasher.update(record);
    hasher.finalize()
}

/// Decodes and verifies a row that should hold `count` records.
pub(crate) fn decode(mut bytes: Bytes, count: usize) -> Result<Vec<Bytes>, String> {
    let mut records = Vec::new();
    while !bytes.is_empty() {
        let (header, body) = bytes.split_at_checked(HEADER_BYTES).ok_or("truncated record header")?;
        let (length, crc) = header.split_at(LENGTH_BYTES);
        let size = LittleEndian::read_u32(length) as usize;
        let record =
            body.get(..size).ok_or_else(|| format!("expected {size} bytes, found {}", body.len()))?;
        let expected = LittleEndian::read_u32(crc);
        let actual = checksum(length, record);
        if expected != actual {
            let index = records.len();
            return Err(format!("record {index}: expected checksum {expected:08x}, found {actual:08x}"));
        }
        records.push(bytes.split_to(HEADER_BYTES + size).slice(HEADER_BYTES..));
    }
    match records.len() {
        actual if actual == count => Ok(records),
        actual => Err(format!("expected {count} records, found {actual}")),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn batch(records: &[&[u8]]) -> Batch {
        let mut batch = Batch::new();
        records.iter().for_each(|record| batch.push(record));
        batch
    }

    #[test]
    fn concatenated_batches_round_trip() {
        let bytes = [encode(&batch(&[b"one", b""])), encode(&batch(&[b"three"]))].concat();
        assert_eq!(decode(Bytes::from(bytes), 3).unwrap(), ["one", "", "three"]);
    }

    #[test]
    fn rows_split_at_record_boundaries() {
        let bytes = encode(&batch(&[&[1; 50], &[2; 50], &[3; 500], &[4; 10]]));
        assert_eq!(split_rows(&bytes, 100), [(116, 2), (508, 1), (18, 1)]);
        assert_eq!(split_rows(&bytes, 1 << 20), [(bytes.len(), 4)]);
    }

    #[test]
    fn detects_bit_flips_and_truncation() {
        let bytes = encode(&batch(&[b"some bytes", b"", b"more"]));
        for bit in 0..bytes.len() * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(Bytes::from(corrupt), 3).is_err(), "bit {bit}");
        }
        for len in 0..bytes.len() {
            assert!(decode(Bytes::copy_from_slice(&bytes[..len]), 3).is_err(), "{len} bytes");
        }
    }
}
