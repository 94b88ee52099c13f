//! Keeps clients from applying old positions to a log that was replaced or rolled back.
//!
//! Each request lists the service instances that its client has verified, and any other instance rejects it.
//! After a restart, no request reaches the log until the client's observations have been checked against it.

use axum::http::HeaderMap;
use stratalog::ingest::{Error, Ingest, Result};
use stratalog::{ErrorKind, LogOffset, SeqId, StreamId};
use stratalog_proto::{INSTANCE_HEADER, INSTANCES_HEADER, MAX_OBSERVATIONS, status};
use tonic::Status;

use super::parse_collection;
use crate::config::Config;
use crate::v1::{Observation, VerifyHistoryRequest, VerifyHistoryResponse};

/// The identity of this service process.
#[derive(Debug)]
pub(crate) struct Instance {
    pub(super) name: String,
    /// Whether this process is the only one that can have the log open.
    pub(super) is_exclusive: bool,
    log_id: String,
    newest_at_start: SeqId,
}

impl Instance {
    pub(crate) fn new(ingest: &Ingest, config: &Config) -> Result<Self> {
        let status = ingest.status()?;
        Ok(Instance {
            name: uuid::Uuid::new_v4().simple().to_string(),
            is_exclusive: config.backend.is_none() && ingest.admin().is_nonblocking(),
            log_id: status.log_id,
            newest_at_start: status.newest_seq_id,
        })
    }

    /// Rejects a request that is restricted to other instances.
    pub(crate) fn admit(&self, headers: &HeaderMap) -> Result<(), Status> {
        let Some(header) = headers.get(INSTANCES_HEADER) else { return Ok(()) };
        if header.to_str().is_ok_and(|names| names.split(',').any(|name| name == self.name)) {
            return Ok(());
        }
        let mut status =
            Status::unavailable("the client has not verified this service instance; call VerifyHistory");
        if let Ok(name) = self.name.parse() {
            status.metadata_mut().insert(INSTANCE_HEADER, name);
        }
        Err(status)
    }

    pub(super) fn verify(
        &self,
        ingest: &Ingest,
        request: &VerifyHistoryRequest,
    ) -> Result<VerifyHistoryResponse, Status> {
        if request.observations.len() > MAX_OBSERVATIONS {
            return Err(Status::invalid_argument(format!(
                "at most {MAX_OBSERVATIONS} observations are allowed"
            )));
        }
        let response = VerifyHistoryResponse {
            instance: self.name.clone(),
            exclusive: self.is_exclusive,
            log_id: self.log_id.clone(),
        };
        if request.instances.contains(&self.name) {
            return Ok(response);
        }
        // A log directory persists its ID with the first write, so restarting an empty log changes the ID.
        // That is harmless, because a client that has only seen an empty log holds no positions.
        let is_provisional = self.is_exclusive && request.newest_seq_id == 0;
        if request.log_id != self.log_id && !is_provisional {
            return Err(Status::data_loss(format!(
                "expected log {:.64}, found log {}",
                request.log_id, self.log_id
            )));
        }
        // Everything the client saw was written before this instance started.
        if self.is_exclusive && request.newest_seq_id > self.newest_at_start.0 {
            return Err(Status::data_loss(format!(
                "the client has seen SeqId {}, but the service restarted at {}",
                request.newest_seq_id, self.newest_at_start
            )));
        }
        for observed in &request.observations {
            let id = parse_collection(&observed.collection)?;
            match find_difference(ingest, id, observed) {
                Ok(None) => {}
                Ok(Some(difference)) => {
                    return Err(Status::data_loss(format!("collection {id}: {difference}")));
                }
                // Purged or corrupt records cannot be compared. The client gets an error when it reads them.
                Err(Error::NotARecord(_) | Error::Log(stratalog::Error::Purged { .. })) => {}
                Err(error) if matches!(error.kind(), ErrorKind::Skip | ErrorKind::Repair) => {}
                Err(error) => return Err(status::to_status(&error)),
            }
        }
        Ok(response)
    }
}

/// Describes how a collection contradicts an observation, if it does.
fn find_difference(ingest: &Ingest, id: StreamId, observed: &Observation) -> Result<Option<String>> {
    let newest = ingest.collection(id).log_offsets()?.end.previous();
    if newest.0 < observed.log_offset {
        return Ok(Some(format!(
            "the client has seen log offset {}, but the newest is {newest}",
            observed.log_offset
        )));
    }
    let historical_end = ingest.collection(id).log_offset_at(SeqId(observed.seq_id))?;
    if historical_end.0 > observed.log_offset {
        // A later purge raises the result to the purge point, and a later fork adds records with old SeqIds.
        let status = ingest.collection(id).stats()?;
        let first = status.log_offsets.start;
        let may_be_inherited = status.is_fork && observed.log_offset < first.0;
        if historical_end >= first && !may_be_inherited {
            return Ok(Some(format!("new records reuse SeqIds up to {}", observed.seq_id)));
        }
    }
    if observed.read_log_offset == 0 {
        return Ok(None);
    }
    let records = ingest.collection(id).read_page(LogOffset(observed.read_log_offset), 1, 0)?;
    let is_rewritten = records.iter().any(|record| record.unix_micros != observed.read_unix_micros);
    Ok(is_rewritten.then(|| format!("the record at log offset {} has changed", observed.read_log_offset)))
}
