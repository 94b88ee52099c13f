//! Features of the `stratalog.v1.Ingest` API that the conformance suite does not cover.

use std::sync::mpsc;

use stratalog::ingest::{LogRecord, OperationRecord};
use stratalog::{Log, StreamId, SubscribeOptions};
use stratalog_service::v1::read_request::Start;
use stratalog_service::v1::{ReadRequest, ReadResponse, ResetRequest, SnapshotRequest, SubmitRequest};
use testkit::TIMEOUT;
use tonic::{Code, Streaming};

use crate::support::*;

/// Builds a request with protobuf records, as sent by clients that do not implement the record codec.
fn submit_request(id: &str, numbers: std::ops::Range<u64>) -> SubmitRequest {
    SubmitRequest { collection: id.into(), operations: numbers.map(record).collect(), ..Default::default() }
}

fn read_request(id: &str, from: u64, operations: bool) -> ReadRequest {
    let start = Some(Start::FromLogOffset(from));
    ReadRequest { collection: id.into(), start, operations, ..Default::default() }
}

/// Receives at least `count` records and returns their log offsets.
async fn take(responses: &mut Streaming<ReadResponse>, count: usize) -> Vec<u64> {
    let mut offsets = Vec::new();
    while offsets.len() < count {
        let next = tokio::time::timeout(TIMEOUT, responses.message()).await;
        let records = next.unwrap().unwrap().unwrap().records;
        offsets.extend(records.iter().map(|entry| entry.log_offset));
    }
    offsets
}

