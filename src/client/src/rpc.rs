//! RPCs with deadlines and retries.

use std::error::Error as _;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBuilder};
use parking_lot::Mutex;
use stratalog::internal::{Cancellation, StatusCache};
use stratalog::{Error, ErrorKind, Result, SeqId, StreamId};
use stratalog_proto::idempotency::RequestId;
use stratalog_proto::v1::GetStatusResponse;
use stratalog_proto::v1::ingest_client::IngestClient;
use stratalog_proto::{INSTANCE_HEADER, INSTANCES_HEADER, LAST_APPEND_HEADER, epoch, status};
use stratalog_runtime::{Runtime, Writer, describe_failed_retry};
use tokio::time::{self, Instant};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, ConnectError, Request, Response, Status};

use crate::ClientOptions;

const INITIAL_BACKOFF: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// The number of instances to remember if they share the log. A load balancer can spread requests over them.
const MAX_INSTANCES: usize = 32;

/// Returns the endless sequence of delays between attempts.
pub(crate) fn backoff() -> impl Iterator<Item = Duration> {
    ExponentialBuilder::new()
        .with_min_delay(INITIAL_BACKOFF)
        // Jitter, which can double a delay, keeps rejected clients from returning together.
        .with_max_delay(MAX_BACKOFF / 2)
        .with_jitter()
        .without_max_times()
        .build()
}

/// The effect of an RPC, which determines how it is retried after a lost response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Writes nothing, so its outcome is never unknown.
    ReadOnly,
    /// Can safely be executed twice.
    Idempotent,
    /// Could undo later writes or report a different result if executed twice, so the service deduplicates it
    /// by request ID.
    NonIdempotent,
    /// Is also deduplicated, but changes no records or cursors, so later writes need not wait for it or fence it.
    Maintenance,
}

/// A connection to the service.
#[derive(Debug)]
pub(crate) struct RpcClient {
    pub(crate) runtime: Runtime,
    client: IngestClient<Channel>,
    authorization: Option<MetadataValue<Ascii>>,
    pub(crate) address: String,
    pub(crate) cache: Arc<StatusCache>,
    /// The last acknowledged record. A log that has lost any of this client's records has lost this one.
    pub(crate) last_append: Mutex<Option<(StreamId, SeqId)>>,
    /// The first response, which identifies the log.
    first_status: OnceLock<GetStatusResponse>,
    /// The service instances that may execute a request, newest first.
    instances: Mutex<Vec<String>>,
    writer: OnceLock<Arc<Writer>>,
    pub(crate) deadline: Duration,
}

impl RpcClient {
    /// Creates a client, which connects on its first request.
    pub(crate) fn new(address: &str, options: &ClientOptions) -> Result<Self> {
        let endpoint = options.endpoint(address)?;
        let authorization = options.authorization()?;
        // The tasks of one connection mostly run in sequence, so a second worker would only add wakeups.
        let runtime = Runtime::new("stratalog-client", 1)?;
        let client = IngestClient::new(runtime.run(async move { endpoint.connect_lazy() })?)
            .max_decoding_message_size(usize::MAX)
            .max_encoding_message_size(usize::MAX);
        Ok(RpcClient {
            runtime,
            client,
            authorization,
            address: address.to_owned(),
            cache: Arc::default(),
            last_append: Mutex::default(),
            first_status: OnceLock::new(),
            instances: Mutex::default(),
            writer: OnceLock::new(),
            deadline: options.deadline,
        })
    }

    /// Records the first response.
    pub(crate) fn identify(&self, status: GetStatusResponse) -> &GetStatusResponse {
        self.instances.lock().push(status.instance.clone());
        self.first_status.get_or_init(|| GetStatusResponse { cursors: Vec::new(), ..status })
    }

    /// Returns whether several processes share the log, which then has no order of SeqIds across collections.
    fn is_shared(&self) -> bool {
        self.first_status.get().is_some_and(|status| status.service.is_empty())
    }

    /// Records an acknowledged batch. A repeated one has its original position, which may precede the known one.
    pub(crate) fn record_append(&self, id: StreamId, last: SeqId, is_repeated: bool) {
        let mut known = self.last_append.lock();
        let is_older = |known: (StreamId, SeqId)| {
            if known.0 == id || !self.is_shared() { known.1 > last } else { is_repeated }
        };
        if !known.is_some_and(is_older) {
            *known = Some((id, last));
        }
    }

    fn request<T>(&self, message: T, timeout: Duration) -> Request<T> {
        let mut request = self.streaming_request(message);
        request.set_timeout(timeout);
        request
    }

