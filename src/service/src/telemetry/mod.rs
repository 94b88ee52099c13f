//! Metrics, traces, and the read-only HTTP endpoints for monitoring.

mod consumers;
pub(crate) mod metrics;
mod stats;
#[cfg_attr(not(feature = "otlp"), path = "no_traces.rs")]
pub(crate) mod traces;

use std::sync::Arc;

use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{Html, IntoResponse};
use axum::routing::get;
use axum::{Router, extract};

pub(crate) use self::stats::ClusterStats;
use self::stats::StatsCollector;
use crate::auth::Credentials;
use crate::state::{Readiness, State};

/// Returns the routes of the HTTP listener.
pub(crate) fn router(state: Arc<State>, cluster: Arc<dyn ClusterStats>, credentials: Credentials) -> Router {
    Router::new()
        .route("/", get(|| async { Html(include_str!("page.html")) }))
        .route("/status.json", get(status_json))
        .route("/metrics", get(prometheus))
        .route("/healthz", get(|collector| probe(collector, Readiness::is_serving)))
        .route("/readyz", get(|collector| probe(collector, |readiness| readiness == Readiness::Ready)))
        .with_state(StatsCollector::new(state, cluster, credentials))
}

async fn status_json(collector: extract::State<StatsCollector>) -> impl IntoResponse {
    let body = serde_json::to_string(&collector.collect_with_sizes().await).unwrap_or_default();
    ([(CONTENT_TYPE, "application/json")], body)
}

async fn prometheus(collector: extract::State<StatsCollector>) -> impl IntoResponse {
    let body = collector.collect().await.render() + &collector.state.metrics.render();
    ([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], body)
}

async fn probe(
    collector: extract::State<StatsCollector>,
    passes: fn(Readiness) -> bool,
) -> impl IntoResponse {
    let readiness = *collector.state.readiness.lock();
    let code = if passes(readiness) { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (code, format!("{}\n", readiness.describe()))
}
