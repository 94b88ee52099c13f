//! The sixteen calls of `chroma.LogService`, over any backend.

mod compaction;
mod fence;
mod inspect;
mod pull;
mod push;
mod repeated;

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;
use stratalog::StreamId;
use stratalog::ingest::{self, Ingest};
use tokio::sync::Notify;
use tonic::{Request, Response, Status, async_trait};

use crate::chroma::log_service_server::LogService;
use crate::chroma::*;
use crate::config::Limits;
use crate::locks::PushLocks;
use crate::purger::Purger;
use crate::{Output, blocking, markers, refusal};

/// The name of the cursor up to which a collection is compacted.
pub const COMPACTION: &str = "compaction";

/// The service. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Service {
    ingest: Arc<dyn Ingest>,
    limits: Limits,
    purger: Arc<Purger>,
    push_locks: Arc<PushLocks>,
    /// Unmarked collections that Chroma has scouted. Earlier versions left no trace of Chroma in a collection before its
    /// first compaction, so these are listed to the compactor too. Forgetting one only delays that until the next query.
    scouted: Arc<Mutex<HashSet<StreamId>>>,
    output: Output,
    /// Told when the log acknowledges nothing more.
    failed: Arc<Notify>,
}

type Answer<T> = Result<Response<T>, Status>;

impl Service {
    pub(crate) fn new(
        ingest: Arc<dyn Ingest>,
        limits: Limits,
        purger: Arc<Purger>,
        failed: Arc<Notify>,
        push_locks: Arc<PushLocks>,
        output: Output,
    ) -> Self {
        Service { ingest, limits, purger, push_locks, scouted: Arc::default(), output, failed }
    }

    /// Runs a call of the backend where it may block.
    async fn blocking<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Service) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let service = self.clone();
        blocking::run(move || call(&service)).await
    }

    /// Runs a call of the backend that only looks: here, if that takes no wait.
    async fn looking<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Service) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        if self.ingest.answers_at_once() { call(self) } else { self.blocking(call).await }
    }

    /// The last compacted record; before the first that is there, if nobody has compacted any.
    fn compacted(&self, collection: StreamId) -> Result<u64, ingest::Error> {
        Ok(markers::compacted(self.ingest.as_ref(), collection)?.0)
    }
}

fn collection(id: &str) -> Result<StreamId, Status> {
    let parsed = Some(id).filter(|id| id.len() >= 32).and_then(|id| id.parse().ok());
    parsed.ok_or_else(|| {
        refusal::invalid(format!("Failed to parse collection id: expected a UUID, found {:?}", brief(id)))
    })
}

/// Databases are not told apart: collection ids are unique. Older clients send none.
fn check_database(name: &str) -> Result<(), Status> {
    match name {
        "" => Ok(()),
        _ if name.len() < 3 => {
            let found = format!("Database name invalid: expected 3 bytes or more, found {name:?}");
            Err(refusal::invalid(found))
        }
        _ if name.contains('+') => Err(Status::not_found(format!(
            "topology: expected a database name without one, found {:?}; this log has no replicated topologies",
            brief(name)
        ))),
        _ => Ok(()),
    }
}

fn check_no_key(key: Option<&Cmek>) -> Result<(), Status> {
    match key {
        Some(_) => Err(refusal::invalid(
            "cmek: expected none, found a customer's key; this log cannot encrypt with it, nothing was written",
        )),
        None => Ok(()),
    }
}

fn brief(text: &str) -> String {
    text.chars().take(64).collect()
}

#[async_trait]
impl LogService for Service {
    async fn push_logs(&self, request: Request<PushLogsRequest>) -> Answer<PushLogsResponse> {
        self.push(request.into_inner()).await.map(Response::new)
    }

    async fn scout_logs(&self, request: Request<ScoutLogsRequest>) -> Answer<ScoutLogsResponse> {
        let request = request.into_inner();
        let id = collection(&request.collection_id)?;
        check_database(&request.database_name)?;
        self.looking(move |service| service.scout(id)).await.map(Response::new)
    }

    async fn pull_logs(&self, request: Request<PullLogsRequest>) -> Answer<PullLogsResponse> {
        let request = request.into_inner();
        self.blocking(move |service| service.pull(&request)).await.map(Response::new)
    }

