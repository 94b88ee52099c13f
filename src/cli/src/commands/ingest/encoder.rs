//! Encodes input lines as record batches.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use stratalog::ingest::parse_line;
use stratalog::{Batch, StreamId, StreamName};

use super::chunks::Chunk;
use super::input::Location;
use super::position::RecordsChecksum;
use super::rows;
use crate::error::CliError;
use crate::{collection, parse};

/// The largest record that `ingest` appends.
pub(super) const MAX_RECORD_BYTES: usize = 64 << 20;

/// Consecutive records of one collection, which commit together.
#[derive(Debug)]
pub(super) struct StreamBatch {
    pub(super) collection: StreamName,
    pub(super) batch: Batch,
    pub(super) checksum: RecordsChecksum,
    pub(super) first: Location,
    pub(super) last: Location,
}

/// Converts input lines to the payloads stored in the log.
#[derive(Debug, Clone)]
pub(super) struct Encoder {
    /// Whether `--collection` overrides the collection named by each line.
    fixed_collection: bool,
    /// The most recent collection, as spelled and as parsed.
    last: (String, StreamName),
    /// Whether any line had a field that the log assigns. Shared by all clones.
    saw_assigned_fields: Arc<AtomicBool>,
}

impl Encoder {
    pub(super) fn new(collection: Option<&StreamName>) -> Self {
        let first = collection.cloned().unwrap_or_else(|| collection::DEFAULT.into());
        let last = (collection::spell(&first), first);
        Encoder { fixed_collection: collection.is_some(), last, saw_assigned_fields: Arc::default() }
    }

    /// Returns whether any line had a SeqId, log offset or timestamp. The log assigns new ones.
    pub(super) fn saw_assigned_fields(&self) -> bool {
        self.saw_assigned_fields.load(Ordering::Relaxed)
    }

    /// Appends the encoded record to `payload` and returns its stream. Fails if the line is invalid.
    pub(super) fn encode_line(
        &mut self,
        line: &[u8],
        location: &Location,
        payload: &mut Vec<u8>,
    ) -> Result<StreamId, CliError> {
        let invalid = |reason: String| location.invalid(reason);
        let start = payload.len();
        let parsed;
        let collection = if location.is_row {
            let (collection, record) = rows::split_line(line);
            payload.extend_from_slice(record);
            collection
        } else {
            parsed = parse_line(line).map_err(|error| invalid(error.to_string()))?;
            if parsed.seq_id.is_some() || parsed.log_offset.is_some() || parsed.unix_micros.is_some() {
                self.saw_assigned_fields.store(true, Ordering::Relaxed);
            }
            parsed.record.encode_into(payload).map_err(|error| invalid(error.to_string()))?;
            parsed.collection.as_deref().unwrap_or(collection::DEFAULT)
        };
        let size = payload.len() - start;
        if size > MAX_RECORD_BYTES {
            return Err(invalid(format!(
                "expected a record of at most {MAX_RECORD_BYTES} bytes, found {size}"
            )));
        }
        if !self.fixed_collection && self.last.0 != collection {
            let validated =
                parse::collection(collection).map_err(|reason| invalid(format!("collection: {reason}")))?;
            self.last = (collection.to_owned(), validated);
        }
        Ok(self.last.1.id())
    }

    /// Encodes a chunk, starting a new batch whenever the collection changes.
    ///
    /// # Errors
    /// Fails on the first invalid line, in which case no part of the chunk may be written.
    pub(super) fn encode_chunk(&mut self, chunk: &Chunk) -> Result<Vec<StreamBatch>, CliError> {
        let mut batches: Vec<StreamBatch> = Vec::new();
        let mut payload = Vec::new();
        for (line, location) in chunk.lines() {
            payload.clear();
            let stream = self.encode_line(line, location, &mut payload)?;
            match batches.last_mut() {
                Some(current) if current.collection.id() == stream => {
                    current.batch.push(&payload);
                    current.checksum.add(stream, &payload);
                    current.last = location.clone();
                }
                _ => {
                    let mut checksum = RecordsChecksum::default();
                    checksum.add(stream, &payload);
                    let batch = Batch::one(&payload);
                    let first = location.clone();
                    let last = location.clone();
                    batches.push(StreamBatch {
                        collection: self.last.1.clone(),
                        batch,
                        checksum,
                        first,
                        last,
                    });
                }
            }
        }
        Ok(batches)
    }
}
