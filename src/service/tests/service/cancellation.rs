//! Cancelled writes never start, and large pushes are not starved.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use stratalog::ingest::{self, IngestOptions};
use stratalog::storage::MemoryStorage;
use stratalog::{LogOffset, Options};
use stratalog_service::chroma::*;
use stratalog_service::v1;
use stratalog_service::v1::ingest_client::IngestClient;
use testkit::wrapped;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tonic::Request;

use crate::support::*;

/// The callers' deadline. The outage lasts until every call has ended, so the result does not depend on it.
const DEADLINE: Duration = Duration::from_millis(500);

/// On one thread, the service cannot report a request as ended while it is still cancelling it.
fn run_on_one_thread(test: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test);
}

fn batch_with_id(id: &str) -> Vec<OperationRecord> {
    vec![OperationRecord { id: id.into(), ..record(0) }]
}

fn with_deadline<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(DEADLINE);
    request
}

async fn wait_for_zero(service: &TestServer, metric: &'static str) {
    let address = service.status_address.unwrap();
    spawn_blocking(move || wait_for_metric(address, metric, 0)).await.unwrap();
}

/// Abandons every kind of write during an outage, and returns the record IDs in the log afterwards.
async fn abandon_writes(
    service: &mut TestServer,
    id: &str,
    start_outage: impl AsyncFnOnce(&TestServer),
    end_outage: impl FnOnce(),
) -> Vec<String> {
    service
        .client
        .push_logs(PushLogsRequest { records: batch_with_id("before"), ..push_request(id) })
        .await
        .unwrap();
    let stub = service.ingest_client().await;
    let address = service.address;
    let remote = spawn_blocking(move || connect_with_deadline(address, DEADLINE)).await.unwrap();
    start_outage(service).await;

    let mut calls = JoinSet::new();
    let condition = Some(PushLogsCondition { observed_log_offset: 2, read_ids: Vec::new() });
    for request in [
        PushLogsRequest {
            records: batch_with_id("legacy client"),
            database_name: String::new(),
            ..push_request(id)
        },
        PushLogsRequest { records: batch_with_id("conditional"), condition, ..push_request(id) },
    ] {
        service.client.push_logs(with_deadline(request)).await.unwrap_err();
    }
    // The padding makes these batches wait for space in a small queue.
    let padded = |name: &str| format!("{name:5000}");
    let submit = |name| v1::SubmitRequest {
        collection: id.into(),
        operations: batch_with_id(&padded(name)),
        ..Default::default()
    };
    let mut client = stub.clone();
    let request = submit("expired");
    calls.spawn(async move { client.submit(with_deadline(request)).await.is_err() });
    let mut client = stub.clone();
    let request = submit("cancelled");
    calls.spawn(async move { timeout(DEADLINE, client.submit(request)).await.is_err() });
    let client = remote.clone();
    let collection = id.parse::<stratalog::StreamId>().unwrap();
    let operation = ingest::OperationRecord::delete(padded("client"));
    calls.spawn_blocking(move || client.submit_embedding(collection, &operation).is_err());
    // Dropping this runtime closes the connection in the middle of the stream.
    let requests = [submit("stream 1"), submit("stream 2")];
    calls.spawn_blocking(move || {
        run_on_one_thread(async {
            let mut client = IngestClient::connect(format!("http://{address}")).await.unwrap();
            let requests = tokio_stream::iter(requests).chain(tokio_stream::pending());
            let mut outcomes = client.submit_all(requests).await.unwrap().into_inner();
            timeout(DEADLINE, outcomes.message()).await.unwrap_err();
        });
        true
    });
    assert_eq!(calls.join_all().await, [true; 4]);
    // These invalid requests follow the abandoned ones on their connections, so those have now arrived.
    service.push("", 1).await.unwrap_err();
    stub.clone().submit(v1::SubmitRequest::default()).await.unwrap_err();
    wait_for_zero(service, "active_requests").await;

    end_outage();
    // A request holds memory until its blocking task has finished.
    wait_for_zero(service, "reserved_memory_bytes").await;
    service
        .client
        .push_logs(PushLogsRequest { records: batch_with_id("after"), ..push_request(id) })
        .await
        .unwrap();
    let ingest = service.ingest.clone();
    let records =
        spawn_blocking(move || ingest.collection(collection).read_page(LogOffset(1), 100, u64::MAX))
            .await
            .unwrap();
    records.unwrap().iter().map(|entry| entry.record.id().trim().to_owned()).collect()
}

