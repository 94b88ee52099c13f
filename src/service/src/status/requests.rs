//! Requests, streams and connections, counted.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Instant;

use axum::http::{Request, Response};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};
use stratalog_proto::status::is_volume_full;
use tonic::{Code, Status};
use tower_layer::Layer;
use tower_service::Service;

use super::figures::Figures;
use crate::output::Output;
use crate::traces::Traces;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Call {
    method: String,
    code: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Method {
    method: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Name {
    name: String,
}

/// Counts for as long as the service runs.
#[derive(Debug)]
pub(crate) struct Requests {
    answered: Family<Call, Counter>,
    seconds: Family<Method, Histogram, fn() -> Histogram>,
    all: AtomicU64,
    failed: AtomicU64,
    connections: Arc<AtomicI64>,
    streams: [Arc<AtomicI64>; 3],
    pub(crate) traces: Option<Traces>,
    output: Output,
    /// The backend took records when it was asked last.
    pub(crate) is_ready: AtomicBool,
}

/// Streams that a client holds open.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Stream {
    Submit,
    Subscribe,
    Watch,
}

const STREAMS: [&str; 3] = ["submit", "subscribe", "watch"];

/// One more, for as long as it is held.
#[derive(Debug)]
pub(crate) struct Counted(Arc<AtomicI64>);

impl Counted {
    fn one(of: &Arc<AtomicI64>) -> Self {
        of.fetch_add(1, Ordering::Relaxed);
        Counted(Arc::clone(of))
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Requests {
    pub(crate) fn new(traces: Option<Traces>, output: Output) -> Arc<Self> {
        let seconds = Family::new_with_constructor(
            (|| Histogram::new(exponential_buckets(1e-4, 2.0, 16))) as fn() -> _,
        );
        Arc::new(Requests {
            answered: Family::default(),
            seconds,
            all: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            connections: Arc::default(),
            streams: Default::default(),
            traces,
            output,
            is_ready: AtomicBool::new(true),
        })
    }

    pub(crate) fn connection(&self) -> Counted {
        Counted::one(&self.connections)
    }

    pub(crate) fn stream(&self, stream: Stream) -> Counted {
        let [submit, subscribe, watch] = &self.streams;
        Counted::one(match stream {
            Stream::Submit => submit,
            Stream::Subscribe => subscribe,
            Stream::Watch => watch,
        })
    }

    pub(super) fn counts(&self) -> (u64, u64) {
        (self.all.load(Ordering::Relaxed), self.failed.load(Ordering::Relaxed))
    }

    pub(super) fn connections(&self) -> i64 {
        self.connections.load(Ordering::Relaxed)
    }

    pub(super) fn streams(&self) -> BTreeMap<&'static str, i64> {
        STREAMS.into_iter().zip(self.streams.iter().map(|open| open.load(Ordering::Relaxed))).collect()
    }

    fn count(&self, path: &str, code: Code, begun: Instant) {
        // Any path may be asked for, without a token too. What is refused before it is looked up shares a name.
        let method = match code {
            Code::Unimplemented | Code::Unauthenticated => "none",
            _ => path.rsplit('/').next().unwrap_or_default(),
        };
        let seconds = begun.elapsed().as_secs_f64();
        self.seconds.get_or_create(&Method { method: method.to_owned() }).observe(seconds);
        self.answered(method, code);
    }

    /// A batch that came through a stream, as if it had come by itself.
    pub(crate) fn batch(&self, code: Code) {
        self.answered("Submit", code);
    }

    fn answered(&self, method: &str, code: Code) {
        self.all.fetch_add(1, Ordering::Relaxed);
        if code != Code::Ok {
            self.failed.fetch_add(1, Ordering::Relaxed);
        }
        self.answered.get_or_create(&Call { method: method.to_owned(), code: format!("{code:?}") }).inc();
    }

    /// In the text form of OpenMetrics.
    pub(super) fn metrics(&self, figures: &Figures) -> String {
        let mut registry = Registry::with_prefix("stratalog");
        let mut gauge = |name: &str, help: &str, value: i64| {
            let gauge: Gauge = Gauge::default();
            gauge.set(value);
            registry.register(name, help, gauge);
        };
        gauge("newest_seq_id", "The newest committed SeqId", figures.newest_seq_id as i64);
        gauge("connections", "Open connections", figures.connections);
        gauge("uncompacted_collections", "Collections to compact", figures.uncompacted_collections as i64);
        gauge("uncompacted_records", "Records to compact", figures.uncompacted_records as i64);
        gauge(
            "uncompacted_age_seconds",
            "How long the first record to compact has waited",
            figures.uncompacted_seconds as i64,
        );
        gauge("memory_bytes", "Memory of the process, mapped files included", figures.memory_bytes as i64);
        let named = |counts: &mut dyn Iterator<Item = (String, i64)>| {
            let family = Family::<Name, Gauge>::default();
            for (name, count) in counts {
                // The library writes them as they are, and clients choose the names of cursors.
                let name = name.replace('\\', r"\\").replace('"', r#"\""#).replace('\n', r"\n");
                family.get_or_create(&Name { name }).set(count);
            }
            family
        };
        let cursors = figures.cursors.iter().map(|(name, one)| (name.clone(), one.collections as i64));
        registry.register("cursors", "Cursors of each name", named(&mut { cursors }));
        let lags =
            figures.cursors.iter().filter_map(|(name, one)| Some((name.clone(), one.lag_records? as i64)));
        registry.register("cursor_lag_records", "Records that cursors have not passed", named(&mut { lags }));
        let streams = figures.streams.iter().map(|(name, count)| ((*name).to_owned(), *count));
        registry.register("streams", "Streams that clients hold open", named(&mut { streams }));
        let backend = figures.backend.iter().map(|(name, value)| (name.clone(), *value as i64));
        registry.register("backend", "What the backend says of itself", named(&mut { backend }));
        registry.register("requests", "Requests that were answered", self.answered.clone());
        registry.register_with_unit("request", "Time to an answer", Unit::Seconds, self.seconds.clone());
        let mut text = String::new();
        let _ = encode(&mut text, &registry);
        text
    }
}

/// Counts each request that passes.
#[derive(Debug, Clone)]
pub(crate) struct CountRequests(pub(crate) Arc<Requests>);

impl<S> Layer<S> for CountRequests {
    type Service = CountedService<S>;

    fn layer(&self, inner: S) -> Self::Service {
        CountedService { inner, requests: Arc::clone(&self.0) }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct CountedService<S> {
    inner: S,
    requests: Arc<Requests>,
}

impl<S, B, R> Service<Request<B>> for CountedService<S>
where
    S: Service<Request<B>, Response = Response<R>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let (begun, path) = (Instant::now(), request.uri().path().to_owned());
        let span = self.requests.traces.as_ref().map(|_| Traces::begin(request.headers()));
        let (answer, requests) = (self.inner.call(request), Arc::clone(&self.requests));
        Box::pin(async move {
            let answer = answer.await?;
            // An answer that begins with a status is a refusal.
            let status = Status::from_header_map(answer.headers());
            let code = status.as_ref().map_or(Code::Ok, Status::code);
            // A message that can't be read has the same code, and is no matter of the service.
            if let Some(status) = &status
                && (matches!(code, Code::Internal | Code::DataLoss) || is_volume_full(status))
                && !status.message().starts_with("failed to decode")
            {
                requests.output.error(&format!("{path}: {}", status.message()));
            }
            requests.count(&path, code, begun);
            if let Some((traces, span)) = requests.traces.as_ref().zip(span) {
                traces.answered(&path, &span, code);
            }
            Ok(answer)
        })
    }
}
