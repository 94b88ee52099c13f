//! Responses that consist of records.
//!
//! The size of the records is known only after reading them. A handler therefore reserves the memory for a
//! [`PageSize`], and [`Page`] returns what is left over. If the records do not fit, the handler starts again
//! with a larger size, so it never holds a part of a response while it waits for memory.

use std::sync::Arc;
use std::vec;

use bytes::Bytes;
use stratalog_proto::response::ResponseRecord;
use tonic::Status;

use super::{Budget, Queue, Reservation};
use crate::messages;

/// The memory for a record, excluding its payload.
const RECORD_BYTES: u64 = 256;
/// The size at which a part of an encoded response is passed to the connection.
const CHUNK_BYTES: usize = 256 << 10;

/// The limits of one read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct PageSize {
    pub(crate) records: usize,
    /// The total size of the payloads.
    pub(crate) bytes: u64,
}

impl PageSize {
    pub(crate) fn of(records: &[ResponseRecord]) -> Self {
        let bytes = records.iter().map(|record| record.payload().len() as u64).sum();
        PageSize { records: records.len(), bytes }
    }

    /// Returns the memory for reading and sending such a page.
    pub(crate) fn cost(self, budget: &Budget) -> u64 {
        self.bytes + self.records as u64 * RECORD_BYTES + buffer_bytes(budget)
    }

    /// Reduces the limits so that the page needs no memory outside the share for reads.
    pub(crate) fn within_share(self, budget: &Budget) -> Self {
        self.within(budget.capacity(Queue::Reads), budget)
    }

    /// Reduces the limits so that the page does not have to wait for large ones.
    pub(crate) fn small(self, budget: &Budget) -> Self {
        self.within(budget.small_bytes(), budget)
    }

    fn within(self, cost: u64, budget: &Budget) -> Self {
        let records = (self.records as u64).min(cost / 2 / RECORD_BYTES) as usize;
        PageSize { records, bytes: self.bytes.min(cost - PageSize { records, bytes: 0 }.cost(budget)) }
    }
}

/// Returns the memory for the chunks that a connection buffers, or for what a backend reads in excess.
fn buffer_bytes(budget: &Budget) -> u64 {
    (4 * CHUNK_BYTES as u64).min(budget.small_bytes() / 4)
}

/// Consecutive records, which are encoded as one gRPC message while the client reads it.
pub(crate) struct Page {
    records: vec::IntoIter<ResponseRecord>,
    /// The message's header and its fields other than the records, until they have been sent.
    header: Vec<u8>,
    /// The encoded size of `records`.
    remaining: usize,
    memory: Arc<Reservation>,
}

impl Page {
    /// Creates a page, and releases the part of `memory` that it does not need. `other_fields` is the encoded rest
    /// of the message.
    pub(crate) fn new(
        records: Vec<ResponseRecord>,
        other_fields: &[u8],
        mut memory: Reservation,
        budget: &Budget,
    ) -> Result<Self, Status> {
        let remaining: usize = records.iter().map(ResponseRecord::encoded_len).sum();
        let unused_buffer = buffer_bytes(budget).saturating_sub(remaining as u64);
        memory.shrink_to(PageSize::of(&records).cost(budget) - unused_buffer + other_fields.len() as u64);
        let header = [&messages::header(other_fields.len() + remaining)?, other_fields].concat();
        Ok(Page { records: records.into_iter(), header, remaining, memory: Arc::new(memory) })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.remaining == 0
    }
}

impl Iterator for Page {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let mut bytes = std::mem::take(&mut self.header);
        let start = bytes.len();
        // The record that crosses the limit usually fits in the extra capacity.
        bytes.reserve_exact(self.remaining.min(CHUNK_BYTES + CHUNK_BYTES / 8));
        while bytes.len() < CHUNK_BYTES
            && let Some(record) = self.records.next()
        {
            record.encode(&mut bytes);
        }
        self.remaining -= bytes.len() - start;
        (!bytes.is_empty()).then(|| Bytes::from_owner(Chunk { bytes, _memory: Arc::clone(&self.memory) }))
    }
}

/// Keeps a page's memory reserved until its last part has been written to the socket.
struct Chunk {
    bytes: Vec<u8>,
    _memory: Arc<Reservation>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