#[test]
fn writes_cancelled_during_disk_stall_are_dropped() {
    run_on_one_thread(async {
        let gate = wrapped::Gate::default();
        let options = IngestOptions::new().log(Options::new().queue_bytes(4096));
        let log = options.open_storage(gate.before("write", &MemoryStorage::with_system_clock())).unwrap();
        let mut service = TestServer::with_ingest(log.clone(), enable_status).await;
        let id = new_id();
        let stall = async |_: &TestServer| {
            gate.close();
            for name in ["in flight", "queued"] {
                let records = [ingest::OperationRecord::delete(name)];
                drop(log.collection(parse_id(&id)).submit(&records).unwrap());
                gate.wait_until_blocked();
            }
        };
        let written = abandon_writes(&mut service, &id, stall, || gate.open()).await;
        assert_eq!(written, ["before", "in flight", "queued", "after"]);
        service.shutdown().await;
    });
}

#[cfg(feature = "postgres")]
#[test]
#[ignore = "needs PostgreSQL"]
fn writes_cancelled_during_postgres_outage_are_dropped() {
    use std::net::ToSocketAddrs as _;

    let schema = TestLog::new().postgres_schema().to_owned();
    let url = std::env::var("TEST_POSTGRES").unwrap();
    let server = url.split(['@', '/']).nth(3).unwrap().to_owned();
    let upstream = server.to_socket_addrs().unwrap().find(|address| address.is_ipv4());
    let (set_down, is_down) = tokio::sync::watch::channel(false);
    let relay = move |mut client, mut server| {
        let mut is_down = is_down.clone();
        async move {
            tokio::select! {
                biased;
                _ = is_down.wait_for(|is_down| *is_down) => {}
                _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
            }
        }
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let address = runtime.block_on(crate::proxy::spawn(move || upstream, relay));
    let url = url.replace(&server, &address.to_string());
    let log = stratalog_postgres::PostgresOptions::new()
        .schema(&schema)
        .allow_single_node(true)
        .connect(&url)
        .unwrap();
    run_on_one_thread(async {
        let mut service = TestServer::with_ingest(log, enable_status).await;
        let id = new_id();
        let fork = new_id();
        let stop = async |service: &TestServer| {
            set_down.send_replace(true);
            let mut pusher = service.client.clone();
            let mut compactor = service.client.clone();
            let mut deleter = service.ingest_client().await;
            let mut forker = deleter.clone();
            let mut delete = with_deadline(v1::DeleteRequest { collection: id.clone() });
            delete.metadata_mut().insert("stratalog-call", "1f".parse().unwrap());
            let update = UpdateCollectionLogOffsetRequest {
                collection_id: id.clone(),
                log_offset: 1,
                ..Default::default()
            };
            let results = tokio::join!(
                pusher.push_logs(with_deadline(PushLogsRequest {
                    records: batch_with_id("plain"),
                    ..push_request(&id)
                })),
                compactor.update_collection_log_offset(with_deadline(update)),
                deleter.delete(delete),
                forker.fork(with_deadline(v1::ForkRequest {
                    source: id.clone(),
                    target: fork.clone(),
                    from_log_offset: 1
                })),
            );
            assert!(matches!(results, (Err(_), Err(_), Err(_), Err(_))), "{results:?}");
            deleter.submit(v1::SubmitRequest::default()).await.unwrap_err();
        };
        let written = abandon_writes(&mut service, &id, stop, || set_down.send(false).unwrap()).await;
        assert_eq!(written, ["before", "after"]);
        assert_eq!((service.scout(&id).await, service.scout(&fork).await), ((3, 1), (1, 1)));
        service.shutdown().await;
    });
}

testkit::sampled_tests!(large_push_is_not_starved, sample = 1_000, exhaustive = 10_000);

#[tokio::main]
async fn large_push_is_not_starved(size: u64) {
    let mut service = TestServer::start().await;
    let id = new_id();
    // Pushes that wait too long for the first one to fence the collection are told to try again.
    service.push(&id, 1).await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = JoinSet::new();
    for writer in 0..32 {
        let mut client = service.client.clone();
        let id = id.clone();
        let stop = Arc::clone(&stop);
        writers.spawn(async move {
            let mut count = 0;
            while !stop.load(Ordering::Relaxed) {
                let database_name = if writer % 2 == 0 { "default" } else { "" }.into();
                let records = batch_with_id(&format!("{writer} {count}"));
                client
                    .push_logs(PushLogsRequest { records, database_name, ..push_request(&id) })
                    .await
                    .unwrap();
                count += 1;
            }
            count
        });
    }
    while service.scout(&id).await.0 < 64 {}
    let condition = Some(PushLogsCondition { observed_log_offset: 1, read_ids: Vec::new() });
    let large =
        |first| PushLogsRequest { records: (first..first + size).map(record).collect(), ..push_request(&id) };
    for request in [
        PushLogsRequest { database_name: String::new(), ..large(0) },
        PushLogsRequest { condition, ..large(size) },
    ] {
        timeout(Duration::from_secs(60), service.client.push_logs(request)).await.unwrap().unwrap();
    }
    stop.store(true, Ordering::Relaxed);
    let small_pushes: i64 = writers.join_all().await.iter().sum();
    assert_eq!(service.scout(&id).await.0, 2 + 2 * size as i64 + small_pushes);
    service.shutdown().await;
}
