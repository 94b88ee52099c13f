//! Each request is a span in the trace of its client.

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

use crate::running::{Running, new_id, run};

#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<Span>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let resources = request.into_inner().resource_spans.into_iter();
        let spans = resources.flat_map(|one| one.scope_spans).flat_map(|one| one.spans);
        self.0.lock().unwrap().extend(spans);
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

#[test]
fn a_request_is_a_span_in_the_trace_that_its_client_names() {
    run(async {
        let (collector, listener) = (Collector::default(), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let served = TraceServiceServer::new(collector.clone());
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_service(served)
                .serve_with_incoming(TcpListenerStream::new(listener)),
        );
        let mut service = Running::with(|config| config.trace_endpoint = Some(endpoint.into())).await;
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
        let refused = ScoutLogsRequest { collection_id: "none".into(), database_name: "default".into() };
        service.client.scout_logs(refused).await.unwrap_err();
        service.end().await;
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let spans = collector.0.lock().unwrap();
        let told: Vec<_> =
            spans.iter().map(|span| (hex(&span.trace_id), hex(&span.parent_span_id))).collect();
        assert_eq!(spans.len(), 4, "{spans:?}");
        assert!(spans.iter().all(|span| span.name == "chroma.LogService/ScoutLogs"), "{spans:?}");
        assert_eq!(told[..2], [w3c, chroma].map(|trace| (trace.to_owned(), parent.to_owned())));
        assert_eq!(told[2].1, "", "a trace of its own");
        let failed: Vec<_> =
            spans.iter().map(|span| span.status.as_ref().is_some_and(|status| status.code == 2)).collect();
        assert_eq!(failed, [false, false, false, true]);
    });
}