#[tokio::test(flavor = "multi_thread")]
async fn subscribe_streams_stored_then_live_records() {
    let service = TestServer::start().await;
    let mut client = service.ingest_client().await;
    let id = new_id();
    client.submit(submit_request(&id, 0..10)).await.unwrap();
    let mut responses = client.subscribe(read_request(&id, 3, false)).await.unwrap().into_inner();
    assert_eq!(take(&mut responses, 8).await, (3..=10).collect::<Vec<_>>());
    client.submit(submit_request(&new_id(), 0..5)).await.unwrap();
    client.submit(submit_request(&id, 0..5)).await.unwrap();
    assert_eq!(take(&mut responses, 5).await, (11..=15).collect::<Vec<_>>());
    service.shutdown().await;
    assert_eq!(responses.message().await.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test(flavor = "multi_thread")]
async fn protobuf_records_round_trip() {
    let service = TestServer::start().await;
    let mut client = service.ingest_client().await;
    let id = new_id();
    client.submit(submit_request(&id, 0..3)).await.unwrap();
    let entries = client.read(read_request(&id, 1, true)).await.unwrap().into_inner().records;
    let operations: Vec<_> = entries.into_iter().map(|entry| entry.operation.unwrap()).collect();
    assert_eq!(operations, (0..3).map(record).collect::<Vec<_>>());
    let request =
        SubmitRequest { records: vec![bytes::Bytes::from_static(b"x")], ..submit_request(&id, 0..1) };
    assert_rejected(client.submit(request).await, Code::InvalidArgument, "mutually exclusive");
    service.shutdown().await;
}

testkit::sampled_tests!(stalled_subscribers_do_not_block_others, sample = 50, exhaustive = 5_000);

#[tokio::main]
async fn stalled_subscribers_do_not_block_others(batch_size: u64) {
    let service = TestServer::start().await;
    let mut client = service.ingest_client().await;
    let id = new_id();
    // The padding brings the total to at least 6 MB, which exceeds the flow control window.
    let mut request = submit_request(&id, 0..batch_size);
    request.operations.iter_mut().for_each(|record| record.id = "x".repeat(300_000 / batch_size as usize));
    for _ in 0..20 {
        client.submit(request.clone()).await.unwrap();
    }
    let mut stalled = Vec::new();
    for _ in 0..20 {
        // Each stream needs its own connection, because a connection has a shared flow control window.
        let mut client = service.ingest_client().await;
        stalled.push(client.subscribe(read_request(&id, 1, false)).await.unwrap().into_inner());
    }
    let mut other = service.ingest_client().await;
    let mut responses = other.subscribe(read_request(&id, 1, false)).await.unwrap().into_inner();
    let expected: Vec<_> = (1..=20 * batch_size).collect();
    assert_eq!(take(&mut responses, expected.len()).await, expected);
    // A stalled subscriber resumes without a gap.
    assert_eq!(take(&mut stalled[7], expected.len()).await, expected);
    drop(stalled);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reset_is_disabled_by_default() {
    let service = TestServer::start().await;
    let mut client = service.ingest_client().await;
    let id = new_id();
    client.submit(submit_request(&id, 0..3)).await.unwrap();
    assert_rejected(client.reset(ResetRequest {}).await, Code::PermissionDenied, "allow_reset");
    assert_eq!(client.read(read_request(&id, 1, true)).await.unwrap().into_inner().records.len(), 3);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reset_cancels_only_callers_subscriptions() {
    let service = TestServer::with_config(|config| config.allow_reset = true).await;
    let collection = StreamId::from_u128(0x5e7);
    let [caller, other] = [service.address; 2].map(connect);
    let (tx, rx) = mpsc::channel();
    let consume = move |records: &[LogRecord]| {
        records.iter().try_for_each(|entry| tx.send(entry.record.id().to_owned())).map_err(Into::into)
    };
    other.subscribe(collection, SubscribeOptions::new(), consume).unwrap().detach();
    caller.subscribe(collection, SubscribeOptions::new(), |_| Ok(())).unwrap().detach();
    caller.reset().unwrap();
    assert_eq!(caller.status().unwrap().subscriptions.len(), 0);
    caller.submit_embeddings(collection, &[OperationRecord::add("after")]).unwrap();
    assert_eq!(rx.recv_timeout(TIMEOUT).unwrap(), "after");
    drop((caller, other));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_is_downloaded_only_into_a_new_directory() {
    let log = TestLog::directory_only();
    let backups = tempfile::tempdir().unwrap();
    let service = TestServer::with_log(&log, |_| ()).await;
    let mut client = service.ingest_client().await;
    let id = new_id();
    let target = backups.path().join("copy");
    let remote = connect(service.address);
    client.submit(submit_request(&id, 0..3_000)).await.unwrap();
    remote.snapshot(&target).unwrap();
    client.submit(submit_request(&id, 0..3_000)).await.unwrap();
    let error = remote.snapshot(&target).unwrap_err().to_string();
    assert!(error.contains("expected a new or empty directory"), "{error}");
    let records = testkit::read_stream(&Log::open_read_only(&target).unwrap(), id.parse().unwrap());
    assert_eq!(records.iter().filter(|record| !record.payload.is_empty()).count(), 3_000);
    assert_eq!(std::fs::read_dir(backups.path()).unwrap().count(), 1, "temporary files were left behind");
    let mut names = std::fs::read_dir(log.directory()).unwrap().map(|file| file.unwrap().file_name());
    assert!(names.all(|name| !name.to_string_lossy().starts_with("stratalog-snapshot")));
    drop(remote);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_are_supported_only_for_directories() {
    let service = TestServer::start().await;
    let result = service.ingest_client().await.snapshot(SnapshotRequest {}).await.map(drop);
    match is_postgres() {
        true => assert_rejected(result, Code::InvalidArgument, "snapshot"),
        false => result.unwrap(),
    }
    service.shutdown().await;
}

/// A truncated snapshot could be mistaken for a complete log.
#[tokio::test(flavor = "multi_thread")]
async fn snapshot_interrupted_by_shutdown_fails() {
    let service = TestServer::with_log(&TestLog::directory_only(), |_| ()).await;
    // The snapshot must be much larger than the stream's buffers.
    let batch = testkit::batch(0, 24, 1 << 20);
    service.ingest.log().unwrap().stream(StreamId::from_u128(1)).append(&batch).unwrap();
    let probe = service.ingest_client().await.subscribe(read_request(&new_id(), 1, false)).await;
    let mut parts = service.ingest_client().await.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
    parts.message().await.unwrap().unwrap();
    let shutdown = tokio::spawn(service.shutdown());
    // The subscription fails as soon as the shutdown begins.
    probe.unwrap().into_inner().message().await.unwrap_err();
    let mut result = parts.message().await;
    while let Ok(Some(part)) = &result {
        assert!(!part.is_last, "the snapshot was not interrupted");
        result = parts.message().await;
    }
    assert_rejected(result, Code::Unavailable, "shutting down");
    shutdown.await.unwrap();
}

/// Tokio's channels stay pending once a task has performed 128 operations without yielding.
#[tokio::test(flavor = "multi_thread")]
async fn blocking_wait_ignores_cooperative_budget() {
    let service = TestServer::start().await;
    let client = connect(service.address);
    let id = StreamId::from_u128(1);
    let submit = |_| client.collection(id).submit(&[OperationRecord::delete("a")]).unwrap();
    let pending: Vec<_> = (0..200).map(submit).collect();
    let runtime = tokio::runtime::Handle::current();
    let wait_all = async { pending.into_iter().try_for_each(|submit| submit.wait().map(drop)) };
    testkit::with_timeout(move || runtime.block_on(wait_all)).unwrap();
    drop(client);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_removes_only_abandoned_downloads() {
    let log = TestLog::directory_only();
    let parent = tempfile::tempdir().unwrap();
    let service = TestServer::with_log(&log, |_| ()).await;
    service.ingest_client().await.submit(submit_request(&new_id(), 0..10)).await.unwrap();
    let paths = [
        "a.b.received-00000000000000a1",
        "a.b.received-00000000000000a2",
        "a.c.received-00000000000000a3",
        "a.b.received-2024",
    ]
    .map(|name| parent.path().join(name));
    paths.iter().for_each(|path| std::fs::create_dir_all(path.join("data")).unwrap());
    let active = std::fs::File::open(&paths[1]).unwrap();
    active.lock().unwrap();
    let report = connect(service.address).snapshot(parent.path().join("a.b")).unwrap();
    assert_eq!(report.written_bytes, report.bytes);
    assert_eq!(paths.map(|path| path.exists()), [false, true, true, true]);
    service.shutdown().await;
}

/// Compaction starts a new segment and a spare, whose preallocated space must not hide what it freed.
#[test]
fn compaction_reports_the_space_that_it_freed() {
    let log = TestLog::directory_only();
    let (_daemon, address) = Daemon::spawn(&mut Daemon::command(&log));
    let client = connect(address);
    let records = vec![stratalog::ingest::OperationRecord::delete("x".repeat(20_000)); 10];
    for n in 0..40 {
        client.collection(testkit::stream(1 + n % 4)).append(&records).unwrap();
    }
    client.delete_log(testkit::stream(1)).unwrap();
    let report = client.compact(&stratalog::CompactOptions::new()).unwrap();
    assert!((6_000_000..6_200_000).contains(&report.bytes_after), "{report:?}");
}
