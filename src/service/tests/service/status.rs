//! What an operator sees over HTTP.

use std::net::SocketAddr;

use stratalog::{LogOffset, SeqId};
use stratalog_service::v1::SubmitRequest;
use stratalog_service::v1::ingest_client::IngestClient;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::backend::is_postgres;
use crate::running::{Running, new_id, run};

async fn get(address: SocketAddr, path: &str) -> String {
    let mut connection = TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    connection.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    connection.read_to_string(&mut answer).await.unwrap();
    answer
}

#[test]
fn metrics_and_the_page_say_what_the_service_does() {
    run(async {
        let mut service =
            Running::with(|config| config.status_listen = Some(([127, 0, 0, 1], 0).into())).await;
        let (id, other) = (new_id(), new_id());
        service.push(&id, 3).await.unwrap();
        service.push(&other, 1).await.unwrap();
        service.push("no id", 1).await.unwrap_err();
        let first = service.ingest.seq_id_at(id.parse().unwrap(), LogOffset(1)).unwrap().unwrap();
        service.ingest.advance_cursor(id.parse().unwrap(), "indexer", first).unwrap();
        service.ingest.advance_cursor(id.parse().unwrap(), "a\"} 1\nb", SeqId(1)).unwrap();
        // Each batch of a stream counts.
        let mut client = IngestClient::connect(format!("http://{}", service.address)).await.unwrap();
        let batch =
            |collection: &str| SubmitRequest { collection: collection.to_owned(), ..Default::default() };
        let requests = tokio_stream::iter([batch(&id), batch("?no id"), batch(&id)]);
        let mut answers = client.submit_all(requests).await.unwrap().into_inner();
        while answers.message().await.unwrap().is_some() {}
        let status = service.status.unwrap();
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
        // What the dashboard asks for is there.
        let dashboard = include_str!("../../../../docs/deploy/grafana.json");
        let asked = dashboard.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
        for metric in asked.filter(|word| word.starts_with("stratalog_")) {
            assert!(metrics.contains(&format!("\n{metric}")), "expected {metric}, found {metrics}");
        }
        let figures = get(status, "/status.json").await;
        assert!(figures.contains(&id) && figures.contains("\"uncompacted_records\":4"), "{figures}");
        assert!(get(status, "/").await.contains("<title>stratalog</title>"));
        assert!(get(status, "/push").await.starts_with("HTTP/1.1 404"));
        service.end().await;
    });
}

#[test]
fn without_a_word_nothing_is_to_be_seen() {
    run(async {
        let service = Running::with(|_| ()).await;
        assert_eq!(service.status, None);
        service.end().await;
    });
}
