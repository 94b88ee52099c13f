//! What `stratalog.v1.Ingest` promises beyond what `Ingest` uses of it.

use std::sync::mpsc;
use std::time::Duration;

use stratalog::ingest::{Consumer as _, LogRecord, OperationRecord, Producer as _};
use stratalog::{Log, LogOffset, StreamId, SubscribeOptions};
use stratalog_service::v1::ingest_client::IngestClient;
use stratalog_service::v1::read_request::Start;
use stratalog_service::v1::{
    Columns, ReadRequest, ReadResponse, ResetRequest, SnapshotRequest, SubmitRequest, Text,
};
use tonic::transport::Channel;
use tonic::{Code, Streaming};

use crate::backend::{TestLog, is_postgres};
use crate::running::{Running, new_id, record, refused, run};

async fn connect(service: &Running) -> IngestClient<Channel> {
    IngestClient::connect(format!("http://{}", service.address)).await.unwrap()
}

/// Records as messages with fields, for clients that do not know how the log stores them.
fn fields(id: &str, numbers: std::ops::Range<u64>) -> SubmitRequest {
    SubmitRequest { collection: id.into(), operations: numbers.map(record).collect(), ..Default::default() }
}

fn subscription(id: &str, from: u64, operations: bool) -> ReadRequest {
    let start = Some(Start::FromLogOffset(from));
    ReadRequest { collection: id.into(), start, operations, ..Default::default() }
}

/// The next log_offsets, as many as asked for.
async fn take(answers: &mut Streaming<ReadResponse>, count: usize) -> Vec<u64> {
    let mut found = Vec::new();
    while found.len() < count {
        let next = tokio::time::timeout(Duration::from_secs(20), answers.message()).await;
        let records = next.unwrap().unwrap().unwrap().records;
        found.extend(records.iter().map(|one| one.log_offset));
    }
    found
}

#[test]
fn a_stream_has_what_is_there_and_then_what_comes() {
    run(async {
        let service = Running::with(|_| ()).await;
        let (mut client, id) = (connect(&service).await, new_id());
        client.submit(fields(&id, 0..10)).await.unwrap();
        let mut answers = client.subscribe(subscription(&id, 3, false)).await.unwrap().into_inner();
        assert_eq!(take(&mut answers, 8).await, (3..=10).collect::<Vec<_>>());
        client.submit(fields(&new_id(), 0..5)).await.unwrap();
        client.submit(fields(&id, 0..5)).await.unwrap();
        assert_eq!(take(&mut answers, 5).await, (11..=15).collect::<Vec<_>>());
        service.end().await;
        assert_eq!(answers.message().await.unwrap_err().code(), Code::Unavailable, "it is told of the end");
    });
}

#[test]
fn records_with_fields_come_back_as_they_were_submitted() {
    run(async {
        let service = Running::with(|_| ()).await;
        let (mut client, id) = (connect(&service).await, new_id());
        client.submit(fields(&id, 0..3)).await.unwrap();
        let found = client.read(subscription(&id, 1, true)).await.unwrap().into_inner().records;
        let operations: Vec<_> = found.into_iter().map(|one| one.operation.unwrap()).collect();
        assert_eq!(operations, (0..3).map(record).collect::<Vec<_>>());
        let both = SubmitRequest { records: vec![bytes::Bytes::from_static(b"x")], ..fields(&id, 0..1) };
        refused(client.submit(both).await, Code::InvalidArgument, "mutually exclusive");
        service.end().await;
    });
}

/// The service holds no more for a client that does not read than what is on its way.
#[test]
fn a_client_that_does_not_read_holds_up_nobody() {
    run(async {
        let service = Running::with(|_| ()).await;
        let (mut client, id) = (connect(&service).await, new_id());
        for _ in 0..20 {
            client.submit(fields(&id, 0..5_000)).await.unwrap();
        }
        let mut idle = Vec::new();
        for _ in 0..20 {
            // Streams of one connection share what it may have on its way.
            let mut client = connect(&service).await;
            idle.push(client.subscribe(subscription(&id, 1, false)).await.unwrap().into_inner());
        }
        let mut other = connect(&service).await;
        let mut answers = other.subscribe(subscription(&id, 1, false)).await.unwrap().into_inner();
        assert_eq!(take(&mut answers, 100_000).await, (1..=100_000).collect::<Vec<_>>());
        // And goes on where it was.
        assert_eq!(take(&mut idle[7], 100_000).await, (1..=100_000).collect::<Vec<_>>());
        drop(idle);
        service.end().await;
    });
}

#[test]
fn nobody_empties_the_log_unless_that_is_allowed() {
    run(async {
        let service = Running::with(|_| ()).await;
        let (mut client, id) = (connect(&service).await, new_id());
        client.submit(fields(&id, 0..3)).await.unwrap();
        refused(client.reset(ResetRequest {}).await, Code::PermissionDenied, "allow_reset");
        assert_eq!(client.read(subscription(&id, 1, true)).await.unwrap().into_inner().records.len(), 3);
        service.end().await;
    });
}

