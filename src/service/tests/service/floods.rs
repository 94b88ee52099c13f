//! Peers without a token can add neither metrics nor log messages without a bound.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Instant;

use axum::http::Request;
use bytes::Bytes;
use h2::Reason;
use h2::client::SendRequest;
use stratalog::ingest::OperationRecord;
use stratalog_service::chroma::log_service_client::LogServiceClient;
use stratalog_service::chroma::{
    PullLogsRequest, PurgeDirtyForCollectionRequest, PushLogsRequest, ScoutLogsRequest,
};
use tokio::net::TcpStream;
use tonic::{Code, Status};

use crate::chroma::Chroma;
use crate::hostile_input::methods;
use crate::support::*;

const HEALTH: &str = "/grpc.health.v1.Health/Check";
const EMPTY_MESSAGE: &[u8] = &[0; 5];
const REQUESTS: usize = 100;
/// A throttled message is logged ten times in each period of ten seconds.
const MESSAGES_PER_SECOND: u64 = 1;

async fn open(address: SocketAddr) -> SendRequest<Bytes> {
    let stream = TcpStream::connect(address).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let (sender, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    sender
}

async fn call(sender: &SendRequest<Bytes>, path: &str, header: (&str, &str), body: &'static [u8]) -> Code {
    let request = Request::post(format!("http://test{path}")).header(header.0, header.1).body(()).unwrap();
    let (response, mut stream) = sender.clone().ready().await.unwrap().send_request(request, false).unwrap();
    // Sending fails if the service has already responded.
    let _ = stream.send_data(body.into(), true);
    Status::from_header_map(response.await.unwrap().headers()).map_or(Code::Ok, |status| status.code())
}

/// Asserts that `text` was logged, but only as often as the throttle allows in the time since `start`.
#[track_caller]
fn assert_throttled(output: &Path, text: &str, start: Instant) {
    let count = fs::read_to_string(output).unwrap().matches(text).count() as u64;
    let limit = 10 + MESSAGES_PER_SECOND * start.elapsed().as_secs();
    assert!((1..=limit).contains(&count), "{text:?} was logged {count} times");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_known_methods_become_labels() {
    let tokens = temp_file("secret");
    let service = TestServer::with_config(|config| {
        enable_status(config);
        config.token_file = Some(tokens.path().to_owned());
        config.chroma_listen = Some(([127, 0, 0, 1], 0).into());
    })
    .await;
    let headers = [
        ("stratalog-epoch", "malformed"),
        ("stratalog-instances", "other"),
        ("stratalog-last-append", "malformed"),
        ("grpc-timeout", "malformed"),
        ("grpc-encoding", "invented"),
        ("authorization", "Bearer wrong"),
    ];
    let main = open(service.address).await;
    let chroma = open(service.chroma_address.unwrap()).await;
    for (n, header) in headers.into_iter().enumerate() {
        for sender in [&main, &chroma] {
            for path in [format!("/invented{n}"), format!("/chroma.LogService/Invented{n}")] {
                assert_eq!(call(sender, &path, header, EMPTY_MESSAGE).await, Code::Unimplemented);
            }
        }
        for path in methods() {
            assert_eq!(call(&main, &path, header, EMPTY_MESSAGE).await, Code::Unauthenticated);
        }
    }
    let metrics = current_metrics(service.status_address.unwrap());
    let mut labelled = metrics.lines().filter(|line| line.contains("method="));
    assert!(
        labelled.clone().count() > 0 && labelled.all(|line| line.contains("method=\"none\"")),
        "{metrics}"
    );
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_health_checks_are_not_failures_of_the_service() {
    let log = TestLog::new();
    let output = temp_file("");
    let tokens = temp_file("secret");
    let mut command = Daemon::command(&log);
    command.env("STRATALOG_TOKEN_FILE", tokens.path());
    let (daemon, address, status) = Daemon::spawn_logged(&mut command, output.path());
    let sender = open(address).await;
    let header = ("content-type", "application/grpc");
    for reason in [Reason::NO_ERROR, Reason::PROTOCOL_ERROR, Reason::INTERNAL_ERROR] {
        let request = Request::post(format!("http://test{HEALTH}")).body(()).unwrap();
        let (_response, mut stream) =
            sender.clone().ready().await.unwrap().send_request(request, false).unwrap();
        wait_for_metric(status, "active_requests", 1);
        stream.send_reset(reason);
        wait_for_metric(status, "active_requests", 0);
    }
    for body in [&[][..], &[0, 0], &[0, 0, 0, 0, 1, 0xff], &[0, 0, 0, 0, 3, 0x0a, 1, 0xff], &[0; 10]] {
        assert_eq!(call(&sender, HEALTH, header, body).await, Code::Internal);
    }
    // The alerting rules treat this code as a failure of the service.
    let metrics = current_metrics(status);
    assert!(!metrics.contains("code=\"Internal\""), "{metrics}");
    drop(sender);
    daemon.terminate();
    let output = fs::read_to_string(output.path()).unwrap();
    assert!(!output.contains("ERROR"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_reports_of_a_deletion_are_throttled() {
    let chroma = Chroma::start();
    let id = chroma.create();
    let output = temp_file("");
    let log = TestLog::new();
    let mut command = Daemon::command(&log);
    command.env("STRATALOG_CHROMA_SYSDB", chroma.address.to_string());
    let start = Instant::now();
    let (daemon, address, _) = Daemon::spawn_logged(&mut command, output.path());
    let mut client = LogServiceClient::new(channel(address));
    client.push_logs(PushLogsRequest { records: vec![record(1)], ..push_request(&id) }).await.unwrap();
    chroma.collections.lock().remove(&id);
    for _ in 0..REQUESTS {
        let report = PurgeDirtyForCollectionRequest { collection_ids: vec![id.clone()], topology_name: None };
        client.purge_dirty_for_collection(report).await.unwrap();
        // A use of the collection cancels the report.
        let scout = ScoutLogsRequest { collection_id: id.clone(), database_name: "default".into() };
        client.scout_logs(scout).await.unwrap();
    }
    daemon.terminate();
    assert_throttled(output.path(), "as deleted", start);
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_errors_are_throttled() {
    const TEXT: &str = "this text will be damaged";
    let log = TestLog::directory_only();
    let id = new_id();
    let output = temp_file("");
    let ingest = log.open();
    ingest.collection(parse_id(&id)).append(&[OperationRecord::delete(TEXT)]).unwrap();
    ingest.close().unwrap();
    let start = Instant::now();
    let (daemon, address, _) = Daemon::spawn_logged(&mut Daemon::command(&log), output.path());
    for entry in fs::read_dir(log.directory()).unwrap() {
        let path = entry.unwrap().path();
        let Ok(bytes) = fs::read(&path) else { continue };
        if let Some(offset) = bytes.windows(TEXT.len()).position(|window| window == TEXT.as_bytes()) {
            let file = fs::File::options().write(true).open(path).unwrap();
            file.write_all_at(b"?", offset as u64).unwrap();
        }
    }
    let mut client = LogServiceClient::new(channel(address));
    for _ in 0..REQUESTS {
        let pull = PullLogsRequest {
            collection_id: id.clone(),
            database_name: "default".into(),
            start_from_offset: 1,
            batch_size: 1,
            end_timestamp: i64::MAX,
        };
        assert_eq!(client.pull_logs(pull).await.unwrap_err().code(), Code::DataLoss);
    }
    daemon.terminate();
    assert_throttled(output.path(), "/chroma.LogService/PullLogs", start);
}
