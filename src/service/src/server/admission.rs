//! Middleware that authorizes each gRPC call and applies the limits to it.

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::{self, Request};
use axum::http::HeaderValue;
use axum::http::header::AUTHORIZATION;
use axum::middleware::Next;
use axum::response::Response;
use stratalog::internal::Epoch;
use stratalog_proto::epoch::{self, EPOCH_HEADER};
use stratalog_proto::status::overloaded;
use stratalog_proto::{INSTANCE_HEADER, INSTANCES_HEADER, LAST_APPEND_HEADER};
use tokio::time;
use tonic::Status;
use tracing::warn;

use super::methods::{Method, Methods};
use super::peers::{CallGuard, Peer, Peers};
use super::request_body::RequestBody;
use super::response_body::ResponseBody;
use crate::auth::{Credentials, Role};
use crate::error::internal;
use crate::ingest_service::check_last_append;
use crate::limits::{Budget, CALL, CALL_BYTES, CallResources, Reservation};
use crate::state::{Readiness, State};
use crate::throttle::Throttle;

/// Health checks on anonymous connections must work when memory is short, so they are limited by number.
const MAX_ANONYMOUS_CALLS: usize = 8;
/// The time for a handler to start its response. Administrative calls can take any time and are exempt.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(600);

/// The middleware's state for one listener.
pub(super) struct Admission {
    state: Arc<State>,
    peers: Arc<Peers>,
    methods: Arc<Methods>,
    credentials: Credentials,
    warnings: Throttle,
}

pub(super) async fn handle(
    admission: extract::State<Arc<Admission>>,
    mut request: Request,
    next: Next,
) -> Response {
    let call = async {
        let call = Arc::new(admission.0.admit(&mut request)?);
        CALL.scope((deadline(&request), epoch(&request)?), call.run(request, next)).await
    };
    call.await.unwrap_or_else(Status::into_http)
}

fn epoch(request: &Request) -> Result<Option<Epoch>, Status> {
    let Some(value) = request.headers().get(EPOCH_HEADER) else { return Ok(None) };
    // The request could otherwise reach a restarted service, which has forgotten a directory's epochs.
    if !request.headers().contains_key(INSTANCES_HEADER) {
        return Err(Status::invalid_argument(format!(
            "{EPOCH_HEADER} requires the {INSTANCES_HEADER} header"
        )));
    }
    epoch::parse(value.as_bytes()).map(Some)
}

/// Rejects a request that is restricted to other instances.
fn check_instance(request: &Request, instance: &str) -> Result<(), Status> {
    let Some(header) = request.headers().get(INSTANCES_HEADER) else { return Ok(()) };
    if header.to_str().is_ok_and(|names| names.split(',').any(|name| name == instance)) {
        return Ok(());
    }
    let mut status = Status::unavailable(format!("{INSTANCES_HEADER} does not list this instance"));
    status.metadata_mut().insert(INSTANCE_HEADER, instance.parse().map_err(internal)?);
    Err(status)
}

/// Parses the `grpc-timeout` header, which tonic enforces but does not expose.
fn deadline(request: &Request) -> Option<Instant> {
    let mut timeout = request.headers().get("grpc-timeout")?.to_str().ok()?.chars();
    let unit = match timeout.next_back()? {
        'H' => Duration::from_secs(3600),
        'M' => Duration::from_secs(60),
        'S' => Duration::from_secs(1),
        'm' => Duration::from_millis(1),
        'u' => Duration::from_micros(1),
        'n' => Duration::from_nanos(1),
        _ => return None,
    };
    Instant::now().checked_add(unit.checked_mul(timeout.as_str().parse().ok()?)?)
}

impl Admission {
    pub(super) fn new(
        state: Arc<State>,
        peers: Arc<Peers>,
        methods: Arc<Methods>,
        credentials: Credentials,
    ) -> Arc<Self> {
        Arc::new(Admission { state, peers, methods, credentials, warnings: Throttle::default() })
    }

    /// Decides from the headers whether a call may proceed, and adds its [`Role`] to the extensions.
    fn admit(self: Arc<Self>, request: &mut Request) -> Result<Call, Status> {
        let peer: &Arc<Peer> = request.extensions().get().ok_or_else(|| internal("unknown connection"))?;
        let path = request.uri().path();
        let authorization = request.headers().get(AUTHORIZATION);
        let method = self.methods.get(path).ok_or_else(|| Status::unimplemented("unknown method"))?;
        let mut granted = None;
        if let Some(role) = method.role {
            let role = self.credentials.check(authorization, role).inspect_err(|status| {
                if let Some(suppressed) = self.warnings.admit() {
                    let reason = status.message();
                    warn!(peer = %peer.address, method = path, suppressed, "access denied: {reason}");
                }
            })?;
            granted = Some(role);
            self.peers.establish(peer)?;
            check_instance(request, &self.state.instance)?;
            // Even a read would be wrong, because this service does not see the other writer's records.
            if *self.state.readiness.lock() == Readiness::TakenOver {
                return Err(Status::unavailable(Readiness::TakenOver.describe()));
            }
        }
        let guard = peer.track_call();
        let overhead = if method.role.is_some() || peer.is_established() {
            self.state.budget.admit(method.quota, CALL_BYTES)?
        } else if peer.calls() > MAX_ANONYMOUS_CALLS {
            return Err(overloaded("this connection has too many health checks in progress"));
        } else {
            Reservation::default()
        };
        let resources = CallResources::new(overhead);
        let authorization = authorization.cloned();
        if let Some(role) = granted {
            request.extensions_mut().insert(role);
        }
        Ok(Call { method, resources, guard, authorization, admission: self })
    }
}

/// An admitted call, which lasts until its response has been sent or dropped.
pub(super) struct Call {
    pub(super) method: Arc<Method>,
    pub(super) resources: CallResources,
    pub(super) guard: CallGuard,
    authorization: Option<HeaderValue>,
    admission: Arc<Admission>,
}

impl Call {
    async fn run(self: Arc<Self>, request: Request, next: Next) -> Result<Response, Status> {
        let state = &self.admission.state;
        let gauge = state.metrics.track_request();
        if let Some(value) = request.headers().get(LAST_APPEND_HEADER) {
            check_last_append(state, request.uri().path(), value.to_str().unwrap_or_default()).await?;
        }
        let request = RequestBody::limit(request, Arc::clone(&self)).await?;
        self.resources.set_slot(self.method.acquire_slot().await?);
        let timeout = if self.method.role == Some(Role::Admin) { Duration::MAX } else { HANDLER_TIMEOUT };
        let response = time::timeout(timeout, self.resources.clone().scope(next.run(request))).await;
        let response = response.map_err(|_| Status::deadline_exceeded("timed out waiting for the log"))?;
        Ok(ResponseBody::limit(response, self, gauge))
    }

    pub(super) fn budget(&self) -> &Budget {
        &self.admission.state.budget
    }

    /// Completes when the call's token is revoked.
    pub(super) async fn revoked(&self) -> Status {
        let Some(role) = self.method.role else { return pending().await };
        self.admission.credentials.revoked(self.authorization.as_ref(), role).await
    }
}
