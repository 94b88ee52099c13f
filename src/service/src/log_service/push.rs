//! Records on their way into the log.

use stratalog::ingest::{Condition, Error, SubmitOptions};
use stratalog::{ErrorKind, LogOffset, StreamId};
use tonic::Status;

use super::repeated::{self, Pushed};
use super::{COMPACTION, Service, check_database, check_no_key, collection, fence};
use crate::blocking::{self, CancelOnDrop};
use crate::chroma::{PushLogsCondition, PushLogsRequest, PushLogsResponse};
use crate::markers::Ownership;
use crate::refusal;
use stratalog_proto::record;

/// As many records are converted in no time.
const FEW: usize = 256;

impl Service {
    pub(super) async fn push(&self, request: PushLogsRequest) -> Result<PushLogsResponse, Status> {
        let count = request.records.len();
        // A condition, and a client that may repeat a push, need a look at records. Many take time to convert.
        let is_plain = request.condition.is_none() && !request.database_name.is_empty() && count <= FEW;
        let id = collection(&request.collection_id)?;
        let guard = CancelOnDrop::default();
        let held = self.push_locks.acquire(id, request.condition.is_some()).await;
        // The first push to a collection blocks while it writes the ownership marker.
        let pushed = if is_plain
            && self.ingest.answers_at_once()
            && self.markers(id)?.ownership() == Ownership::Chroma
        {
            self.submit(id, request)?
        } else {
            let service = self.clone();
            blocking::run_with(guard.token(), move || service.submit(id, request)).await?
        };
        drop(held);
        let first = match pushed {
            Pushed::Now(pending) => pending.await.map_err(|error| self.of_push(&error))?.first_log_offset,
            Pushed::Before(first) => first,
        };
        Ok(PushLogsResponse {
            record_count: i32::try_from(count).unwrap_or(i32::MAX),
            log_is_sealed: false,
            first_inserted_record_offset: Some(first.0 as i64),
        })
    }

    fn submit(&self, id: StreamId, request: PushLogsRequest) -> Result<Pushed, Status> {
        check_database(&request.database_name)?;
        check_no_key(request.cmek.as_ref())?;
        if request.records.is_empty() {
            return Err(refusal::invalid("Too few records: expected 1 or more, found none"));
        }
        let most = self.ingest.max_batch_size().min(i32::MAX as usize);
        if request.records.len() > most {
            let found = request.records.len();
            return Err(refusal::invalid(format!("Too many records: expected up to {most}, found {found}")));
        }
        let markers = self.markers(id)?;
        fence::check(id, &markers)?;
        self.check_uncompacted(id)?;
        self.purger.in_use(id);
        let mut options = SubmitOptions::new().fail_if_full();
        if let Some(condition) = request.condition {
            let written = request.records.iter().map(|record| record.id.clone());
            options = options.condition(none_written(condition, written)?);
        }
        let mut records = Vec::with_capacity(request.records.len());
        for (index, record) in request.records.into_iter().enumerate() {
            let record = record::from_wire(record);
            let wrong = |why| refusal::invalid(format!("record {index}: {why}; nothing was written"));
            records.push(record.map_err(wrong)?);
        }
        markers.claim(self.ingest.as_ref()).map_err(|error| self.of_push(&error))?;
        let names_none = request.database_name.is_empty();
        if names_none && options.chosen_condition().is_none() && repeated::changes_nothing_twice(&records) {
            return self.submit_unless_repeated(id, &records);
        }
        let pending = self.ingest.submit_async(id, &records, &options);
        pending.map(Pushed::Now).map_err(|error| self.of_push(&error))
    }

    /// A push that was refused. If the log acknowledges nothing more, the service ends.
    pub(super) fn of_push(&self, error: &Error) -> Status {
        if error.kind() == ErrorKind::Reopen {
            self.failed.notify_one();
        }
        refusal::of_push(error)
    }

    /// Refuses more records for a collection that the compactor can't keep up with.
    pub(super) fn check_uncompacted(&self, id: StreamId) -> Result<(), Status> {
        let uncompacted = self.ingest.backlog(id, COMPACTION).map_err(|error| refusal::status(&error))?;
        match self.limits.uncompacted_records {
            limit if uncompacted >= limit => {
                // The compactor must learn of the collection even if no push has marked it yet.
                self.scouted.lock().insert(id);
                Err(refusal::needs_compaction(uncompacted, limit))
            }
            _ => Ok(()),
        }
    }
}

/// None of the ids that were read or are written now was written since the writer looked.
fn none_written(
    condition: PushLogsCondition,
    written: impl Iterator<Item = String>,
) -> Result<Condition, Status> {
    let next = u64::try_from(condition.observed_log_offset).map_err(|_| {
        let found = condition.observed_log_offset;
        refusal::invalid(format!("observed_log_offset: expected the next log_offset, found {found}"))
    })?;
    let Some(since) = next.checked_sub(1) else {
        return Err(Status::failed_precondition("observed_log_offset: expected 1 or more, found 0"));
    };
    let ids: Vec<_> = condition.read_ids.into_iter().chain(written).collect();
    if ids.iter().any(String::is_empty) {
        return Err(refusal::invalid("a condition: expected ids, found an empty one"));
    }
    Ok(Condition::NoneWritten { ids, since: LogOffset(since) })
}
