//! Reads records for a response within the memory budget.

use stratalog::ingest::{LogRecord, RecordView};
use stratalog::{LogOffset, StreamId};

use super::{MESSAGE_BYTES, Reservation};
use crate::error::{RpcError, RpcResult};
use crate::state::State;

/// The size of the records is known only after reading them, so they are read in steps of limited size.
const MIN_STEP_BYTES: u64 = 64 << 10;
const MAX_STEP_BYTES: u64 = 4 << 20;
/// A step takes at most this fraction of the free memory, so that many reads can run concurrently.
const STEPS_IN_FREE_MEMORY: u64 = 32;
/// The growth of a stored list of one-byte strings when it is decoded, which is the worst case.
const LIST_EXPANSION: u64 = 12;

/// The representation of records in a response.
#[derive(Clone, Copy)]
pub(crate) enum PageFormat {
    /// The log's binary encoding.
    Stored,
    /// Chroma's protobuf messages.
    Operations,
}

impl PageFormat {
    /// Estimates the memory for reading, converting and encoding a record.
    fn cost(self, record: &RecordView) -> u64 {
        let len = record.payload().len();
        let PageFormat::Operations = self else { return MESSAGE_BYTES + 2 * len as u64 };
        let embedding = record.embedding().map_or(0, |embedding| embedding.as_bytes().len());
        let (mut messages, mut text) = (2, record.id().len() + record.document().map_or(0, str::len));
        for (key, value) in record.metadata_view().iter().flat_map(|metadata| metadata.iter()) {
            messages += 1;
            text += key.len() + value.as_str().map_or(0, str::len);
        }
        let rest = len.saturating_sub(embedding + text) as u64;
        messages * MESSAGE_BYTES + (2 * len + text) as u64 + LIST_EXPANSION * rest
    }
}

/// Consecutive records, and the memory for turning them into a response.
pub(crate) struct Page {
    pub(crate) records: Vec<LogRecord>,
    pub(crate) memory: Reservation,
    /// The reason why the page ends early, if it does.
    pub(crate) error: Option<RpcError>,
}

impl Page {
    /// Reads like `Ingest::read_log`. Fails only if not even one record can be returned.
    pub(crate) fn read(
        state: &State,
        id: StreamId,
        from: LogOffset,
        max_records: usize,
        max_bytes: u64,
        format: PageFormat,
    ) -> RpcResult<Page> {
        let (mut records, mut memory) = (Vec::<LogRecord>::new(), state.budget.charge(0));
        let (mut bytes, mut cost) = (0, 0);
        let mut fill = || loop {
            let remaining = max_bytes - bytes;
            let step =
                (state.budget.available() / STEPS_IN_FREE_MEMORY).clamp(MIN_STEP_BYTES, MAX_STEP_BYTES);
            let step_records = (max_records - records.len()).min((step / MESSAGE_BYTES) as usize);
            memory.resize(cost + step.min(remaining))?;
            let next = records.last().map_or(from, |last| last.log_offset.next());
            let entries = state.ingest.read_log(id, next, step_records, step.min(remaining))?;
            let is_last = entries.is_empty() || (remaining <= step && entries.len() < step_records);
            for entry in entries {
                bytes += entry.record.payload().len() as u64;
                if bytes > max_bytes && !records.is_empty() {
                    break;
                }
                let total = cost + format.cost(&entry.record);
                memory.resize(total.max(memory.bytes()))?;
                cost = total;
                records.push(entry);
            }
            if is_last || bytes >= max_bytes || records.len() >= max_records {
                return RpcResult::Ok(());
            }
        };
        let error = fill().err();
        memory.resize(cost)?;
        match error {
            Some(error) if records.is_empty() => Err(error),
            error => Ok(Page { records, memory, error }),
        }
    }
}
