//! What is pushed is pulled: all of it, as it was, under the numbers that were told.

use std::collections::HashMap;

use stratalog_service::chroma::update_metadata_value::Value;
use stratalog_service::chroma::*;

use crate::running::{Running, new_id, push, run};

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

#[test]
fn every_field_comes_back() {
    run(async {
        let (mut service, id) = (Running::with(|_| ()).await, new_id());
        let all = UpdateMetadata { metadata: values() };
        let only_text = values().into_iter().filter(|(key, _)| key == "chroma:document").collect();
        let removed = HashMap::from([("chroma:document".to_owned(), UpdateMetadataValue { value: None })]);
        let metadata = [
            Some(all),
            None,
            Some(UpdateMetadata::default()),
            Some(UpdateMetadata { metadata: only_text }),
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
        let pushed =
            service.client.push_logs(PushLogsRequest { records: records.clone(), ..push(&id) }).await;
        let pushed = pushed.unwrap().into_inner();
        assert_eq!((pushed.record_count, pushed.first_inserted_record_offset), (5, Some(1)));
        let found = service.pull(&id, 1, 5).await.unwrap();
        let due =
            (1..).zip(records).map(|(log_offset, record)| LogRecord { log_offset, record: Some(record) });
        assert_eq!(found, due.collect::<Vec<_>>());
        service.end().await;
    });
}

#[test]
fn windows_are_exact_and_collections_apart() {
    run(async {
        let (mut service, id, other) = (Running::with(|_| ()).await, new_id(), new_id());
        for round in 0..10 {
            let pushed = service.push(&id, 10).await.unwrap();
            assert_eq!(pushed.first_inserted_record_offset, Some(round * 10 + 1));
            assert_eq!(service.push(&other, 1).await.unwrap().first_inserted_record_offset, Some(round + 1));
            assert_eq!(service.scout(&id).await, (round * 10 + 11, 1));
        }
        for (start, size) in [(1, 100), (1, 1), (37, 41), (100, 1)] {
            let found: Vec<_> =
                service.pull(&id, start, size).await.unwrap().iter().map(|one| one.log_offset).collect();
            assert_eq!(found, (start..start + i64::from(size)).collect::<Vec<_>>());
        }
        service.end().await;
    });
}

#[test]
fn an_unknown_collection_has_an_empty_log() {
    run(async {
        let mut service = Running::with(|_| ()).await;
        let id = new_id();
        assert_eq!(service.scout(&id).await, (1, 1));
        for start in [0, 1, 5_000] {
            assert_eq!(service.pull(&id, start, 0).await.unwrap(), []);
        }
        service.end().await;
    });
}

#[test]
fn a_push_of_a_thousand_records_of_two_kib_is_one_batch() {
    run(async {
        let (mut service, id) = (Running::with(|_| ()).await, new_id());
        let large = |n: u64| OperationRecord {
            vector: Some(Vector { dimension: 512, vector: vec![n as u8; 2_048].into(), encoding: 0 }),
            ..crate::running::record(n)
        };
        let records: Vec<_> = (0..1_000).map(large).collect();
        service.client.push_logs(PushLogsRequest { records: records.clone(), ..push(&id) }).await.unwrap();
        let found = service.pull(&id, 1, 1_000).await.unwrap();
        assert!(found.into_iter().filter_map(|one| one.record).eq(records));
        service.end().await;
    });
}

async fn assert_window(service: &mut Running, id: &str, start: i64, size: i32) {
    let found: Vec<_> =
        service.pull(id, start, size).await.unwrap().iter().map(|one| one.log_offset).collect();
    assert_eq!(found, (start..start + i64::from(size)).collect::<Vec<_>>());
}

#[test]
fn a_window_may_start_and_end_inside_a_push() {
    run(async {
        let (mut service, id) = (Running::with(|_| ()).await, new_id());
        for _ in 0..3 {
            service.push(&id, 3).await.unwrap();
        }
        for start in 1..=9 {
            for size in 1..=10 - start {
                assert_window(&mut service, &id, start.into(), size).await;
            }
        }
        service.end().await;
    });
}

#[test]
fn a_window_may_span_over_a_thousand_pushes() {
    run(async {
        let (mut service, id) = (Running::with(|_| ()).await, new_id());
        for _ in 0..1_100 {
            service.push(&id, 1).await.unwrap();
        }
        assert_window(&mut service, &id, 1, 1_100).await;
        assert_window(&mut service, &id, 50, 1_001).await;
        service.end().await;
    });
}

#[test]
fn records_before_a_window_do_not_count_towards_its_byte_limit() {
    run(async {
        let (mut service, id) = (Running::with(|_| ()).await, new_id());
        for _ in 0..3 {
            service.push(&id, 9).await.unwrap();
        }
        let read = |bytes| {
            service.ingest.read_log(id.parse().unwrap(), stratalog::LogOffset(9), 100, bytes).unwrap()
        };
        let size = read(0)[0].record.payload().len() as u64;
        assert_eq!([0, 3 * size - 1, 3 * size, 100 * size].map(|bytes| read(bytes).len()), [1, 2, 3, 19]);
        service.end().await;
    });
}
