//! Prometheus metrics, and the middleware that records them for each request.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use axum::http::{Request, Response};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};
use stratalog_proto::status::is_volume_full;
use tonic::{Code, Status};
use tower_service::Service;

use super::stats::Stats;
use super::traces::TraceExporter;

type Labels<const N: usize> = [(&'static str, String); N];

pub(crate) struct Metrics {
    requests: Family<Labels<2>, Counter>,
    latency: Family<Labels<1>, Histogram>,
    pub(super) total_requests: Counter,
    pub(super) failed_requests: Counter,
    pub(super) connections: Gauge,
    /// Open streams, indexed by [`StreamKind`].
    streams: [Gauge; 3],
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
        Metrics {
            requests: Family::default(),
            latency: Family::new_with_constructor(|| Histogram::new(exponential_buckets(1e-4, 2.0, 16))),
            total_requests: Counter::default(),
            failed_requests: Counter::default(),
            connections: Gauge::default(),
            streams: Default::default(),
        }
    }

    pub(crate) fn track_connection(&self) -> GaugeGuard {
        GaugeGuard::new(&self.connections)
    }

    pub(crate) fn track_stream(&self, kind: StreamKind) -> GaugeGuard {
        GaugeGuard::new(&self.streams[kind as usize])
    }

    pub(super) fn open_streams(&self) -> BTreeMap<&'static str, i64> {
        ["submit", "subscribe", "watch"].into_iter().zip(self.streams.iter().map(Gauge::get)).collect()
    }

    pub(crate) fn count_request(&self, method: &str, code: Code) {
        self.total_requests.inc();
        if code != Code::Ok {
            self.failed_requests.inc();
        }
        self.requests.get_or_create(&[("method", method.to_owned()), ("code", format!("{code:?}"))]).inc();
    }

    fn record_response(&self, path: &str, code: Code, start: Instant) {
        // Requests rejected before routing can have any path, so they share one label to bound cardinality.
        let method = match code {
            Code::Unimplemented | Code::Unauthenticated => "none",
            _ => path.rsplit('/').next().unwrap_or_default(),
        };
        self.latency.get_or_create(&[("method", method.to_owned())]).observe(start.elapsed().as_secs_f64());
        self.count_request(method, code);
    }

    /// Encodes the request metrics and `stats` in the OpenMetrics text format.
    pub(super) fn encode(&self, stats: &Stats) -> String {
        let mut registry = Registry::with_prefix("stratalog");
        for (name, help, value) in [
            ("newest_seq_id", "Newest committed SeqId", stats.newest_seq_id),
            ("connections", "Open connections", stats.connections as u64),
            ("uncompacted_collections", "Collections awaiting compaction", stats.uncompacted_collections),
            ("uncompacted_records", "Records awaiting compaction", stats.uncompacted_records),
            ("uncompacted_age_seconds", "Age of oldest uncompacted record", stats.uncompacted_seconds as u64),
            ("memory_bytes", "Resident memory, including mapped files", stats.memory_bytes),
        ] {
            registry.register(name, help, ConstGauge::new(value as i64));
        }
        let cursors = stats.cursors.iter().map(|(name, cursor)| (name, cursor.collections as i64));
        registry.register("cursors", "Cursors, by name", gauges_by_name(cursors));
        let lags = stats.cursors.iter().filter_map(|(name, cursor)| Some((name, cursor.lag_records? as i64)));
        registry.register("cursor_lag_records", "Unconsumed records, by cursor name", gauges_by_name(lags));
        registry.register("streams", "Open streaming calls, by kind", gauges_by_name(stats.streams.clone()));
        let backend = stats.backend.iter().map(|(name, value)| (name, *value as i64));
        registry.register("backend", "Backend-specific statistics", gauges_by_name(backend));
        registry.register("requests", "Completed requests", self.requests.clone());
        registry.register_with_unit("request", "Request latency", Unit::Seconds, self.latency.clone());
        let mut text = String::new();
        let _ = prometheus_client::encoding::text::encode(&mut text, &registry);
        text
    }
}

fn gauges_by_name(values: impl IntoIterator<Item = (impl AsRef<str>, i64)>) -> Family<Labels<1>, Gauge> {
    let family = Family::<_, Gauge>::default();
    for (name, value) in values {
        // Cursor names come from clients, and `prometheus_client` does not escape label values.
        let name = name.as_ref().replace('\\', r"\\").replace('"', r#"\""#).replace('\n', r"\n");
        family.get_or_create(&[("name", name)]).set(value);
    }
    family
}

/// Increments a gauge when created and decrements it when dropped.
pub(crate) struct GaugeGuard(Gauge);

impl GaugeGuard {
    fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        GaugeGuard(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// Middleware that records metrics and a span for each request, and logs server-side failures.
#[derive(Clone)]
pub(crate) struct Instrumented<S> {
    pub(crate) inner: S,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) traces: Option<Arc<TraceExporter>>,
}

impl<S, B, R> Service<Request<B>> for Instrumented<S>
where
    S: Service<Request<B>, Response = Response<R>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let (start, path) = (Instant::now(), request.uri().path().to_owned());
        let span = self.traces.clone().map(|traces| (traces, TraceExporter::start_span(request.headers())));
        let (future, metrics) = (self.inner.call(request), Arc::clone(&self.metrics));
        Box::pin(async move {
            let response = future.await?;
            // A failed call has its status in the headers. A successful one sends it in the trailers.
            let status = Status::from_header_map(response.headers());
            let code = status.as_ref().map_or(Code::Ok, Status::code);
            // Tonic also uses `Internal` for malformed requests, which are the client's fault.
            if let Some(status) = &status
                && (matches!(code, Code::Internal | Code::DataLoss) || is_volume_full(status))
                && !status.message().starts_with("failed to decode")
            {
                tracing::error!("{path}: {}", status.message());
            }
            metrics.record_response(&path, code, start);
            if let Some((traces, span)) = span {
                traces.finish_span(&path, &span, code);
            }
            Ok(response)
        })
    }
}