    async fn scout_log_fragments(
        &self,
        request: Request<ScoutLogFragmentsRequest>,
    ) -> Answer<ScoutLogFragmentsResponse> {
        collection(&request.get_ref().collection_id)?;
        Err(Status::unimplemented("the records are not in object storage; pull them with PullLogs"))
    }

    async fn fork_logs(&self, request: Request<ForkLogsRequest>) -> Answer<ForkLogsResponse> {
        let request = request.into_inner();
        self.blocking(move |service| service.fork(&request)).await.map(Response::new)
    }

    async fn get_all_collection_info_to_compact(
        &self,
        request: Request<GetAllCollectionInfoToCompactRequest>,
    ) -> Answer<GetAllCollectionInfoToCompactResponse> {
        let at_least = request.get_ref().min_compaction_size;
        self.blocking(move |service| service.to_compact(at_least)).await.map(Response::new)
    }

    async fn update_collection_log_offset(
        &self,
        request: Request<UpdateCollectionLogOffsetRequest>,
    ) -> Answer<UpdateCollectionLogOffsetResponse> {
        let request = request.into_inner();
        self.blocking(move |service| service.update_offset(&request)).await?;
        Ok(Response::new(UpdateCollectionLogOffsetResponse {}))
    }

    async fn rollback_collection_log_offset(
        &self,
        request: Request<UpdateCollectionLogOffsetRequest>,
    ) -> Answer<UpdateCollectionLogOffsetResponse> {
        let request = request.into_inner();
        self.blocking(move |service| service.rollback_offset(&request)).await?;
        Ok(Response::new(UpdateCollectionLogOffsetResponse {}))
    }

    async fn purge_dirty_for_collection(
        &self,
        request: Request<PurgeDirtyForCollectionRequest>,
    ) -> Answer<PurgeDirtyForCollectionResponse> {
        let request = request.into_inner();
        self.blocking(move |service| service.forget_dirty(&request)).await?;
        Ok(Response::new(PurgeDirtyForCollectionResponse {}))
    }

    async fn inspect_dirty_log(
        &self,
        _request: Request<InspectDirtyLogRequest>,
    ) -> Answer<InspectDirtyLogResponse> {
        self.blocking(Service::dirty_markers).await.map(Response::new)
    }

    async fn seal_log(&self, request: Request<SealLogRequest>) -> Answer<SealLogResponse> {
        collection(&request.get_ref().collection_id)?;
        Err(Status::failed_precondition("sealing: a log is never sealed here"))
    }

    async fn migrate_log(&self, request: Request<MigrateLogRequest>) -> Answer<MigrateLogResponse> {
        collection(&request.get_ref().collection_id)?;
        Err(Status::failed_precondition("migration: there is no older log to take records from"))
    }

    async fn inspect_log_state(
        &self,
        request: Request<InspectLogStateRequest>,
    ) -> Answer<InspectLogStateResponse> {
        let id = collection(&request.get_ref().collection_id)?;
        self.blocking(move |service| service.log_state(id)).await.map(Response::new)
    }

    async fn scrub_log(&self, request: Request<ScrubLogRequest>) -> Answer<ScrubLogResponse> {
        let request = request.into_inner();
        self.blocking(move |service| service.scrub(&request)).await.map(Response::new)
    }

    async fn garbage_collect_phase2(
        &self,
        request: Request<GarbageCollectPhase2Request>,
    ) -> Answer<GarbageCollectPhase2Response> {
        let request = request.into_inner();
        self.blocking(move |service| service.collect_garbage(&request)).await?;
        Ok(Response::new(GarbageCollectPhase2Response {}))
    }

    async fn purge_from_cache(
        &self,
        request: Request<PurgeFromCacheRequest>,
    ) -> Answer<PurgeFromCacheResponse> {
        use purge_from_cache_request::EntryToEvict::{
            CursorForCollectionId, Fragment, ManifestForCollectionId,
        };
        match &request.get_ref().entry_to_evict {
            Some(CursorForCollectionId(id) | ManifestForCollectionId(id)) => collection(id)?,
            Some(Fragment(fragment)) => collection(&fragment.collection_id)?,
            None => return Err(refusal::invalid("entry_to_evict: expected one, found none")),
        };
        // Nothing is cached that could be old.
        Ok(Response::new(PurgeFromCacheResponse {}))
    }
}
