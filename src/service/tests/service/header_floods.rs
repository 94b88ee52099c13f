//! Compressed headers and tiny frames take far more memory than bandwidth, and hyper decodes them before a call can
//! be refused.

use std::fs;
use std::io::{BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};

use stratalog::ingest::OperationRecord;
use stratalog_client::ClientOptions;
use testkit::TIMEOUT;
use tokio::runtime::Runtime;
use tokio::time;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::support::*;

/// The guide asks for twice the budget, and each MiB of the budget allows one anonymous connection.
const BYTES_PER_CONNECTION: u64 = 2 << 20;
const CALLS_PER_CONNECTION: u32 = 256;
/// This many headers just fit into hyper's limit of 16 KiB.
const HEADERS_PER_CALL: usize = 460;
const WATCH: &str = "/grpc.health.v1.Health/Watch";

// The frame types and flags of RFC 9113.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let len = (payload.len() as u32).to_be_bytes();
    [&len[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes `:method: POST`, `:scheme: http` and the path in HPACK.
fn request_headers(path: &str) -> Vec<u8> {
    [&[0x83, 0x86, 0x04, path.len() as u8], path.as_bytes()].concat()
}

fn call_with_many_headers(stream: u32) -> Vec<u8> {
    let mut headers = request_headers(WATCH);
    // This adds `a: b` to the table, after which one byte repeats it.
    headers.extend([0x40, 1, b'a', 1, b'b']);
    headers.extend([0xbe; HEADERS_PER_CALL - 1]);
    [frame(HEADERS, END_HEADERS, stream, &headers), frame(DATA, END_STREAM, stream, &[0; 5])].concat()
}

fn call_with_tiny_frames(stream: u32) -> Vec<u8> {
    [frame(HEADERS, END_HEADERS, stream, &request_headers(WATCH)), frame(DATA, 0, stream, &[0]).repeat(100)]
        .concat()
}

fn read_until(connection: &mut impl Read, kind: u8) {
    loop {
        let mut header = [0; 9];
        connection.read_exact(&mut header).unwrap();
        let len = u32::from_be_bytes([0, header[0], header[1], header[2]]);
        connection.read_exact(&mut vec![0; len as usize]).unwrap();
        if header[3] == kind {
            return;
        }
    }
}

fn handshake(address: SocketAddr) -> TcpStream {
    let mut connection = TcpStream::connect(address).unwrap();
    connection.set_read_timeout(Some(10 * TIMEOUT)).unwrap();
    connection.set_write_timeout(Some(TIMEOUT)).unwrap();
    connection.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
    connection.write_all(&frame(SETTINGS, 0, 0, &[])).unwrap();
    read_until(&mut connection, SETTINGS);
    connection
}

fn peak_memory(daemon: &Daemon) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", daemon.0.id())).unwrap();
    let kib = status.split_once("VmHWM:").unwrap().1.split_whitespace().next().unwrap();
    kib.parse::<u64>().unwrap() << 10
}

enum Port {
    Main,
    Chroma,
}

/// Sends as many calls as it may on each of `count` connections. `call` encodes one for a given stream.
fn assert_flood_is_bounded(port: Port, count: u64, call: impl Fn(u32) -> Vec<u8>) {
    let log = TestLog::new();
    let output = temp_file("");
    let tokens = temp_file("secret");
    let mut command = Daemon::command(&log);
    command.args(["--chroma-listen", "127.0.0.1:0"]).env("STRATALOG_TOKEN_FILE", tokens.path());
    // The result must depend neither on the number of cores nor on their speed.
    command.env("TOKIO_WORKER_THREADS", "2").env("STRATALOG_LIMITS__CLIENT_TIMEOUT_SECONDS", "600");
    let (daemon, address, _) = Daemon::spawn_logged(&mut command, output.path());
    let output = fs::read_to_string(output.path()).unwrap();
    let chroma = output.split_once("without authentication on ").unwrap().1.lines().next().unwrap();
    let target = match port {
        Port::Main => address,
        Port::Chroma => chroma.parse().unwrap(),
    };
    let mut connections: Vec<_> = (0..count).map(|_| handshake(target)).collect();
    let before = peak_memory(&daemon);

    let mut bytes: Vec<u8> = (0..CALLS_PER_CONNECTION).flat_map(|index| call(2 * index + 1)).collect();
    // The answer shows that the service has read everything.
    bytes.extend(frame(PING, 0, 0, &[0; 8]));
    // The service finds all of the input at once, which is the worst case.
    daemon.signal("STOP");
    for connection in &mut connections {
        connection.write_all(&bytes).unwrap();
    }
    daemon.signal("CONT");
    let options = ClientOptions::new().token("secret").deadline(10 * TIMEOUT);
    let client = options.connect(&format!("http://{address}")).unwrap();
    client.collection("served").append(&[OperationRecord::delete("record")]).unwrap();
    Runtime::new().unwrap().block_on(async {
        let mut client = HealthClient::new(channel(chroma.parse().unwrap()));
        time::timeout(10 * TIMEOUT, client.check(HealthCheckRequest::default())).await.unwrap().unwrap();
    });
    for connection in &connections {
        read_until(&mut BufReader::new(connection), PING);
    }

    let growth = peak_memory(&daemon) - before;
    assert!(growth < count * BYTES_PER_CONNECTION, "the flood took {} MiB", growth >> 20);
}

#[test]
#[ignore = "has no short form; run by .ci/run"]
fn headers_without_a_token_take_little_memory_at_full_size() {
    assert_flood_is_bounded(Port::Main, 48, call_with_many_headers);
}

#[test]
#[ignore = "slow; run by .ci/run extended"]
fn headers_on_the_port_for_chroma_take_little_memory_exhaustive() {
    assert_flood_is_bounded(Port::Chroma, 48, call_with_many_headers);
}

#[test]
fn tiny_frames_without_a_token_take_little_memory() {
    assert_flood_is_bounded(Port::Main, 12, call_with_tiny_frames);
}
