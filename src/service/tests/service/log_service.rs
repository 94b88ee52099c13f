//! Pushes, pulls, forks and inspection through Chroma's `LogService` API.

use std::collections::HashMap;

use stratalog::{LogOffset, StreamId};
use stratalog_service::chroma::purge_from_cache_request::EntryToEvict;
use stratalog_service::chroma::scrub_log_request::LogToScrub;
use stratalog_service::chroma::update_metadata_value::Value;
use stratalog_service::chroma::*;
use tonic::{Code, Status};

use crate::support::*;

fn values() -> HashMap<String, UpdateMetadataValue> {
    let sparse =
        SparseVector { indices: vec![1, 7], values: vec![0.5, -0.0], tokens: vec!["a".into(), "b".into()] };
    let values = [
        ("string", Value::StringValue("naïve \0".into())),
        ("int", Value::IntValue(i64::MIN)),
        ("float", Value::FloatValue(-0.0)),
        ("bool", Value::BoolValue(false)),
        ("sparse", Value::SparseVectorValue(sparse)),
        ("bools", Value::BoolListValue(BoolListValue { values: vec![true, false] })),
        ("ints", Value::IntListValue(IntListValue { values: vec![] })),
        ("floats", Value::DoubleListValue(DoubleListValue { values: vec![1.5] })),
        ("strings", Value::StringListValue(StringListValue { values: vec![String::new()] })),
        ("chroma:document", Value::StringValue("text".into())),
        ("chroma:uri", Value::StringValue("file:///a".into())),
    ];
    let values =
        values.into_iter().map(|(key, value)| (key.to_owned(), UpdateMetadataValue { value: Some(value) }));
    values.chain([("removed".to_owned(), UpdateMetadataValue { value: None })]).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn all_fields_round_trip() {
    let mut service = TestServer::start().await;
    let id = new_id();
    let all_types = UpdateMetadata { metadata: values() };
    let document_only = values().into_iter().filter(|(key, _)| key == "chroma:document").collect();
    let removed = HashMap::from([("chroma:document".to_owned(), UpdateMetadataValue { value: None })]);
    let metadata = [
        Some(all_types),
        None,
        Some(UpdateMetadata::default()),
        Some(UpdateMetadata { metadata: document_only }),
        Some(UpdateMetadata { metadata: removed }),
    ];
    let encodings = [ScalarEncoding::Float32, ScalarEncoding::Int32];
    let records: Vec<_> = (0..5i32)
        .zip(metadata)
        .map(|(n, metadata)| OperationRecord {
            id: format!("id {n}"),
            vector: (n != 3).then(|| Vector {
                dimension: n,
                vector: vec![0xff - n as u8; 4 * n as usize].into(),
                encoding: encodings[n as usize % 2].into(),
            }),
            metadata,
            operation: n,
        })
        .collect();
    let response =
        service.client.push_logs(PushLogsRequest { records: records.clone(), ..push_request(&id) }).await;
    let response = response.unwrap().into_inner();
    assert_eq!((response.record_count, response.first_inserted_record_offset), (5, Some(1)));
    let actual = service.pull(&id, 1, 5).await.unwrap();
    let expected =
        (1..).zip(records).map(|(log_offset, record)| LogRecord { log_offset, record: Some(record) });
    assert_eq!(actual, expected.collect::<Vec<_>>());
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pull_returns_exact_range_of_one_collection() {
    let mut service = TestServer::start().await;
    let id = new_id();
    let other = new_id();
    for round in 0..10 {
        let response = service.push(&id, 10).await.unwrap();
        assert_eq!(response.first_inserted_record_offset, Some(round * 10 + 1));
        assert_eq!(service.push(&other, 1).await.unwrap().first_inserted_record_offset, Some(round + 1));
        assert_eq!(service.scout(&id).await, (round * 10 + 11, 1));
    }
    for (start, size) in [(1, 100), (1, 1), (37, 41), (100, 1)] {
        assert_pull_range(&mut service, &id, start, size).await;
    }
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_collection_is_empty() {
    let mut service = TestServer::start().await;
    let id = new_id();
    assert_eq!(service.scout(&id).await, (1, 1));
    for start in [0, 1, 5_000] {
        assert_eq!(service.pull(&id, start, 0).await.unwrap(), []);
    }
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_push_round_trips() {
    let mut service = TestServer::start().await;
    let id = new_id();
    let large = |n: u64| OperationRecord {
        vector: Some(Vector { dimension: 512, vector: vec![n as u8; 2_048].into(), encoding: 0 }),
        ..record(n)
    };
    let records: Vec<_> = (0..1_000).map(large).collect();
    service
        .client
        .push_logs(PushLogsRequest { records: records.clone(), ..push_request(&id) })
        .await
        .unwrap();
    let actual = service.pull(&id, 1, 1_000).await.unwrap();
    assert!(actual.into_iter().filter_map(|entry| entry.record).eq(records));
    service.shutdown().await;
}

async fn assert_pull_range(service: &mut TestServer, id: &str, start: i64, size: i32) {
    let actual: Vec<_> =
        service.pull(id, start, size).await.unwrap().iter().map(|entry| entry.log_offset).collect();
    assert_eq!(actual, (start..start + i64::from(size)).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
async fn pull_can_start_and_end_inside_a_batch() {
    let mut service = TestServer::start().await;
    let id = new_id();
    for _ in 0..3 {
        service.push(&id, 3).await.unwrap();
    }
    for start in 1..=9 {
        for size in 1..=10 - start {
            assert_pull_range(&mut service, &id, start.into(), size).await;
        }
    }
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pull_can_span_over_a_thousand_batches() {
    let log = TestLog::new();
    let id = new_id();
    let ingest = log.open_with(testkit::buffered_options());
    let mut service = TestServer::with_ingest(ingest, |config| log.configure(config)).await;
    for _ in 0..1_100 {
        service.push(&id, 1).await.unwrap();
    }
    assert_pull_range(&mut service, &id, 1, 1_100).await;
    assert_pull_range(&mut service, &id, 50, 1_001).await;
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn skipped_records_do_not_count_towards_byte_limit() {
    let mut service = TestServer::start().await;
    let id = new_id();
    for _ in 0..3 {
        service.push(&id, 9).await.unwrap();
    }
    let read = |bytes| {
        service.ingest.collection(parse_id(&id)).read_page(stratalog::LogOffset(9), 100, bytes).unwrap()
    };
    let size = read(0)[0].record.payload().len() as u64;
    assert_eq!([0, 3 * size - 1, 3 * size, 100 * size].map(|bytes| read(bytes).len()), [1, 2, 3, 19]);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_push_writes_nothing() {
    let mut service = TestServer::start().await;
    let id = new_id();
    let request_with = |modify: &dyn Fn(&mut PushLogsRequest)| {
        let mut request = PushLogsRequest { records: vec![record(1), record(2)], ..push_request(&id) };
        modify(&mut request);
        request
    };
    let vector = |dimension, bytes: usize, encoding| {
        Some(Vector { dimension, vector: vec![0; bytes].into(), encoding })
    };
    let cases: [(PushLogsRequest, &str); 12] = [
        (request_with(&|push| push.records.clear()), "Too few records"),
        (request_with(&|push| push.collection_id = "seven".into()), "Failed to parse collection id"),
        (request_with(&|push| push.collection_id = String::new()), "Failed to parse collection id"),
        (request_with(&|push| push.database_name = "ab".into()), "Database name invalid"),
        (request_with(&|push| push.cmek = Some(Cmek::default())), "cmek"),
        (request_with(&|push| push.records[1].operation = 5), "record 1: operation"),
        (request_with(&|push| push.records[1].operation = -1), "record 1: operation"),
        (request_with(&|push| push.records[1].vector = vector(3, 8, 0)), "expected 3 numbers"),
        (request_with(&|push| push.records[1].vector = vector(-1, 0, 0)), "expected -1 numbers"),
        (request_with(&|push| push.records[1].vector = vector(2, 7, 0)), "found 7 bytes"),
        (request_with(&|push| push.records[1].vector = vector(1, 4, 9)), "found 9"),
        (request_with(&|push| push.records[1].id = "x".repeat(70_000)), "id"),
    ];
    for (request, message) in cases {
        assert_rejected(service.client.push_logs(request).await, Code::InvalidArgument, message);
    }
    let topology = request_with(&|push| push.database_name = "eu+default".into());
    assert_rejected(service.client.push_logs(topology).await, Code::NotFound, "topology");
    assert_eq!(service.scout(&id).await, (1, 1));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn out_of_range_pull_is_rejected() {
    let mut service = TestServer::start().await;
    let id = new_id();
    service.push(&id, 5).await.unwrap();
    for (start, size) in [(1, 6), (5, 2), (6, 1), (0, 1), (-3, 1), (i64::MAX, i32::MAX)] {
        assert_rejected(service.pull(&id, start, size).await, Code::NotFound, "pull-logs-reason");
    }
    assert_rejected(service.pull(&id, 1, -1).await, Code::InvalidArgument, "batch_size");
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn message_limit_applies_to_requests_and_responses() {
    let mut service = TestServer::with_config(|config| config.limits.max_message_bytes = 100_000).await;
    let id = new_id();
    for _ in 0..3 {
        service.push(&id, 1_000).await.unwrap();
    }
    let too_large = service.push(&id, 10_000).await;
    assert_rejected(too_large, Code::OutOfRange, "100000");
    assert_rejected(service.pull(&id, 1, 3_000).await, Code::ResourceExhausted, "reduce batch_size");
    assert_eq!(service.pull(&id, 1, 500).await.unwrap().len(), 500);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unsupported_methods_are_rejected() {
    let mut service = TestServer::start().await;
    let collection_id = new_id();
    let seal = SealLogRequest { collection_id: collection_id.clone() };
    assert_rejected(service.client.seal_log(seal).await, Code::FailedPrecondition, "sealing");
    let migrate = MigrateLogRequest { collection_id: collection_id.clone() };
    assert_rejected(service.client.migrate_log(migrate).await, Code::FailedPrecondition, "migration");
    let fragments = ScoutLogFragmentsRequest { collection_id, ..Default::default() };
    assert_rejected(service.client.scout_log_fragments(fragments).await, Code::Unimplemented, "PullLogs");
    service.shutdown().await;
}

async fn push_if(service: &mut TestServer, id: &str, next: i64, read: &[&str], n: u64) -> Result<(), Status> {
    let read_ids = read.iter().map(|id| (*id).to_owned()).collect();
    let condition = Some(PushLogsCondition { observed_log_offset: next, read_ids });
    let request = PushLogsRequest { records: vec![record(n)], condition, ..push_request(id) };
    service.client.push_logs(request).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn conditional_push_detects_conflicts() {
    let mut service = TestServer::start().await;
    let id = new_id();
    service.push(&id, 3).await.unwrap();
    push_if(&mut service, &id, 4, &["id 0", "id 1"], 7).await.unwrap();
    // These writers observed the log before the previous push.
    for (read, written) in [(&["id 7"][..], 9), (&[][..], 7)] {
        let conflict = push_if(&mut service, &id, 4, read, written).await.unwrap_err();
        assert_eq!((conflict.code(), conflict.message()), (Code::Aborted, "conditional write conflict"));
    }
    push_if(&mut service, &id, 4, &["id 1"], 9).await.unwrap();
    assert_eq!(service.scout(&id).await.0, 6);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_condition_is_rejected() {
    let mut service = TestServer::start().await;
    let id = new_id();
    service.push(&id, 5).await.unwrap();
    for next in [-1, 7, i64::MAX] {
        assert_rejected(push_if(&mut service, &id, next, &[], 9).await, Code::InvalidArgument, "expected");
    }
    assert_rejected(push_if(&mut service, &id, 6, &[""], 9).await, Code::InvalidArgument, "empty");
    assert_rejected(push_if(&mut service, &id, 0, &[], 9).await, Code::FailedPrecondition, "found 0");
    service.update(&id, 3).await.unwrap();
    let third = service.ingest.collection(parse_id(&id)).seq_id_at(LogOffset(3)).unwrap().unwrap();
    let collection = service.ingest.collection(parse_id(&id));
    collection.cursor(stratalog::internal::CHROMA_RETENTION_CURSOR).advance(third).unwrap();
    collection.purge(third).unwrap();
    assert_rejected(push_if(&mut service, &id, 2, &[], 9).await, Code::FailedPrecondition, "purged");
    assert_eq!(service.scout(&id).await.0, 6);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fork_starts_at_compaction_offset() {
    let mut service = TestServer::start().await;
    let source = new_id();
    let target = new_id();
    service.push(&source, 10).await.unwrap();
    service.update(&source, 4).await.unwrap();
    assert_eq!(service.fork(&source, &target).await.unwrap(), (4, 10));
    crate::chroma::SHARED.set_position(&target, 4);
    assert_eq!(service.scout(&target).await, (11, 5));
    assert_eq!(service.pull(&target, 5, 6).await.unwrap(), service.pull(&source, 5, 6).await.unwrap());
    assert_rejected(service.pull(&target, 4, 1).await, Code::NotFound, "purged");
    service.push(&source, 1).await.unwrap();
    assert_eq!(service.push(&target, 2).await.unwrap().first_inserted_record_offset, Some(11));
    assert_eq!((service.scout(&source).await.0, service.scout(&target).await.0), (12, 13));
    assert_rejected(service.fork(&source, &target).await, Code::AlreadyExists, &target);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fork_cannot_take_over_a_named_collection() {
    let mut service = TestServer::start().await;
    let source = new_id();
    service.push(&source, 1).await.unwrap();
    let target = StreamId::named("orders").to_string();
    assert_rejected(service.fork(&source, &target).await, Code::InvalidArgument, "derived from a name");
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_collection_can_be_forked() {
    let mut service = TestServer::start().await;
    let target = new_id();
    assert_eq!(service.fork(&new_id(), &target).await.unwrap(), (0, 0));
    assert_eq!(service.push(&target, 1).await.unwrap().first_inserted_record_offset, Some(1));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn inspect_reports_log_state() {
    let mut service = TestServer::start().await;
    let id = new_id();
    let request =
        |id: &str| InspectLogStateRequest { collection_id: id.into(), database_name: "default".into() };
    let state = service.client.inspect_log_state(request(&id)).await.unwrap().into_inner();
    assert_eq!((state.start, state.limit, state.json.as_str()), (0, 0, "{}"));
    service.push(&id, 10).await.unwrap();
    service.update(&id, 4).await.unwrap();
    let state = service.client.inspect_log_state(request(&id)).await.unwrap().into_inner();
    assert_eq!((state.start, state.limit), (5, 11));
    assert!(state.json.contains("\"compaction\":4"), "{}", state.json);
    let markers =
        service.client.inspect_dirty_log(InspectDirtyLogRequest {}).await.unwrap().into_inner().markers;
    assert!(markers.len() == 1 && markers[0].contains("\"log_position\":5"), "{markers:?}");
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scrub_respects_byte_limit() {
    let mut service = TestServer::start().await;
    let id = new_id();
    service.push(&id, 100).await.unwrap();
    let scrub = |max_bytes_to_read| ScrubLogRequest {
        log_to_scrub: Some(LogToScrub::CollectionId(id.clone())),
        max_bytes_to_read,
        ..Default::default()
    };
    let full = service.client.scrub_log(scrub(0)).await.unwrap().into_inner();
    assert!(full.bytes_read > 1_000 && !full.short_read && full.errors.is_empty(), "{full:?}");
    let partial = service.client.scrub_log(scrub(200)).await.unwrap().into_inner();
    assert!(partial.bytes_read < 400 && partial.short_read, "{partial:?}");
    assert_rejected(
        service.client.scrub_log(ScrubLogRequest::default()).await,
        Code::NotFound,
        "log_to_scrub",
    );
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cache_eviction_only_validates_its_request() {
    let mut service = TestServer::start().await;
    let evict = |entry| PurgeFromCacheRequest { entry_to_evict: entry, database_name: String::new() };
    let entry = Some(EntryToEvict::CursorForCollectionId(new_id()));
    service.client.purge_from_cache(evict(entry)).await.unwrap();
    let invalid = Some(EntryToEvict::ManifestForCollectionId("x".into()));
    assert_rejected(
        service.client.purge_from_cache(evict(invalid)).await,
        Code::InvalidArgument,
        "collection id",
    );
    service.shutdown().await;
}
