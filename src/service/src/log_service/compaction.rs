//! How far collections are compacted, which ones have something to compact, and forks.

use std::collections::HashMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use stratalog::{Backlog, LogOffset, StreamId};
use tonic::Status;

use super::{COMPACTION, Service, check_database, check_no_key, collection, fence};
use crate::chroma::{
    CollectionInfo, ForkLogsRequest, ForkLogsResponse, GetAllCollectionInfoToCompactResponse,
    InspectDirtyLogResponse, PurgeDirtyForCollectionRequest, UpdateCollectionLogOffsetRequest,
};
use crate::markers::{self, MAX_POSITION, Markers, Ownership};
use crate::refusal::{self, invalid};

impl Service {
    pub(super) fn markers(&self, id: StreamId) -> Result<Markers, Status> {
        Markers::read(self.ingest.as_ref(), id).map_err(|error| refusal::status(&error))
    }

    /// Records that a collection is compacted up to an offset. The position never moves back.
    pub(super) fn update_offset(&self, request: &UpdateCollectionLogOffsetRequest) -> Result<(), Status> {
        let (id, to) = place(request)?;
        self.purger.in_use(id);
        let (ingest, status) = (self.ingest.as_ref(), |error| refusal::status(&error));
        let range = ingest.log_offsets(id).map_err(status)?;
        let markers = self.markers(id)?;
        if to >= range.end {
            // An empty collection can continue at Chroma's position, unless `advance` emptied it and has yet to replay.
            let can_continue = range.is_empty() && (markers.fence().is_none() || range.end == LogOffset(1));
            if !can_continue || to > MAX_POSITION {
                return Err(self.behind(id, to));
            }
            // The compactor reports to every replica, so another one may have continued the collection already.
            // Otherwise a push may have arrived first.
            if ingest.continue_log(id, to.next()).is_err()
                && ingest.log_offsets(id).map_err(status)?.start <= to
            {
                return Err(self.behind(id, to));
            }
            markers.remove_fences(ingest).map_err(status)?;
            let last = range.end.previous();
            self.output.info(&format!(
                "collection {id} was empty at offset {last} and continues after Chroma's position {to}"
            ));
        }
        if to.0 <= self.compacted(id).map_err(status)?
            && self.ingest.cursors(id).map_err(status)?.iter().any(is_compaction)
        {
            return Ok(());
        }
        let seq_id = ingest.seq_id_at(id, to).map_err(status)?.ok_or_else(|| self.behind(id, to))?;
        let advanced = match markers.ownership() {
            Ownership::Chroma | Ownership::Unconfirmed => markers::set_compacted(ingest, id, seq_id),
            // One report is not enough to allow purging records that another program may have written.
            Ownership::Unmarked | Ownership::ForeignFork => {
                markers::advance_cursor(ingest, id, COMPACTION, seq_id)
            }
        };
        advanced.map_err(status)?;
        self.scouted.lock().remove(&id);
        self.purger.advanced(id, seq_id);
        Ok(())
    }

    /// Fences a collection for which Chroma reported a position past its end, and returns the error for that report.
    fn behind(&self, id: StreamId, position: LogOffset) -> Status {
        if position > MAX_POSITION {
            return invalid(format!("log_offset: expected up to {MAX_POSITION}, found {position}"));
        }
        match self.fence(id, position) {
            Ok(()) => fence::refusal(id, position),
            Err(error) => refusal::status(&error),
        }
    }

    pub(super) fn rollback_offset(&self, request: &UpdateCollectionLogOffsetRequest) -> Result<(), Status> {
        let (id, to) = place(request)?;
        let status = |error| refusal::status(&error);
        let seq_id = self.ingest.seq_id_at(id, to).map_err(status)?.ok_or_else(|| self.behind(id, to))?;
        self.purger.set_back(id);
        self.ingest.rollback_cursor(id, COMPACTION, seq_id).map_err(status)?;
        Ok(())
    }

    /// Collections with so many records to compact, and those whose first one has waited for long enough.
    pub(super) fn to_compact(&self, at_least: u64) -> Result<GetAllCollectionInfoToCompactResponse, Status> {
        let waited = i64::try_from(self.limits.compact_after().as_micros()).unwrap_or(i64::MAX);
        let due = now_micros().saturating_sub(waited);
        let dirty = self.dirty()?;
        let dirty = dirty.iter().filter(|one| one.records >= at_least || one.first_unix_micros <= due);
        let all_collection_info = dirty.map(|one| CollectionInfo {
            collection_id: one.stream.to_string(),
            first_log_offset: one.first_log_offset.0 as i64,
            first_log_ts: one.first_unix_micros.saturating_mul(1_000),
            topology_name: None,
        });
        Ok(GetAllCollectionInfoToCompactResponse { all_collection_info: all_collection_info.collect() })
    }

