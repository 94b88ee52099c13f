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
use stratalog_proto::status::with_backoff;
use tokio::sync::Semaphore;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;
use tracing::{error, info};

use crate::chroma::{Collection, CollectionIdsFilter, GetCollectionsRequest};
use crate::config::ConfigError;
use crate::markers::MAX_POSITION;

/// Shorter than the five seconds for which Chroma's clients wait by default.
const TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const IDS_PER_CALL: usize = 100;
/// A reply includes the schema and metadata of each collection.
const MAX_REPLY_BYTES: usize = 16 << 20;
const MAX_CALLS: usize = 16;
/// One long list must leave calls for the pushes.
const MAX_CALLS_PER_LIST: usize = 4;

/// What the system database knows about a collection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Progress {
    /// The offset of the last compacted record.
    pub(crate) position: LogOffset,
    /// The number of compactions that have failed since the last successful one.
    pub(crate) failures: u32,
}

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

    /// Returns the progress of those collections that are registered, even if they have been soft-deleted.
    ///
    /// The error tells Chroma's clients to retry.
    pub(crate) async fn ask(&self, ids: &[StreamId]) -> Result<HashMap<StreamId, Progress>, Status> {
        let calls: Vec<_> =
            ids.chunks(IDS_PER_CALL).map(|ids| tokio::time::timeout(TIMEOUT, self.call(ids))).collect();
        let (mut replies, mut all) =
            (stream::iter(calls).buffer_unordered(MAX_CALLS_PER_LIST), HashMap::new());
        while let Some(reply) = replies.next().await {
            let reply = reply.unwrap_or_else(|_| Err(format!("no reply within {TIMEOUT:?}")));
            all.extend(reply.map_err(|reason| self.fail(&reason))?);
            if !self.is_available.swap(true, Ordering::Relaxed) {
                info!("Chroma's system database is available again");
            }
        }
        Ok(all)
    }

    async fn call(&self, ids: &[StreamId]) -> Result<HashMap<StreamId, Progress>, String> {
        let permit = self.calls.acquire().await;
        let mut client = Grpc::new(self.channel.lock().clone()).max_decoding_message_size(MAX_REPLY_BYTES);
        client.ready().await.map_err(|error| error.to_string())?;
        let request = Request::new(GetCollectionsRequest {
            ids_filter: Some(CollectionIdsFilter { ids: ids.iter().map(ToString::to_string).collect() }),
            include_soft_deleted: Some(true),
        });
        let path = PathAndQuery::from_static("/chroma.SysDB/GetCollections");
        let reply = client.unary(request, path, ProstCodec::<_, Reply>::default()).await;
        drop(permit);
        if ids.len() > 1 && reply.as_ref().is_err_and(|status| status.code() == Code::OutOfRange) {
            // The reply is too large.
            let (first, second) = ids.split_at(ids.len() / 2);
            let first = Box::pin(self.call(first)).await?;
            return Ok(first.into_iter().chain(Box::pin(self.call(second)).await?).collect());
        }
        let reply = reply.map_err(|status| format!("{:?}: {:.200}", status.code(), status.message()))?;
        let mut all = HashMap::new();
        for Collection { id, log_position, compaction_failure_count } in reply.into_inner().0 {
            let id = id.parse().ok().filter(|id| ids.contains(id) && !all.contains_key(id));
            let id = id.ok_or("the reply has collections that were not requested")?;
            let position = u64::try_from(log_position).map(LogOffset).ok().filter(|at| *at <= MAX_POSITION);
            let position = position.ok_or_else(|| format!("collection {id} has position {log_position}"))?;
            all.insert(id, Progress { position, failures: compaction_failure_count.max(0).unsigned_abs() });
        }
        Ok(all)
    }

    fn fail(&self, reason: &str) -> Status {
        // The connection may lead to a machine that is gone, which TCP takes minutes to notice.
        *self.channel.lock() = self.endpoint.connect_lazy();
        let message = format!("cannot get positions from Chroma's system database at chroma_sysdb: {reason}");
        if self.is_available.swap(false, Ordering::Relaxed) {
            error!("{message}. Until it answers, nothing is purged, and unchecked collections reject pushes");
        }
        with_backoff(Status::unavailable(message), "unavailable")
    }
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
/// takes two bytes on the wire, but twenty times as much memory.
#[derive(Default)]
struct Reply(Vec<Collection>);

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
