//! Collections, cursors, backlogs, purges.

use stratalog::SeqId;
use tonic::Status;

use super::IngestService;
use crate::v1::{
    Backlog, Collection, Cursor, DropCursorRequest, DropCursorResponse, GetCollectionRequest,
    ListBacklogsRequest, ListBacklogsResponse, MoveCursorRequest, PurgeRequest, PurgeResponse,
};

impl IngestService {
    pub(super) fn found_collection(&self, request: &GetCollectionRequest) -> Result<Collection, Status> {
        let id = self.collection(&request.collection)?;
        let mut found = self.collection_now(id)?;
        if request.with_cursors {
            let cursors = self.ingest.cursors(id).map_err(|error| self.refused(&error))?;
            found.cursors = cursors.into_iter().map(Into::into).collect();
        }
        Ok(found)
    }

    pub(super) fn move_cursor(&self, request: &MoveCursorRequest, forward: bool) -> Result<Cursor, Status> {
        let (id, name, seq_id) =
            (self.collection(&request.collection)?, &request.name, SeqId(request.seq_id));
        let moved = match forward {
            true => self.ingest.advance_cursor(id, name, seq_id),
            false => self.ingest.rollback_cursor(id, name, seq_id),
        };
        moved.map(Into::into).map_err(|error| self.refused(&error))
    }

    pub(super) fn forget_cursor(&self, request: &DropCursorRequest) -> Result<DropCursorResponse, Status> {
        let dropped = self.ingest.drop_cursor(self.collection(&request.collection)?, &request.name);
        Ok(DropCursorResponse { existed: dropped.map_err(|error| self.refused(&error))? })
    }

    pub(super) fn backlogs(&self, request: &ListBacklogsRequest) -> Result<ListBacklogsResponse, Status> {
        let refused = |error| self.refused(&error);
        if request.collection.is_empty() {
            let found = self.ingest.backlogs(&request.cursor, request.min_records).map_err(refused)?;
            let said = |one: stratalog::Backlog| Backlog {
                collection: one.stream.to_string(),
                records: one.records,
                first_log_offset: one.first_log_offset.0,
                first_unix_micros: one.first_unix_micros,
            };
            return Ok(ListBacklogsResponse { backlogs: found.into_iter().map(said).collect() });
        }
        let id = self.collection(&request.collection)?;
        let records = self.ingest.backlog(id, &request.cursor).map_err(refused)?;
        let next = self.ingest.log_offsets(id).map_err(refused)?.end;
        let one = Backlog {
            collection: id.to_string(),
            records,
            first_log_offset: next.0.saturating_sub(records),
            first_unix_micros: 0,
        };
        Ok(ListBacklogsResponse {
            backlogs: Some(one).filter(|_| records >= request.min_records.max(1)).into_iter().collect(),
        })
    }

    pub(super) fn purge_records(&self, request: &PurgeRequest) -> Result<PurgeResponse, Status> {
        let id = self.collection(&request.collection)?;
        let purged = match request.upto_seq_id {
            0 => self.ingest.purge_log(id),
            upto => self.ingest.purge_upto(id, SeqId(upto)).map(Some),
        };
        Ok(PurgeResponse { purged: purged.map_err(|error| self.refused(&error))?.map(Into::into) })
    }
}
