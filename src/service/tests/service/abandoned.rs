//! No write starts after its caller has gone, and no push starves.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use stratalog::ingest::{self, IngestOptions, Producer as _, SubmitOptions};
use stratalog::storage::MemoryStorage;
use stratalog::{LogOffset, Options};
use stratalog_client::ClientOptions;
use stratalog_service::chroma::*;
use stratalog_service::v1::{self, ingest_client::IngestClient};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};
use tokio_stream::StreamExt as _;
use tonic::Request;

use crate::running::{Running, new_id, push, record, run};

use testkit::wrapped;

/// How long callers wait during an outage. It exceeds the backends' longest pause between retries.
const PATIENCE: Duration = Duration::from_millis(500);

/// The service shares the test's thread, so it handles a cancellation before the test resumes from a sleep.
fn run_on_one_thread(test: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test);
}

fn named(id: &str) -> Vec<OperationRecord> {
    vec![OperationRecord { id: id.into(), ..record(0) }]
}

fn with_deadline<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(PATIENCE);
    request
}

/// Abandons writes of every kind that waits during an outage, and returns the ids in the log after the outage.
async fn abandon_writes(
    service: &mut Running,
    id: &str,
    begin: impl AsyncFnOnce(&Running),
    end: impl FnOnce(),
) -> Vec<String> {
    service.client.push_logs(PushLogsRequest { records: named("before"), ..push(id) }).await.unwrap();
    let url = format!("http://{}", service.address);
    let own = IngestClient::connect(url.clone()).await.unwrap();
    let connect = move || (0..100).find_map(|_| ClientOptions::new().deadline(PATIENCE).connect(&url).ok());
    let remote = spawn_blocking(connect).await.unwrap().unwrap();
    begin(service).await;

    let mut calls = JoinSet::new();
    let condition = Some(PushLogsCondition { observed_log_offset: 2, read_ids: Vec::new() });
    for request in [
        PushLogsRequest { records: named("older client"), database_name: String::new(), ..push(id) },
        PushLogsRequest { records: named("conditional"), condition, ..push(id) },
    ] {
        service.client.push_logs(with_deadline(request)).await.unwrap_err();
    }
    // The padding makes these batches wait for space in a small queue.
    let padded = |name: &str| format!("{name:5000}");
    let submit = |name| v1::SubmitRequest {
        collection: id.into(),
        operations: named(&padded(name)),
        ..Default::default()
    };
    let (mut client, request) = (own.clone(), submit("expired"));
    calls.spawn(async move { client.submit(with_deadline(request)).await.is_err() });
    let (mut client, request) = (own.clone(), submit("cancelled"));
    calls.spawn(async move { timeout(PATIENCE, client.submit(request)).await.is_err() });
    let (client, collection, late) =
        (remote.clone(), id.parse().unwrap(), ingest::OperationRecord::delete(padded("client")));
    calls.spawn_blocking(move || client.submit_embedding(collection, &late).is_err());
    // Dropping this runtime closes the connection in the middle of the stream.
    let (address, requests) = (service.address, [submit("stream 1"), submit("stream 2")]);
    calls.spawn_blocking(move || {
        run_on_one_thread(async {
            let mut client = IngestClient::connect(format!("http://{address}")).await.unwrap();
            let requests = tokio_stream::iter(requests).chain(tokio_stream::pending());
            let mut outcomes = client.submit_all(requests).await.unwrap().into_inner();
            timeout(PATIENCE, outcomes.message()).await.unwrap_err();
        });
        true
    });
    assert_eq!(calls.join_all().await, [true; 4]);
    sleep(PATIENCE).await;

    end();
    service.client.push_logs(PushLogsRequest { records: named("after"), ..push(id) }).await.unwrap();
    sleep(PATIENCE).await;
    let ingest = service.ingest.clone();
    let records =
        spawn_blocking(move || ingest.read_log(collection, LogOffset(1), 100, u64::MAX)).await.unwrap();
    records.unwrap().iter().map(|one| one.record.id().trim().to_owned()).collect()
}

#[test]
fn writes_abandoned_while_the_disk_stalls_are_not_written() {
    run_on_one_thread(async {
        let gate = wrapped::Gate::default();
        let options = IngestOptions::new().log(Options::new().queue_bytes(4096));
        let log = options.open_storage(gate.before("write", &MemoryStorage::with_system_clock())).unwrap();
        let (mut service, id) = (Running::over(log.clone(), |_| ()).await, new_id());
        let stall = async |_: &Running| {
            gate.close();
            for name in ["in flight", "queued"] {
                let records = [ingest::OperationRecord::delete(name)];
                drop(log.submit_async(id.parse().unwrap(), &records, &SubmitOptions::new()).unwrap());
                gate.wait_until_blocked();
            }
        };
        let written = abandon_writes(&mut service, &id, stall, || gate.open()).await;
        assert_eq!(written, ["before", "in flight", "queued", "after"]);
        service.end().await;
    });
}

