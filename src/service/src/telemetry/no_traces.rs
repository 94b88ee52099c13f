//! Replaces the `traces` module in builds without the `otlp` feature.

use axum::http::HeaderMap;
use tonic::Code;

use crate::config::ConfigError;
use crate::secret::SecretUrl;

pub(crate) enum TraceExporter {}

pub(crate) struct PendingSpan;

impl TraceExporter {
    pub(crate) fn new(_: &SecretUrl) -> Result<TraceExporter, ConfigError> {
        let message = "trace_endpoint: stratalogd was built without the `otlp` feature; use a release binary, or \
                       build it with `--features otlp`";
        Err(ConfigError(message.to_owned()))
    }

    pub(crate) fn start_span(_: &HeaderMap) -> PendingSpan {
        PendingSpan
    }

    pub(crate) fn finish_span(&self, _: &str, _: &PendingSpan, _: Code) {
        match *self {}
    }

    pub(crate) fn shutdown(&self) {
        match *self {}
    }
}
