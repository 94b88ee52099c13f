//! Listening, serving and ending.

mod connections;
mod producers;

use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use stratalog::ingest::Ingest;
use stratalog::{LogOffset, StreamId};
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::time;
use tonic::server::NamedService as _;
use tonic::service::interceptor::InterceptedService;
use tonic::transport;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::access::Access;
use crate::advance;
use crate::chroma::log_service_server::LogServiceServer;
use crate::commits::Commits;
use crate::config::{Config, ConfigError};
use crate::ingest_service::instance::Instance;
use crate::ingest_service::{IngestService, snapshot};
use crate::log_service::Service;
use crate::markers::{self, Markers};
use crate::output::Output;
use crate::purger::Purger;
use crate::status::requests::{CountRequests, Requests};
use crate::status::{self, Status};
use crate::traces::Traces;
use crate::v1::ingest_server::IngestServer;
use stratalog_proto::DESCRIPTORS;

/// How often space is given back.
const PURGE_PAUSE: Duration = Duration::from_secs(10);
/// A connection that is silent for so long is asked whether it is still there.
const ASK_AFTER: Duration = Duration::from_secs(30);
/// And has to answer within this time.
const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// The largest piece of a message: large ones come in few.
const FRAME: u32 = 1 << 20;
/// Between two looks whether the backend takes records.
const HEALTH_PAUSE: Duration = Duration::from_secs(5);
/// How long requests that were taken may still run after the last one was taken.
const LAST_REQUESTS: Duration = Duration::from_secs(3);

use producers::IdleProducers;

