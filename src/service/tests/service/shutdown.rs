//! Graceful shutdowns, log failures and SIGKILL never lose an acknowledged record.

use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use stratalog::ingest::{Ingest, IngestOptions, LogRecord, OperationRecord};
use stratalog::storage::SimulatedStorage;
use stratalog::{LogOffset, SeqId, StreamId, SubscribeOptions};
use stratalog_service::chroma::PushLogsRequest;
use stratalog_service::chroma::log_service_client::LogServiceClient;
use testkit::TIMEOUT;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_under_load_keeps_acknowledged_records() {
    let log = TestLog::new();
    let service = TestServer::with_log(&log, |config| config.drain_ms = 50).await;
    let producers: Vec<_> = (0..8)
        .map(|_| {
            let mut client = service.client.clone();
            let id = new_id();
            tokio::spawn(async move {
                let mut acknowledged = 0;
                loop {
                    let records = vec![record(acknowledged)];
                    let request = PushLogsRequest { records, ..push_request(&id) };
                    if client.push_logs(request).await.is_err() {
                        return (id, acknowledged);
                    }
                    acknowledged += 1;
                }
            })
        })
        .collect();
    // With more records than producers, at least one push has been acknowledged.
    while service.ingest.backlogs("none", 1).unwrap().iter().map(|backlog| backlog.records).sum::<u64>() < 20
    {
        assert!(producers.iter().all(|producer| !producer.is_finished()), "a push failed");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    service.shutdown().await;
    let mut results = Vec::new();
    for producer in producers {
        results.push(producer.await.unwrap());
    }
    let mut service = TestServer::with_log(&log, |_| ()).await;
    assert!(results.iter().map(|(_, acknowledged)| acknowledged).sum::<u64>() > 0);
    for (id, acknowledged) in results {
        // The last push may have been written without being acknowledged.
        let stored = service.scout(&id).await.0 as u64 - 1;
        assert!(
            stored == acknowledged || stored == acknowledged + 1,
            "expected {acknowledged}, found {stored}"
        );
    }
    service.shutdown().await;
}

#[tokio::test]
async fn draining_service_is_unhealthy_but_handles_requests() {
    let service = TestServer::with_config(|config| config.drain_ms = 60_000).await;
    let mut health = HealthClient::new(channel(service.address));
    let mut client = service.client.clone();
    let mut is_serving = async |name: &str| {
        let request = HealthCheckRequest { service: name.into() };
        health.check(request).await.unwrap().into_inner().status == ServingStatus::Serving as i32
    };
    for name in ["", "chroma.LogService", "stratalog.v1.Ingest"] {
        assert!(is_serving(name).await, "{name:?}");
    }
    let shutdown = tokio::spawn(service.shutdown());
    while is_serving("chroma.LogService").await {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let records = vec![record(1)];
    client.push_logs(PushLogsRequest { records, ..push_request(&new_id()) }).await.unwrap();
    advance_clock(Duration::from_secs(60)).await;
    shutdown.await.unwrap();
}

/// The record may be in the log, so a retryable status could cause a duplicate.
#[tokio::test(flavor = "multi_thread")]
async fn failed_sync_is_not_retryable_and_stops_service() {
    let storage = SimulatedStorage::new(1);
    let ingest = IngestOptions::new().open_storage(Arc::new(storage.clone())).unwrap();
    let mut service = TestServer::with_ingest(ingest, |_| ()).await;
    let id = new_id();
    service.push(&id, 1).await.unwrap();
    (1..100).for_each(|sync| storage.fail_sync(sync));
    assert_rejected(service.push(&id, 1).await, Code::Internal, "is unknown");
    while service.push(&id, 1).await.is_err_and(|status| status.code() == Code::Internal) {}
    assert!(service.wait_for_failure().await.contains("restart the service"));
}

#[test]
fn daemon_exits_cleanly_with_closed_stdout() {
    let log = TestLog::new();
    Daemon::spawn(&mut Daemon::command(&log)).0.terminate();
}

/// PID 1 in a container has no default signal handlers, so the daemon must install its own early.
#[test]
#[cfg(feature = "postgres")]
fn daemon_handles_sigterm_while_waiting_for_database() {
    let mut command = Command::new(STRATALOGD);
    command.args(["--backend", "postgres://log@127.0.0.1:1/log"]);
    Daemon::spawn_until(&mut command, "waiting for the database").0.terminate();
}

#[tokio::test]
async fn log_failure_exits_with_code_1() {
    let log = TestLog::directory_only();
    let (mut daemon, address) = Daemon::spawn(Daemon::command(&log).stderr(Stdio::null()));
    let mut client = LogServiceClient::new(channel(address));
    let request = || PushLogsRequest { records: vec![record(1)], ..push_request(&new_id()) };
    client.push_logs(request()).await.unwrap();
    testkit::remove_directory(&log.directory());
    while daemon.0.try_wait().unwrap().is_none() {
        let _ = client.push_logs(request()).await;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(daemon.0.wait().unwrap().code(), Some(1));
}

const CLIENTS: u64 = 8;
/// There are fewer collections than clients, so that some clients share one.
const COLLECTIONS: u64 = 3;

fn command(log: &TestLog, address: SocketAddr) -> Command {
    let mut command = Command::new(STRATALOGD);
    command.args(["--listen", &address.to_string()]).args(log.arguments()).envs(CREATE_LOG);
    command
}

fn collection(client: u64) -> StreamId {
    StreamId::from_u128(u128::from(client % COLLECTIONS) + 1)
}

/// Submits batches until `stop` is set. Returns the offsets and IDs of the acknowledged records.
fn produce(client: &Ingest, index: u64, stop: &AtomicBool) -> Vec<(LogOffset, String)> {
    let mut acknowledged = Vec::new();
    for n in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let batch: Vec<_> =
            (0..=n % 3).map(|k| OperationRecord::delete(format!("{index}/{n}/{k}"))).collect();
        let appended = client.collection(collection(index)).append(&batch).unwrap();
        acknowledged.extend(appended.log_offsets().zip(batch.into_iter().map(|record| record.id)));
    }
    acknowledged
}

fn offset_and_id(entry: &LogRecord) -> (LogOffset, String) {
    (entry.log_offset, entry.record.id().to_owned())
}

fn read_all(client: &Ingest, id: StreamId) -> Vec<(LogOffset, String)> {
    let mut entries: Vec<(LogOffset, String)> = Vec::new();
    loop {
        let next = LogOffset(entries.len() as u64 + 1);
        let records = client.collection(id).read_page(next, 100_000, 8 << 20).unwrap();
        if records.is_empty() {
            return entries;
        }
        entries.extend(records.iter().map(offset_and_id));
    }
}

testkit::sampled_tests!(sigkill_neither_loses_nor_duplicates_records, sample = 3, exhaustive = 8);

/// The `KILLS` environment variable overrides the number of kills.
fn sigkill_neither_loses_nor_duplicates_records(kills: u64) {
    let kills = std::env::var("KILLS").map_or(kills, |kills| kills.parse().unwrap());
    let log = TestLog::new();
    let (mut service, address) = Daemon::spawn(&mut command(&log, private_address()));
    let stop = Arc::new(AtomicBool::new(false));
    let client = connect(address);
    let subscribe = |n| {
        let subscriber = connect(address);
        let (tx, rx) = mpsc::channel();
        let consume = move |records: &[LogRecord]| {
            Ok(records.iter().try_for_each(|entry| tx.send(offset_and_id(entry)))?)
        };
        let options = SubscribeOptions::new().start(SeqId(0)).max_attempts(None);
        subscriber.subscribe(collection(n), options, consume).unwrap().detach();
        (subscriber, rx)
    };
    let subscribers: Vec<_> = (0..COLLECTIONS).map(subscribe).collect();
    let producers: Vec<_> = (0..CLIENTS)
        .map(|index| {
            let client = connect(address);
            let stop = Arc::clone(&stop);
            thread::spawn(move || produce(&client, index, &stop))
        })
        .collect();
    for kill in 0..kills {
        thread::sleep(Duration::from_millis(100 + kill * 37 % 150));
        drop(service);
        // The test does not wait for the daemon, so that it can also be killed during recovery.
        service = Daemon(command(&log, address).stdout(Stdio::null()).spawn().unwrap());
    }
    stop.store(true, Ordering::Relaxed);
    let mut acknowledged = vec![Vec::new(); COLLECTIONS as usize];
    for (index, producer) in producers.into_iter().enumerate() {
        acknowledged[index % COLLECTIONS as usize].extend(producer.join().unwrap());
    }
    let mut count = 0;
    for (n, (mut acknowledged, (subscriber, rx))) in acknowledged.into_iter().zip(subscribers).enumerate() {
        acknowledged.sort();
        let id = collection(n as u64);
        let stored = read_all(&client, id);
        // Producers retry until they succeed, so every stored record was acknowledged.
        assert!(stored == acknowledged, "collection {n}: the stored and acknowledged records differ");
        stored.iter().for_each(|entry| assert_eq!(rx.recv_timeout(TIMEOUT).as_ref(), Ok(entry)));
        subscriber.close().unwrap();
        assert_eq!(rx.try_iter().count(), 0);
        count += stored.len();
    }
    println!("{kills} kills, {count} records");
    assert!(count > 0);
    client.close().unwrap();
}
