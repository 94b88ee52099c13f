//! Self-identifying record payloads.

use std::io::BufRead;

use bytes::Bytes;
use stratalog::Batch;
use stratalog::ingest::{OperationRecord, RecordView};

/// Starts every raw payload. The first byte is never used as filler, which makes it fast to search for.
const MARKER: [u8; 4] = *b"\xFErec";

/// Returns the numbers of the raw payloads that start anywhere in `bytes`.
pub(crate) fn find_records(mut bytes: &[u8]) -> Vec<u64> {
    let mut numbers = Vec::new();
    while bytes.skip_until(MARKER[0]).is_ok_and(|skipped| skipped > 0) {
        let number = bytes.strip_prefix(&MARKER[1..]).and_then(<[u8]>::first_chunk);
        numbers.extend(number.map(|number| u64::from(u32::from_le_bytes(*number))));
    }
    numbers
}

/// Identifies a record by its length and a number that is unique within the program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordId {
    pub(crate) number: u64,
    pub(crate) len: u32,
}

/// Encodes payloads as raw bytes, or as operation records if `ingest` is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Codec {
    pub(crate) ingest: bool,
}

impl Codec {
    pub(crate) fn record(id: RecordId) -> OperationRecord {
        let text = char::from(b'a' + (id.number % 26) as u8).to_string().repeat(id.len as usize);
        OperationRecord::add(id.number.to_string()).document(text)
    }

    pub(crate) fn batch(self, ids: &[RecordId]) -> Batch {
        let mut batch = Batch::new();
        for id in ids {
            batch.push(self.encode(*id));
        }
        batch
    }

    fn encode(self, id: RecordId) -> Vec<u8> {
        let mut bytes = Vec::new();
        if self.ingest {
            // Encoding cannot fail because these records are far below the size limits.
            let _ = Codec::record(id).encode_into(&mut bytes);
        } else {
            bytes.extend_from_slice(&MARKER);
            bytes.extend_from_slice(&(id.number as u32).to_le_bytes());
            bytes.resize(8 + id.len as usize, (id.number % 251) as u8);
        }
        bytes
    }

    /// Returns the ID encoded in `bytes`, or `None` if the payload is invalid.
    pub(crate) fn decode(self, bytes: &Bytes) -> Option<RecordId> {
        let id = if self.ingest {
            let view = RecordView::decode(bytes.clone()).ok()?;
            RecordId { number: view.id().parse().ok()?, len: view.document().map_or(0, str::len) as u32 }
        } else {
            let number = u32::from_le_bytes(bytes.get(MARKER.len()..8)?.try_into().ok()?).into();
            RecordId { number, len: (bytes.len() - 8) as u32 }
        };
        (self.encode(id) == bytes[..]).then_some(id)
    }
}
