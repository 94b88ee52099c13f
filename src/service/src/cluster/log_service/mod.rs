//! Implements `chroma.LogService` on top of any backend.

mod compaction;
mod dedup;
mod inspect;
mod pull;
mod push;

use std::sync::Arc;
use std::time::Duration;

use stratalog::StreamId;
use tonic::{Request, Response, Status, async_trait};

use super::{Cluster, status};
use crate::chroma::log_service_server::LogService;
use crate::chroma::purge_from_cache_request::EntryToEvict;
use crate::chroma::*;
use crate::error::{RpcError, RpcResult};
use crate::messages::send_page;
use crate::state::State;

/// A request that can do without the system database waits this long for it, and leaves the check to finish in the
/// background. Chroma's clients wait for five seconds by default.
const SYSDB_WAIT: Duration = Duration::from_secs(3);

type Reply<T> = Result<Response<T>, Status>;

pub(crate) struct ChromaService(pub(crate) Arc<Cluster>);

impl ChromaService {
    /// Runs a handler on the blocking pool.
    async fn handle<R: Send + 'static, T: Send + 'static>(
        &self,
        request: Request<R>,
        handler: fn(&State, &R) -> RpcResult<T>,
    ) -> Reply<T> {
        reply(self.0.state.blocking(move |state| state.durably(|| handler(state, request.get_ref()))).await)
    }
}

#[async_trait]
impl LogService for ChromaService {
    async fn push_logs(&self, request: Request<PushLogsRequest>) -> Reply<PushLogsResponse> {
        reply(push::push(&self.0, request.into_inner()).await)
    }

    async fn scout_logs(&self, request: Request<ScoutLogsRequest>) -> Reply<ScoutLogsResponse> {
        reply(pull::scout(&self.0, request.get_ref()).await)
    }

    async fn pull_logs(&self, request: Request<PullLogsRequest>) -> Reply<PullLogsResponse> {
        reply(pull::pull(&self.0, request.into_inner()).await).map(|page| send_page(page.into_inner()))
    }

    async fn scout_log_fragments(
        &self,
        request: Request<ScoutLogFragmentsRequest>,
    ) -> Reply<ScoutLogFragmentsResponse> {
        parse_collection(&request.get_ref().collection_id)?;
        Err(Status::unimplemented("records are not stored in object storage; use PullLogs"))
    }

    async fn fork_logs(&self, request: Request<ForkLogsRequest>) -> Reply<ForkLogsResponse> {
        reply(push::fork(&self.0, request.into_inner()).await)
    }

    async fn get_all_collection_info_to_compact(
        &self,
        request: Request<GetAllCollectionInfoToCompactRequest>,
    ) -> Reply<GetAllCollectionInfoToCompactResponse> {
        reply(compaction::list_candidates(&self.0, request.into_inner()).await)
    }

    async fn update_collection_log_offset(
        &self,
        request: Request<UpdateCollectionLogOffsetRequest>,
    ) -> Reply<UpdateCollectionLogOffsetResponse> {
        reply(compaction::update_offset(&self.0, request.into_inner()).await)?;
        Ok(Response::new(UpdateCollectionLogOffsetResponse {}))
    }

    async fn rollback_collection_log_offset(
        &self,
        request: Request<UpdateCollectionLogOffsetRequest>,
    ) -> Reply<UpdateCollectionLogOffsetResponse> {
        self.handle(request, compaction::roll_back_offset).await?;
        Ok(Response::new(UpdateCollectionLogOffsetResponse {}))
    }

    async fn purge_dirty_for_collection(
        &self,
        request: Request<PurgeDirtyForCollectionRequest>,
    ) -> Reply<PurgeDirtyForCollectionResponse> {
        reply(compaction::report_deleted(&self.0, request.into_inner()).await)?;
        Ok(Response::new(PurgeDirtyForCollectionResponse {}))
    }

    async fn inspect_dirty_log(&self, _: Request<InspectDirtyLogRequest>) -> Reply<InspectDirtyLogResponse> {
        reply(self.0.state.blocking(inspect::dirty_log).await)
    }

    async fn seal_log(&self, request: Request<SealLogRequest>) -> Reply<SealLogResponse> {
        parse_collection(&request.get_ref().collection_id)?;
        Err(Status::failed_precondition("sealing is not supported"))
    }

    async fn migrate_log(&self, request: Request<MigrateLogRequest>) -> Reply<MigrateLogResponse> {
        parse_collection(&request.get_ref().collection_id)?;
        Err(Status::failed_precondition("migration from a legacy log is not supported"))
    }

    async fn inspect_log_state(
        &self,
        request: Request<InspectLogStateRequest>,
    ) -> Reply<InspectLogStateResponse> {
        self.handle(request, inspect::log_state).await
    }

    async fn scrub_log(&self, request: Request<ScrubLogRequest>) -> Reply<ScrubLogResponse> {
        self.handle(request, inspect::scrub).await
    }

    async fn garbage_collect_phase2(
        &self,
        request: Request<GarbageCollectPhase2Request>,
    ) -> Reply<GarbageCollectPhase2Response> {
        reply(inspect::collect_garbage(&self.0.reconciler, request.into_inner()).await)?;
        Ok(Response::new(GarbageCollectPhase2Response {}))
    }

    async fn purge_from_cache(
        &self,
        request: Request<PurgeFromCacheRequest>,
    ) -> Reply<PurgeFromCacheResponse> {
        // The service has no cache that can become stale, so the request is only validated.
        parse_collection(match &request.get_ref().entry_to_evict {
            Some(EntryToEvict::CursorForCollectionId(id) | EntryToEvict::ManifestForCollectionId(id)) => id,
            Some(EntryToEvict::Fragment(fragment)) => &fragment.collection_id,
            None => return Err(Status::invalid_argument("entry_to_evict is required")),
        })?;
        Ok(Response::new(PurgeFromCacheResponse {}))
    }
}

fn reply<T>(result: RpcResult<T>) -> Reply<T> {
    result.map(Response::new).map_err(|error| match error {
        RpcError::Status(status) => status,
        RpcError::Backend(error) => status::from_error(&error),
    })
}

fn parse_collection(id: &str) -> Result<StreamId, Status> {
    id.parse().ok().filter(|_| id.len() >= 32).ok_or_else(|| {
        Status::invalid_argument(format!("Failed to parse collection id: \"{id:.64}\" is not a UUID"))
    })
}

/// Validates a database name, which is otherwise ignored because collection IDs are globally unique.
fn check_database(name: &str) -> Result<(), Status> {
    // Legacy clients send an empty name.
    if matches!(name.len(), 1 | 2) {
        Err(Status::invalid_argument(format!("Database name invalid: {name:?} is shorter than 3 bytes")))
    } else if name.contains('+') {
        Err(Status::not_found(format!("database \"{name:.64}\" specifies a topology, which is unsupported")))
    } else {
        Ok(())
    }
}
