//! No number in a request can make the log unusable.

use std::fmt::Debug;

use stratalog::{ErrorKind, LogOffset};
use stratalog_service::v1::ingest_client::IngestClient;
use stratalog_service::v1::locate_request::At;
use stratalog_service::v1::read_request::Start;
use stratalog_service::v1::submit_request::Condition;
use stratalog_service::{chroma, v1};
use tonic::{Code, Status};

use crate::running::{Running, new_id, push, record, refused, run};

const EXTREMES: [u64; 5] = [(1 << 62) + 1, (1 << 63) - 2, (1 << 63) - 1, 1 << 63, u64::MAX];

#[test]
fn continue_cannot_exhaust_the_sequence_numbers() {
    run(async {
        let mut service = Running::with(|_| ()).await;
        let mut client = IngestClient::connect(format!("http://{}", service.address)).await.unwrap();
        let request =
            |id: &str, next_log_offset| v1::ContinueRequest { collection: id.into(), next_log_offset };
        let limit = (1 << 48) + 1;
        for next in EXTREMES.into_iter().chain([0, limit + 1]) {
            refused(client.r#continue(request(&new_id(), next)).await, Code::InvalidArgument, "log_offset");
        }
        for next in EXTREMES {
            let error = service.ingest.continue_log(new_id().parse().unwrap(), LogOffset(next)).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
        }
        assert_eq!(service.ingest.status().unwrap().newest_seq_id.0, 0);
        for _ in 0..5 {
            let id = new_id();
            client.r#continue(request(&id, limit)).await.unwrap();
            assert_eq!(service.push(&id, 1).await.unwrap().first_inserted_record_offset, Some(limit as i64));
        }
        assert!(service.ingest.status().unwrap().newest_seq_id.0 < limit + 100, "the jumps must not add up");
        service.end().await;
    });
}

/// A request may succeed or be rejected, but must not cause a panic or a backend failure.
#[track_caller]
fn handled<T: Debug>(outcome: Result<T, Status>) {
    if let Err(status) = outcome {
        let rejections = [Code::InvalidArgument, Code::FailedPrecondition, Code::NotFound];
        assert!(rejections.contains(&status.code()), "{status:?}");
    }
}

#[test]
fn extreme_values_in_stratalog_requests_are_harmless() {
    run(async {
        let mut service = Running::with(|_| ()).await;
        let mut client = IngestClient::connect(format!("http://{}", service.address)).await.unwrap();
        let (filled, empty) = (new_id(), new_id());
        service.push(&filled, 3).await.unwrap();
        for (n, id) in EXTREMES.into_iter().flat_map(|n| [(n, &filled), (n, &empty)]) {
            let submit = |collection| v1::SubmitRequest {
                collection,
                operations: vec![record(1)],
                ..Default::default()
            };
            let none_written = v1::NoneWritten { ids: vec!["a".into()], since: n };
            for condition in [Condition::NextLogOffset(n), Condition::NoneWritten(none_written)] {
                handled(
                    client
                        .submit(v1::SubmitRequest { condition: Some(condition), ..submit(id.clone()) })
                        .await,
                );
            }
            let producer = Some(v1::Producer { id: vec![7; 16].into(), sequence: n });
            handled(client.submit(v1::SubmitRequest { producer, ..submit(new_id()) }).await);
            for start in [None, Some(Start::FromLogOffset(n)), Some(Start::AfterSeqId(n))] {
                let (collection, max_records) = (id.clone(), u32::MAX);
                handled(
                    client
                        .read(v1::ReadRequest {
                            collection,
                            start,
                            max_records,
                            max_bytes: n,
                            operations: true,
                        })
                        .await,
                );
            }
            for at in [At::LogOffset(n), At::SeqId(n)] {
                handled(client.locate(v1::LocateRequest { collection: id.clone(), at: Some(at) }).await);
            }
            let cursor = v1::MoveCursorRequest { collection: id.clone(), name: "c".into(), seq_id: n };
            handled(client.advance_cursor(cursor.clone()).await);
            handled(client.rollback_cursor(cursor).await);
            let backlogs =
                v1::ListBacklogsRequest { cursor: "c".into(), min_records: n, ..Default::default() };
            handled(client.list_backlogs(backlogs).await);
            handled(client.purge(v1::PurgeRequest { collection: id.clone(), upto_seq_id: n }).await);
            let fork = v1::ForkRequest { source: id.clone(), target: new_id(), from_log_offset: n };
            refused(client.fork(fork).await, Code::InvalidArgument, "from");
        }
        assert_unchanged(service, &filled, &empty).await;
    });
}

#[test]
fn extreme_values_in_chroma_requests_are_harmless() {
    run(async {
        let mut service = Running::with(|_| ()).await;
        let (mut client, filled, empty) = (service.client.clone(), new_id(), new_id());
        service.push(&filled, 3).await.unwrap();
        for (n, id) in EXTREMES.into_iter().flat_map(|n| [(n, &filled), (n, &empty)]) {
            let signed = n as i64;
            let condition = Some(chroma::PushLogsCondition { observed_log_offset: signed, read_ids: vec![] });
            handled(
                client
                    .push_logs(chroma::PushLogsRequest { records: vec![record(1)], condition, ..push(id) })
                    .await,
            );
            for start_from_offset in [1, signed] {
                let pull = chroma::PullLogsRequest {
                    collection_id: id.clone(),
                    start_from_offset,
                    batch_size: i32::MAX,
                    end_timestamp: signed,
                    database_name: String::new(),
                };
                handled(client.pull_logs(pull).await);
            }
            handled(service.update(id, signed).await);
            handled(service.rollback(id, signed).await);
            service.dirty(n).await;
            let log_to_scrub = Some(chroma::scrub_log_request::LogToScrub::CollectionId(id.clone()));
            handled(
                client
                    .scrub_log(chroma::ScrubLogRequest {
                        log_to_scrub,
                        max_bytes_to_read: n,
                        ..Default::default()
                    })
                    .await,
            );
        }
        assert_unchanged(service, &filled, &empty).await;
    });
}

async fn assert_unchanged(mut service: Running, filled: &str, empty: &str) {
    assert_eq!(service.push(filled, 1).await.unwrap().first_inserted_record_offset, Some(4));
    assert_eq!(service.push(empty, 1).await.unwrap().first_inserted_record_offset, Some(1));
    assert_eq!(service.pull(filled, 1, 4).await.unwrap().len(), 4);
    assert!(service.ingest.status().unwrap().newest_seq_id.0 < 100);
    service.end().await;
}
