//! Malformed messages, extreme values and stalled connections must not harm the service or its log.

use std::fmt::Debug;
use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use prost::Message as _;
use prost_types::FileDescriptorSet;
use stratalog::{ErrorKind, LogOffset, StreamId};
use stratalog_proto::DESCRIPTORS;
use stratalog_service::v1::locate_request::At;
use stratalog_service::v1::purge_request::Bound;
use stratalog_service::v1::read_request::Start;
use stratalog_service::v1::submit_request::Condition;
use stratalog_service::{chroma, v1};
use tokio_stream::StreamExt as _;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::support::*;

/// A codec that sends raw bytes and discards responses.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RawCodec;

impl Codec for RawCodec {
    type Encode = Vec<u8>;
    type Decode = usize;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        bytes::BufMut::put_slice(buffer, &item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = usize;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<usize>, Status> {
        let len = bytes::Buf::remaining(buffer);
        bytes::Buf::advance(buffer, len);
        Ok(Some(len))
    }
}

/// Returns the paths of all gRPC methods.
pub(crate) fn methods() -> Vec<String> {
    let files = FileDescriptorSet::decode(DESCRIPTORS).unwrap().file;
    let services = files.iter().flat_map(|file| file.service.iter().map(move |service| (file, service)));
    let paths = services.flat_map(|(file, service)| {
        let path = move |method: &str| format!("/{}.{}/{method}", file.package(), service.name());
        service.method.iter().map(move |method| path(method.name()))
    });
    paths.collect()
}

/// Returns a valid message or random bytes, with up to three bytes overwritten.
fn random_message(rng: &mut fastrand::Rng) -> Vec<u8> {
    let id = new_id();
    let operations = vec![record(1), record(2)];
    let mut bytes = match rng.u8(..4) {
        0 => v1::SubmitRequest { collection: id, operations, ..Default::default() }.encode_to_vec(),
        1 => v1::ReadRequest {
            collection: id,
            max_records: u32::MAX,
            max_bytes: u64::MAX,
            ..Default::default()
        }
        .encode_to_vec(),
        2 => chroma::PushLogsRequest { records: operations, ..push_request(&id) }.encode_to_vec(),
        _ => (0..rng.usize(..200)).map(|_| rng.u8(..)).collect(),
    };
    for _ in 0..rng.usize(..4).min(bytes.len()) {
        let index = rng.usize(..bytes.len());
        bytes[index] = rng.u8(..);
    }
    bytes
}

pub(crate) async fn call(channel: &Channel, path: &str, request: Request<Vec<u8>>) -> Result<(), Status> {
    let mut client = tonic::client::Grpc::new(channel.clone());
    client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let responses = client.streaming(request.map(tokio_stream::once), path.parse().unwrap(), RawCodec);
    let mut responses = responses.await?.into_inner();
    // The timeout is needed because subscriptions never end.
    while let Ok(Some(response)) = tokio::time::timeout(Duration::from_millis(5), responses.next()).await {
        response?;
    }
    Ok(())
}

testkit::sampled_tests!(malformed_messages_are_harmless, sample = 400, exhaustive = 6_000);

#[tokio::main]
async fn malformed_messages_are_harmless(count: usize) {
    let mut service = TestServer::start().await;
    let channel = channel(service.address);
    let methods = methods();
    let mut rng = fastrand::Rng::with_seed(0x5eed);
    assert!(methods.len() > 30, "{methods:?}");
    for n in 0..count {
        let path = &methods[n % methods.len()];
        let message = random_message(&mut rng);
        if let Err(status) = call(&channel, path, Request::new(message.clone())).await {
            let is_expected = !matches!(status.code(), Code::Unknown | Code::Unavailable | Code::DataLoss);
            assert!(
                is_expected && !status.message().contains("internal error"),
                "{path} {message:?}: {status:?}"
            );
        }
    }
    service.push(&new_id(), 10).await.unwrap();
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_handshakes_do_not_block_requests_or_shutdown() {
    let mut service = TestServer::start().await;
    let mut half_open = Vec::new();
    for n in 0..200 {
        let mut stream = TcpStream::connect(service.address).unwrap();
        // The HTTP/2 preface, followed by the start of a frame that is never completed.
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00\xff\xff\xff\x00";
        stream.write_all(&preface[..n % (preface.len() + 1)]).unwrap();
        half_open.push(stream);
    }
    service.push(&new_id(), 10).await.unwrap();
    service.shutdown().await;
}

const EXTREMES: [u64; 5] = [(1 << 62) + 1, (1 << 63) - 2, (1 << 63) - 1, 1 << 63, u64::MAX];

#[tokio::test(flavor = "multi_thread")]
async fn continue_cannot_exhaust_seq_ids() {
    let mut service = TestServer::start().await;
    let mut client = service.ingest_client().await;
    let request = |id: &str, next_log_offset| v1::ContinueRequest { collection: id.into(), next_log_offset };
    let limit = (1 << 48) + 1;
    for next in EXTREMES.into_iter().chain([0, limit + 1]) {
        assert_rejected(
            client.r#continue(request(&new_id(), next)).await,
            Code::InvalidArgument,
            "log_offset",
        );
    }
    for next in EXTREMES {
        let error =
            service.ingest.collection(StreamId::from_u128(1)).continue_at(LogOffset(next)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
    }
    assert_eq!(service.ingest.status().unwrap().committed.0, 0);
    for _ in 0..5 {
        let id = new_id();
        client.r#continue(request(&id, limit)).await.unwrap();
        service.update(&id, limit as i64 - 1).await.unwrap();
        assert_eq!(service.push(&id, 1).await.unwrap().first_inserted_record_offset, Some(limit as i64));
    }
    assert_seq_ids_follow_the_clock(&service);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn purge_without_a_position_removes_nothing() {
    let service = TestServer::start().await;
    let mut client = service.ingest_client().await;
    let id = new_id();
    // An append through the service could add Chroma's cursors, which would hold back every purge.
    let collection = service.ingest.collection(&id);
    let seq_id = service.ingest.submit_embedding(&id, &stratalog::ingest::OperationRecord::add("a")).unwrap();
    collection.cursor("c").advance(seq_id).unwrap();

    let request = |bound| v1::PurgeRequest { collection: id.clone(), bound };
    for bound in [None, Some(Bound::Consumed(false))] {
        assert_rejected(client.purge(request(bound)).await, Code::InvalidArgument, "upto_seq_id");
    }
    client.purge(request(Some(Bound::UptoSeqId(0)))).await.unwrap();
    assert_eq!(collection.log_offsets().unwrap(), LogOffset(1)..LogOffset(2));
    client.purge(request(Some(Bound::Consumed(true)))).await.unwrap();
    assert!(collection.log_offsets().unwrap().is_empty());
    service.shutdown().await;
}

/// Asserts that a request succeeded or was rejected, rather than causing a panic or a backend failure.
#[track_caller]
fn assert_handled<T: Debug>(result: Result<T, Status>) {
    if let Err(status) = result {
        let rejections = [Code::InvalidArgument, Code::FailedPrecondition, Code::NotFound];
        assert!(rejections.contains(&status.code()), "{status:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn extreme_values_in_stratalog_requests_are_harmless() {
    let mut service = TestServer::start().await;
    let mut client = service.ingest_client().await;
    let populated = new_id();
    let empty = new_id();
    service.push(&populated, 3).await.unwrap();
    for (n, id) in EXTREMES.into_iter().flat_map(|n| [(n, &populated), (n, &empty)]) {
        let submit =
            |collection| v1::SubmitRequest { collection, operations: vec![record(1)], ..Default::default() };
        let none_written =
            v1::NoneWritten { ids: vec!["a".into()], since: n, since_seq_id: (n % 2 == 1).then_some(n) };
        for condition in [Condition::NextLogOffset(n), Condition::NoneWritten(none_written)] {
            let request = v1::SubmitRequest { condition: Some(condition), ..submit(id.clone()) };
            assert_handled(client.submit(request).await);
        }
        let producer = Some(v1::Producer {
            id: vec![7; 16].into(),
            sequence: n,
            input_position: n,
            follows_previous: n % 3 == 2,
        });
        assert_handled(client.submit(v1::SubmitRequest { producer, ..submit(new_id()) }).await);
        for start in [None, Some(Start::FromLogOffset(n)), Some(Start::AfterSeqId(n))] {
            let collection = id.clone();
            let max_records = u32::MAX;
            let request = v1::ReadRequest { collection, start, max_records, max_bytes: n, operations: true };
            assert_handled(client.read(request).await);
        }
        for at in [At::LogOffset(n), At::SeqId(n)] {
            assert_handled(client.locate(v1::LocateRequest { collection: id.clone(), at: Some(at) }).await);
        }
        let current = service.ingest.admin().cursor_state(id.parse().unwrap(), "c").unwrap().generation;
        for generation in [Some(current), Some(n), None] {
            let cursor =
                v1::MoveCursorRequest { collection: id.clone(), name: "c".into(), seq_id: n, generation };
            assert_handled(client.advance_cursor(cursor.clone()).await);
            assert_handled(client.rollback_cursor(cursor).await);
        }
        let record = v1::get_ages_request::Record { collection: id.clone(), log_offset: n };
        client.get_ages(v1::GetAgesRequest { records: vec![record.clone()] }).await.unwrap();
        client.get_ages(v1::GetAgesRequest { records: vec![record; 1_001] }).await.unwrap_err();
        let backlogs = v1::ListBacklogsRequest { cursor: "c".into(), min_records: n };
        assert_handled(client.list_backlogs(backlogs).await);
        let purge = v1::PurgeRequest { collection: id.clone(), bound: Some(Bound::UptoSeqId(n)) };
        assert_handled(client.purge(purge).await);
        let fork = v1::ForkRequest { source: id.clone(), target: new_id(), from_log_offset: n };
        assert_rejected(client.fork(fork).await, Code::InvalidArgument, "from");
    }
    assert_unchanged(service, &populated, &empty).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn extreme_values_in_chroma_requests_are_harmless() {
    let mut service = TestServer::start().await;
    let mut client = service.client.clone();
    let populated = new_id();
    let empty = new_id();
    service.push(&populated, 3).await.unwrap();
    for (n, id) in EXTREMES.into_iter().flat_map(|n| [(n, &populated), (n, &empty)]) {
        let signed = n as i64;
        let condition = Some(chroma::PushLogsCondition { observed_log_offset: signed, read_ids: vec![] });
        let request = chroma::PushLogsRequest { records: vec![record(1)], condition, ..push_request(id) };
        assert_handled(client.push_logs(request).await);
        for start_from_offset in [1, signed] {
            let pull = chroma::PullLogsRequest {
                collection_id: id.clone(),
                start_from_offset,
                batch_size: i32::MAX,
                end_timestamp: signed,
                database_name: String::new(),
            };
            assert_handled(client.pull_logs(pull).await);
        }
        assert_handled(service.report(id, signed).await);
        assert_handled(service.rollback(id, signed).await);
        service.dirty(n).await;
        let log_to_scrub = Some(chroma::scrub_log_request::LogToScrub::CollectionId(id.clone()));
        let request = chroma::ScrubLogRequest { log_to_scrub, max_bytes_to_read: n, ..Default::default() };
        assert_handled(client.scrub_log(request).await);
    }
    assert_unchanged(service, &populated, &empty).await;
}

async fn assert_unchanged(mut service: TestServer, populated: &str, empty: &str) {
    assert_eq!(service.push(populated, 1).await.unwrap().first_inserted_record_offset, Some(4));
    assert_eq!(service.push(empty, 1).await.unwrap().first_inserted_record_offset, Some(1));
    assert_eq!(service.pull(populated, 1, 4).await.unwrap().len(), 4);
    assert_seq_ids_follow_the_clock(&service);
    service.shutdown().await;
}

/// Asserts that no request has used up SeqIds.
fn assert_seq_ids_follow_the_clock(service: &TestServer) {
    let newest = service.ingest.status().unwrap().committed;
    assert!(u128::from(newest.0) < std::time::UNIX_EPOCH.elapsed().unwrap().as_micros() + 100, "{newest}");
}
