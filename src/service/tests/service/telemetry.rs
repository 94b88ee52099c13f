//! Metrics, the status page and traces.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::trace::v1::Span;
use stratalog::{LogOffset, SeqId};
use stratalog_service::chroma::ScoutLogsRequest;
use stratalog_service::v1::SubmitRequest;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

use crate::support::*;

pub(crate) async fn get(address: SocketAddr, path: &str) -> String {
    let mut connection = TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    connection.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    connection.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_and_status_page_report_activity() {
    let mut service =
        TestServer::with_config(|config| config.status_listen = Some(([127, 0, 0, 1], 0).into())).await;
    let (id, other) = (new_id(), new_id());
    service.push(&id, 3).await.unwrap();
    service.push(&other, 1).await.unwrap();
    service.push("no id", 1).await.unwrap_err();
    let first = service.ingest.seq_id_at(id.parse().unwrap(), LogOffset(1)).unwrap().unwrap();
    service.ingest.advance_cursor(id.parse().unwrap(), "indexer", first).unwrap();
    service.ingest.advance_cursor(id.parse().unwrap(), "a\"} 1\nb", SeqId(1)).unwrap();
    // Each batch in a stream counts as a request.
    let mut client = service.ingest_client().await;
    let batch = |collection: &str| SubmitRequest { collection: collection.to_owned(), ..Default::default() };
    let requests = tokio_stream::iter([batch(&id), batch("?no id"), batch(&id)]);
    let mut responses = client.submit_all(requests).await.unwrap().into_inner();
    while responses.message().await.unwrap().is_some() {}
    let status = service.status_address.unwrap();
    let metrics = get(status, "/metrics").await;
    for line in [
        "stratalog_requests_total{method=\"Submit\",code=\"Ok\"} 2",
        "stratalog_requests_total{method=\"Submit\",code=\"InvalidArgument\"} 1",
        // PostgreSQL numbers each collection separately, and its cursors use no SeqIds.
        if is_postgres() { "stratalog_newest_seq_id 3" } else { "stratalog_newest_seq_id 8" },
        "stratalog_cursors{name=\"chroma\"} 2",
        r#"stratalog_cursors{name="a\"} 1\nb"} 1"#,
        "stratalog_cursor_lag_records{name=\"indexer\"} 2",
        "stratalog_requests_total{method=\"PushLogs\",code=\"Ok\"} 2",
        "stratalog_requests_total{method=\"PushLogs\",code=\"InvalidArgument\"} 1",
        "stratalog_request_seconds_count{method=\"PushLogs\"} 3",
        "stratalog_uncompacted_collections 2",
        "stratalog_uncompacted_records 4",
        "stratalog_streams{name=\"watch\"} 0",
    ] {
        assert!(metrics.contains(line), "expected {line:?}, found {metrics}");
    }
    assert!(metrics.trim_end().ends_with("# EOF"));
    // Every metric that the dashboard uses must exist.
    let dashboard = include_str!("../../../../docs/deploy/grafana.json");
    let words = dashboard.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
    for metric in words.filter(|word| word.starts_with("stratalog_")) {
        assert!(metrics.contains(&format!("\n{metric}")), "expected {metric}, found {metrics}");
    }
    let stats = get(status, "/status.json").await;
    assert!(stats.contains(&id) && stats.contains("\"uncompacted_records\":4"), "{stats}");
    assert!(get(status, "/").await.contains("<title>stratalog</title>"));
    assert!(get(status, "/push").await.starts_with("HTTP/1.1 404"));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_page_is_disabled_by_default() {
    let service = TestServer::start().await;
    assert_eq!(service.status_address, None);
    service.shutdown().await;
}

#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<Span>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let resources = request.into_inner().resource_spans.into_iter();
        let spans = resources.flat_map(|resource| resource.scope_spans).flat_map(|scope| scope.spans);
        self.0.lock().unwrap().extend(spans);
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn spans_join_callers_trace() {
    let (collector, listener) = (Collector::default(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let trace_service = TraceServiceServer::new(collector.clone());
    tokio::spawn(
        tonic::transport::Server::builder()
            .add_service(trace_service)
            .serve_with_incoming(TcpListenerStream::new(listener)),
    );
    let mut service = TestServer::with_config(|config| config.trace_endpoint = Some(endpoint.into())).await;
    let (w3c, chroma) = ("0af7651916cd43dd8448eb211c80319c", "1bf7651916cd43dd8448eb211c80319c");
    let parent = "b7ad6b7169203331";
    for headers in [
        vec![("traceparent", format!("00-{w3c}-{parent}-01"))],
        vec![("chroma-traceid", chroma.to_owned()), ("chroma-spanid", parent.to_owned())],
        vec![("traceparent", "nonsense".to_owned())],
    ] {
        let mut request =
            Request::new(ScoutLogsRequest { collection_id: new_id(), database_name: "default".into() });
        for (name, value) in headers {
            request.metadata_mut().insert(name, value.parse().unwrap());
        }
        service.client.scout_logs(request).await.unwrap();
    }
    let invalid = ScoutLogsRequest { collection_id: "none".into(), database_name: "default".into() };
    service.client.scout_logs(invalid).await.unwrap_err();
    service.shutdown().await;
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let spans = collector.0.lock().unwrap();
    let parents: Vec<_> = spans.iter().map(|span| (hex(&span.trace_id), hex(&span.parent_span_id))).collect();
    assert_eq!(spans.len(), 4, "{spans:?}");
    assert!(spans.iter().all(|span| span.name == "chroma.LogService/ScoutLogs"), "{spans:?}");
    assert_eq!(parents[..2], [w3c, chroma].map(|trace| (trace.to_owned(), parent.to_owned())));
    assert_eq!(parents[2].1, "", "an invalid header must start a new trace");
    let is_error: Vec<_> =
        spans.iter().map(|span| span.status.as_ref().is_some_and(|status| status.code == 2)).collect();
    assert_eq!(is_error, [false, false, false, true]);
}
