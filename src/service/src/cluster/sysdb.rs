//! A client of Chroma's system database, which knows how far each collection has been compacted.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::http::uri::PathAndQuery;
use bytes::{Buf, BufMut};
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use prost::encoding::{self, DecodeContext, WireType};
use prost::{DecodeError, Message};
use stratalog::{LogOffset, StreamId};
use tokio::sync::Semaphore;
use tokio::time;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;
use tracing::{error, info};

use super::status::try_again;
use crate::chroma::{
    Collection, CollectionIdsFilter, FlushCollectionCompactionRequest, GetCollectionsRequest,
};
use crate::limits::MAX_POSITION;

/// The limit on each call. It allows for a name lookup that waits five seconds for a dead server, and for a flush that
/// writes to slow object storage.
pub(super) const TIMEOUT: Duration = Duration::from_secs(15);
pub(super) const IDS_PER_CALL: usize = 100;
/// A reply includes the schema and metadata of each collection.
const MAX_REPLY_BYTES: usize = 16 << 20;
pub(super) const MAX_CALLS: usize = 64;
/// A survey must leave calls for the pushes.
const MAX_CALLS_PER_SURVEY: usize = 4;

/// The progress of a collection's compaction, according to the system database.
#[derive(Debug, Clone, Copy)]
pub(super) struct Progress {
    /// The offset of the last compacted record.
    pub(super) position: LogOffset,
    /// The number of compactions that have failed since the last successful one.
    pub(super) failures: u32,
}

type Answers = HashMap<StreamId, (Progress, Collection)>;

pub(super) struct SysDb {
    endpoint: Endpoint,
    channel: Mutex<Channel>,
    calls: Semaphore,
    is_available: AtomicBool,
}

impl SysDb {
    /// Creates a client, which connects when it is first used.
    pub(super) fn new(endpoint: Endpoint) -> SysDb {
        let endpoint = endpoint.connect_timeout(TIMEOUT);
        let channel = Mutex::new(endpoint.connect_lazy());
        let calls = Semaphore::new(MAX_CALLS);
        SysDb { endpoint, channel, calls, is_available: AtomicBool::new(true) }
    }

    /// Returns whether the latest call has succeeded.
    pub(super) fn is_available(&self) -> bool {
        self.is_available.load(Ordering::Relaxed)
    }

    /// Returns the progress and the entry of those collections that are registered, even if they have been
    /// soft-deleted. Takes up to [`IDS_PER_CALL`] IDs.
    ///
    /// The error tells Chroma's clients to retry.
    pub(super) async fn ask(&self, ids: &[StreamId]) -> Result<Answers, Status> {
        self.get_collections(ids, true).await
    }

    /// Works like [`ask`](Self::ask), but omits soft-deleted collections.
    pub(super) async fn ask_live(&self, ids: &[StreamId]) -> Result<Answers, Status> {
        self.get_collections(ids, false).await
    }

    async fn get_collections(&self, ids: &[StreamId], include_soft_deleted: bool) -> Result<Answers, Status> {
        let request = GetCollectionsRequest {
            ids_filter: Some(CollectionIdsFilter { ids: ids.iter().map(ToString::to_string).collect() }),
            include_soft_deleted: Some(include_soft_deleted),
        };
        let reply = match self.call::<_, Reply>("/chroma.SysDB/GetCollections", request).await? {
            // The reply is too large.
            Err(status) if status.code() == Code::OutOfRange && ids.len() > 1 => {
                let (first, second) = ids.split_at(ids.len() / 2);
                let first = Box::pin(self.get_collections(first, include_soft_deleted)).await?;
                let second = Box::pin(self.get_collections(second, include_soft_deleted)).await?;
                return Ok(first.into_iter().chain(second).collect());
            }
            reply => reply.map_err(|status| describe(&status)),
        };
        let all = reply.and_then(|reply| reply.validate(ids)).map_err(|reason| self.fail(&reason))?;
        if !self.is_available.swap(true, Ordering::Relaxed) {
            info!("Chroma's system database is available again");
        }
        Ok(all)
    }

