//! Metrics, traces, and the read-only HTTP endpoints `/`, `/status.json` and `/metrics`.

pub(crate) mod metrics;
mod stats;
pub(crate) mod traces;

use std::sync::Arc;

use axum::http::header::CONTENT_TYPE;
use axum::response::{Html, IntoResponse};
use axum::routing::get;
use axum::{Router, extract};

use self::stats::StatsCollector;
use crate::state::State;

/// Returns the routes of the HTTP listener.
pub(crate) fn router(state: Arc<State>) -> Router {
    Router::new()
        .route("/", get(|| async { Html(include_str!("page.html")) }))
        .route("/status.json", get(status_json))
        .route("/metrics", get(open_metrics))
        .with_state(StatsCollector::new(state))
}

async fn status_json(collector: extract::State<StatsCollector>) -> impl IntoResponse {
    let body = serde_json::to_string(&collector.collect().await).unwrap_or_default();
    ([(CONTENT_TYPE, "application/json")], body)
}

async fn open_metrics(collector: extract::State<StatsCollector>) -> impl IntoResponse {
    let body = collector.state.metrics.encode(&collector.collect().await);
    ([(CONTENT_TYPE, "application/openmetrics-text; version=1.0.0; charset=utf-8")], body)
}
