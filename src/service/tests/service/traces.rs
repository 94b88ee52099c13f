//! The export of traces. Run it with `cargo test -p stratalog-service --features otlp traces`.

use std::sync::{Arc, Mutex};

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::trace::v1::Span;
use stratalog_service::chroma::ScoutLogsRequest;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

use crate::support::*;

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
    let collector = Collector::default();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let trace_service = TraceServiceServer::new(collector.clone());
    tokio::spawn(
        tonic::transport::Server::builder()
            .add_service(trace_service)
            .serve_with_incoming(TcpListenerStream::new(listener)),
    );
    let mut service = TestServer::with_config(|config| config.trace_endpoint = Some(endpoint.into())).await;
    let w3c = "0af7651916cd43dd8448eb211c80319c";
    let chroma = "1bf7651916cd43dd8448eb211c80319c";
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
    let start = std::time::Instant::now();
    service.shutdown().await;
    // Shutdown waits for the export, but only for a second.
    assert!(collector.0.lock().unwrap().len() == 4 || start.elapsed().as_secs() >= 1);
    testkit::wait_until("the spans arrive", || collector.0.lock().unwrap().len() >= 4);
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