    /// Builds a request without a timeout, for a streaming RPC.
    pub(crate) fn streaming_request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let instances = self.first_status.get().map(|_| self.instances.lock().join(","));
        let last_append = self.last_append.lock().map(|(id, seq_id)| format!("{id}:{seq_id}"));
        for (key, value) in [(INSTANCES_HEADER, instances), (LAST_APPEND_HEADER, last_append)] {
            if let Some(value) = value.and_then(|value| value.parse().ok()) {
                request.metadata_mut().insert(key, value);
            }
        }
        if let Some(authorization) = &self.authorization {
            request.metadata_mut().insert("authorization", authorization.clone());
        }
        request
    }

    /// Returns the writer for the service's log, which the first response has identified.
    pub(crate) fn writer(&self) -> &Arc<Writer> {
        let log_id = || self.first_status.get().map(|status| status.log_id.clone()).unwrap_or_default();
        self.writer.get_or_init(|| Writer::shared(log_id()))
    }

    pub(crate) fn client(&self) -> IngestClient<Channel> {
        self.client.clone()
    }

    /// Makes a unary RPC and blocks until it completes or the deadline expires.
    pub(crate) fn call<Req, Resp, F>(
        self: &Arc<Self>,
        effect: Effect,
        message: Req,
        call: impl Fn(IngestClient<Channel>, Request<Req>) -> F + Send + Sync + 'static,
    ) -> Result<Resp>
    where
        Req: Clone + Send + Sync + 'static,
        Resp: Send + 'static,
        F: Future<Output = Result<Response<Resp>, Status>> + Send,
    {
        let rpc = Arc::clone(self);
        let cancellation = Cancellation::current();
        self.runtime
            .request(&self.address, async move { rpc.retry(effect, &cancellation, message, call).await })
    }

    async fn retry<Req, Resp, F>(
        self: &Arc<Self>,
        effect: Effect,
        cancellation: &Cancellation,
        message: Req,
        call: impl Fn(IngestClient<Channel>, Request<Req>) -> F,
    ) -> Result<Resp>
    where
        Req: Clone,
        F: Future<Output = Result<Response<Resp>, Status>>,
    {
        let deadline = Instant::now() + self.deadline;
        let mut delays = backoff();
        let mut may_have_arrived = false;
        let mut id = matches!(effect, Effect::NonIdempotent | Effect::Maintenance).then(RequestId::random);
        // The instances that may have executed the call, as of the first attempt with an unknown outcome.
        let mut recipients = String::new();
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let mut request = self.request(message.clone(), remaining);
            let attempt =
                matches!(effect, Effect::Idempotent | Effect::NonIdempotent).then(|| self.writer().attempt());
            if let Some(attempt) = &attempt {
                epoch::insert(request.metadata_mut(), attempt.epoch());
                match cancellation.check() {
                    Ok(()) => {}
                    Err(_) if may_have_arrived => {
                        return Err(self.no_response(
                            effect,
                            &Status::cancelled("the call was cancelled"),
                            true,
                        ));
                    }
                    Err(error) => return Err(error),
                }
            }
            if let Some(id) = id {
                if !may_have_arrived {
                    let instances =
                        request.metadata().get(INSTANCES_HEADER).and_then(|names| names.to_str().ok());
                    instances.unwrap_or_default().clone_into(&mut recipients);
                }
                id.insert_into(request.metadata_mut(), may_have_arrived.then_some(&recipients));
            }
            let response = call(self.client(), request);
            let result = time::timeout(remaining, response).await.unwrap_or_else(|_| {
                Err(Status::deadline_exceeded(format!("no response within {:?}", self.deadline)))
            });
            if let Some(attempt) = attempt
                && !result.as_ref().is_err_and(may_still_commit)
            {
                attempt.settle();
            }
            let status = match result {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => status,
            };
            let error = status::from_status(&status);
            let is_unwritten = matches!(error, Some(Error::Unreachable { .. }));
            match error {
                _ if was_fenced(&status) => {}
                // The service cannot reach its database.
                Some(Error::Unreachable { .. } | Error::OutcomeUnknown { .. }) if id.is_none() => {}
                // The service would answer the same request ID with the same error.
                Some(Error::Unreachable { .. }) if !may_have_arrived => id = Some(RequestId::random()),
                // The log has failed, and the service is expected to restart or to be replaced.
                Some(error)
                    if matches!(error.kind(), ErrorKind::Reopen | ErrorKind::Stop) && id.is_none() => {}
                // The error describes only this attempt.
                Some(error)
                    if may_have_arrived && effect != Effect::ReadOnly && error.kind() == ErrorKind::Retry =>
                {
                    let reason = describe_failed_retry(error);
                    return Err(Error::OutcomeUnknown { address: self.address.clone(), reason });
                }
                Some(error) => return Err(error),
                None if self.accept_instance(&status) => delays = backoff(),
                // Once connected, a client waits for a bad certificate to be replaced.
                None if tls_advice(&status).is_some() && self.first_status.get().is_none() => {
                    let message =
                        format!("TLS handshake with {} failed: {}", self.address, describe(&status));
                    return Err(Error::Remote { kind: ErrorKind::InvalidArgument, message });
                }
                None if is_transport_error(&status) => {}
                None if id.is_some() && status.code() == Code::Aborted => {
                    return Err(self.no_response(effect, &status, true));
                }
                None if may_have_arrived => return Err(self.no_response(effect, &status, true)),
                None => return Err(self.rejection(&status)),
            }
            may_have_arrived |=
                !(is_unwritten || is_connect_error(&status) || was_refused(&status) || was_fenced(&status));
            let delay = delays.next().unwrap_or(MAX_BACKOFF);
            if Instant::now() + delay >= deadline {
                return Err(self.no_response(effect, &status, may_have_arrived));
            }
            time::sleep(delay).await;
            // On a loaded machine the sleep can overrun the deadline.
            if Instant::now() >= deadline {
                return Err(self.no_response(effect, &status, may_have_arrived));
            }
        }
    }

    /// Converts a status with which the service rejected a request.
    pub(crate) fn rejection(&self, status: &Status) -> Error {
        let message = match status.code() {
            Code::Unimplemented => format!(
                "{} does not implement stratalog.v1.Ingest; use stratalogd's `listen` address, not a port for \
                 Chroma, or upgrade the service",
                self.address
            ),
            _ => format!("{}: {}", self.address, status.message()),
        };
        Error::Remote { kind: ErrorKind::InvalidArgument, message }
    }

    /// If an unlisted instance has rejected a call, lists it and returns `true`. A retry need not back off.
    pub(crate) fn accept_instance(&self, status: &Status) -> bool {
        let Some(instance) = rejecting_instance(status) else { return false };
        let mut instances = self.instances.lock();
        if !instances.iter().any(|listed| listed == instance) {
            // This precedes the instance's first response, so no consumer can skip to the end of a restored log.
            self.cache.invalidate();
            instances.insert(0, instance.to_owned());
            instances.truncate(if self.is_shared() { MAX_INSTANCES } else { 1 });
        }
        true
    }

    fn no_response(&self, effect: Effect, status: &Status, may_have_arrived: bool) -> Error {
        let address = self.address.clone();
        let reason = describe(status);
        if may_have_arrived && effect != Effect::ReadOnly {
            Error::OutcomeUnknown { address, reason }
        } else {
            Error::Unreachable { address, reason }
        }
    }
}