type BoxError = Box<dyn std::error::Error + Send + Sync>;
type Stop = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A service that listens.
pub struct Server {
    ingest: Arc<dyn Ingest>,
    config: Config,
    access: Access,
    instance: Arc<Instance>,
    purger: Arc<Purger>,
    listener: TcpListener,
    address: SocketAddr,
    status: Option<TcpListener>,
    traces: Option<Traces>,
    router: transport::Server,
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Server {
    /// Begins to listen. Connections wait until [`run`](Server::run).
    ///
    /// # Errors
    /// If the address is in use, and if the configuration names files that are not there or not right.
    pub async fn bind(ingest: Arc<dyn Ingest>, config: Config) -> Result<Server, BoxError> {
        let access = Access::load(config.token_file.as_deref())?;
        let router = transport::Server::builder()
            .http2_keepalive_interval(Some(ASK_AFTER))
            .http2_keepalive_timeout(Some(ANSWER_WITHIN))
            .max_frame_size(FRAME)
            .max_concurrent_streams(config.limits.requests);
        let router = with_tls(router, &config)?;
        let keep_deleted = Some(config.purge.deleted_seconds).filter(|seconds| *seconds > 0);
        let keep = Duration::from_secs(config.purge.compacted_seconds);
        if config.backend.is_none() {
            snapshot::remove_old(&config.directory);
        }
        let purger = Purger::new(ingest.as_ref(), keep, keep_deleted.map(Duration::from_secs))?;
        let traces = config.trace_endpoint.as_ref().map(Traces::to).transpose()?;
        let instance = Arc::new(Instance::new(ingest.as_ref(), &config)?);
        let listener = bind("listen", config.listen).await?;
        let address = listener.local_addr()?;
        let status = match config.status_listen {
            Some(address) => Some(bind("status_listen", address).await?),
            None => None,
        };
        let purger = Arc::new(purger);
        Ok(Server { ingest, config, access, instance, purger, listener, address, status, traces, router })
    }

    /// Where it listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Where the status page is.
    #[must_use]
    pub fn status_address(&self) -> Option<SocketAddr> {
        self.status.as_ref()?.local_addr().ok()
    }

    /// Marks a collection as Chroma's, compacted up to `log_offset`. An empty collection continues after that offset; one
    /// that is already compacted further keeps its position.
    ///
    /// # Errors
    /// If the collection holds records and is not compacted up to `log_offset` (see [`advance`]), and the backend's errors.
    pub fn continue_collection(&self, id: StreamId, log_offset: LogOffset) -> Result<(), BoxError> {
        let ingest = self.ingest.as_ref();
        if log_offset > markers::compacted(ingest, id)? {
            if !ingest.log_offsets(id)?.is_empty() {
                let instructions = advance::instructions(id, log_offset);
                return Err(format!("it holds records before that position; {instructions}").into());
            }
            ingest.continue_log(id, log_offset.next())?;
        }
        Markers::read(ingest, id)?.claim(ingest)?;
        markers::set_compacted(ingest, id, ingest.seq_id_at(id, log_offset)?.unwrap_or_default())?;
        Ok(())
    }

    /// Serves until `stop` is ready. Then it says that it ends, takes requests for a moment longer, answers those that it
    /// has taken, and closes the backend.
    ///
    /// # Errors
    /// If it can't serve, if the backend stopped after a failure, and if it can't be closed cleanly.
    pub async fn run(self, stop: impl Future<Output = ()> + Send + 'static) -> Result<(), BoxError> {
        self.serve(Box::pin(stop)).await
    }

    /// Compiled once, whatever `stop` is. Boxed, so that this is so for the future too.
    fn serve(self, stop: Stop) -> Pin<Box<dyn Future<Output = Result<(), BoxError>> + Send>> {
        Box::pin(self.serve_until(stop))
    }

    async fn serve_until(self, stop: Stop) -> Result<(), BoxError> {
        let limit = usize::try_from(self.config.limits.message_bytes).unwrap_or(usize::MAX);
        let failed = Arc::new(Notify::new());
        let (end, ended) = watch::channel(false);
        let commits = Commits::of(self.ingest.as_ref())?;
        let requests = Requests::new(self.traces, self.config.output);
        if let Some(listener) = self.status {
            let status = Status::new(Arc::clone(&self.ingest), Arc::clone(&requests));
            tokio::spawn(status::serve(listener, status, ended.clone()));
        }
        let own = IngestService::new(
            Arc::clone(&self.ingest),
            &self.config,
            Arc::clone(&self.instance),
            commits,
            Arc::clone(&failed),
            Arc::clone(&requests),
            Arc::clone(&self.purger),
            ended,
        );
        let (ingest, purger) = (Arc::clone(&self.ingest), Arc::clone(&self.purger));
        let service = Service::new(
            ingest,
            self.config.limits.clone(),
            purger,
            Arc::clone(&failed),
            Arc::clone(&own.push_locks),
            self.config.output,
        );
        let service = LogServiceServer::new(service)
            .max_decoding_message_size(limit)
            .max_encoding_message_size(usize::MAX);
        let own =
            IngestServer::new(own).max_decoding_message_size(limit).max_encoding_message_size(usize::MAX);
        let (health, health_service) = tonic_health::server::health_reporter();
        health.set_serving::<LogServiceServer<Service>>().await;
        health.set_serving::<IngestServer<IngestService>>().await;
        let watching = (!self.ingest.answers_at_once()).then(|| {
            tokio::spawn(watch_backend(
                Arc::clone(&self.ingest),
                health.clone(),
                Arc::clone(&requests),
                self.config.output,
            ))
        });
        let reflection = tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .build_v1()?;
        let (access, instance) = (self.access, self.instance);
        let check = move |request| instance.admit(access.check(request)?);
        // Whether the service is well may be asked without a token.
        let router = self
            .router
            .layer(CountRequests(Arc::clone(&requests)))
            .add_service(InterceptedService::new(service, check.clone()))
            .add_service(InterceptedService::new(own, check.clone()))
            .add_service(InterceptedService::new(reflection, check))
            .add_service(health_service);

        let mut ended = end.subscribe();
        let connections =
            connections::accept(self.listener, self.config.limits.connections, Arc::clone(&requests));
        let serving = tokio::spawn(router.serve_with_incoming_shutdown(connections, async move {
            let _ = ended.wait_for(|ended| *ended).await;
        }));
        let purging =
            tokio::spawn(purge(Arc::clone(&self.ingest), Arc::clone(&self.purger), self.config.output));

        let has_failed = tokio::select! {
            () = stop => false,
            () = failed.notified() => true,
        };
        if let Some(watching) = watching {
            watching.abort();
        }
        say_health(&health, false).await;
        time::sleep(Duration::from_millis(self.config.drain_ms)).await;
        let _ = end.send(true);
        let served = time::timeout(LAST_REQUESTS, serving).await;
        purging.abort();
        let (is_here, ingest) = (self.ingest.answers_at_once(), self.ingest);
        let closing = tokio::task::spawn_blocking(move || ingest.close());
        // A backend elsewhere may be out of reach. What it has not acknowledged by then, nobody waits for any more.
        let longest = if is_here { Duration::MAX } else { LAST_REQUESTS };
        let closed = time::timeout(longest, closing).await.unwrap_or(Ok(Ok(())))?;
        if requests.traces.is_some() {
            tokio::task::spawn_blocking(move || requests.traces.as_ref().map(Traces::end)).await?;
        }
        if has_failed {
            let why = closed.map_or_else(|error| format!(": {error}"), |()| String::new());
            return Err(format!("the log failed; start again, it recovers{why}").into());
        }
        closed?;
        match served {
            // Some connection did not end in time; all that was acknowledged is in the log.
            Err(_late) => Ok(()),
            Ok(served) => Ok(served??),
        }
    }
}

/// Says in the service's health whether the backend takes records, for one that may be out of reach.
async fn watch_backend(
    ingest: Arc<dyn Ingest>,
    health: HealthReporter,
    requests: Arc<Requests>,
    output: Output,
) {
    let mut was_ready = true;
    loop {
        time::sleep(HEALTH_PAUSE).await;
        let asked = Arc::clone(&ingest);
        // It has a deadline of its own, which is longer than a failover takes: until then, requests wait.
        let found = match tokio::task::spawn_blocking(move || asked.check_ready()).await {
            Ok(found) => found.map_err(|error| error.to_string()),
            Err(defect) => Err(defect.to_string()),
        };
        requests.is_ready.store(found.is_ok(), Ordering::Relaxed);
        if was_ready != found.is_ok() {
            was_ready = found.is_ok();
            say_health(&health, was_ready).await;
            match found {
                Ok(()) => output.info("the backend takes records again"),
                Err(why) => output.error(&format!("the backend takes no records: {why}")),
            }
        }
    }
}

async fn say_health(health: &HealthReporter, is_well: bool) {
    let status = if is_well { ServingStatus::Serving } else { ServingStatus::NotServing };
    let services = [LogServiceServer::<Service>::NAME, IngestServer::<IngestService>::NAME, ""];
    for service in services {
        health.set_service_status(service, status).await;
    }
}

async fn bind(key: &str, address: SocketAddr) -> Result<TcpListener, ConfigError> {
    TcpListener::bind(address).await.map_err(|error| {
        ConfigError(format!("{key}: expected an address that is free, found {address}: {error}"))
    })
}

async fn purge(ingest: Arc<dyn Ingest>, purger: Arc<Purger>, output: Output) {
    let producers = Arc::new(Mutex::new(IdleProducers::default()));
    loop {
        time::sleep(PURGE_PAUSE).await;
        let (ingest, purger, producers) = (Arc::clone(&ingest), Arc::clone(&purger), Arc::clone(&producers));
        let work = move || {
            let mut failed = purger.run(ingest.as_ref());
            failed.extend(producers.lock().forget(ingest.as_ref()).err());
            failed
        };
        let failed = tokio::task::spawn_blocking(work).await;
        for error in failed.unwrap_or_default() {
            output.error(&format!("purge: {error}; it is tried again"));
        }
    }
}

#[cfg(feature = "tls")]
fn with_tls(server: transport::Server, config: &Config) -> Result<transport::Server, BoxError> {
    use tonic::transport::{Certificate, Identity, ServerTlsConfig};
    let Some(files) = &config.tls else { return Ok(server) };
    let read = |what: &str, file: &std::path::Path| {
        // The path is not quoted because it may be the key itself, given by mistake.
        std::fs::read(file)
            .map_err(|error| ConfigError(format!("failed to read the file in tls.{what}: {error}")))
    };
    let identity = Identity::from_pem(read("certificate", &files.certificate)?, read("key", &files.key)?);
    let mut tls = ServerTlsConfig::new().identity(identity).timeout(ANSWER_WITHIN);
    if let Some(roots) = &files.client_roots {
        tls = tls.client_ca_root(Certificate::from_pem(read("client_roots", roots)?));
    }
    let refused =
        |error| ConfigError(format!("tls: expected a certificate and its key in PEM form: {error}"));
    Ok(server.tls_config(tls).map_err(refused)?)
}

#[cfg(not(feature = "tls"))]
fn with_tls(server: transport::Server, config: &Config) -> Result<transport::Server, BoxError> {
    match &config.tls {
        None => Ok(server),
        Some(_) => {
            Err(ConfigError("tls: this program was built without it (feature `tls`)".to_owned()).into())
        }
    }
}