#[cfg(feature = "postgres")]
#[test]
fn writes_abandoned_while_postgres_is_down_are_not_written() {
    use tokio::net::{TcpListener, TcpStream};

    let Some(schema) = crate::backend::TestLog::new().schema else { return };
    let url = std::env::var("TEST_POSTGRES").unwrap();
    let server = url.split(['@', '/']).nth(3).unwrap().to_owned();
    let proxy = tokio::runtime::Runtime::new().unwrap();
    let listener = proxy.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let url = url.replace(&server, &listener.local_addr().unwrap().to_string());
    let (set_down, is_down) = tokio::sync::watch::channel(false);
    proxy.spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let (server, mut is_down) = (server.clone(), is_down.clone());
            tokio::spawn(async move {
                let forward = async {
                    tokio::io::copy_bidirectional(&mut client, &mut TcpStream::connect(server).await?).await
                };
                tokio::select! {
                    biased;
                    _ = is_down.wait_for(|is_down| *is_down) => {}
                    _ = forward => {}
                }
            });
        }
    });
    let log = stratalog_postgres::PostgresOptions::new()
        .schema(&schema)
        .allow_single_node(true)
        .connect(&url)
        .unwrap();
    run_on_one_thread(async {
        let (mut service, id, fork) = (Running::over(log, |_| ()).await, new_id(), new_id());
        let stop = async |service: &Running| {
            set_down.send_replace(true);
            let (mut pusher, mut compactor) = (service.client.clone(), service.client.clone());
            let mut deleter = IngestClient::connect(format!("http://{}", service.address)).await.unwrap();
            let mut forker = deleter.clone();
            let mut delete = with_deadline(v1::DeleteRequest { collection: id.clone() });
            delete.metadata_mut().insert("stratalog-call", "1f".parse().unwrap());
            let update = UpdateCollectionLogOffsetRequest {
                collection_id: id.clone(),
                log_offset: 1,
                ..Default::default()
            };
            let results = tokio::join!(
                pusher.push_logs(with_deadline(PushLogsRequest { records: named("plain"), ..push(&id) })),
                compactor.update_collection_log_offset(with_deadline(update)),
                deleter.delete(delete),
                forker.fork(with_deadline(v1::ForkRequest {
                    source: id.clone(),
                    target: fork.clone(),
                    from_log_offset: 1
                })),
            );
            assert!(matches!(results, (Err(_), Err(_), Err(_), Err(_))), "{results:?}");
        };
        let written = abandon_writes(&mut service, &id, stop, || set_down.send(false).unwrap()).await;
        assert_eq!(written, ["before", "after"]);
        assert_eq!((service.scout(&id).await, service.scout(&fork).await), ((3, 1), (1, 1)));
        service.end().await;
    });
}

#[test]
fn a_large_push_succeeds_among_32_writers() {
    run(async {
        let (mut service, id) = (Running::with(|_| ()).await, new_id());
        let (stop, mut writers) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
        for writer in 0..32 {
            let (mut client, id, stop) = (service.client.clone(), id.clone(), Arc::clone(&stop));
            writers.spawn(async move {
                let mut count = 0;
                while !stop.load(Ordering::Relaxed) {
                    let database_name = if writer % 2 == 0 { "default" } else { "" }.into();
                    let records = named(&format!("{writer} {count}"));
                    client.push_logs(PushLogsRequest { records, database_name, ..push(&id) }).await.unwrap();
                    count += 1;
                }
                count
            });
        }
        while service.scout(&id).await.0 < 64 {}
        let condition = Some(PushLogsCondition { observed_log_offset: 1, read_ids: Vec::new() });
        let large =
            |first| PushLogsRequest { records: (first..first + 10_000).map(record).collect(), ..push(&id) };
        for request in [
            PushLogsRequest { database_name: String::new(), ..large(0) },
            PushLogsRequest { condition, ..large(10_000) },
        ] {
            timeout(Duration::from_secs(60), service.client.push_logs(request)).await.unwrap().unwrap();
        }
        stop.store(true, Ordering::Relaxed);
        let small: i64 = writers.join_all().await.iter().sum();
        assert_eq!(service.scout(&id).await.0, 1 + 20_000 + small);
        service.end().await;
    });
}
