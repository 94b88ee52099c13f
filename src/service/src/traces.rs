//! Requests as spans, for a collector of OpenTelemetry.
//!
//! A span belongs to the trace that the client names: by `traceparent` (W3C), or as Chroma's clients do.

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

/// How long the collector may take for the last spans.
const LAST_SPANS: Duration = Duration::from_secs(1);

/// Sends spans from a thread of its own, many at a time. When it can't, they are dropped.
#[derive(Debug)]
pub(crate) struct Traces {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
}

/// A request that is being answered.
pub(crate) struct Begun {
    parent: Context,
    at: SystemTime,
}

impl Traces {
    pub(crate) fn to(endpoint: &SecretUrl) -> Result<Traces, ConfigError> {
        // The exporter would use plaintext for any unknown scheme, and ignores credentials and certificates.
        let url = endpoint.expose_secret();
        if url.contains('@') || !url.parse::<Uri>().is_ok_and(|uri| uri.scheme_str() == Some("http")) {
            return Err(ConfigError(format!(
                "trace_endpoint: expected one such as http://127.0.0.1:4317, found {endpoint:?}. TLS and credentials are \
                 not supported; export through a local collector"
            )));
        }
        for prefix in ["OTEL_EXPORTER_OTLP", "OTEL_EXPORTER_OTLP_TRACES"] {
            for setting in ["CERTIFICATE", "CLIENT_CERTIFICATE", "CLIENT_KEY"] {
                let name = format!("{prefix}_{setting}");
                if std::env::var_os(&name).is_some_and(|value| !value.is_empty()) {
                    return Err(ConfigError(format!(
                        "trace_endpoint: {name} is set, but traces cannot be exported over TLS; unset it and export \
                         through a local collector"
                    )));
                }
            }
        }
        let exporter = SpanExporter::builder().with_tonic().with_endpoint(url).build();
        let exporter = exporter.map_err(|error| ConfigError(format!("trace_endpoint: {error}")))?;
        let resource = Resource::builder().with_service_name("stratalogd").build();
        let provider =
            SdkTracerProvider::builder().with_batch_exporter(exporter).with_resource(resource).build();
        Ok(Traces { tracer: provider.tracer("stratalog"), provider })
    }

    pub(crate) fn begin(headers: &HeaderMap) -> Begun {
        let parent =
            named(headers).map_or_else(Context::new, |span| Context::new().with_remote_span_context(span));
        Begun { parent, at: SystemTime::now() }
    }

    pub(crate) fn answered(&self, path: &str, begun: &Begun, code: Code) {
        let name = path.trim_start_matches('/').to_owned();
        let (service, method) = name.split_once('/').unwrap_or((&name, ""));
        let attributes = vec![
            KeyValue::new("rpc.system", "grpc"),
            KeyValue::new("rpc.service", service.to_owned()),
            KeyValue::new("rpc.method", method.to_owned()),
            KeyValue::new("rpc.grpc.status_code", code as i64),
        ];
        let span = SpanBuilder::from_name(name).with_kind(SpanKind::Server).with_start_time(begun.at);
        let mut span = self.tracer.build_with_context(span.with_attributes(attributes), &begun.parent);
        if code != Code::Ok {
            span.set_status(Status::error(format!("{code:?}")));
        }
        span.end();
    }

    /// Sends what is left. Blocks, but not for long.
    pub(crate) fn end(&self) {
        let _ = self.provider.shutdown_with_timeout(LAST_SPANS);
    }
}

/// The span that the client says the request belongs to.
fn named(headers: &HeaderMap) -> Option<SpanContext> {
    let text = |name: &str| headers.get(name)?.to_str().ok();
    let (trace, span, flags) = match text("traceparent") {
        // 00-trace-span-flags; later versions may have more.
        Some(named) => {
            let mut parts = named.split('-').skip(1);
            (parts.next()?, parts.next()?, u8::from_str_radix(parts.next()?, 16).ok()?)
        }
        None => (text("chroma-traceid")?, text("chroma-spanid")?, 1),
    };
    let (trace, span) = (TraceId::from_hex(trace).ok()?, SpanId::from_hex(span).ok()?);
    let context = SpanContext::new(trace, span, TraceFlags::new(flags), true, TraceState::NONE);
    context.is_valid().then_some(context)
}
