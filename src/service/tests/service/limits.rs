//! Abusive clients cannot exhaust memory, connections or disk space, or lock other clients out.

use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use prost::Message;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use stratalog::ingest::{Ingest, IngestOptions, OperationRecord};
use stratalog::storage::MemoryStorage;
use stratalog::{Error, LogOffset, StreamId};
use stratalog_client::ClientOptions;
use stratalog_proto::status::is_overloaded;
use stratalog_service::{Config, chroma, v1};
use testkit::{TIMEOUT, wrapped};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::{JoinHandle, JoinSet, spawn_blocking};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::support::*;

const MIB: usize = 1 << 20;
const TOKEN: &str = "secret";
const LARGE: StreamId = StreamId::from_u128(1);
const HEALTH: &str = "grpc.health.v1.Health/Check";
const PUSH: &str = "chroma.LogService/PushLogs";
const PULL: &str = "chroma.LogService/PullLogs";
const SUBMIT: &str = "stratalog.v1.Ingest/Submit";
const SNAPSHOT: &str = "stratalog.v1.Ingest/Snapshot";

/// An HTTP/2 client that answers pings but never reads a response body.
struct RawClient {
    sender: SendRequest<Bytes>,
    connection: JoinHandle<Result<(), h2::Error>>,
    unfinished: Vec<h2::SendStream<Bytes>>,
    unread: Vec<h2::RecvStream>,
}

impl RawClient {
    async fn connect(address: SocketAddr) -> Self {
        let (sender, connection) =
            h2::client::handshake(TcpStream::connect(address).await.unwrap()).await.unwrap();
        RawClient { sender, connection: tokio::spawn(connection), unfinished: Vec::new(), unread: Vec::new() }
    }

    /// Sends `message` as the start of a message of `len` bytes.
    async fn send(&mut self, method: &str, message: Bytes, len: usize) -> Result<ResponseFuture, Status> {
        let mut request = axum::http::Request::post(format!("http://test/{method}"));
        if method != HEALTH {
            request = request.header("authorization", format!("Bearer {TOKEN}"));
        }
        let (response, mut body) =
            self.sender.clone().ready().await?.send_request(request.body(()).unwrap(), false)?;
        let is_complete = message.len() == len;
        // Sending fails if the service has already responded.
        let _ = body.send_data([&[0], &(len as u32).to_be_bytes()[..]].concat().into(), false);
        let _ = body.send_data(message, is_complete);
        self.unfinished.push(body);
        Ok(response)
    }

    async fn headers(&mut self, response: ResponseFuture) -> Result<(), Status> {
        let (head, body) = timeout(3 * TIMEOUT, response).await.unwrap()?.into_parts();
        self.unread.push(body);
        Status::from_header_map(&head.headers).map_or(Ok(()), Err)
    }

    async fn call(&mut self, method: &str, message: impl Into<Bytes>) -> Result<(), Status> {
        let message = message.into();
        let response = self.send(method, message.clone(), message.len()).await?;
        self.headers(response).await
    }

    /// Makes a call on a new connection, which is opened again if a connection flood displaces it.
    async fn call_once(address: SocketAddr, method: &str, message: Bytes) -> (Self, Result<(), Status>) {
        loop {
            let mut client = RawClient::connect(address).await;
            match client.call(method, message.clone()).await {
                Err(status) if std::error::Error::source(&status).is_some() => {}
                result => return (client, result),
            }
        }
    }

    /// Starts a call, and returns once a single-threaded service has run it as far as it can.
    async fn start(&mut self, method: &str, message: Bytes, len: usize) -> ResponseFuture {
        let response = self.send(method, message, len).await.unwrap();
        for _ in 0..2 {
            self.call(HEALTH, Bytes::new()).await.unwrap();
        }
        response
    }

    async fn wait_until_closed(mut self) {
        let _ = timeout(TIMEOUT, &mut self.connection).await.unwrap();
    }
}

/// Opens connections that send one byte.
async fn flood(address: SocketAddr, count: usize) -> Vec<TcpStream> {
    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    let mut streams = Vec::new();
    for _ in 0..count {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let _ = stream.write_all(b"P").await;
        streams.push(stream);
    }
    streams
}

fn document(bytes: usize) -> OperationRecord {
    OperationRecord::add("a").document("x".repeat(bytes))
}