    /// Returns the progress of those collections that are registered. Takes any number of IDs.
    pub(super) async fn survey(&self, ids: &[StreamId]) -> Result<HashMap<StreamId, Progress>, Status> {
        let calls = Vec::from_iter(ids.chunks(IDS_PER_CALL).map(|ids| self.ask(ids)));
        let mut replies = stream::iter(calls).buffer_unordered(MAX_CALLS_PER_SURVEY);
        let mut all = HashMap::new();
        while let Some(reply) = replies.next().await {
            all.extend(reply?.into_iter().map(|(id, (progress, _))| (id, progress)));
        }
        Ok(all)
    }

    /// Registers a compaction that changes nothing but the collection's version and its failure count.
    ///
    /// Fails if the version is no longer that of `collection`.
    pub(super) async fn raise_version(&self, collection: Collection) -> Result<(), Status> {
        let request = FlushCollectionCompactionRequest {
            tenant_id: collection.tenant,
            database_name: Some(collection.database),
            collection_id: collection.id,
            log_position: collection.log_position,
            collection_version: collection.version,
            total_records_post_compaction: collection.total_records_post_compaction,
            size_bytes_post_compaction: collection.size_bytes_post_compaction,
        };
        self.call("/chroma.SysDB/FlushCollectionCompaction", request).await?
    }

    /// Makes one call. The outer error means that others were in its way, which says nothing about the database.
    async fn call<T: Message + 'static, R: Message + Default + 'static>(
        &self,
        path: &'static str,
        request: T,
    ) -> Result<Result<R, Status>, Status> {
        let permit = time::timeout(TIMEOUT, self.calls.acquire()).await;
        let _permit = permit.map_err(|_| try_again("too many calls are waiting for chroma_sysdb"))?;
        let mut client = Grpc::new(self.channel.lock().clone()).max_decoding_message_size(MAX_REPLY_BYTES);
        let call = async {
            client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
            let path = PathAndQuery::from_static(path);
            Ok(client.unary(Request::new(request), path, ProstCodec::default()).await?.into_inner())
        };
        let timed_out = |_| Err(Status::deadline_exceeded(format!("no reply within {TIMEOUT:?}")));
        Ok(time::timeout(TIMEOUT, call).await.unwrap_or_else(timed_out))
    }

    fn fail(&self, reason: &str) -> Status {
        // The connection may lead to a machine that is gone, which TCP takes minutes to notice.
        *self.channel.lock() = self.endpoint.connect_lazy();
        let message = format!("cannot get positions from Chroma's system database at chroma_sysdb: {reason}");
        if self.is_available.swap(false, Ordering::Relaxed) {
            error!("{message}. Until it answers, nothing is purged, and unchecked collections reject pushes");
        }
        try_again(message)
    }
}

/// Describes an error of the system database, whose message may have any length.
pub(super) fn describe(status: &Status) -> String {
    format!("{:?}: {:.200}", status.code(), status.message())
}

/// A `GetCollectionsResponse` that keeps only enough collections to show that there are too many. An empty one
/// takes two bytes on the wire, but fifty times as much memory.
#[derive(Default)]
struct Reply(Vec<Collection>);

impl Reply {
    fn validate(self, ids: &[StreamId]) -> Result<Answers, String> {
        let mut all = HashMap::new();
        for collection in self.0 {
            let Collection { log_position, compaction_failure_count, .. } = collection;
            let id = collection.id.parse().ok().filter(|id| ids.contains(id) && !all.contains_key(id));
            let id = id.ok_or("the reply has collections that were not requested")?;
            let position = u64::try_from(log_position).map(LogOffset).ok().filter(|at| *at <= MAX_POSITION);
            let position = position.ok_or_else(|| format!("collection {id} has position {log_position}"))?;
            let failures = compaction_failure_count.max(0).unsigned_abs();
            all.insert(id, (Progress { position, failures }, collection));
        }
        Ok(all)
    }
}

impl Message for Reply {
    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        if tag == 1 && self.0.len() <= IDS_PER_CALL {
            encoding::message::merge_repeated(wire_type, &mut self.0, buffer, context)
        } else {
            encoding::skip_field(wire_type, tag, buffer, context)
        }
    }

    fn encode_raw(&self, buffer: &mut impl BufMut) {
        encoding::message::encode_repeated(1, &self.0, buffer);
    }

    fn encoded_len(&self) -> usize {
        encoding::message::encoded_len_repeated(1, &self.0)
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}
