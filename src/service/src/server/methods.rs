//! The required role and limits of each gRPC method.

use std::collections::HashMap;
use std::sync::Arc;

use prost::Message as _;
use prost_types::{DescriptorProto, FileDescriptorSet};
use stratalog_proto::status::overloaded;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use crate::auth::Role;
use crate::config::Limits;
use crate::error::internal;
use crate::limits::{DecodeCost, Quota};

/// Health and reflection requests contain only a name.
const MAX_NAME_REQUEST_BYTES: u64 = 1 << 10;
/// The concurrency of each method whose memory use depends on the log, and so cannot be reserved in advance.
const MAX_CONCURRENT_SCANS: u64 = 4;

/// The methods of all services, by path.
pub(crate) struct Methods(HashMap<String, Arc<Method>>);

impl Methods {
    pub(super) fn new(limits: &Limits) -> Result<Self, prost::DecodeError> {
        let mut descriptors = FileDescriptorSet::decode(stratalog_proto::DESCRIPTORS)?;
        descriptors.merge(tonic_health::pb::FILE_DESCRIPTOR_SET)?;
        descriptors.merge(tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET)?;
        let mut types = HashMap::new();
        let mut methods = HashMap::new();
        for file in &descriptors.file {
            collect_types(&format!(".{}", file.package()), &file.message_type, &mut types);
        }
        for (file, service) in
            descriptors.file.iter().flat_map(|file| file.service.iter().map(move |service| (file, service)))
        {
            let name = format!("{}.{}", file.package(), service.name());
            let is_builtin = name.starts_with("grpc.");
            for method in &service.method {
                let role = Role::required_by(&name, method.name());
                let concurrency = match method.name() {
                    "Snapshot" => {
                        Concurrency::Reject(slots(limits.max_snapshots), "limits.max_snapshots is reached")
                    }
                    "GetStatus"
                    | "ListBacklogs"
                    | "ListCollections"
                    | "GetSizes"
                    | "GetAges"
                    | "GetAllCollectionInfoToCompact"
                    | "InspectDirtyLog"
                    | "ScrubLog" => Concurrency::Queue(slots(MAX_CONCURRENT_SCANS)),
                    _ => Concurrency::Unlimited,
                };
                let quota = match method.name() {
                    "PullLogs" | "Read" | "ReadMany" => Quota::ReadCalls,
                    "SubmitAll" => Quota::WriteStreams,
                    _ if method.server_streaming() => Quota::ReadStreams,
                    _ => Quota::OtherCalls,
                };
                let entry = Method {
                    role,
                    quota,
                    is_builtin,
                    streams_requests: method.client_streaming(),
                    streams_responses: method.server_streaming(),
                    may_pause: method.name() == "Subscribe",
                    max_request_bytes: if is_builtin {
                        MAX_NAME_REQUEST_BYTES
                    } else {
                        limits.max_message_bytes
                    },
                    decode_cost: DecodeCost::new(method.input_type(), &types),
                    concurrency,
                };
                methods.insert(format!("/{name}/{}", method.name()), Arc::new(entry));
            }
        }
        Ok(Methods(methods))
    }

    pub(super) fn get(&self, path: &str) -> Option<Arc<Method>> {
        self.0.get(path).cloned()
    }

    /// Returns `path` if it is that of a method. The result does not borrow from the request.
    pub(crate) fn known_path(&self, path: &str) -> Option<&str> {
        self.0.get_key_value(path).map(|(known, _)| known.as_str())
    }
}

pub(super) struct Method {
    /// The role that the method requires. Health checks have none, because they need no token.
    pub(super) role: Option<Role>,
    /// The source of each call's [`CALL_BYTES`](crate::limits::CALL_BYTES).
    pub(super) quota: Quota,
    /// Indicates whether tonic provides the handler.
    pub(super) is_builtin: bool,
    pub(super) streams_requests: bool,
    pub(super) streams_responses: bool,
    /// Indicates whether a client may stop reading responses for as long as there is enough memory.
    pub(super) may_pause: bool,
    pub(super) max_request_bytes: u64,
    pub(super) decode_cost: DecodeCost,
    concurrency: Concurrency,
}

/// A limit on the calls of one method across all connections.
enum Concurrency {
    Unlimited,
    /// Limits the running handlers. Additional calls wait.
    Queue(Arc<Semaphore>),
    /// Limits the open streams. Additional calls are rejected with the given reason.
    Reject(Arc<Semaphore>, &'static str),
}

impl Method {
    pub(super) async fn acquire_slot(&self) -> Result<Option<OwnedSemaphorePermit>, Status> {
        Ok(Some(match &self.concurrency {
            Concurrency::Unlimited => return Ok(None),
            Concurrency::Queue(slots) => slots.clone().acquire_owned().await.map_err(internal)?,
            Concurrency::Reject(slots, reason) => {
                slots.clone().try_acquire_owned().map_err(|_| overloaded(reason))?
            }
        }))
    }
}

fn slots(count: u64) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(count.min(Semaphore::MAX_PERMITS as u64) as usize))
}

/// Indexes message types, including nested ones, by their fully qualified names.
fn collect_types<'a>(
    scope: &str,
    messages: &'a [DescriptorProto],
    types: &mut HashMap<String, &'a DescriptorProto>,
) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        collect_types(&name, &message.nested_type, types);
        types.insert(name, message);
    }
}