/// Writes `mib` MiB, and returns an encoded request that pulls them.
fn fill(ingest: &Ingest, mib: usize) -> Bytes {
    for _ in 0..mib {
        ingest.submit_embeddings(LARGE, &vec![document(MIB / 16); 16]).unwrap();
    }
    let request = chroma::PullLogsRequest {
        collection_id: LARGE.to_string(),
        start_from_offset: 1,
        batch_size: 16 * mib as i32,
        database_name: "default".into(),
        ..Default::default()
    };
    request.encode_to_vec().into()
}

fn push_of(bytes: usize) -> chroma::PushLogsRequest {
    let vector = chroma::Vector { dimension: bytes as i32 / 4, vector: vec![0; bytes].into(), encoding: 0 };
    let records = vec![chroma::OperationRecord { vector: Some(vector), ..record(0) }];
    chroma::PushLogsRequest { records, ..push_request(&new_id()) }
}

#[track_caller]
fn assert_retryable(status: &Status) {
    assert!(is_overloaded(status) && status.metadata().contains_key("backoff-reason"), "{status:?}");
}

/// Encodes `contents` in nested length-delimited fields with the given numbers.
fn nest(path: &[u32], contents: Vec<u8>) -> Vec<u8> {
    path.iter().rfold(contents, |contents, number| {
        let mut message = Vec::new();
        prost::encoding::bytes::encode(*number, &contents, &mut message);
        message
    })
}

fn snapshot_count(log: &TestLog) -> usize {
    let names = log.directory().read_dir().unwrap().map(|entry| entry.unwrap().file_name());
    names.filter(|name| name.to_string_lossy().starts_with("stratalog-snapshot-")).count()
}

fn small_budget(client_timeout_seconds: u64) -> impl FnOnce(&mut Config) {
    move |config| {
        config.limits.max_memory_bytes = 18 << 20;
        config.limits.max_message_bytes = 3 << 20;
        config.limits.client_timeout_seconds = client_timeout_seconds;
        config.status_listen = Some(config.listen);
    }
}

async fn check_health(address: SocketAddr) {
    HealthClient::new(channel(address)).check(HealthCheckRequest::default()).await.unwrap();
}

#[cfg(target_os = "linux")]
testkit::sampled_tests!(abusive_clients_stay_within_budget, sample = 4, exhaustive = 1);

