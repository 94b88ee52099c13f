//! Exports an OpenTelemetry span for each request.
//!
//! The parent span comes from the W3C `traceparent` header or from Chroma's trace headers.

use std::time::{Duration, SystemTime};

use axum::http::{HeaderMap, Uri};
use opentelemetry::trace::{
    Span as _, SpanBuilder, SpanContext, SpanId, SpanKind, Status, TraceContextExt as _, TraceFlags, TraceId,
    TraceState, Tracer as _, TracerProvider as _,
};
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};
use tonic::Code;

use crate::config::ConfigError;
use crate::secret::SecretUrl;

/// The timeout for flushing buffered spans at shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Exports spans in batches from a background thread. Spans that cannot be exported are dropped.
#[derive(Debug)]
pub(crate) struct TraceExporter {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
}

/// The parent and start time of an in-flight request.
pub(crate) struct PendingSpan {
    parent: Context,
    start_time: SystemTime,
}

impl TraceExporter {
    pub(crate) fn new(endpoint: &SecretUrl) -> Result<TraceExporter, ConfigError> {
        // The exporter would use plaintext for any unknown scheme, and ignores credentials and certificates.
        let url = endpoint.expose_secret();
        if url.contains('@') || !url.parse::<Uri>().is_ok_and(|uri| uri.scheme_str() == Some("http")) {
            return Err(ConfigError(format!(
                "trace_endpoint must be a URL such as http://127.0.0.1:4317, not {endpoint:?}. TLS and \
                 credentials are not supported; export through a local collector"
            )));
        }
        for prefix in ["OTEL_EXPORTER_OTLP", "OTEL_EXPORTER_OTLP_TRACES"] {
            for setting in ["CERTIFICATE", "CLIENT_CERTIFICATE", "CLIENT_KEY"] {
                let name = format!("{prefix}_{setting}");
                if std::env::var_os(&name).is_some_and(|value| !value.is_empty()) {
                    return Err(ConfigError(format!(
                        "trace_endpoint: {name} is set, but traces cannot be exported over TLS; unset it and \
                         export through a local collector"
                    )));
                }
            }
        }
        let exporter = SpanExporter::builder().with_tonic().with_endpoint(url).build();
        let exporter = exporter.map_err(|error| ConfigError(format!("trace_endpoint: {error}")))?;
        let resource = Resource::builder().with_service_name("stratalogd").build();
        let provider =
            SdkTracerProvider::builder().with_batch_exporter(exporter).with_resource(resource).build();
        Ok(TraceExporter { tracer: provider.tracer("stratalog"), provider })
    }

    pub(crate) fn start_span(headers: &HeaderMap) -> PendingSpan {
        let parent = parent_span(headers)
            .map_or_else(Context::new, |span| Context::new().with_remote_span_context(span));
        PendingSpan { parent, start_time: SystemTime::now() }
    }

    pub(crate) fn finish_span(&self, path: &str, pending: &PendingSpan, code: Code) {
        let name = path.trim_start_matches('/').to_owned();
        let (service, method) = name.split_once('/').unwrap_or((&name, ""));
        let attributes = vec![
            KeyValue::new("rpc.system", "grpc"),
            KeyValue::new("rpc.service", service.to_owned()),
            KeyValue::new("rpc.method", method.to_owned()),
            KeyValue::new("rpc.grpc.status_code", code as i64),
        ];
        let span =
            SpanBuilder::from_name(name).with_kind(SpanKind::Server).with_start_time(pending.start_time);
        let mut span = self.tracer.build_with_context(span.with_attributes(attributes), &pending.parent);
        if code != Code::Ok {
            span.set_status(Status::error(format!("{code:?}")));
        }
        span.end();
    }

    /// Flushes buffered spans, blocking for at most [`FLUSH_TIMEOUT`].
    pub(crate) fn shutdown(&self) {
        let _ = self.provider.shutdown_with_timeout(FLUSH_TIMEOUT);
    }
}

/// Extracts the caller's span from the request headers.
fn parent_span(headers: &HeaderMap) -> Option<SpanContext> {
    let header = |name: &str| headers.get(name)?.to_str().ok();
    let (trace, span, flags) = match header("traceparent") {
        // The format is `version-trace-span-flags`. Later versions may append fields.
        Some(value) => {
            let mut parts = value.split('-').skip(1);
            (parts.next()?, parts.next()?, u8::from_str_radix(parts.next()?, 16).ok()?)
        }
        None => (header("chroma-traceid")?, header("chroma-spanid")?, 1),
    };
    let trace = TraceId::from_hex(trace).ok()?;
    let span = SpanId::from_hex(span).ok()?;
    let context = SpanContext::new(trace, span, TraceFlags::new(flags), true, TraceState::NONE);
    context.is_valid().then_some(context)
}
