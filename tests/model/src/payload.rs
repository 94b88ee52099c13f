//! Self-identifying record payloads.

use bytes::Bytes;
use stratalog::Batch;
use stratalog::ingest::{OperationRecord, RecordView};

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
            batch.push(&self.encode(*id));
        }
        batch
    }

    fn encode(self, id: RecordId) -> Vec<u8> {
        let mut bytes = Vec::new();
        if self.ingest {
            // Encoding cannot fail because these records are far below the size limits.
            let _ = Codec::record(id).encode_into(&mut bytes);
        } else {
            bytes.extend_from_slice(&id.number.to_le_bytes());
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
            let number = u64::from_le_bytes(bytes.get(..8)?.try_into().ok()?);
            RecordId { number, len: (bytes.len() - 8) as u32 }
        };
        (self.encode(id) == bytes[..]).then_some(id)
    }
}
