//! What a client says of batches whose answers were lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use stratalog::ingest::{Error, Ingest, OperationRecord, Producer as _, SubmitOptions};
use stratalog::{Error as LogError, ErrorKind, LogOffset, ProducerId, StreamId};
use stratalog_client::ClientOptions;
use stratalog_proto::idempotency::RequestId;
use stratalog_service::v1::ingest_client::IngestClient;
use stratalog_service::v1::{DeleteRequest, SubmitRequest};
use tonic::{Code, Request};

use crate::backend::TestLog;
use crate::bad_network;
use crate::running::{Running, refused, run};

const COLLECTION: StreamId = StreamId::from_u128(1);

/// What a client does blocks, so it has a thread of its own.
async fn aside<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.unwrap()
}

fn connect(address: std::net::SocketAddr, deadline: u64) -> Result<Ingest, Error> {
    ClientOptions::new().deadline(Duration::from_millis(deadline)).connect(&format!("http://{address}"))
}

#[test]
fn a_batch_that_was_sent_is_not_called_unwritten_when_no_answer_comes() {
    run(async {
        let service = Running::with(|_| ()).await;
        let mute = Arc::new(AtomicBool::new(false));
        let address = bad_network::mute_from(service.address, Arc::clone(&mute)).await;
        let outcome = aside(move || {
            let client = connect(address, 500).unwrap();
            mute.store(true, Ordering::SeqCst);
            client.submit_embedding(COLLECTION, &OperationRecord::delete("a")).unwrap_err()
        });
        let outcome = outcome.await;
        assert!(matches!(outcome, Error::OutcomeUnknown { .. }), "{outcome}");
        assert_eq!(outcome.kind(), ErrorKind::Conflict);
        assert_eq!(service.ingest.log_offsets(COLLECTION).unwrap().end, LogOffset(2), "it was written");
        service.end().await;
    });
}

#[test]
fn where_no_service_is_nothing_was_written() {
    run(async {
        let service = Running::with(|_| ()).await;
        let address = service.address;
        let client = aside(move || connect(address, 500).unwrap()).await;
        service.end().await;
        let outcome =
            aside(move || client.submit_embedding(COLLECTION, &OperationRecord::delete("a")).unwrap_err());
        let outcome = outcome.await;
        assert!(matches!(outcome, Error::Unreachable { .. }), "{outcome}");
        let outcome = aside(move || connect(address, 200).unwrap_err()).await;
        assert!(matches!(outcome, Error::Unreachable { .. }), "{outcome}");
    });
}

/// Its caller may have submitted it again by then.
#[test]
fn a_batch_that_was_called_unwritten_is_not_sent_when_the_service_comes_back() {
    run(async {
        let log = TestLog::new();
        let service = Running::on(&log, |_| ()).await;
        let address = service.address;
        // It ends between two tries to connect, which are a second apart by then.
        let client = aside(move || connect(address, 2_700).unwrap()).await;
        service.end().await;
        let submit = |client: Ingest| {
            aside(move || client.submit_embedding(COLLECTION, &OperationRecord::delete("a")))
        };
        let outcome = submit(client.clone()).await.unwrap_err();
        assert!(matches!(outcome, Error::Unreachable { .. }), "{outcome}");
        let service = Running::on(&log, |config| config.listen = address).await;
        submit(client.clone()).await.unwrap();
        assert_eq!(service.ingest.log_offsets(COLLECTION).unwrap().end, LogOffset(2), "it was written twice");
        aside(move || drop(client)).await;
        service.end().await;
    });
}

/// The second delete would drop what was written after the first.
#[test]
fn a_delete_that_another_service_of_the_same_log_may_have_made_is_not_made_again() {
    run(async {
        let services = [
            Running::with(|config| config.backend = Some("elsewhere".into())).await,
            Running::with(|config| config.backend = Some("elsewhere".into())).await,
        ];
        let id = RequestId::random();
        let delete = async |service: &Running, made_to: Option<&str>| {
            let mut client = IngestClient::connect(format!("http://{}", service.address)).await.unwrap();
            let mut request = Request::new(DeleteRequest { collection: COLLECTION.to_string() });
            id.insert_into(request.metadata_mut(), made_to);
            client.delete(request).await.map(drop)
        };
        let [first, second] = &services;
        delete(first, None).await.unwrap();
        delete(first, Some("")).await.unwrap();
        refused(delete(second, Some("")).await, Code::Aborted, "its outcome is unknown");
        for service in services {
            service.end().await;
        }
    });
}

/// The log knows the last batch of a producer only. An earlier one that is sent again is no new one.
#[test]
fn batches_under_numbers_of_the_caller_are_written_once_and_never_called_unwritten() {
    run(async {
        let service = Running::with(|_| ()).await;
        let address = bad_network::before(service.address, 7).await;
        let unknown = aside(move || {
            let client = connect(address, 20_000).unwrap();
            let mut unknown = 0;
            for round in 0..30 {
                let pending: Vec<_> = (1..=20)
                    .map(|k| {
                        let options = SubmitOptions::new().producer(ProducerId::from_u128(5), round * 20 + k);
                        client.submit_async(COLLECTION, &[OperationRecord::delete("a")], &options).unwrap()
                    })
                    .collect();
                for one in pending {
                    match one.wait() {
                        Ok(appended) => assert_eq!(appended.count, 1),
                        Err(Error::OutcomeUnknown { .. }) => unknown += 1,
                        Err(error) => panic!("{error}"),
                    }
                }
            }
            client.close().unwrap();
            unknown
        });
        assert!(unknown.await < 600);
        assert_eq!(service.ingest.log_offsets(COLLECTION).unwrap().end, LogOffset(601));
        service.end().await;
    });
}

#[test]
fn a_request_that_is_too_large_ends_the_stream_with_a_reason_after_those_before_it() {
    run(async {
        let service = Running::with(|config| config.limits.max_message_bytes = 1 << 16).await;
        let mut client = IngestClient::connect(format!("http://{}", service.address)).await.unwrap();
        let mut record = Vec::new();
        OperationRecord::delete("a").encode_into(&mut record).unwrap();
        let batch = |count| SubmitRequest {
            collection: COLLECTION.to_string(),
            records: vec![record.clone().into(); count],
            ..Default::default()
        };
        let requests = tokio_stream::iter([batch(1), batch(1 << 14), batch(1)]);
        let mut answers = client.submit_all(requests).await.unwrap().into_inner();
        assert!(answers.message().await.unwrap().is_some());
        assert_eq!(answers.message().await.unwrap_err().code(), Code::OutOfRange);
        let address = service.address;
        let refused = aside(move || {
            let client = connect(address, 5_000).unwrap();
            let many = vec![OperationRecord::delete("a"); 1 << 14];
            let refused = client.submit_embeddings(COLLECTION, &many).unwrap_err();
            client.submit_embedding(COLLECTION, &OperationRecord::delete("a")).unwrap();
            refused
        });
        let refused = refused.await;
        assert!(matches!(refused, Error::Log(LogError::Limit { .. })), "{refused}");
        service.end().await;
    });
}
