//! Prometheus metrics, and the middleware that records them for each request.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use metrics::{counter, describe_counter, describe_histogram, histogram, with_local_recorder};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle, PrometheusRecorder};
use stratalog::Appended;
use tonic::{Code, Status};

use super::traces::TraceExporter;
use crate::messages::is_malformed;
use crate::server::methods::Methods;

/// The interval at which buffered histogram samples are moved to their buckets.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The label and span name of the requests that reach no method. Peers choose paths, so those never become one.
const NO_METHOD: &str = "none";

const CORRECTIONS: &str = "stratalog_position_corrections_total";
const FAILED_FENCES: &str = "stratalog_failed_fences_total";

/// The process-wide recorder, which receives the library's counters and histograms.
static GLOBAL: OnceLock<PrometheusHandle> = OnceLock::new();

/// Installs a global `metrics` recorder, so that `/metrics` includes the [library's](stratalog::telemetry)
/// counters and histograms. Call it before opening the log.
///
/// Returns `false`, and changes nothing, if the process already has a recorder.
pub fn install_metrics_recorder() -> bool {
    let recorder = new_recorder();
    let handle = recorder.handle();
    let is_installed = metrics::set_global_recorder(recorder).is_ok() && GLOBAL.set(handle).is_ok();
    if is_installed {
        stratalog::telemetry::register_metrics();
        describe_counter!("stratalog_dropped_messages_total", "Log messages that could not be written");
        counter!("stratalog_dropped_messages_total").increment(0);
    }
    is_installed
}

/// Creates a recorder whose buckets range from 0.1 ms to 52 s, and from 1 to 524,288 for other units.
pub(super) fn new_recorder() -> PrometheusRecorder {
    let buckets = |first: f64| (0..20).map(|power| first * 2f64.powi(power)).collect::<Vec<_>>();
    let builder = PrometheusBuilder::new().set_buckets(&buckets(1.0));
    let seconds = Matcher::Suffix("_seconds".to_owned());
    // The builder rejects only empty lists of buckets.
    builder
        .and_then(|builder| builder.set_buckets_for_metric(seconds, &buckets(1e-4)))
        .unwrap_or_default()
        .build_recorder()
}

/// The metrics of one server.
pub(crate) struct Metrics {
    recorder: PrometheusRecorder,
    pub(super) total_requests: AtomicU64,
    pub(super) failed_requests: AtomicU64,
    pub(super) appended_records: AtomicU64,
    pub(super) active_requests: Arc<AtomicU64>,
    pub(super) connections: Arc<AtomicU64>,
    pub(super) subscriptions: Arc<AtomicU64>,
    /// Counts the open streams, indexed by [`StreamKind`].
    streams: [Arc<AtomicU64>; 3],
}

/// A kind of long-lived streaming call.
#[derive(Debug, Clone, Copy)]
pub(crate) enum StreamKind {
    Submit,
    Subscribe,
    Watch,
}

impl Metrics {
    pub(crate) fn new() -> Self {
        let recorder = new_recorder();
        with_local_recorder(&recorder, || {
            describe_counter!("stratalog_requests_total", "Completed requests and streamed batches");
            describe_histogram!("stratalog_request_seconds", "Latency of requests and streamed batches");
            describe_counter!(FAILED_FENCES, "Fences that Chroma's system database did not register");
            counter!(FAILED_FENCES).increment(0);
            describe_counter!(CORRECTIONS, "Collections that were made to agree with Chroma's position");
            for kind in ["skipped", "rewound"] {
                counter!(CORRECTIONS, "kind" => kind).increment(0);
            }
        });
        Metrics {
            recorder,
            total_requests: AtomicU64::new(0),
            failed_requests: AtomicU64::new(0),
            appended_records: AtomicU64::new(0),
            active_requests: Arc::default(),
            connections: Arc::default(),
            subscriptions: Arc::default(),
            streams: Default::default(),
        }
    }

    pub(crate) fn track_request(&self) -> GaugeGuard {
        GaugeGuard::new(&self.active_requests, 1)
    }

    pub(crate) fn track_connection(&self) -> GaugeGuard {
        GaugeGuard::new(&self.connections, 1)
    }

    pub(crate) fn track_stream(&self, kind: StreamKind) -> GaugeGuard {
        GaugeGuard::new(&self.streams[kind as usize], 1)
    }

