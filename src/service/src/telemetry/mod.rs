//! Metrics, traces, and the read-only HTTP endpoints `/`, `/status.json` and `/metrics`.

pub(crate) mod metrics;
mod stats;
pub(crate) mod traces;

use std::sync::Arc;

use axum::http::header::CONTENT_TYPE;
use axum::response::{Html, IntoResponse};
use axum::routing::get;
use axum::{Router, extract};
use tokio::net::TcpListener;

use self::stats::StatsCollector;
use crate::state::State;

/// Serves the HTTP endpoints until shutdown.
pub(crate) async fn serve(listener: TcpListener, state: Arc<State>) {
    let shutdown = state.shutdown.clone().cancelled_owned();
    let router = Router::new()
        .route("/", get(|| async { Html(include_str!("page.html")) }))
        .route("/status.json", get(status_json))
        .route("/metrics", get(open_metrics))
        .with_state(StatsCollector::new(state));
    let _ = axum::serve(listener, router).with_graceful_shutdown(shutdown).await;
}

async fn status_json(collector: extract::State<StatsCollector>) -> impl IntoResponse {
    let body = serde_json::to_string(&collector.collect().await).unwrap_or_default();
    ([(CONTENT_TYPE, "application/json")], body)
}

async fn open_metrics(collector: extract::State<StatsCollector>) -> impl IntoResponse {
    let body = collector.state.metrics.encode(&collector.collect().await);
    ([(CONTENT_TYPE, "application/openmetrics-text; version=1.0.0; charset=utf-8")], body)
}
