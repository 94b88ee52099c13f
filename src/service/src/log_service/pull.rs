//! Reading: where a log ends, and windows of it.

use stratalog::ingest::{self, LogRecord};
use stratalog::{LogOffset, StreamId};
use tonic::Status;

use super::{Service, check_database, collection};
use crate::chroma::{self, PullLogsRequest, PullLogsResponse, ScoutLogsResponse};
use crate::markers::{Markers, Ownership};
use crate::refusal;
use stratalog_proto::record;

/// What a record takes on the wire beyond what it takes in the log, at most.
const MORE_ON_THE_WIRE: u64 = 64;

impl Service {
    pub(super) fn scout(&self, id: StreamId) -> Result<ScoutLogsResponse, Status> {
        let (compacted, next) = self.place(id).map_err(|error| refusal::status(&error))?;
        Ok(ScoutLogsResponse {
            first_uninserted_record_offset: next as i64,
            first_uncompacted_record_offset: compacted as i64 + 1,
            is_sealed: false,
        })
    }

    fn place(&self, id: StreamId) -> Result<(u64, u64), ingest::Error> {
        self.purger.in_use(id);
        // In this order: the end is never before the other.
        let compacted = self.compacted(id)?;
        let end = self.ingest.log_offsets(id)?.end.0;
        if compacted + 1 < end && Markers::read(self.ingest.as_ref(), id)?.ownership() == Ownership::Unmarked
        {
            self.scouted.lock().insert(id);
        }
        Ok((compacted, end))
    }

    /// Clients that name a database get exactly the window they ask for. Older ones get what there is of it.
    pub(super) fn pull(&self, request: &PullLogsRequest) -> Result<PullLogsResponse, Status> {
        let id = collection(&request.collection_id)?;
        check_database(&request.database_name)?;
        let count = usize::try_from(request.batch_size).map_err(|_| {
            refusal::invalid(format!("batch_size: expected 0 or more, found {}", request.batch_size))
        })?;
        if count == 0 {
            return Ok(PullLogsResponse::default());
        }
        self.purger.in_use(id);
        let start = u64::try_from(request.start_from_offset).unwrap_or(0);
        let range = self.ingest.log_offsets(id).map_err(|error| refusal::status(&error))?;
        let is_whole = !request.database_name.is_empty();
        let end = start.saturating_add(count as u64);
        if start < range.start.0 || (is_whole && end > range.end.0) {
            let (first, last) = (range.start, range.end.previous());
            let expected = format!("expected log_offsets from {first} to {last}");
            return Err(refusal::purged(format!("{expected}, found {start} to {}", end - 1)));
        }
        let records = self.ingest.read_log(id, LogOffset(start), count, self.limits.message_bytes);
        let records = records.map_err(|error| refusal::status(&error))?;
        let fits = within(&records, self.limits.message_bytes);
        // Clients put windows together and look for no holes: what is there and is not sent has to be an error.
        let there = count.min(usize::try_from(range.end.0.saturating_sub(start)).unwrap_or(usize::MAX));
        if fits.len() < there {
            if records.len() == fits.len() {
                let next = LogOffset(start + records.len() as u64);
                self.ingest.read_log(id, next, 1, 0).map_err(|error| refusal::status(&error))?;
            }
            return Err(Status::resource_exhausted(format!(
                "batch_size: expected records of up to {} bytes together, found more in {there}; ask for {} or fewer",
                self.limits.message_bytes,
                fits.len()
            )));
        }
        let until = if is_whole { i64::MAX } else { request.end_timestamp };
        let of_then = fits.iter().take_while(|record| record.unix_micros.saturating_mul(1_000) <= until);
        let sent = |one: &LogRecord| {
            let (log_offset, record) = (one.log_offset.0 as i64, Some(record::to_wire(&one.record)));
            chroma::LogRecord { log_offset, record }
        };
        Ok(PullLogsResponse { records: of_then.map(sent).collect() })
    }
}

/// The first records that have room in a message of so many bytes.
fn within(records: &[LogRecord], limit: u64) -> &[LogRecord] {
    let mut bytes = 0;
    let fits = records.iter().take_while(|record| {
        bytes += record.record.payload().len() as u64 + MORE_ON_THE_WIRE;
        bytes <= limit
    });
    records.get(..fits.count()).unwrap_or_default()
}
