//! Nothing that a client sends ends the service, or holds up others.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use prost::Message as _;
use prost_types::FileDescriptorSet;
use stratalog_proto::DESCRIPTORS;
use stratalog_service::v1;
use tokio_stream::StreamExt as _;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::running::{Running, new_id, push, record, run};

/// Messages as bytes.
#[derive(Debug, Clone, Copy, Default)]
struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
    type Decode = usize;
    type Encoder = Raw;
    type Decoder = Raw;

    fn encoder(&mut self) -> Raw {
        Raw
    }

    fn decoder(&mut self) -> Raw {
        Raw
    }
}

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        bytes::BufMut::put_slice(buffer, &item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = usize;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<usize>, Status> {
        let len = bytes::Buf::remaining(buffer);
        bytes::Buf::advance(buffer, len);
        Ok(Some(len))
    }
}

/// The paths of all methods.
fn methods() -> Vec<String> {
    let files = FileDescriptorSet::decode(DESCRIPTORS).unwrap().file;
    let services = files.iter().flat_map(|file| file.service.iter().map(move |service| (file, service)));
    let paths = services.flat_map(|(file, service)| {
        let path = move |method: &str| format!("/{}.{}/{method}", file.package(), service.name());
        service.method.iter().map(move |method| path(method.name()))
    });
    paths.collect()
}

/// A number that follows from the last one.
fn next(random: &mut u64) -> u64 {
    *random ^= *random << 13;
    *random ^= *random >> 7;
    *random ^= *random << 17;
    *random
}

/// Messages that are right, or nearly, or not at all.
fn message(random: &mut u64) -> Vec<u8> {
    let id = new_id();
    let operations = vec![record(1), record(2)];
    let mut bytes = match next(random) % 4 {
        0 => v1::SubmitRequest { collection: id, operations, ..Default::default() }.encode_to_vec(),
        1 => v1::ReadRequest {
            collection: id,
            max_records: u32::MAX,
            max_bytes: u64::MAX,
            ..Default::default()
        }
        .encode_to_vec(),
        2 => stratalog_service::chroma::PushLogsRequest { records: operations, ..push(&id) }.encode_to_vec(),
        _ => (0..next(random) % 200).map(|_| next(random) as u8).collect(),
    };
    for _ in 0..next(random) % 4 {
        let (at, byte) = (next(random) as usize % bytes.len().max(1), next(random) as u8);
        bytes.get_mut(at).into_iter().for_each(|place| *place = byte);
    }
    bytes
}

async fn call(channel: &Channel, path: &str, message: Vec<u8>) -> Result<(), Status> {
    let mut client = tonic::client::Grpc::new(channel.clone());
    client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let answers = client.streaming(Request::new(tokio_stream::once(message)), path.parse().unwrap(), Raw);
    let mut answers = answers.await?.into_inner();
    // A subscription has no end.
    while let Ok(Some(answer)) = tokio::time::timeout(Duration::from_millis(5), answers.next()).await {
        answer?;
    }
    Ok(())
}

#[test]
fn a_message_that_is_wrong_gets_a_status_and_nothing_else_happens() {
    run(async {
        let mut service = Running::with(|_| ()).await;
        let channel = Channel::from_shared(format!("http://{}", service.address)).unwrap().connect_lazy();
        let (methods, mut random) = (methods(), 0x5eed);
        assert!(methods.len() > 30, "{methods:?}");
        for n in 0..6_000 {
            let path = &methods[n % methods.len()];
            let message = message(&mut random);
            if let Err(status) = call(&channel, path, message.clone()).await {
                // A made-up log id is correctly reported as a different log.
                let is_mismatch = path.ends_with("/VerifyHistory") && status.code() == Code::DataLoss;
                let is_ours = is_mismatch
                    || !matches!(status.code(), Code::Unknown | Code::Unavailable | Code::DataLoss);
                assert!(
                    is_ours && !status.message().contains("internal error"),
                    "{path} {message:?}: {status:?}"
                );
            }
        }
        service.push(&new_id(), 10).await.unwrap();
        service.end().await;
    });
}

#[test]
fn connections_that_say_nothing_or_half_of_something_hold_up_nobody() {
    run(async {
        let mut service = Running::with(|_| ()).await;
        let mut half_open = Vec::new();
        for n in 0..200 {
            let mut stream = TcpStream::connect(service.address).unwrap();
            // The beginning of HTTP/2, and a frame that promises more than ever comes.
            let preface =
                b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00\xff\xff\xff\x00";
            stream.write_all(&preface[..n % (preface.len() + 1)]).unwrap();
            half_open.push(stream);
        }
        service.push(&new_id(), 10).await.unwrap();
        service.end().await;
    });
}
