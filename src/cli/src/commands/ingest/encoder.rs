//! Lines to records, records to batches.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use stratalog::ingest::parse_line;
use stratalog::{Batch, StreamId};

use super::chunks::Chunk;
use super::lines::InputLine;
use super::place::RecordsChecksum;
use crate::collection;
use crate::error::{CliError, Exit};

/// The largest record that `ingest` appends.
pub(crate) const MAX_RECORD_BYTES: usize = 64 << 20;

/// Consecutive records of one collection, which commit together.
#[derive(Debug)]
pub(super) struct StreamBatch {
    pub(super) stream: StreamId,
    /// The name of the collection, or its UUID.
    pub(super) collection: String,
    pub(super) batch: Batch,
    pub(super) checksum: RecordsChecksum,
    /// The checksum of the first record.
    pub(super) first_checksum: u32,
    pub(super) first: InputLine,
    pub(super) last: InputLine,
}

/// Turns lines into payloads as the log stores them.
#[derive(Debug, Clone)]
pub(crate) struct Encoder {
    /// All records are of one collection. Otherwise each line may name one.
    is_fixed: bool,
    /// The last collection, and its stream.
    last: (String, StreamId),
    /// A line said where in a log its record was, or when.
    has_numbers: Arc<AtomicBool>,
}

impl Encoder {
    pub(crate) fn new(collection: Option<&str>) -> Self {
        let first = collection.unwrap_or(collection::DEFAULT);
        let last = (first.to_owned(), StreamId::named(first));
        Encoder { is_fixed: collection.is_some(), last, has_numbers: Arc::default() }
    }

    /// Whether a line had a SeqId, a log_offset or a time, which are given again.
    pub(super) fn has_seen_numbers(&self) -> bool {
        self.has_numbers.load(Ordering::Relaxed)
    }

    /// Appends the payload of one line to `payload`. Returns the stream of the record.
    ///
    /// # Errors
    /// Names the line that is not a record.
    pub(crate) fn line(
        &mut self,
        line: &[u8],
        at: &InputLine,
        payload: &mut Vec<u8>,
    ) -> Result<StreamId, CliError> {
        let bad = |why: String| {
            CliError::new(Exit::BadInput, format!("{at}: {why}"))
                .help("nothing of its batch was written; correct the line")
        };
        let parsed = parse_line(line).map_err(|error| bad(error.to_string()))?;
        if parsed.seq_id.is_some() || parsed.log_offset.is_some() || parsed.unix_micros.is_some() {
            self.has_numbers.store(true, Ordering::Relaxed);
        }
        let start = payload.len();
        parsed.record.encode_into(payload).map_err(|error| bad(error.to_string()))?;
        let size = payload.len() - start;
        if size > MAX_RECORD_BYTES {
            return Err(bad(format!("expected a record of at most {MAX_RECORD_BYTES} bytes, found {size}")));
        }
        if !self.is_fixed {
            let named = parsed.collection.as_deref().unwrap_or(collection::DEFAULT);
            if self.last.0 != named {
                let name = collection::name(named).map_err(|why| bad(format!("collection: {why}")))?;
                self.last = (name, StreamId::named(named));
            }
        }
        Ok(self.last.1)
    }

    /// The batches of a chunk, in its order: a new one begins where the collection changes.
    ///
    /// # Errors
    /// Names the first line that is not a record. Nothing of the chunk may be written then.
    pub(super) fn chunk(&mut self, chunk: &Chunk) -> Result<Vec<StreamBatch>, CliError> {
        let mut batches: Vec<StreamBatch> = Vec::new();
        let mut payload = Vec::new();
        for (line, at) in chunk.lines() {
            payload.clear();
            let stream = self.line(line, at, &mut payload)?;
            match batches.last_mut() {
                Some(open) if open.stream == stream => {
                    open.batch.push(&payload);
                    open.checksum.add(stream, &payload);
                    open.last = at.clone();
                }
                _ => {
                    let mut checksum = RecordsChecksum::default();
                    checksum.add(stream, &payload);
                    let first_checksum = RecordsChecksum::of(stream, &payload);
                    let (batch, first, last) = (Batch::one(&payload), at.clone(), at.clone());
                    let collection = self.last.0.clone();
                    batches.push(StreamBatch {
                        stream,
                        collection,
                        batch,
                        checksum,
                        first_checksum,
                        first,
                        last,
                    });
                }
            }
        }
        Ok(batches)
    }
}