    /// The form of the markers is that of Chroma's own dirty log.
    pub(super) fn dirty_markers(&self) -> Result<InspectDirtyLogResponse, Status> {
        let marker = |one: &Backlog| {
            let mark = serde_json::json!({ "mark_dirty": {
                "collection_id": one.stream.to_string(),
                "log_position": one.first_log_offset.0,
                "num_records": one.records,
                "reinsert_count": 0,
                "initial_insertion_epoch_us": one.first_unix_micros,
            }});
            mark.to_string()
        };
        Ok(InspectDirtyLogResponse { markers: self.dirty()?.iter().map(marker).collect() })
    }

    /// Chroma does not know these collections any more.
    pub(super) fn forget_dirty(&self, request: &PurgeDirtyForCollectionRequest) -> Result<(), Status> {
        if let Some(name) = &request.topology_name {
            let found = format!("topology_name: expected none, found {name:?}; this log has no topologies");
            return Err(invalid(found));
        }
        let ids: Vec<_> = request.collection_ids.iter().map(|id| collection(id)).collect::<Result<_, _>>()?;
        ids.into_iter().try_for_each(|id| {
            self.scouted.lock().remove(&id);
            self.purger.deleted(self.ingest.as_ref(), id).map_err(|error| refusal::status(&error))
        })
    }

    /// A new collection with the records of another that are not compacted yet.
    pub(super) fn fork(&self, request: &ForkLogsRequest) -> Result<ForkLogsResponse, Status> {
        let source = collection(&request.source_collection_id)?;
        let target = collection(&request.target_collection_id)?;
        check_database(&request.database_name)?;
        check_no_key(request.cmek.as_ref())?;
        fence::check(source, &self.markers(source)?)?;
        self.check_uncompacted(source)?;
        self.purger.in_use(source);
        let status = |error| refusal::status(&error);
        let compacted = self.compacted(source).map_err(status)?;
        let last = self.ingest.fork_log(source, target, LogOffset(compacted + 1)).map_err(status)?;
        // A fork of an empty source stays unmarked so that it can be repeated.
        if last > LogOffset(0) {
            self.markers(target)?.claim(self.ingest.as_ref()).map_err(status)?;
        }
        Ok(ForkLogsResponse { compaction_offset: compacted, enumeration_offset: last.0 })
    }

    /// Returns the backlogs of Chroma's collections, except those that it has deleted.
    fn dirty(&self) -> Result<Vec<Backlog>, Status> {
        let mut all = self.ingest.backlogs(COMPACTION, 1).map_err(|error| refusal::status(&error))?;
        all.retain(|one| !self.purger.is_deleted(one.stream));
        let mut cursors = HashMap::<_, Vec<_>>::new();
        let status = |error| refusal::status(&error);
        if self.ingest.answers_at_once() {
            for one in &all {
                cursors.insert(one.stream, self.ingest.cursor_names(one.stream).map_err(status)?);
            }
        } else if !all.is_empty() {
            // One query instead of a round trip per collection.
            for cursor in self.ingest.status().map_err(status)?.cursors {
                cursors.entry(cursor.stream).or_default().push(cursor.name);
            }
        }
        all.retain(|one| {
            self.is_listed(
                one.stream,
                &Markers::new(one.stream, cursors.remove(&one.stream).unwrap_or_default()),
            )
        });
        Ok(all)
    }

    /// Returns whether the compactor is told about a collection's backlog.
    fn is_listed(&self, id: StreamId, markers: &Markers) -> bool {
        match markers.ownership() {
            Ownership::Chroma | Ownership::Unconfirmed => true,
            Ownership::Unmarked => self.scouted.lock().contains(&id),
            Ownership::ForeignFork => false,
        }
    }
}

fn is_compaction(cursor: &stratalog::Cursor) -> bool {
    cursor.name == COMPACTION
}

fn place(request: &UpdateCollectionLogOffsetRequest) -> Result<(StreamId, LogOffset), Status> {
    let id = collection(&request.collection_id)?;
    check_database(&request.database_name)?;
    let to = u64::try_from(request.log_offset).map_err(|_| {
        invalid(format!("log_offset: expected the last compacted one, found {}", request.log_offset))
    })?;
    Ok((id, LogOffset(to)))
}

pub(super) fn now_micros() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    i64::try_from(since.as_micros()).unwrap_or(i64::MAX)
}