/// Returns whether `status` indicates a broken or slow connection, or a service that is busy or stopping.
pub(crate) fn is_transport_error(status: &Status) -> bool {
    // Only a local status has a source. Tonic maps some HTTP/2 errors to codes such as `ResourceExhausted`.
    status.source().is_some()
        || matches!(
            status.code(),
            Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded | Code::Internal
        )
}

/// Returns whether the service did not execute the call but may accept a retry.
pub(crate) fn was_refused(status: &Status) -> bool {
    status::is_overloaded(status) || rejecting_instance(status).is_some()
}

/// Returns whether the service gave up on a write without executing it, as it does when its epoch is over.
fn was_fenced(status: &Status) -> bool {
    status.code() == Code::Cancelled && status::from_status(status).is_some()
}

/// Returns whether a write that ended with `status` may be on its way to the log.
fn may_still_commit(status: &Status) -> bool {
    match status::from_status(status) {
        Some(error) => matches!(error, Error::OutcomeUnknown { .. }),
        None => !is_connect_error(status) && !was_refused(status),
    }
}

/// Returns the service instance's ID if it rejected the call because the client has not listed it.
fn rejecting_instance(status: &Status) -> Option<&str> {
    status.metadata().get(INSTANCE_HEADER)?.to_str().ok()
}

/// Returns whether the request failed before a connection was established.
fn is_connect_error(status: &Status) -> bool {
    causes(status).any(|error| error.is::<ConnectError>())
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(status.source(), |&error| error.source())
}

/// Formats a status with its chain of causes.
pub(crate) fn describe(status: &Status) -> String {
    let mut message = status.message().to_owned();
    for error in causes(status) {
        let detail = error.to_string();
        if !message.contains(&detail) {
            message = format!("{message}: {detail}");
        }
    }
    match tls_advice(status) {
        Some(advice) => format!("{message}; {advice}"),
        None => message,
    }
}

/// Returns the remedy if either side has rejected a certificate, or only one side uses TLS.
fn tls_advice(status: &Status) -> Option<&'static str> {
    // Tonic does not expose the error type of rustls.
    const ADVICE: [(&str, &str); 8] = [
        ("InvalidContentType", "the service does not use TLS; connect with http://"),
        ("security properties do not meet", "the service requires TLS; connect with https://"),
        (
            "CaUsedAsEndEntity",
            "the service's certificate is marked as a CA; create it again, passing `-addext \
             basicConstraints=critical,CA:FALSE` to `openssl req`",
        ),
        ("not valid for name", "connect to a name in the certificate, or add this one to its subjectAltName"),
        ("certificate expired", "renew the service's certificate"),
        ("invalid peer certificate", "check that the root certificate signed the service's certificate"),
        ("alert: CertificateRequired", "the service requires a client certificate"),
        ("received fatal alert", "check the client certificate; the service logs why it was rejected"),
    ];
    let messages: Vec<_> = causes(status).map(ToString::to_string).collect();
    let matches = |text: &str| messages.iter().any(|message| message.contains(text));
    ADVICE.into_iter().find(|(text, _)| matches(text)).map(|(_, advice)| advice)
}
