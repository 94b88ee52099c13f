//! The gRPC server's startup, background tasks and graceful shutdown.

mod connections;
mod producers;

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stratalog::ingest::Ingest;
use stratalog::{LogOffset, StreamId};
use tokio::net::TcpListener;
use tokio::{task, time};
use tonic::service::interceptor::InterceptedService;
use tonic::transport;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use tracing::{error, info};

use self::producers::IdleProducers;
use crate::auth::Authenticator;
use crate::chroma::log_service_server::{self, LogServiceServer};
use crate::config::{Config, ConfigError, Tls};
use crate::ingest_service::{IngestService, snapshot};
use crate::log_service::ChromaService;
use crate::markers::{self, Markers};
use crate::state::State;
use crate::telemetry::metrics::Instrumented;
use crate::telemetry::traces::TraceExporter;
use crate::v1::ingest_server::{self, IngestServer};
use crate::{advance, telemetry};

const PURGE_INTERVAL: Duration = Duration::from_secs(10);
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// The time allowed for in-flight requests to finish once the server stops accepting new ones.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);
/// Large HTTP/2 frames reduce the overhead of large batches.
const MAX_FRAME_BYTES: u32 = 1 << 20;

type BoxError = Box<dyn std::error::Error + Send + Sync>;
type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A gRPC server for one log. See the [crate documentation](crate) for an example.
pub struct Server {
    state: Arc<State>,
    authenticator: Authenticator,
    listener: TcpListener,
    address: SocketAddr,
    status_listener: Option<TcpListener>,
    traces: Option<Arc<TraceExporter>>,
    builder: transport::Server,
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Server {
    /// Binds the configured addresses. Connections are queued until [`run`](Server::run) is called.
    ///
    /// # Errors
    /// Fails if an address cannot be bound, a token or TLS file is invalid, or the backend is unavailable.
    pub async fn bind(ingest: Ingest, config: Config) -> Result<Server, BoxError> {
        let authenticator = Authenticator::load(config.token_file.as_deref())?;
        let mut builder = transport::Server::builder()
            .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
            .max_frame_size(MAX_FRAME_BYTES)
            .max_concurrent_streams(config.limits.max_concurrent_requests);
        if let Some(tls) = &config.tls {
            builder = with_tls(builder, tls)?;
        }
        if config.backend.is_none() {
            snapshot::remove_orphans(&config.directory);
        }
        let traces = config.trace_endpoint.as_ref().map(TraceExporter::new).transpose()?.map(Arc::new);
        let state = Arc::new(State::new(ingest, config)?);
        let listener = bind("listen", state.config.listen).await?;
        let address = listener.local_addr()?;
        let status_listener = match state.config.status_listen {
            Some(address) => Some(bind("status_listen", address).await?),
            None => None,
        };
        Ok(Server { state, authenticator, listener, address, status_listener, traces, builder })
    }

    /// Returns the address of the gRPC listener.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the address of the status page, if it is enabled.
    #[must_use]
    pub fn status_address(&self) -> Option<SocketAddr> {
        self.status_listener.as_ref()?.local_addr().ok()
    }

    /// Marks a collection as owned by Chroma and compacted up to `log_offset`.
    ///
    /// An empty collection continues after that offset. One that is compacted further keeps its position.
    ///
    /// # Errors
    /// Fails if the collection has records and is not compacted up to `log_offset`; use [`advance`] in that
    /// case. Backend errors are also returned.
    pub fn continue_collection(&self, id: StreamId, log_offset: LogOffset) -> Result<(), BoxError> {
        let ingest = &self.state.ingest;
        if log_offset > markers::compacted(ingest, id)? {
            if !ingest.log_offsets(id)?.is_empty() {
                let instructions = advance::instructions(id, log_offset);
                return Err(format!("the collection has records before that position; {instructions}").into());
            }
            ingest.continue_log(id, log_offset.next())?;
        }
        Markers::read(ingest, id)?.claim(ingest)?;
        markers::set_compacted(ingest, id, ingest.seq_id_at(id, log_offset)?.unwrap_or_default())?;
        Ok(())
    }

    /// Serves requests until `signal` completes, then shuts down gracefully.
    ///
    /// On shutdown, the server reports itself as not serving, keeps accepting requests for
    /// [`Config::drain_ms`], waits for in-flight requests, and closes the backend.
    ///
    /// # Errors
    /// Fails if the transport fails, the log stops accepting writes, or the log cannot be closed cleanly.
    pub async fn run(self, signal: impl Future<Output = ()> + Send + 'static) -> Result<(), BoxError> {
        self.serve_boxed(Box::pin(signal)).await
    }

    /// Erases both future types, so that the server is compiled once instead of in every calling crate.
    fn serve_boxed(self, signal: BoxFuture<()>) -> BoxFuture<Result<(), BoxError>> {
        Box::pin(self.serve(signal))
    }

    async fn serve(self, signal: BoxFuture<()>) -> Result<(), BoxError> {
        let Server { state, authenticator, traces, .. } = self;
        // The spawned tasks must also stop if this future is dropped.
        let _shutdown_guard = state.shutdown.clone().drop_guard();
        let limit = usize::try_from(state.config.limits.max_message_bytes).unwrap_or(usize::MAX);
        let chroma = LogServiceServer::new(ChromaService(state.clone())).max_decoding_message_size(limit);
        let ingest = IngestServer::new(IngestService::new(state.clone())).max_decoding_message_size(limit);
        let reflection = tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(stratalog_proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .build_v1()?;
        let (health, health_service) = tonic_health::server::health_reporter();
        set_health(&health, true).await;
        let interceptor = {
            let state = state.clone();
            move |request| state.instance.admit(authenticator.check(request)?)
        };
        let instrument = {
            let (metrics, traces) = (state.metrics.clone(), traces.clone());
            move |inner| Instrumented { inner, metrics: metrics.clone(), traces: traces.clone() }
        };
        let router = self
            .builder
            .layer(tower_layer::layer_fn(instrument))
            .add_service(InterceptedService::new(chroma, interceptor.clone()))
            .add_service(InterceptedService::new(ingest, interceptor.clone()))
            .add_service(InterceptedService::new(reflection, interceptor))
            // Health checks do not require a token.
            .add_service(health_service);

        let incoming =
            connections::accept(self.listener, state.config.limits.max_connections, state.metrics.clone());
        let shutdown = state.shutdown.clone().cancelled_owned();
        let grpc_task = tokio::spawn(router.serve_with_incoming_shutdown(incoming, shutdown));
        let purge_task = tokio::spawn(purge_periodically(state.clone()));
        if let Some(listener) = self.status_listener {
            tokio::spawn(telemetry::serve(listener, state.clone()));
        }
        let is_local = state.ingest.is_nonblocking();
        let log_failed = tokio::select! {
            () = signal => false,
            () = state.log_failed.notified() => true,
            never = monitor_backend(&state, &health), if !is_local => match never {},
        };

        set_health(&health, false).await;
        time::sleep(Duration::from_millis(state.config.drain_ms)).await;
        state.shutdown.cancel();
        // Abandoning slow connections is safe, because every acknowledged write is already in the log.
        let grpc_result = time::timeout(SHUTDOWN_TIMEOUT, grpc_task).await.unwrap_or(Ok(Ok(())));
        purge_task.abort();
        // A remote backend may be unreachable, and no client is waiting for its pending writes anymore.
        let close_timeout = if is_local { Duration::MAX } else { SHUTDOWN_TIMEOUT };
        let close_task = task::spawn_blocking(move || state.ingest.close());
        let close_result = time::timeout(close_timeout, close_task).await.unwrap_or(Ok(Ok(())))?;
        if let Some(traces) = traces {
            task::spawn_blocking(move || traces.shutdown()).await?;
        }
        if log_failed {
            let cause = close_result.err().map(|error| format!(": {error}")).unwrap_or_default();
            return Err(format!("the log failed; restart the service to recover{cause}").into());
        }
        close_result?;
        Ok(grpc_result??)
    }
}

/// Keeps the gRPC health status in sync with the availability of a remote backend.
async fn monitor_backend(state: &Arc<State>, health: &HealthReporter) -> std::convert::Infallible {
    loop {
        time::sleep(HEALTH_CHECK_INTERVAL).await;
        // The check's timeout outlasts a failover, during which requests wait instead of failing.
        let result = state.blocking(|state| Ok(state.ingest.check_ready()?)).await;
        let is_ready = result.is_ok();
        if state.backend_ready.swap(is_ready, Ordering::Relaxed) != is_ready {
            set_health(health, is_ready).await;
            match result {
                Ok(()) => info!("the backend is accepting writes again"),
                Err(error) => error!("the backend is not accepting writes: {error}"),
            }
        }
    }
}

async fn set_health(health: &HealthReporter, is_serving: bool) {
    let status = if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing };
    for service in [log_service_server::SERVICE_NAME, ingest_server::SERVICE_NAME, ""] {
        health.set_service_status(service, status).await;
    }
}

async fn bind(key: &str, address: SocketAddr) -> Result<TcpListener, ConfigError> {
    let result = TcpListener::bind(address).await;
    result.map_err(|error| ConfigError(format!("{key}: failed to bind {address}: {error}")))
}

async fn purge_periodically(state: Arc<State>) {
    let producers = Arc::new(Mutex::new(IdleProducers::default()));
    loop {
        time::sleep(PURGE_INTERVAL).await;
        let (state, producers) = (state.clone(), producers.clone());
        let task = task::spawn_blocking(move || {
            let mut errors = state.purger.run(&state.ingest);
            errors.extend(producers.lock().expire(&state.ingest, Instant::now()).err());
            errors
        });
        for error in task.await.unwrap_or_default() {
            error!("background purge failed and will be retried: {error}");
        }
    }
}

#[cfg(feature = "tls")]
fn with_tls(builder: transport::Server, files: &Tls) -> Result<transport::Server, ConfigError> {
    use tonic::transport::{Certificate, Identity, ServerTlsConfig};
    const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);
    // The error omits the path because it may be the private key itself, given by mistake.
    let read = |key, path| {
        std::fs::read(path).map_err(|error| ConfigError(format!("failed to read tls.{key}: {error}")))
    };
    let identity = Identity::from_pem(read("certificate", &files.certificate)?, read("key", &files.key)?);
    let mut tls = ServerTlsConfig::new().identity(identity).timeout(TLS_HANDSHAKE_TIMEOUT);
    if let Some(path) = &files.client_ca {
        tls = tls.client_ca_root(Certificate::from_pem(read("client_ca", path)?));
    }
    builder.tls_config(tls).map_err(|error| ConfigError(format!("tls: invalid certificate or key: {error}")))
}

#[cfg(not(feature = "tls"))]
fn with_tls(_: transport::Server, _: &Tls) -> Result<transport::Server, ConfigError> {
    Err(ConfigError("tls: stratalogd was built without the `tls` feature".to_owned()))
}
