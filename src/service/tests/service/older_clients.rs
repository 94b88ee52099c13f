//! Clients from before 2026 name no database. They ask for up to so many records, from before an instant.

use std::time::{SystemTime, UNIX_EPOCH};

use stratalog::ingest::Producer as _;
use stratalog_service::chroma::*;
use tonic::Code;

use crate::running::{Running, new_id, record, refused, run};

fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos() as i64
}

#[test]
fn a_push_that_is_sent_again_at_once_is_written_once() {
    run(async {
        let (mut service, id) = (Running::with(|_| ()).await, new_id());
        let push = |numbers: std::ops::Range<u64>| PushLogsRequest {
            collection_id: id.clone(),
            records: numbers.map(record).collect(),
            ..Default::default()
        };
        for (request, first) in [(0..3, 1), (0..3, 1), (3..4, 4), (0..3, 5), (1..3, 6), (0..3, 5)] {
            let pushed = service.client.push_logs(push(request.clone())).await.unwrap().into_inner();
            let expected = (request.count() as i32, Some(first));
            assert_eq!((pushed.record_count, pushed.first_inserted_record_offset), expected);
        }
        assert_eq!(service.scout(&id).await.0, 8);
        // Both tries at the same time.
        let (mut one, mut other) = (service.client.clone(), service.client.clone());
        let (one, other) = tokio::join!(one.push_logs(push(10..14)), other.push_logs(push(10..14)));
        assert_eq!(one.unwrap().into_inner(), other.unwrap().into_inner());
        assert_eq!(service.scout(&id).await.0, 12);
        service.end().await;
    });
}

#[test]
fn a_push_that_changes_an_id_twice_is_written_each_time() {
    run(async {
        let (mut service, collection_id) = (Running::with(|_| ()).await, new_id());
        for first in [1, 3, 5] {
            let records = vec![record(1), record(1)];
            let request =
                PushLogsRequest { collection_id: collection_id.clone(), records, ..Default::default() };
            let pushed = service.client.push_logs(request).await.unwrap().into_inner();
            assert_eq!(pushed.first_inserted_record_offset, Some(first));
        }
        service.end().await;
    });
}

/// They ask for several windows at once and look for no holes.
#[test]
fn a_window_is_cut_short_at_the_end_of_the_log_only() {
    run(async {
        let mut service = Running::with(|config| config.limits.max_message_bytes = 1 << 16).await;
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
        refused(service.client.pull_logs(pull(1, 2_000)).await, Code::ResourceExhausted, "reduce batch_size");
        let last = service.client.pull_logs(pull(1_901, 2_000)).await.unwrap().into_inner();
        assert_eq!(last.records.len(), 100);
        let malformed = stratalog::Batch::one(b"no record");
        service.ingest.submit_batch(id.parse().unwrap(), &malformed, &Default::default()).unwrap();
        refused(service.client.pull_logs(pull(1_901, 2_000)).await, Code::DataLoss, "2001");
        service.end().await;
    });
}

#[test]
fn an_older_client_gets_what_there_is_of_a_window() {
    run(async {
        let (mut service, id) = (Running::with(|_| ()).await, new_id());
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
            let found = service.client.pull_logs(pull(start, until)).await.unwrap().into_inner();
            assert_eq!(found.records.len(), count, "from {start} until {until}");
        }
        service.update(&id, 2).await.unwrap();
        service.ingest.purge_log(id.parse().unwrap()).unwrap();
        refused(service.client.pull_logs(pull(1, now())).await, Code::NotFound, "purged");
        service.end().await;
    });
}
