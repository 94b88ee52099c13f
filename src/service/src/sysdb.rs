//! A client of Chroma's system database, which knows how far each collection has been compacted.

use std::collections::{HashMap, HashSet};
use std::pin::pin;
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

use crate::chroma::{
    Collection, CollectionIdsFilter, FlushCollectionCompactionRequest, GetCollectionsRequest,
};
use crate::config::ConfigError;
use crate::log_service::status::try_again;
use crate::markers::MAX_POSITION;

/// The limit on each call. Chroma's clients wait for five seconds by default.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(3);
/// The time after which a [survey](SysDb::survey) leaves the remaining collections to the next one.
const SURVEY_TIME: Duration = Duration::from_secs(2);
pub(crate) const IDS_PER_CALL: usize = 100;
/// A reply includes the schema and metadata of each collection.
const MAX_REPLY_BYTES: usize = 16 << 20;
const MAX_CALLS: usize = 16;
/// A survey must leave calls for the pushes.
const MAX_CALLS_PER_SURVEY: usize = 4;

/// What the system database knows about a collection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Progress {
    /// The offset of the last compacted record.
    pub(crate) position: LogOffset,
    /// The number of compactions that have failed since the last successful one.
    pub(crate) failures: u32,
}

type Answers = HashMap<StreamId, (Progress, Collection)>;

pub(crate) struct SysDb {
    endpoint: Endpoint,
    channel: Mutex<Channel>,
    calls: Semaphore,
    is_available: AtomicBool,
}

impl SysDb {
    /// Creates a client, which connects when it is first used.
    pub(crate) fn new(address: &str) -> Result<SysDb, ConfigError> {
        let endpoint = parse_address(address)?.connect_timeout(TIMEOUT);
        let (channel, calls) = (Mutex::new(endpoint.connect_lazy()), Semaphore::new(MAX_CALLS));
        Ok(SysDb { endpoint, channel, calls, is_available: AtomicBool::new(true) })
    }

    /// Returns whether the latest call has succeeded.
    pub(crate) fn is_available(&self) -> bool {
        self.is_available.load(Ordering::Relaxed)
    }

    /// Returns the progress and the entry of those collections that are registered, even if they have been
    /// soft-deleted. Takes up to [`IDS_PER_CALL`] IDs.
    ///
    /// The error tells Chroma's clients to retry.
    pub(crate) async fn ask(&self, ids: &[StreamId]) -> Result<Answers, Status> {
        self.get_collections(ids, true).await
    }

    /// Like [`ask`](Self::ask), but omits soft-deleted collections.
    pub(crate) async fn ask_live(&self, ids: &[StreamId]) -> Result<Answers, Status> {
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

    /// Asks about as many of `ids` as time allows, in random order. Those that are not registered map to `None`.
    pub(crate) async fn survey(
        &self,
        ids: HashSet<StreamId>,
    ) -> Result<HashMap<StreamId, Option<Progress>>, Status> {
        let (ids, mut all) = (Vec::from_iter(ids), HashMap::new());
        let calls =
            Vec::from_iter(ids.chunks(IDS_PER_CALL).map(|ids| async move { (ids, self.ask(ids).await) }));
        let replies = stream::iter(calls).buffer_unordered(MAX_CALLS_PER_SURVEY);
        let mut replies = pin!(replies.take_until(time::sleep(SURVEY_TIME)));
        while let Some((ids, reply)) = replies.next().await {
            let reply = reply?;
            all.extend(ids.iter().map(|id| (*id, reply.get(id).map(|(progress, _)| *progress))));
        }
        Ok(all)
    }

    /// Registers a compaction that changes nothing but the collection's version and its failure count.
    ///
    /// Fails if the version is no longer that of `collection`.
    pub(crate) async fn raise_version(&self, collection: Collection) -> Result<(), Status> {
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
pub(crate) fn describe(status: &Status) -> String {
    format!("{:?}: {:.200}", status.code(), status.message())
}

/// Parses `HOST:PORT`, optionally preceded by `http://`.
pub(crate) fn parse_address(address: &str) -> Result<Endpoint, ConfigError> {
    let authority = address.strip_prefix("http://").unwrap_or(address).trim_end_matches('/');
    let endpoint = Endpoint::from_shared(format!("http://{authority}")).ok();
    endpoint.filter(|endpoint| endpoint.uri().port().is_some() && !authority.contains(['/', '@'])).ok_or_else(
        || {
            ConfigError(
                "chroma_sysdb: expected the host and port of a gRPC service, such as sysdb:50051".to_owned(),
            )
        },
    )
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