    pub(crate) fn track_subscriptions(&self, count: u64) -> GaugeGuard {
        GaugeGuard::new(&self.subscriptions, count)
    }

    pub(super) fn open_streams(&self) -> BTreeMap<&'static str, u64> {
        let counts = self.streams.iter().map(|count| count.load(Ordering::Relaxed));
        ["submit", "subscribe", "watch"].into_iter().zip(counts).collect()
    }

    pub(crate) fn record_request(&self, method: &str, code: Code, latency: Duration) {
        self.total_requests.fetch_add(1, Ordering::Relaxed);
        self.failed_requests.fetch_add((code != Code::Ok).into(), Ordering::Relaxed);
        with_local_recorder(&self.recorder, || {
            let labels = [("method", method.to_owned()), ("code", format!("{code:?}"))];
            counter!("stratalog_requests_total", &labels).increment(1);
            histogram!("stratalog_request_seconds", "method" => method.to_owned()).record(latency);
        });
    }

    pub(crate) fn record_append(&self, appended: &Appended) {
        if !appended.is_repeated {
            self.appended_records.fetch_add(appended.count.into(), Ordering::Relaxed);
        }
    }

    pub(crate) fn record_correction(&self, kind: &'static str) {
        with_local_recorder(&self.recorder, || counter!(CORRECTIONS, "kind" => kind).increment(1));
    }

    pub(crate) fn record_failed_fence(&self) {
        with_local_recorder(&self.recorder, || counter!(FAILED_FENCES).increment(1));
    }

    /// Renders all counters and histograms in the Prometheus text format.
    pub(super) fn render(&self) -> String {
        self.handles().map(|handle| handle.render()).collect()
    }

    /// Bounds the memory of histograms that are not being scraped. Never returns.
    pub(crate) async fn run_upkeep(&self) {
        loop {
            tokio::time::sleep(UPKEEP_INTERVAL).await;
            self.handles().for_each(|handle| handle.run_upkeep());
        }
    }

    fn handles(&self) -> impl Iterator<Item = PrometheusHandle> {
        GLOBAL.get().cloned().into_iter().chain([self.recorder.handle()])
    }
}

/// A contribution to a gauge, which is subtracted when the guard is dropped.
pub(crate) struct GaugeGuard {
    gauge: Arc<AtomicU64>,
    amount: u64,
}

impl GaugeGuard {
    fn new(gauge: &Arc<AtomicU64>, amount: u64) -> Self {
        gauge.fetch_add(amount, Ordering::Relaxed);
        GaugeGuard { gauge: Arc::clone(gauge), amount }
    }

    pub(crate) fn set(&mut self, amount: u64) {
        self.gauge.fetch_add(amount.wrapping_sub(self.amount), Ordering::Relaxed);
        self.amount = amount;
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.set(0);
    }
}

type Instruments = (Arc<Metrics>, Arc<Methods>, Option<Arc<TraceExporter>>);

/// Records metrics and a span for each request, and logs server-side failures.
pub(crate) async fn instrument(
    State((metrics, methods, traces)): State<Instruments>,
    request: Request,
    next: Next,
) -> Response {
    let start = Instant::now();
    let path = methods.known_path(request.uri().path());
    let span = traces.map(|traces| (traces, TraceExporter::start_span(request.headers())));
    let response = next.run(request).await;
    // A failed call has its status in the headers. A successful one sends it in the trailers.
    let status = Status::from_header_map(response.headers()).unwrap_or_else(|| Status::ok(""));
    // gRPC also uses `Internal` for malformed requests, with which any peer could raise an alert.
    let is_malformed = response.extensions().get().is_some_and(is_malformed);
    let code = if is_malformed { Code::InvalidArgument } else { status.code() };
    // A peer without a token must not add a series for each method either.
    let path =
        path.filter(|_| !matches!(code, Code::Unimplemented | Code::Unauthenticated)).unwrap_or(NO_METHOD);
    if matches!(code, Code::Internal | Code::DataLoss) {
        tracing::error!("{path}: {}", status.message());
    }
    metrics.record_request(path.rsplit('/').next().unwrap_or_default(), code, start.elapsed());
    if let Some((traces, span)) = span {
        traces.finish_span(path, &span, code);
    }
    response
}