/// Runs all abusive clients at once, with the budget and the sizes divided by `divisor`.
#[cfg(target_os = "linux")]
#[tokio::main]
async fn abusive_clients_stay_within_budget(divisor: usize) {
    let log = TestLog::new();
    let tokens = temp_file(TOKEN);
    let unit = MIB / divisor;
    let (daemon, address) = Daemon::spawn(
        Daemon::command(&log)
            .env("STRATALOG_TOKEN_FILE", tokens.path())
            .env("STRATALOG_LIMITS__MAX_MEMORY_BYTES", (256 * unit).to_string())
            .env("STRATALOG_LIMITS__MAX_MESSAGE_BYTES", (40 * unit).to_string())
            .stderr(Stdio::null()),
    );
    let status_file = format!("/proc/{}/status", daemon.0.id());
    let watched_log = log.clone();
    let monitor = std::thread::spawn(move || {
        let mut memory = 0;
        let mut snapshots = 0;
        while let Ok(status) = std::fs::read_to_string(&status_file)
            && let Some((_, rest)) = status.split_once("RssAnon:")
        {
            memory = memory.max(rest.split_whitespace().next().unwrap().parse::<usize>().unwrap() << 10);
            snapshots = snapshots.max(if is_postgres() { 0 } else { snapshot_count(&watched_log) });
            std::thread::sleep(Duration::from_millis(5));
        }
        (memory, snapshots)
    });
    let connect = move || {
        ClientOptions::new().token(TOKEN).deadline(3 * TIMEOUT).connect(&format!("http://{address}")).unwrap()
    };
    let pull = fill(&connect(), 30 / divisor);
    // Among the other abusers, this push may be rejected before it is read.
    let empty_records = Bytes::from([0x12, 0].repeat(39 * unit / 2));
    let (_, result) = RawClient::call_once(address, PUSH, empty_records.clone()).await;
    assert_rejected(result, Code::ResourceExhausted, "use smaller batches");

    let silent = tokio::spawn(flood(address, 4_096 / divisor));
    let mut abusers = JoinSet::new();
    let send_unfinished = move |method| async move {
        let (mut client, _) = RawClient::call_once(address, method, Bytes::new()).await;
        for message in vec![Bytes::from(vec![0; 4 * unit - 1]); 256] {
            let _ = client.send(method, message, 4 * unit).await;
        }
        client
    };
    abusers.spawn(send_unfinished(HEALTH));
    // These pulls take the memory for reads in turn, each until its connection is closed.
    for message in vec![pull; 80] {
        abusers.spawn(async move {
            let (mut client, _) = RawClient::call_once(address, PULL, Bytes::new()).await;
            let _ = client.send(PULL, message.clone(), message.len()).await;
            client
        });
    }
    for (method, message, count) in [(PUSH, empty_records, 1), (SNAPSHOT, Bytes::new(), 20)] {
        for message in vec![message; count] {
            abusers.spawn(async move { RawClient::call_once(address, method, message).await.0 });
        }
    }
    let mut producers = JoinSet::new();
    for _ in 0..5 {
        producers.spawn_blocking(move || {
            let client = connect();
            let id = stratalog::StreamId::named(&new_id());
            let submit = |_| client.collection(id).submit(&[document(1)]).unwrap();
            for (pending, offset) in
                (0..2_000 / divisor / divisor).map(submit).collect::<Vec<_>>().into_iter().zip(1..)
            {
                assert_eq!(pending.wait().unwrap().first_log_offset, LogOffset(offset));
            }
        });
    }
    let ordinary_client = move || {
        let client = connect();
        let id = stratalog::StreamId::named(&new_id());
        for batch in 0..10 {
            client.submit_embeddings(id, &vec![document(2_048); 100]).unwrap();
            // Under memory pressure, a read may return fewer records than requested.
            let mut next = LogOffset(1 + 100 * batch);
            while next.0 <= 100 * (batch + 1) {
                next = client
                    .collection(id)
                    .read_page(next, 1_000, 1 << 20)
                    .unwrap()
                    .last()
                    .unwrap()
                    .log_offset
                    .next();
            }
            assert_eq!(next, LogOffset(101 + 100 * batch));
        }
    };
    spawn_blocking(ordinary_client).await.unwrap();
    let _connections = (silent.await.unwrap(), abusers.join_all().await, producers.join_all().await);
    let _writer = send_unfinished(PUSH).await;
    spawn_blocking(ordinary_client).await.unwrap();
    check_health(address).await;

    drop(daemon);
    let (memory, snapshots) = monitor.join().unwrap();
    println!("peak anonymous memory: {} MiB; snapshots: {snapshots}", memory / MIB);
    assert!((1..512 * unit).contains(&memory) && snapshots <= 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_that_expand_when_decoded_are_rejected() {
    let service = TestServer::with_config(small_budget(3_600)).await;
    let mut client = RawClient::connect(service.address).await;
    let empty = |number| nest(&[number], Vec::new()).repeat(MIB / 4);
    for (method, message) in [
        (PUSH, empty(2)),                                // Records
        (PUSH, nest(&[4], empty(2))),                    // A condition's IDs
        (PUSH, nest(&[2, 3], empty(1))),                 // Metadata entries
        (PUSH, nest(&[2, 3, 1, 2, 9], empty(1))),        // A list of strings
        (PUSH, nest(&[2, 3, 1, 2, 7, 1], vec![0; MIB])), // A list of integers
        (SUBMIT, empty(2)),                              // Encoded records
    ] {
        assert_rejected(client.call(method, message).await, Code::ResourceExhausted, "use smaller batches");
    }
    assert_rejected(client.call(HEALTH, vec![0; 2_000]).await, Code::OutOfRange, "too large");
    drop(client);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_clients_time_out() {
    let log = TestLog::directory_only();
    let service = TestServer::with_log(&log, small_budget(1)).await;
    let pull = fill(&service.ingest, 2);
    fill(&service.ingest, 6);
    let mut silent = flood(service.address, 1).await;
    silent.extend(flood(service.status_address.unwrap(), 1).await);
    let mut readers = Vec::new();
    for (method, message) in [(PULL, pull), (SNAPSHOT, Bytes::new())] {
        // On a slow machine, the request itself can time out.
        readers.push(loop {
            match RawClient::call_once(service.address, method, message.clone()).await {
                (client, Ok(())) => break client,
                (_, Err(status)) => assert_eq!(status.code(), Code::DeadlineExceeded, "{status:?}"),
            }
        });
    }
    let (mut writer, _) = RawClient::call_once(service.address, PUSH, Bytes::new()).await;
    let response = writer.send(PUSH, Bytes::new(), 100).await.unwrap();
    assert_rejected(writer.headers(response).await, Code::DeadlineExceeded, "the rest of the request");
    for reader in readers {
        reader.wait_until_closed().await;
    }
    for mut stream in silent {
        let _ = timeout(TIMEOUT, stream.read_to_end(&mut Vec::new())).await.unwrap();
    }
    testkit::wait_until("the snapshot is removed", || snapshot_count(&log) == 0);
    wait_for_metric(service.status_address.unwrap(), "reserved_memory_bytes", 0);
    drop(writer);
    service.shutdown().await;
}

#[tokio::test]
async fn pulls_wait_in_order_without_delaying_other_calls() {
    let mut service = TestServer::with_config(small_budget(3_600)).await;
    fill(&service.ingest, 2);
    // Only one of these fits in the memory for reads.
    let request = chroma::PullLogsRequest {
        collection_id: LARGE.to_string(),
        start_from_offset: 1,
        batch_size: 1_000,
        end_timestamp: i64::MAX,
        database_name: String::new(),
    };
    let pull = Bytes::from(request.encode_to_vec());
    let mut queue = Vec::new();
    for _ in 0..5 {
        let mut client = RawClient::connect(service.address).await;
        queue.push((client.start(PULL, pull.clone(), pull.len()).await, client));
    }

    let id = new_id();
    service.push(&id, 2).await.unwrap();
    assert_eq!(service.pull(&id, 1, 2).await.unwrap().len(), 2);
    // On a slow machine, the deadline can expire before the refusal arrives.
    let status = loop {
        let mut request = Request::new(request.clone());
        request.set_timeout(Duration::from_millis(300));
        match service.client.pull_logs(request).await.unwrap_err() {
            status if status.code() == Code::Cancelled => {}
            status => break status,
        }
    };
    assert_retryable(&status);

    // The queue is bounded, and a full one leaves room for writes and health checks.
    let mut flood = JoinSet::new();
    for (mut client, request) in vec![(service.client.clone(), request); 100] {
        flood.spawn(async move { client.pull_logs(request).await.map(drop) });
    }
    assert_retryable(&flood.join_next().await.unwrap().unwrap().unwrap_err());
    service.client.push_logs(push_of(MIB)).await.unwrap();
    let mut writer = RawClient::connect(service.address).await;
    writer.call(PUSH, push_of(4).encode_to_vec()).await.unwrap();
    writer.call(HEALTH, Bytes::new()).await.unwrap();

    // These clients never read, so a pull that overtook another would block it.
    for (response, mut client) in queue {
        client.headers(response).await.unwrap();
        client.connection.abort();
    }
    let results = timeout(TIMEOUT, flood.join_all()).await.unwrap();
    results.iter().filter_map(|result| result.as_ref().err()).for_each(assert_retryable);
    assert!(results.iter().filter(|result| result.is_ok()).count() >= 40);
    drop(writer);
    service.shutdown().await;
}

/// The pushes that wait must not use up the flow control window that the others need to complete.
#[tokio::test(flavor = "multi_thread")]
async fn pushes_on_one_connection_take_turns() {
    let service = TestServer::with_config(small_budget(3_600)).await;
    let mut pushes = JoinSet::new();
    for mut client in vec![service.client.clone(); 20] {
        pushes.spawn(async move { client.push_logs(push_of(MIB)).await.map(drop).unwrap() });
    }
    timeout(3 * TIMEOUT, pushes.join_all()).await.unwrap();
    service.shutdown().await;
}

#[tokio::test]
async fn waiting_for_memory_is_not_a_stall() {
    let gate = wrapped::Gate::default();
    let log = IngestOptions::new().open_storage(gate.before("write", &MemoryStorage::with_system_clock()));
    let service = TestServer::with_ingest(log.unwrap(), small_budget(500)).await;
    gate.close();
    let mut client = service.client.clone();
    let blocked = gate.clone();
    let first = tokio::spawn(async move { client.push_logs(push_of(2 * MIB)).await });
    spawn_blocking(move || blocked.wait_until_blocked()).await.unwrap();
    let mut client = RawClient::connect(service.address).await;
    let push = push_of(2 * MIB).encode_to_vec();
    let second = client.start(PUSH, push.clone().into(), push.len()).await;
    advance_clock(Duration::from_secs(501)).await;
    client.call(HEALTH, Bytes::new()).await.unwrap();
    gate.open();
    first.await.unwrap().unwrap();
    client.headers(second).await.unwrap();
    drop(client);
    service.shutdown().await;
}

#[tokio::test]
async fn idle_upload_gives_way_to_waiting_ones() {
    let service = TestServer::with_config(small_budget(3_000)).await;
    let mut idle = RawClient::connect(service.address).await;
    let unfinished = idle.start(PUSH, Bytes::new(), 3 * MIB).await;
    let mut client = RawClient::connect(service.address).await;
    let push = push_of(2 * MIB).encode_to_vec();
    let waiting = client.start(PUSH, push.clone().into(), push.len()).await;
    // A small push overtakes both.
    service.client.clone().push_logs(push_of(100_000)).await.unwrap();
    advance_clock(Duration::from_secs(501)).await;
    assert_rejected(idle.headers(unfinished).await, Code::DeadlineExceeded, "backoff-reason");
    client.headers(waiting).await.unwrap();
    drop((idle, client));
    service.shutdown().await;
}

#[tokio::test]
async fn idle_uploads_in_the_queue_time_out_together() {
    let service = TestServer::with_config(small_budget(3_000)).await;
    let mut idle = Vec::new();
    for _ in 0..10 {
        let mut client = RawClient::connect(service.address).await;
        idle.push((client.start(PUSH, Bytes::from(vec![0; 1_000]), 3 * MIB).await, client));
    }
    let mut client = RawClient::connect(service.address).await;
    let push = push_of(2 * MIB).encode_to_vec();
    let waiting = client.start(PUSH, push.clone().into(), push.len()).await;
    // This is one grace period.
    advance_clock(Duration::from_secs(501)).await;
    client.headers(waiting).await.unwrap();
    for (unfinished, mut client) in idle {
        assert_rejected(client.headers(unfinished).await, Code::DeadlineExceeded, "backoff-reason");
    }
    drop(client);
    service.shutdown().await;
}

#[tokio::test]
async fn idle_reader_gives_way_to_waiting_ones() {
    let service = TestServer::with_config(small_budget(3_000)).await;
    let pull = fill(&service.ingest, 2);
    let mut idle = RawClient::connect(service.address).await;
    idle.call(PULL, pull.clone()).await.unwrap();
    let mut client = RawClient::connect(service.address).await;
    let waiting = client.start(PULL, pull.clone(), pull.len()).await;
    advance_clock(Duration::from_secs(501)).await;
    idle.wait_until_closed().await;
    client.headers(waiting).await.unwrap();
    client.connection.abort();
    service.shutdown().await;
}

#[tokio::test]
async fn connection_that_keeps_reading_is_not_stalled() {
    let service = TestServer::with_config(small_budget(600)).await;
    let pull = fill(&service.ingest, 2);
    let mut client = service.ingest_client().await;
    let id = StreamId::from_u128(2);
    service.ingest.submit_embedding(id, &document(3 * MIB - 1_000)).unwrap();
    let read =
        |id: StreamId| v1::ReadRequest { collection: id.to_string(), max_records: 1, ..Default::default() };
    // This page exceeds the stream's flow control window, so it keeps its memory.
    let mut pages = client.subscribe(read(id)).await.unwrap().into_inner();
    let status = service.status_address.unwrap();
    let is_reserved = move || metric(status, "reserved_memory_bytes") > Some(5 * MIB as u64 / 2);
    spawn_blocking(move || testkit::wait_until("the page is being sent", is_reserved)).await.unwrap();
    let mut other = RawClient::connect(service.address).await;
    let waiting = other.start(PULL, pull.clone(), pull.len()).await;
    // The grace period is 100 seconds.
    for _ in 0..5 {
        for _ in 0..20 {
            client.read(read(LARGE)).await.unwrap();
        }
        other.call(HEALTH, Bytes::new()).await.unwrap();
        advance_clock(Duration::from_secs(40)).await;
    }
    assert_eq!(pages.message().await.unwrap().unwrap().records.len(), 1);
    other.headers(waiting).await.unwrap();
    other.connection.abort();
    drop((client, pages));
    service.shutdown().await;
}

#[tokio::test]
async fn shutdown_refuses_waiting_requests() {
    let service = TestServer::with_config(small_budget(3_600)).await;
    let mut client = RawClient::connect(service.address).await;
    let _unfinished = client.start(PUSH, Bytes::new(), 3 * MIB).await;
    let waiting = client.start(PUSH, Bytes::new(), 3 * MIB).await;
    let shutdown = tokio::spawn(service.shutdown());
    assert_retryable(&client.headers(waiting).await.unwrap_err());
    client.connection.abort();
    shutdown.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn client_retries_until_memory_is_free() {
    let service = TestServer::with_config(small_budget(3_600)).await;
    let client = connect(service.address);
    let id = stratalog::StreamId::named(&new_id());
    let mut stub = service.ingest_client().await;
    let mut hog = Vec::new();
    let status = loop {
        let (tx, rx) = tokio::sync::mpsc::channel(1);
        match stub.submit_all(ReceiverStream::new(rx)).await {
            Ok(stream) => hog.push((tx, stream)),
            Err(status) => break status,
        }
    };
    assert_retryable(&status);

    let submit = |bytes| client.collection(id).submit(&[document(bytes)]).unwrap();
    let batches = [1, 2 * MIB, 1].map(submit);
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(service.ingest.collection(id).log_offsets().unwrap().end, LogOffset(1));
    drop((stub, hog));
    for (batch, offset) in batches.into_iter().zip(1..) {
        assert_eq!(batch.await.unwrap().first_log_offset, LogOffset(offset));
    }
    drop(client);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_streams_give_up_their_buffers() {
    let service = TestServer::with_config(small_budget(3_600)).await;
    let request = v1::ReadRequest { collection: LARGE.to_string(), ..Default::default() };
    let mut pages = service.ingest_client().await.subscribe(request).await.unwrap().into_inner();
    let client = connect(service.address);
    // Each of these needs nearly all the memory for uploads, and then for reads.
    for offset in 1..=2 {
        client.submit_embedding(LARGE, &document(3 * MIB - 1_000)).unwrap();
        let page = timeout(TIMEOUT, pages.message()).await.unwrap().unwrap().unwrap();
        assert_eq!(page.records[0].log_offset, offset);
    }
    let reserved = || metric(service.status_address.unwrap(), "reserved_memory_bytes").unwrap();
    testkit::wait_until("only the streams themselves are counted", || reserved() < MIB as u64 / 4);
    drop((client, pages));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_limit_rejects_clients_but_not_health_checks() {
    let mut service = TestServer::with_config(|config| {
        small_budget(3_600)(config);
        config.limits.max_connections = 2;
    })
    .await;
    service.push(&new_id(), 1).await.unwrap();
    let second = connect(service.address);
    let status_address = service.status_address.unwrap();
    let silent = (flood(service.address, 150).await, flood(status_address, 150).await);
    check_health(service.address).await;
    assert!(http_get(status_address, "/metrics").starts_with("HTTP/1.1 200"));
    let options = ClientOptions::new().deadline(Duration::from_millis(200));
    testkit::wait_until("the client reports the limit", || {
        let error = options.connect(&format!("http://{}", service.address)).unwrap_err();
        matches!(error, Error::Unreachable { reason, .. } if reason.contains("limits.max_connections"))
    });
    service.push(&new_id(), 1).await.unwrap();
    drop((second, silent));
    drop(connect(service.address));
    service.shutdown().await;
}

/// The limit applies to a whole process, so the client runs in a process of its own.
#[cfg(target_os = "linux")]
#[test]
fn submits_and_watches_work_if_no_thread_can_start() {
    use rustix::process::{Uid, geteuid};

    const ADDRESS_VAR: &str = "TEST_SERVICE_ADDRESS";
    let Ok(address) = std::env::var(ADDRESS_VAR) else {
        let log = TestLog::new();
        let (_daemon, address) = Daemon::spawn(&mut Daemon::command(&log));
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", std::thread::current().name().unwrap()]).env(ADDRESS_VAR, address.to_string());
        let output = child.output().unwrap();
        return assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
    };
    testkit::with_timeout(move || {
        // The limit does not apply to root. The client's thread inherits the user.
        if geteuid().is_root() {
            rustix::thread::set_thread_uid(Uid::from_raw(65_534)).unwrap();
        }
        let collection = connect(address.parse().unwrap()).collection(testkit::stream(1));
        setrlimit(Resource::Nproc, Rlimit { current: Some(0), maximum: Some(0) }).unwrap();
        let error = stratalog_client::ClientOptions::new().connect(&format!("http://{address}")).unwrap_err();
        assert!(error.to_string().contains("failed to start"), "{error}");
        let mut pull = collection.pull(stratalog::PullOptions::new()).unwrap();
        for _ in 0..10 {
            collection.submit(&[OperationRecord::delete("a")]).unwrap().wait().unwrap();
            assert_eq!(pull.next_batch(None).unwrap().len(), 1);
        }
    });
}
