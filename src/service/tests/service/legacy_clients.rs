//! The Python `LogService` of Chroma 1.5.9, which sends no database name and accepts short reads.

use std::time::{SystemTime, UNIX_EPOCH};

use stratalog_service::chroma::*;
use tonic::Code;

use crate::support::*;

fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos() as i64
}

#[tokio::test(flavor = "multi_thread")]
async fn immediate_retry_is_deduplicated() {
    let mut service = TestServer::start().await;
    let id = new_id();
    let push = |numbers: std::ops::Range<u64>| PushLogsRequest {
        collection_id: id.clone(),
        records: numbers.map(record).collect(),
        ..Default::default()
    };
    for (range, first) in [(0..3, 1), (0..3, 1), (3..4, 4), (0..3, 5), (1..3, 6), (0..3, 5)] {
        let response = service.client.push_logs(push(range.clone())).await.unwrap().into_inner();
        let expected = (range.count() as i32, Some(first));
        assert_eq!((response.record_count, response.first_inserted_record_offset), expected);
    }
    assert_eq!(service.scout(&id).await.0, 8);
    // The retry races with the original request.
    let mut original = service.client.clone();
    let mut retry = service.client.clone();
    let (original, retry) = tokio::join!(original.push_logs(push(10..14)), retry.push_logs(push(10..14)));
    assert_eq!(original.unwrap().into_inner(), retry.unwrap().into_inner());
    assert_eq!(service.scout(&id).await.0, 12);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn push_with_duplicate_ids_is_not_deduplicated() {
    let mut service = TestServer::start().await;
    let collection_id = new_id();
    for first in [1, 3, 5] {
        let records = vec![record(1), record(1)];
        let request = PushLogsRequest { collection_id: collection_id.clone(), records, ..Default::default() };
        let response = service.client.push_logs(request).await.unwrap().into_inner();
        assert_eq!(response.first_inserted_record_offset, Some(first));
    }
    service.shutdown().await;
}

/// Legacy clients pull several ranges in parallel and do not check for gaps.
#[tokio::test(flavor = "multi_thread")]
async fn pull_is_truncated_only_at_end_of_log() {
    let mut service = TestServer::with_config(|config| config.limits.max_message_bytes = 1 << 16).await;
    let id = new_id();
    for _ in 0..4 {
        service.push(&id, 500).await.unwrap();
    }
    let pull = |start, batch_size| PullLogsRequest {
        collection_id: id.clone(),
        start_from_offset: start,
        batch_size,
        end_timestamp: i64::MAX,
        database_name: String::new(),
    };
    assert_rejected(
        service.client.pull_logs(pull(1, 2_000)).await,
        Code::ResourceExhausted,
        "reduce batch_size",
    );
    let last = service.client.pull_logs(pull(1_901, 2_000)).await.unwrap().into_inner();
    assert_eq!(last.records.len(), 100);
    let malformed = stratalog::Batch::one(b"no record");
    service.ingest.collection(parse_id(&id)).append(&malformed).unwrap();
    assert_rejected(service.client.pull_logs(pull(1_901, 2_000)).await, Code::DataLoss, "2001");
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pull_returns_available_records_before_timestamp() {
    let mut service = TestServer::with_config(|config| config.retention.compacted_seconds = 0).await;
    let id = new_id();
    let pull = |start, end_timestamp| PullLogsRequest {
        collection_id: id.clone(),
        start_from_offset: start,
        batch_size: 100,
        end_timestamp,
        database_name: String::new(),
    };
    let before = now() - 1_000_000;
    let records = vec![record(1), record(2)];
    let request = PushLogsRequest { collection_id: id.clone(), records, ..Default::default() };
    assert_eq!(service.client.push_logs(request).await.unwrap().into_inner().record_count, 2);
    for (start, until, count) in [(1, now(), 2), (2, now(), 1), (3, now(), 0), (1, before, 0)] {
        let response = service.client.pull_logs(pull(start, until)).await.unwrap().into_inner();
        assert_eq!(response.records.len(), count, "from {start} until {until}");
    }
    service.update(&id, 2).await.unwrap();
    service.collect_garbage(&id).await;
    assert_rejected(service.client.pull_logs(pull(1, now())).await, Code::NotFound, "purged");
    service.shutdown().await;
}