#[test]
fn a_reset_ends_the_subscriptions_of_the_client_that_asks_and_of_no_other() {
    run(async {
        let service = Running::with(|config| config.allow_reset = true).await;
        let address = format!("http://{}", service.address);
        let consumers = tokio::task::spawn_blocking(move || {
            let collection = StreamId::from_u128(0x5e7);
            let [asks, other] = [(), ()].map(|()| stratalog_client::connect(&address).unwrap());
            let (tell, told) = mpsc::channel();
            let consume = move |records: &[LogRecord]| {
                records.iter().try_for_each(|one| tell.send(one.record.id().to_owned())).map_err(Into::into)
            };
            other.subscribe(collection, SubscribeOptions::new(), Box::new(consume)).unwrap();
            asks.subscribe(collection, SubscribeOptions::new(), Box::new(|_| Ok(()))).unwrap();
            asks.reset().unwrap();
            assert_eq!(asks.status().unwrap().subscriptions.len(), 0);
            asks.submit_embeddings(collection, &[OperationRecord::add("after")]).unwrap();
            assert_eq!(told.recv_timeout(Duration::from_secs(120)).unwrap(), "after");
        });
        consumers.await.unwrap();
        service.end().await;
    });
}

#[test]
fn records_in_columns_are_those_records() {
    run(async {
        let service = Running::with(|_| ()).await;
        let (mut client, id) = (connect(&service).await, new_id());
        let text = |text: Option<&str>| Text { text: text.map(str::to_owned) };
        let columns = Columns {
            operation: 2,
            ids: vec!["a".into(), "b".into()],
            embeddings: [1.0f32, 2.0, 3.0, 4.0].iter().flat_map(|number| number.to_le_bytes()).collect(),
            documents: vec![text(Some("")), text(None)],
            ..Default::default()
        };
        let request =
            |columns| SubmitRequest { collection: id.clone(), columns: Some(columns), ..Default::default() };
        client.submit(request(columns.clone())).await.unwrap();
        let stored = service.ingest.read_log(id.parse().unwrap(), LogOffset(1), 10, 1 << 20).unwrap();
        let found: Vec<_> = stored.iter().map(stratalog::ingest::LogRecord::to_record).collect();
        let expected = [
            OperationRecord::upsert("a").embedding([1.0f32, 2.0]).document(""),
            OperationRecord::upsert("b").embedding([3.0f32, 4.0]),
        ];
        assert_eq!(found, expected);
        for (wrong, said) in [
            (Columns { embeddings: vec![0; 12].into(), ..columns.clone() }, "embeddings: expected 2 rows"),
            (Columns { embeddings: vec![0; 7].into(), ..columns.clone() }, "embeddings: expected 2 rows"),
            (Columns { uris: vec![text(None)], ..columns.clone() }, "uris: expected 0 or 2 entries"),
            (Columns { operation: 9, ..columns.clone() }, "operation: expected 0 to 4, found 9"),
            (Columns { ids: vec![], ..columns }, "expected"),
        ] {
            refused(client.submit(request(wrong)).await, Code::InvalidArgument, said);
        }
        service.end().await;
    });
}

#[test]
fn a_snapshot_is_a_log_here_and_the_next_one_takes_its_place() {
    run(async {
        let (log, here) = (TestLog::directory_only(), tempfile::tempdir().unwrap());
        let service = Running::on(&log, |_| ()).await;
        let (mut client, id, target) = (connect(&service).await, new_id(), here.path().join("copy"));
        let remote = format!("http://{}", service.address);
        let remote =
            tokio::task::spawn_blocking(move || stratalog_client::connect(&remote).unwrap()).await.unwrap();
        for count in [3_000, 6_000] {
            client.submit(fields(&id, 0..3_000)).await.unwrap();
            let (remote, target, id) = (remote.clone(), target.clone(), id.parse().unwrap());
            let copied = tokio::task::spawn_blocking(move || {
                remote.snapshot(&target).unwrap();
                let copy = Log::open_read_only(&target).unwrap();
                copy.stream_reader(id, ..)
                    .unwrap()
                    .map(|record| record.unwrap().payload.len().min(1))
                    .sum::<usize>()
            });
            assert_eq!(copied.await.unwrap(), count);
        }
        assert_eq!(std::fs::read_dir(here.path()).unwrap().count(), 1, "nothing else is left");
        let mut left = std::fs::read_dir(log.directory()).unwrap().map(|file| file.unwrap().file_name());
        assert!(left.all(|name| !name.to_string_lossy().starts_with("stratalog-snapshot")));
        tokio::task::spawn_blocking(move || drop(remote)).await.unwrap();
        service.end().await;
    });
}

#[test]
fn snapshots_are_supported_only_for_directories() {
    run(async {
        let service = Running::with(|_| ()).await;
        let outcome = connect(&service).await.snapshot(SnapshotRequest {}).await.map(drop);
        match is_postgres() {
            true => refused(outcome, Code::InvalidArgument, "snapshot"),
            false => outcome.unwrap(),
        }
        service.end().await;
    });
}

/// A copy of which a part is missing would be a log that lost records.
#[test]
fn a_snapshot_that_the_end_of_the_service_cuts_off_is_none() {
    run(async {
        let service = Running::on(&TestLog::directory_only(), |_| ()).await;
        let records = vec![OperationRecord::add("a").embedding(vec![0.5f32; 1 << 20]); 8];
        for _ in 0..3 {
            service.ingest.submit_embeddings(StreamId::from_u128(1), &records).unwrap();
        }
        let mut parts = connect(&service).await.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
        parts.message().await.unwrap().unwrap();
        let ended = tokio::spawn(service.end());
        tokio::time::sleep(Duration::from_millis(300)).await;
        let mut outcome = parts.message().await;
        while let Ok(Some(part)) = &outcome {
            assert!(!part.is_last, "it was cut off");
            outcome = parts.message().await;
        }
        assert_eq!(outcome.unwrap_err().code(), Code::Unavailable);
        ended.await.unwrap();
    });
}
