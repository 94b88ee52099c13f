//! A request from a newer client is refused if any part of it would be ignored.

use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use stratalog::{LogOffset, StreamId};
use stratalog_service::{chroma, v1};
use tonic::{Code, Request};

use crate::hostile_input::{call, methods};
use crate::support::*;

const COLLECTION: StreamId = StreamId::from_u128(0xc011 << 112);
const UNKNOWN: u32 = 77;

fn field(number: u32, contents: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_key(number, WireType::LengthDelimited, &mut bytes);
    encode_varint(contents.len() as u64, &mut bytes);
    [&bytes, contents].concat()
}

/// Encodes an update of record "a" that ends with `rest`.
fn update(rest: &[u8]) -> Vec<u8> {
    let record = chroma::OperationRecord { id: "a".into(), operation: 1, ..Default::default() };
    [&record.encode_to_vec(), rest].concat()
}

/// Encodes an update that sets one key to the encoded `UpdateMetadataValue`.
fn update_with_value(value: &[u8]) -> Vec<u8> {
    update(&field(3, &field(1, &[field(1, b"key"), field(2, value)].concat())))
}

/// Returns a request for each method that accepts records, with a valid record followed by `record`.
fn requests(record: &[u8]) -> [(&'static str, Vec<u8>); 3] {
    let records = |number| [field(number, &update(&[])), field(number, record)].concat();
    let collection = COLLECTION.to_string();
    let push = chroma::PushLogsRequest { records: Vec::new(), ..push_request(&collection) };
    let submit = v1::SubmitRequest { collection, ..Default::default() };
    [
        ("/chroma.LogService/PushLogs", [push.encode_to_vec(), records(2)].concat()),
        ("/stratalog.v1.Ingest/Submit", [submit.encode_to_vec(), records(3)].concat()),
        ("/stratalog.v1.Ingest/SubmitAll", [submit.encode_to_vec(), records(3)].concat()),
    ]
}

/// Returns the first response's error. Unlike [`call`], this waits for a stream's first message.
async fn first_error(service: &TestServer, path: &str, message: Vec<u8>) -> Result<(), tonic::Status> {
    let mut client = tonic::client::Grpc::new(channel(service.address));
    client.ready().await.unwrap();
    let request = Request::new(tokio_stream::once(message));
    let responses = client.streaming(request, path.parse().unwrap(), crate::hostile_input::RawCodec).await?;
    responses.into_inner().message().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn record_with_an_unknown_field_is_refused() {
    let service = TestServer::start().await;
    let unknown = field(UNKNOWN, b"new");
    let records = [
        ("UpdateMetadataValue", update_with_value(&unknown)),
        ("UpdateMetadataValue", update_with_value(&[&field(1, b"known"), &unknown[..]].concat())),
        ("SparseVector", update_with_value(&field(5, &unknown))),
        ("StringListValue", update_with_value(&field(9, &unknown))),
        ("UpdateMetadata", update(&field(3, &unknown))),
        ("Vector", update(&field(2, &unknown))),
        ("OperationRecord", update(&unknown)),
    ];
    for (message, record) in records {
        for (path, request) in requests(&record) {
            let expected = format!("chroma.{message} has an unknown field {UNKNOWN}");
            assert_rejected(first_error(&service, path, request).await, Code::InvalidArgument, &expected);
        }
    }
    assert_eq!(service.ingest.collection(COLLECTION).log_offsets().unwrap().end, LogOffset(1));
    // A value without any field still deletes its key.
    for (path, request) in requests(&update_with_value(&[])) {
        first_error(&service, path, request).await.unwrap();
    }
    assert_eq!(service.ingest.collection(COLLECTION).log_offsets().unwrap().end, LogOffset(7));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn record_with_an_unknown_enum_value_is_refused() {
    let service = TestServer::start().await;
    let vector = chroma::Vector { encoding: 2, ..Default::default() };
    let operation = chroma::OperationRecord { operation: 5, ..Default::default() };
    let records = [("encoding", field(2, &vector.encode_to_vec())), ("operation", operation.encode_to_vec())];
    for (expected, rest) in records {
        for (path, request) in requests(&update(&rest)).into_iter().take(2) {
            assert_rejected(first_error(&service, path, request).await, Code::InvalidArgument, expected);
        }
    }
    assert_eq!(service.ingest.collection(COLLECTION).log_offsets().unwrap().end, LogOffset(1));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn request_with_an_unknown_field_is_refused() {
    let service = TestServer::start().await;
    for path in methods() {
        let result = first_error(&service, &path, field(UNKNOWN, b"new")).await;
        assert_rejected(result, Code::InvalidArgument, "unknown field");
    }
    let health = Request::new(field(UNKNOWN, b"new"));
    call(&channel(service.address), "/grpc.health.v1.Health/Check", health).await.unwrap();
    service.shutdown().await;
}
